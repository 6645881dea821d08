//! Routes to snapshots and their schedules.

use axum::http::StatusCode;
use catalog::branch::{Branch, Schedule};
use catalog::{Catalog, branch_name, snapshot};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use types::Lsn;
use wire::http::{ApiError, ErrorCode, Json, Query};

use super::branches::{self as branch_routes, given, moment, seconds_until};
use super::errors::{malformed, unsupported};
use super::objects::{self, time, without_nulls};
use super::operations::{Action, done};
use super::scope::InProject;
use super::warnings::Unread;
use super::{Answer, Created, endpoints, ids};
use crate::branches::snapshots::{self, NewSnapshot};
use crate::branches::{self, Expiry, restore};
use crate::postgres::roles;

/// The annotation of a branch that shows a snapshot: the id of the branch that it is to replace.
const TARGET: &str = "varve-restore-target";
const DAY_SECONDS: u64 = 24 * 3600;
/// The frequencies of a schedule, each with the length of its period.
const FREQUENCIES: [(&str, u64); 3] =
    [("daily", DAY_SECONDS), ("weekly", 7 * DAY_SECONDS), ("monthly", 30 * DAY_SECONDS)];
/// For how long a schedule keeps its snapshots if it does not say.
const RETENTION_SECONDS_DEFAULT: u64 = 35 * DAY_SECONDS;

#[derive(Deserialize)]
pub struct CreateQuery {
    name: Option<String>,
    lsn: Option<Lsn>,
    timestamp: Option<Timestamp>,
    expires_at: Option<Timestamp>,
}

#[derive(Deserialize)]
pub struct ChangeRequest {
    snapshot: ChangedFields,
}

#[derive(Deserialize)]
struct ChangedFields {
    name: Option<String>,
    /// Null takes the expiry away.
    #[serde(default, deserialize_with = "given")]
    expires_at: Option<Option<Timestamp>>,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct RestoreRequest {
    name: Option<String>,
    target_branch_id: Option<String>,
    finalize_restore: bool,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Deserialize)]
pub struct ScheduleRequest {
    schedule: Vec<ScheduleItem>,
}

#[derive(Deserialize)]
struct ScheduleItem {
    frequency: String,
    retention_seconds: Option<u64>,
    #[serde(flatten)]
    unread: Unread,
}

/// A body that may be left out.
fn read_body(body: &[u8]) -> Result<RestoreRequest, ApiError> {
    let request = if body.is_empty() { Ok(None) } else { serde_json::from_slice(body) };
    Ok(request.map_err(|error| malformed(error.to_string()))?.unwrap_or_default())
}

/// Neon's names are any text.
fn usable(scope: &InProject, name: &str) -> String {
    let letters = name.chars().skip_while(|first| !first.is_alphanumeric());
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.+@#=,()".contains(letter);
    let usable =
        String::from_iter(letters.map(|letter| if is_allowed(letter) { letter } else { '-' }));
    if usable != name {
        scope.warnings.add(format!("the name is written as '{usable}'"));
    }
    usable
}

fn id_of(catalog: &Catalog, snapshot: &Branch) -> String {
    ids::of_branch(catalog, snapshot.branch_id).replacen("br", "snap", 1)
}

/// The snapshot in the path.
fn find(scope: &InProject) -> Result<Branch, ApiError> {
    let id = scope.name();
    let mut all = scope.catalog.snapshots_of(&scope.project);
    all.find(|snapshot| id_of(&scope.catalog, snapshot) == id).cloned().ok_or_else(|| {
        ApiError::not_found(
            ErrorCode::SnapshotNotFound,
            format!("this project has no snapshot '{id}'"),
        )
    })
}

fn describe(scope: &InProject, snapshot: &Branch) -> Value {
    without_nulls(json!({
        "id": id_of(&scope.catalog, snapshot),
        "name": snapshot.snapshot_name(),
        "lsn": snapshot.start_lsn,
        "timestamp": snapshot.branched_at.map(time),
        "source_branch_id": snapshot.parent_id.map(|id| ids::of_branch(&scope.catalog, id)),
        "created_at": time(snapshot.created_at),
        "expires_at": snapshot.expires_at.map(time),
        "manual": !snapshot.is_scheduled,
    }))
}

pub async fn list(scope: InProject) -> Answer {
    let all = scope.catalog.snapshots_of(&scope.project).map(|one| describe(&scope, one));
    Ok(Json(json!({ "snapshots": Vec::from_iter(all) })))
}

pub async fn create(scope: InProject, Query(query): Query<CreateQuery>) -> Answer {
    let random_name = || format!("snapshot-{:08x}", rand::random::<u32>());
    let new = NewSnapshot {
        name: query.name.map_or_else(random_name, |name| usable(&scope, &name)),
        branch: Some(scope.branch()?.name),
        at: moment(query.lsn, query.timestamp)?,
        expires_seconds: seconds_until(query.expires_at)?,
    };
    let made = snapshots::create(&scope.state, &scope.project, new).await?;
    let scope = scope.refreshed().await?;
    let operation = done(&scope, Action::CreateBranch, &made);
    Ok(Json(json!({ "snapshot": describe(&scope, &made), "operations": [operation] })))
}

pub async fn change(
    scope: InProject,
    Json(ChangeRequest { snapshot: fields }): Json<ChangeRequest>,
) -> Answer {
    let mut found = find(&scope)?;
    scope.warnings.add_unread(&fields.unread);
    if let Some(seconds) = fields.expires_at.map(seconds_until).transpose()? {
        found = branches::set_expiry(&scope.state, &found.name, Expiry { seconds }).await?;
    }
    let name = fields.name.map(|name| snapshot::full_name(&scope.project, &usable(&scope, &name)));
    if let Some(name) = name.filter(|name| *name != found.name) {
        let rename = |catalog: &mut Catalog| {
            catalog.check_new_snapshot(&name)?;
            Ok::<_, ApiError>(catalog.change_branch(&found, |own| own.name.clone_from(&name))?)
        };
        found = scope.state.catalog.update(rename).await?;
    }
    Ok(Json(json!({ "snapshot": describe(&scope, &found) })))
}

pub async fn delete(scope: InProject) -> Created {
    let found = find(&scope)?;
    snapshots::delete(&scope.state, &scope.project, found.snapshot_name()).await?;
    let operation = done(&scope.refreshed().await?, Action::DeleteTimeline, &found);
    Ok((StatusCode::ACCEPTED, Json(json!({ "operations": [operation] }))))
}

pub async fn restore(
    scope: InProject,
    Query(query): Query<CreateQuery>,
    body: axum::body::Bytes,
) -> Answer {
    let found = find(&scope)?;
    let request = read_body(&body)?;
    scope.warnings.add_unread(&request.unread);
    let target = match &request.target_branch_id {
        Some(id) => Some(scope.branch_with(id)?),
        None => scope.catalog.branches.parent(&found).cloned(),
    };
    if request.finalize_restore {
        let target =
            target.ok_or_else(|| malformed("its branch is deleted: give a target_branch_id"))?;
        let restored = replace(&scope, &target, &found, None).await?;
        return answer(&scope.refreshed().await?, &restored);
    }

    let random_name = || format!("restored-{:08x}", rand::random::<u32>());
    let name = request.name.or(query.name).map_or_else(random_name, |name| usable(&scope, &name));
    let target =
        target.map(|target| (TARGET.into(), ids::of_branch(&scope.catalog, target.branch_id)));
    let made =
        branch_routes::create_from(&scope, &found, name, target.into_iter().collect()).await?;
    let scope = scope.refreshed().await?;
    Ok(Json(endpoints::surroundings(&scope, &scope.current(&made)?).await?))
}

fn answer(scope: &InProject, restored: &Branch) -> Answer {
    let operation = done(scope, Action::CreateBranch, restored);
    Ok(Json(json!({ "branch": objects::branch(scope, restored), "operations": [operation] })))
}

/// Makes `target` what `source` is. A new branch keeps what it was.
async fn replace(
    scope: &InProject,
    target: &Branch,
    source: &Branch,
    keep_as: Option<String>,
) -> Result<Branch, ApiError> {
    scope.require_own(target)?;
    let is_free = |name: &String| {
        scope.catalog.branches.named(&branch_name::full(&scope.project, name)).is_none()
    };
    let names = (1..).map(|number| match number {
        1 => format!("{}(old)", target.short_name()),
        _ => format!("{}(old-{number})", target.short_name()),
    });
    let keep_as = keep_as.into_iter().chain(names).find(is_free);
    let passwords = roles::present_passwords(&scope.state, &target.name, Some(source)).await?;
    let restoring = restore::restore_from(
        &scope.state,
        &target.name,
        source,
        None,
        keep_as.as_deref(),
        passwords,
    );
    Ok(restoring.await?.branch)
}

/// A crash before the deletion leaves the branch that has shown the snapshot.
pub async fn finalize(scope: InProject, body: axum::body::Bytes) -> Answer {
    let branch = scope.branch()?;
    let Some(target) = branch.annotations.get(TARGET) else {
        let message =
            "this branch does not come from a snapshot, and every other restore is final at once";
        return Err(ApiError::conflict(ErrorCode::Unsupported, message));
    };
    scope.catalog.check_dispensable(&branch)?;
    branch.check_unprotected()?;
    let keep_as = read_body(&body)?.name.map(|name| usable(&scope, &name));
    let restored = replace(&scope, &scope.branch_with(target)?, &branch, keep_as).await?;
    branches::delete(&scope.state, &branch.name, true).await?;
    answer(&scope.refreshed().await?, &restored)
}

pub async fn get_schedule(scope: InProject) -> Answer {
    let Schedule { daily, weekly, monthly } = scope.branch()?.snapshot_schedule;
    let counted = FREQUENCIES.into_iter().zip([daily, weekly, monthly]);
    let items = counted.filter(|(_, count)| *count > 0).map(|((frequency, seconds), count)| {
        let day = (frequency != "daily").then_some(1);
        let retention = seconds * u64::from(count);
        without_nulls(json!({
            "frequency": frequency, "hour": 0, "day": day, "retention_seconds": retention,
        }))
    });
    Ok(Json(json!({ "schedule": Vec::from_iter(items) })))
}

pub async fn set_schedule(scope: InProject, Json(request): Json<ScheduleRequest>) -> Answer {
    let branch = scope.branch()?;
    let mut counts = [0; 3];
    for ScheduleItem { frequency, retention_seconds, unread } in &request.schedule {
        scope.warnings.add_unread(unread);
        let index = FREQUENCIES.iter().position(|(own, _)| own == frequency);
        let index = index.ok_or_else(|| unsupported(&format!("the frequency '{frequency}'")))?;
        let count =
            retention_seconds.unwrap_or(RETENTION_SECONDS_DEFAULT).div_ceil(FREQUENCIES[index].1);
        counts[index] = counts[index].max(u16::try_from(count).unwrap_or(u16::MAX).max(1));
    }
    let [daily, weekly, monthly] = counts;
    snapshots::set_schedule(&scope.state, &branch.name, Schedule { daily, weekly, monthly })
        .await?;
    Ok(Json(json!({})))
}
