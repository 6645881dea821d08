//! A pageserver: turns committed WAL into pages at any LSN, and serves them.
//!
//! The object store holds the truth, and safekeepers hold the WAL that is not there yet. Every
//! local byte is disposable, and one timeline's trouble never stops another.
//!
//! # A page read
//! 1. [`page_service`]: a compute connects, shows its token and sends `pagestream TIMELINE_ID`
//! 2. [`page_stream`]: its requests for pages arrive, and those that came together are answered
//!    together
//! 3. [`interval`]: at which LSN each of them is answered
//! 4. [`reading`]: which stored versions of the page count at that LSN; [`page_cache`] may have the
//!    page already
//! 5. [`page_builder`]: WAL records are applied to the newest whole version
//!
//! # A WAL record
//! 1. [`receiver`]: a safekeeper sends the record once it is committed
//! 2. [`ingester`]: the record becomes new versions of pages and other values, and `layers` stores
//!    them
//! 3. [`timeline`]: readers who wait for that LSN are woken
//!
//! # The end of history
//! 1. [`watcher`]: a timeline is awake, or the [`agenda`] says that it has work due
//! 2. [`upkeep`]: each second its retention period advances, until it falls asleep
//! 3. [`retention`]: where the cutoff is, by the [`cluster_age`] and by [`leases`]
//! 4. [`garbage_collection`]: storage and the WAL archive drop what is before it
//!
//! # All files, from the bottom up
//! A file uses only files of its own line and of lines above it in this list.
//! - basics: [`error`], [`config`], [`retention`], [`leases`]
//! - shared by all timelines: [`metrics`], [`safekeepers`], [`replication_slots`], [`page_cache`],
//!   [`page_builder`], [`cluster_age`], [`agenda`]. All of it is in the [`context`]
//! - one timeline: [`timeline`] is its state, [`entry`] who uses it, and [`reading`] its content at
//!   an LSN. [`resume_point`] says where its WAL continues, [`snapshot`] what a starting compute
//!   gets, [`garbage_collection`] what it keeps, and [`point_in_time`] which LSN a moment means
//! - ingest: [`ingester`], [`receiver`]
//! - all timelines: [`data_directory`], [`import`], [`status`], [`monitor`]. [`timelines`] opens,
//!   creates and deletes them
//! - in the background: [`upkeep`], [`watcher`]
//! - listeners: [`interval`], [`page_stream`] and [`page_service`] for computes, [`http`] for
//!   management. [`run`] starts them

mod agenda;
mod cluster_age;
mod config;
mod context;
mod data_directory;
mod entry;
mod error;
mod garbage_collection;
mod http;
mod import;
mod ingester;
mod interval;
mod leases;
mod metrics;
mod monitor;
mod page_builder;
mod page_cache;
mod page_service;
mod page_stream;
mod point_in_time;
mod reading;
mod receiver;
mod replication_slots;
mod resume_point;
mod retention;
mod safekeepers;
mod snapshot;
mod status;
mod timeline;
mod timelines;
mod upkeep;
mod watcher;

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use wire::listener::Listener;

pub use config::{Config, Limits};
pub use http::openapi;

use context::Context;
use timelines::Timelines;

/// How long a stop waits for connections and tasks. What still runs then ends with the process:
/// nothing depends on it.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a pageserver until `shutdown` is cancelled.
pub async fn run(config: Config, shutdown: CancellationToken) -> anyhow::Result<()> {
    let pg = Listener::bind(&config.listen_pg, &config.sockets()).await?;
    let http = Listener::bind(&config.listen_http, &config.sockets()).await?;
    let Some(context) =
        shutdown.run_until_cancelled(Context::open(config, shutdown.clone())).await.transpose()?
    else {
        return Ok(());
    };

    let timelines = Timelines::new(context.clone());
    watcher::start(&timelines);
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
