//! Reads that need no other thread, because the kernel has their bytes in memory. Handing a small
//! read to a blocking thread and back takes longer than the read itself.

use std::fs::File;
use std::io::IoSliceMut;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rustix::io::{ReadWriteFlags, preadv2};

/// Longer reads are worth a thread.
const LEN_MAX: u64 = 256 << 10;
/// What `statfs` calls ext4, XFS, Btrfs, F2FS and tmpfs (linux/magic.h).
const LOCAL_FILE_SYSTEMS: [u32; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010, 0x0102_1994];

/// Whether files in `dir` can be opened without asking another machine or process, which might
/// never answer.
pub fn is_on_local_disk(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|status| LOCAL_FILE_SYSTEMS.contains(&(status.f_type as u32)))
}

/// A part of a file that [is on a local disk](is_on_local_disk). `None` if that would have to wait
/// for the disk, or if anything is wrong: an ordinary read tells what.
pub fn read(path: &Path, range: &Range<u64>) -> Option<Bytes> {
    let len =
        range.end.checked_sub(range.start).filter(|len| (1..=LEN_MAX).contains(len))? as usize;
    let file = File::open(path).ok()?;
    let mut bytes = vec![0; len];
    let count =
        preadv2(&file, &mut [IoSliceMut::new(&mut bytes)], range.start, ReadWriteFlags::NOWAIT)
            .ok()?;
    (count == len).then(|| bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_all_of_a_range_or_nothing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"0123456789").unwrap();

        // Not every file system can read without waiting.
        assert!(read(file.path(), &(2..5)).is_none_or(|bytes| bytes == "234"));
        assert_eq!(read(file.path(), &(8..11)), None, "it reaches beyond the end");
        assert_eq!(read(file.path(), &(0..u64::MAX)), None);
        assert_eq!(read(&file.path().join("missing"), &(0..1)), None);
        assert!(!is_on_local_disk(Path::new("/proc")));
    }
}
