//! Polls all timelines once a second: wakes those that have work due, starts the upkeep of each
//! that is awake, and keeps the list of problems and the cluster's age up to date. The loop itself
//! never waits for a timeline or for IO.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use layers::StorageError;
use tokio::time::{Instant, sleep};
use types::TimelineId;

use crate::jobs::monitor::{Monitor, Observation};
use crate::jobs::upkeep;
use crate::shared::cluster_age::save_interval;
use crate::shared::context::{Context, OBJECT_STORE_BACKOFF};
use crate::timeline::StopReason;
use crate::timeline::entry::Entry;
use crate::timelines::Timelines;

/// How often all timelines are polled.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The most timelines that one poll wakes for their work. One that a request waits for does not
/// queue here.
const WAKINGS_MAX: usize = 16;

/// Starts the tasks that run for as long as the process does.
pub fn start(timelines: &Arc<Timelines>) {
    let context = &timelines.context;
    context.spawn(watch(timelines.clone()));
    context.spawn(save_age(context.clone()));
    context.spawn(watch_disk(context.clone()));
    context.spawn(context.peers.clone().keep_announcing(context.storage.clone()));
    if context.id.is_first() && !context.agenda.was_complete {
        context.spawn(complete_agenda(context.clone()));
    }
}

async fn watch(timelines: Arc<Timelines>) {
    let context = &timelines.context;
    let mut monitor = Monitor::default();
    loop {
        let started = Instant::now();
        let awake: BTreeSet<TimelineId> = timelines.awake().iter().map(|entry| entry.id).collect();
        let due =
            context.agenda.due(context.age.seconds()).into_iter().filter(|id| !awake.contains(id));
        // Storage opens ancestors by itself. They may have WAL to catch up with, and must sleep
        // again.
        for id in due.take(WAKINGS_MAX).chain(context.storage.open_ids()) {
            timelines.wake(id);
        }

        let entries = timelines.awake();
        entries.iter().for_each(|entry| start_tasks(&timelines, entry));
        let observations = entries
            .iter()
            .map(|entry| (entry.id, Observation::of(entry, &context.scratch)))
            .collect();
        monitor.update(started, &observations, &context.problems);

        sleep(WATCH_INTERVAL).await;
        context.age.advance(started.elapsed());
    }
}

fn start_tasks(timelines: &Arc<Timelines>, entry: &Arc<Entry>) {
    let context = &timelines.context;
    if !entry.has_upkeep.swap(true, Ordering::Relaxed) {
        let task = context.tasks.spawn(upkeep::run(timelines.clone(), entry.clone()));
        let entry = entry.clone();
        context.spawn(async move {
            if let Err(error) = task.await {
                entry.state().trouble = Some(
                    format!(
                        "{error}. This is a defect: please report it, and restart the pageserver"
                    )
                    .into(),
                );
            }
        });
    }

    // Storage is asked, not the timeline: this may also happen while the timeline is still being
    // opened.
    if context.storage.is_fenced(entry.id) && !entry.is_fenced.swap(true, Ordering::Relaxed) {
        if let Some(timeline) = entry.timeline.get() {
            timeline
                .stop_ingest(StopReason::Moved("another process has written its manifest".into()));
        }
        context.spawn(reopen_if_ours(timelines.clone(), entry.id));
    }
}

/// Opens a timeline and its branches again if the manifest that another writer has written comes
/// from the process before this one, whose last put landed late. Connections to these timelines
/// end, and computes make new ones. If another pageserver has written it, the timeline stays as it
/// is: moved.
async fn reopen_if_ours(timelines: Arc<Timelines>, id: TimelineId) {
    let mut backoff = OBJECT_STORE_BACKOFF;
    let closed = loop {
        match timelines.context.storage.close_overtaken(id).await {
            Ok(closed) => break closed,
            Err(error) => {
                tracing::warn!(
                    timeline = %id,
                    %error,
                    "cannot find out who has taken the timeline over"
                )
            }
        }
        sleep(backoff.next_delay()).await;
    };

    for id in closed {
        tracing::info!(
            timeline = %id,
            "a write of the previous process arrived late: opening the timeline again"
        );
        timelines.close(id);
        timelines.wake(id);
    }
}

async fn watch_disk(context: Arc<Context>) {
    loop {
        let context = context.clone();
        // After a panic the limit stays as it is.
        let _ = wire::task::spawn_blocking(move || context.cache.update_limit()).await;
        sleep(WATCH_INTERVAL).await;
    }
}

async fn save_age(context: Arc<Context>) {
    let started = Instant::now();
    loop {
        sleep(save_interval(context.history_seconds, started.elapsed())).await;
        if let Err(error) = context.age.save().await {
            tracing::warn!(
                %error,
                "the cluster's age was not saved: after a crash, history is kept that much longer"
            );
        }
    }
}

/// Schedules one check of every timeline in a bucket of the first release, which had no agenda.
async fn complete_agenda(context: Arc<Context>) {
    let mut backoff = OBJECT_STORE_BACKOFF;
    loop {
        let attempt = async {
            Ok::<(), StorageError>(
                context.agenda.complete(context.storage.timelines().await?).await?,
            )
        };

        let Err(error) = attempt.await else { return };
        tracing::warn!(%error, "waiting for the object store");
        sleep(backoff.next_delay()).await;
    }
}
