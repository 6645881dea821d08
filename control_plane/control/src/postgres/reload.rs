//! Has endpoints that are awake take a change at once. The others get it at their next start, and
//! so do all if this is interrupted.

use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::settings::Settings;
use node::shared::state::SharedState;
use wire::compute::Reload;
use wire::http::ApiError;

use super::tasks::{self, is_awake};
use crate::endpoints;
use crate::endpoints::config::{self, SetConfig};

/// Restarts an endpoint if it is awake. A view of the past would end by that, and is left alone.
pub async fn restart(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
) -> Result<(), ApiError> {
    if is_awake(state, branch, kind) && !branch.ephemeral {
        endpoints::restart(state, &branch.name, kind).await.map_err(stored_anyway)?;
    }
    Ok(())
}

/// Restarts those of a project, one after the other.
pub async fn restart_all(state: &SharedState, project: &str) -> Result<(), ApiError> {
    let branches = Vec::from_iter(state.catalog.get().await?.live_branches_of(project).cloned());
    for branch in branches {
        for kind in branch.endpoints() {
            restart(state, &branch, kind).await?;
        }
    }
    Ok(())
}

/// Gives an endpoint these `settings` if it is awake. Returns those that need a restart.
pub async fn reload(
    state: &SharedState,
    branch: &Branch,
    kind: EndpointKind,
    settings: Settings,
) -> Result<Vec<String>, ApiError> {
    if settings.is_empty() || !is_awake(state, branch, kind) {
        return Ok(vec![]);
    }
    tasks::run_on(state, branch, kind, &Reload { settings }).await.map_err(stored_anyway)
}

/// Applies a stored `change`, and returns the branches of which an endpoint had to be restarted.
/// The endpoints with the ids in `must_restart` are restarted even if a reload would do.
pub async fn apply(
    state: &SharedState,
    project: &str,
    change: &SetConfig,
    must_restart: &[String],
) -> Result<Vec<String>, ApiError> {
    let catalog = state.catalog.get().await?;
    let name = config::normalize(&change.name);
    let mut restarted = Vec::new();
    for (branch, kind) in Vec::from_iter(config::concerned(&catalog, project, change)) {
        let mut settings = catalog.settings_for(branch, kind, Settings::new());
        // After a reload that cannot use the certificate, Postgres shows `ssl` as on and has no
        // TLS. A start reports that.
        let begins_tls = name == "ssl" && has_tls(&settings);
        settings.retain(|own, _| *own == name);
        // Only a start finds the value of a setting that the catalog does not have.
        let needs_start = settings.is_empty()
            || begins_tls
            || must_restart.contains(&kind.process_id(&branch.name));
        if is_awake(state, branch, kind)
            && (needs_start || !reload(state, branch, kind, settings).await?.is_empty())
        {
            restart(state, branch, kind).await?;
            restarted.push(branch.short_name().to_owned());
        }
    }
    restarted.dedup();
    Ok(restarted)
}

/// Whether these settings turn TLS on, with any of Postgres's words for that.
fn has_tls(settings: &Settings) -> bool {
    let ssl = settings.get("ssl").map(|value| value.to_lowercase()).unwrap_or_default();
    ["on", "t", "y", "1"].iter().any(|word| ssl.starts_with(word))
}

fn stored_anyway(error: ApiError) -> ApiError {
    ApiError { message: format!("the change is stored, but not in effect yet: {error}"), ..error }
}
