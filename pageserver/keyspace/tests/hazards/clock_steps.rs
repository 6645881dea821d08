//! H-P50: which commits a time means after a clock was wrong.

use pgformat::wal::Record;
use proptest::prelude::*;
use types::Lsn;

use super::{apply, commit, store};
use crate::store::Store;

const MINUTE: i64 = 60_000_000;
const EPOCH: i64 = 946_684_800_000_000;
/// In minutes, like all times here.
const NOW: i64 = 100_000;

/// A history of commits with these times.
struct History {
    store: Store,
    wal: Vec<(Lsn, Lsn, Record)>,
}

impl History {
    fn of(minutes: &[i64]) -> History {
        let mut history = History { store: store(Vec::new()), wal: Vec::new() };
        for minute in minutes {
            let start = history.store.end;
            apply(&mut history.store, &commit(minute * MINUTE));
            history.wal.push((start, history.store.end, commit(minute * MINUTE)));
        }
        history
    }

    /// How many commits a reader sees as of `minute`.
    fn seen_at(&self, minute: i64) -> usize {
        let boundary = self
            .store
            .boundary_at(EPOCH + minute * MINUTE, EPOCH + NOW * MINUTE)
            .unwrap_or(Lsn::MAX);
        self.wal.iter().filter(|(_, end, _)| *end <= boundary).count()
    }
}

#[test]
fn commits_after_one_from_the_future_are_found() {
    // The wrong time is still to come, or has passed.
    for wrong in [9 * NOW, 500] {
        let history = History::of(&[10, 20, wrong, 40, 50, 600]);
        assert_eq!(
            [15, 39, 40, 49, 50, 499, 599, 600].map(|minute| history.seen_at(minute)),
            [1, 2, 4, 4, 5, 5, 5, 6],
            "{wrong}"
        );
        for (at, ..) in &history.wal {
            assert_eq!(history.store.differences_after_reload(&history.wal, *at), []);
        }
    }

    let was_fast_before = History::of(&[10, 22, 9 * NOW, 20, 30, 40]);
    assert_eq!([21, 25, 35].map(|minute| was_fast_before.seen_at(minute)), [1, 4, 5]);
}

#[test]
fn a_time_that_the_clock_showed_twice_means_the_first() {
    let history = History::of(&[10, 20, 30, 40, 15, 25, 35, 45, 55]);
    assert_eq!([12, 17, 27, 39, 40, 50].map(|minute| history.seen_at(minute)), [1, 1, 2, 3, 7, 8]);

    let was_in_1970 = History::of(&[10, 20, 30, -15_000_000, -14_999_999, 60]);
    assert_eq!([5, 15, 25, 45, 60].map(|minute| was_in_1970.seen_at(minute)), [0, 1, 2, 5, 6]);
}

/// These commits are also those of a clock that was ahead at 1000 and right from 500 on, and
/// nothing stored says which it was.
#[test]
fn a_time_without_commits_before_the_step_means_the_later_period() {
    let history = History::of(&[10, 20, 1000, 500, 510, 1010]);
    assert_eq!([499, 505, 700, 1010].map(|minute| history.seen_at(minute)), [2, 4, 5, 6]);
}

/// H-S14: the oldest moment is not stuck in the future, and not set back to 1970 either.
#[test]
fn the_oldest_moment_follows_the_clock_that_was_right() {
    let history = History::of(&[10, 9 * NOW, 40, -15_000_000, 60, 8 * NOW]);
    let reached = |index: usize, latest: i64| {
        let lsn = Lsn(history.wal[index].1.0 + 8);
        (history.store.clock_steps().time_reached(
            lsn,
            EPOCH + latest * MINUTE,
            EPOCH + NOW * MINUTE,
        ) - EPOCH)
            / MINUTE
    };

    assert_eq!(
        [
            reached(0, 10),
            reached(1, 9 * NOW),
            reached(2, 40),
            reached(3, -15_000_000),
            reached(4, 60)
        ],
        [10, 40, 40, 40, 60]
    );
    assert_eq!(reached(5, 8 * NOW), 8 * NOW, "no commit has corrected it yet");
}

#[test]
fn the_newest_commits_are_found_after_any_number_of_steps() {
    let minutes: Vec<i64> = (1..=300).flat_map(|minute| [9 * NOW + minute, minute]).collect();
    let history = History::of(&minutes);
    assert_eq!([250, 299, 300].map(|minute| history.seen_at(minute)), [500, 598, 600]);
}

proptest! {
    /// With clocks that differ by a few minutes at most, the answer is that of
    /// `recovery_target_time`.
    #[test]
    fn small_steps_change_nothing(
        steps in prop::collection::vec((0..20_i64, 0..=5_i64), 1..40),
        target in 0..400_i64
    ) {
        let mut clock = 0;
        let minutes: Vec<i64> = steps
            .iter()
            .map(|(ahead, behind)| {
                clock += ahead;
                clock - behind
            })
            .collect();

        let expected = minutes.iter().take_while(|minute| **minute <= target).count();
        prop_assert_eq!(History::of(&minutes).seen_at(target), expected);
    }

    /// A reader sees every correctly dated commit up to the time, and none after it, whichever
    /// others are dated in the future.
    #[test]
    fn commits_from_the_future_hide_no_other(
        steps in prop::collection::vec((1..20_i64, any::<bool>()), 1..40),
        target in 0..400_i64
    ) {
        let mut clock = 0;
        let minutes: Vec<i64> = steps
            .iter()
            .map(|(ahead, is_wrong)| {
                clock += ahead;
                clock + i64::from(*is_wrong) * 9 * NOW
            })
            .collect();

        let expected =
            minutes.iter().rposition(|minute| *minute <= target).map_or(0, |index| index + 1);
        prop_assert_eq!(History::of(&minutes).seen_at(target), expected);
    }
}
