//! Creating and deleting branches, protecting them, and setting when they expire.
//!
//! The catalog is written before storage is made, and forgets a branch after its data is gone: so
//! nothing is left in storage that the catalog does not know.

pub(crate) mod age;
pub(crate) mod branch_reconciler;
pub(crate) mod expiry;
pub(crate) mod fence;
pub(crate) mod first_data;
pub(crate) mod followed;
pub(crate) mod garbage;
pub(crate) mod history;
pub(crate) mod initdb;
pub mod restore;
pub(crate) mod retention_reconciler;
pub mod retention_settings;
pub mod snapshots;
pub mod space;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::branch::preparation::{Descent, Preparation, Purpose};
use catalog::branch::{Branch, Placement, Stage};
use catalog::endpoint_options::EndpointOptions;
use catalog::roles::EndpointKind;
use catalog::settings::Settings;
use catalog::{Catalog, CatalogError, MAIN, branch_name};
use jiff::Timestamp;
use node::shared::blocking::internal;
use node::shared::state::SharedState;
use node::supervisor::endpoint_files;
use serde::{Deserialize, Serialize};
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};

use crate::branches::history::Moment;
use crate::branches::retention_settings::check_seconds;
use crate::endpoints::config;

/// The shortest retention period of a parent whose child may get its storage later, in seconds.
/// Retention advances only while the pageserver runs, and then the storage is made within seconds.
const UNPINNED_RETENTION_MIN: u64 = 6 * 3600;

/// What became of a deletion.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Deleted {
    /// The branch that is gone.
    pub deleted: String,
    /// Whether its data is gone too, except for what other branches need. If not, the deletion
    /// continues in the background, and is listed among the cluster's problems.
    pub finished: bool,
    /// Up to ten of the branches for which some of its data stays.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_for: Vec<String>,
}

/// What a new branch should be.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBranch {
    /// Its name.
    pub name: String,
    /// The branch that it comes from; `main` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The branch point: an LSN, an RFC 3339 time or `@SNAPSHOT`; the present if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// For a temporary view of the past. The branch is deleted when its client stops renewing it.
    /// If the client never renews it, the branch is deleted once its endpoint does not run: by
    /// `varve up`, or after an hour without use.
    #[serde(default)]
    pub ephemeral: bool,
    /// How far back its history reaches, in seconds; as far as its project's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_seconds: Option<u64>,
    /// The branch is deleted after this number of seconds; never if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_seconds: Option<u64>,
    /// Its owner gets a new password, and all other roles lose theirs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_passwords: bool,
    /// Its tables are emptied before its first client gets in. Its past still has the rows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub schema_only: bool,
    /// With `schema_only`: the tables that keep their rows, as `TABLE` or `SCHEMA.TABLE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_rows: Vec<String>,
    /// The project's branch script does not run on it, unless its parent has run that. Ignored for
    /// a key for own branches.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_script: bool,
    /// The request fails if the data of its parent, the `main` of an imported project, is older
    /// than this number of seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
    /// What no request below `/v1` can give.
    #[serde(skip)]
    pub extras: Extras,
}

/// Further parts of a new branch, which come with the same put.
#[derive(Clone, Debug, Default)]
pub struct Extras {
    /// See [`Branch::created_by`].
    pub created_by: Option<String>,
    /// See [`Branch::annotations`].
    pub annotations: BTreeMap<String, String>,
    /// See [`Branch::lease_seconds`].
    pub lease_seconds: Option<u64>,
    /// Those of its endpoints that differ from the usual ones.
    pub endpoints: BTreeMap<EndpointKind, (Placement, EndpointOptions)>,
    /// Settings of Postgres beside its parent's.
    pub settings: Settings,
    /// See [`Branch::ttl_seconds`].
    pub ttl_seconds: Option<u64>,
    /// See [`Branch::protected`].
    pub is_protected: bool,
    /// What it is.
    pub sort: Sort,
}

/// What [`create`] makes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sort {
    /// A branch.
    #[default]
    Branch,
    /// A snapshot that a user has asked for.
    Snapshot,
    /// One that a schedule has.
    ScheduledSnapshot,
}

impl Sort {
    /// Whether there may be a new one with this full name.
    fn check(self, catalog: &Catalog, name: &str, ephemeral: bool) -> Result<(), CatalogError> {
        let project = branch_name::project(name);
        match self {
            Sort::Branch => {
                catalog.check_new_name(name).and(catalog.check_room_for(project, ephemeral))
            }
            Sort::Snapshot => {
                catalog.check_new_snapshot(name).and(catalog.check_room_for_snapshot(project))
            }
            Sort::ScheduledSnapshot => catalog.check_new_snapshot(name),
        }
    }
}

/// A branch that has just been made.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Created {
    /// The branch.
    #[serde(flatten)]
    pub branch: Branch,
    /// Its owner's password, if it was to get a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_password: Option<String>,
    /// Why it may lack the newest commits of the source that its parent follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Whether a branch is to be protected.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Protection {
    /// It cannot be deleted or reset, and a restore must keep its present state.
    pub protected: bool,
}

/// When a branch is to expire.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Expiry {
    /// Seconds from now; never if absent.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// Creates a branch.
///
/// A branch from the present is one put, and the planner makes its storage, unless the caller
/// `waits` for that.
///
/// Otherwise the branch is deleted again after a failure. If the control plane dies before the
/// branch's storage exists, or if the object store is unreachable, the catalog may have an
/// incomplete branch, now or once the store is back: [`branch_reconciler`] completes it.
pub async fn create(
    state: &SharedState,
    project: &str,
    new: &NewBranch,
    waits: bool,
) -> Result<Created, ApiError> {
    check_seconds(new.history_seconds)?;
    check_seconds(new.expires_seconds)?;
    let name = branch_name::full(project, &new.name);
    let from = branch_name::full(project, new.from.as_deref().unwrap_or(MAIN));
    let check = |catalog: &Catalog| new.extras.sort.check(catalog, &name, new.ephemeral);

    let (from, moment) = history::resolve(&*state.catalog.get().await?, &from, new.at.as_deref())?;
    let mut warning = None;
    state.catalog.get().await?.check_restored(project)?;
    let major = state.catalog.get().await?.system(project).postgres_version;
    config::check_all(state, major, &new.extras.settings).await?;
    if let Some(parent) =
        state.catalog.get().await?.branches.named(&from).filter(|own| own.is_followed)
    {
        warning = followed::catch_up(state, parent, moment).await?.1;
    }
    if new.max_age_seconds.is_some() {
        let parent = state.catalog.get().await?.live_branch(&from)?.clone();
        age::check(state, &parent, (moment, warning.as_deref()), new.max_age_seconds).await?;
    }

    let _changing = state.locks.project(project).await;
    check(&*state.catalog.get().await?)?;

    let parent = with_storage(state, &from).await?;
    let moment = followed::within_log(state, &parent, moment).await;
    let (ancestor, start) = history::branch_point(state, &parent, moment).await?;
    endpoint_files::delete_leftovers(state, &name).await?;
    let password = new.new_passwords.then(|| state.node.generate_password());
    let (new_password, password) = password.transpose().map_err(internal)?.unzip();

    let timeline_id = TimelineId(rand::random());
    let waits = waits || moment.is_some() || !can_follow(state, &parent);
    let _operation = waits.then(|| state.node.begin_operation(timeline_id));
    let add = |catalog: &mut Catalog| {
        check(catalog)?;
        if new.new_passwords || new.extras.is_protected {
            state.raise_format(catalog, catalog::FORMAT_WITH_PROJECTS)?;
        }
        if new.extras.sort != Sort::Branch {
            state.raise_format(catalog, catalog::backup::FORMAT_WITH_BACKUPS)?;
        }
        // Another control plane may have deleted or restored it.
        let present = catalog.same_branch(&parent)?.clone();
        if present.recovery != parent.recovery {
            return Err(CatalogError::Changed(from.clone()).into());
        }
        let password = password.clone().or_else(|| parent.password.clone());
        let Extras { created_by, annotations, endpoints, ttl_seconds, .. } = new.extras.clone();
        let next = catalog.next_branch(&name, timeline_id, ancestor, start, Timestamp::now());
        // A view of the past shows what its parent has had, to those who may read the parent.
        let runs_script = created_by.is_some() || !(new.ephemeral || new.without_script);
        let purpose = Purpose::Create { schema_only: new.schema_only, runs_script };
        // What comes from a snapshot comes from that moment of the snapshot's branch.
        let (parent_id, branched_at) = if present.is_snapshot() {
            (present.parent_id, present.branched_at.or(Some(present.created_at)))
        } else {
            (Some(present.branch_id), moment.and_then(Moment::time))
        };
        let mut branch = Branch {
            parent_id,
            is_scheduled: new.extras.sort == Sort::ScheduledSnapshot,
            ephemeral: new.ephemeral,
            settings: config::merge(present.settings, &new.extras.settings)?,
            created_by,
            annotations,
            lease_seconds: new.extras.lease_seconds,
            protected: new.extras.is_protected,
            size: catalog.clients_of(project).default_size,
            ttl_seconds,
            branched_at,
            history_seconds: new.history_seconds,
            expires_at: new.expires_seconds.map(from_now),
            has_own_passwords: new.new_passwords || parent.has_own_passwords,
            password,
            owner_verifier: if new.new_passwords { None } else { present.owner_verifier },
            ..next
        };
        for (kind, (placement, options)) in endpoints {
            branch.set_placement(kind, placement);
            branch.set_options(kind, options);
        }
        branch.preparation.emptying.keep_rows.clone_from(&new.keep_rows);
        // `parent` is from before the branch point was chosen. A first start that has ended since
        // is not in the child's data.
        let descent = Descent { source: &parent, point: Moment::point(moment), purpose };
        branch.preparation = Preparation::derive(catalog.system(project), &branch, descent);
        catalog.branches.put(branch.clone());
        Ok(branch)
    };
    let branch = state.catalog.update(add).await?;
    let branch = if waits { make_storage(state, branch).await? } else { branch };
    expiry::note(state, &branch);
    Ok(Created { branch, new_password, warning })
}

/// Whether the storage of a child that leaves `parent` now can be made later. The branch point is
/// not pinned until then, so it must stay within the parent's retention period (hazard H-D8).
fn can_follow(state: &SharedState, parent: &Branch) -> bool {
    let view = state.node.view();
    let period = parent.known_retention().map(|known| known.length(view.roster.history_seconds));
    let incomplete = view.catalog.as_deref().map_or(0, branch_reconciler::count_incomplete);
    view.has_pageserver(view.pageserver_of(parent))
        && period >= Some(UNPINNED_RETENTION_MIN)
        && incomplete < branch_reconciler::INCOMPLETE_MAX
}

/// The branch `name`, once it has its storage. Needs the lock of its project.
async fn with_storage(state: &SharedState, name: &str) -> Result<Branch, ApiError> {
    branch_reconciler::recover(state, state.catalog.get().await?.live_branch(name)?.timeline_id)
        .await?;
    let seen = state.catalog.get().await?.live_branch(name)?.clone();
    branch_reconciler::complete(state, seen.timeline_id).await?;
    Ok(state.catalog.get().await?.same_branch(&seen)?.clone())
}

/// Makes the timeline of a branch that has just come into the catalog, or deletes the branch again.
async fn make_storage(state: &SharedState, branch: Branch) -> Result<Branch, ApiError> {
    let not_stored = |error: ApiError| {
        if error.status == StatusCode::SERVICE_UNAVAILABLE {
            may_remain(error, &branch.name)
        } else {
            error
        }
    };

    // The quorum may have changed before the branch was in the catalog.
    if let Err(error) = state.storage.create_timeline(&*state.catalog.get().await?, &branch).await {
        // The first failure is what the user should see.
        return Err(if branch_reconciler::begin_deletion(state, &branch).await.is_ok() {
            ApiError { message: format!("'{}' was not created: {error}", branch.name), ..error }
        } else {
            may_remain(error, &branch.name)
        });
    }

    branch_reconciler::advance(state, branch.timeline_id, Stage::Incomplete, Stage::Complete)
        .await
        .map_err(not_stored)?;
    Ok(Branch { stage: Stage::Complete, ..branch })
}

/// The time `seconds` from now.
pub(crate) fn from_now(seconds: u64) -> Timestamp {
    Timestamp::now().checked_add(Duration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// Adds to an error that it is not yet known whether the branch is in the catalog.
fn may_remain(error: ApiError, name: &str) -> ApiError {
    let message = format!(
        "{}. If '{name}' is in 'varve branch list' later, it is completed by itself, or 'varve \
         status' says why not",
        error.message
    );
    ApiError { message, ..error }
}

/// Stops a branch's endpoints and deletes its data, the latter in the background if it takes long.
///
/// A branch with children is refused without `keep_children`: callers of earlier versions count on
/// that.
pub async fn delete(
    state: &SharedState,
    name: &str,
    keep_children: bool,
) -> Result<Deleted, ApiError> {
    let changing = state.locks.project(branch_name::project(name)).await;
    let catalog = state.catalog.get().await?;
    let branch = catalog.branch(name).and_then(|branch| {
        if branch.is_hidden() { catalog.live_branch(name) } else { Ok(branch) }
    })?;
    catalog.check_dispensable(branch)?;
    if !keep_children {
        catalog.check_childless(branch)?;
    }

    let kept_for = descendants(&catalog, branch);
    if !branch.deleting
        && let Err(error) = branch_reconciler::begin_deletion(state, branch).await
    {
        // Only the first step decides. The others are tried again in the background.
        if state.catalog.get().await?.same_branch(branch).is_ok() {
            return Err(error);
        }
        let message = format!(
            "'{name}' is deleted, and 'varve status' names what is left of it until that is \
             removed too: {error}"
        );
        return Err(ApiError { message, ..error });
    }
    drop(changing);

    Ok(Deleted {
        deleted: branch_name::short(name).to_owned(),
        finished: branch_reconciler::await_done(state, branch).await?,
        kept_for,
    })
}

/// The short names of up to ten of the branches that stand on `branch`.
fn descendants(catalog: &Catalog, branch: &Branch) -> Vec<String> {
    let names = catalog.branches.descendant_names(branch.timeline_id);
    names.iter().map(|name| branch_name::short(name).to_owned()).collect()
}

/// Protects a branch, or lifts its protection. A protected branch does not expire.
pub async fn set_protection(
    state: &SharedState,
    name: &str,
    Protection { protected }: Protection,
) -> Result<Branch, ApiError> {
    let _changing = state.locks.project(branch_name::project(name)).await;
    let set = |catalog: &mut Catalog| {
        catalog.check_project(branch_name::project(name))?;
        let seen = catalog.live_branch(name)?.clone();
        if protected && seen.ephemeral {
            let message = format!("'{name}' is only a temporary view of the past");
            return Err(ApiError::conflict(ErrorCode::BranchIsEphemeral, message));
        }
        if protected {
            state.raise_format(catalog, catalog::FORMAT_WITH_PROJECTS)?;
        }

        Ok(catalog.change_branch(&seen, |branch| {
            branch.protected = protected;
            branch.expires_at.take_if(|_| protected);
        })?)
    };
    state.catalog.update(set).await
}

/// Sets when a branch is deleted automatically, or that it never is.
pub async fn set_expiry(
    state: &SharedState,
    name: &str,
    expiry: Expiry,
) -> Result<Branch, ApiError> {
    check_seconds(expiry.seconds)?;
    let _changing = state.locks.project(branch_name::project(name)).await;
    let seen = state.catalog.get().await?.live_branch(name)?.clone();
    let set = |catalog: &mut Catalog| {
        // The expiry of a deleted project's `main` is that of the project.
        catalog.check_project(seen.project())?;
        if expiry.seconds.is_some() {
            catalog.check_dispensable(&seen)?;
            catalog.same_branch(&seen)?.check_unprotected()?;
        }
        Ok(catalog.change_branch(&seen, |branch| {
            branch.expires_at = expiry.seconds.map(from_now);
            branch.ttl_seconds = None;
        })?)
    };
    let branch = state.catalog.update(set).await?;

    expiry::note(state, &branch);
    Ok(branch)
}

/// Keeps an ephemeral branch for `seconds`, and no longer unless it is renewed again. The catalog
/// is written only if the length of the lease changes.
pub async fn renew(state: &SharedState, name: &str, seconds: u64) -> Result<Branch, ApiError> {
    check_seconds(Some(seconds))?;
    let branch = state.catalog.get().await?.live_branch(name)?.clone();
    if !branch.ephemeral {
        let message = format!(
            "'{name}' is not ephemeral, and needs no renewing: 'varve branch set {name} \
             --expires' says when it ends"
        );
        return Err(ApiError::conflict(ErrorCode::BranchNotEphemeral, message));
    }

    state.renew(&branch);
    if branch.lease_seconds == Some(seconds) {
        return Ok(branch);
    }

    state
        .catalog
        .update(|catalog| {
            Ok(catalog.change_branch(&branch, |branch| branch.lease_seconds = Some(seconds))?)
        })
        .await
}
