//! A pageserver: turns committed WAL into pages at any LSN, and serves them.
//!
//! The object store holds the truth, and safekeepers hold the WAL that is not there yet. Every
//! local byte is disposable, and one timeline's trouble never stops another.
//!
//! # A page read
//! 1. [`listeners::page_service`]: a compute connects, shows its token and sends
//!    `pagestream TIMELINE_ID`
//! 2. [`listeners::page_stream`]: its requests for pages arrive, and those that came together are
//!    answered together
//! 3. [`rules::interval`]: at which LSN each of them is answered
//! 4. [`timeline::reading`]: which stored versions of the page count at that LSN;
//!    [`shared::page_cache`] may have the page already
//! 5. [`shared::page_builder`]: WAL records are applied to the newest whole version
//!
//! # A WAL record
//! 1. [`ingest::receiver`]: a safekeeper sends the record once it is committed
//! 2. [`ingest::ingester`]: the record becomes new versions of pages and other values, and `layers`
//!    stores them
//! 3. [`timeline`]: readers who wait for that LSN are woken
//!
//! # The end of history
//! 1. [`jobs::watcher`]: a timeline is awake, or the [`shared::agenda`] says that it has work due
//! 2. [`jobs::upkeep`]: each second its retention period advances, until it falls asleep
//! 3. [`rules::retention`]: where the cutoff is, by the [`shared::cluster_age`] and by
//!    [`rules::leases`]
//! 4. [`timeline::garbage_collection`]: storage and the WAL archive drop what is before it

// From the bottom up: a module uses only those in its own paragraph and above it.
mod config;
mod error;

mod rules;

mod shared;

pub mod peer_cache;
mod timeline;

mod ingest;

mod timelines;

mod jobs;

mod listeners;

use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use wire::direct::Side;
use wire::listener::Listener;

pub use config::{Config, LAYERS_DIR, Limits, OUTAGE_DIR};
pub use jobs::scrub::CatalogChecks;
pub use layers::{OutageCopies, mirror};
pub use listeners::http::openapi;
pub use shared::kept_files::check_slots;
pub use shared::scratch::Scratch;
pub use timeline::restored_attributes;

use jobs::{scrub, watcher};
use listeners::{http, page_service};
use shared::context::Context;
use timelines::Timelines;

/// How long a stop waits for connections and tasks. What still runs then ends with the process:
/// nothing depends on it.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a pageserver until `shutdown` is cancelled. Its scrub makes the `catalog` checks, too.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn run(
    config: Config,
    catalog: Option<CatalogChecks>,
    shutdown: CancellationToken,
) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(serve(config, catalog, shutdown))
}

async fn serve(
    config: Config,
    catalog: Option<CatalogChecks>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let pg =
        Listener::bind_with(&config.listen_pg, &config.sockets(), Some(Side::Handover)).await?;
    let http = Listener::bind(&config.listen_http, &config.sockets()).await?;
    let Some(context) =
        shutdown.run_until_cancelled(Context::open(config, shutdown.clone())).await.transpose()?
    else {
        return Ok(());
    };

    let timelines = Timelines::new(context.clone());
    watcher::start(&timelines);
    context.spawn(scrub::run(timelines.clone(), catalog));
    tracing::info!(pg = pg.address(), http = http.address(), "serving");

    context.tasks.spawn(page_service::serve(timelines.clone(), pg));
    let serving = wire::http_server::serve(http, http::router(timelines), context.stopping.clone());
    tokio::select! {
        () = serving => {}
        // Connections that stay open do not hold up the end.
        () = async {
            context.stopping.cancelled().await;
            tokio::time::sleep(STOP_TIMEOUT).await
        } => {}
    }

    stop(&context).await;
    Ok(())
}

/// Ends all tasks, then saves what is only in memory, so that the next start has less WAL to read.
async fn stop(context: &Context) {
    context.stopping.cancel();
    context.tasks.close();
    let saved = tokio::time::timeout(STOP_TIMEOUT, async {
        context.tasks.wait().await;
        let (closed, saved) = tokio::join!(context.storage.close(), context.age.save());
        closed.and(saved.map_err(Into::into))
    });

    match saved.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "not everything was saved; the next start reads that WAL again")
        }
        Err(_) => tracing::warn!(
            "not everything was saved in {} seconds; the next start reads that WAL again",
            STOP_TIMEOUT.as_secs()
        ),
    }
}
