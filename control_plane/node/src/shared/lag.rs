//! Detects positions in WAL that should follow others, and make no progress. No IO.
//!
//! The stalled process may not notice it itself: then this is the only report of the trouble.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use types::Lsn;
use wire::problems::ProblemCode;

/// A position that should come close to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Follower {
    /// What the pageserver has applied follows what is committed.
    Ingest,
    /// The WAL archive follows what is committed, whole segments at a time.
    Archive,
    /// What the pageserver has in the object store follows what it has applied, layer by layer.
    Upload,
}

impl Follower {
    /// The problem's code.
    pub fn code(self) -> ProblemCode {
        match self {
            Follower::Ingest => ProblemCode::IngestBehind,
            Follower::Archive => ProblemCode::ArchiveBehind,
            Follower::Upload => ProblemCode::UploadBehind,
        }
    }

    /// By how many bytes it may be behind without anything being wrong.
    fn allowance(self, wal_segment_size: u32) -> u64 {
        match self {
            Follower::Ingest => 0,
            Follower::Archive => u64::from(wal_segment_size),
            // Several layers may be under way, and a branch that is not written keeps its last one
            // in memory: its WAL is in the archive.
            Follower::Upload => 1 << 30,
        }
    }

    /// How long the position may make no progress while it is behind. The archive may have to wait
    /// until another safekeeper takes over from a dead one.
    fn timeout(self) -> Duration {
        match self {
            Follower::Ingest => wire::pageserver::INGEST_PAUSE_MAX,
            Follower::Archive => Duration::from_secs(120),
            Follower::Upload => Duration::from_secs(300),
        }
    }
}

/// Where each position that is behind was at the last check, by branch, and since when.
#[derive(Debug, Default)]
pub struct Lags(BTreeMap<(Follower, String), (Lsn, Instant)>);

impl Lags {
    /// Notes that `follower` is at `position` now, and should come close to `target`. Returns for
    /// how long it has made no progress, if that is too long.
    pub fn observe(
        &mut self,
        follower: Follower,
        branch: &str,
        position: Lsn,
        target: Lsn,
        wal_segment_size: u32,
        now: Instant,
    ) -> Option<Duration> {
        let is_behind = target.0.saturating_sub(position.0) > follower.allowance(wal_segment_size);
        let key = (follower, branch.to_owned());
        if !is_behind {
            self.0.remove(&key);
            return None;
        }

        let (last, since) = self.0.entry(key).or_insert((position, now));
        if *last != position {
            (*last, *since) = (position, now);
            return None;
        }

        let stalled_for = now.duration_since(*since);
        (stalled_for >= follower.timeout()).then_some(stalled_for)
    }

    /// Forgets branches that no longer exist.
    pub fn keep(&mut self, exists: impl Fn(&str) -> bool) {
        self.0.retain(|(_, branch), _| exists(branch));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_is_behind_and_stands_still_is_named() {
        let mut lags = Lags::default();
        let begin = Instant::now();
        let mut see = |who, at: u64, target: u64, seconds: u64| {
            lags.observe(
                who,
                "main",
                Lsn(at),
                Lsn(target),
                1 << 24,
                begin + Duration::from_secs(seconds),
            )
            .map(|still| still.as_secs())
        };

        assert_eq!(see(Follower::Ingest, 100, 200, 0), None);
        assert_eq!(see(Follower::Ingest, 150, 900, 19), None, "it moves");
        assert_eq!(see(Follower::Ingest, 150, 900, 48), None);
        assert_eq!(see(Follower::Ingest, 150, 950, 49), Some(30));
        assert_eq!(see(Follower::Ingest, 950, 950, 50), None);
        assert_eq!(see(Follower::Ingest, 950, 950, 9000), None, "there is nothing to do");
        assert_eq!(see(Follower::Ingest, 950, 951, 9001), None, "the pause was none of its fault");

        for seconds in [0, 1000] {
            assert_eq!(
                see(Follower::Archive, 0, 1 << 24, seconds),
                None,
                "an unfinished segment is not missing"
            );
        }
        assert_eq!(see(Follower::Archive, 0, (1 << 24) + 1, 1001), None);
        assert_eq!(see(Follower::Archive, 0, (1 << 24) + 1, 1121), Some(120));
    }
}
