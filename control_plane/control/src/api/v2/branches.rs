//! Routes to branches.

use std::collections::BTreeMap;

use catalog::branch::{Branch, Placement};
use catalog::roles::EndpointKind;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::json;
use types::Lsn;
use wire::http::{ApiError, ErrorCode, Json, Query};

use super::errors::{after_undo, malformed, unsupported};
use super::objects::{self, without_nulls};
use super::operations::{Action, done};
use super::scope::InProject;
use super::warnings::Unread;
use super::{Answer, Created, created, endpoints, ids};
use crate::branches::{self, Expiry, Extras, NewBranch, Protection, restore};
use crate::postgres::roles;

/// Each change of a branch stores its annotations again.
const ANNOTATION_BYTES_MAX: usize = 16 << 10;

#[derive(Deserialize)]
pub struct ListQuery {
    #[serde(default)]
    search: String,
    sort_by: Option<String>,
    sort_order: Option<String>,
    cursor: Option<String>,
    limit: Option<usize>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct CreateRequest {
    branch: NewFields,
    endpoints: Vec<endpoints::Fields>,
    annotation_value: BTreeMap<String, String>,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NewFields {
    name: Option<String>,
    parent_id: Option<String>,
    parent_lsn: Option<Lsn>,
    parent_timestamp: Option<Timestamp>,
    protected: Option<bool>,
    init_source: Option<String>,
    #[serde(flatten)]
    unread: Unread,
    expires_at: Option<Timestamp>,
}

#[derive(Deserialize)]
pub struct ChangeRequest {
    branch: ChangedFields,
}

#[derive(Deserialize)]
struct ChangedFields {
    name: Option<String>,
    protected: Option<bool>,
    /// Null takes the expiry away.
    #[serde(default, deserialize_with = "given")]
    expires_at: Option<Option<Timestamp>>,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Deserialize)]
pub struct RestoreRequest {
    source_branch_id: String,
    source_lsn: Option<Lsn>,
    source_timestamp: Option<Timestamp>,
    preserve_under_name: Option<String>,
    #[serde(flatten)]
    unread: Unread,
}

/// Tells a field that is null from one that is absent.
pub fn given<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Option<Timestamp>>, D::Error> {
    Option::deserialize(input).map(Some)
}

/// A moment as `/v1` takes it.
pub fn moment(lsn: Option<Lsn>, time: Option<Timestamp>) -> Result<Option<String>, ApiError> {
    match (lsn, time) {
        (Some(_), Some(_)) => Err(malformed("give an LSN or a timestamp, and not both")),
        _ => Ok(lsn.map(|lsn| lsn.to_string()).or(time.map(|time| time.to_string()))),
    }
}

/// Rounded up, so that the expiry is the same to the second.
pub fn seconds_until(time: Option<Timestamp>) -> Result<Option<u64>, ApiError> {
    let Some(time) = time else { return Ok(None) };
    match time.as_second() - Timestamp::now().as_second() {
        ..=0 => Err(malformed(format!("expires_at is {time}, which is not in the future"))),
        seconds => Ok(Some(seconds as u64)),
    }
}

/// Fails if there are too many annotations.
pub fn check_annotations(all: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let bytes: usize = all.iter().map(|(name, value)| name.len() + value.len() + 6).sum();
    if bytes > ANNOTATION_BYTES_MAX {
        Err(malformed("annotations may have 16 KiB"))
    } else {
        Ok(())
    }
}

fn found<'a>(scope: &'a InProject, search: &str) -> impl Iterator<Item = &'a Branch> + use<'a> {
    let search = search.to_lowercase();
    scope.branches().filter(move |branch| {
        branch.short_name().to_lowercase().contains(&search)
            || ids::of_branch(&scope.catalog, branch.branch_id).contains(&search)
    })
}

fn has_children(scope: &InProject, branch: &Branch) -> bool {
    scope
        .branches()
        .any(|other| scope.parent(other).is_some_and(|own| own.branch_id == branch.branch_id))
}

pub async fn list(scope: InProject, Query(query): Query<ListQuery>) -> Answer {
    let sort_by = query.sort_by.as_deref().unwrap_or("updated_at");
    let order = query.sort_order.as_deref().unwrap_or("desc");
    if !["name", "created_at", "updated_at"].contains(&sort_by) || !["asc", "desc"].contains(&order)
    {
        return Err(malformed("sort by name, created_at or updated_at, and asc or desc"));
    }
    // A cursor is the key of the last branch, so it outlasts that branch.
    let key = |branch: &Branch| {
        let time =
            if sort_by == "created_at" { branch.created_at } else { objects::updated_at(branch) };
        match sort_by {
            "name" => branch.short_name().to_owned(),
            _ => format!("{:020}-{}", time.as_microsecond(), branch.branch_id.0),
        }
    };

    let mut all = Vec::from_iter(found(&scope, &query.search).map(|branch| (key(branch), branch)));
    all.sort_by(
        |one, other| if order == "asc" { one.0.cmp(&other.0) } else { other.0.cmp(&one.0) },
    );
    if let Some(cursor) = &query.cursor {
        all.retain(|(key, _)| if order == "asc" { key > cursor } else { key < cursor });
    }
    let page = &all[..query.limit.unwrap_or(usize::MAX).min(all.len())];

    let next = if page.len() < all.len() { page.last().map(|(key, _)| key) } else { None };
    let pagination =
        without_nulls(json!({ "next": next, "sort_by": sort_by, "sort_order": order }));
    let noted = page.iter().filter(|(_, branch)| !branch.annotations.is_empty());
    let annotations = BTreeMap::from_iter(noted.map(|(_, branch)| {
        (ids::of_branch(&scope.catalog, branch.branch_id), objects::annotation(&scope, branch))
    }));
    let branches = Vec::from_iter(page.iter().map(|(_, branch)| objects::branch(&scope, branch)));
    Ok(Json(json!({ "branches": branches, "annotations": annotations, "pagination": pagination })))
}

pub async fn count(scope: InProject, Query(query): Query<ListQuery>) -> Answer {
    Ok(Json(json!({ "count": found(&scope, &query.search).count() })))
}

pub async fn get(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let annotation = objects::annotation(&scope, &branch);
    Ok(Json(json!({ "branch": objects::branch(&scope, &branch), "annotation": annotation })))
}

/// The body may be left out.
pub async fn create(scope: InProject, body: axum::body::Bytes) -> Created {
    let request = if body.is_empty() { Ok(None) } else { serde_json::from_slice(&body) };
    let request: Option<CreateRequest> = request.map_err(|error| malformed(error.to_string()))?;
    let new = plan(&scope, &request.unwrap_or_default()).await?;
    let branch = branches::create(&scope.state, &scope.project, &new, false).await?.branch;
    let state = scope.state.clone();
    let completing = async {
        for kind in branch.endpoints() {
            if branch.has_endpoint(kind) {
                endpoints::start_new(&scope, &branch, kind, branch.placement(kind).is_stopped)
                    .await?;
            }
        }
        let scope = scope.refreshed().await?;
        if scope.parent(&branch).is_some_and(|parent| parent.protected) {
            give_passwords(&scope, &branch).await?;
        }
        endpoints::surroundings(&scope, &scope.current(&branch)?).await
    };
    match completing.await {
        Ok(answer) => created(answer),
        Err(error) => {
            let undoing = async {
                if branch.protected {
                    let none = Protection { protected: false };
                    branches::set_protection(&state, &branch.name, none).await?;
                }
                branches::delete(&state, &branch.name, false).await
            };
            Err(after_undo(error, "branch", undoing.await))
        }
    }
}

/// Makes a branch with a primary from a snapshot.
pub async fn create_from(
    scope: &InProject,
    snapshot: &Branch,
    name: String,
    annotation_value: BTreeMap<String, String>,
) -> Result<Branch, ApiError> {
    let parent = scope.catalog.branches.parent(snapshot);
    let parent_id = parent.map(|parent| ids::of_branch(&scope.catalog, parent.branch_id));
    let branch = NewFields { name: Some(name), parent_id, ..NewFields::default() };
    let request = CreateRequest { branch, annotation_value, ..CreateRequest::default() };
    let mut new = NewBranch { from: Some(snapshot.name.clone()), ..plan(scope, &request).await? };
    new.extras.endpoints.clear();
    Ok(branches::create(&scope.state, &scope.project, &new, true).await?.branch)
}

/// The roles on the child of a protected branch have lost their passwords, and get new ones.
async fn give_passwords(scope: &InProject, branch: &Branch) -> Result<(), ApiError> {
    if branch.placement.is_stopped {
        scope.warnings.add("roles other than the owner have no password here until you reset it");
        return Ok(());
    }
    for role in roles::list(&scope.state, branch).await? {
        if role.can_login && !role.is_owner && !role.protected {
            roles::reset_password(&scope.state, branch, &role.name).await?;
        }
    }
    Ok(())
}

async fn plan(scope: &InProject, request: &CreateRequest) -> Result<NewBranch, ApiError> {
    let CreateRequest { branch: fields, endpoints, annotation_value, unread } = request;
    scope.warnings.add_unread(unread);
    scope.warnings.add_unread(&fields.unread);
    let is_protected = fields.protected == Some(true);
    let absent = Placement { is_stopped: true, is_removed: true, ..Placement::default() };
    let mut extras = Extras {
        created_by: scope.rights.own_branches.clone(),
        annotations: annotation_value.clone(),
        ttl_seconds: seconds_until(fields.expires_at)?,
        is_protected,
        ..Extras::default()
    };
    for endpoint in endpoints {
        endpoint.plan(scope, &mut extras).await?;
    }
    extras.endpoints.entry(EndpointKind::Primary).or_insert((absent, Default::default()));
    check_annotations(annotation_value)?;
    if is_protected {
        scope.require_project()?;
    }
    if is_protected && fields.expires_at.is_some() {
        return Err(malformed("a protected branch does not expire"));
    }

    let parent = fields.parent_id.as_ref().map(|id| scope.branch_with(id)).transpose()?;
    let parent = parent.as_ref().map_or_else(|| scope.default_branch(), Ok)?;
    let random_name = || format!("branch-{:08x}", rand::random::<u32>());
    Ok(NewBranch {
        name: fields.name.clone().unwrap_or_else(random_name),
        from: Some(parent.name.clone()),
        at: moment(fields.parent_lsn, fields.parent_timestamp)?,
        expires_seconds: seconds_until(fields.expires_at)?,
        // The holder of a key for own branches must not get the passwords of the parent. And Neon's
        // clients tell their users that the child of a protected branch has its own.
        new_passwords: scope.rights.own_branches.is_some() || parent.protected,
        schema_only: match fields.init_source.as_deref() {
            None | Some("parent-data") => false,
            Some("schema-only" | "parent-schema") => true,
            Some(other) => return Err(unsupported(&format!("init_source '{other}'"))),
        },
        extras,
        ..NewBranch::default()
    })
}

pub async fn change(
    scope: InProject,
    Json(ChangeRequest { branch: fields }): Json<ChangeRequest>,
) -> Answer {
    let mut branch = scope.branch()?;
    let state = &scope.state;
    scope.warnings.add_unread(&fields.unread);
    let expiry = fields.expires_at.map(seconds_until).transpose()?;
    let protection = fields.protected.filter(|protected| *protected != branch.protected);
    if protection.is_some() {
        scope.require_project()?;
    }
    if expiry.flatten().is_some() {
        scope.catalog.check_dispensable(&branch)?;
    }

    if let Some(name) = fields.name.filter(|name| name != branch.short_name()) {
        branch = restore::rename(state, &branch.name, &name).await?.branch;
    }
    if let Some(protected) = protection {
        branch = branches::set_protection(state, &branch.name, Protection { protected }).await?;
    }
    if let Some(seconds) = expiry {
        branch = set_ttl(&scope, &branch, seconds).await?;
    }
    Ok(Json(json!({ "branch": objects::branch(&scope, &branch), "operations": [] })))
}

async fn set_ttl(
    scope: &InProject,
    branch: &Branch,
    seconds: Option<u64>,
) -> Result<Branch, ApiError> {
    let branch = branches::set_expiry(&scope.state, &branch.name, Expiry { seconds }).await?;
    scope.state.catalog.update_branch(branch.timeline_id, |own| own.ttl_seconds = seconds).await?;
    Ok(Branch { ttl_seconds: seconds, ..branch })
}

pub async fn delete(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    scope.catalog.check_dispensable(&branch)?;
    if has_children(&scope, &branch) {
        let message = "this branch has children: delete them first";
        return Err(ApiError::conflict(ErrorCode::BranchHasChildren, message));
    }

    let described = objects::branch(&scope, &branch);
    branches::delete(&scope.state, &branch.name, true).await?;
    let operation = done(&scope.refreshed().await?, Action::DeleteTimeline, &branch);
    Ok(Json(json!({ "branch": described, "operations": [operation] })))
}

pub async fn restore(scope: InProject, Json(request): Json<RestoreRequest>) -> Answer {
    let branch = scope.branch()?;
    let source = scope.branch_with(&request.source_branch_id)?;
    let at = moment(request.source_lsn, request.source_timestamp)?;
    scope.warnings.add_unread(&request.unread);
    let keep_as = request.preserve_under_name;
    let is_own_past = source.branch_id == branch.branch_id;
    if is_own_past && at.is_none() {
        return Err(malformed("a restore from the branch itself needs an LSN or a timestamp"));
    }
    if keep_as.is_none() && (is_own_past || has_children(&scope, &branch)) {
        let why = if is_own_past { "is restored from itself" } else { "has children" };
        return Err(malformed(format!("preserve_under_name is needed, since the branch {why}")));
    }

    let passwords = roles::present_passwords(&scope.state, &branch.name, Some(&source)).await?;
    let restoring = restore::restore_from(
        &scope.state,
        &branch.name,
        &source,
        at.as_deref(),
        keep_as.as_deref(),
        passwords,
    );
    let mut restored = restoring.await?.branch;
    if keep_as.is_some() && has_children(&scope, &branch) {
        scope
            .warnings
            .add("its children now belong to the preserved branch, and are reset from that");
        let adopt = |catalog: &mut catalog::Catalog| {
            catalog.leave_children_with_kept_state(&branch);
            Ok(())
        };
        scope.state.catalog.update(adopt).await?;
    }
    if branch.parent_id == Some(source.branch_id)
        && at.is_none()
        && let seconds @ Some(_) = branch.expires_at.and(branch.ttl_seconds)
    {
        restored = set_ttl(&scope, &branch, seconds).await?;
    }
    let scope = scope.refreshed().await?;
    let mut described = objects::branch(&scope, &restored);
    // Clients find the preserved branch by this.
    if keep_as.is_some()
        && let Some(kept) = scope.catalog.branches.get(branch.timeline_id)
    {
        described["parent_id"] = ids::of_branch(&scope.catalog, kept.branch_id).into();
    }
    let operation = done(&scope, Action::CreateBranch, &restored);
    Ok(Json(json!({ "branch": described, "operations": [operation] })))
}

pub async fn set_as_default(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    if branch.expires_at.is_some() {
        return Err(malformed("a branch that expires cannot be the default"));
    }
    let set = |catalog: &mut catalog::Catalog| {
        let number = Some(branch.branch_id.0);
        Ok(catalog.change_clients(&scope.project, |clients| clients.default_branch = number)?)
    };
    scope.state.catalog.update(set).await?;
    let scope = scope.refreshed().await?;
    Ok(Json(json!({ "branch": objects::branch(&scope, &branch), "operations": [] })))
}
