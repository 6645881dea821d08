//! Shares out a node's budget of local disk among its caches: those of running endpoints, what
//! stopped endpoints have sealed, and the pageserver's parts of layers.
//!
//! The bytes that were used last stay, whichever cache they are in. A part of the budget is left
//! free and split among the running processes. A busy one fills its part, and at the next round its
//! new bytes displace the oldest of all.

use types::DiskSpace;

/// The part of the budget that is left for growth is one in this many.
const GROWTH_DIVISOR: u64 = 32;

/// Copies that no query has asked for count as last used this many milliseconds ago.
pub const AGE_OF_COPIES: u64 = 600_000;
/// Stripes that are hardly read, or belong to sleepers, go before those.
const AGE_OF_SPARE_STRIPES: u64 = 3_600_000;

/// What one cache holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes that it cannot give up.
    pub unevictable: u64,
    /// The others: how long ago some were last used, and how many they are.
    pub by_age: Vec<(u64, u64)>,
    /// Whether it can grow.
    pub is_running: bool,
}

/// [`Usage::by_age`] of a node's stripes of shared layers. They take `bytes`, would take `wanted`
/// if it had all of the timelines in use, and were last read in earnest `age` ago.
///
/// While they are read, they displace the pages of endpoints, since a part that is missing costs a
/// hundred times as much as a page. That pays only if all of them fit, and leave room for pages.
pub fn of_stripes(budget: u64, bytes: u64, wanted: u64, age: Option<u64>) -> [(u64, u64); 2] {
    let fits = wanted <= budget / 4 * 3;
    let age =
        age.unwrap_or(u64::MAX).clamp(if fits { 0 } else { AGE_OF_COPIES }, AGE_OF_SPARE_STRIPES);
    // Otherwise they only grow into free room, and none is kept free for them.
    let claimed = if fits { wanted } else { wanted.min(bytes) };
    [(age, claimed), (AGE_OF_SPARE_STRIPES + 1, bytes.saturating_sub(wanted))]
}

/// The most that each of `caches` may hold until the next round.
///
/// Bytes that cannot be evicted count for at most three quarters of the budget. Beyond that their
/// cache exceeds its share, and the others go on with the last quarter.
pub fn shares(budget: u64, caches: &[Usage]) -> Vec<u64> {
    let unevictable: u128 = caches.iter().map(|cache| u128::from(cache.unevictable)).sum();
    let counted = unevictable.min(u128::from(budget / 4 * 3));
    let fixed =
        |cache: &Usage| (u128::from(cache.unevictable) * counted / unevictable.max(1)) as u64;
    let mut shares: Vec<u64> = caches.iter().map(fixed).collect();

    let mut parts = Vec::new();
    for (index, cache) in caches.iter().enumerate() {
        parts.extend(cache.by_age.iter().map(|(age, bytes)| (*age, index, *bytes)));
    }
    parts.sort_unstable();

    let for_growth = budget / GROWTH_DIVISOR;
    let mut left = budget - for_growth - counted as u64;
    for (_, index, bytes) in parts {
        let kept = bytes.min(left);
        shares[index] += kept;
        left -= kept;
    }

    let running = caches.iter().filter(|cache| cache.is_running).count() as u64;
    for (share, _) in shares.iter_mut().zip(caches).filter(|(_, cache)| cache.is_running) {
        *share += (left + for_growth) / running;
    }
    shares
}

/// How many of the `sealed` bytes of stopped endpoints' unlogged tables are to spill, if all caches
/// take `total` bytes of the `disk`. They spill only where the disk limits the caches, and keep
/// half of what it has for those. Nothing stays while it lacks the `room_for_start` of an endpoint.
pub fn sealed_excess(disk: DiskSpace, total: u64, sealed: u64, room_for_start: u64) -> u64 {
    if disk.free < room_for_start {
        sealed
    } else if disk.room_for_caches(0) < disk.reserve() {
        sealed.saturating_sub(disk.room_for_caches(total) / 2)
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(is_running: bool, unevictable: u64, by_age: &[(u64, u64)]) -> Usage {
        Usage { unevictable, by_age: by_age.to_vec(), is_running }
    }

    #[test]
    fn what_is_not_used_is_split_among_those_that_run() {
        let caches =
            [cache(true, 0, &[(5, 100)]), cache(true, 0, &[]), cache(false, 0, &[(9, 500)])];
        assert_eq!(shares(1600, &caches), [600, 500, 500]);
        assert!(shares(1600, &[]).is_empty());
    }

    #[test]
    fn sealed_tables_yield_half_of_a_short_disk_and_all_of_a_full_one() {
        // The reserve is 100. What is not free is in the caches, or else another program's.
        let excess =
            |free, total, sealed| sealed_excess(DiskSpace { size: 1600, free }, total, sealed, 164);
        assert_eq!(excess(500, 1100, 1100), 0, "the disk has room");
        assert_eq!(excess(450, 1150, 1000), 400);
        assert_eq!(excess(300, 1300, 500), 0, "the other caches yield");
        assert_eq!(excess(200, 150, 100), 100);
        assert_eq!(excess(160, 1440, 100), 100);
    }

    #[test]
    fn a_busy_cache_displaces_the_oldest_bytes_of_all() {
        let mut held = [0, 700, 800];
        let mut rounds = Vec::new();
        for _ in 0..80 {
            let caches = [
                cache(true, 0, &[(0, held[0])]),
                cache(true, 0, &[(60, held[1])]),
                cache(false, 0, &[(3600, held[2])]),
            ];
            let shares = shares(1600, &caches);
            assert!(shares.iter().sum::<u64>() <= 1600, "{shares:?}");
            held = [shares[0], held[1].min(shares[1]), held[2].min(shares[2])];
            rounds.push(held);
        }

        assert!(rounds.iter().all(|held| held[1] == 700 || held[2] == 0), "{rounds:?}");
        assert_eq!(held, [1575, 25, 0]);
    }

    #[test]
    fn unlogged_tables_leave_a_part_of_the_budget_to_the_others() {
        let caches = [cache(true, u64::MAX, &[]), cache(true, 0, &[(1, 1000)])];
        assert_eq!(shares(1600, &caches), [1225, 375]);
    }

    #[test]
    fn stripes_displace_pages_only_if_all_fit_and_they_are_read() {
        let share = |bytes, wanted, age| {
            let by_age = of_stripes(3200, bytes, wanted, age).into();
            let stripes = Usage { unevictable: 0, by_age, is_running: true };
            shares(3200, &[Usage { by_age: vec![(5000, 3200)], ..stripes.clone() }, stripes])[1]
        };
        assert_eq!(share(0, 2000, Some(100)), 2050);
        assert_eq!(
            [share(0, 2000, None), share(0, 2000, Some(9000)), share(900, 3000, Some(1))],
            [50; 3]
        );
    }
}
