//! Tells the relay where everything is, and keeps the ports open that lead there.
//!
//! This runs on the relay's threads and reads no file, so a node whose disk hangs still leads its
//! clients to the other hosts. Nothing here is durable: the ports that the kernel chooses are new
//! at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use catalog::MAIN;
use catalog::addresses::{
    API, PEER_CACHE, POSTGRES_PORT, api_service, http_service, peer_cache_service, pg_service,
    port_service, proxy_service, route_to_peer_cache, socket_service, with_port,
};
use catalog::feature_level::FeatureLevel;
use catalog::placement::SeenEndpoint;
use catalog::roles::{EndpointKind, pageserver_id, safekeeper_id};
use catalog::roster::NodeRole;
use futures::future::select;
use planner::host::duties;
use planner::observed::deadlines::Now;
use planner::observed::history::History;
use planner::observed::view::View;
use relay::{Route, Routes, Target};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use types::NodeId;
use wire::client::Address;
use wire::direct::Side;
use wire::listener::Listener;
use wire::problems::ProblemCode;
use wire::proxy::{Destination, PROXY_INNER, PROXY_PORTS, route_to};
use wire::sockets::Sockets;

use crate::peers::joining;
use crate::shared::node::Node;
use crate::shared::state::SharedState;
use crate::supervisor::computes;

/// How long a client is held while its endpoint starts or moves.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a role is held while a pageserver starts or moves. Connections to an unreachable
/// safekeeper are not held at all.
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between two attempts to get a port that another program has.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Where all services are.
fn routes(state: &SharedState, view: &View) -> Routes {
    let sockets = state.cluster.sockets();
    let listener = |address: &str| match sockets.address(address) {
        Address::Tcp(address) => Target::Tcp(address),
        Address::Unix(path) | Address::Role(path) => Target::Unix(path),
    };

    let mut routes = Routes::default();
    let mut add = |service: String, node_id: NodeId, boot_id: u64, local: Option<Target>| {
        let remote = || {
            if !view.hears(node_id) {
                return None;
            }
            view.roster.node(node_id)?.peer().map(Target::Remote)
        };
        let target = if node_id == view.own_id { local } else { remote() };
        routes.services.extend(target.map(|target| (service, Route { target, boot_id })));
    };

    let mut add_role = |id: &str, node_id: NodeId, local: Option<&wire::nodes::Node>| {
        add(pg_service(id), node_id, 0, local.map(|local| listener(&local.listen_pg)));
        add(http_service(id), node_id, 0, local.map(|local| listener(&local.listen_http)));
    };
    for own in state.own_safekeepers() {
        add_role(&safekeeper_id(own.node_id), view.own_id, Some(&own));
    }
    for (node_id, id) in other_safekeepers(view) {
        add_role(&safekeeper_id(id), node_id, None);
    }
    for id in view.pageservers() {
        if let Some(node_id) = view.node_of_pageserver(id) {
            add_role(&pageserver_id(id), node_id, Some(&state.own_pageserver(id)));
        }
    }

    for node in &view.roster.nodes {
        add(api_service(node.node_id), node.node_id, 0, Some(listener(&state.own_api())));
        add(proxy_service(node.node_id), node.node_id, 0, Some(listener(PROXY_INNER)));
        add(peer_cache_service(node.node_id), node.node_id, 0, Some(listener(PEER_CACHE)));
    }

    let serving = state.node.serving.lock();
    for (branch, kind) in view.wanted_endpoints() {
        let boot_id = view.endpoint(branch, kind).and_then(|report| report.boot_id);
        let (Some(node_id), Some(boot_id)) = (branch.placement(kind).node_id, boot_id) else {
            continue;
        };

        // A node whose disk hangs can neither read the catalog nor stop the compute (hazard H-N19).
        if node_id == view.own_id && view.has_successor(&SeenEndpoint::of(branch, kind)) {
            continue;
        }

        // Other nodes do not learn the boot id of an endpoint that has no ports.
        let boot_id = if branch.has_ports() { boot_id } else { branch.placement(kind).placed_at };
        let id = kind.process_id(&branch.name);
        let record = serving.get(&id);
        add(
            socket_service(&id),
            node_id,
            boot_id,
            record.map(|record| Target::Unix(record.socket())),
        );
        add(
            pg_service(&id),
            node_id,
            boot_id,
            record.map(|record| Target::Tcp(record.listen_pg.clone())),
        );
    }

    add_port_routes(state, view, &mut routes);
    routes.aliases.insert(API.into(), api_service(view.node_for_commands()));
    routes.trusted = view.roster.nodes.iter().filter_map(|node| node.key.clone()).collect();
    routes.lost =
        view.own().unreachable.iter().filter_map(|id| view.roster.node(*id)?.key.clone()).collect();
    routes
}

/// Leads the clients of the endpoints' own ports to the proxy, which keeps them from a primary that
/// has a successor. They go straight to Postgres where there can be none, and where the proxy of
/// either node cannot take them.
fn add_port_routes(state: &SharedState, view: &View, routes: &mut Routes) {
    let Some(catalog) = &view.catalog else { return };
    let lacks_proxy = |id: &NodeId| view.reports.get(id).is_some_and(|report| report.lacks_proxy);
    let socket = state.cluster.sockets().file(PROXY_PORTS).unwrap_or_default();
    for (branch, kind) in view.wanted_endpoints().filter(|(branch, _)| branch.has_ports()) {
        let id = kind.process_id(&branch.name);
        let home = branch.placement(kind).node_id.and_then(|id| view.roster.node(id));
        let Some((home, route)) = home.zip(routes.services.get(&pg_service(&id))) else { continue };
        if state.node.is_standalone()
            || home.is_below(FeatureLevel::PROXIED_PORTS)
            || [view.own_id, home.node_id].iter().any(lacks_proxy)
        {
            routes.aliases.insert(port_service(&id), pg_service(&id));
            continue;
        }
        let destination = Destination {
            endpoint: catalog.endpoint_id(branch.branch_id, kind),
            node_id: (home.node_id != view.own_id).then_some(home.node_id),
        };
        let route = Route { target: Target::Proxy(socket.clone(), destination), ..*route };
        routes.services.insert(port_service(&id), route);
    }
}

/// The safekeepers of the other nodes that have started, each after its node.
fn other_safekeepers(view: &View) -> impl Iterator<Item = (NodeId, NodeId)> {
    let others = view
        .roster
        .nodes
        .iter()
        .filter(|other| other.node_id != view.own_id && other.key.is_some());
    others.flat_map(|other| other.safekeeper_ids().iter().map(|id| (other.node_id, *id)))
}

/// Who calls a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Callers {
    /// Varve's own programs. They send tokens, so the port has Unix sockets too.
    Roles,
    /// Stock standbys.
    Standbys,
    /// The clients of an endpoint, at this port.
    Clients(u16),
}

/// A port that leads to a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    /// `host:port`; with port 0 the kernel chooses one.
    address: String,
    service: String,
    time_limit: Duration,
    callers: Callers,
}

fn role_port(address: &str, service: String, time_limit: Duration) -> Port {
    Port { address: address.into(), service, time_limit, callers: Callers::Roles }
}

fn inner_port(node: &Node, service: String) -> Port {
    role_port(&node.loopback.at(0), service, Duration::ZERO)
}

/// The ports for roles and standbys that should be open.
fn wanted_role_ports(state: &SharedState, view: &View) -> BTreeSet<Port> {
    let node = &state.node;
    let settings = &state.cluster.settings;
    let is_direct = state.profile().listens_directly;
    let mut ports = BTreeSet::new();

    if !is_direct {
        ports.insert(role_port(&settings.api, API.into(), CLIENT_TIMEOUT));
    }
    for id in view.pageservers() {
        // A pageserver that listens directly has these addresses itself, until it has stopped.
        let is_here =
            view.node_of_pageserver(id) == Some(view.own_id) || view.own().pageserver(id).is_some();
        if !is_direct || !is_here {
            let route = state.storage.route_to_pageserver(id);
            let name = pageserver_id(id);
            ports.insert(role_port(&route.listen_pg, pg_service(&name), PAGESERVER_TIMEOUT));
            ports.insert(role_port(&route.listen_http, http_service(&name), PAGESERVER_TIMEOUT));
        }
    }

    for other in
        view.roster.nodes.iter().filter(|other| other.node_id != node.id() && other.key.is_some())
    {
        let id = other.node_id;
        ports.insert(inner_port(node, api_service(id)));
        ports.insert(role_port(&route_to(id), proxy_service(id), Duration::ZERO));
    }
    if view.own().peer_cache_bytes.is_some() {
        for id in view.roster.nodes.iter().map(|node| node.node_id) {
            ports.insert(role_port(
                &route_to_peer_cache(id),
                peer_cache_service(id),
                Duration::ZERO,
            ));
        }
    }
    for (_, id) in other_safekeepers(view) {
        let id = safekeeper_id(id);
        ports.extend([pg_service(&id), http_service(&id)].map(|service| inner_port(node, service)));
    }

    if !node.is_standalone()
        && let Some(own) = state.own_safekeepers().first()
    {
        ports.insert(Port {
            address: with_port(&node.listen, node.entry.port + 1),
            service: pg_service(&safekeeper_id(own.node_id)),
            time_limit: Duration::ZERO,
            callers: Callers::Standbys,
        });
    }
    ports
}

/// The ports for clients that should be open.
fn wanted_client_ports(state: &SharedState, view: &View, history: &History, now: Now) -> Vec<Port> {
    let node = &state.node;
    let is_proxy = node.entry.is(NodeRole::Proxy) && !node.is_standalone();
    let mut ports = Vec::new();
    let has_domain = view.catalog.as_ref().is_some_and(|catalog| catalog.service.domain.is_some());
    let mut open = |host: &str, port: u16, id: &str| {
        if has_domain && port == POSTGRES_PORT {
            // The proxy has it.
            return;
        }
        let address = with_port(host, port);
        let service = port_service(id);
        ports.push(Port {
            address,
            service,
            time_limit: CLIENT_TIMEOUT,
            callers: Callers::Clients(port),
        });
    };

    // Port 5432 also holds its clients while `main` is stopped, or is being made.
    let main = view.catalog.as_ref().and_then(|catalog| catalog.branches.named(MAIN));
    let accepts = |branch, kind| duties::accepts_clients(view, history, branch, kind, now);
    if is_proxy && main.map_or(view.has_majority(), |main| accepts(main, EndpointKind::Primary)) {
        open(&node.listen, POSTGRES_PORT, &EndpointKind::Primary.process_id(MAIN));
    }

    for (branch, kind) in view.wanted_endpoints().filter(|(branch, kind)| accepts(branch, *kind)) {
        let id = kind.process_id(&branch.name);
        let port = branch.port_of(kind);
        if port == 0 {
            continue;
        }
        if is_proxy {
            open(&node.listen, port, &id);
        }

        // The connection strings from before other hosts joined stay valid.
        let is_elsewhere = branch.placement(kind).node_id.is_some_and(|id| id != view.own_id);
        let may_sleep = || view.catalog.as_ref()?.sleep_period(branch, kind);
        let record = node.serving.lock().get(&id).map(computes::is_relayed);
        let is_relayed = record.unwrap_or_else(|| may_sleep().is_some());
        if state.profile().listens_directly && (is_elsewhere || is_relayed) {
            open(computes::DIRECT_HOST, port, &id);
        }
    }
    ports
}

/// The node's open ports.
pub struct Routing {
    state: Arc<SharedState>,
    /// Each with the address that it has got.
    open: BTreeMap<Port, (String, AbortOnDropHandle<()>)>,
    /// The ports that could not be bound.
    taken: BTreeSet<Port>,
    /// The ports that lead to the other nodes' safekeepers.
    relayed: watch::Sender<Vec<wire::nodes::Node>>,
}

impl Routing {
    /// Opens the ports that roles need from their start on.
    pub async fn start(state: Arc<SharedState>) -> Routing {
        let node = Arc::downgrade(&state.node);
        state.node.relay.set_admission(Box::new(move |service| {
            let gate = || node.upgrade()?.gates.lock().get(service.split('/').next()?).cloned();
            gate().is_none_or(|gate| gate.admits())
        }));

        let mut routing = Routing {
            state,
            open: BTreeMap::new(),
            taken: BTreeSet::new(),
            relayed: watch::Sender::default(),
        };
        routing.follow().await;
        routing
    }

    /// Tells the node's roles which ports lead to the other safekeepers, now and whenever that
    /// changes. The future writes files, and so belongs on other threads than the relay's.
    pub fn publish_safekeepers(&self) -> anyhow::Result<impl Future<Output = ()> + use<>> {
        let state = self.state.clone();
        let mut relayed = self.relayed.subscribe();
        write_safekeepers(&state, &relayed.borrow_and_update().clone())?;

        Ok(async move {
            let node = &state.node;
            let mut checked_roster = 0;
            let mut job = state
                .jobs
                .add("tell its roles about new nodes", 2 * RETRY_DELAY)
                .failing_as(ProblemCode::RoutesOutdated);
            loop {
                let others = relayed.borrow_and_update().clone();
                job.round_until(async { write_safekeepers(&state, &others) }, relayed.changed())
                    .await;

                let version = node.roster.get().version;
                if std::mem::replace(&mut checked_roster, version) != version {
                    check_listen_address(node).await;
                }
            }
        })
    }

    /// Updates routes and ports whenever the view changes, and retries ports that were taken.
    pub async fn run(mut self) {
        let state = self.state.clone();
        let mut changes = state.node.subscribe();
        let mut job = state.jobs.add("update routes and ports", RETRY_DELAY);
        loop {
            changes.mark_unchanged();
            self.follow().await;
            let rerouting = pin!(state.node.reroute.notified());
            job.pause_until(select(pin!(changes.changed()), rerouting)).await;
        }
    }

    async fn follow(&mut self) {
        let state = self.state.clone();
        let (view, client_ports) = state.node.decide(|view, history, now| {
            (view.clone(), wanted_client_ports(&state, view, history, now))
        });
        state.node.relay.set_routes(routes(&state, &view));

        let mut wanted = wanted_role_ports(&state, &view);
        wanted.extend(client_ports);
        self.open_ports(wanted).await;
        self.publish_ports(&view);
    }

    async fn open_ports(&mut self, wanted: BTreeSet<Port>) {
        let node = self.state.node.clone();
        for (_, (_, task)) in
            self.open.extract_if(.., |port, _| !wanted.contains(port)).collect::<Vec<_>>()
        {
            // Awaited, since the port may be wanted for another service: the branch was renamed.
            task.abort();
            let _ = task.await;
        }

        let was_taken = std::mem::take(&mut self.taken);
        for port in wanted {
            if !self.open.contains_key(&port)
                && let Err(error) = self.open_port(&port).await
            {
                let message = format!(
                    "it {error}. End the program that has the port, which is for {}",
                    port.service
                );
                node.problems.set(ProblemCode::PortTaken, &port.address, message);
                self.taken.insert(port);
            }
        }

        for port in was_taken.difference(&self.taken) {
            node.problems.clear(ProblemCode::PortTaken, &port.address);
        }
    }

    async fn open_port(&mut self, port: &Port) -> std::io::Result<()> {
        let listener = if port.callers == Callers::Roles {
            let sockets = self.state.cluster.sockets();
            Listener::bind_with(&port.address, &sockets, Some(Side::Route)).await?
        } else {
            Listener::bind(&port.address, &Sockets::default()).await?
        };
        let address = listener.address().to_owned();

        let relay = self.state.node.relay.clone();
        let service = port.service.clone();
        let task = match port.callers {
            Callers::Clients(_) => {
                wire::task::spawn(relay.forward_clients(listener, service, port.time_limit))
            }
            Callers::Roles | Callers::Standbys => {
                wire::task::spawn(relay.forward(listener, service, port.time_limit))
            }
        };
        self.open.insert(port.clone(), (address, AbortOnDropHandle::new(task)));
        Ok(())
    }

    /// Makes known which ports lead to the other nodes and their safekeepers, and which are taken.
    fn publish_ports(&self, view: &View) {
        let node = &self.state.node;
        let address = |service| Some(self.open.get(&inner_port(node, service))?.0.clone());

        let apis = view
            .roster
            .nodes
            .iter()
            .filter_map(|other| Some((other.node_id, address(api_service(other.node_id))?)));
        *node.routes_to_apis.lock() = apis.collect();

        let relayed = other_safekeepers(view).filter_map(|(_, node_id)| {
            let id = safekeeper_id(node_id);
            Some(wire::nodes::Node {
                node_id,
                listen_pg: address(pg_service(&id))?,
                listen_http: address(http_service(&id))?,
            })
        });
        let relayed: Vec<wire::nodes::Node> = relayed.collect();
        self.relayed.send_if_modified(|old| std::mem::replace(old, relayed.clone()) != relayed);

        let taken = self.taken.iter().filter_map(|port| match port.callers {
            Callers::Clients(number) => Some(number),
            Callers::Roles | Callers::Standbys => None,
        });
        node.report(|report| {
            report.taken_ports = taken.collect();
            report.routed_version =
                Some(view.catalog.as_ref().map_or(0, |catalog| catalog.version));
        });
    }
}

/// Puts the node's own safekeepers and `others` into `safekeepers.toml`. Its own go first: a role
/// that asks them in order then avoids the network.
fn write_safekeepers(state: &SharedState, others: &[wire::nodes::Node]) -> anyhow::Result<()> {
    if state.node.is_standalone() {
        return Ok(());
    }

    let listed = state.cluster.safekeepers.all();
    let wanted = [&state.own_safekeepers(), others].concat();
    if listed == wanted { Ok(()) } else { state.cluster.set_safekeepers(&wanted) }
}

/// Names a node that listens where nodes that were added since its start cannot reach it.
async fn check_listen_address(node: &Node) {
    match joining::other_host_beyond_loopback(&node.listen, &node.roster.get()).await {
        None => node.problems.clear(ProblemCode::ListensOnLoopback, ""),
        Some(_) => {
            let message = format!(
                "it listens on loopback, since {} means that on its host (see /etc/hosts), and \
                 other hosts cannot reach it: restart it, or set listen = \"0.0.0.0\" in its file",
                node.listen
            );
            if node.problems.set(ProblemCode::ListensOnLoopback, "", message.clone()) {
                tracing::warn!("{message}");
            }
        }
    }
}
