//! Decides from which safekeeper a timeline's WAL is read. One on this host is preferred, because
//! its WAL then crosses no network a second time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use types::{Lsn, NodeId};

/// A safekeeper that is no further behind than this keeps up. Under load they all differ by the WAL
/// of some milliseconds.
const LAG_MAX: u64 = 16 << 20;

/// What is known of a safekeeper that has answered.
#[derive(Clone, Copy, Debug)]
pub struct Offer {
    /// End of the WAL that it can send.
    pub commit_lsn: Lsn,
    /// It runs on this host.
    pub is_local: bool,
    /// Its count in [`Failures`].
    pub failures: u32,
}

/// How often each safekeeper's stream has failed since ingest last advanced. A safekeeper that
/// cannot send the next record is not gone back to before another one has sent all of it.
#[derive(Debug, Default)]
pub struct Failures {
    ingest_lsn: Lsn,
    counts: BTreeMap<NodeId, u32>,
}

impl Failures {
    /// Notes that a stream from this safekeeper has failed at `ingest_lsn`.
    pub fn note(&mut self, safekeeper: NodeId, ingest_lsn: Lsn) {
        if ingest_lsn != self.ingest_lsn {
            *self = Failures { ingest_lsn, counts: BTreeMap::new() };
        }
        *self.counts.entry(safekeeper).or_default() += 1;
    }

    /// How often this safekeeper has failed to send the WAL at `ingest_lsn`.
    pub fn count(&self, safekeeper: NodeId, ingest_lsn: Lsn) -> u32 {
        let count = if ingest_lsn == self.ingest_lsn { self.counts.get(&safekeeper) } else { None };
        count.copied().unwrap_or_default()
    }
}

/// The index of the best offer for a stream that begins at `from`; among equals the first. The
/// first reader in line waits for the WAL up to `awaited`.
pub fn choose(offers: &[Offer], from: Lsn, awaited: Lsn) -> Option<usize> {
    let newest = offers.iter().map(|offer| offer.commit_lsn).max().filter(|lsn| *lsn >= from)?;
    let rank = |(index, offer): &(usize, &Offer)| {
        let lsn = offer.commit_lsn;
        // One that has nothing new while others do may be cut off from the proposer.
        let keeps_up =
            lsn == newest || (lsn > from && lsn >= awaited && newest.bytes_since(lsn) <= LAG_MAX);
        let is_preferred = offer.is_local && keeps_up && offer.failures == 0;
        let can_serve = (lsn >= from, lsn > from);
        (is_preferred, can_serve, Reverse(offer.failures), lsn, Reverse(*index))
    };
    offers.iter().enumerate().max_by_key(rank).map(|(index, _)| index)
}

/// Why a stream is ended that still works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leave {
    /// Its safekeeper lacks WAL that a reader has waited for, and that another one has.
    ItLags,
    /// It comes from another host, and the safekeeper on this one would be chosen now.
    ForLocal,
}

/// Whether to end the stream from the offer at `current`, which has come as far as `from`. That
/// drops a record which has arrived in part, so it needs a reason that the next choice follows. A
/// reader has waited for `overdue` for a second or more.
pub fn leave(offers: &[Offer], current: usize, from: Lsn, overdue: Lsn) -> Option<Leave> {
    let current = offers[current];
    let has_overdue = |offer: &Offer| offer.commit_lsn >= overdue;
    if !has_overdue(&current) && offers.iter().any(has_overdue) {
        return Some(Leave::ItLags);
    }

    let best = offers[choose(offers, from, overdue)?];
    (best.is_local && best.failures == 0 && !current.is_local).then_some(Leave::ForLocal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_left_only_for_a_better_one() {
        const LOCAL: usize = 0;
        const REMOTE: usize = 1;
        let left = |current, local, remote, overdue| {
            let offer = |lsn, is_local| Offer { commit_lsn: Lsn(lsn), is_local, failures: 0 };
            leave(&[offer(local, true), offer(remote, false)], current, Lsn(100), Lsn(overdue))
        };

        assert_eq!(left(REMOTE, 150, 200, 0), Some(Leave::ForLocal));
        assert_eq!(left(REMOTE, 100, 200, 0), None, "it is stuck before the next record");
        assert_eq!(left(REMOTE, 150, 200 + LAG_MAX, 0), None);
        assert_eq!(left(REMOTE, 150, 200, 200), None, "it would be left again");

        assert_eq!(left(LOCAL, 150, 200, 200), Some(Leave::ItLags));
        assert_eq!(left(LOCAL, 150, 200, 150), None, "ingest is what lags");
        assert_eq!(left(LOCAL, 150, 200, 300), None, "none has that WAL");
    }

    #[test]
    fn the_local_safekeeper_is_chosen_while_it_keeps_up() {
        let chosen = |local, failures, remote, awaited| {
            let offers = [
                Offer { commit_lsn: Lsn(remote), is_local: false, failures: 0 },
                Offer { commit_lsn: Lsn(local), is_local: true, failures },
            ];
            choose(&offers, Lsn(100), Lsn(awaited)).map(|index| ["remote", "local"][index])
        };

        assert_eq!(chosen(100, 0, 100, 0), Some("local"));
        assert_eq!(chosen(150, 0, 200, 150), Some("local"));
        assert_eq!(chosen(150, 0, 200, 200), Some("remote"), "a reader waits for more");
        assert_eq!(chosen(100, 0, 200, 0), Some("remote"), "it has nothing new");
        assert_eq!(chosen(150, 0, 200 + LAG_MAX, 0), Some("remote"));
        assert_eq!(chosen(200, 1, 200, 0), Some("remote"));
        assert_eq!(chosen(200, 1, 150, 0), Some("remote"), "it may have the next record");
        assert_eq!(chosen(200, 1, 100, 0), Some("local"), "only it has more WAL");
        assert_eq!(chosen(50, 0, 90, 0), None);
    }

    /// As when the record is damaged on the first two disks, and takes the third long to send.
    #[test]
    fn a_record_comes_from_the_only_safekeeper_that_can_send_it() {
        let offers = |failures: &Failures, from| {
            [0, 1, 2].map(|id| Offer {
                commit_lsn: Lsn(200),
                is_local: id == 0,
                failures: failures.count(NodeId(id), from),
            })
        };

        let mut failures = Failures::default();
        let from = Lsn(100);
        for id in [0, 1, 2, 0, 1] {
            assert_eq!(choose(&offers(&failures, from), from, Lsn(0)), Some(id as usize));
            failures.note(NodeId(id), from);
        }
        assert_eq!(choose(&offers(&failures, from), from, Lsn(0)), Some(2));
        assert_eq!(leave(&offers(&failures, from), 2, from, Lsn(0)), None);

        let next = Lsn(150);
        assert_eq!(leave(&offers(&failures, next), 2, next, Lsn(0)), Some(Leave::ForLocal));
    }
}
