//! Decides whether a cache is reported as full, and says why it is.

use std::time::Duration;

use tokio::time::Instant;

/// Some pages can never be evicted, and a cache that is given next to nothing is no problem.
const HARMLESS_BYTES: u64 = 64 << 20;
/// Pages that wait for the pageserver are reported after this long.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The state of a cache after a survey.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Its share of the budget, as far as the disk has room.
    pub room: u64,
    /// What the pageserver cannot give back.
    pub unevictable: u64,
    /// By how much it is above its limit.
    pub excess: u64,
    /// The pageserver has not answered the last comparison in time.
    pub is_stalled: bool,
    /// The bytes of its scratch objects.
    pub spilled: u64,
    /// Why nothing more can be spilled.
    pub spill_failure: Option<String>,
}

/// Since when the cache has been above its limit because of the pageserver.
#[derive(Default)]
pub struct CacheFull(Option<Instant>);

impl CacheFull {
    /// The message of the problem, if there is one.
    pub fn check(&mut self, figures: &Figures, now: Instant) -> Option<String> {
        // A pageserver that is behind answers now and then, which does not end the wait.
        let since = self.0.or(figures.is_stalled.then_some(now));
        self.0 = if figures.excess > HARMLESS_BYTES { since } else { None };

        let [unevictable, room] = [figures.unevictable, figures.room].map(|bytes| bytes >> 20);
        let message = if figures.unevictable > figures.room.max(HARMLESS_BYTES) {
            let advice = if figures.spilled > 0 && figures.spill_failure.is_none() {
                "Some have spilled to the object store, which makes their queries slower: free \
                 some room on the disk, or raise the node's cache_mib if that is the limit"
            } else {
                "Drop those tables, or raise what limits it: the node's cache_mib, or its \
                 project's --max-local-disk"
            };
            format!(
                "{unevictable} MiB of its pages cannot be evicted, and its share of the budget and \
                 of the disk is {room} MiB: they belong to unlogged or temporary tables, to an \
                 index that is being built, or to a long transaction. {advice}"
            )
        } else if self.0.is_some_and(|since| now - since >= WAIT_MAX) {
            "it is above its limit, because its pages could not be evicted while the pageserver \
             was behind or did not answer. It shrinks soon after the pageserver has caught up"
                .into()
        } else {
            return None;
        };
        Some(match &figures.spill_failure {
            Some(why) => format!("{message}. They cannot go to the object store either: {why}"),
            None => message,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn pages_that_wait_for_the_pageserver_are_reported_until_they_are_evicted() {
        let start = Instant::now();
        let mut full = CacheFull::default();
        let mut is_reported = |second, excess, is_stalled| {
            let figures = Figures { room: GIB, excess, is_stalled, ..Figures::default() };
            full.check(&figures, start + Duration::from_secs(second)).is_some()
        };
        assert!(!is_reported(0, GIB, false) && !is_reported(20, GIB, false), "it is evicting");
        assert!(!is_reported(21, GIB, true));
        assert!(is_reported(31, GIB, false));
        assert!(!is_reported(32, 0, true) && !is_reported(50, 0, true));
    }

    #[test]
    fn tables_need_not_be_dropped_while_they_can_spill() {
        let advises_dropping = |spilled, failure: Option<&str>| {
            let spill_failure = failure.map(String::from);
            let figures =
                Figures { unevictable: GIB, spilled, spill_failure, ..Figures::default() };
            CacheFull::default().check(&figures, Instant::now()).unwrap().contains("Drop")
        };
        assert!(advises_dropping(0, None) && advises_dropping(GIB, Some("no answer")));
        assert!(!advises_dropping(GIB, None));
    }
}
