//! What the holder of an API key may do, in both APIs (hazard H-V12). No IO.

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::Branch;
use catalog::project::DatabaseSystem;
use catalog::settings;
use wire::http::{ApiError, ErrorCode};

use crate::endpoints::config;

/// What a caller may do. The default is an administrator's rights.
#[derive(Clone, Default)]
pub struct Rights {
    /// The project of its key; `None` for the whole cluster.
    pub project: Option<String>,
    /// The name of its key, if that may change only the branches that were made with it.
    pub own_branches: Option<String>,
}

/// The weakest key that may do something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Any key of the cluster.
    AnyKey,
    /// Any key of the project.
    Member,
    /// The key that has made the branch.
    Creator,
    /// A key for the whole project.
    Project,
    /// A key for the cluster.
    Cluster,
    /// No key at all, but a token.
    Token,
}

/// What a request acts on.
#[derive(Clone, Copy, Default)]
pub struct Resource<'a> {
    /// Its project, if it has one.
    pub project: Option<&'a str>,
    /// If it is or belongs to a branch: the key with which that was made.
    pub created_by: Option<&'a str>,
}

impl Rights {
    /// Fails unless this is an administrator, who is needed for `what`.
    pub fn require_cluster(&self, what: &str) -> Result<(), ApiError> {
        self.authorize(Need::Cluster, Resource::default())
            .map_err(|error| ApiError { message: format!("{what}: {error}"), ..error })
    }

    /// Fails unless a key with these rights may give a setting of Postgres this `value` in a
    /// project.
    pub fn check_setting(
        &self,
        system: &DatabaseSystem,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), ApiError> {
        if !settings::is_for_owners(name) {
            return self.require_cluster(&format!(
                "{name} is misspelled, or is not among the settings that a project's key may change"
            ));
        }
        if config::exceeds_memory(name, value, system.limits.memory_bytes) {
            return self.require_cluster(&format!("{name} exceeds the project's limit on memory"));
        }
        // The script runs with the branch's settings, and may depend on them.
        if self.own_branches.is_some() && system.branch_script.is_some() {
            let message = "in a project with a branch script, settings need a key for the whole \
                           project";
            return Err(ApiError::new(StatusCode::FORBIDDEN, ErrorCode::Authentication, message));
        }
        Ok(())
    }

    /// Fails unless a key with these rights may read the schema of a branch of its project. Any key
    /// could make a branch with the same schema, unless the branch script changes that.
    pub fn check_schema(&self, catalog: &Catalog, branch: &Branch) -> Result<(), ApiError> {
        let has_script = catalog.system_of(branch).branch_script.is_some();
        self.authorize(
            if has_script { Need::Creator } else { Need::Member },
            Resource { project: Some(branch.project()), created_by: branch.created_by.as_deref() },
        )
    }

    /// Fails unless a key with these rights is what `need` asks for.
    pub fn authorize(&self, need: Need, resource: Resource<'_>) -> Result<(), ApiError> {
        let reason = match (need, self.project.as_deref(), self.own_branches.as_deref()) {
            (Need::Token, ..) => "only nodes use this route".into(),
            (Need::AnyKey, ..) | (_, None, _) => return Ok(()),
            (Need::Cluster, Some(own), _) => {
                format!("this needs a key for the cluster, and this one is for '{own}'")
            }
            (_, Some(own), _) if resource.project != Some(own) => {
                format!("this key is for the project '{own}'")
            }
            (Need::Project, _, Some(_)) => "this needs a key for the whole project".into(),
            (Need::Creator, _, Some(key)) if resource.created_by != Some(key) => {
                "this key may do that only with the branches that were made with it".into()
            }
            (Need::Member | Need::Creator | Need::Project, ..) => return Ok(()),
        };
        Err(ApiError::new(StatusCode::FORBIDDEN, ErrorCode::Authentication, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_key_may_do_what_the_next_one_may_and_more() {
        let shop = Some("shop");
        let ci = Some("ci");
        let keys = [(None, None), (shop, None), (shop, ci)].map(|(project, own_branches)| Rights {
            project: project.map(String::from),
            own_branches: own_branches.map(String::from),
        });
        for (need, project, created_by, allowed) in [
            (Need::AnyKey, None, None, 3),
            (Need::Member, shop, None, 3),
            (Need::Member, None, None, 1),
            (Need::Creator, shop, ci, 3),
            (Need::Creator, shop, Some("other"), 2),
            (Need::Creator, shop, None, 2),
            (Need::Creator, Some("blog"), ci, 1),
            (Need::Project, shop, ci, 2),
            (Need::Cluster, shop, ci, 1),
            (Need::Token, None, None, 0),
        ] {
            let resource = Resource { project, created_by };
            let outcomes = keys.each_ref().map(|key| key.authorize(need, resource).is_ok());
            assert_eq!(outcomes, [0, 1, 2].map(|rank| rank < allowed), "{need:?} {project:?}");
        }
    }
}
