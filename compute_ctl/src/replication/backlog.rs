//! Decides how much WAL a replica may receive ahead of its replay (hazard H-S83).
//!
//! A WAL receiver writes all that it is sent into `pg_wal`, on a disk that safekeepers may share.
//! So its stream is ended when that backlog takes more than its share of the budget or of the free
//! space. Postgres connects again when it has replayed what it has, and the safekeepers then send
//! the rest, from the archive if need be.
//!
//! This module is pure: `wal_relay` tells it what passes, and ends the stream.

use types::Lsn;
use wire::replication::StandbyStatus;

/// A backlog of this size is allowed on any disk.
const BYTES_MIN: u64 = 32 << 20;
/// The backlog may take the node's budget or the space that is free for caches, whichever is less,
/// divided by this. The rest is for pages, for the primary's WAL, and for other replicas.
const SHARE_DIVISOR: u64 = 4;
/// With this many doublings of [`BYTES_MIN`], the longest record fits, and a segment before it.
const DOUBLINGS_MAX: u32 = 7;

/// The WAL that a replica has received and not replayed, over all of its streams.
#[derive(Debug, Default)]
pub struct Backlog {
    /// How far it has replayed, as it said last.
    applied_lsn: Lsn,
    /// The backlog that it reported then, and all that it was sent since.
    bytes: u64,
    /// How many streams were ended since its replay last advanced.
    doublings: u32,
}

impl Backlog {
    /// How much it is.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Postgres has connected, so it has no whole record left to replay.
    pub fn begin_stream(&mut self) {
        self.bytes = 0;
    }

    /// Postgres has said how far it is.
    pub fn note_status(&mut self, status: StandbyStatus) {
        if status.applied_lsn != self.applied_lsn {
            (self.applied_lsn, self.doublings) = (status.applied_lsn, 0);
        }
        self.bytes = status.written_lsn.bytes_since(status.applied_lsn);
    }

    /// Postgres was sent `len` more bytes. Returns the backlog if the stream has to end now. `room`
    /// is the space of which it may take its share.
    ///
    /// A replica that asks again without having replayed anything waits for the end of a long
    /// record. So each such stream may bring twice as much as the one before.
    pub fn note_sent(&mut self, len: u64, room: impl FnOnce() -> u64) -> Option<u64> {
        self.bytes += len;
        if self.bytes <= BYTES_MIN << self.doublings || self.bytes <= room() / SHARE_DIVISOR {
            return None;
        }

        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        Some(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use types::DiskSpace;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// The MiB that one stream brings to a replica whose replay stays at `applied` MiB. Of a disk
    /// of 2 GiB, 512 MiB are not for caches.
    fn stream(backlog: &mut Backlog, applied: u64, free: u64) -> u64 {
        backlog.begin_stream();
        let is_last = |sent: &u64| {
            let written_lsn = Lsn((applied + sent) * MIB);
            let applied_lsn = Lsn(applied * MIB);
            let status =
                StandbyStatus { written_lsn, flushed_lsn: written_lsn, applied_lsn, reply: false };
            backlog.note_status(status);
            let disk = DiskSpace { size: 2048 * MIB, free: free.saturating_sub(*sent) * MIB };
            backlog.note_sent(MIB, || disk.room_for_caches(0)).is_some()
        };
        (0..10_000).find(is_last).expect("the stream ends")
    }

    #[test]
    fn a_paused_replica_gets_a_fifth_of_the_room_and_a_little_on_a_full_disk() {
        assert_eq!(stream(&mut Backlog::default(), 16, 1512), 200);
        assert_eq!(stream(&mut Backlog::default(), 16, 300), 32);
    }

    #[test]
    fn a_long_record_arrives_at_last_and_the_limit_then_returns() {
        let mut backlog = Backlog::default();
        let sizes = [16, 16, 16, 120].map(|applied| stream(&mut backlog, applied, 300));
        assert_eq!(sizes, [32, 64, 128, 32]);
    }

    #[test]
    fn a_replica_that_reports_nothing_is_bounded_too() {
        let mut backlog = Backlog::default();
        assert_eq!(backlog.note_sent(32 * MIB, || 0), None);
        assert_eq!(backlog.note_sent(MIB, || 0), Some(33 * MIB));
    }
}
