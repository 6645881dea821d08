//! Finds the project of a request, and the branch that it names there.
//!
//! Routes below `/v1` mean the first project, and the same routes below `/v1/projects/{project}`
//! any project. Handlers get full names, which cannot lead into another project (hazard H-V12).

use std::collections::BTreeMap;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::{Catalog, CatalogError, DEFAULT_PROJECT, branch_name};
use serde::Deserialize;
use utoipa::IntoParams;
use wire::http::{Admin, ApiError, ErrorCode, Path};

use super::AppState;
use super::permissions::Rights;
use crate::endpoints::options::kind_of;

/// Where the routes of any project begin.
pub const PROJECT_PREFIX: &str = "/v1/projects/{project}";

/// Extractor: the project in which an administrator's request works. It is not deleted.
pub struct InProject(pub String);

/// Extractor: the same, and the full name of the branch in the request's path.
pub struct BranchName(pub String);

async fn variables(parts: &mut Parts) -> Result<BTreeMap<String, String>, ApiError> {
    Ok(Path::from_request_parts(parts, &()).await?.0)
}

impl FromRequestParts<AppState> for InProject {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        Admin::from_request_parts(parts, app).await?;
        let project = variables(parts).await?.remove("project");
        let Some(project) = project.filter(|project| project != DEFAULT_PROJECT) else {
            return Ok(InProject(DEFAULT_PROJECT.into()));
        };

        let store = &app.shared.catalog;
        if let Err(CatalogError::NoProject(_)) = store.get().await?.check_project(&project) {
            // Another node may have made it a moment ago.
            store.catch_up().await?;
        }
        store.get().await?.check_project(&project)?;
        Ok(InProject(project))
    }
}

impl FromRequestParts<AppState> for BranchName {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let InProject(project) = InProject::from_request_parts(parts, app).await?;
        let mut variables = variables(parts).await?;
        let name = variables.remove("name").or_else(|| variables.remove("branch"));
        let name = branch_name::full(&project, &name.unwrap_or_default());
        if branch_name::short(&name).starts_with(branch_name::SNAPSHOT_SIGN) {
            app.shared.catalog.get().await?.live_branch(&name)?.check_not_snapshot()?;
        }
        Ok(BranchName(name))
    }
}

/// Extractor: the branch in the request's path, and the role, database or commit that follows it.
pub struct InBranch(pub Branch, pub String);

impl FromRequestParts<AppState> for InBranch {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let BranchName(name) = BranchName::from_request_parts(parts, app).await?;
        let mut variables = variables(parts).await?;
        let object = ["role", "database", "commit"].iter().find_map(|name| variables.remove(*name));
        let branch = app.shared.catalog.get().await?.live_branch(&name)?.clone();
        Ok(InBranch(branch, object.unwrap_or_default()))
    }
}

/// Extractor: what the caller may do, for a route whose body decides which key it needs.
impl FromRequestParts<AppState> for Rights {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        Admin::from_request_parts(parts, app).await?;
        Ok(parts.extensions.get::<Rights>().cloned().unwrap_or_default())
    }
}

/// One of a branch's endpoints; the one that writes if nothing is given.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct EndpointQuery {
    /// A read replica instead of the one that writes.
    #[serde(default)]
    replica: bool,
    /// The number of that replica; 1 if absent.
    number: Option<u8>,
    /// The first read replica, as a standby. From a start with this flag until a stop with it, a
    /// new primary starts where the replica runs, and takes over its pages.
    #[serde(default)]
    pub standby: bool,
}

impl EndpointQuery {
    /// The endpoint that is meant.
    pub fn kind(&self) -> Result<EndpointKind, ApiError> {
        if self.standby && self.number > Some(1) {
            return Err(ApiError::bad_request(
                ErrorCode::RequestMalformed,
                "only the first replica can be a standby",
            ));
        }
        kind_of(self.replica || self.standby, self.number)
    }
}

/// A branch as answers have it: with its short name, and without secrets.
pub fn shown(branch: Branch) -> Branch {
    let name = branch.short_name().into();
    Branch {
        name,
        password: None,
        owner_verifier: None,
        endpoint_options: vec![],
        preparation: branch.preparation.shown(),
        // A field of a newer version may be a secret, too.
        unknown: Default::default(),
        ..branch
    }
}

/// Which part of a listing is wanted; all of it without parameters. Listings are sorted by name.
/// Unknown parameters are ignored, for compatibility.
#[derive(Deserialize, IntoParams)]
pub struct Page {
    /// Only names that begin with this.
    #[serde(default)]
    prefix: String,
    /// Only names after this one: give the last name of the page before.
    after: Option<String>,
    /// At most this many names. A page with fewer is the last.
    limit: Option<u32>,
}

impl Page {
    /// No name before this one is on the page.
    pub fn first(&self) -> &str {
        self.after.as_deref().unwrap_or_default().max(&self.prefix)
    }

    /// The page out of a project's branches.
    pub fn of_branches<'a>(&self, catalog: &'a Catalog, project: &str) -> Vec<&'a Branch> {
        let branches = catalog.branches.of_project(project, self.first());
        let branches = branches.filter(|branch| !branch.deleting && !branch.is_snapshot());
        self.of(branches, |branch| branch.short_name())
    }

    /// The page out of `items`, which are sorted by `name` and begin at [`Page::first`].
    pub fn of<T>(&self, items: impl Iterator<Item = T>, name: impl Fn(&T) -> &str) -> Vec<T> {
        let items = items.take_while(|item| name(item).starts_with(&self.prefix));
        let items = items.filter(|item| self.after.as_deref() != Some(name(item)));
        items.take(self.limit.map_or(usize::MAX, |limit| limit as usize)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_leave_out_no_name_and_repeat_none() {
        let names = ["a", "pr-1", "pr-2", "pr-3", "qa"];
        let page = |prefix: &str, after: Option<&str>, limit| {
            let page = Page { prefix: prefix.into(), after: after.map(Into::into), limit };
            page.of(names.into_iter().filter(|name| *name >= page.first()), |name| name)
        };

        assert_eq!(page("", None, None), names);
        assert_eq!(page("pr-", None, Some(2)), ["pr-1", "pr-2"]);
        assert_eq!(page("pr-", Some("pr-2"), Some(2)), ["pr-3"]);
        assert_eq!(page("", Some("pr-15"), Some(1)), ["pr-2"], "the last name was deleted");
    }
}
