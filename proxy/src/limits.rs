//! Keeps clients that have not logged in from filling the proxy, or from keeping an endpoint awake
//! (hazard H-V11). No IO.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::parsers::scram::Verifier;

/// Unfinished logins in all. One takes some 30 KiB.
const LOGINS_MAX: usize = 8192;
/// Unfinished logins of one address, and of one project: all clients of a large application may
/// wait for one wake.
const LOGINS_OF_GROUP_MAX: usize = 1024;
/// A login has at least this long, however many others come.
const EVICTION_AGE_MIN: Duration = Duration::from_secs(1);

/// How often one address may wake an endpoint without logging in.
const FREE_WAKES: u32 = 3;
/// After those it may do so once in this time.
const WAKE_INTERVAL: Duration = Duration::from_secs(300);
/// Pairs of an address and an endpoint that are remembered, and roles for each of them.
const WAKERS_MAX: usize = 10_000;
const ROLES_MAX: usize = 8;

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
#[derive(Default)]
pub struct Logins(HashMap<Group, BTreeMap<u64, (Instant, CancellationToken)>>);

impl Logins {
    /// Adds the login `number` to a group, and returns whether there was room. A full group evicts
    /// its oldest login, so clients that stay silent keep nobody out.
    pub fn join(
        &mut self,
        group: Group,
        number: u64,
        evict: &CancellationToken,
        now: Instant,
    ) -> bool {
        let limit = if group == Group::All { LOGINS_MAX } else { LOGINS_OF_GROUP_MAX };
        let logins = self.0.entry(group).or_default();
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
        let Some(logins) = self.0.get_mut(group) else { return };
        logins.remove(&number);
        if logins.is_empty() {
            self.0.remove(group);
        }
    }

    /// How many logins are unfinished.
    pub fn count(&self) -> usize {
        self.0.get(&Group::All).map_or(0, BTreeMap::len)
    }
}

/// The wakes after which no login came, as those of `pg_isready`.
///
/// An application often has the address of its health check, and must not be locked out by it. So
/// the verifiers are remembered: a password can be checked before the endpoint wakes. An outdated
/// one admits nobody, since Postgres checks each login again.
#[derive(Default)]
pub struct Wakes(HashMap<(IpAddr, String), Waker>);

struct Waker {
    count: u32,
    last: Instant,
    verifiers: BTreeMap<Vec<u8>, Verifier>,
}

impl Wakes {
    /// Whether a client at `address` may wake `endpoint` before it has proved its password.
    pub fn is_allowed(&self, address: IpAddr, endpoint: &str, now: Instant) -> bool {
        let waker = self.0.get(&(origin(address), endpoint.to_owned()));
        waker.is_none_or(|waker| waker.count < FREE_WAKES || now >= waker.last + WAKE_INTERVAL)
    }

    /// Notes such a wake.
    pub fn count(&mut self, address: IpAddr, endpoint: &str, now: Instant) {
        if self.0.len() >= WAKERS_MAX {
            self.0.retain(|_, waker| now < waker.last + WAKE_INTERVAL);
        }
        if self.0.len() >= WAKERS_MAX {
            self.0.clear();
        }

        let new = Waker { count: 0, last: now, verifiers: BTreeMap::new() };
        let waker = self.0.entry((origin(address), endpoint.to_owned())).or_insert(new);
        (waker.count, waker.last) = (waker.count.saturating_add(1), now);
    }

    /// Remembers the verifier that a client with wakes to its name has been given.
    pub fn remember(&mut self, address: IpAddr, endpoint: &str, role: &[u8], verifier: &Verifier) {
        let Some(waker) = self.0.get_mut(&(origin(address), endpoint.to_owned())) else { return };
        if role.len() < 64
            && (waker.verifiers.len() < ROLES_MAX || waker.verifiers.contains_key(role))
        {
            waker.verifiers.insert(role.to_vec(), verifier.clone());
        }
    }

    /// What [`Wakes::remember`] was told last.
    pub fn verifier(&self, address: IpAddr, endpoint: &str, role: &[u8]) -> Option<Verifier> {
        self.0.get(&(origin(address), endpoint.to_owned()))?.verifiers.get(role).cloned()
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
        let (mut logins, now) = (Logins::default(), Instant::now());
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
        assert_eq!(logins.0.len(), 1);
    }

    #[test]
    fn wakes_without_a_login_become_rare_for_that_host_and_endpoint_alone() {
        let (mut wakes, now) = (Wakes::default(), Instant::now());
        let [host, same, other] = ["1::1", "1::2", "2::1"].map(|text| text.parse().unwrap());
        for _ in 0..FREE_WAKES {
            assert!(wakes.is_allowed(host, "ep-1", now));
            wakes.count(host, "ep-1", now);
        }

        assert!(!wakes.is_allowed(same, "ep-1", now));
        assert!(wakes.is_allowed(other, "ep-1", now) && wakes.is_allowed(host, "ep-2", now));
        assert!(wakes.is_allowed(host, "ep-1", now + WAKE_INTERVAL));
        wakes.forgive(host, "ep-1");
        assert!(wakes.is_allowed(host, "ep-1", now));
    }
}
