//! When a node asks the object store, which charges for each request. No IO.
//!
//! Nodes tell each other which versions they have read, and a command that changes the roster calls
//! them. So in a healthy cluster polls only catch what those two have missed, and can be rare.
//! `docs/object-store.md` has the sums.

use std::time::Duration;

use persistence::announcing::ROSTER_INTERVAL;
use tokio::time::Instant;

/// Least time between two reads that no newer version has asked for, and so the interval while
/// something is wrong.
pub const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval when a node has been unreachable for [`RECENT`]: it may stay so for days.
const DEGRADED_INTERVAL: Duration = Duration::from_secs(10);
const RECENT: Duration = Duration::from_secs(60);
/// Between two checks by the node in control that the store still has the known catalog. Nothing
/// else shows an idle cluster that its store was restored from a copy (hazard H-N4).
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_secs(200);
/// Between two checks by a standalone node that the cluster is still its own, while it is written.
const WRITING_INTERVAL: Duration = Duration::from_secs(30);
/// Between two reads of everything by every node.
const FULL_INTERVAL: Duration = Duration::from_secs(3600);

/// A copy of a node watches the node's start numbers for this long before it starts (hazard H-N2).
/// Earlier versions do too, so this value cannot grow.
pub const WATCH_TIME: Duration = Duration::from_secs(22);
/// From the start of one renewal of the registration to that of the next. The rest of
/// [`WATCH_TIME`] is for a slow put, or a second attempt.
pub const REGISTRATION_INTERVAL: Duration = Duration::from_secs(18);
/// A copy that has taken the next number leaves it in the store for at least this long.
const NUMBER_LIFETIME: Duration = Duration::from_secs(20);
/// Renewals between two listings of the start numbers. A listing also deletes the old ones.
const NUMBERS_PER_LISTING: u32 = 100;

/// What a node knows without asking the store.
#[derive(Clone, Copy, Debug, Default)]
pub struct Situation {
    /// Another node has read a newer roster or catalog.
    pub is_behind: bool,
    /// It hears a majority.
    pub has_majority: bool,
    /// It cannot reach a node, no node is in control, or the cluster waits for its first nodes.
    pub is_degraded: bool,
    /// It is in control.
    pub is_in_control: bool,
    /// There is no other node, and no command that could change the store without telling it.
    pub is_standalone: bool,
    /// A change of the catalog that it has put has an unknown outcome.
    pub has_unsettled_change: bool,
    /// Counts the callers without a listed key: new nodes, and commands that have changed the
    /// roster.
    pub unknown_callers: u64,
    /// How many nodes say that they cannot reach the store.
    pub nodes_without_store: usize,
    /// Changes when the pageserver on this node gets new WAL.
    pub writes: u64,
    /// Counts the failed requests of this process to the store.
    pub failures: u64,
}

/// What to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// One listing, and the roster only if that shows another version.
    RosterVersion,
    /// The same, and one byte of the known catalog.
    BothVersions,
    /// The roster.
    Roster,
    /// The roster and the catalog.
    Everything,
}

/// What is remembered from one read to the next.
#[derive(Debug)]
pub struct Polls {
    roster_read_at: Instant,
    /// `None` before the first read of everything, and after any read that failed.
    catalog_read_at: Option<Instant>,
    /// When the store last had the known catalog.
    catalog_seen_at: Instant,
    /// The situation before the last read.
    last: Situation,
    degraded_since: Option<Instant>,
}

impl Polls {
    /// For a node that has just read everything, or tried to.
    pub fn new(now: Instant, situation: Situation, has_succeeded: bool) -> Polls {
        Polls {
            roster_read_at: now,
            catalog_read_at: has_succeeded.then_some(now),
            catalog_seen_at: now,
            last: situation,
            degraded_since: None,
        }
    }

    /// What is to be read now, if anything.
    pub fn due(&mut self, now: Instant, situation: Situation) -> Option<Read> {
        self.degraded_since =
            if situation.is_degraded { self.degraded_since.or(Some(now)) } else { None };
        self.last.nodes_without_store =
            self.last.nodes_without_store.min(situation.nodes_without_store);

        let roster_age = now - self.roster_read_at;
        let Some(catalog_age) = self.catalog_read_at.map(|read_at| now - read_at) else {
            return (roster_age >= SHORT_INTERVAL).then_some(Read::Everything);
        };

        if situation.is_behind {
            return Some(Read::Everything);
        }
        if roster_age < SHORT_INTERVAL {
            return None;
        }

        let has_failed = situation.failures != self.last.failures || situation.has_unsettled_change;
        let catalog_interval =
            if situation.is_degraded { DEGRADED_INTERVAL } else { FULL_INTERVAL };
        let is_old = catalog_age >= catalog_interval && !situation.is_standalone;
        if has_failed || !situation.has_majority || is_old {
            return Some(Read::Everything);
        }

        if situation.unknown_callers != self.last.unknown_callers
            || situation.nodes_without_store > self.last.nodes_without_store
            || self.degraded_since.is_some_and(|since| now - since < RECENT)
        {
            return Some(Read::Roster);
        }

        // A cluster that was restored elsewhere must not go on acknowledging commits here.
        if situation.is_standalone
            && situation.writes != self.last.writes
            && roster_age >= WRITING_INTERVAL
        {
            return Some(Read::RosterVersion);
        }
        if !situation.is_in_control || situation.is_standalone || roster_age < ROSTER_INTERVAL {
            return None;
        }
        Some(if now - self.catalog_seen_at >= CATALOG_CHECK_INTERVAL {
            Read::BothVersions
        } else {
            Read::RosterVersion
        })
    }

    /// Notes a read that began in `situation`, and has ended `now`.
    pub fn note(&mut self, now: Instant, situation: Situation, read: Read, has_succeeded: bool) {
        (self.roster_read_at, self.last) = (now, situation);
        if !has_succeeded {
            self.catalog_read_at = None;
        } else if read == Read::Everything {
            (self.catalog_read_at, self.catalog_seen_at) = (Some(now), now);
        } else if read == Read::BothVersions {
            self.catalog_seen_at = now;
        }
    }
}

/// Whether a node must list the numbers after it has put its next one. Without that it finds only a
/// copy whose number is still there (hazard H-N73).
///
/// `last_age` is the time since its last renewal started, `None` if that failed. `unlisted` counts
/// the renewals since the last listing. A machine that was resumed from a snapshot may have seen no
/// time pass, but it finds the other nodes unreachable.
pub fn must_list_registrations(
    last_age: Option<Duration>,
    unlisted: u32,
    is_degraded: bool,
) -> bool {
    last_age.is_none_or(|age| age >= NUMBER_LIFETIME)
        || unlisted >= NUMBERS_PER_LISTING
        || is_degraded
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(250);

    fn calm() -> Situation {
        Situation { has_majority: true, ..Situation::default() }
    }

    /// The reads of a node that was calm and is in `situation` for `seconds`, with the seconds at
    /// which they begin.
    fn reads(situation: Situation, seconds: u64) -> Vec<(u64, Read)> {
        let start = Instant::now();
        let mut polls = Polls::new(start, calm(), true);
        let mut reads = Vec::new();
        for now in (1..=4 * seconds as u32).map(|ticks| start + TICK * ticks) {
            if let Some(read) = polls.due(now, situation) {
                polls.note(now, situation, read, true);
                reads.push(((now - start).as_secs(), read));
            }
        }
        reads
    }

    #[test]
    fn three_idle_nodes_keep_to_their_share_of_720_000_requests_a_month() {
        const DAY: u64 = 24 * 3600;
        let requests = |is_in_control| {
            let cost = |(_, read)| match read {
                Read::RosterVersion => 1,
                Read::BothVersions => 2,
                Read::Roster | Read::Everything => 5,
            };
            reads(Situation { is_in_control, ..calm() }, DAY).into_iter().map(cost).sum::<u64>()
        };

        let mut numbers = 0;
        let mut unlisted = 0;
        for _ in 0..DAY / REGISTRATION_INTERVAL.as_secs() {
            let lists =
                must_list_registrations(Some(REGISTRATION_INTERVAL + TICK), unlisted, false);
            (numbers, unlisted) =
                if lists { (numbers + 3, 0) } else { (numbers + 1, unlisted + 1) };
        }

        // The rest is for the safekeepers and the pageserver, as with `varve up`.
        let month = 30 * (requests(true) + 2 * requests(false) + 3 * numbers);
        assert!(month < 720_000 - 150_000, "{month}");
    }

    #[test]
    fn a_standalone_node_checks_the_roster_only_after_writes() {
        let idle = Situation { is_standalone: true, is_in_control: true, ..calm() };
        assert_eq!(reads(idle, 4000), []);
        assert_eq!(reads(Situation { writes: 1, ..idle }, 600), [(30, Read::RosterVersion)]);
    }

    #[test]
    fn news_and_trouble_are_not_left_to_the_slow_poll() {
        assert_eq!(reads(Situation { is_behind: true, ..calm() }, 1)[0], (0, Read::Everything));
        assert_eq!(reads(Situation { unknown_callers: 500, ..calm() }, 600), [(1, Read::Roster)]);
        assert_eq!(reads(Situation { failures: 1, ..calm() }, 600), [(1, Read::Everything)]);
        for situation in [Situation::default(), Situation { has_unsettled_change: true, ..calm() }]
        {
            assert_eq!(reads(situation, 2), [(1, Read::Everything), (2, Read::Everything)]);
        }

        let degraded = reads(Situation { is_degraded: true, ..calm() }, 660);
        assert_eq!(degraded.iter().filter(|(second, _)| *second <= 60).count(), 60);
        assert_eq!(degraded.iter().filter(|(second, _)| *second > 60).count(), 60);
    }

    /// Hazard H-N4.
    #[test]
    fn an_idle_cluster_looks_for_its_catalog_within_minutes() {
        let mut reads = reads(Situation { is_in_control: true, ..calm() }, 600);
        reads.retain(|(_, read)| *read != Read::RosterVersion);
        assert_eq!(reads, [200, 400, 600].map(|second| (second, Read::BothVersions)));
    }

    #[test]
    fn a_read_that_failed_is_repeated_each_second() {
        let start = Instant::now();
        let mut polls = Polls::new(start, calm(), true);
        polls.note(start, calm(), Read::RosterVersion, false);
        assert_eq!(polls.due(start + TICK, Situation { is_behind: true, ..calm() }), None);
        assert_eq!(polls.due(start + SHORT_INTERVAL, calm()), Some(Read::Everything));
    }

    /// Hazard H-N73.
    #[test]
    fn a_node_that_a_copy_may_have_overtaken_lists_the_numbers() {
        assert!(!must_list_registrations(Some(REGISTRATION_INTERVAL), 0, false));
        assert!(must_list_registrations(None, 0, false));
        assert!(must_list_registrations(Some(WATCH_TIME), 0, false));
        assert!(must_list_registrations(Some(REGISTRATION_INTERVAL), 0, true));
    }
}
