//! Finds the moment at which an endpoint may stop for lack of work (hazards H-V4 and H-N23).
//!
//! 1. The proxy has seen no byte for the whole period, and the compute has no work.
//! 2. The gate closes, unless a client has just come. New clients wait there from now on.
//! 3. The proxy ends the idle sessions, unless one has just sent a byte.
//! 4. The compute is asked again, for clients that pass neither the gate nor the proxy.
//!
//! # Crash story
//! A file in the endpoint's directory names the placement, and says whether it sleeps. It is
//! written after the stop and before the next start. If it is torn, the endpoint starts and soon
//! sleeps again.

use std::path::PathBuf;
use std::time::Duration;

use catalog::placement::SeenEndpoint;
use catalog::roles::PROXY;
use planner::host::endpoint::{Admission, Found};
use planner::host::sleep::{is_due, reasons};
use tokio::time::{Instant, sleep};
use wire::compute::{Activity, Status};
use wire::proxy::{Close, PROXY_API, Usage};

use crate::directory::private_files::make_private_dir;
use crate::processes::ProcessRecord;
use crate::processes::api_client::{ApiClient, CallError};
use crate::shared::gate::Gate;
use crate::shared::state::SharedState;

/// How often the time is checked. That asks no other process.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Work that keeps an endpoint awake is looked for again after this time at most.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How the mark of an endpoint ends that is awake.
const AWAKE: &str = " awake";

/// What the catalog says about the sleep of one placement.
pub struct Rule {
    /// See [`catalog::Catalog::sleep_period`].
    pub period: Duration,
    /// The period is the project's.
    is_inherited: bool,
    /// The id by which the proxy knows the endpoint.
    endpoint_id: String,
}

/// The rule for an endpoint; `None` if it is not to sleep.
pub fn rule(state: &SharedState, endpoint: &SeenEndpoint) -> Option<Rule> {
    let catalog = state.node.subscribe().borrow().catalog.clone()?;
    let branch = catalog.same_endpoint(endpoint).ok()?;
    Some(Rule {
        period: catalog.sleep_period(branch, endpoint.kind)?,
        is_inherited: branch.own_sleep_seconds(endpoint.kind).is_none(),
        endpoint_id: catalog.endpoint_id(branch.branch_id, endpoint.kind),
    })
}

/// Watches one start of an endpoint.
struct Watcher<'a> {
    state: &'a SharedState,
    gate: &'a Gate,
    api: ApiClient,
    started_at: Instant,
    /// The last login, byte or work that is known.
    used_at: Option<Instant>,
}

/// Returns when the gate is closed, and the compute has no client and no work.
pub async fn until_idle(state: &SharedState, gate: &Gate, record: &ProcessRecord) {
    let api = ApiClient::new(&record.listen_http, &state.cluster, CALL_TIMEOUT);
    let mut watcher = Watcher { state, gate, api, started_at: Instant::now(), used_at: None };
    let mut worked_at: Option<Instant> = None;
    gate.set_kept_awake_by(vec![]);

    loop {
        sleep(POLL_INTERVAL).await;
        let Some(rule) = rule(state, &gate.endpoint) else { continue };
        watcher.used_at = watcher.used_at.max(gate.used_at());
        let is_outdated = worked_at.is_some_and(|at| at.elapsed() >= LOOK_INTERVAL);
        if !watcher.is_due(&rule) && !is_outdated {
            continue;
        }

        let work = match watcher.try_to_close(&rule, is_outdated).await {
            Ok(None) => return,
            Ok(Some(work)) => work,
            Err(error) => vec![format!("it is not known whether it has work: {error}")],
        };
        if gate.is_closed() {
            gate.set(Admission::Open, Some(record.clone()));
        }
        worked_at = (!work.is_empty()).then(Instant::now);
        watcher.used_at = watcher.used_at.max(worked_at);
        gate.set_kept_awake_by(work);
    }
}

impl Watcher<'_> {
    fn is_due(&self, rule: &Rule) -> bool {
        is_due(rule.period, self.started_at.elapsed(), self.used_at.map(|at| at.elapsed()))
    }

    /// Goes through the steps. Returns `None` if the compute may stop, and else the work that was
    /// found. With `must_look` that is looked for even if the endpoint is in use.
    async fn try_to_close(
        &mut self,
        rule: &Rule,
        must_look: bool,
    ) -> Result<Option<Vec<String>>, CallError> {
        let path = format!("/v1/endpoints/{}", rule.endpoint_id);
        let proxy = self.state.processes.is_running(PROXY).then(|| self.api.at(PROXY_API));
        let knocked_at = self.gate.used_at();
        let asked_at = Instant::now();
        let usage: Usage = match &proxy {
            Some(proxy) => proxy.get(&path, &[]).await?,
            None => Usage::default(),
        };
        let byte_at =
            usage.idle_millis.and_then(|idle| asked_at.checked_sub(Duration::from_millis(idle)));
        self.used_at = self.used_at.max(byte_at).max(knocked_at);
        if !self.is_due(rule) && !must_look {
            return Ok(Some(vec![]));
        }

        let work = self.find_work(rule, &usage.sessions).await?;
        if !work.is_empty() || !self.is_due(rule) || !self.gate.close_unless_used_since(knocked_at)
        {
            return Ok(Some(work));
        }

        // Any byte since the first question counts.
        let idle_millis = asked_at.elapsed().as_millis() as u64 + 1000;
        if let Some(proxy) = &proxy
            && !proxy.post::<bool>(&format!("{path}/close"), &Close { idle_millis }).await?
        {
            return Ok(Some(vec![]));
        }

        let work = self.find_work(rule, &usage.sessions).await?;
        Ok((!work.is_empty() || self.gate.is_wanted()).then_some(work))
    }

    async fn find_work(&self, rule: &Rule, proxied: &[i32]) -> Result<Vec<String>, CallError> {
        let Activity { sessions, mut work } = self.api.get("/v1/activity", &[]).await?;
        let status: Status = self.api.get("/v1/status", &[]).await?;

        if rule.is_inherited && status.hydrate.as_deref() != Some("lazy") {
            work.push("without FUSE each wake would copy the whole database".into());
        }
        // A stop could not end cleanly, and a start would wait too.
        work.extend(status.reason);
        Ok(reasons(work, &sessions, proxied))
    }
}

fn mark_file(state: &SharedState, endpoint: &SeenEndpoint) -> PathBuf {
    state.cluster.process_dir(&endpoint.process_id()).join("asleep")
}

/// Whether the endpoint slept when this host last ran its placement.
pub fn read_mark(state: &SharedState, endpoint: &SeenEndpoint) -> Found {
    let Ok(mark) = std::fs::read_to_string(mark_file(state, endpoint)) else {
        return Found::Nothing;
    };
    match mark.trim_end_matches(AWAKE).parse::<u64>() {
        Ok(placed_at) if placed_at != endpoint.placed_at => Found::Nothing,
        Ok(_) if !mark.ends_with(AWAKE) => Found::Asleep,
        _ => Found::Awake,
    }
}

/// Notes that the endpoint sleeps. A failure costs one needless start.
pub fn mark_asleep(state: &SharedState, endpoint: &SeenEndpoint) {
    write_mark(state, endpoint, "");
}

/// Notes that the endpoint does not sleep.
pub fn mark_awake(state: &SharedState, endpoint: &SeenEndpoint) {
    write_mark(state, endpoint, AWAKE);
}

fn write_mark(state: &SharedState, endpoint: &SeenEndpoint, ending: &str) {
    let dir = state.cluster.process_dir(&endpoint.process_id());
    if !dir.exists() {
        let _ = make_private_dir(&dir, None);
    }
    let _ = std::fs::write(mark_file(state, endpoint), format!("{}{ending}", endpoint.placed_at));
}
