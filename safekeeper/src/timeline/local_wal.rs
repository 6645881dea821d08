//! How much of a timeline's WAL is on this disk, and whether more of it may come.
//!
//! No limit is configured: what a timeline may take follows from the space that is still free. A
//! single timeline can use most of the disk. One that grows without end, because its WAL cannot be
//! archived, is stopped while the others still find room. The limit rises again by itself when
//! space is freed. (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
//! switches", 1998.)

use std::io;
use std::path::{Path, PathBuf};

use consensus::Refusal;
use parking_lot::Mutex;
use types::{Lsn, TimelineId};

use crate::context::Context;
use crate::storage::control_file::Identity;
use crate::storage::wal_segments::WalSegments;

/// A timeline may grow while its WAL takes at most this many times the space that is left. One
/// alone gets four fifths of the disk, two get four ninths each.
const SHARE: u64 = 4;
/// WAL that is still accepted on a full disk. A compute that starts, reads and stops writes 80 KiB.
const START_BYTES: u64 = 256 << 10;

/// The WAL of one timeline on this disk.
pub struct LocalWal {
    id: TimelineId,
    dir: PathBuf,
    segments: WalSegments,
    disk_reserve_bytes: u64,
    free_bytes: fn(&Path) -> io::Result<u64>,
    /// Start of the oldest segment; `None` if it has to be looked up.
    first_lsn: Mutex<Option<Lsn>>,
    /// Where the log ended when there was no room for it any more; `None` while there is room.
    full_since: Mutex<Option<Lsn>>,
}

impl LocalWal {
    /// The WAL in `dir`.
    pub fn new(id: TimelineId, dir: &Path, identity: &Identity, context: &Context) -> LocalWal {
        LocalWal {
            id,
            dir: dir.into(),
            segments: WalSegments::new(dir, identity),
            disk_reserve_bytes: context.disk_reserve_bytes,
            free_bytes: context.free_bytes,
            first_lsn: Mutex::new(None),
            full_since: Mutex::new(None),
        }
    }

    /// The segment files.
    pub fn segments(&self) -> &WalSegments {
        &self.segments
    }

    /// Start of the oldest segment. If there is none, the log ends where the next segment begins:
    /// `log_end`.
    pub fn first_lsn(&self, log_end: Lsn) -> io::Result<Lsn> {
        let mut known = self.first_lsn.lock();
        if let Some(first_lsn) = *known {
            return Ok(first_lsn);
        }

        let identity = self.segments.identity();
        let first = self
            .segments
            .numbers()?
            .first()
            .copied()
            .unwrap_or_else(|| identity.segment_number(log_end));
        Ok(*known.insert(identity.segment_start(first)))
    }

    /// Deletes the segments that end at or before `lsn`.
    pub fn remove_before(&self, lsn: Lsn) -> io::Result<()> {
        let removed = self.segments.remove_before(lsn);
        *self.first_lsn.lock() = None;
        removed
    }

    /// See [`WalSegments::give_up_before`].
    pub fn give_up_before(&self, lsn: Lsn) -> io::Result<()> {
        let removed = self.segments.give_up_before(lsn);
        *self.first_lsn.lock() = None;
        removed
    }

    /// Whether the log, which ends at `log_end`, may take new space.
    pub fn may_grow(&self, log_end: Lsn) -> Result<(), Refusal> {
        let first_lsn = self.first_lsn(log_end).unwrap_or(log_end);
        check_share(log_end.bytes_since(first_lsn), self.disk_free_bytes(), self.disk_reserve_bytes)
    }

    /// Whether WAL up to `to` may be written at `log_end`, if that takes new space. A compute can
    /// start, read and stop on a full disk too: half of the reserve is for that.
    pub fn admit(&self, log_end: Lsn, to: Lsn) -> Result<(), Refusal> {
        let mut full_since = self.full_since.lock();
        let Err(refusal) = self.may_grow(log_end) else {
            if full_since.take().is_some() {
                tracing::info!(timeline = %self.id, "there is room for WAL again");
            }
            return Ok(());
        };

        let since = *full_since.get_or_insert_with(|| {
            tracing::error!(timeline = %self.id, "WAL is refused from now on: {refusal}");
            log_end
        });

        let is_start_of_compute =
            to.0 <= since.0 + START_BYTES && self.disk_free_bytes() > self.disk_reserve_bytes / 2;
        if is_start_of_compute { Ok(()) } else { Err(refusal) }
    }

    /// Zero if the free space cannot be determined.
    fn disk_free_bytes(&self) -> u64 {
        (self.free_bytes)(&self.dir).unwrap_or_default()
    }
}

/// Whether a timeline with `local_bytes` of WAL may take new space on a disk with `free_bytes`, of
/// which `reserve_bytes` are left alone.
fn check_share(local_bytes: u64, free_bytes: u64, reserve_bytes: u64) -> Result<(), Refusal> {
    let spare_bytes = free_bytes.saturating_sub(reserve_bytes);
    if spare_bytes == 0 {
        return Err(Refusal::DiskFull);
    }
    if local_bytes > spare_bytes.saturating_mul(SHARE) {
        return Err(Refusal::DiskShareUsed { local_bytes, spare_bytes });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESERVE: u64 = 50;

    /// The final sizes of timelines that start at the sizes `local` and grow by one byte in turn,
    /// until none of them may grow. The disk has 1000 bytes besides the reserve.
    fn filled(mut local: Vec<u64>) -> Vec<u64> {
        loop {
            let before = local.clone();
            for index in 0..local.len() {
                let free = 1000 + RESERVE - local.iter().sum::<u64>();
                local[index] += u64::from(check_share(local[index], free, RESERVE).is_ok());
            }
            if local == before {
                return local;
            }
        }
    }

    #[test]
    fn one_that_grows_without_end_leaves_room_for_the_others() {
        assert_eq!(filled(vec![0]), [801]);
        assert_eq!(filled(vec![801, 0]), [801, 160]);
        assert_eq!(filled(vec![0, 0]), [445, 445]);
    }

    #[test]
    fn the_reserve_is_for_nobody() {
        assert_eq!(check_share(0, RESERVE, RESERVE), Err(Refusal::DiskFull));
        assert_eq!(check_share(0, RESERVE + 1, RESERVE), Ok(()));
        assert_eq!(
            check_share(5, RESERVE + 1, RESERVE),
            Err(Refusal::DiskShareUsed { local_bytes: 5, spare_bytes: 1 })
        );
        assert_eq!(check_share(u64::MAX, u64::MAX, 0), Ok(()));
    }
}
