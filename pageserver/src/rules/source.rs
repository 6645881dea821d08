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

#[cfg(test)]
mod tests {
    use super::*;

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
