//! The last hour of an endpoint's load, in a file that outlasts its sleeps.
//!
//! The file has one slot for each interval of an hour, with the four numbers of a [`LoadSample`]
//! in little-endian order. It is never synced: a crash may lose some samples.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use wire::compute::LoadSample;

const FILE: &str = "load";
const HOUR: u64 = 3600;
const SLOT_BYTES: usize = 32;

/// Stores a sample in the endpoint's directory, in place of the one from an hour before.
pub fn write(dir: &Path, sample: LoadSample) -> io::Result<()> {
    let LoadSample { time, cpu_millicores, wal_bytes_per_second, sessions } = sample;
    let slot = [time, cpu_millicores, wal_bytes_per_second, sessions].map(u64::to_le_bytes);
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(FILE))?;
    file.write_all_at(slot.as_flattened(), time % HOUR / LoadSample::SECONDS * SLOT_BYTES as u64)
}

/// The samples of the hour before `now`, oldest first.
pub fn read(dir: &Path, now: u64) -> Vec<LoadSample> {
    let bytes = fs::read(dir.join(FILE)).unwrap_or_default();
    let samples = bytes.as_chunks::<SLOT_BYTES>().0.iter().map(|slot| {
        let [time, cpu_millicores, wal_bytes_per_second, sessions] =
            std::array::from_fn(|index| u64::from_le_bytes(slot.as_chunks().0[index]));
        LoadSample { time, cpu_millicores, wal_bytes_per_second, sessions }
    });
    let is_recent =
        |sample: &LoadSample| now.checked_sub(sample.time).is_some_and(|age| age < HOUR);
    let mut samples = Vec::from_iter(samples.filter(is_recent));
    samples.sort_by_key(|sample| sample.time);
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_hour_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let sample =
            |time| LoadSample { time, cpu_millicores: 1, wal_bytes_per_second: 2, sessions: 3 };
        for time in [7210, 7220, 10_790, 10_820] {
            write(dir.path(), sample(time)).unwrap();
        }
        assert_eq!(read(dir.path(), 10_825), [sample(10_790), sample(10_820)]);
    }
}
