//! Neon's operations, of which Varve stores none. An id says what was asked for, and the status
//! follows from the catalog: so no crash can leave one unfinished.
//!
//! ```text
//! byte  0..6           6        7..11              11..16
//!       milliseconds   action   branch's number    hash of these, the project and the cluster
//! ```
//! No key for a project learns the cluster's id, so none can make up the id of an operation on
//! another project's branch (hazard H-V12).

use catalog::branch::{Branch, BranchId, Stage};
use catalog::roles::EndpointKind;
use jiff::Timestamp;
use planner::actions::Step;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::{ApiError, ErrorCode, Json, Query};
use wire::problems::ProblemCode;

use super::objects::{time, without_nulls};
use super::scope::InProject;
use super::{Answer, ids};

/// What an operation does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A branch gets a timeline: its first, or another by a restore.
    CreateBranch,
    /// A deleted branch's data goes.
    DeleteTimeline,
    /// A role, a database or a setting has changed.
    ApplyConfig,
    /// An endpoint starts.
    Start(EndpointKind),
    /// It has stopped.
    Suspend(EndpointKind),
}

/// Ids have the place in this list.
const ACTIONS: [(Action, &str); 7] = [
    (Action::CreateBranch, "create_branch"),
    (Action::DeleteTimeline, "delete_timeline"),
    (Action::ApplyConfig, "apply_config"),
    (Action::Start(EndpointKind::Primary), "start_compute"),
    (Action::Start(EndpointKind::FIRST_REPLICA), "start_compute"),
    (Action::Suspend(EndpointKind::Primary), "suspend_compute"),
    (Action::Suspend(EndpointKind::FIRST_REPLICA), "suspend_compute"),
];

/// Operations sort by their time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Operation {
    millisecond: i64,
    /// Its place in [`ACTIONS`].
    action: u8,
    branch_id: BranchId,
}

#[derive(Deserialize)]
pub struct Page {
    cursor: Option<String>,
    limit: Option<usize>,
}

/// [`ACTIONS`], followed by those of further replicas.
fn actions() -> impl Iterator<Item = (Action, &'static str)> {
    let of_replica =
        |kind| [(Action::Start(kind), "start_compute"), (Action::Suspend(kind), "suspend_compute")];
    ACTIONS.into_iter().chain(EndpointKind::all().skip(2).flat_map(of_replica))
}

impl Operation {
    fn new(action: Action, branch: &Branch, at: Timestamp) -> Operation {
        let action = actions().position(|(own, _)| own == action).unwrap_or_default() as u8;
        Operation { millisecond: at.as_millisecond().max(0), action, branch_id: branch.branch_id }
    }

    fn id(self, scope: &InProject) -> String {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&self.millisecond.to_be_bytes()[2..]);
        bytes[6] = self.action;
        bytes[7..11].copy_from_slice(&self.branch_id.0.to_be_bytes());
        let system = scope.catalog.system(&scope.project).system_id.to_be_bytes();
        let hash = digest(&SHA256, &[&bytes[..], &system, &scope.catalog.tenant_id.0].concat());
        bytes[11..].copy_from_slice(&hash.as_ref()[..5]);
        ids::uuid(bytes)
    }

    fn with_id(scope: &InProject, id: &str) -> Result<Operation, ApiError> {
        let number = u128::from_str_radix(&id.replace('-', ""), 16).unwrap_or_default();
        let millisecond = (number >> 80) as i64;
        let action = (number >> 72) as u8;
        let operation =
            Operation { millisecond, action, branch_id: BranchId((number >> 40) as u32) };
        if usize::from(action) < actions().count() && operation.id(scope) == id {
            return Ok(operation);
        }
        Err(ApiError::not_found(
            ErrorCode::NotFound,
            format!("this project has no operation '{id}'"),
        ))
    }

    /// Its status, and what keeps it from finishing.
    fn status(self, scope: &InProject, action: Action) -> (&'static str, Option<String>) {
        let catalog = &scope.catalog;
        let view = scope.state.node.view();
        let running = |code, branch: &Branch| {
            let mut problems = scope.state.problems.list().into_iter();
            let own =
                problems.find(|one| one.code == code && one.subject == branch.name_for_users());
            ("running", own.map(|problem| problem.message))
        };
        match (action, catalog.branches.live(self.branch_id)) {
            (Action::CreateBranch, Some(branch)) if branch.stage == Stage::Incomplete => {
                running(ProblemCode::BranchIncomplete.as_str(), branch)
            }
            (Action::DeleteTimeline, None)
                if let Some(branch) =
                    deleting(scope).find(|one| one.branch_id == self.branch_id) =>
            {
                running(ProblemCode::Deletion.as_str(), branch)
            }
            (Action::Start(kind), Some(branch)) if branch.placement(kind).should_run => {
                match view.endpoint(branch, kind) {
                    Some(report) if report.boot_id.is_some() => ("finished", None),
                    Some(report) if report.is_down => ("failed", report.failure.clone()),
                    report => ("running", report.and_then(|report| report.failure.clone())),
                }
            }
            _ => ("finished", None),
        }
    }

    fn describe(self, scope: &InProject) -> Value {
        let catalog = &scope.catalog;
        let (action, name) = actions().nth(self.action.into()).unwrap_or(ACTIONS[0]);
        let (status, error) = self.status(scope, action);
        let created_at = time(Timestamp::from_millisecond(self.millisecond).unwrap_or_default());
        let endpoint_id = match action {
            Action::Start(kind) | Action::Suspend(kind) => {
                Some(catalog.endpoint_id(self.branch_id, kind))
            }
            _ => None,
        };
        without_nulls(json!({
            "id": self.id(scope),
            "project_id": ids::of_project(catalog, &scope.project),
            "branch_id": ids::of_branch(catalog, self.branch_id),
            "endpoint_id": endpoint_id,
            "action": name,
            "status": status,
            "error": error,
            "failures_count": u8::from(error.is_some()),
            "created_at": created_at,
            "updated_at": created_at,
            "total_duration_ms": 0,
        }))
    }
}

/// The project's deleted branches whose data is still to go.
fn deleting(scope: &InProject) -> impl Iterator<Item = &Branch> {
    let catalog = &scope.catalog;
    catalog.branches.of_project(&scope.project, "").filter(|branch| {
        let is_gone = catalog.branches.live(branch.branch_id).is_none();
        is_gone
            && !branch.ephemeral
            && branch.stage != Stage::Draft
            && Step::of(catalog, branch).is_some()
    })
}

/// The operation for what a request has just done with `branch`.
pub fn done(scope: &InProject, action: Action, branch: &Branch) -> Value {
    let at = match action {
        Action::CreateBranch => branch.restored_at.unwrap_or(branch.created_at),
        _ => Timestamp::now(),
    };
    Operation::new(action, branch, at).describe(scope)
}

pub async fn get(scope: InProject) -> Answer {
    Ok(Json(json!({ "operation": Operation::with_id(&scope, scope.name())?.describe(&scope) })))
}

/// The making and the last restore of each branch, and the deletions under way; newest first.
pub async fn list(scope: InProject, Query(page): Query<Page>) -> Answer {
    let mut all = Vec::new();
    for branch in scope.branches() {
        let times = [branch.created_at].into_iter().chain(branch.restored_at);
        all.extend(times.map(|at| Operation::new(Action::CreateBranch, branch, at)));
    }
    all.extend(
        deleting(&scope).map(|one| Operation::new(Action::DeleteTimeline, one, one.created_at)),
    );

    let before = page.cursor.map(|id| Operation::with_id(&scope, &id)).transpose()?;
    all.retain(|one| before.is_none_or(|before| *one < before));
    all.sort_by(|one, other| other.cmp(one));
    all.truncate(page.limit.unwrap_or(1000));
    let operations = Vec::from_iter(all.iter().map(|one| one.describe(&scope)));
    let pagination = all.last().map(|last| json!({ "cursor": last.id(&scope) }));
    Ok(Json(without_nulls(json!({ "operations": operations, "pagination": pagination }))))
}
