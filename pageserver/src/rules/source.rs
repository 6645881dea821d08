//! Decides from which safekeeper a timeline's WAL is read. One on this host is preferred, because
//! its WAL then crosses no network a second time.

use std::cmp::Reverse;

use types::Lsn;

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
    /// The last stream came from it, and failed.
    pub has_failed: bool,
}

/// The index of the best offer for a stream that begins at `from`; among equals the first.
pub fn choose(offers: &[Offer], from: Lsn) -> Option<usize> {
    let newest = offers.iter().map(|offer| offer.commit_lsn).max().filter(|lsn| *lsn >= from)?;
    let rank = |(index, offer): &(usize, &Offer)| {
        // One that has nothing new while others do may be cut off from the proposer.
        let keeps_up = offer.commit_lsn == newest
            || (offer.commit_lsn > from && newest.bytes_since(offer.commit_lsn) <= LAG_MAX);
        let is_preferred = offer.is_local && keeps_up && !offer.has_failed;
        (is_preferred, offer.commit_lsn, !offer.has_failed, Reverse(*index))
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
/// reader has waited for `overdue` for seconds.
pub fn leave(offers: &[Offer], current: usize, from: Lsn, overdue: Lsn) -> Option<Leave> {
    let current = offers[current];
    let has_overdue = |offer: &Offer| offer.commit_lsn >= overdue;
    if !has_overdue(&current) && offers.iter().any(has_overdue) {
        return Some(Leave::ItLags);
    }

    let best = offers[choose(offers, from)?];
    (best.is_local && !current.is_local && has_overdue(&best)).then_some(Leave::ForLocal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_left_only_for_a_better_one() {
        const LOCAL: usize = 0;
        const REMOTE: usize = 1;
        let left = |current, local, remote, overdue| {
            let offer = |lsn, is_local| Offer { commit_lsn: Lsn(lsn), is_local, has_failed: false };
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
        let chosen = |local, has_failed, remote, from| {
            let offers = [
                Offer { commit_lsn: Lsn(remote), is_local: false, has_failed: false },
                Offer { commit_lsn: Lsn(local), is_local: true, has_failed },
            ];
            choose(&offers, Lsn(from)).map(|index| ["remote", "local"][index])
        };

        assert_eq!(chosen(100, false, 100, 100), Some("local"));
        assert_eq!(chosen(150, false, 200, 100), Some("local"));
        assert_eq!(chosen(100, false, 200, 100), Some("remote"), "it has nothing new");
        assert_eq!(chosen(150, false, 200 + LAG_MAX, 100), Some("remote"));
        assert_eq!(chosen(200, true, 200, 100), Some("remote"));
        assert_eq!(chosen(200, true, 150, 100), Some("local"), "only it has that WAL");
        assert_eq!(chosen(50, false, 90, 100), None);
    }
}
