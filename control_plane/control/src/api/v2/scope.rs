//! Finds what a request's ids mean (hazard H-V12).
//!
//! Handlers get to the cluster only through these extractors, and ids are found only within the
//! project of the request's path. The caller's right to that path has been checked already.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use catalog::branch::{Branch, BranchId};
use catalog::roles::EndpointKind;
use catalog::{Catalog, CatalogError};
use node::shared::state::SharedState;
use wire::http::{ApiError, ErrorCode, Path};

use super::ids;
use super::warnings::Warnings;
use crate::api::AppState;
use crate::api::access::{called_host, unknown_key};
use crate::api::permissions::{Need, Resource, Rights};

/// Extractor: any caller.
pub struct Account {
    /// The cluster.
    pub state: Arc<SharedState>,
    /// Its catalog as the request has found it.
    pub catalog: Arc<Catalog>,
    /// What the caller may do.
    pub rights: Rights,
    /// The name by which it knows this node.
    pub called: Option<String>,
    /// What the answer is to say about fields without effect.
    pub warnings: Warnings,
    variables: BTreeMap<String, String>,
}

/// Extractor: a caller with a key for the project in the path, which is not deleted.
pub struct InProject {
    account: Account,
    /// The name of that project.
    pub project: String,
}

impl std::ops::Deref for InProject {
    type Target = Account;

    fn deref(&self) -> &Account {
        &self.account
    }
}

impl FromRequestParts<AppState> for Account {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Account, ApiError> {
        Ok(Account {
            rights: parts.extensions.get::<Rights>().cloned().ok_or_else(unknown_key)?,
            variables: Path::from_request_parts(parts, &()).await?.0,
            warnings: parts.extensions.get::<Warnings>().cloned().unwrap_or_default(),
            called: called_host(&parts.headers),
            catalog: app.shared.catalog.get().await?,
            state: app.shared.clone(),
        })
    }
}

impl FromRequestParts<AppState> for InProject {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<InProject, ApiError> {
        let account = Account::from_request_parts(parts, app).await?;
        let project = account.project_in_path()?;
        account.catalog.check_project(&project)?;
        Ok(InProject { account, project })
    }
}

impl Account {
    /// The value of the path's variable `{name}`.
    pub fn name(&self) -> &str {
        self.variable("name")
    }

    fn variable(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    /// Whether the caller may know of a project.
    pub fn sees(&self, project: &str) -> bool {
        self.rights.project.as_deref().is_none_or(|own| own == project)
    }

    /// The project in the path, also if it is deleted.
    pub fn project_in_path(&self) -> Result<String, ApiError> {
        let id = self.variable("project_id");
        let found = ids::project_with(&self.catalog, id).filter(|name| self.sees(name));
        found.ok_or_else(|| CatalogError::NoProject(id.into()).into())
    }

    /// Fails unless the caller is an administrator.
    pub fn require_cluster(&self) -> Result<(), ApiError> {
        self.rights.authorize(Need::Cluster, Resource::default())
    }

    /// The view of an administrator from within a project, with the newest catalog.
    pub async fn enter(self, project: String) -> Result<InProject, ApiError> {
        self.require_cluster()?;
        InProject { account: self, project }.refreshed().await
    }
}

impl InProject {
    /// The same with the newest catalog.
    pub async fn refreshed(mut self) -> Result<InProject, ApiError> {
        self.account.catalog = self.state.catalog.get().await?;
        Ok(self)
    }

    /// Fails for a key that has only its own branches.
    pub fn require_project(&self) -> Result<(), ApiError> {
        self.rights
            .authorize(Need::Project, Resource { project: Some(&self.project), created_by: None })
    }

    /// Fails unless the caller may change `branch`, and read its passwords.
    pub fn require_own(&self, branch: &Branch) -> Result<(), ApiError> {
        let created_by = branch.created_by.as_deref();
        self.rights.authorize(Need::Creator, Resource { project: Some(&self.project), created_by })
    }

    /// The project's branches, without views of the past.
    pub fn branches(&self) -> impl Iterator<Item = &Branch> {
        self.catalog.live_branches_of(&self.project).filter(|branch| !branch.ephemeral)
    }

    /// The branch with this id, for what any key of the project may do.
    pub fn branch_with(&self, id: &str) -> Result<Branch, ApiError> {
        ids::branch_with(&self.catalog, &self.project, id).cloned().ok_or_else(|| {
            ApiError::not_found(
                ErrorCode::BranchNotFound,
                format!("this project has no branch '{id}'"),
            )
        })
    }

    /// The branch in the path.
    pub fn branch(&self) -> Result<Branch, ApiError> {
        self.branch_with(self.variable("branch_id"))
    }

    /// The branch that is meant when none is named.
    pub fn default_branch(&self) -> Result<&Branch, ApiError> {
        let chosen = self.catalog.clients_of(&self.project).default_branch;
        let chosen = chosen.and_then(|number| self.catalog.branches.live(BranchId(number)));
        let branch = chosen.or_else(|| self.catalog.main_of(&self.project));
        branch.ok_or_else(|| CatalogError::ProjectPurged(self.project.clone()).into())
    }

    /// The parent of `branch`. If that was deleted, the nearest branch whose data it shares.
    pub fn parent<'a>(&'a self, branch: &'a Branch) -> Option<&'a Branch> {
        let tree = &self.catalog.branches;
        let others = tree.lineage(branch).filter(|other| other.branch_id != branch.branch_id);
        let sharing = others.filter_map(|other| tree.live(other.branch_id));
        let mut all = tree.live(branch.parent_id?).into_iter().chain(sharing);
        all.find(|other| !other.ephemeral && !other.is_snapshot())
    }

    /// The endpoint with this id, for what any key of the project may do.
    pub fn endpoint_with(&self, id: &str) -> Result<(Branch, EndpointKind), ApiError> {
        let found = self.catalog.endpoint_with(id).and_then(|(number, kind)| {
            let branch = self.branch_with(&ids::of_branch(&self.catalog, number)).ok()?;
            branch.has_endpoint(kind).then_some((branch, kind))
        });
        let message = || format!("this project has no endpoint '{id}'");
        found.ok_or_else(|| ApiError::not_found(ErrorCode::EndpointNotFound, message()))
    }

    /// The endpoint in the path.
    pub fn endpoint(&self) -> Result<(Branch, EndpointKind), ApiError> {
        self.endpoint_with(self.variable("endpoint_id"))
    }

    /// A branch as it is in this catalog, after a change of it.
    pub fn current(&self, seen: &Branch) -> Result<Branch, ApiError> {
        self.branch_with(&ids::of_branch(&self.catalog, seen.branch_id))
    }
}
