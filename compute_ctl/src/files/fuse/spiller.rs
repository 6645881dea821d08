//! Moves what a primary cannot evict to scratch objects while the disk is short, and deletes those
//! objects again (hazards H-S35, H-S36). It needs neither local room nor ingest.
//!
//! # Crash story
//! A page leaves the disk only after its object is stored. After a crash no object is needed:
//! logged pages come from the pageserver, and unlogged tables are emptied. Each primary deletes all
//! earlier objects that it has not got from a seal. It does so twice, since a put may arrive late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pagefs::{ChunkNumber, Extent};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use wire::task::spawn_blocking;

use super::files::Files;
use super::health::Health;
use super::mounted_file::{MountedFile, ReadError};
use super::store::Store;

/// The size of an object, as far as a survey can tell.
const OBJECT_BYTES: u64 = 8 << 20;
/// Objects that are stored at the same time. The pageserver takes no more from one connection.
const PUTS_MAX: usize = 4;
/// If a request takes longer, the object store is away.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Writes wait for spilling for this long after it was last asked for.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// The interval between two searches for garbage, while there is little and while there is much.
const COLLECT_INTERVAL: Duration = Duration::from_secs(5);
const SHORT_COLLECT_INTERVAL: Duration = Duration::from_millis(200);
/// No put of an earlier compute arrives later than this.
const LATE_PUT_TIME: Duration = Duration::from_secs(600);
/// Extents that are taken back at the same time.
const READS_MAX: usize = 32;
const NO_ANSWER: &str = "the pageserver or the object store does not answer";

/// A chunk, and the bytes that it has to spill.
pub type Victim = (Arc<MountedFile>, ChunkNumber, u64);

/// Spills pages of one mount.
pub struct Spiller {
    files: Arc<Files>,
    store: Arc<Store>,
    health: Arc<Health>,
    /// The most bytes that the objects may have.
    quota: u64,
    state: Mutex<State>,
    has_wanted: Notify,
}

#[derive(Default)]
struct State {
    wanted: Vec<Victim>,
    wanted_at: Option<Instant>,
    /// Why the last round has failed, and when.
    failure: Option<(String, Instant)>,
}

impl Spiller {
    /// Spills nothing before [`Spiller::run`].
    pub fn new(files: Arc<Files>, store: Arc<Store>, health: Arc<Health>, quota: u64) -> Spiller {
        let (state, has_wanted) = Default::default();
        Spiller { files, store, health, quota, state, has_wanted }
    }

    /// Has these chunks spilled, in place of those that still wait.
    pub fn want(&self, victims: Vec<Victim>) {
        let mut state = self.state.lock();
        let is_resting = state.failure.as_ref().is_some_and(|(_, at)| at.elapsed() < RETRY_DELAY);
        if !victims.is_empty() && !is_resting {
            (state.wanted, state.wanted_at) = (victims, Some(Instant::now()));
            self.has_wanted.notify_one();
        }
    }

    /// Whether it is about to make room.
    pub fn is_busy(&self) -> bool {
        let state = self.state.lock();
        state.failure.is_none() && state.wanted_at.is_some_and(|at| at.elapsed() < BUSY_TIME)
    }

    /// Why it cannot, if it has lately tried.
    pub fn failure(&self) -> Option<String> {
        let failure = self.state.lock().failure.clone();
        failure.filter(|(_, at)| at.elapsed() < RETRY_DELAY + 2 * TIMEOUT).map(|(why, _)| why)
    }

    /// Spills until the future is dropped.
    pub async fn run(&self) {
        loop {
            self.has_wanted.notified().await;
            let victims = std::mem::take(&mut self.state.lock().wanted);
            if victims.is_empty() {
                continue;
            }
            let failure = self.spill(victims).await.err().map(|error| format!("{error:#}"));
            let mut state = self.state.lock();
            if let Some(why) = &failure {
                state.wanted.clear();
                if state.failure.is_none() {
                    tracing::warn!("pages cannot go to scratch objects: {why}");
                }
            }
            state.failure = failure.map(|why| (why, Instant::now()));
        }
    }

    async fn spill(&self, victims: Vec<Victim>) -> anyhow::Result<()> {
        let puts = stream::iter(in_objects(victims)).map(|victims| self.put(victims));
        puts.buffer_unordered(PUTS_MAX).try_collect().await
    }

    async fn put(&self, victims: Vec<Victim>) -> anyhow::Result<()> {
        let spilled = self.store.cache.spilled_bytes();
        ensure!(
            spilled < self.quota,
            "its scratch objects have {} MiB, their limit",
            spilled >> 20
        );

        let object = self.store.scratch.begin_object();
        let own = object.clone();
        let packing = spawn_blocking(move || {
            let mut bytes = Vec::new();
            let mut spills = Vec::new();
            for (file, number, _) in victims {
                // Chunks may have grown since the survey.
                if bytes.len() as u64 >= 2 * OBJECT_BYTES {
                    break;
                }
                let spill = file.pack(number, (&own, &mut bytes))?;
                spills.extend(spill.map(|spill| (file, number, spill)));
            }
            Ok::<_, ReadError>((bytes, spills))
        });
        let (bytes, spills) = packing.await??;
        let len = bytes.len() as u32;
        if len > 0 {
            timeout(TIMEOUT, self.store.scratch.put(&object, bytes.into()))
                .await
                .context(NO_ANSWER)??;
        }

        let ending = move || {
            spills.into_iter().for_each(|(file, number, spill)| file.end_spill(number, spill, len));
        };
        Ok(spawn_blocking(ending).await?)
    }

    /// Deletes garbage until the future is dropped. The primary's boot record must be committed, so
    /// that no seal on another host is still valid.
    pub async fn keep_collecting(&self) {
        let scratch = &self.store.scratch;
        // When the objects of earlier computes are to be deleted, the last time first.
        let times = [LATE_PUT_TIME, Duration::ZERO].map(|delay| Instant::now() + delay);
        let mut due = times.to_vec();
        loop {
            let is_due = due.last().is_some_and(|time| *time <= Instant::now());
            let round = async {
                let has_more = self.empty_sparsest().await?;
                if is_due || scratch.has_garbage() {
                    scratch.sweep().await?;
                }
                Ok(has_more)
            };
            let outcome = round.await;
            due.pop_if(|_| is_due && outcome.is_ok());
            let delay = match outcome {
                Ok(true) => SHORT_COLLECT_INTERVAL,
                Ok(false) => COLLECT_INTERVAL,
                Err(error @ ReadError::NotRestored(_)) => {
                    self.health.fail(error.to_string());
                    RETRY_DELAY
                }
                Err(error) => {
                    tracing::debug!(%error, "scratch objects are not collected for now");
                    RETRY_DELAY
                }
            };
            sleep(delay).await;
        }
    }

    /// Takes back what is live in objects that are mostly garbage. Returns whether there were any.
    async fn empty_sparsest(&self) -> Result<bool, ReadError> {
        let sizes = self.store.scratch.sizes();
        if sizes.is_empty() || self.store.reserve.disk()?.is_short() {
            return Ok(false);
        }
        let files = self.files.clone();
        let choosing = spawn_blocking(move || {
            let files = files.on_disk();
            let mut objects =
                BTreeMap::from_iter(sizes.into_iter().map(|(id, len)| (id, (len, 0))));
            for (_, file) in &files {
                for extent in file.contents().extents() {
                    objects.entry(*extent.object).and_modify(|own| own.1 += extent.live_bytes());
                }
            }

            let sparsest = pagefs::sparsest(&objects);
            let mut chosen: Vec<(Arc<MountedFile>, Extent)> = Vec::new();
            for (_, file) in &files {
                let contents = file.contents();
                let own = contents.extents().iter().filter(|one| sparsest.contains(&one.object));
                chosen.extend(own.map(|extent| (file.clone(), extent.clone())));
            }
            chosen
        });

        let chosen = choosing.await.map_err(std::io::Error::other)?;
        let reads = Vec::from_iter(chosen.into_iter().map(|(file, extent)| file.take_back(extent)));
        let has_any = !reads.is_empty();
        stream::iter(reads).buffer_unordered(READS_MAX).try_collect::<()>().await?;
        Ok(has_any)
    }
}

/// Divides `victims` into those of each object.
fn in_objects(victims: Vec<Victim>) -> Vec<Vec<Victim>> {
    let mut objects: Vec<Vec<Victim>> = Vec::new();
    let mut room = 0;
    for victim in victims {
        let bytes = victim.2;
        match objects.last_mut() {
            Some(last) if bytes <= room => last.push(victim),
            _ => {
                objects.push(vec![victim]);
                room = OBJECT_BYTES;
            }
        }
        room = room.saturating_sub(bytes);
    }
    objects
}
