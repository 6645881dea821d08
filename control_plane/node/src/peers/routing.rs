//! Tells the relay where everything is, and keeps the ports open that lead there.
//!
//! Nothing here is durable: the ports that the kernel chooses are new at each start, and so are all
//! roles that use them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::MAIN;
use catalog::addresses::{
    API, Loopback, POSTGRES_PORT, api_service, http_service, pg_service, socket_service, with_port,
};
use catalog::roles::{EndpointKind, PAGESERVER, safekeeper_id};
use catalog::roster::NodeRole;
use planner::view::View;
use relay::{Route, Routes, Target};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use types::NodeId;
use wire::client::Address;
use wire::listener::Listener;
use wire::problems::ProblemCode;
use wire::sockets::Sockets;

use crate::processes::ProcessRecord;
use crate::shared::node::Node;
use crate::shared::state::SharedState;

/// How long a client is held while its endpoint starts or moves.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a role is held while the pageserver starts or moves. Connections to an unreachable
/// safekeeper are not held at all.
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A node without a majority ends the sessions of its endpoints after this time: they may be
/// reading the past (hazard H-N19).
const ALONE_MAX: Duration = Duration::from_secs(10);
/// The delay between two attempts to get a port that another program has.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Where all services are. `computes` has the records of this node's endpoints that may be used.
fn routes(
    view: &View,
    loopback: Loopback,
    sockets: &Sockets,
    computes: impl Fn(&str) -> Option<ProcessRecord>,
) -> Routes {
    let listener = |address: &str| match sockets.address(address) {
        Address::Tcp(address) => Some(Target::Tcp(address)),
        Address::Unix(path) => Some(Target::Unix(path)),
    };

    let mut routes = Routes::default();
    let mut add = |service: String, node_id: NodeId, boot_id: u64, local: Option<Target>| {
        let remote = || {
            view.roster
                .node(node_id)
                .filter(|_| view.reports.contains_key(&node_id))?
                .peer()
                .map(Target::Remote)
        };
        let target = if node_id == view.own_id { local } else { remote() };
        routes.services.extend(target.map(|target| (service, Route { target, boot_id })));
    };

    let mut add_role = |id: &str, node_id: NodeId, local: wire::nodes::Node| {
        add(pg_service(id), node_id, 0, listener(&local.listen_pg));
        add(http_service(id), node_id, 0, listener(&local.listen_http));
    };
    for node in view.roster.nodes.iter().filter(|node| node.is(NodeRole::Safekeeper)) {
        add_role(&safekeeper_id(node.node_id), node.node_id, loopback.safekeeper());
    }
    if let Some(node_id) = view.roster.pageserver {
        add_role(PAGESERVER, node_id, loopback.pageserver());
    }

    for node in &view.roster.nodes {
        add(api_service(node.node_id), node.node_id, 0, listener(&loopback.api()));
    }

    for (branch, kind) in view.wanted_endpoints() {
        let boot_id = view.endpoint(branch, kind).and_then(|report| report.boot_id);
        let (Some(node_id), Some(boot_id)) = (branch.placement(kind).node_id, boot_id) else {
            continue;
        };
        let id = kind.process_id(&branch.name);
        let record = if node_id == view.own_id { computes(&id) } else { None };
        add(
            socket_service(&id),
            node_id,
            boot_id,
            record.as_ref().map(|record| Target::Unix(record.socket())),
        );
        add(pg_service(&id), node_id, boot_id, record.map(|record| Target::Tcp(record.listen_pg)));
    }

    // With no node in control, this node answers itself, so that people can see why.
    routes.aliases.insert(API.into(), api_service(view.controller().unwrap_or(view.own_id)));
    routes.trusted = view.roster.nodes.iter().filter_map(|node| node.key.clone()).collect();
    routes.lost =
        view.own().unreachable.iter().filter_map(|id| view.roster.node(*id)?.key.clone()).collect();
    routes
}

/// A port that leads to a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    /// `host:port`; with port 0 the kernel chooses one.
    address: String,
    service: String,
    time_limit: Duration,
    /// Varve's own programs send tokens through this port, so it has a Unix socket too.
    is_for_roles: bool,
}

fn inner_port(node: &Node, service: String) -> Port {
    Port { address: node.loopback.at(0), service, time_limit: Duration::ZERO, is_for_roles: true }
}

/// The ports that should be open.
fn wanted_ports(node: &Node, view: &View) -> BTreeSet<Port> {
    let pageserver = node.loopback.route_to_pageserver();
    let mut ports = BTreeSet::from([
        Port {
            address: node.loopback.route_to_api(),
            service: API.into(),
            time_limit: CLIENT_TIMEOUT,
            is_for_roles: true,
        },
        Port {
            address: pageserver.listen_pg,
            service: pg_service(PAGESERVER),
            time_limit: PAGESERVER_TIMEOUT,
            is_for_roles: true,
        },
        Port {
            address: pageserver.listen_http,
            service: http_service(PAGESERVER),
            time_limit: PAGESERVER_TIMEOUT,
            is_for_roles: true,
        },
    ]);

    for other in
        view.roster.nodes.iter().filter(|other| other.node_id != node.id() && other.key.is_some())
    {
        ports.insert(inner_port(node, api_service(other.node_id)));
        let id = safekeeper_id(other.node_id);
        ports.extend([pg_service(&id), http_service(&id)].map(|service| inner_port(node, service)));
    }

    let mut open = |port: u16, id: &str, time_limit| {
        ports.insert(Port {
            address: with_port(&node.listen, port),
            service: pg_service(id),
            time_limit,
            is_for_roles: false,
        })
    };
    if node.entry.is(NodeRole::Safekeeper) {
        open(node.entry.port + 1, &safekeeper_id(node.id()), Duration::ZERO);
    }
    if node.entry.is(NodeRole::Proxy) {
        open(POSTGRES_PORT, &EndpointKind::Primary.process_id(MAIN), CLIENT_TIMEOUT);
        for (branch, kind) in
            view.wanted_endpoints().filter(|(branch, kind)| branch.port_of(*kind) != 0)
        {
            open(branch.port_of(kind), &kind.process_id(&branch.name), CLIENT_TIMEOUT);
        }
    }

    ports
}

/// The node's open ports.
pub struct Routing {
    state: Arc<SharedState>,
    node: Arc<Node>,
    /// Each with the address that it has got.
    open: BTreeMap<Port, (String, AbortOnDropHandle<()>)>,
    /// The addresses that could not be bound.
    taken: BTreeSet<String>,
    majority_seen_at: Instant,
}

impl Routing {
    /// Opens the ports that roles need from their start on.
    pub async fn start(state: Arc<SharedState>, node: Arc<Node>) -> anyhow::Result<Routing> {
        let mut routing = Routing {
            state,
            node,
            open: BTreeMap::new(),
            taken: BTreeSet::new(),
            majority_seen_at: Instant::now(),
        };
        routing.follow(&routing.node.view()).await?;
        Ok(routing)
    }

    /// Updates routes and ports whenever the view changes, and retries ports that were taken.
    pub async fn run(mut self) {
        let mut changes = self.node.subscribe();
        loop {
            let view = changes.borrow_and_update().clone();
            match self.follow(&view).await {
                Ok(()) => self.node.problems.clear(ProblemCode::RoutesOutdated, ""),
                Err(error) => {
                    _ = self.node.problems.set(
                        ProblemCode::RoutesOutdated,
                        "",
                        format!("its roles cannot be told about new nodes: {error:#}"),
                    )
                }
            }
            let _ = timeout(RETRY_DELAY, changes.changed()).await;
        }
    }

    async fn follow(&mut self, view: &View) -> anyhow::Result<()> {
        if view.has_majority() {
            self.majority_seen_at = Instant::now();
        }
        let is_alone = self.majority_seen_at.elapsed() > ALONE_MAX;
        let computes = |id: &str| {
            self.state.processes.find(id).filter(|_| !is_alone).map(|process| process.record)
        };

        self.node.relay.set_routes(routes(
            view,
            self.node.loopback,
            &self.state.cluster.sockets(),
            computes,
        ));
        self.open_ports(wanted_ports(&self.node, view)).await;
        self.publish_ports(view)
    }

    async fn open_ports(&mut self, wanted: BTreeSet<Port>) {
        for (_, (_, task)) in
            self.open.extract_if(.., |port, _| !wanted.contains(port)).collect::<Vec<_>>()
        {
            // Awaited, since the port may be wanted for another service: the branch was renamed.
            task.abort();
            let _ = task.await;
        }

        let was_taken = std::mem::take(&mut self.taken);
        for port in wanted {
            if self.open.contains_key(&port) {
                continue;
            }
            let sockets =
                if port.is_for_roles { self.state.cluster.sockets() } else { Sockets::default() };
            match Listener::bind(&port.address, &sockets).await {
                Ok(listener) => {
                    let address = listener.address().to_owned();
                    let task = tokio::spawn(self.node.relay.clone().forward(
                        listener,
                        port.service.clone(),
                        port.time_limit,
                    ));
                    self.open.insert(port, (address, AbortOnDropHandle::new(task)));
                }
                Err(error) => {
                    let message = format!(
                        "it {error}. End the program that has the port, which is for {}",
                        port.service
                    );
                    self.node.problems.set(ProblemCode::PortTaken, &port.address, message);
                    self.taken.insert(port.address);
                }
            }
        }

        was_taken
            .difference(&self.taken)
            .for_each(|address| self.node.problems.clear(ProblemCode::PortTaken, address));
    }

    /// Tells the node's roles which ports lead to the other safekeepers, and the node itself which
    /// lead to the other nodes.
    fn publish_ports(&self, view: &View) -> anyhow::Result<()> {
        let address = |service| Some(self.open.get(&inner_port(&self.node, service))?.0.clone());
        let apis = view
            .roster
            .nodes
            .iter()
            .filter_map(|other| Some((other.node_id, address(api_service(other.node_id))?)));
        *self.node.routes_to_apis() = apis.collect();

        let safekeepers =
            view.roster.nodes.iter().filter(|node| node.is(NodeRole::Safekeeper)).filter_map(
                |other| {
                    if other.node_id == view.own_id {
                        return Some(self.node.loopback.safekeeper());
                    }
                    let id = safekeeper_id(other.node_id);
                    Some(wire::nodes::Node {
                        node_id: other.node_id,
                        listen_pg: address(pg_service(&id))?,
                        listen_http: address(http_service(&id))?,
                    })
                },
            );

        // The local safekeeper goes first: a role that asks them in order then avoids the network.
        let mut safekeepers: Vec<wire::nodes::Node> = safekeepers.collect();
        safekeepers.sort_by_key(|safekeeper| safekeeper.node_id != view.own_id);
        let cluster = &self.state.cluster;
        if cluster.safekeepers.all() == safekeepers {
            Ok(())
        } else {
            cluster.set_safekeepers(&safekeepers)
        }
    }
}
