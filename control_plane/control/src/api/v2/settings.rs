//! The settings of projects and endpoints in requests. Sizes in compute units are ignored, since
//! Varve has limits for each project in their place.

use std::collections::BTreeMap;

use catalog::project::Limits;
use serde::Deserialize;
use serde_json::Value;
use wire::http::ApiError;

use super::errors::{malformed, unsupported};
use super::scope::InProject;
use crate::endpoints::clients::ClientRules;
use crate::endpoints::config::{self, SetConfig};
use crate::endpoints::sleep::check_seconds;

/// Postgres's settings, by their names.
pub type PgSettings = BTreeMap<String, String>;

/// A project's `settings`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ProjectSettings {
    quota: BTreeMap<String, u64>,
    allowed_ips: Option<AllowedIps>,
    enable_logical_replication: Option<bool>,
    preload_libraries: Option<Libraries>,
    block_public_connections: bool,
    block_vpc_connections: bool,
    hipaa: bool,
    audit_log_level: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AllowedIps {
    ips: Option<Vec<String>>,
    protected_branches_only: bool,
}

#[derive(Deserialize)]
struct Libraries {
    enabled_libraries: Option<Vec<String>>,
}

/// An endpoint's `settings`, or a project's `default_endpoint_settings`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct EndpointSettings {
    pg_settings: PgSettings,
    pgbouncer_settings: BTreeMap<String, Value>,
    preload_libraries: Option<Libraries>,
    /// See [`sleep_seconds`].
    pub suspend_timeout_seconds: Option<i64>,
}

/// A time without work as the catalog has it. The API says -1 for never, and 0 for the default.
pub fn sleep_seconds(given: i64) -> Result<Option<u64>, ApiError> {
    let seconds = match given {
        ..-1 => return Err(malformed("suspend_timeout_seconds is -1 at least")),
        -1 => Some(0),
        0 => None,
        _ => Some(given as u64),
    };
    check_seconds(seconds).map(|()| seconds)
}

fn libraries(given: Option<&Libraries>) -> Option<(String, String)> {
    Some(("shared_preload_libraries".into(), given?.enabled_libraries.as_ref()?.join(",")))
}

impl EndpointSettings {
    /// What Postgres is to get.
    pub fn for_postgres(&self) -> Result<PgSettings, ApiError> {
        if !self.pgbouncer_settings.is_empty() {
            return Err(unsupported("settings for PgBouncer"));
        }
        let mut settings = self.pg_settings.clone();
        settings.extend(libraries(self.preload_libraries.as_ref()));
        Ok(settings)
    }
}

impl ProjectSettings {
    /// The change of the project's limits, of its rules for clients, and of Postgres's settings.
    pub fn translate(
        &self,
        defaults: &EndpointSettings,
    ) -> Result<(Limits, ClientRules, PgSettings), ApiError> {
        let has_quota = |(name, value): (&String, &u64)| *value > 0 && name != "logical_size_bytes";
        let is_partial = self.allowed_ips.as_ref().is_some_and(|own| own.protected_branches_only);
        for (is_wanted, what) in [
            (self.quota.iter().any(has_quota), "quota but logical_size_bytes"),
            (is_partial, "list of addresses for protected branches only"),
            (self.block_public_connections || self.block_vpc_connections, "private networks"),
            (self.hipaa || self.audit_log_level.is_some(), "audit levels: preload pgaudit"),
        ] {
            if is_wanted {
                return Err(unsupported(what));
            }
        }

        let limits = Limits {
            size_bytes: self.quota.get("logical_size_bytes").copied(),
            ..Limits::default()
        };
        let usual = planner::host::sleep::PERIOD_DEFAULT.as_secs();
        let sleep = defaults.suspend_timeout_seconds.map(sleep_seconds).transpose()?;
        let clients = ClientRules {
            allowed_addresses: self.allowed_ips.as_ref().and_then(|allowed| allowed.ips.clone()),
            require_tls: None,
            sleep_after_seconds: sleep.map(|seconds| seconds.unwrap_or(usual)),
        };

        let mut settings = defaults.for_postgres()?;
        settings.extend(libraries(self.preload_libraries.as_ref()));
        // A lower level would lose the slots.
        if self.enable_logical_replication == Some(true) {
            settings.insert("wal_level".into(), "logical".into());
        }
        Ok((limits, clients, settings))
    }
}

/// Sets Postgres's settings for the project, or for one `branch`. Endpoints take them at their next
/// start.
pub async fn apply(
    scope: &InProject,
    branch: Option<&str>,
    settings: PgSettings,
) -> Result<(), ApiError> {
    for (name, value) in settings {
        scope.require_cluster()?;
        let change = SetConfig { name, value: Some(value), branch: branch.map(String::from) };
        config::set(&scope.state, &scope.project, &change).await?;
    }
    Ok(())
}
