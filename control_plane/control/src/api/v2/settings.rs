//! The settings and sizes of projects and endpoints in requests.

use std::collections::BTreeMap;

use catalog::DEFAULT_PROJECT;
use catalog::endpoint_options::Size;
use catalog::project::Limits;
use serde::Deserialize;
use serde_json::Value;
use wire::http::ApiError;

use super::errors::{malformed, unsupported};
use super::scope::{Account, InProject};
use super::warnings::{Unread, Warnings};
use crate::endpoints::clients::ClientRules;
use crate::endpoints::config::{self, SetConfig};
use crate::endpoints::options;
use crate::endpoints::sleep::check_seconds;

/// Postgres's settings, by their names.
pub type PgSettings = BTreeMap<String, String>;

/// A project's `settings`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ProjectSettings {
    quota: BTreeMap<String, u64>,
    allowed_ips: Option<AllowedIps>,
    /// It cannot be switched off again, as in Neon.
    pub enable_logical_replication: Option<bool>,
    preload_libraries: Option<Libraries>,
    block_public_connections: bool,
    block_vpc_connections: bool,
    hipaa: bool,
    audit_log_level: Option<String>,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AllowedIps {
    ips: Option<Vec<String>>,
    protected_branches_only: bool,
    #[serde(flatten)]
    unread: Unread,
}

#[derive(Deserialize)]
struct Libraries {
    enabled_libraries: Option<Vec<String>>,
    #[serde(flatten)]
    unread: Unread,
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
    /// Only a project's defaults have these.
    #[serde(flatten)]
    pub units: ComputeUnits,
    #[serde(flatten)]
    unread: Unread,
}

/// The memory of one compute unit, which also has one core.
pub const UNIT_BYTES: f64 = (4_u64 << 30) as f64;

/// The range within which Neon scales an endpoint. Earlier versions took any value.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ComputeUnits {
    autoscaling_limit_min_cu: Value,
    autoscaling_limit_max_cu: Value,
}

impl ComputeUnits {
    /// Whether neither is given.
    pub fn is_empty(&self) -> bool {
        self.autoscaling_limit_min_cu.is_null() && self.autoscaling_limit_max_cu.is_null()
    }

    /// Whether they ask for these `units`.
    pub fn are(&self, units: Option<f64>) -> bool {
        units.is_some() && self.autoscaling_limit_max_cu.as_f64() == units
    }

    /// The size that these ask for, as far as `project` allows it. A project that is being made is
    /// `None`, and does as the first one.
    pub fn size(&self, account: &Account, project: Option<&str>) -> Size {
        let Account { catalog, warnings, .. } = account;
        let [least, most] =
            [&self.autoscaling_limit_min_cu, &self.autoscaling_limit_max_cu].map(Value::as_f64);
        if self.is_empty() {
            return Size::default();
        }
        if !catalog.clients_of(project.unwrap_or(DEFAULT_PROJECT)).uses_compute_units {
            warnings
                .add("compute units have no effect without 'varve project set --compute-units'");
            return Size::default();
        }
        if most.is_some_and(|most| most < least.unwrap_or(0.0).max(0.25)) {
            warnings
                .add("autoscaling_limit_max_cu is below the minimum or 0.25, and has no effect");
            return Size::default();
        }
        if most.is_none() || (least.is_some() && least != most) {
            warnings.add("nothing scales: the size is the number in autoscaling_limit_max_cu");
        }
        let Some(units) = most.map(|units| units.min(1000.0)) else {
            return Size::default();
        };

        let wanted = Size {
            memory_bytes: Some((units * UNIT_BYTES) as u64),
            cpu_millicores: Some((units * 1e3) as u64),
        };
        let of_nodes =
            Size { memory_bytes: options::memory_max(&account.state), cpu_millicores: None };
        let ceiling = project.map(|name| catalog.system(name).limits.ceiling()).unwrap_or_default();
        let size = wanted.within(ceiling).within(of_nodes);
        if size != wanted {
            warnings.add(format!(
                "the project's limits or the nodes allow less than {units} compute units"
            ));
        }
        size
    }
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

fn libraries(given: Option<&Libraries>, warnings: &Warnings) -> Option<(String, String)> {
    warnings.add_unread(&given?.unread);
    Some(("shared_preload_libraries".into(), given?.enabled_libraries.as_ref()?.join(",")))
}

impl EndpointSettings {
    /// What Postgres is to get.
    pub fn for_postgres(&self, warnings: &Warnings) -> Result<PgSettings, ApiError> {
        warnings.add_unread(&self.unread);
        if !self.pgbouncer_settings.is_empty() {
            return Err(unsupported("settings for PgBouncer"));
        }
        let mut settings = self.pg_settings.clone();
        settings.extend(libraries(self.preload_libraries.as_ref(), warnings));
        Ok(settings)
    }
}

impl ProjectSettings {
    /// The change of the project's limits, of its rules for clients, and of Postgres's settings.
    pub fn translate(
        &self,
        defaults: &EndpointSettings,
        warnings: &Warnings,
    ) -> Result<(Limits, ClientRules, PgSettings), ApiError> {
        warnings.add_unread(&self.unread);
        self.allowed_ips.iter().for_each(|own| warnings.add_unread(&own.unread));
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

        let mut settings = defaults.for_postgres(warnings)?;
        settings.extend(libraries(self.preload_libraries.as_ref(), warnings));
        // A lower level would lose the slots.
        if self.enable_logical_replication == Some(true) {
            settings.insert("wal_level".into(), "logical".into());
        }
        Ok((limits, clients, settings))
    }
}

/// Sets Postgres's settings for the project. Endpoints take them at their next start.
pub async fn apply(scope: &InProject, settings: PgSettings) -> Result<(), ApiError> {
    for (name, value) in settings {
        let change = SetConfig { name, value: Some(value), ..SetConfig::default() };
        config::set(&scope.state, &scope.project, &change).await?;
    }
    Ok(())
}
