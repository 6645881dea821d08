//! How a client reaches an endpoint through the proxy.

use catalog::Catalog;
use catalog::addresses::{POSTGRES_PORT, PROXY_PORT, with_port};
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::roster::{NodeEntry, NodeRole, NodeState, Roster};
use node::shared::public_side::host_name;
use node::shared::state::SharedState;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use wire::proxy::{ANY_REPLICA_SUFFIX, POOLER_SUFFIX};

use super::{Login, login};

/// The way to one endpoint through the proxy.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Connection {
    /// The endpoint's id, with `-pooler` if that was asked for.
    pub endpoint: String,
    /// The hosts to try, in this order.
    pub hosts: Vec<String>,
    /// The port on each of them.
    pub port: u16,
    /// The owner of the project.
    pub user: String,
    /// The password that Varve has generated, if a node can decrypt it. SQL may have changed it.
    pub password: Option<String>,
    /// The database that the project was made with, or `postgres`.
    #[serde(default = "super::usual_database")]
    pub database: String,
    /// All of this as a URL.
    pub connection_string: String,
    /// No client starts the endpoint: a command has to.
    pub is_stopped: bool,
}

impl Connection {
    /// The same way to any replica of `branch`, if this one leads to its first.
    pub fn to_any_replica(mut self, catalog: &Catalog, branch: &Branch) -> Connection {
        let first = catalog.endpoint_id(branch.branch_id, EndpointKind::FIRST_REPLICA);
        let any = catalog.endpoint_id(branch.branch_id, EndpointKind::Primary) + ANY_REPLICA_SUFFIX;
        for text in self.hosts.iter_mut().chain([&mut self.endpoint, &mut self.connection_string]) {
            *text = text.replace(&first, &any);
        }
        Connection { is_stopped: branch.open_replicas().next().is_none(), ..self }
    }
}

/// `text` encoded for use anywhere in a URL.
pub fn urlencode(text: &str) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ENCODED).to_string()
}

/// The addresses of the nodes that take clients.
pub fn proxy_hosts(roster: &Roster) -> impl Iterator<Item = &String> {
    let is_proxy = |node: &&NodeEntry| {
        node.is(NodeRole::Proxy) && node.key.is_some() && node.state != NodeState::Leaving
    };
    roster.nodes.iter().filter(is_proxy).map(|node| &node.address)
}

/// The hosts and the port of the cluster's proxies. A standalone node that listens on all its
/// addresses names the one that was `called`.
pub fn address(state: &SharedState, has_domain: bool, called: Option<&str>) -> (Vec<String>, u16) {
    let side = state.node.public_side.borrow().clone();
    let own = if state.node.is_standalone() { side.addresses.last() } else { None };
    let (hosts, port) = match own {
        Some(own) if own.is_unspecified() => {
            (vec![called.map_or_else(host_name, String::from)], own.port)
        }
        Some(own) => (vec![own.host.clone()], own.port),
        None => {
            let hosts = proxy_hosts(&state.node.roster.get()).cloned().collect();
            (hosts, if has_domain { POSTGRES_PORT } else { PROXY_PORT })
        }
    };
    (side.public_host.map_or(hosts, |host| vec![host]), port)
}

/// The way to an endpoint of `branch`, for a caller who knows this node as the host `called`.
pub fn describe(
    state: &SharedState,
    catalog: &Catalog,
    (branch, kind): (&Branch, EndpointKind),
    is_pooled: bool,
    called: Option<&str>,
) -> Connection {
    let login = login(state, catalog, branch);
    describe_for(state, catalog, (branch, kind), is_pooled, called, login)
}

/// The same with another role or password.
pub fn describe_for(
    state: &SharedState,
    catalog: &Catalog,
    (branch, kind): (&Branch, EndpointKind),
    is_pooled: bool,
    called: Option<&str>,
    Login { user, password, database, source_superuser }: Login,
) -> Connection {
    // A replica of a followed branch has only the source's roles.
    let (user, password) = source_superuser.map_or((user, password), |own| (own, None));
    let kind = if branch.is_followed { kind.max(EndpointKind::FIRST_REPLICA) } else { kind };
    let suffix = if is_pooled { POOLER_SUFFIX } else { "" };
    let endpoint = catalog.endpoint_id(branch.branch_id, kind) + suffix;
    let domain = catalog.service.domain.as_ref();
    let (mut hosts, port) = address(state, domain.is_some(), called);

    let mut options = String::from("sslmode=require");
    match domain {
        Some(domain) => hosts = vec![format!("{endpoint}.{domain}")],
        None => options += &format!("&options=endpoint%3D{endpoint}"),
    }
    if hosts.len() > 1 {
        // libpq tries the next host only after a timeout, which also limits the wait for a wake.
        options += "&connect_timeout=10";
    }

    let secret =
        password.as_deref().map(|text| format!(":{}", urlencode(text))).unwrap_or_default();
    let places = Vec::from_iter(hosts.iter().map(|host| with_port(host, port))).join(",");
    let role = urlencode(&user);
    let path = urlencode(&database);
    Connection {
        connection_string: format!("postgresql://{role}{secret}@{places}/{path}?{options}"),
        is_stopped: !branch.placement(kind).should_run && !branch.is_startable_by_clients(kind),
        user,
        endpoint,
        hosts,
        port,
        password,
        database,
    }
}
