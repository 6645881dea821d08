//! Keeps clients that have not logged in from filling the proxy, or from keeping an endpoint awake
//! (hazard H-V11). No IO.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

/// Unfinished logins in all, if there are file descriptors for them. One takes some 30 KiB.
const LOGINS_MAX: usize = 6500;
/// Unfinished logins of one address, and of one project: all clients of a large application may
/// wait for one wake.
const LOGINS_OF_GROUP_MAX: usize = 1024;
/// A login has at least this long, however many others come.
const EVICTION_AGE_MIN: Duration = Duration::from_secs(1);

/// How often one address may wake an endpoint without logging in.
const FREE_WAKES: u32 = 3;
/// After those it may do so once in this time.
pub const WAKE_INTERVAL: Duration = Duration::from_secs(60);
/// Pairs of an address and an endpoint that are remembered.
const WAKERS_MAX: usize = 10_000;

/// One host has a whole network of IPv6 addresses.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(own) => Ipv6Addr::from_bits(own.to_bits() >> 64 << 64).into(),
        other => other,
    }
}

/// Logins that share a limit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Group {
    /// All of them.
    All,
    /// See [`Group::of`].
    Address(IpAddr),
    /// Those for one project.
    Project(String),
}

impl Group {
    /// Those from one host.
    pub fn of(address: IpAddr) -> Group {
        Group::Address(origin(address))
    }
}

/// The unfinished logins of each group, oldest first.
pub struct Logins {
    groups: HashMap<Group, BTreeMap<u64, (Instant, CancellationToken)>>,
    count_max: usize,
}

impl Logins {
    /// For a proxy that may have `files` open. Logins get a fifth of those, and each takes two.
    pub fn new(files: u64) -> Logins {
        Logins { groups: HashMap::new(), count_max: (files / 10).min(LOGINS_MAX as u64) as usize }
    }

    /// Adds the login `number` to a group, and returns whether there was room. A full group evicts
    /// its oldest login, so clients that stay silent keep nobody out.
    pub fn join(
        &mut self,
        group: Group,
        number: u64,
        evict: &CancellationToken,
        now: Instant,
    ) -> bool {
        let of_group = LOGINS_OF_GROUP_MAX.min(self.count_max / 2);
        let limit = if group == Group::All { self.count_max } else { of_group };
        let logins = self.groups.entry(group).or_default();
        if logins.len() >= limit {
            let oldest = logins.first_entry();
            let Some(oldest) = oldest.filter(|one| now >= one.get().0 + EVICTION_AGE_MIN) else {
                return false;
            };
            oldest.remove().1.cancel();
        }
        logins.insert(number, (now, evict.clone()));
        true
    }

    /// Takes a login out of a group, if it is there.
    pub fn leave(&mut self, group: &Group, number: u64) {
        let Some(logins) = self.groups.get_mut(group) else { return };
        logins.remove(&number);
        if logins.is_empty() {
            self.groups.remove(group);
        }
    }

    /// How many logins are unfinished.
    pub fn count(&self) -> usize {
        self.groups.get(&Group::All).map_or(0, BTreeMap::len)
    }
}

/// The wakes after which no login came: how many, and when the last one was.
///
/// An application may have the address of a client with a wrong password, and must not be locked
/// out by it. So further wakes are only delayed.
#[derive(Default)]
pub struct Wakes(HashMap<(IpAddr, String), (u32, Instant)>);

impl Wakes {
    /// How long a client at `address` has to wait before it may wake `endpoint`.
    pub fn delay(&self, address: IpAddr, endpoint: &str, now: Instant) -> Duration {
        match self.0.get(&(origin(address), endpoint.to_owned())) {
            Some((FREE_WAKES.., last)) => (*last + WAKE_INTERVAL).saturating_duration_since(now),
            _ => Duration::ZERO,
        }
    }

    /// Notes a wake.
    pub fn count(&mut self, address: IpAddr, endpoint: &str, now: Instant) {
        if self.0.len() >= WAKERS_MAX {
            self.0.retain(|_, (_, last)| now < *last + WAKE_INTERVAL);
        }
        if self.0.len() >= WAKERS_MAX {
            self.0.clear();
        }
        let (count, last) = self.0.entry((origin(address), endpoint.into())).or_insert((0, now));
        (*count, *last) = (count.saturating_add(1), now);
    }

    /// A client at `address` has logged in.
    pub fn forgive(&mut self, address: IpAddr, endpoint: &str) {
        self.0.remove(&(origin(address), endpoint.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_on_one_project_evicts_only_its_own_oldest_logins() {
        let mut logins = Logins::new(u64::MAX);
        let now = Instant::now();
        let project = |name: &str| Group::Project(name.into());
        let tokens = Vec::from_iter((0..LOGINS_OF_GROUP_MAX).map(|_| CancellationToken::new()));
        for (number, token) in (0..).zip(&tokens) {
            assert!(logins.join(project("flooded"), number, token, now));
        }

        let new = CancellationToken::new();
        assert!(!logins.join(project("flooded"), 5000, &new, now));
        assert!(logins.join(project("other"), 5001, &new, now));
        assert!(logins.join(project("flooded"), 5002, &new, now + EVICTION_AGE_MIN));
        assert!(tokens[0].is_cancelled() && !tokens[1].is_cancelled() && !new.is_cancelled());

        logins.leave(&project("other"), 5001);
        assert_eq!(logins.groups.len(), 1);
    }

    #[test]
    fn wakes_without_a_login_become_rare_for_that_host_and_endpoint_alone() {
        let mut wakes = Wakes::default();
        let now = Instant::now();
        let [host, same, other] = ["1::1", "1::2", "2::1"].map(|text| text.parse().unwrap());
        for _ in 0..FREE_WAKES {
            assert!(wakes.delay(host, "ep-1", now).is_zero());
            wakes.count(host, "ep-1", now);
        }

        assert_eq!(wakes.delay(same, "ep-1", now), WAKE_INTERVAL);
        assert!(
            wakes.delay(other, "ep-1", now).is_zero() && wakes.delay(host, "ep-2", now).is_zero()
        );
        assert!(wakes.delay(host, "ep-1", now + WAKE_INTERVAL).is_zero());
        wakes.forgive(host, "ep-1");
        assert!(wakes.delay(host, "ep-1", now).is_zero());
    }

    #[test]
    fn logins_leave_the_descriptors_of_sessions_alone() {
        let mut logins = Logins::new(1024);
        let evict = CancellationToken::new();
        let now = Instant::now();
        let taken = (0..1024).filter(|number| logins.join(Group::All, *number, &evict, now));
        assert_eq!(taken.count(), 102);
    }
}
