//! Reads and changes what the catalog says about [clients](crate::clients). No IO.

use std::time::Duration;

use crate::branch::Branch;
use crate::clients::{ApiKey, Clients};
use crate::endpoint_options::Size;
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError};

impl Catalog {
    /// What holds for the clients of a project.
    pub fn clients_of(&self, project: &str) -> &Clients {
        self.projects.get(project).map_or(&self.service.first_project, |own| &own.clients)
    }

    /// Changes that.
    pub fn change_clients<T>(
        &mut self,
        project: &str,
        change: impl FnOnce(&mut Clients) -> T,
    ) -> Result<T, CatalogError> {
        if project == crate::DEFAULT_PROJECT {
            return Ok(change(&mut self.service.first_project));
        }
        let mut project = self.live_project(project)?.clone();
        let outcome = change(&mut project.clients);
        self.projects.put(project);
        Ok(outcome)
    }

    /// After how long without work an endpoint sleeps, if it ever does. A view of the past ends
    /// with its compute, and a standby is of use only while it runs.
    pub fn sleep_period(&self, branch: &Branch, kind: EndpointKind) -> Option<Duration> {
        let has_source =
            || self.import_of(branch.project()).is_some_and(|own| own.source.is_some());
        let stays = match kind.is_replica() {
            true => branch.is_standby(kind),
            false => branch.is_followed && has_source(),
        };
        if branch.ephemeral || stays {
            return None;
        }
        let of_project = self.clients_of(branch.project()).sleep_after_seconds;
        let seconds = branch.own_sleep_seconds(kind).or(of_project);
        seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// What an endpoint may use from its next start on.
    pub fn size_of(&self, branch: &Branch, kind: EndpointKind) -> Size {
        let ceiling = self.system_of(branch).limits.ceiling();
        branch.options(kind).size.or(branch.size).or(ceiling).within(ceiling)
    }

    /// Whether the owner of a project is a superuser.
    pub fn has_superuser(&self, project: &str) -> bool {
        self.projects.get(project).is_none_or(|project| project.origin.owner_is_superuser)
    }

    /// The API keys of a project, or those of the whole cluster.
    pub fn keys_of(&self, project: Option<&str>) -> &[ApiKey] {
        project.map_or(&self.service.keys, |name| &self.clients_of(name).keys)
    }

    /// The key with this secret. It is for the project that the secret names, or for the cluster.
    pub fn key_with(&self, secret: &str) -> Option<&ApiKey> {
        let project = ApiKey::project_in(secret);
        let hash = ApiKey::hash_of(secret);
        self.keys_of(project).iter().find(|key| key.hash == hash)
    }
}
