//! Says when a node is ready: when the next host may be taken down (hazard H-N21).

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use catalog::MAIN;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::roster::SAFEKEEPERS_MIN;
use consensus::Standing;
use planner::observed::view::View;
use wire::problems::{Problem, ProblemCode};

use crate::shared::state::SharedState;

/// The intervals between checks, while the node is not ready and while it is.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
const LONG_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the readiness in the node's report up to date. When the node is ready for the first time,
/// this tells the service manager and prints `ready`.
pub async fn run(state: Arc<SharedState>) {
    let node = &state.node;
    let mut was_ready = false;
    let mut said = None;
    let mut job = state.jobs.add("check whether this node is ready", SHORT_INTERVAL);
    loop {
        let lack = check(&state).await.err();
        node.report(|report| report.is_ready = lack.is_none() && !report.is_stopping);
        match &lack {
            Some(lack) => {
                _ = node.problems.set(ProblemCode::NotReady, "", format!("it is not ready: {lack}"))
            }
            None => node.problems.clear(ProblemCode::NotReady, ""),
        }

        if said.as_ref() != Some(&lack) {
            // The log line avoids the word "ready", because scripts search for it.
            lack.iter().for_each(|lack| tracing::info!("waiting: {lack}"));
            notify(&format!("STATUS={}", lack.as_deref().unwrap_or("ready")));
        }
        if lack.is_none() && !std::mem::replace(&mut was_ready, true) {
            notify("READY=1");
            // Standard output may be closed.
            let _ = std::io::Write::write_all(&mut std::io::stdout(), b"ready\n");
        }

        job.period = if lack.is_some() { SHORT_INTERVAL } else { LONG_INTERVAL };
        job.pause().await;
        said = Some(lack);
    }
}

fn require(holds: bool, lack: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(lack.to_owned()) }
}

/// Fails with the first thing that the node lacks, or if it cannot lead clients to `main`.
async fn check(state: &SharedState) -> Result<(), String> {
    let view = state.node.view();
    let main = check_host(state, &view).await?;
    let should_serve = main.placement(EndpointKind::Primary).should_run;
    let lack = if view.own().reaches_store {
        "the endpoint of 'main' accepts no connections"
    } else {
        "it cannot lead clients to 'main' until it can use the object store again"
    };
    require(!should_serve || view.is_serving(main, EndpointKind::Primary), lack)?;
    check_safekeeper(state, &view, main).await
}

/// Fails with the first thing that the node itself lacks. This is for load balancers, which must
/// not drop all nodes because one endpoint is down (hazard H-V16).
pub async fn check_without_endpoints(state: &SharedState) -> Result<(), String> {
    let view = state.node.view();
    let main = check_host(state, &view).await?;
    check_safekeeper(state, &view, main).await
}

/// Returns the branch `main`.
async fn check_host<'a>(state: &SharedState, view: &'a View) -> Result<&'a Branch, String> {
    require(!view.own().is_stopping, "it is stopping")?;
    require(
        view.has_majority(),
        "it can reach no majority of the safekeepers' nodes, so nothing can be committed here",
    )?;

    let Some(catalog) = &view.catalog else {
        require(!state.catalog.exists().await, "it is reading the catalog")?;
        let new = format!(
            "the cluster is bootstrapped once {SAFEKEEPERS_MIN} nodes with a safekeeper are \
             running"
        );
        return Err(state.catalog.trouble().await.map_or(new, |why| why.text));
    };

    let health = view.own().health;
    require(!health.hangs(), "its disk or its own work hangs")?;
    require(
        !health.lacks_postgres,
        &format!(
            "it has no PostgreSQL {}, which the cluster needs",
            catalog.first.postgres_version
        ),
    )?;

    let main = catalog.branch(MAIN).map_err(|error| error.to_string())?;
    // The port of another branch keeps no client from `main`, and no role from its work.
    let is_of_branch = |address: &str| {
        let port = address.rsplit(':').next().and_then(|port| port.parse().ok());
        port.is_some_and(|port| port != main.port && view.own().taken_ports.contains(&port))
    };
    let is_needed = |problem: &Problem| {
        problem.code == ProblemCode::PortTaken && !is_of_branch(&problem.subject)
    };
    let is_taken = state.node.problems.list().iter().any(is_needed);
    require(!is_taken, "another program has one of its ports").map(|()| main)
}

async fn check_safekeeper(state: &SharedState, view: &View, main: &Branch) -> Result<(), String> {
    let entry = view.roster.node(view.own_id).filter(|entry| entry.should_vote());
    let Some((entry, catalog)) = entry.zip(view.catalog.as_ref()) else { return Ok(()) };

    let own = entry.safekeeper_ids();
    let voting =
        catalog.quorum.members.iter().map(|member| member.node_id).find(|id| own.contains(id));
    let safekeeper =
        state.storage.safekeeper(voting.unwrap_or(view.own_id)).map_err(|error| error.message)?;
    let member = safekeeper.member().await.map_err(|_| "its safekeeper does not answer")?;
    require(
        catalog.quorum.members.contains(&member),
        "its safekeeper is being admitted to the quorum",
    )?;
    let is_in_step = safekeeper
        .timeline(main.timeline_id)
        .await
        .is_ok_and(|timeline| timeline.standing == Standing::InStep);
    // Only a primary brings a safekeeper in step.
    let primary = view.endpoint(main, EndpointKind::Primary);
    let has_primary = primary.is_some_and(|report| report.boot_id.is_some() && !report.is_asleep);
    require(is_in_step || !has_primary, "its safekeeper is catching up with 'main'")
}

/// Tells systemd, if that has started the node with `Type=notify`.
fn notify(message: &str) {
    let Ok(name) = std::env::var("NOTIFY_SOCKET") else { return };
    let address = name
        .strip_prefix('@')
        .map_or_else(|| SocketAddr::from_pathname(&name), SocketAddr::from_abstract_name);
    if let Err(error) = address
        .and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address))
    {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}
