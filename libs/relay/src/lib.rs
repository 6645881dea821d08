//! Carries connections to services on other hosts. It knows names of services, and nothing of what
//! is said to them.
//!
//! Programs connect only within their machine. For a service that may be elsewhere, they connect to
//! a port or a socket of their own node:
//!
//! ```text
//! varve ─► a socket ───────► TLS ─► the other node's port ─► its API
//!          Relay::forward           Relay::accept_peers
//! ```
//! For WAL and pages the nodes only make the connection, and pass it to the roles
//! ([`wire::direct`]). The clients of an endpoint's port are passed to the proxy in the same way.
//!
//! A connection of either kind lasts as long as its [`Route`]. So when a host is lost or a service
//! moves, all its clients are disconnected at once, and connect again to the same socket (hazard
//! H-N19).
//!
//! # Between two nodes
//! TLS 1.3, in which both sides show a raw public key (RFC 7250) that the other one must know. Then
//! the caller sends the name of a service and a line feed. The other node answers `+` and relays,
//! or closes the connection.
//!
//! A caller asks for a direct connection by ALPN, which earlier versions ignore. The answer may
//! then be `>` and the key of the role. That ends the nodes' TLS without a further byte: the next
//! one on the connection is the calling role's.

mod incoming;
mod routes;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use wire::client::{Stream, connect_unix};
use wire::direct;
use wire::listener::{self, Accepted, Listener};
use wire::socket::{Socket, Transport};
use wire::tcp::make_relayed;
use wire::tls::TlsStream;

pub use incoming::{Handler, OwnServices};
pub use routes::{Route, Routes, Target};
pub use wire::tls::{Identity, Peer, PublicKey};

/// Longest that connecting to another node may take, and that a caller may take to show its key and
/// name a service.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections of one port: more than any Postgres takes, and few enough to leave descriptors for
/// the other ports.
const CLIENTS_MAX: usize = 10_000;
/// Clients of one port that are connected to their service at the same time. A burst of them then
/// takes neither all of a core for TLS, nor all the room for handshakes on the other node.
const OPENINGS_MAX: usize = 8;
/// What is copied in one go in each direction: two records of TLS.
const BUFFER_BYTES: usize = 32 << 10;
/// The delay before a service that did not take a connection is tried again. A listener that ran
/// out of file descriptors waits as long.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The answers to the name of a service.
const RELAYED: u8 = b'+';
const DIRECT: u8 = b'>';
/// What a caller offers by ALPN to ask for a direct connection.
const DIRECT_PROTOCOL: &[u8] = b"varve-direct";

/// A connection to a service, wherever that is.
pub type Connection = Box<dyn Stream>;

/// Work for the caller to spawn. It is boxed so that this crate compiles it: see the release
/// profile in `Cargo.toml`.
pub type Task = BoxFuture<'static, ()>;

/// Hears of each connection to a service, and says whether it may go there now. That wakes a
/// service which sleeps. It must not block.
pub type Admission = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// A connection that a service has accepted.
enum Opened {
    /// Its bytes have to be copied.
    Relayed(Connection),
    /// It can be passed to a role, and leads to this host.
    Local(UnixStream),
    /// It can be passed to a role, and leads to a role with this key on another host.
    Remote(TcpStream, PublicKey),
    /// It leads to the proxy, which waits to be passed the client.
    Proxy(UnixStream),
}

/// How many connections a node has made for its roles' WAL and pages.
#[derive(Debug, Default)]
pub struct RoleConnections {
    /// Those that it has passed to the role.
    pub direct: AtomicU64,
    /// Those that it relays, because the other side is of an earlier version.
    pub relayed: AtomicU64,
}

/// One node's end of all connections between hosts. Clones share everything.
#[derive(Clone)]
pub struct Relay {
    identity: Arc<Identity>,
    routes: watch::Sender<Routes>,
    unknown_callers: Arc<AtomicU64>,
    admission: Arc<OnceLock<Admission>>,
    /// For metrics.
    pub role_connections: Arc<RoleConnections>,
}

impl Relay {
    /// A relay with no routes and no trusted keys.
    pub fn new(identity: Identity) -> Relay {
        Relay {
            identity: Arc::new(identity),
            routes: watch::Sender::default(),
            unknown_callers: Arc::default(),
            admission: Arc::default(),
            role_connections: Arc::default(),
        }
    }

    /// How many callers have sent data without showing a trusted key. Such a caller may know of
    /// newer routes. A caller that only connects, as a health check does, is not counted.
    pub fn unknown_callers(&self) -> u64 {
        self.unknown_callers.load(Ordering::Relaxed)
    }

    /// Asks `admission` before each connection from now on. Only the first call counts.
    pub fn set_admission(&self, admission: Admission) {
        self.admission.get_or_init(|| admission);
    }

    fn admits(&self, service: &str) -> bool {
        self.admission.get().is_none_or(|admits| admits(service))
    }

    /// The key by which other nodes know this one.
    pub fn public_key(&self) -> &PublicKey {
        self.identity.public_key()
    }

    /// Says where services are from now on. Connections end whose route has changed, or whose
    /// caller is not trusted any more.
    pub fn set_routes(&self, routes: Routes) {
        self.routes.send_if_modified(|old| {
            let is_new = *old != routes;
            *old = routes;
            is_new
        });
    }

    /// Connects to a service of another node, whatever the routes say.
    pub async fn call(&self, peer: &Peer, service: &str) -> io::Result<Connection> {
        match self.call_with(peer, service, None).await? {
            Opened::Relayed(connection) => Ok(connection),
            _ => Err(io::Error::other("it offers a direct connection, which was not asked for")),
        }
    }

    async fn call_with(
        &self,
        peer: &Peer,
        service: &str,
        protocol: Option<&[u8]>,
    ) -> io::Result<Opened> {
        let calling = async {
            let tcp = connect_tcp(&peer.address).await?;
            let mut stream = self.identity.connect(tcp, peer.key.clone(), protocol).await?;
            stream.write_all(format!("{service}\n").as_bytes()).await?;
            stream.flush().await?;
            match stream.read_u8().await? {
                RELAYED => Ok(Opened::Relayed(Box::new(stream))),
                DIRECT if protocol.is_some() => {
                    let key = direct::read_key(&mut stream).await?;
                    Ok(Opened::Remote(without_tls(stream), key))
                }
                other => Err(io::Error::other(format!("it answers '{}'", other.escape_ascii()))),
            }
        };

        timeout(HANDSHAKE_TIMEOUT, calling).await?
    }

    async fn open(&self, service: &str, target: &Target, is_direct: bool) -> io::Result<Opened> {
        match target {
            Target::Tcp(address) => Ok(Opened::Relayed(Box::new(connect_tcp(address).await?))),
            Target::Unix(path) if is_direct => Ok(Opened::Local(connect_unix(path).await?)),
            Target::Unix(path) => Ok(Opened::Relayed(Box::new(connect_unix(path).await?))),
            Target::Proxy(path, to) => {
                timeout(HANDSHAKE_TIMEOUT, direct::announce_client(path, to))
                    .await?
                    .map(Opened::Proxy)
            }
            Target::Remote(peer) => {
                self.call_with(peer, service, is_direct.then_some(DIRECT_PROTOCOL)).await
            }
        }
    }

    /// Returns once `holds` is false of the routes.
    async fn as_long_as(&self, holds: impl Fn(&Routes) -> bool) {
        // The sender is our own.
        let _ = self.routes.subscribe().wait_for(|routes| !holds(routes)).await;
    }

    /// Forwards every connection of `listener` to `service`, for as long as the task runs. While
    /// the service has no route or does not answer, a client is held for up to `time_limit`.
    pub fn forward(self, listener: Listener, service: String, time_limit: Duration) -> Task {
        Box::pin(self.forward_with(listener, service, time_limit, None))
    }

    /// As [`Relay::forward`], for a port that anybody can call, with a protocol in which the client
    /// speaks first. A client costs the service nothing until it does, and only a few are connected
    /// at a time (hazard H-N87).
    pub fn forward_clients(
        self,
        listener: Listener,
        service: String,
        time_limit: Duration,
    ) -> Task {
        let openings = Arc::new(Semaphore::new(OPENINGS_MAX));
        Box::pin(self.forward_with(listener, service, time_limit, Some(openings)))
    }

    async fn forward_with(
        self,
        listener: Listener,
        service: String,
        time_limit: Duration,
        openings: Option<Arc<Semaphore>>,
    ) {
        let mut listener = listener.for_relay();
        let clients = Arc::new(Semaphore::new(CLIENTS_MAX));

        // The semaphore is never closed.
        while let Ok(turn) = clients.clone().acquire_owned().await {
            // Logging in is the service's business.
            let Accepted { socket, peer, .. } = listener.accept().await;
            let client = Client { socket, is_direct: matches!(peer, listener::Peer::Direct(_)) };
            let relay = self.clone();
            let service = service.clone();
            let openings = openings.clone();
            tokio::spawn(async move {
                if openings.is_none() || has_spoken(&client.socket, time_limit).await {
                    relay.carry(client, service, time_limit, openings).await;
                }
                drop(turn);
            });
        }
    }

    /// As [`Relay::forward`], for clients on this machine. Returns when the listener fails.
    pub fn forward_socket(
        self,
        listener: UnixListener,
        service: String,
        time_limit: Duration,
    ) -> Task {
        Box::pin(async move {
            while let Ok((client, _)) = listener.accept().await {
                let client = Client { socket: Transport::Unix(client).into(), is_direct: false };
                tokio::spawn(self.clone().carry(client, service.clone(), time_limit, None));
            }
        })
    }

    /// Connects one client to `service`. Nothing is read from the client until the service has
    /// accepted the connection, so a retry repeats no byte.
    async fn carry(
        self,
        client: Client,
        service: String,
        time_limit: Duration,
        openings: Option<Arc<Semaphore>>,
    ) {
        let deadline = Instant::now() + time_limit;
        loop {
            let mut changes = self.routes.subscribe();
            let found = changes.borrow_and_update().find(&service);
            if !self.admits(&service) {
                sleep(RETRY_DELAY / 10).await;
            } else if let Some((name, route)) = found {
                let is_current = |routes: &Routes| routes.services.get(&name) == Some(&route);
                let opening = async {
                    let _turn = match &openings {
                        Some(openings) => timeout_at(deadline, openings.acquire()).await?.ok(),
                        None => None,
                    };
                    self.open(&name, &route.target, client.is_direct).await
                };
                let opened = tokio::select! {
                    opened = opening => opened,
                    () = self.as_long_as(is_current) => continue,
                };

                match opened {
                    Ok(server) => {
                        // This fails for a client that has left.
                        let _ = self.join(client, server, self.as_long_as(is_current)).await;
                        return;
                    }
                    Err(error) => tracing::debug!(service, %error, "not reached"),
                }
                sleep(RETRY_DELAY.min(time_limit)).await;
            } else {
                let _ = timeout_at(deadline, changes.changed()).await;
            }

            if Instant::now() >= deadline {
                return;
            }
        }
    }

    /// Connects `client` to `server` until one of them leaves, or `end` comes.
    async fn join(
        &self,
        Client { mut socket, is_direct }: Client,
        server: Opened,
        end: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let role = match (server, &mut socket.transport) {
            (Opened::Local(server), Transport::Unix(role)) => {
                direct::pass_local(role, server).await?;
                role
            }
            (Opened::Remote(server, key), Transport::Unix(role)) => {
                direct::pass_remote(role, server, Some(&key)).await?;
                role
            }
            (Opened::Proxy(mut proxy), _) => {
                let Transport::Tcp(client) = socket.transport else {
                    return Err(io::Error::other("the proxy takes only the clients of a port"));
                };
                direct::pass_remote(&mut proxy, client, None).await?;
                hold_until(&mut proxy, end).await;
                return Ok(());
            }
            (Opened::Relayed(server), _) => {
                if is_direct {
                    self.role_connections.relayed.fetch_add(1, Ordering::Relaxed);
                    direct::announce_relay(&mut socket).await?;
                }
                copy_until(Box::new(socket), server, end).await;
                return Ok(());
            }
            _ => unreachable!("direct connections are asked for at a Unix socket"),
        };

        self.role_connections.direct.fetch_add(1, Ordering::Relaxed);
        hold_until(role, end).await;
        Ok(())
    }
}

/// A program on this host, or a client of a port, that wants a service.
struct Client {
    socket: Socket,
    /// It is a role that asks for a direct connection.
    is_direct: bool,
}

/// Waits until a `role` has closed the connection that it was passed, or `end` comes. The role
/// shuts that connection down when this one is closed.
async fn hold_until(role: &mut UnixStream, end: impl Future<Output = ()>) {
    tokio::select! {
        _ = role.read_u8() => {}
        () = end => {}
    }
}

/// The connection below TLS. Neither side may have sent more than the other one has read.
fn without_tls(stream: TlsStream<TcpStream>) -> TcpStream {
    match stream {
        TlsStream::Client(stream) => stream.into_inner().0,
        TlsStream::Server(stream) => stream.into_inner().0,
    }
}

/// Whether a client sends something within `time_limit`.
async fn has_spoken(client: &Socket, time_limit: Duration) -> bool {
    let Transport::Tcp(client) = &client.transport else { return true };
    matches!(timeout(time_limit, client.peek(&mut [0])).await, Ok(Ok(1..)))
}

/// Copies in both directions until both are at their end, one fails, or `end` comes. Each side
/// learns of it by its connection.
async fn copy_until(mut one: Connection, mut other: Connection, end: impl Future<Output = ()>) {
    tokio::select! {
        _ = copy_bidirectional_with_sizes(&mut one, &mut other, BUFFER_BYTES, BUFFER_BYTES) => {}
        () = end => {}
    }
}

async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    make_relayed(&stream)?;
    Ok(stream)
}
