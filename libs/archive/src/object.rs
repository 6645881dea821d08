//! One object with WAL: its name, its compression, and the proof that it is what was put.

use std::io;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use pgformat::segment;
use types::{Lsn, PgTimelineId, TimelineId};

use crate::error::ArchiveError;

/// zstd's fastest ordinary level: safekeepers compress on the processors that commits wait for.
const LEVEL: i32 = 1;

/// One WAL segment of one timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Segment {
    /// Whose WAL it is.
    pub timeline_id: TimelineId,
    /// Postgres's number of that timeline.
    pub pg_timeline_id: PgTimelineId,
    /// How many segments lie between position zero and its start.
    pub number: u64,
    /// Its length in bytes.
    pub size: u32,
}

impl Segment {
    /// The segment with this file name; `None` if that is no segment's name.
    pub fn named(timeline_id: TimelineId, name: &str, size: u32) -> Option<Segment> {
        let (pg_timeline_id, number) = segment::parse_file_name(name, size)?;
        Some(Segment { timeline_id, pg_timeline_id, number, size })
    }

    /// Its file name, as in Postgres's `pg_wal`.
    pub fn name(&self) -> String {
        segment::file_name(self.pg_timeline_id, self.number, self.size)
    }

    /// Position of its first byte.
    pub const fn start(&self) -> Lsn {
        segment::start(self.number, self.size)
    }

    /// Position after its last byte.
    pub const fn end(&self) -> Lsn {
        segment::start(self.number + 1, self.size)
    }

    /// How many of its bytes lie before `lsn`.
    pub fn bytes_before(&self, lsn: Lsn) -> usize {
        lsn.clamp(self.start(), self.end()).bytes_since(self.start()) as usize
    }

    pub(crate) fn damaged(&self, what: impl ToString) -> ArchiveError {
        ArchiveError::Damaged { name: self.name(), what: what.to_string() }
    }

    pub(crate) fn not_found(&self) -> ArchiveError {
        BucketError::NotFound(format!("wal/{}/segments/{}", self.timeline_id, self.name())).into()
    }
}

/// An object with WAL, as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    pub key: String,
    /// File name of the segment that the WAL belongs to.
    pub segment_name: String,
    /// CRC-32C of the segment up to this object's end; `None` for beginnings that the first release
    /// archived.
    pub checksum: Option<u32>,
    /// Its length; `None` if it is not compressed.
    pub compressed_bytes: Option<u64>,
}

/// The parts between the dots in the last part of a key.
pub fn name_parts(key: &str) -> Vec<&str> {
    key.rsplit('/').next().unwrap_or_default().split('.').collect()
}

impl Object {
    /// The compressed object with this key; `None` if it is something else.
    pub fn compressed(key: &str) -> Option<Object> {
        let [name, .., checksum, bytes, _random, "zst"] = name_parts(key)[..] else { return None };
        let checksum = Some(u32::from_str_radix(checksum, 16).ok()?);
        Some(Object {
            key: key.into(),
            segment_name: name.into(),
            checksum,
            compressed_bytes: Some(bytes.parse().ok()?),
        })
    }

    /// Compresses `wal`, and puts it under a unique key that begins with `stem` (hazard H-S16).
    pub async fn put(
        bucket: &dyn Bucket,
        stem: &str,
        checksum: u32,
        wal: Bytes,
    ) -> Result<Object, ArchiveError> {
        let compressed = in_thread(move || {
            let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
            // For those who unpack it with the zstd program.
            compressor.include_checksum(true)?;
            compressor.compress(&wal)
        });
        let compressed = compressed.await?.map_err(|error| {
            BucketError::Unavailable(format!("cannot compress WAL: {error}").into())
        })?;

        let key = format!(
            "{stem}.{checksum:08x}.{}.{:016x}.zst",
            compressed.len(),
            rand::random::<u64>()
        );
        bucket.put_if_absent(&key, compressed.into()).await?;
        Ok(Object::compressed(&key).unwrap_or_else(|| unreachable!("{key} names compressed WAL")))
    }

    /// Its WAL, which must have `len` bytes and follow the bytes `before` in the segment.
    pub async fn get(
        &self,
        bucket: &dyn Bucket,
        before: &[u8],
        len: usize,
    ) -> Result<Bytes, ArchiveError> {
        let damaged = |what: String| ArchiveError::Damaged {
            name: self.segment_name.clone(),
            what: format!("{what} in {}", self.key),
        };

        let mut wal = bucket.get(&self.key).await?;
        if self.compressed_bytes.is_some() {
            let plain = in_thread(move || zstd::bulk::decompress(&wal, len)).await?;
            wal = plain.map_err(|error| damaged(format!("damaged compression ({error})")))?.into();
        }

        if wal.len() != len {
            return Err(damaged(format!("{} bytes instead of {len}", wal.len())));
        }
        if self
            .checksum
            .is_some_and(|checksum| checksum != crc32c::crc32c_append(crc32c::crc32c(before), &wal))
        {
            return Err(damaged("wrong checksum".into()));
        }
        Ok(wal)
    }
}

/// Does work that takes too long for a thread that runs tasks. The outer error says nothing about
/// the WAL: the process may be ending.
async fn in_thread(
    work: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<io::Result<Vec<u8>>, BucketError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| BucketError::Unavailable(error.to_string().into()))
}
