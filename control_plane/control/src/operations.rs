//! Begins, shows and cancels [operations](catalog::operation), and records what their workers do.

use std::time::Duration;

use catalog::Catalog;
use catalog::feature_level::FeatureLevel;
use catalog::operation::{Event, Failure, Operation, OperationState};
use import::address::Address;
use jiff::Timestamp;
use node::shared::blocking;
use node::shared::state::SharedState;
use node::supervisor::workers::{Output, WorkerDir};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use wire::http::{ApiError, ErrorCode};

use crate::endpoints::sleep::api_of;
use crate::imports::{Server, address_of, server_copy};

/// Each version of the catalog has all operations.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const ACTIVE_MAX: usize = 64;
/// Longest wait for the output on another node.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What is to be done.
#[derive(Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOperation {
    /// `upgrade`, `import-dump`, `import-dump-file`, `import-files`, `export`, `refresh`,
    /// `mask` or `restore-project`.
    pub kind: String,
    /// The project that it makes or refreshes, or the directory of an export.
    pub subject: String,
    /// Its first step checks these. Paths are absolute, need a token instead of a key, and are on
    /// `node`.
    ///
    /// - `upgrade`: `branch` as `PROJECT:BRANCH`, `to`, and optionally `postgres_dir`.
    /// - `export`: `branch`, and optionally `at`.
    /// - `import-files`: `path`, and optionally `accept_collations`.
    /// - `import-dump-file`: `path`, and optionally `jobs` and `skip_unsupported`.
    /// - `import-dump` needs `source`, and optionally takes `options`, with `databases`,
    ///   `all_databases`, `jobs`, `skip_unsupported` and `selection`. A `selection` has
    ///   `ignore_grants`, and the lists `schemas`, `exclude_schemas`, `tables`, `exclude_tables`
    ///   and `exclude_rows`, which stands for `--exclude-table-data`.
    /// - `refresh`: optionally `keep_as`, `every_seconds`, `skip_unsupported`, `add` and `import`.
    ///   `add` takes `jobs`, `ignore_grants` and the lists that exclude. `import` has the `kind`
    ///   and the `parameters` of another import. That kind may also be `import-server`, with
    ///   `follow`, `lasting_slot`, `rate` and `accept_collations`.
    /// - `mask`: the answer of `POST /v1/projects/SOURCE/masking/rules`, and optionally `jobs`.
    /// - `restore-project`: `project`, and optionally `at`.
    #[serde(default)]
    #[schema(value_type = Object)]
    pub parameters: serde_json::Map<String, Value>,
    /// The server that it reads.
    #[serde(default)]
    pub source: Option<Server>,
    /// The node that runs it; any that has the role compute if absent.
    #[serde(default)]
    pub node: Option<String>,
    /// See [`Operation::user`].
    #[serde(default)]
    #[schema(ignore)]
    pub user: Option<u32>,
}

/// One operation.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OperationInfo {
    /// Its name in paths and commands.
    pub id: String,
    /// What it does.
    pub kind: String,
    /// The project that it makes or refreshes, or the directory of an export.
    pub subject: String,
    /// Where it is.
    pub state: OperationState,
    /// The node that runs it, if the cluster has several hosts.
    pub node: Option<String>,
    /// If the node cannot resume it: the id of the user there whose command has to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<u32>,
    /// When it began.
    #[schema(value_type = String)]
    pub created_at: Timestamp,
    /// When it ended.
    #[schema(value_type = Option<String>)]
    pub ended_at: Option<Timestamp>,
    /// Its steps in words, once its node has begun.
    pub steps: Vec<String>,
    /// How many of them are done.
    pub steps_done: usize,
    /// What those have found or made.
    #[schema(value_type = Option<Object>)]
    pub result: Value,
    /// Why it has failed.
    pub failure: Option<Failure>,
}

/// All that a worker needs to know.
#[derive(Serialize, Deserialize)]
pub struct Assignment {
    /// As the catalog has it.
    pub operation: Operation,
    /// How to log in to its source, if it has one and that can be decrypted.
    pub source: Option<Address>,
}

/// An operation as the API shows it.
fn describe(state: &SharedState, operation: &Operation) -> OperationInfo {
    let Operation { id, kind, subject, steps, result, failure, .. } = operation.clone();
    let node_id = if state.node.is_standalone() { None } else { operation.node_id };
    OperationInfo {
        id,
        kind,
        subject,
        state: operation.state,
        node: node_id.map(|id| state.node.roster.get().name_of(id)),
        user: operation.user,
        created_at: operation.created_at,
        ended_at: operation.ended_at,
        steps,
        steps_done: operation.steps_done,
        result,
        failure,
    }
}

fn source_of(state: &SharedState, operation: &Operation) -> Option<Address> {
    state.node.decrypt_address(operation.encrypted_source.as_ref()?).ok()
}

/// Puts an operation into the catalog. If the same one is running already, returns that.
pub async fn begin(
    state: &SharedState,
    new: NewOperation,
    is_remote: bool,
) -> Result<OperationInfo, ApiError> {
    state.require_level(FeatureLevel::OPERATIONS)?;
    let malformed = |message: String| ApiError::bad_request(ErrorCode::RequestMalformed, message);
    let parameters = Value::Object(new.parameters);
    if new.kind.len() + new.subject.len() + parameters.to_string().len() > REQUEST_BYTES_MAX {
        return Err(malformed(format!(
            "an operation's parameters may have {REQUEST_BYTES_MAX} bytes"
        )));
    }
    let roster = state.node.roster.get();
    let node = new.node.map(|name| roster.named(&name).map(|node| node.node_id)).transpose();
    let source = new.source.as_ref().map(address_of).transpose()?;
    let encrypted = source.map(|address| state.node.encrypt_address(&address)).transpose();
    let node_id = node.map_err(|error| malformed(error.to_string()))?;
    let operation = Operation {
        id: format!("{:08x}", rand::random::<u32>()),
        kind: new.kind,
        subject: new.subject,
        parameters,
        encrypted_source: encrypted
            .map_err(|error| ApiError::conflict(ErrorCode::PasswordUnknown, error.to_string()))?,
        is_remote,
        created_at: Timestamp::now(),
        node_id,
        user: new.user,
        // Only its first worker can tell that the caller has named no files there.
        has_local_files: node_id.is_some(),
        ..Operation::default()
    };

    let request = |one: &Operation| {
        (one.state, one.kind.clone(), one.parameters.clone(), source_of(state, one))
    };
    let add = |catalog: &mut Catalog| {
        let is_elsewhere =
            |one: &Operation| one.has_local_files && node_id.is_some() && one.node_id != node_id;
        let is_same = |one: &&Operation| {
            one.subject == operation.subject
                && request(one) == request(&operation)
                && !is_elsewhere(one)
        };
        if let Some(same) = catalog.active_operations().find(is_same) {
            return Ok(describe(state, same));
        }
        catalog.check_no_operation_on(&operation.subject)?;
        if catalog.active_operations().count() >= ACTIVE_MAX {
            let message = format!("{ACTIVE_MAX} operations are running: wait until one has ended");
            return Err(ApiError::conflict(ErrorCode::OperationUnderWay, message));
        }
        catalog.add_operation(operation.clone());
        Ok(describe(state, &operation))
    };
    state.catalog.update(add).await
}

/// The operations that are running, and the last ones that have ended.
pub fn list(state: &SharedState, catalog: &Catalog) -> Vec<OperationInfo> {
    let mut all = catalog.operations.clone();
    all.extend(server_copy::unfinished(state, catalog));
    all.sort_by_key(|one| one.created_at);
    all.iter().map(|one| describe(state, one)).collect()
}

/// The operation `id`.
pub async fn get(state: &SharedState, id: &str) -> Result<OperationInfo, ApiError> {
    let catalog = state.catalog.get().await?;
    match server_copy::find(state, &catalog, id) {
        Some(copy) => Ok(describe(state, &copy)),
        None => Ok(describe(state, catalog.operation(id)?)),
    }
}

/// Asks the operation `id` to end.
pub async fn cancel(state: &SharedState, id: &str) -> Result<OperationInfo, ApiError> {
    let catalog = state.catalog.get().await?;
    let copy = server_copy::find(state, &catalog, id);
    let operation = match copy.or_else(|| server_copy::half_cancelled(&catalog, id)) {
        Some(copy) => server_copy::cancel(state, copy).await?,
        None => step(state, id, Event::Cancelled).await?.operation,
    };
    Ok(describe(state, &operation))
}

/// Passes an event to the operation `id`, and returns it as it is then.
pub async fn step(state: &SharedState, id: &str, event: Event) -> Result<Assignment, ApiError> {
    let step =
        |catalog: &mut Catalog| Ok(catalog.step_operation(id, event.clone(), Timestamp::now()));
    state.catalog.update_if(step).await?;
    assignment(state, id).await
}

/// The operation `id`, for its worker.
pub async fn assignment(state: &SharedState, id: &str) -> Result<Assignment, ApiError> {
    let operation = state.catalog.get().await?.operation(id)?.clone();
    Ok(Assignment { source: source_of(state, &operation), operation })
}

/// Asks the node of the operation `id` what its workers have told.
pub async fn output(state: &SharedState, id: &str, from: u64) -> Result<Output, ApiError> {
    let catalog = state.catalog.get().await?;
    if let Some(copy) = server_copy::find(state, &catalog, id) {
        return Ok(server_copy::output(state, &catalog, &copy));
    }
    let node_id = catalog.operation(id)?.node_id.filter(|own| *own != state.node.id());
    let Some(node_id) = node_id else { return output_here(state, id, from).await };
    let path = format!("/v1/machine/operations/{id}/output?from={from}");
    let asking = async { api_of(state, node_id, TIMEOUT)?.get(&path, &[]).await.ok() };
    asking.await.ok_or_else(|| {
        let message =
            format!("its node {} does not answer", state.node.roster.get().name_of(node_id));
        ApiError::unavailable(ErrorCode::NoNode, message)
    })
}

/// The same on that node.
pub async fn output_here(state: &SharedState, id: &str, from: u64) -> Result<Output, ApiError> {
    let dir = WorkerDir::of(&state.cluster.dir, &state.catalog.get().await?.operation(id)?.id);
    blocking::run(move || Ok(dir.read(from))).await
}
