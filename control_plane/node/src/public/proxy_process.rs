//! Starts this node's proxy, and starts it again when it dies.

use std::sync::Arc;
use std::time::Duration;

use catalog::roles::{PROXY, Role};
use jiff::Timestamp;
use planner::host::health::{HUNG, PROBE_INTERVAL};
use planner::host::restarts::{self, CHECK_INTERVAL, Decision, ERROR_DELAY};
use tokio::time::{sleep, timeout};
use wire::auth::Scope;
use wire::problems::ProblemCode;
use wire::proxy::{PROXY_API, Status};

use crate::processes::api_client::{ApiClient, CallError};
use crate::processes::wants_to_run;
use crate::shared::blocking;
use crate::shared::state::SharedState;
use crate::supervisor::process_start;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Supervises the proxy for as long as the node runs.
pub async fn supervise(state: Arc<SharedState>) {
    tokio::join!(keep_running(state.clone()), watch(state));
}

async fn keep_running(state: Arc<SharedState>) {
    let mut job = state.jobs.add("supervise the proxy", CHECK_INTERVAL);
    loop {
        let dead = state.processes.find(PROXY).filter(|process| !process.running);
        let log = state.cluster.process_log(PROXY);
        let failures = dead.map(|dead| state.processes.note_failure(&dead.record, &log));
        if restarts::decide(&failures.unwrap_or_default(), Timestamp::now()) == Decision::Start
            && let Err(error) = start(&state).await
        {
            let message = format!("the proxy does not start, and is being retried: {error:#}");
            state.problems.set(ProblemCode::StartFailed, PROXY, message);
            sleep(ERROR_DELAY).await;
        }
        job.pause().await;
    }
}

/// Ends a proxy that hangs. The endpoints of this node are out of reach without it.
async fn watch(state: Arc<SharedState>) {
    let mut silent_for = Duration::ZERO;
    let mut job = state.jobs.add("check that the proxy answers", PROBE_INTERVAL);
    loop {
        job.pause().await;
        let running = state.processes.find(PROXY).filter(|process| process.running);
        let answer = api(&state).get::<Status>("/v1/status", &[]).await;
        let lacks_proxy = match &answer {
            Ok(status) => !status.carries_own_ports,
            Err(_) => state.processes.is_stopped_alone(PROXY),
        };
        if state.node.subscribe().borrow().own().lacks_proxy != lacks_proxy {
            state.node.report(|report| report.lacks_proxy = lacks_proxy);
        }

        // A refusal is an answer too, for example while this node cannot read its signing key.
        let is_silent = matches!(answer, Err(CallError::Unreachable { .. }));
        let hangs = is_silent && running.is_some_and(|own| !wants_to_run(own.record.pid));
        silent_for =
            if hangs { silent_for + PROBE_INTERVAL + CALL_TIMEOUT } else { Duration::ZERO };
        if silent_for >= HUNG {
            tracing::error!("the proxy hangs, and is killed");
            silent_for = Duration::ZERO;
            let state = state.clone();
            // If it cannot be killed, later probes try again.
            let _ = blocking::run(move || state.processes.stop(PROXY, Duration::ZERO)).await;
        }
    }
}

/// Starts the proxy, unless it runs or was stopped on purpose.
pub async fn start(state: &SharedState) -> anyhow::Result<()> {
    let _starting = state.process_lock(PROXY).lock_owned().await;
    if state.processes.is_running(PROXY) || state.processes.is_stopped(PROXY) {
        return Ok(());
    }

    let cluster = &state.cluster;
    let config = proxy::Config {
        tenant_id: cluster.settings.tenant_id,
        auth_public_key: cluster.issuer()?.public_key(),
        auth_keys_file: Some(cluster.public_keys_file()),
        token_file: process_start::write_token(cluster, PROXY, Scope::Proxy, None)?,
        socket_dir: cluster.socket_dir(),
    };
    process_start::start_as_given(state, Role::Proxy, PROXY, &config).await?;
    state.problems.clear(ProblemCode::StartFailed, PROXY);
    Ok(())
}

/// The proxy's API.
pub fn api(state: &SharedState) -> ApiClient {
    ApiClient::new(PROXY_API, &state.cluster, CALL_TIMEOUT)
}

/// Returns once a proxy that runs goes by the node's present settings. It also asks for them each
/// second, so a failure only delays that.
pub async fn refresh(state: &SharedState) {
    let asking = async {
        while state.processes.is_running(PROXY)
            && api(state).post::<Status>("/v1/refresh", &()).await.is_err()
        {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = timeout(CALL_TIMEOUT, asking).await;
}
