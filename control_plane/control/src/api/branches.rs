//! Routes that make, change and delete branches.

use axum::Extension;
use axum::extract::State;
use catalog::branch::Branch;
use serde::Deserialize;
use utoipa::IntoParams;
use wire::http::{ErrorBody, Json, Query};

use super::permissions::Rights;
use super::scope::{BranchName, InProject, Page, shown};
use super::{Answer, Shared, to_the_end};
use crate::branches::restore::{self, Rename, Reset, Restore, Switched};
use crate::branches::retention_settings::Period;
use crate::branches::{self, Created, Deleted, Expiry, NewBranch, Protection, history};
use crate::endpoints::Login;
use crate::postgres::{kept_rows, roles};

/// How a branch is made. Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
pub struct CreateQuery {
    /// Answer only when its storage exists. Otherwise that may follow a moment later, and the first
    /// request that needs it waits for it.
    #[serde(default)]
    wait: bool,
}

/// How a branch is deleted.
#[derive(Deserialize, IntoParams)]
pub struct DeleteQuery {
    /// Delete the branch even if it has children. They stay, and keep what they need of its data.
    /// Without this, deleting such a branch is refused.
    #[serde(default)]
    keep_children: bool,
}

fn switched(switched: Switched) -> Json<Switched> {
    Json(Switched { branch: shown(switched.branch), ..switched })
}

/// All branches of the project.
#[utoipa::path(
    get,
    path = "/v1/branches",
    params(Page),
    responses((status = 200, body = Vec<Branch>))
)]
pub async fn list_branches(
    InProject(project): InProject,
    State(state): Shared,
    Query(page): Query<Page>,
) -> Answer<Vec<Branch>> {
    let catalog = state.catalog.get().await?;
    Ok(Json(page.of_branches(&catalog, &project).into_iter().cloned().map(shown).collect()))
}

/// Makes a branch; no data is copied.
#[utoipa::path(
    post,
    path = "/v1/branches",
    params(CreateQuery),
    request_body = NewBranch,
    responses(
        (status = 200, body = Created),
        (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn create_branch(
    InProject(project): InProject,
    State(state): Shared,
    Query(CreateQuery { wait }): Query<CreateQuery>,
    rights: Option<Extension<Rights>>,
    Json(mut new): Json<NewBranch>,
) -> Answer<Created> {
    // The holder of such a key must not get the passwords of the parent.
    new.extras.created_by = rights.and_then(|Extension(rights)| rights.own_branches);
    new.new_passwords |= new.extras.created_by.is_some();
    kept_rows::check(&state, &project, &new).await?;
    let created =
        to_the_end(async move { branches::create(&state, &project, &new, wait).await }).await?;
    Ok(Json(Created { branch: shown(created.branch), ..created }))
}

/// Deletes a branch and its data.
#[utoipa::path(
    delete,
    path = "/v1/branches/{name}",
    params(("name" = String, Path), DeleteQuery),
    responses(
        (status = 200, body = Deleted),
        (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)
    )
)]
pub async fn delete_branch(
    BranchName(name): BranchName,
    State(state): Shared,
    Query(query): Query<DeleteQuery>,
) -> Answer<Deleted> {
    to_the_end(async move { branches::delete(&state, &name, query.keep_children).await })
        .await
        .map(Json)
}

/// One branch.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}",
    params(("name" = String, Path)),
    responses((status = 200, body = Branch))
)]
pub async fn get_branch(BranchName(name): BranchName, State(state): Shared) -> Answer<Branch> {
    Ok(Json(shown(state.catalog.get().await?.live_branch(&name)?.clone())))
}

/// Puts a branch back to a moment. It keeps its name and ports; endpoints that ran are running
/// again when this answers.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/restore",
    params(("name" = String, Path)),
    request_body = Restore,
    responses(
        (status = 200, body = Switched),
        (status = 409, body = ErrorBody),
        (status = 410, body = ErrorBody)
    )
)]
pub async fn restore_branch(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(body): Json<Restore>,
) -> Answer<Switched> {
    let switching = async move {
        let catalog = state.catalog.get().await?;
        let (source, _) = history::resolve(&catalog, &name, Some(&body.at))?;
        let snapshot = catalog.branches.named(&source).filter(|own| own.is_snapshot());
        let passwords = roles::present_passwords(&state, &name, snapshot).await?;
        restore::restore(&state, &name, &body, passwords).await
    };
    to_the_end(switching).await.map(switched)
}

/// Resets a branch to its parent's current state, in the same way as a restore.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/reset",
    params(("name" = String, Path)),
    request_body = Reset,
    responses((status = 200, body = Switched), (status = 409, body = ErrorBody))
)]
pub async fn reset_branch(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(body): Json<Reset>,
) -> Answer<Switched> {
    let switching = async move {
        let passwords = roles::present_passwords(&state, &name, None).await?;
        restore::reset(&state, &name, &body, passwords).await
    };
    to_the_end(switching).await.map(switched)
}

/// Gives a branch another name. Endpoints that run are restarted on the same ports.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/rename",
    params(("name" = String, Path)),
    request_body = Rename,
    responses((status = 200, body = Switched), (status = 409, body = ErrorBody))
)]
pub async fn rename_branch(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(new): Json<Rename>,
) -> Answer<Switched> {
    to_the_end(async move { restore::rename(&state, &name, &new.name).await }).await.map(switched)
}

/// Sets when a branch is deleted automatically.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/expiry",
    params(("name" = String, Path)),
    request_body = Expiry,
    responses((status = 200, body = Branch), (status = 409, body = ErrorBody))
)]
pub async fn set_expiry(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(expiry): Json<Expiry>,
) -> Answer<Branch> {
    to_the_end(async move { branches::set_expiry(&state, &name, expiry).await })
        .await
        .map(shown)
        .map(Json)
}

/// Renews the lease of an ephemeral branch. From the first call on, the branch is deleted unless
/// the next call comes in time.
#[utoipa::path(
    post,
    path = "/v1/branches/{name}/renew",
    params(("name" = String, Path)),
    request_body = Period,
    responses((status = 200, body = Branch), (status = 409, body = ErrorBody))
)]
pub async fn renew_branch(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(lease): Json<Period>,
) -> Answer<Branch> {
    to_the_end(async move { branches::renew(&state, &name, lease.seconds).await })
        .await
        .map(shown)
        .map(Json)
}

/// Protects a branch against the loss of its data, or lifts that. A protected branch does not
/// expire.
#[utoipa::path(
    put,
    path = "/v1/branches/{name}/protection",
    params(("name" = String, Path)),
    request_body = Protection,
    responses((status = 200, body = Branch), (status = 409, body = ErrorBody))
)]
pub async fn set_protection(
    BranchName(name): BranchName,
    State(state): Shared,
    Json(protection): Json<Protection>,
) -> Answer<Branch> {
    let set = async move { branches::set_protection(&state, &name, protection).await };
    to_the_end(set).await.map(shown).map(Json)
}

/// The owner of a branch, and the password that Varve has generated for it.
#[utoipa::path(
    get,
    path = "/v1/branches/{name}/login",
    params(("name" = String, Path)),
    responses((status = 200, body = Login))
)]
pub async fn branch_login(BranchName(name): BranchName, State(state): Shared) -> Answer<Login> {
    let catalog = state.catalog.get().await?;
    Ok(Json(roles::owner(&state, &catalog, catalog.live_branch(&name)?).await))
}
