//! The control plane's part in the restore of one project: it chooses the pageserver, and adds the
//! project once the operation's worker has copied its objects.

use backup::{Access, Backup, NewProject, Repository};
use catalog::Catalog;
use catalog::backup::FORMAT_WITH_BACKUPS;
use catalog::feature_level::FeatureLevel;
use catalog::operation::OperationState;
use catalog::project::Project;
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::PageserverId;
use wire::http::{ApiError, ErrorCode};

use super::{access, failed};

/// What the first step of a restore has settled. The other steps follow from it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The project's name in the backup.
    pub project: String,
    /// When that backup has ended.
    pub backup: Timestamp,
    /// The project has all commits up to this moment.
    pub good_until: Timestamp,
    /// See [`NewProject::pageserver`].
    pub pageserver: PageserverId,
    /// See [`NewProject::salt`].
    pub salt: u32,
}

/// Which project is wanted.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreProject {
    /// Its name in the backup.
    pub project: String,
    /// The newest backup that had ended by then is taken; the newest of all if absent.
    pub at: Option<Timestamp>,
}

fn attributes(old: &serde_json::Value) -> Result<serde_json::Value, String> {
    pageserver::restored_attributes(old).map_err(|error| error.to_string())
}

impl Plan {
    /// How the project joins the cluster.
    pub fn new_project(&self) -> NewProject<'static> {
        NewProject { pageserver: self.pageserver, salt: self.salt.into(), attributes: &attributes }
    }
}

async fn find(access: &Access, at: Option<Timestamp>) -> Result<Backup, ApiError> {
    Backup::find(Repository::open(access).await.map_err(failed)?, at).await.map_err(failed)
}

/// Finds the backup for the operation `id`.
pub async fn plan(state: &SharedState, id: &str, wanted: RestoreProject) -> Result<Plan, ApiError> {
    state.require_level(FeatureLevel::BACKUPS)?;
    let catalog = state.catalog.get().await?;
    catalog.check_new_project(&catalog.operation(id)?.subject)?;
    let backup = find(&access(state).await?, wanted.at).await?;
    if backup.tenant_id() != catalog.tenant_id {
        let message = format!("that backup is of another cluster, {}", backup.tenant_id());
        return Err(ApiError::conflict(ErrorCode::BackupStore, message));
    }

    let copy = backup.entry(&wanted.project).map_err(failed)?.copy.as_ref();
    Ok(Plan {
        project: wanted.project,
        backup: backup.name.ended_at,
        good_until: copy.map_or(backup.name.moment, |copy| copy.moment),
        pageserver: state.pageserver_for_new_project(&catalog),
        salt: rand::random(),
    })
}

/// Adds the project of the operation `id`, unless it has been added already.
pub async fn add(state: &SharedState, id: &str, plan: Plan) -> Result<(), ApiError> {
    let backup = find(&access(state).await?, Some(plan.backup)).await?;
    let (project, branches) =
        backup.project_for(&plan.project, plan.new_project()).await.map_err(failed)?;
    let add = |catalog: &mut Catalog| {
        let operation = catalog.operation(id)?;
        if branches.iter().any(|branch| catalog.branches.get(branch.timeline_id).is_some()) {
            return Ok(());
        } else if operation.state != OperationState::Running {
            // Its worker may be deleting the objects.
            return Err(ApiError::conflict(ErrorCode::Conflict, "the restore was cancelled"));
        }
        let project = Project { name: operation.subject.clone(), ..project.clone() };
        state.raise_format(catalog, FORMAT_WITH_BACKUPS)?;
        Ok(catalog.add_restored_project(
            project,
            branches.clone(),
            rand::random(),
            Timestamp::now(),
        )?)
    };
    state.catalog.update(add).await
}
