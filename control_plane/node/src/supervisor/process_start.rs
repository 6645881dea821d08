//! Starts one safekeeper, pageserver or compute: writes its token and its configuration, and waits
//! until it has registered.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use catalog::roles::Role;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::process::Child;
use tokio::time::{Instant, sleep};
use types::TimelineId;
use wire::auth::Scope;

use crate::directory::cluster::HISTORY_KEY;
use crate::directory::cluster::{CONFIG_FILE, Cluster};
use crate::directory::private_files::{make_private_dir, write_private};
use crate::directory::settings::SETTINGS_FILE;
use crate::processes::background::{spawn_role, start_failure};
use crate::shared::state::SharedState;
use crate::supervisor::tokens;

/// Longest that a new process may take to appear in the cluster's directory. Many start at once on
/// a small machine.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes the directory of the process `id` if needed, and puts a new token for it there. Returns
/// the token's file.
pub fn write_token(
    cluster: &Cluster,
    id: &str,
    scope: Scope,
    timeline: Option<TimelineId>,
) -> anyhow::Result<PathBuf> {
    let dir = cluster.process_dir(id);
    make_private_dir(&dir, None)?;
    let _changing = tokens::lock(cluster)?;
    let file = dir.join(tokens::TOKEN_FILE);
    write_private(&file, &cluster.role_token(id, scope, timeline)?)?;
    Ok(file)
}

/// Returns `config`, overridden by the keys that `cluster.toml` has for this role. If the result is
/// invalid, the error names that file, because it is the one that people edit.
pub fn with_own_keys<C: DeserializeOwned>(
    cluster: &Cluster,
    role: Role,
    mut config: toml::Table,
) -> anyhow::Result<toml::Table> {
    let mut own_keys = cluster.current_settings()?.configuration.of(role);
    // The roster decides that one.
    own_keys.remove(HISTORY_KEY);
    // Some limits follow the budget, and stay so unless they are set themselves.
    if let (Some(toml::Value::Table(limits)), Some(toml::Value::Table(own))) =
        (config.get("limits"), own_keys.get_mut("limits"))
    {
        *own = limits.clone().into_iter().chain(std::mem::take(own)).collect();
    }
    config.extend(own_keys);
    let read: Result<C, toml::de::Error> = config.clone().try_into();
    read.with_context(|| {
        format!(
            "[configuration.{}] in {} cannot be used",
            role.name(),
            cluster.dir.join(SETTINGS_FILE).display()
        )
    })?;
    Ok(config)
}

/// Whether the process `id`, which has been started before, could start with what `cluster.toml`
/// says now.
pub fn check_configuration<C: DeserializeOwned>(
    cluster: &Cluster,
    role: Role,
    id: &str,
) -> anyhow::Result<()> {
    cluster.check_edits()?;
    let Some(mut last) = last_configuration(cluster, id)? else { return Ok(()) };
    // An earlier version may have written this key.
    last.remove("schema_only");
    with_own_keys::<C>(cluster, role, last).map(drop)
}

/// The configuration with which the process `id` was last started, if it ever was.
pub fn last_configuration(cluster: &Cluster, id: &str) -> anyhow::Result<Option<toml::Table>> {
    Ok(std::fs::read_to_string(cluster.process_dir(id).join(CONFIG_FILE))
        .ok()
        .map(|text| text.parse())
        .transpose()?)
}

/// Starts the process `id` with `config`, overridden by the keys that `cluster.toml` has for this
/// role. Returns when the process has registered.
pub async fn start<C: Serialize + DeserializeOwned>(
    state: &SharedState,
    role: Role,
    id: &str,
    config: &C,
) -> anyhow::Result<()> {
    let table = with_own_keys::<C>(&state.cluster, role, toml::Table::try_from(config)?)?;
    start_as_given(state, role, id, &table).await
}

/// As [`start`], with a configuration that has the keys of `cluster.toml` already.
pub async fn start_as_given(
    state: &SharedState,
    role: Role,
    id: &str,
    config: &impl Serialize,
) -> anyhow::Result<()> {
    let cluster = &state.cluster;
    let config_file = cluster.process_dir(id).join(CONFIG_FILE);
    write_private(&config_file, &toml::to_string(&toml::Table::try_from(config)?)?)?;

    let config_file = config_file.display().to_string();
    let cluster_dir = cluster.dir.display().to_string();
    let child = spawn_role(
        role,
        &["--config", &config_file, "--cluster", &cluster_dir, "--id", id],
        &cluster.process_log(id),
    )?;

    await_registration(state, id, child).await
}

async fn await_registration(state: &SharedState, id: &str, mut child: Child) -> anyhow::Result<()> {
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    while !state.processes.has_registered(id, child.id()) {
        let ended = child.try_wait()?;
        if ended.is_some() || Instant::now() > deadline {
            let reason =
                ended.map_or_else(|| "it does nothing".to_owned(), |status| status.to_string());
            bail!(
                "{id} does not start ({reason}):\n{}",
                start_failure(&state.cluster.process_log(id))
            );
        }

        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
