//! What a node does for clients on other machines: it chooses the ports of the proxy and of the
//! management API, gets a certificate for them, and runs the proxy.

pub mod authority;
mod certificate;
pub mod endpoints;
pub mod proxy_api;
pub mod proxy_process;

use std::sync::Arc;
use std::time::Duration;

use catalog::addresses::PROXY_PORT;
use catalog::roster::NodeRole;

use crate::directory::cluster::PROXY_PORTS_FILE;
use crate::directory::networks::ListenAddress;
use crate::directory::settings::{self, Settings};
use crate::shared::public_side::PublicSide;
use crate::shared::state::SharedState;
use crate::supervisor::computes::DIRECT_HOST;

/// How often the settings and the files of a certificate are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the node has no certificate.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps the node's [`PublicSide`] up to date.
pub async fn run(state: Arc<SharedState>) {
    let service = |view: &planner::observed::view::View| {
        let service = &view.catalog.as_ref()?.service;
        Some((service.domain.clone(), service.authority.clone()))
    };
    let mut job = state.jobs.add("renew the addresses and the certificate", POLL_INTERVAL);
    loop {
        let seen = service(&state.node.view());
        refresh(&state).await;

        let lacks = seen.is_some() && state.node.public_side.borrow().certificate.is_none();
        let changing = state.node.until(|view| (service(view) != seen).then_some(()));
        job.period = if lacks { SHORT_INTERVAL } else { POLL_INTERVAL };
        job.pause_until(changing).await;
    }
}

/// Computes the node's [`PublicSide`] anew, and tells the proxy if it has changed.
pub async fn refresh(state: &SharedState) {
    let _turn = state.process_lock("public side").lock_owned().await;
    let settings = settings::read(&state.cluster.dir);
    let settings = settings.unwrap_or_else(|_| state.cluster.settings.clone());
    let catalog = state.node.view().catalog;

    let mut side = PublicSide {
        addresses: addresses(state, &settings),
        has_catalog: catalog.is_some(),
        domain: catalog.and_then(|catalog| catalog.service.domain.clone()),
        certificate: state.node.public_side.borrow().certificate.clone(),
        load_balancers: settings.load_balancers.iter().map(|network| network.0).collect(),
        public_host: settings.public_host.clone().map(|host| host.0),
    };
    // Clients need not wait for the object store, which a new certificate may need.
    let mut is_new = publish(state, &side);
    side.certificate = certificate::current(state, &settings, &side).await;
    is_new |= publish(state, &side);
    if is_new {
        proxy_process::refresh(state).await;
    }
}

fn publish(state: &SharedState, side: &PublicSide) -> bool {
    state.node.public_side.send_if_modified(|old| std::mem::replace(old, side.clone()) != *side)
}

fn addresses(state: &SharedState, settings: &Settings) -> Vec<ListenAddress> {
    let node = &state.node;
    let mut all = Vec::new();
    if state.profile().listens_directly {
        let port = loopback_port(state).inspect_err(|error| tracing::warn!("{error:#}"));
        all.extend(port.map(|port| ListenAddress { host: DIRECT_HOST.into(), port }));
    }

    let has_usual_port = settings.listen.as_ref().is_some_and(|own| own.port == PROXY_PORT);
    if !node.is_standalone() && node.entry.is(NodeRole::Proxy) && !has_usual_port {
        all.push(ListenAddress { host: node.listen.clone(), port: PROXY_PORT });
    }
    all.extend(settings.listen.clone());
    all
}

/// The proxy's port on loopback, which other clusters on this machine are unlikely to have. It is
/// stored before it is used, so connection strings outlast a restart.
fn loopback_port(state: &SharedState) -> anyhow::Result<u16> {
    let file = state.cluster.dir.join(PROXY_PORTS_FILE);
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let stored = text.split_whitespace().next().and_then(|port| port.parse().ok());
    stored
        .filter(|port| (1..u16::MAX).contains(port))
        .map_or_else(|| state.cluster.choose_proxy_port(), Ok)
}
