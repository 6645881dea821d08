//! Routes to commits and rows. Their answers are streamed: each line is one `ChangeEvent` in JSON.

use std::time::Duration;

use ::changes::{
    Bisect, CommitName, Commits, Diff, Event, Job, Login, Merge, Moment, Selection, Show, Undo,
};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use catalog::branch::Branch;
use catalog::{Catalog, branch_name};
use jiff::{SignedDuration, Timestamp};
use node::shared::state::SharedState;
use serde::Deserialize;
use types::Lsn;
use utoipa::{IntoParams, ToSchema};
use wire::http::{ApiError, ErrorBody, ErrorCode, Json, Query};

use super::access::ADDRESS_HEADER;
use super::permissions::{Need, Resource, Rights};
use super::scope::InBranch;
use super::{Answer, Shared};
use crate::branches::history;
use crate::changes::answer;
use crate::changes::span::{self, WritesOverTime};
use crate::postgres::{roles, tasks};

/// How far back commits are listed unless the caller says.
const SINCE_DEFAULT: SignedDuration = SignedDuration::from_hours(1);
const TIMEOUT_SECONDS_DEFAULT: u64 = 60;

/// Which commits are wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct CommitsQuery {
    /// Those after this moment; an hour ago if absent.
    since: Option<String>,
    /// Those up to this one; the present if absent.
    until: Option<String>,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// Only those that have written this table, which may be named with its schema.
    table: Option<String>,
    /// Only those with so many writes; in that table, if one is named.
    #[serde(default)]
    min_writes: u64,
    /// Only the first so many.
    limit: Option<u64>,
}

/// Which rows of a commit are wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct ShowQuery {
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// Only those of this table.
    table: Option<String>,
    /// Only their numbers.
    #[serde(default)]
    stat: bool,
}

/// What a branch's rows are compared with.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct RowsQuery {
    /// The branch with the old rows. It may be the same.
    base: String,
    /// A moment of that branch; the present if absent.
    base_at: Option<String>,
    /// The same for this branch.
    at: Option<String>,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// Only the rows of this table.
    table: Option<String>,
    /// Only their numbers.
    #[serde(default)]
    stat: bool,
    /// Read all tables whole, and no WAL.
    #[serde(default)]
    full: bool,
    /// Show rows even if only one of the two is masked, or each by a run of its own.
    #[serde(default)]
    unmasked: bool,
}

/// How a commit is reverted.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndoRequest {
    /// Run the script. Otherwise the answer only has it.
    #[serde(default)]
    apply: bool,
    /// In rows that were updated again since, revert the columns that still have the commit's
    /// value.
    #[serde(default)]
    merge: bool,
    /// With `merge`: a row with the same key is the same row, whatever the WAL says or lacks.
    #[serde(default)]
    trust_keys: bool,
    /// Even if a table has got other columns or new files since.
    #[serde(default)]
    force: bool,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// The role that runs it; the project's owner if absent.
    role: Option<String>,
    /// Its password, if Varve has not generated it.
    password: Option<String>,
}

/// A query whose answer has changed.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BisectRequest {
    /// The query.
    sql: String,
    /// A moment with the old answer.
    from: String,
    /// One with another; the present if absent.
    to: Option<String>,
    /// Longest that it may take each time; a minute if absent.
    timeout_seconds: Option<u64>,
    /// The database; if absent, the one that the project was made with, or `postgres`.
    database: Option<String>,
    /// The role that runs it; the project's owner if absent.
    role: Option<String>,
    /// Its password, if Varve has not generated it.
    password: Option<String>,
}

/// For which time the writes are wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct WritesQuery {
    /// An RFC 3339 time; the beginning of the history if absent.
    #[param(value_type = Option<String>)]
    since: Option<Timestamp>,
}

fn database_in(
    catalog: &Catalog,
    branch: &Branch,
    given: Option<String>,
) -> Result<String, ApiError> {
    let name = given.unwrap_or_else(|| catalog.database_of(branch.project()).into());
    tasks::quoted(&name).map(|_quoted| name)
}

/// A project that takes clients only from some addresses shows its rows only to those.
fn check_address(catalog: &Catalog, branch: &Branch, headers: &HeaderMap) -> Result<(), ApiError> {
    let address = headers.get(ADDRESS_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    match address.filter(|own| !catalog.clients_of(branch.project()).access.allows(*own)) {
        Some(address) => {
            let message =
                format!("the project '{}' takes no clients from {address}", branch.project());
            Err(ApiError::new(StatusCode::FORBIDDEN, ErrorCode::LoginRefused, message))
        }
        None => Ok(()),
    }
}

/// The commit in a path, if the history of rows of `branch` may have it.
async fn commit_in(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<CommitName, ApiError> {
    let invalid = |message: String| ApiError::bad_request(ErrorCode::MomentInvalid, message);
    let name: CommitName = name.parse().map_err(invalid)?;
    let lsn = span::position(state, branch, Some(&format!("before {name}"))).await?;
    span::check_prepared(&*state.catalog.get().await?, branch, lsn).map(|()| name)
}

async fn login_of(
    state: &SharedState,
    branch: &Branch,
    role: Option<String>,
    password: Option<String>,
) -> Result<Login, ApiError> {
    let catalog = state.catalog.get().await?;
    let owner = catalog.owner_of(branch.project());
    let role = role.unwrap_or_else(|| owner.into());
    tasks::quoted(&role)?;
    let is_owner = role == owner;
    let password = match password {
        None if !is_owner => roles::reveal(state, branch, &role).await?.password,
        given => given,
    };
    Ok(Login { role, password, is_owner })
}

/// The commits of a branch and of its ancestors, the oldest first, with their writes to each table.
#[utoipa::path(
    get, path = "/v1/branches/{name}/commits", params(CommitsQuery),
    responses(
        (status = 200, content_type = "application/x-ndjson", body = Event),
        (status = 410, body = ErrorBody)
    )
)]
pub async fn list_commits(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(query): Query<CommitsQuery>,
) -> Result<Response, ApiError> {
    let CommitsQuery { since, until, database, table, min_writes, limit } = query;
    let database = database_in(&*state.catalog.get().await?, &branch, database)?;
    let end = until.as_deref().and_then(|text| text.parse().ok()).unwrap_or_else(Timestamp::now);
    let usual = end.saturating_sub(SINCE_DEFAULT).unwrap_or(end).to_string();
    let first = since.as_deref().unwrap_or(&usual);
    let (range, is_cut) = span::between(&state, &branch, first, until.as_deref()).await?;
    let notes = Vec::from_iter((is_cut && since.is_some()).then(|| begins_later(&branch)));
    let job = Commits { branch: branch.name.clone(), range, database, table, min_writes, limit };
    answer(state, branch.project(), Job::Commits(job), notes).await
}

fn begins_later(branch: &Branch) -> String {
    format!(
        "the history of '{}' begins later than that, and is read from its beginning",
        branch.name
    )
}

/// One commit, and its rows before and after it.
#[utoipa::path(
    get, path = "/v1/branches/{name}/commits/{commit}", params(ShowQuery),
    responses(
        (status = 200, content_type = "application/x-ndjson", body = Event),
        (status = 404, body = ErrorBody)
    )
)]
pub async fn show_commit(
    InBranch(branch, commit): InBranch,
    State(state): Shared,
    headers: HeaderMap,
    Query(ShowQuery { database, table, stat }): Query<ShowQuery>,
) -> Result<Response, ApiError> {
    let catalog = state.catalog.get().await?;
    check_address(&catalog, &branch, &headers)?;
    let selection = Selection { database: database_in(&catalog, &branch, database)?, table, stat };
    let commit = commit_in(&state, &branch, &commit).await?;
    let job = Show { branch: branch.name.clone(), commit, selection };
    answer(state, branch.project(), Job::Show(job), vec![]).await
}

/// The SQL that reverts a commit and keeps all later work, or its effect. It does all or nothing.
#[utoipa::path(
    post, path = "/v1/branches/{name}/commits/{commit}/undo", request_body = UndoRequest,
    responses(
        (status = 200, content_type = "application/x-ndjson", body = Event),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn undo_commit(
    InBranch(branch, commit): InBranch,
    State(state): Shared,
    headers: HeaderMap,
    Json(request): Json<UndoRequest>,
) -> Result<Response, ApiError> {
    let UndoRequest { apply, merge, trust_keys, force, database, role, password } = request;
    let merge = match (merge, trust_keys) {
        (false, false) => Merge::Off,
        (true, false) => Merge::ByWal,
        (true, true) => Merge::ByKeys,
        (false, true) => {
            return Err(ApiError::bad_request(ErrorCode::Invalid, "'trust_keys' needs 'merge'"));
        }
    };
    let catalog = state.catalog.get().await?;
    check_address(&catalog, &branch, &headers)?;
    let database = database_in(&catalog, &branch, database)?;
    if apply && branch.is_followed {
        let message = format!(
            "'{}' follows its source, to which Varve never writes: leave out --apply, and run the \
             script there yourself",
            branch.name
        );
        return Err(ApiError::conflict(ErrorCode::BranchFollowed, message));
    }

    let commit = commit_in(&state, &branch, &commit).await?;
    let mut login = None;
    if apply {
        let own = login.insert(login_of(&state, &branch, role, password).await?);
        if own.password.is_none() && own.is_owner {
            own.password = roles::owner(&state, &catalog, &branch).await.password;
        }
    }
    let job = Undo { branch: branch.name.clone(), commit, database, merge, force, apply: login };
    answer(state, branch.project(), Job::Undo(job), vec![]).await
}

/// The rows that differ from those of another branch, or of another moment. The key must cover
/// both.
#[utoipa::path(
    get, path = "/v1/branches/{name}/diff/rows", params(RowsQuery),
    responses(
        (status = 200, content_type = "application/x-ndjson", body = Event),
        (status = 410, body = ErrorBody)
    )
)]
pub async fn diff_rows(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    rights: Rights,
    headers: HeaderMap,
    Query(query): Query<RowsQuery>,
) -> Result<Response, ApiError> {
    let RowsQuery { base, base_at, at, database, table, stat, full, unmasked } = query;
    let catalog = state.catalog.get().await?;
    check_address(&catalog, &branch, &headers)?;
    let selection = Selection { database: database_in(&catalog, &branch, database)?, table, stat };
    let base = branch_name::full(branch.project(), &base);
    let sides =
        [(base, base_at), (branch.name.clone(), at)].map(|(branch, at)| Moment { branch, at });

    // Hazard H-R5.
    let mut marks = Vec::new();
    for Moment { branch: name, at } in &sides {
        let (read, moment) = history::resolve(&catalog, name, at.as_deref())?;
        let read = catalog.live_branch(&read)?;
        let created_by = read.created_by.as_deref();
        rights.authorize(Need::Creator, Resource { project: Some(read.project()), created_by })?;
        let mut lsn = Lsn::MAX;
        if moment.is_some() {
            lsn = span::position(&state, read, at.as_deref()).await?;
        }
        span::check_prepared(&catalog, read, lsn)?;
        marks.push(read.preparation.masking.script_mark);
    }
    if marks[0] != marks[1] && !stat && !unmasked {
        let message = "these two were not masked together, so their rows would show what the \
                       branch script hides. Add --unmasked to see them, or --stat for their \
                       numbers";
        return Err(ApiError::conflict(ErrorCode::Conflict, message));
    }
    answer(state, branch.project(), Job::Diff(Diff { sides, selection, full }), vec![]).await
}

/// Finds a commit at which the answer to a query has changed.
#[utoipa::path(
    post, path = "/v1/branches/{name}/bisect", request_body = BisectRequest,
    responses(
        (status = 200, content_type = "application/x-ndjson", body = Event),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn bisect(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    headers: HeaderMap,
    Json(request): Json<BisectRequest>,
) -> Result<Response, ApiError> {
    let BisectRequest { sql, from, to, timeout_seconds, database, role, password } = request;
    let catalog = state.catalog.get().await?;
    check_address(&catalog, &branch, &headers)?;
    if sql.contains('\0') {
        return Err(ApiError::bad_request(
            ErrorCode::RequestMalformed,
            "SQL can have no zero byte",
        ));
    }
    let (range, is_cut) = span::between(&state, &branch, &from, to.as_deref()).await?;
    let job = Bisect {
        branch: branch.name.clone(),
        range,
        database: database_in(&catalog, &branch, database)?,
        login: login_of(&state, &branch, role, password).await?,
        sql,
        timeout: Duration::from_secs(timeout_seconds.unwrap_or(TIMEOUT_SECONDS_DEFAULT)),
    };
    let notes = Vec::from_iter(is_cut.then(|| begins_later(&branch)));
    answer(state, branch.project(), Job::Bisect(job), notes).await
}

/// How much a branch has written over time.
#[utoipa::path(
    get, path = "/v1/branches/{name}/writes", params(WritesQuery),
    responses((status = 200, body = WritesOverTime))
)]
pub async fn writes_over_time(
    InBranch(branch, _): InBranch,
    State(state): Shared,
    Query(WritesQuery { since }): Query<WritesQuery>,
) -> Answer<WritesOverTime> {
    span::writes(&state, &branch, since.unwrap_or_default()).await.map(Json)
}
