//! The background workers of a timeline. They share nothing but its state.
//!
//! - *write*: full memory layers to local files (`write`). Needs memory for one piece and the local
//!   disk, and waits for nothing else, so that it always makes room for ingest (hazard H-D21).
//! - *upload*: new files to the object store ([`crate::upload`]).
//! - *publish*: the manifest that names them; then layers that no manifest names are deleted. That
//!   takes several requests in a row, for which uploads do not wait.
//! - *merge*: few large runs out of many small ones, without what no reader can see any more
//!   ([`crate::compaction`]).
//! - *merge unsent*: the same for runs that wait for the object store, on the local disk.
//!
//! Each repeats its step after an error, waiting longer each time, and says in the timeline's
//! status what is wrong; a panic is such an error. A crash at any point loses local files and
//! leaves objects without a manifest, which the next writer that attaches removes.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt;
use parking_lot::MutexGuard;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::backoff::BACKOFF;
use crate::compaction::plan::EXTRA_REQUESTS_MIN;
use crate::compaction::{Progress, rewrite, unsent};
use crate::layer_meta::LayerName;
use crate::timeline::Timeline;
use crate::timeline::state::State;
use crate::{StorageConfig, StorageError};

/// The name of attaching in a timeline's status.
const ATTACHING: &str = "attaching";

#[derive(Clone, Copy, Debug)]
enum Work {
    Write,
    Upload,
    Publish,
    Merge,
    MergeUnsent,
}

impl Timeline {
    /// Why the last upload of a layer has failed, if it has.
    pub fn upload_trouble(&self) -> Option<types::Message> {
        self.state().trouble.get(Work::Upload.name()).cloned()
    }
}

impl Work {
    /// Its name in a timeline's status.
    const fn name(self) -> &'static str {
        match self {
            Work::Write => "writing layers",
            Work::Upload => "uploading",
            Work::Publish => "uploading a manifest or deleting old layers",
            Work::Merge => rewrite::MERGING,
            Work::MergeUnsent => "merging layers that wait for the object store",
        }
    }

    /// Whether there is something to do.
    fn is_wanted(self, state: &State, config: &StorageConfig) -> bool {
        match self {
            Work::Write => !state.frozen.is_empty(),
            Work::Upload => !state.files.unsent().is_empty(),
            Work::Publish => {
                state.has_new_uploads
                    || state.lsns.remote_consistent_lsn < state.end_of_runs(state.files.sent_runs())
                    || state.replaced.iter().any(|replaced| replaced.is_unused(config.grace))
            }
            Work::Merge => state.compaction.is_wanted(),
            Work::MergeUnsent => unsent::next_runs(&state.files, config.merge_bytes).is_some(),
        }
    }
}

impl Timeline {
    fn workers(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.workers.lock()
    }

    /// Starts the workers. They end when the timeline halts, or by [`Timeline::stop`] or
    /// [`Timeline::abort`].
    pub(crate) fn start(self: &Arc<Timeline>) {
        let mut workers = self.workers();
        let state = self.state();
        if !state.is_attached {
            workers.spawn(
                self.clone().attach_in_background(state.files.layers.keys().copied().collect()),
            );
        }

        for work in [Work::Write, Work::Upload, Work::Publish, Work::Merge, Work::MergeUnsent] {
            workers.spawn(self.clone().work(work));
        }
    }

    /// Whether the object store has everything, and no background work is left.
    pub fn is_idle(&self) -> bool {
        !self.is_ancestry_check_urgent() && self.state().is_idle()
    }

    /// Ends all background work and waits until it has ended.
    pub(crate) async fn stop(&self) {
        let mut workers = std::mem::take(&mut *self.workers());
        workers.shutdown().await;
    }

    /// Ends all background work soon.
    pub(crate) fn abort(&self) {
        self.workers().abort_all();
    }

    /// To be called each second or so: writes what has been in memory for long, and wakes up the
    /// workers when a delay has passed or the ancestor has changed.
    pub(crate) fn tick(&self) {
        let config = &self.context.config;
        let may_inherit = self.is_ancestry_check_due();

        let extra_requests = self
            .files()
            .layers
            .values()
            .map(|layer| layer.extra_requests.load(Relaxed))
            .sum::<u64>()
            / EXTRA_REQUESTS_MIN;

        let state = self.state();
        let has_costly_reads = state.compaction.extra_requests != extra_requests;
        let is_old =
            state.dirty_since.is_some_and(|since| since.elapsed() >= config.flush_interval);
        // A branch is only as durable as what it depends on (hazard H-S9).
        let is_pinned = state.pins.highest().is_some_and(|pin| {
            state.lsns.disk_consistent_lsn < pin && pin <= state.lsns.ingest_lsn
        });
        let must_write = state.frozen.is_empty() && (is_old || is_pinned);
        let must_merge = may_inherit
            || has_costly_reads
            || state.compaction.retry_at.is_some_and(|at| at <= Instant::now());
        let must_delete = state.replaced.iter().any(|replaced| replaced.is_unused(config.grace));
        drop(state);

        if must_write {
            self.change(State::freeze);
        }
        if must_merge {
            self.change(|state| {
                state.compaction.extra_requests = extra_requests;
                state.compaction.ask();
            });
        } else if must_delete {
            self.change(|_| ());
        }
    }

    async fn attach_in_background(self: Arc<Timeline>, named: BTreeSet<LayerName>) {
        let mut backoff = BACKOFF;
        loop {
            let outcome = self.attach(&named).await;
            self.report(ATTACHING, outcome.as_ref().err());
            if outcome.is_ok() || self.state().halted.is_some() {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn work(self: Arc<Timeline>, work: Work) {
        let config = &self.context.config;
        let mut progress = Progress::default();
        let mut backoff = BACKOFF;
        loop {
            // Work that has failed is tried again even if another task has done it since: only a
            // success ends its report.
            let is_wanted = |state: &State| {
                work.is_wanted(state, config) || state.trouble.contains_key(work.name())
            };
            let is_halted = self
                .wait(|state| {
                    if state.halted.is_some() {
                        Some(true)
                    } else {
                        is_wanted(state).then_some(false)
                    }
                })
                .await;
            if is_halted {
                return;
            }

            let step = async {
                match work {
                    Work::Write => self.write_oldest().await,
                    Work::Upload => self.upload_next().await,
                    Work::Publish => self.publish_uploads().await,
                    Work::Merge => self.compact_next(&mut progress).await,
                    Work::MergeUnsent => self.merge_unsent().await,
                }
            };
            // Boxed, so that a worker that waits takes next to no memory.
            let outcome = AssertUnwindSafe(Box::pin(step))
                .catch_unwind()
                .await
                .unwrap_or_else(|panic| Err(defect(&*panic)));

            self.report(work.name(), outcome.as_ref().err());
            match outcome {
                Ok(()) => backoff.reset(),
                Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    }
}

fn defect(panic: &(dyn Any + Send)) -> StorageError {
    let message = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    StorageError::Invalid(format!(
        "a defect, please report it: {}",
        message.unwrap_or("it panicked without a message")
    ))
}
