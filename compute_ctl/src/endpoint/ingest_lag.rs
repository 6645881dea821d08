//! How far the pageserver is behind, and how fast pages may be written so that it catches up.
//!
//! While the pageserver lags, starts and new branches wait, and written pages cannot be evicted.
//! The allowed rate falls smoothly as the lag grows, and never below half of what the pageserver
//! takes. A pageserver that applies nothing slows nobody down (hazard H-S15).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use types::Lsn;

/// Rates are measured over this period.
const WINDOW: Duration = Duration::from_secs(5);
/// Ingest has stopped if it has not advanced for this long.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A writer that is faster than the pageserver stays this many seconds ahead, but is allowed at
/// least this many bytes.
const LAG_SECONDS: u64 = 10;
const LAG_MIN: u64 = 64 << 20;

/// How far Postgres and the pageserver have come at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The moment.
    pub at: Instant,
    /// The bytes of pages that Postgres has written so far.
    pub written: u64,
    /// The end of the committed WAL.
    pub commit_lsn: Lsn,
    /// The end of the WAL that the pageserver has applied.
    pub ingest_lsn: Lsn,
}

/// The samples of the last [`WINDOW`].
#[derive(Debug, Default)]
pub struct IngestLag(VecDeque<Sample>);

impl IngestLag {
    /// Adds the newest sample.
    pub fn note(&mut self, sample: Sample) {
        // A pageserver that has restarted applies some WAL again.
        self.0.retain(|old| sample.at <= old.at + WINDOW && old.ingest_lsn <= sample.ingest_lsn);
        self.0.push_back(sample);
    }

    /// The bytes of WAL that the pageserver had yet to apply at the last sample.
    pub fn bytes(&self) -> u64 {
        self.0.back().map_or(0, |last| last.commit_lsn.bytes_since(last.ingest_lsn))
    }

    /// The bytes of pages that may be written in a second; `None` if there is no limit.
    ///
    /// The limit sets in at half the allowed lag, where it is twice the pageserver's rate.
    pub fn write_rate(&self, now: Instant) -> Option<u64> {
        let rate = self.ingest_rate(now)?;
        let allowed = LAG_MIN.max(LAG_SECONDS * rate);
        let first = self.0.front()?;
        let last = self.0.back()?;
        let wal = last.commit_lsn.bytes_since(first.commit_lsn);
        if self.bytes() < allowed / 2 || wal == 0 {
            return None;
        }

        let share = (allowed as f64 / self.bytes() as f64).max(0.5);
        // WAL that comes without pages, as of updates in shared buffers, does not follow the limit.
        // It must not drive that further and further down.
        let pages_for_wal = ((last.written - first.written) as f64 / wal as f64).max(1.0);
        Some((rate as f64 * share * pages_for_wal) as u64)
    }

    /// The bytes of WAL that the pageserver applies in a second; `None` if it has stopped.
    fn ingest_rate(&self, now: Instant) -> Option<u64> {
        let first = self.0.front()?;
        let last = self.0.back()?;
        let reached = self.0.iter().position(|sample| sample.ingest_lsn == last.ingest_lsn)?;
        if reached == 0 || now >= self.0[reached].at + PAUSE_MAX {
            return None;
        }
        let millis = (last.at - first.at).as_millis() as u64;
        (last.ingest_lsn.bytes_since(first.ingest_lsn) * 1000).checked_div(millis)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A writer could make 100 MiB of WAL a second, with `pages` times as many bytes of pages. The
    /// pageserver takes `speed(second)` MiB. Returns each second's MiB of WAL and of lag.
    fn simulate(pages: u64, speed: impl Fn(u64) -> u64) -> Vec<(u64, u64)> {
        let mut lag = IngestLag::default();
        let start = Lsn(1 << 30);
        let mut now =
            Sample { at: Instant::now(), written: 0, commit_lsn: start, ingest_lsn: start };
        let mut second = |number| {
            let before = now.commit_lsn;
            for _ in 0..2 {
                let allowed = lag.write_rate(now.at).map_or(u64::MAX, |rate| rate / pages);
                let wal = allowed.min(100 * MIB) / 2;
                now.at += Duration::from_millis(500);
                now.written += wal * pages;
                now.commit_lsn.0 += wal;
                now.ingest_lsn =
                    now.commit_lsn.min(Lsn(now.ingest_lsn.0 + speed(number) * MIB / 2));
                lag.note(now);
            }
            (now.commit_lsn.bytes_since(before) / MIB, lag.bytes() / MIB)
        };
        (0..300).map(&mut second).collect()
    }

    #[test]
    fn a_faster_writer_comes_down_to_the_pageservers_rate_without_a_pause() {
        for pages in [1, 16] {
            let seconds = simulate(pages, |_| 30);
            assert!(seconds.iter().all(|(wal, lag)| *wal >= 29 && *lag <= 300), "{seconds:?}");
            assert!(seconds.windows(2).all(|pair| pair[1].0 * 2 > pair[0].0), "{seconds:?}");
        }
        assert!(simulate(1, |_| 100).iter().all(|second| *second == (100, 0)));
    }

    #[test]
    fn wal_without_pages_leaves_other_writers_half_of_the_pageservers_rate() {
        let mut lag = IngestLag::default();
        let began = Instant::now();
        for second in 0..100 {
            let at = began + Duration::from_secs(second);
            let [commit_lsn, ingest_lsn] = [100, 40].map(|rate| Lsn(rate * second * MIB));
            lag.note(Sample { at, written: 0, commit_lsn, ingest_lsn });
            assert!(lag.write_rate(at).is_none_or(|rate| rate >= 20 * MIB));
        }
        assert_eq!(lag.write_rate(began + Duration::from_secs(99)), Some(20 * MIB));
    }

    #[test]
    fn an_outage_slows_nobody_down_and_is_made_up_for_at_half_the_rate() {
        let seconds = simulate(1, |second| if (20..60).contains(&second) { 0 } else { 50 });
        assert!(seconds[23..60].iter().all(|(wal, _)| *wal == 100), "{seconds:?}");
        assert!(seconds[65..].iter().all(|(wal, _)| *wal >= 24), "{seconds:?}");
        assert!(seconds[299].1 < 520, "{seconds:?}");
    }
}
