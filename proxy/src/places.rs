//! A client's place among the proxy's limits, first while it logs in and then for its session.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use wire::proxy::Refusal;

use crate::limits::Group;
use crate::shared::Proxy;

/// `too_many_connections`
pub const TOO_MANY: &str = "53300";

/// An unfinished login, until this is dropped.
pub struct Waiting<'a> {
    proxy: &'a Proxy,
    number: u64,
    groups: Mutex<Vec<Group>>,
    evicted: CancellationToken,
}

impl<'a> Waiting<'a> {
    /// In no group yet.
    pub fn new(proxy: &'a Proxy) -> Waiting<'a> {
        let number = proxy.counters.connections.fetch_add(1, Ordering::Relaxed);
        Waiting { proxy, number, groups: Mutex::default(), evicted: CancellationToken::new() }
    }

    /// Fails if `group` is full.
    pub fn join(&self, group: Group) -> Result<(), Refusal> {
        if self.proxy.logins.lock().join(group.clone(), self.number, &self.evicted, Instant::now())
        {
            self.groups.lock().push(group);
            return Ok(());
        }

        let whose = match group {
            Group::All => "at this proxy",
            Group::Address(_) => "from this address",
            Group::Project(_) => "to this project",
        };
        Err(Refusal::new(TOO_MANY, format!("too many logins are under way {whose}")))
    }

    /// Leaves all groups.
    pub fn leave(&self) {
        let mut logins = self.proxy.logins.lock();
        self.groups.lock().drain(..).for_each(|group| logins.leave(&group, self.number));
    }

    /// Returns when the login has to make room for a newer one.
    pub async fn evicted(&self) -> Refusal {
        self.evicted.cancelled().await;
        Refusal::new(TOO_MANY, "too many logins are under way, and this was the oldest")
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A session of a project, until this is dropped.
pub struct Place {
    proxy: Arc<Proxy>,
    project: String,
}

impl Place {
    /// For a client of an own port. Such clients share their places as a project does.
    pub fn at_own_port(proxy: &Arc<Proxy>) -> Result<Place, Refusal> {
        Place::take(proxy, "own ports")
    }

    /// A project may take three times as many places as are free, so some stay for the others.
    pub fn take(proxy: &Arc<Proxy>, project: &str) -> Result<Place, Refusal> {
        let mut clients = proxy.clients.lock();
        let free = proxy.clients_max.saturating_sub(clients.values().sum());
        let own = clients.get(project).copied().unwrap_or_default();
        if own / 3 >= free {
            let message =
                format!("this proxy takes no more than {own} clients of this project now");
            return Err(Refusal::new(TOO_MANY, message));
        }

        clients.insert(project.to_owned(), own + 1);
        Ok(Place { proxy: proxy.clone(), project: project.to_owned() })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut clients = self.proxy.clients.lock();
        if let Some(others) = clients.remove(&self.project).filter(|count| *count > 1) {
            clients.insert(self.project.clone(), others - 1);
        }
    }
}
