//! Runs a proxy: follows its node's settings, keeps its ports open, and answers its node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::{FromRef, State};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, lookup_host};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use wire::auth::Verifier;
use wire::compute::PooledSessions;
use wire::direct::Side;
use wire::http::{Admin, Json, Monitor, Path, with_errors};
use wire::listener::Listener;
use wire::problems::ProblemCode;
use wire::proxy::{
    Client, Close, PROXY_API, PROXY_INNER, PROXY_PORTS, Script, ScriptOutcome, Settings, Status,
    Usage,
};
use wire::routing::{get, post};
use wire::tcp::make_relayed;

use crate::shared::{Current, Proxy};
use crate::sql::{Pools, script};
use crate::tls::{POSTGRES_PROTOCOL, Tls};
use crate::{Config, edge, own_ports, peers, pooled};

/// How often the node is asked for the settings, and a port that is taken is tried again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a connection could not be accepted, usually for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);
/// Requests for free connections that are handled together, and the interval between two rounds.
const DEMANDS_MAX: usize = 256;
const DEMAND_INTERVAL: Duration = Duration::from_millis(50);
/// Connections that the kernel holds until they are accepted.
const BACKLOG: u32 = 4096;

#[derive(Clone)]
struct App {
    proxy: Arc<Proxy>,
    pools: Pools,
    /// The tasks that accept clients, by address.
    ports: Arc<Mutex<BTreeMap<String, AbortOnDropHandle<()>>>>,
    /// Held while the settings are applied.
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

impl FromRef<App> for Verifier {
    fn from_ref(app: &App) -> Verifier {
        app.proxy.verifier.clone()
    }
}

/// Runs a proxy until `shutdown`.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let (demands, demanded) = mpsc::channel(DEMANDS_MAX);
    let proxy = Arc::new(Proxy::new(config, demands)?);
    let mut inner = Listener::bind_with(PROXY_INNER, &proxy.sockets, Some(Side::Handover)).await?;
    let mut of_ports = Listener::bind(PROXY_PORTS, &proxy.sockets).await?;
    let api = Listener::bind(PROXY_API, &proxy.sockets).await?;
    let (pools, ports, refreshing) = Default::default();
    let app = App { proxy: proxy.clone(), pools, ports, refreshing };

    let routes = Router::new()
        .route("/metrics", get(metrics))
        .route("/v1/status", get(status))
        .route("/v1/refresh", post(refresh))
        .route("/v1/script", post(run_script))
        .route("/v1/endpoints/{id}", get(usage))
        .route("/v1/endpoints/{id}/clients", get(clients))
        .route("/v1/endpoints/{id}/clients/end", post(end_clients))
        .route("/v1/endpoints/{id}/close", post(close));
    let router = with_errors(routes).with_state(app.clone());

    let serving_peers = async {
        loop {
            let pools = app.pools.clone();
            let give_way = move |id: &str| pools.give_way(id);
            wire::task::spawn(peers::serve(proxy.clone(), inner.accept().await, give_way));
        }
    };
    let serving_ports = async {
        loop {
            let node = of_ports.accept().await.socket.transport;
            wire::task::spawn(own_ports::serve(proxy.clone(), node));
        }
    };
    let following = async {
        loop {
            app.follow_node().await;
            app.end_stale_sessions().await;
            app.pools.sweep();
        }
    };
    let api = wire::http_server::serve(api, router, CancellationToken::new());
    let freeing = app.free_connections(demanded);
    let running =
        Box::pin(async { tokio::join!(serving_peers, serving_ports, following, freeing, api) });
    shutdown.run_until_cancelled(running).await;
    proxy.carriers.end();
    Ok(())
}

impl App {
    /// Applies the node's settings. The last ones stay while the node does not answer, or has
    /// restarted and not read the catalog. Clients are then held, and learn the true reason.
    async fn follow_node(&self) {
        let _turn = self.refreshing.lock().await;
        let proxy = &self.proxy;
        if let Ok(settings) = proxy.node.get::<Settings>("/v1/settings").await
            && settings != proxy.current().settings
            && (!settings.lacks_catalog || proxy.current().settings.domain.is_none())
        {
            proxy.sessions.is_standalone.store(settings.is_standalone, Ordering::Relaxed);
            // The node has tried the certificate.
            let tls = settings.certificate.as_ref().map(|own| Tls::new(own, POSTGRES_PROTOCOL));
            // A node that has restarted makes its certificate after it has read the catalog.
            let tls = tls.and_then(Result::ok).or_else(|| proxy.current().tls.clone());
            *proxy.current.lock() = Arc::new(Current { tls, settings });
        }

        let wanted = proxy.current().settings.listen.clone();
        self.ports.lock().retain(|address, _| wanted.contains(address));
        let mut failures = Vec::new();
        for address in wanted {
            if self.ports.lock().contains_key(&address) {
                continue;
            }
            match listen(&address).await {
                Ok(listener) => {
                    let task = wire::task::spawn(keep_accepting(
                        proxy.clone(),
                        self.pools.clone(),
                        listener,
                    ));
                    self.ports.lock().insert(address, AbortOnDropHandle::new(task));
                }
                Err(error) => failures.push((address, error)),
            }
        }

        proxy.problems.clear_all();
        for id in proxy.sessions.full_endpoints() {
            let message = format!("clients have waited in vain for a connection to {id}");
            proxy.problems.set(ProblemCode::ClientsWait, id, message);
        }
        for (address, error) in failures {
            let message = format!(
                "it cannot listen on {address}: {error}. End the program that has the port, or \
                 choose another address"
            );
            proxy.problems.set(ProblemCode::PortTaken, address, message);
        }
    }

    /// Has all pools give sessions up at the endpoints for which clients wait.
    async fn free_connections(&self, mut demanded: mpsc::Receiver<String>) {
        let mut ids = Vec::new();
        while demanded.recv_many(&mut ids, DEMANDS_MAX).await > 0 {
            for id in BTreeSet::from_iter(ids.drain(..)) {
                let Some(endpoint) = self.proxy.sessions.find(&id) else { continue };
                pooled::close_sessions(endpoint.lease.clone(), PooledSessions::Idle);
                self.pools.give_way(&id);
                let proxy = self.proxy.clone();
                wire::task::spawn(async move { peers::ask_to_give_way(&proxy, &id).await });
            }
            sleep(DEMAND_INTERVAL).await;
        }
    }

    /// Takes [`POLL_INTERVAL`], in which a Postgres that stops can end its sessions itself.
    async fn end_stale_sessions(&self) {
        let Proxy { sessions, sockets, node, .. } = &*self.proxy;
        let mut in_use = sessions.in_use(|api| sockets.file(api).is_some_and(|own| !own.exists()));
        let mut moved: Vec<String> = Vec::new();
        if !in_use.is_empty() {
            let ids = Vec::from_iter(in_use.keys());
            moved = node.post("/v1/moved", &ids).await.unwrap_or_default();
        }
        in_use.retain(|id, _| moved.contains(id));

        sleep(POLL_INTERVAL).await;
        in_use.iter().for_each(|(id, endpoint)| sessions.end(id, endpoint));
    }

    fn status(&self) -> Status {
        let current = self.proxy.current();
        let all: u64 = self.proxy.clients.lock().values().map(|share| share.clients).sum();
        Status {
            listen: self.ports.lock().keys().cloned().collect(),
            has_certificate: current.tls.is_some(),
            carries_own_ports: true,
            clients: all.saturating_sub(self.proxy.guests.load(Ordering::Relaxed)),
            problems: self.proxy.problems.list(),
        }
    }
}

async fn listen(address: &str) -> std::io::Result<TcpListener> {
    let address = lookup_host(address).await?.next().ok_or(std::io::ErrorKind::AddrNotAvailable)?;
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn keep_accepting(proxy: Arc<Proxy>, pools: Pools, listener: TcpListener) {
    loop {
        match listener.accept().await {
            // This fails for a client that has left already.
            Ok((socket, _)) if make_relayed(&socket).is_err() => {}
            Ok((socket, peer)) => drop(wire::task::spawn(edge::serve(
                proxy.clone(),
                pools.clone(),
                socket,
                peer.ip(),
            ))),
            Err(error) => {
                proxy.log.write(&format!("cannot accept a connection: {error}"));
                sleep(ACCEPT_DELAY).await;
            }
        }
    }
}

async fn status(_: Admin, State(app): State<App>) -> Json<Status> {
    Json(app.status())
}

/// Answers once the node's present settings count.
async fn refresh(_: Admin, State(app): State<App>) -> Json<Status> {
    app.follow_node().await;
    Json(app.status())
}

async fn run_script(
    _: Admin,
    State(app): State<App>,
    Json(script): Json<Script>,
) -> Json<ScriptOutcome> {
    Json(Box::pin(script::run(&app.proxy, script)).await)
}

async fn usage(_: Admin, State(app): State<App>, Path(id): Path<String>) -> Json<Usage> {
    Json(app.proxy.sessions.usage(&id))
}

async fn clients(_: Admin, State(app): State<App>, Path(id): Path<String>) -> Json<Vec<Client>> {
    Json(app.proxy.sessions.find(&id).map(|endpoint| endpoint.clients()).unwrap_or_default())
}

async fn end_clients(
    _: Admin,
    State(app): State<App>,
    Path(id): Path<String>,
    axum::Json(ids): axum::Json<BTreeSet<u32>>,
) -> Json<()> {
    app.proxy.sessions.find(&id).inspect(|endpoint| endpoint.end_clients(&ids));
    Json(())
}

async fn close(
    _: Admin,
    State(app): State<App>,
    Path(id): Path<String>,
    Json(close): Json<Close>,
) -> Json<bool> {
    Json(app.proxy.sessions.close_if_idle(&id, close.idle_millis))
}

async fn metrics(_: Monitor, State(app): State<App>) -> String {
    let proxy = &app.proxy;
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let unfinished = proxy.logins.lock().count() as u64;

    let mut text = proxy.problems.metrics();
    for (name, help, value) in [
        ("clients", "Clients that have logged in here", app.status().clients),
        ("sessions", "Sessions of this node's endpoints", proxy.sessions.count() as u64),
        ("unfinished_logins", "Clients that are logging in", unfinished),
        ("logins_total", "Sessions that have begun", read(&proxy.counters.logins)),
        ("refusals_total", "Clients that got an error instead", read(&proxy.counters.refusals)),
        ("waits_total", "Clients that have waited for a connection", read(&proxy.sessions.waits)),
        ("wakes_total", "Endpoints that clients have woken", read(&proxy.counters.wakes)),
        ("http_requests_total", "Requests for SQL over HTTP", read(&proxy.counters.requests)),
        ("dropped_log_lines_total", "Lines that the disk did not take", read(&proxy.log.dropped)),
    ] {
        text += &types::metrics::single(&format!("varve_proxy_{name}"), help, value);
    }
    text
}
