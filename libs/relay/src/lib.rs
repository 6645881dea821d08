//! Carries connections to services on other hosts. It knows names of services, and nothing of what
//! is said to them.
//!
//! Roles connect only within their machine. For a service that may be elsewhere, they connect to a
//! socket of their own node:
//!
//! ```text
//! compute ─► Unix socket for "safekeeper-2" ──► TLS ─► the other node's port ─► its safekeeper
//!            Relay::forward                            Relay::accept_peers
//! ```
//! A connection lasts as long as its [`Route`]. So when a host is lost or a service moves, all its
//! clients are disconnected at once, and connect again to the same socket (hazard H-N19).
//!
//! # Between two nodes
//! TLS 1.3, in which both sides show a raw public key (RFC 7250) that the other one must know. Then
//! the caller sends the name of a service and a line feed, and the other node answers `+` and
//! relays, or closes the connection.

mod routes;
mod tls;

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::server::TlsStream;
use wire::client::{Stream, connect_unix};
use wire::listener::{Listener, Socket};
use wire::tcp::make_relayed;

pub use routes::{Peer, Route, Routes, Target};
pub use tls::{Identity, PublicKey};

/// Longest that connecting to another node may take, and that a caller may take to show its key and
/// name a service.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of callers whose key is not known yet. Further callers wait in the kernel's
/// queue, so that unauthenticated clients take no more than about 10 MB.
const HANDSHAKES_MAX: usize = 256;
/// Connections of one port: more than any Postgres takes, and few enough to leave descriptors for
/// the other ports.
const CLIENTS_MAX: usize = 10_000;
/// Clients of one port that are connected to their service at the same time. A burst of them then
/// takes neither all of a core for TLS, nor all the room for handshakes on the other node.
const OPENINGS_MAX: usize = 8;
/// Longest name of a service.
const NAME_LEN_MAX: usize = 255;
/// What is copied in one go in each direction: two records of TLS.
const BUFFER_BYTES: usize = 32 << 10;
/// The delay before a service that did not take a connection is tried again. A listener that ran
/// out of file descriptors waits as long.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const ACCEPTED: u8 = b'+';

/// A connection to a service, wherever that is.
pub type Connection = Box<dyn Stream>;

/// Serves a connection that is for the node itself. It gets the name of the service, and the
/// caller's key.
pub type Handler =
    Arc<dyn Fn(&str, &PublicKey, Connection) -> BoxFuture<'static, ()> + Send + Sync>;

/// The services of the node itself.
#[derive(Clone)]
pub struct OwnServices {
    /// Their names.
    pub names: &'static [&'static str],
    /// Where their connections are served. No relayed connection can delay them there.
    pub runtime: Handle,
    /// What serves them.
    pub handler: Handler,
}

/// One node's end of all connections between hosts. Clones share everything.
#[derive(Clone)]
pub struct Relay {
    identity: Arc<Identity>,
    routes: watch::Sender<Routes>,
    unknown_callers: Arc<AtomicU64>,
}

impl Relay {
    /// A relay with no routes and no trusted keys.
    pub fn new(identity: Identity) -> Relay {
        Relay {
            identity: Arc::new(identity),
            routes: watch::Sender::default(),
            unknown_callers: Arc::default(),
        }
    }

    /// How many callers have sent data without showing a trusted key. Such a caller may know of
    /// newer routes. A caller that only connects, as a health check does, is not counted.
    pub fn unknown_callers(&self) -> u64 {
        self.unknown_callers.load(Ordering::Relaxed)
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
        let calling = async {
            let mut stream =
                self.identity.connect(connect_tcp(&peer.address).await?, peer.key.clone()).await?;
            stream.write_all(format!("{service}\n").as_bytes()).await?;
            stream.flush().await?;
            match stream.read_u8().await? {
                ACCEPTED => Ok(Box::new(stream) as Connection),
                other => Err(io::Error::other(format!("it answers '{}'", other.escape_ascii()))),
            }
        };

        timeout(HANDSHAKE_TIMEOUT, calling).await?
    }

    async fn open(&self, service: &str, target: &Target) -> io::Result<Connection> {
        match target {
            Target::Tcp(address) => Ok(Box::new(connect_tcp(address).await?)),
            Target::Unix(path) => Ok(Box::new(connect_unix(path).await?)),
            Target::Remote(peer) => self.call(peer, service).await,
        }
    }

    /// Returns once `holds` is false of the routes.
    async fn as_long_as(&self, holds: impl Fn(&Routes) -> bool) {
        // The sender is our own.
        let _ = self.routes.subscribe().wait_for(|routes| !holds(routes)).await;
    }

    /// Forwards every connection of `listener` to `service`, for as long as the task runs. While
    /// the service has no route or does not answer, a client is held for up to `time_limit`.
    pub async fn forward(self, listener: Listener, service: String, time_limit: Duration) {
        self.forward_with(listener, service, time_limit, None).await;
    }

    /// As [`Relay::forward`], for a port that anybody can call, with a protocol in which the client
    /// speaks first. A client costs the service nothing until it does, and only a few are connected
    /// at a time (hazard H-N87).
    pub async fn forward_clients(self, listener: Listener, service: String, time_limit: Duration) {
        let openings = Arc::new(Semaphore::new(OPENINGS_MAX));
        self.forward_with(listener, service, time_limit, Some(openings)).await;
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
            let client = listener.accept().await.socket;
            let (relay, service, openings) = (self.clone(), service.clone(), openings.clone());
            tokio::spawn(async move {
                if openings.is_none() || has_spoken(&client, time_limit).await {
                    relay.carry(Box::new(client), service, time_limit, openings).await;
                }
                drop(turn);
            });
        }
    }

    /// As [`Relay::forward`], for clients on this machine. Returns when the listener fails.
    pub async fn forward_socket(
        self,
        listener: UnixListener,
        service: String,
        time_limit: Duration,
    ) {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(self.clone().carry(Box::new(client), service.clone(), time_limit, None));
        }
    }

    /// Connects one client to `service`. Nothing is read from the client until the service has
    /// accepted the connection, so a retry repeats no byte.
    async fn carry(
        self,
        client: Connection,
        service: String,
        time_limit: Duration,
        openings: Option<Arc<Semaphore>>,
    ) {
        let deadline = Instant::now() + time_limit;
        loop {
            let mut changes = self.routes.subscribe();
            let found = changes.borrow_and_update().find(&service);
            if let Some((name, route)) = found {
                let is_current = |routes: &Routes| routes.services.get(&name) == Some(&route);
                let opening = async {
                    let _turn = match &openings {
                        Some(openings) => timeout_at(deadline, openings.acquire()).await?.ok(),
                        None => None,
                    };
                    self.open(&name, &route.target).await
                };
                let opened = tokio::select! {
                    opened = opening => opened,
                    () = self.as_long_as(is_current) => continue,
                };

                match opened {
                    Ok(server) => {
                        return copy_until(client, server, self.as_long_as(is_current)).await;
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

    /// Accepts the connections of other nodes, for as long as the task runs.
    pub async fn accept_peers(self, listener: TcpListener, own: OwnServices) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));

        // The semaphore is never closed.
        while let Ok(turn) = handshakes.clone().acquire_owned().await {
            let stream = accept(&listener).await;
            let (relay, own) = (self.clone(), own.clone());
            tokio::spawn(async move {
                let greeted = timeout(HANDSHAKE_TIMEOUT, relay.greet(stream)).await;
                drop(turn);

                let served = match greeted.map_err(io::Error::from).flatten() {
                    Ok((caller, key, service)) if own.names.contains(&service.as_str()) => {
                        own.runtime.spawn(relay.serve_own(caller, key, service, own.handler));
                        Ok(())
                    }
                    Ok((caller, key, service)) => {
                        relay.serve(Box::new(caller), &key, &service).await
                    }
                    Err(error) => Err(error),
                };
                if let Err(error) = served {
                    tracing::debug!(%error, "a caller was rejected");
                }
            });
        }
    }

    /// Returns the connection of a trusted caller, its key, and the service that it asks for.
    async fn greet(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, PublicKey, String)> {
        let trusted = self.routes.borrow().trusted.clone();
        let accepted = self.identity.accept(stream, trusted).await;
        if accepted.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.unknown_callers.fetch_add(1, Ordering::Relaxed);
        }

        let (mut stream, key) = accepted?;

        let mut name = Vec::new();
        while name.len() <= NAME_LEN_MAX {
            match stream.read_u8().await? {
                b'\n' => {
                    return Ok((stream, key, String::from_utf8_lossy(&name).into_owned()));
                }
                byte => name.push(byte),
            }
        }

        Err(io::Error::other("no service has so long a name"))
    }

    async fn serve_own(
        self,
        mut caller: TlsStream<TcpStream>,
        key: PublicKey,
        service: String,
        handler: Handler,
    ) -> io::Result<()> {
        // A socket is polled by the runtime that has made it, so make it again in this one.
        let (socket, _) = caller.get_mut();
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;

        let mut caller: Connection = Box::new(caller);
        confirm(&mut caller).await?;
        tokio::select! {
            () = handler(&service, &key, caller) => Ok(()),
            () = self.as_long_as(|routes| routes.trusted.contains(&key)) => Ok(()),
        }
    }

    async fn serve(
        &self,
        mut caller: Connection,
        key: &PublicKey,
        service: &str,
    ) -> io::Result<()> {
        // Never forward to a third node: two nodes that disagree about a service would send its
        // callers in a circle.
        let route = self
            .routes
            .borrow()
            .services
            .get(service)
            .filter(|route| !matches!(route.target, Target::Remote(_)))
            .cloned();
        let route = route.ok_or_else(|| io::Error::other(format!("'{service}' is not here")))?;

        let is_wanted = |routes: &Routes| {
            routes.services.get(service) == Some(&route)
                && routes.trusted.contains(key)
                && !routes.lost.contains(key)
        };
        // Check before confirming. A caller that is refused holds its client and tries again,
        // whereas confirming and then closing would give that client an error.
        if !is_wanted(&self.routes.borrow()) {
            return Err(io::Error::other("the caller is still marked unreachable"));
        }

        let server = self.open(service, &route.target).await?;
        confirm(&mut caller).await?;
        copy_until(caller, server, self.as_long_as(is_wanted)).await;
        Ok(())
    }
}

/// Whether a client sends something within `time_limit`.
async fn has_spoken(client: &Socket, time_limit: Duration) -> bool {
    let Socket::Left(client) = client else { return true };
    matches!(timeout(time_limit, client.peek(&mut [0])).await, Ok(Ok(1..)))
}

async fn confirm(caller: &mut Connection) -> io::Result<()> {
    caller.write_u8(ACCEPTED).await?;
    caller.flush().await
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

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await.and_then(|(stream, _)| make_relayed(&stream).map(|()| stream))
        {
            Ok(stream) => return stream,
            Err(error) => tracing::warn!(%error, "cannot accept a connection"),
        }
        sleep(RETRY_DELAY).await;
    }
}
