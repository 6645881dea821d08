//! What all connections of a proxy share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, mpsc};
use types::NodeId;
use wire::auth::Verifier;
use wire::problems::Problems;
use wire::proxy::{NODE_API, Settings};
use wire::sockets::Sockets;

use crate::Config;
use crate::api_client::ApiClient;
use crate::budget::Budget;
use crate::carrier::Carriers;
use crate::limits::{Logins, Wakes};
use crate::log::Log;
use crate::passwords::Passwords;
use crate::sessions::Sessions;
use crate::tls::Tls;

/// The node's settings, as connections use them.
#[derive(Default)]
pub struct Current {
    /// As the node has told them.
    pub settings: Settings,
    /// Their certificate.
    pub tls: Option<Tls>,
}

/// What has happened since the start.
#[derive(Default)]
pub struct Counters {
    /// Connections of clients. Each takes its number from this.
    pub connections: AtomicU64,
    /// Sessions that have begun.
    pub logins: AtomicU64,
    /// Clients that got an error instead.
    pub refusals: AtomicU64,
    /// Endpoints that clients of this proxy have woken.
    pub wakes: AtomicU64,
    /// Requests for SQL over HTTP.
    pub requests: AtomicU64,
}

/// One proxy.
pub struct Proxy {
    /// Its configuration.
    pub config: Config,
    /// Checks tokens.
    pub verifier: Verifier,
    /// The sockets of its node.
    pub sockets: Sockets,
    /// Its node.
    pub node: ApiClient,
    /// Replaced as a whole when something changes.
    pub current: Mutex<Arc<Current>>,
    /// The sessions of its node's endpoints.
    pub sessions: Sessions,
    /// Carry those of them whose clients are here too.
    pub carriers: Carriers,
    /// Its own clients that have not logged in yet.
    pub logins: Mutex<Logins>,
    /// Those that have, and the guests, by project.
    pub clients: Mutex<HashMap<String, Share>>,
    /// Sessions that other proxies have brought.
    pub guests: AtomicU64,
    /// How many file descriptors all sessions may have.
    pub client_files_max: u64,
    /// Wakes without a login.
    pub wakes: Mutex<Wakes>,
    /// Limits the cancel requests that are under way to each other proxy.
    pub cancel_turns: Mutex<HashMap<NodeId, Arc<Semaphore>>>,
    /// Checks passwords that come as they are.
    pub passwords: Passwords,
    /// The memory of requests over HTTP.
    pub budget: Budget,
    /// For metrics.
    pub counters: Counters,
    /// The log of logins.
    pub log: Log,
    /// What needs attention.
    pub problems: Problems,
}

/// How many threads a proxy has for each of its two kinds of work. Postgres takes several times as
/// long for a query as the proxy does.
pub fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).div_ceil(4)
}

impl Proxy {
    /// A proxy that has not asked its node yet. `demands` gets the ids of endpoints whose pools are
    /// to give sessions up.
    pub fn new(config: Config, demands: mpsc::Sender<String>) -> anyhow::Result<Proxy> {
        let verifier = Verifier::from_hex(&config.auth_public_key, config.tenant_id)?;
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Ok(Proxy {
            verifier: verifier.with_keys_file(config.auth_keys_file.clone()),
            sockets: Sockets::new(Some(config.socket_dir.clone())),
            node: ApiClient::new("the proxy's node", NODE_API, &config),
            config,
            current: Mutex::default(),
            sessions: Sessions::new(demands),
            carriers: Carriers::start(threads())?,
            logins: Mutex::new(Logins::new(files)),
            clients: Mutex::default(),
            guests: AtomicU64::new(0),
            client_files_max: files / 5 * 4,
            wakes: Mutex::default(),
            cancel_turns: Mutex::default(),
            passwords: Passwords::default(),
            budget: Budget::default(),
            counters: Counters::default(),
            log: Log::start()?,
            problems: Problems::default(),
        })
    }

    /// The settings that count now.
    pub fn current(&self) -> Arc<Current> {
        self.current.lock().clone()
    }
}

/// What the sessions of one project take.
#[derive(Clone, Copy, Default)]
pub struct Share {
    pub clients: u64,
    pub files: u64,
}
