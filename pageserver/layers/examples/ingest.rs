//! How fast versions go in:
//! `cargo run --release -p layers --example ingest -- [MIB] [VALUE_BYTES] [sequential|random]`.
//!
//! Batches of 16 values, as a pageserver makes them from WAL. Once into memory only, once with
//! layer files and a folder as the object store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use layers::{Materialize, Origin, Storage, StorageConfig, Value, Version};
use types::{FileTag, Fork, Key, Lsn, TenantId, TimelineId};

struct Last;

impl Materialize for Last {
    fn guard(&self, _key: &Key) -> Option<Key> {
        None
    }
    fn floor(&self, _key: &Key, _guard: &[u8]) -> Result<Option<Lsn>, String> {
        Ok(None)
    }
    fn materialize(&self, _key: &Key, _versions: &[Version]) -> Result<Bytes, String> {
        Ok(Bytes::from(vec![0; 8192]))
    }
    fn is_distrusted(&self, _key: &Key) -> bool {
        false
    }
}

async fn run(
    layer_bytes: usize,
    count: u64,
    size: usize,
    keys: impl Fn(u64) -> u32,
    upload: bool,
) -> Result<Duration, Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let bucket = bucket::open(&dir.path().join("store").to_string_lossy()).await?;
    let config = StorageConfig {
        layer_bytes,
        memory_bytes: 4 * layer_bytes,
        ..StorageConfig::new(dir.path().join("local"), TenantId([1; 16]))
    };
    let storage = Storage::open(config, bucket, Arc::new(Last)).await?;
    let timeline = storage
        .create(TimelineId([1; 16]), Origin::Root { lsn: Lsn(1) }, serde_json::Value::Null)
        .await?;

    let file = FileTag::new(1663, 5, 16384, Fork::Main);
    let value = Bytes::from((0..size).map(|byte| (byte * 7) as u8).collect::<Vec<u8>>());

    let start = Instant::now();
    for first in (2..2 + count).step_by(16) {
        let batch = (first..first + 16)
            .map(|lsn| (Key::page(file, keys(lsn)), Lsn(lsn), Value::Delta(value.clone())))
            .collect();
        timeline.put(Lsn(first + 15), batch).await?;
    }

    if upload {
        timeline.flush().await?;
    }
    Ok(start.elapsed())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let mib: u64 = arguments.next().map_or(Ok(128), |text| text.parse())?;
    let size: usize = arguments.next().map_or(Ok(100), |text| text.parse())?;
    let random = arguments.next().is_some_and(|order| order == "random");

    let keys = |lsn: u64| {
        if random { (lsn.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 44) as u32 } else { lsn as u32 }
    };
    let count = (mib << 20) / size as u64 / 16 * 16;

    for (name, layer_bytes, upload) in
        [("memory only", 8 << 30, false), ("with layers, durable", 96 << 20, true)]
    {
        let took = run(layer_bytes, count, size, keys, upload).await?;
        let speed = (count * size as u64) as f64 / took.as_secs_f64() / f64::from(1 << 20);
        println!(
            "{name:24} {:6.2} s  {:7.3} us per value  {speed:6.1} MiB/s",
            took.as_secs_f64(),
            took.as_secs_f64() * 1e6 / count as f64
        );
    }
    Ok(())
}
