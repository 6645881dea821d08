//! The state of this node's proxy. Programs that read the list of processes know four roles, so
//! proxies have a list of their own.

use catalog::roles::PROXY;
use node::public::proxy_process;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use wire::proxy::Status;

use crate::status::findings::Findings;

/// A proxy has opened its socket within this time after its start.
const START_TIME: jiff::SignedDuration = jiff::SignedDuration::from_secs(2);

/// One node's ports for clients.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProxyStatus {
    /// Its node, if the cluster has several hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The id of the proxy's process, while that runs.
    pub pid: Option<u32>,
    /// Each `host:port` at which the proxy takes clients.
    pub listen: Vec<String>,
    /// Whether it offers TLS.
    pub has_certificate: bool,
    /// How many clients it has.
    pub clients: u64,
    /// Each `host:port` at which the management API takes API keys, over TLS.
    pub api: Vec<String>,
}

/// Asks the proxy, and adds what is wrong with it to `findings`.
pub(crate) async fn collect(state: &SharedState, findings: &mut Findings) -> ProxyStatus {
    let record = state.processes.find(PROXY).filter(|own| own.running).map(|own| own.record);
    let mut proxy = ProxyStatus {
        node: (!state.node.is_standalone()).then(|| state.node.entry.name.clone()),
        pid: record.as_ref().map(|record| record.pid),
        listen: vec![],
        has_certificate: false,
        clients: 0,
        api: state.node.public_side.borrow().api_addresses(),
    };
    let Some(record) = record else { return proxy };

    let is_new = |at| jiff::Timestamp::now().duration_since(at).abs() < START_TIME;
    match proxy_process::api(state).get::<Status>("/v1/status", &[]).await {
        Ok(Status { listen, has_certificate, clients, problems, .. }) => {
            findings.add_all(PROXY, problems);
            proxy = ProxyStatus { listen, has_certificate, clients, ..proxy };
        }
        Err(_) if record.started_at.is_some_and(is_new) => {}
        Err(error) => findings.add_no_answer(PROXY, &error),
    }
    proxy
}
