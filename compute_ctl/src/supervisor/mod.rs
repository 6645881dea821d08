//! The lifecycle of one compute, from its configuration to its end.
//!
//! Every failure is handled in the same way: the mount is cut off, Postgres is killed with
//! everything below it, and the process exits with the reason. A compute never retries by itself,
//! because one that lost its term would fight its successor for ever (hazard H-D26). A new compute
//! must be started with a new generation.
//!
//! # After a crash
//! The `notes` and the `seal` of a clean stop are the only local state that is read again, so a
//! crash is harmless at any point.

mod activity;
mod collations;
mod compute;
mod differences;
mod disk_guard;
pub mod dump_filter;
mod epilogue;
mod free_space;
pub mod http;
mod inherited;
mod leadership;
mod lease;
mod limits;
mod logins;
mod outcome;
mod owner_rights;
mod pooler;
mod primary;
mod replica;
mod report;
mod running;
mod scratch;
mod script;
mod slot_limit;
mod slow_stop;
mod start;
mod tasks;
mod unlogged;
mod working_set;

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use futures::future::LocalBoxFuture;
use tokio_util::sync::CancellationToken;
use wire::auth::Verifier;
use wire::compute::{State, login_checks_address};
use wire::listener::Listener;
use wire::task::spawn_blocking;

use self::compute::Compute;
use crate::endpoint::status::Board;
use crate::files::handover;
use crate::postgres::version::check_postgres;
use crate::postgres::{cgroup, program};
use crate::{Config, follower};

pub use outcome::{EXIT_FENCED, Fenced, exit_code};
pub use script::ANALYZE_ALL;

/// Runs one Postgres until `shutdown` is cancelled, the management API gets a request to stop, or
/// something fails.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn run(
    config: Config,
    shutdown: CancellationToken,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let verifier =
        Verifier::from_hex(&config.auth_public_key, config.tenant_id).context("auth_public_key")?;
    let verifier = verifier.with_keys_file(config.auth_keys_file.clone());
    let listener = Listener::bind(&config.listen_http, &config.sockets()).await?;
    let mut checks = None;
    if config.socket_dir.is_some() {
        let address = login_checks_address(listener.address());
        checks = Some(Listener::bind(&address, &config.sockets()).await?);
    }

    let board = Arc::new(Board::new(&config));
    let stop = shutdown.child_token();
    let (handovers, requests) = tokio::sync::mpsc::channel(1);
    let handovers = config.replica.then_some(handovers);
    let mut compute = Compute::new(config, board.clone(), stop.clone());

    let running = compute.running.clone();
    let outcome = tokio::select! {
        outcome = live(&mut compute, requests) => outcome,
        () = http::serve((listener, checks), board.clone(), verifier, stop, handovers, running) => {
            Err(anyhow!("the management API ended"))
        }
    };

    board.update(|status| status.state = State::Ended);
    let outcome = outcome.map_err(|error| limits::name_out_of_memory(&compute.config, error));
    let outcome = outcome.map_err(outcome::name_fencing);
    if !compute.config.replica {
        primary::note_early_crash(&compute, &outcome).await;
    }
    compute.end().await;
    if cgroup::is_wanted(&compute.config) {
        let local_dir = compute.config.local_dir.clone();
        let _ = spawn_blocking(move || cgroup::remove(&local_dir)).await;
    }

    match &outcome {
        Ok(()) => tracing::info!("stopped"),
        Err(error) => tracing::error!("the compute is exiting: {error:#}"),
    }
    outcome
}

/// Runs the whole lifecycle, as a primary or as a replica.
async fn live(compute: &mut Compute, requests: handover::Requests) -> anyhow::Result<()> {
    let config = &compute.config;
    if let Some(follow) = &config.follow {
        let following = follower::live(config, follow, &compute.board);
        return compute.stop.run_until_cancelled(following).await.unwrap_or(Ok(()));
    }
    let postgres_dir = config.postgres_dir.clone();
    compute.installed_major =
        Some(spawn_blocking(move || check_postgres(&postgres_dir)).await??.major);

    let mut config = config.clone();
    let choose = move || program::choose_owner(&mut config).map(|chosen| (config, chosen));
    let (config, (owner, refused)) = spawn_blocking(choose).await??;
    compute.config = config;
    for (measure, reason) in refused {
        tracing::warn!(?measure, reason, "this host isolates the project only in part");
    }

    if compute.config.replica {
        replica::live(compute, owner, requests).await
    } else {
        Box::pin(primary::live(compute, owner)).await
    }
}
