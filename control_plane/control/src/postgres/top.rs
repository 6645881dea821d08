//! What an endpoint spends its time on: its costliest statements, what runs now, and its load.
//!
//! This shows nothing that the project's owner could not read with SQL.

use std::time::Duration;

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use import::writes::OWN_TRANSACTION;
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use wire::compute::LoadSample;
use wire::http::ApiError;

use super::tasks::{self, failed, name_in, sql};
use crate::endpoints::sleep;

const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a replica is asked for the functions that its primary has just made, and the interval.
const REPLAY_ATTEMPTS: u32 = 20;
const REPLAY_INTERVAL: Duration = Duration::from_millis(100);
const STATEMENTS_MAX: u32 = 1000;

/// Whether the library is loaded, and whether the [`FUNCTIONS`] exist.
const READINESS: &str = "\
    SELECT EXISTS (SELECT FROM pg_settings WHERE name = 'pg_stat_statements.max'),
        to_regproc('information_schema.varve_statements') IS NOT NULL";

/// The extension would appear in dumps, and make a migration's `CREATE EXTENSION` fail. So its
/// library is called directly, from a schema that no dump has. All majors have version 1.3.
const FUNCTIONS: &str = "\
    SELECT pg_advisory_xact_lock('pg_proc'::regclass::int, 0);
    CREATE OR REPLACE FUNCTION information_schema.varve_statements(bool) RETURNS SETOF record
        LANGUAGE c STRICT AS '$libdir/pg_stat_statements', 'pg_stat_statements_1_3';
    CREATE OR REPLACE FUNCTION information_schema.varve_reset_statements() RETURNS void
        LANGUAGE c AS '$libdir/pg_stat_statements', 'pg_stat_statements_reset';
    REVOKE ALL ON FUNCTION information_schema.varve_statements,
        information_schema.varve_reset_statements FROM PUBLIC";

const STATEMENTS: &str = "\
    SELECT coalesce(datname, '') AS database, pg_get_userbyid(userid) AS role,
        left(coalesce(query, ''), 10000) AS query, calls, total AS total_millis,
        mean AS mean_millis, most AS max_millis, rows, read AS blocks_read,
        coalesce(total / nullif(sum(total) OVER (), 0), 0) AS share
    FROM information_schema.varve_statements(true) s (userid oid, dbid oid, id int8, query text,
            calls int8, total float8, least float8, most float8, mean float8, deviation float8,
            rows int8, hit int8, read int8, a int8, b int8, c int8, d int8, e int8, f int8, g int8,
            h int8, i float8, j float8)
        LEFT JOIN pg_database d ON d.oid = dbid";

/// Sessions that work or block others. A prepared transaction blocks with the process id 0.
const RUNNING: &str = "\
    WITH all_sessions AS (
        SELECT pid, coalesce(datname, '') AS database, coalesce(usename, backend_type) AS role,
            application_name AS application, state, query,
            coalesce(extract(epoch FROM clock_timestamp() - coalesce(xact_start, state_change)), 0)
                AS seconds,
            CASE state WHEN 'active' THEN wait_event_type || ': ' || wait_event END AS waits_for,
            CASE wait_event_type WHEN 'Lock' THEN pg_blocking_pids(pid) ELSE '{}' END AS blocked_by
        FROM pg_stat_activity
        WHERE backend_type IN ('client backend', 'autovacuum worker') AND state IS NOT NULL
            AND (usename = session_user AND application_name IN ('varve', 'compute_ctl'))
                IS NOT TRUE)
    SELECT * FROM all_sessions
    WHERE state <> 'idle' OR pid IN (SELECT unnest(blocked_by) FROM all_sessions)
    ORDER BY seconds DESC";

/// What makes a statement costly.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cost {
    /// The time of all its calls.
    #[default]
    Total,
    /// The time of one call.
    Mean,
    /// The number of its calls.
    Calls,
    /// The pages that it did not find in Postgres's buffers.
    Reads,
}

/// All calls of one statement since the statistics were reset.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StatementCost {
    /// Its database; empty if that was dropped.
    pub database: String,
    /// The role that ran it.
    pub role: String,
    /// Its text, without constants.
    pub query: String,
    /// How often it has run to its end.
    pub calls: u64,
    /// The time of all calls.
    pub total_millis: f64,
    /// That of an average call.
    pub mean_millis: f64,
    /// That of the longest call.
    pub max_millis: f64,
    /// Its part of the time of all statements, from 0 to 1.
    pub share: f64,
    /// The rows that it has returned or changed.
    pub rows: u64,
    /// The pages that it did not find in Postgres's buffers.
    pub blocks_read: u64,
}

/// A session that is not idle, or that blocks another.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RunningSession {
    /// Its process id, which is also its id as a client.
    pub pid: u32,
    /// Its database.
    pub database: String,
    /// Its role.
    pub role: String,
    /// Its `application_name`.
    pub application: String,
    /// As in `pg_stat_activity`.
    pub state: String,
    /// Its present or last statement.
    pub query: String,
    /// The age of its transaction.
    pub seconds: f64,
    /// The event for which its statement waits.
    pub waits_for: Option<String>,
    /// The sessions for whose locks it waits; 0 for a prepared transaction.
    pub blocked_by: Vec<u32>,
}

/// What an endpoint spends its time on.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Top {
    /// The costliest statements, in that order.
    pub statements: Vec<StatementCost>,
    /// Why there are none, and what to do about that.
    pub warning: Option<String>,
    /// The oldest transaction comes first.
    pub running: Vec<RunningSession>,
}

/// Asks an endpoint, which is woken if needed.
pub async fn read(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    cost: Cost,
    limit: u32,
) -> Result<Top, ApiError> {
    let running = query(state, branch, kind, RUNNING).await?;
    let warning = prepare(state, branch, kind).await?;
    let mut statements = Vec::new();
    if warning.is_none() {
        let column = match cost {
            Cost::Total => "total",
            Cost::Mean => "mean",
            Cost::Calls => "calls",
            Cost::Reads => "read",
        };
        let sorted =
            format!("{STATEMENTS} ORDER BY {column} DESC LIMIT {}", limit.min(STATEMENTS_MAX));
        statements = query(state, branch, kind, &sorted).await?;
    }
    Ok(Top { statements, warning, running })
}

/// Forgets the costs of all statements so far.
pub async fn reset(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    if prepare(state, branch, kind).await?.is_none() {
        let statement = "SELECT information_schema.varve_reset_statements()";
        tasks::run_on(state, branch, kind, &sql([statement.into()])).await?;
    }
    Ok(())
}

/// Makes the [`FUNCTIONS`] if they are missing. Returns why they cannot be used, if so.
async fn prepare(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<Option<String>, ApiError> {
    let mut functions = FUNCTIONS.to_owned();
    if state.catalog.get().await?.import_of(branch.project()).is_some() {
        // A refresh must not take the functions for somebody's work.
        functions += &format!("; SELECT pg_logical_emit_message(true, '{OWN_TRANSACTION}', '')");
    }
    for attempt in 0..REPLAY_ATTEMPTS {
        let answers = tasks::run_on(state, branch, kind, &sql([READINESS.into()])).await?.concat();
        match Vec::from_iter(answers.iter().map(|one| one.as_deref() == Some("t")))[..] {
            [true, true] => return Ok(None),
            [true, false] => {}
            _ => {
                return Ok(Some(
                    "statements are not counted, because pg_stat_statements is not loaded. An \
                     administrator can add it with 'varve config set shared_preload_libraries \
                     pg_stat_statements --now'"
                        .into(),
                ));
            }
        }
        if branch.is_followed {
            return Ok(Some(
                "nothing can be prepared on a branch that follows its source, so its statements \
                 are not listed. Query pg_stat_statements there, or use a branch of it"
                    .into(),
            ));
        } else if attempt > 0 {
            tokio::time::sleep(REPLAY_INTERVAL).await;
        } else if let Err(error) = tasks::run(state, branch, &sql([functions.clone()])).await {
            return Ok(Some(format!("the primary has to prepare the list of statements: {error}")));
        }
    }
    Ok(Some("the replica is too far behind its primary to list its statements".into()))
}

/// The rows come in hexadecimal digits, since each database has its own encoding.
async fn query<T: DeserializeOwned>(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    select: &str,
) -> Result<Vec<T>, ApiError> {
    let task = sql([format!(
        "SELECT encode(replace(to_json(q)::text, '\\', '\\\\')::bytea, 'hex') FROM ({select}) q"
    )]);
    let rows = tasks::run_on(state, branch, kind, &task).await?;
    let parsed = rows.iter().flatten().flatten().map(|row| serde_json::from_str(&name_in(row)));
    parsed.collect::<Result<_, _>>().map_err(|error| ApiError::internal(error.to_string()))
}

/// The last hour of an endpoint's load, on the node that runs it or ran it last. This wakes
/// nothing.
pub async fn load(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<Vec<LoadSample>, ApiError> {
    let id = state.catalog.get().await?.endpoint_id(branch.branch_id, kind);
    let placement = branch.placement(kind);
    let other =
        placement.node_id.or(placement.last_node_id).filter(|node_id| *node_id != state.node.id());
    match other.and_then(|node_id| sleep::api_of(state, node_id, NODE_TIMEOUT)) {
        Some(api) => {
            api.get(&format!("/v1/machine/endpoints/{id}/load"), &[]).await.map_err(failed)
        }
        None => load_here(state, &id).await,
    }
}

/// The same for the endpoint `id` of this node.
pub async fn load_here(state: &SharedState, id: &str) -> Result<Vec<LoadSample>, ApiError> {
    let catalog = state.catalog.get().await?;
    let process = catalog
        .endpoint_with(id)
        .and_then(|(number, kind)| Some(kind.process_id(&catalog.branches.live(number)?.name)));
    let Some(dir) = process.map(|process| state.cluster.process_dir(&process)) else {
        return Ok(vec![]);
    };
    let now = jiff::Timestamp::now().as_second().unsigned_abs();
    blocking::run(move || Ok(compute_ctl::read_load(&dir, now))).await
}
