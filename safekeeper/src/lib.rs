//! A safekeeper: one member of the quorum that makes WAL durable.
//!
//! # Where a commit becomes durable
//! The compute's proposer sends the WAL of a commit to `listeners::proposer_session`, which gives
//! it to [`Timeline::handle`]. There `timeline::durable_acceptor` writes it to a segment file and
//! calls fdatasync, and only then returns the answer. The answer is chosen by the
//! `consensus` crate, which does no IO. The compute counts the commit when a majority of the
//! safekeepers has answered.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod config;
mod fair_share;

mod storage;

mod context;

mod timeline;

mod timelines;

mod jobs;

mod listeners;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use wire::auth::Verifier;
use wire::direct::Side;
use wire::listener::Listener;

use jobs::peers::Peers;
use jobs::{archiver, heartbeat, leaderless_commit, skip_ahead, sleep};
use listeners::{http, wal_server};
use storage::registration;

pub use config::Config;
pub use listeners::http::openapi;
pub use storage::registration::{Registration, Verdict};
pub use timeline::Timeline;
pub use timelines::Timelines;

/// Threads that the runtime of a safekeeper should have at least. Many calls block on the disk, and
/// would keep others waiting on fewer threads.
pub const WORKERS_MIN: usize = 16;

/// How long a stopping safekeeper waits for calls of its management API to end.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest that a start waits for the check of all timelines. The rest are checked while it serves.
const CHECK_WAIT: Duration = Duration::from_millis(100);

/// Runs a safekeeper until `shutdown`.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn run(config: Config, shutdown: CancellationToken) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, shutdown))
}

async fn serve(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let verifier = Verifier::from_hex(&config.auth_public_key, config.tenant_id)
        .context("auth_public_key is not a public key")?;
    let verifier = verifier.with_keys_file(config.auth_keys_file.clone());

    let pg =
        Listener::bind_with(&config.listen_pg, &config.sockets(), Some(Side::Handover)).await?;
    let http = Listener::bind(&config.listen_http, &config.sockets()).await?;
    if let Some(url) = &config.object_store {
        bucket::format::check_if_reachable(url, &config.tenant_id.to_string()).await?;
    }

    let registration::Admitted { data_dir, registration, verdict } =
        registration::admit(&config).await?;
    let lease_mark = timeline::lease::LeaseMark::outwait(&config.data_dir).await;
    let peers = Peers::new(&config)?;
    let archiver_config = config.clone();
    let standing = verdict.standing();
    let timelines = Arc::new(
        wire::task::spawn_blocking(move || Timelines::open(&config, data_dir, standing)).await??,
    );

    let unchecked = timelines.clone();
    let stop = shutdown.clone();
    let checking = wire::task::spawn_blocking(move || unchecked.check_all(|| stop.is_cancelled()));
    let _ = tokio::time::timeout(CHECK_WAIT, checking).await;

    tracing::info!(
        node_id = %timelines.member().node_id,
        incarnation = %timelines.member().incarnation,
        "ready"
    );

    let router = http::router(timelines.clone(), peers.clone(), verifier.clone(), lease_mark);
    let mut management =
        wire::task::spawn(wire::http_server::serve(http, router, shutdown.clone()));
    let mut jobs = vec![
        wire::task::spawn(leaderless_commit::run(
            timelines.clone(),
            peers.clone(),
            shutdown.clone(),
        )),
        wire::task::spawn(sleep::run(timelines.clone(), shutdown.clone())),
    ];
    if let Some(archive) = &timelines.context.archive {
        jobs.push(wire::task::spawn(archiver::run(
            timelines.clone(),
            archive.clone(),
            archiver_config,
            shutdown.clone(),
        )));
        jobs.push(wire::task::spawn(skip_ahead::run(
            timelines.clone(),
            archive.clone(),
            peers,
            shutdown.clone(),
        )));
    }

    let heartbeat = wire::task::spawn(heartbeat::run(
        timelines.clone(),
        registration,
        verdict,
        shutdown.clone(),
    ));
    let mut wal_server = std::pin::pin!(wal_server::run(pg, timelines.clone(), verifier, shutdown));
    tokio::select! {
        () = wal_server.as_mut() => {}
        ended = heartbeat => {
            // An error says that another copy of this disk is in use: everything stops at once.
            // Otherwise the heartbeat has ended because of `shutdown`.
            ended??;
            wal_server.await;
        }
    }

    futures::future::try_join_all(jobs).await?;
    if tokio::time::timeout(CALL_TIMEOUT, &mut management).await.is_err() {
        management.abort();
    }

    wire::task::spawn_blocking(move || timelines.go_idle()).await?;
    Ok(())
}

#[cfg(test)]
mod tests;
