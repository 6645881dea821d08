//! How far the pageserver is behind, and how fast pages may be written so that it catches up.
//!
//! While the pageserver lags, starts and new branches wait, and written pages cannot be evicted.
//! The allowed rate falls smoothly as the lag grows, and never below half of what the pageserver
//! takes. Without samples, as during an outage, nobody is slowed down (hazard H-S15).

use std::time::Duration;

use tokio::time::Instant;
use types::Lsn;
use wire::pageserver::INGEST_PAUSE_MAX;

/// Rates are measured over this period, or over this many of the pageserver's pauses.
const WINDOW: Duration = Duration::from_secs(5);
const WINDOW_PAUSES: u32 = 4;
/// The pageserver or the object store is away if the last sample is this old.
const SILENCE_MAX: Duration = Duration::from_secs(2);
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

/// The samples over which rates are measured.
#[derive(Debug, Default)]
pub struct IngestLag(Vec<Sample>);

impl IngestLag {
    /// Adds the newest sample.
    pub fn note(&mut self, sample: Sample) {
        // A pageserver that has restarted applies some WAL again.
        let continues =
            |last: &Sample| last.ingest_lsn <= sample.ingest_lsn && sample.at <= last.at + WINDOW;
        if !self.0.last().is_some_and(continues) {
            self.0.clear();
        }
        self.0.push(sample);

        let pause = self.pauses().max().unwrap_or_default();
        let window = WINDOW.max(WINDOW_PAUSES * pause.min(INGEST_PAUSE_MAX));
        self.0.retain(|old| sample.at <= old.at + window);
        // A rate that begins with a pause would be too low.
        let advance = self.0.windows(2).position(|pair| pair[0].ingest_lsn < pair[1].ingest_lsn);
        self.0.drain(..advance.unwrap_or(0));
    }

    /// The times for which the pageserver had WAL to apply, and did not advance. The last of them
    /// still lasts, and may be zero.
    fn pauses(&self) -> impl DoubleEndedIterator<Item = Duration> {
        let is_paused = |one: &Sample, next: &Sample| {
            next.ingest_lsn == one.ingest_lsn && one.ingest_lsn < one.commit_lsn
        };
        self.0.chunk_by(is_paused).map(|pause| pause[pause.len() - 1].at - pause[0].at)
    }

    /// The bytes of WAL that the pageserver had yet to apply at the last sample.
    pub fn bytes(&self) -> u64 {
        self.0.last().map_or(0, |last| last.commit_lsn.bytes_since(last.ingest_lsn))
    }

    /// The bytes of pages that may be written in a second; `None` if there is no limit.
    ///
    /// The limit sets in at half the allowed lag, where it is twice the pageserver's rate.
    pub fn write_rate(&self, now: Instant) -> Option<u64> {
        let rate = self.ingest_rate(now)?;
        let allowed = LAG_MIN.max(LAG_SECONDS * rate);
        let first = self.0.first()?;
        let last = self.0.last()?;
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

    /// The bytes of WAL that the pageserver applies in a second; `None` if that is not known.
    fn ingest_rate(&self, now: Instant) -> Option<u64> {
        let first = self.0.first()?;
        let last = self.0.last()?;
        if now >= last.at + SILENCE_MAX {
            return None;
        }
        let mut pauses = self.pauses();
        let present = pauses.next_back()?;
        if present >= INGEST_PAUSE_MAX {
            return Some(0);
        }
        // A pause that is longer than the earlier ones may be an outage, and says nothing yet.
        let unusual = present.saturating_sub(pauses.max().unwrap_or_default());
        let millis = (last.at - first.at - unusual).as_millis() as u64;
        let rate = (last.ingest_lsn.bytes_since(first.ingest_lsn) * 1000).checked_div(millis);
        rate.filter(|rate| *rate > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const AWAY: u64 = u64::MAX;

    /// A writer could make 100 MiB of WAL a second, with `pages` times as many bytes of pages. The
    /// pageserver takes `speed(second)` MiB, or is [`AWAY`]. Returns each second's MiB of WAL and
    /// of lag.
    fn simulate(pages: u64, speed: impl Fn(u64) -> u64) -> Vec<(u64, u64)> {
        let mut lag = IngestLag::default();
        let start = Lsn(1 << 30);
        let mut now =
            Sample { at: Instant::now(), written: 0, commit_lsn: start, ingest_lsn: start };
        let mut second = |number| {
            let before = now.commit_lsn;
            for _ in 0..2 {
                let allowed = lag.write_rate(now.at).map_or(u64::MAX, |rate| rate / pages);
                let wal = allowed.clamp(MIB, 100 * MIB) / 2;
                now.at += Duration::from_millis(500);
                now.written += wal * pages;
                now.commit_lsn.0 += wal;
                if speed(number) == AWAY {
                    continue;
                }
                now.ingest_lsn =
                    now.commit_lsn.min(Lsn(now.ingest_lsn.0 + speed(number) * MIB / 2));
                lag.note(now);
            }
            (now.commit_lsn.bytes_since(before) / MIB, lag.bytes() / MIB)
        };
        (0..400).map(&mut second).collect()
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
    fn a_pageserver_that_waits_for_each_upload_slows_writers_down_to_the_stores_rate() {
        for period in [3, 8, 20] {
            let seconds = simulate(1, |second| if second % period == 0 { 20 * period } else { 0 });
            let is_paced = |(wal, lag): &(u64, u64)| *wal >= 9 && *lag <= 500;
            assert!(seconds[200..].iter().all(is_paced), "{period}: {seconds:?}");
        }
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
    fn a_long_wait_for_a_store_that_works_leaves_writers_only_the_lowest_rate() {
        let seconds = simulate(1, |second| if (20..200).contains(&second) { 0 } else { 50 });
        assert!(seconds[51..200].iter().all(|(wal, _)| *wal <= 8), "{seconds:?}");
        assert!(seconds[300..].iter().all(|(wal, _)| *wal >= 24), "{seconds:?}");
    }

    #[test]
    fn an_outage_slows_nobody_down_and_is_made_up_for_at_half_the_rate() {
        let seconds = simulate(1, |second| if (20..70).contains(&second) { AWAY } else { 50 });
        assert!(seconds[23..70].iter().all(|(wal, _)| *wal == 100), "{seconds:?}");
        assert!(seconds.iter().all(|(wal, _)| *wal >= 24), "{seconds:?}");
        assert!(seconds[399].1 < 520, "{seconds:?}");
    }
}
