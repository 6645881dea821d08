//! A client's place among the proxy's limits, first while it logs in and then for its session.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use wire::proxy::Refusal;

use crate::limits::Group;
use crate::queue::TOO_MANY;
use crate::shared::{Proxy, Share};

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

/// The file descriptors of a session: the client's and the server's.
pub const SESSION_FILES: u64 = 2;
/// If one of the two is another proxy, its `RouteGuard` has two more.
pub const CROSSING_SESSION_FILES: u64 = SESSION_FILES + 2;
/// The clients of all own ports share their places as one project does.
pub const OWN_PORTS: &str = "own ports";

/// A session of a project, until this is dropped.
pub struct Place {
    proxy: Arc<Proxy>,
    project: String,
    files: u64,
}

impl Place {
    /// A project may take three times as many `files` as are free, so some stay for the others.
    pub fn take(proxy: &Arc<Proxy>, project: &str, files: u64) -> Result<Place, Refusal> {
        let mut shares = proxy.clients.lock();
        let free =
            proxy.client_files_max.saturating_sub(shares.values().map(|one| one.files).sum());
        let own = shares.get(project).copied().unwrap_or_default();
        if own.files / 3 >= free {
            let message = format!(
                "this proxy takes no more than {} clients of this project now",
                own.clients
            );
            return Err(
                Refusal::new(TOO_MANY, message).with_hint("Raise its node's limit on open files")
            );
        }

        shares.insert(
            project.to_owned(),
            Share { clients: own.clients + 1, files: own.files + files },
        );
        Ok(Place { proxy: proxy.clone(), project: project.to_owned(), files })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut shares = self.proxy.clients.lock();
        if let Some(own) = shares.remove(&self.project).filter(|own| own.clients > 1) {
            let rest = Share { clients: own.clients - 1, files: own.files - self.files };
            shares.insert(self.project.clone(), rest);
        }
    }
}
