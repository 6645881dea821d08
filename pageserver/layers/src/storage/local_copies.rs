//! Keeps local copies of layers within their limit, and fetches those of timelines that are in use.
//! `copies` makes the decisions.
//!
//! Nothing relies on a copy, so any of them may be removed at any time.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use types::TimelineId;

use super::Storage;
use crate::backoff::BACKOFF;
use crate::copies::{self, Absent, CopyStats, CopyUse};
use crate::download::download;
use crate::layer::Layer;
use crate::timeline::Timeline;

/// The interval between checks for layers to copy.
const INTERVAL: Duration = Duration::from_secs(1);
/// A timeline counts as in use for this many milliseconds after [`Storage::want_copies`].
const WANTED_MILLIS: u64 = 10_000;
/// An evicted copy stays away for this many milliseconds: the room that the budget leaves for
/// growth would otherwise fetch and evict it in turns.
const EVICTED_MILLIS: u64 = 300_000;
/// After a copy has failed, the other layers come first for this many milliseconds.
const FAILED_MILLIS: u64 = 60_000;
/// Small layers that are fetched at the same time.
const SMALL_AT_ONCE: usize = 32;

/// A copy of a layer or of the manifest of a timeline that is not open.
#[derive(Clone, Debug)]
pub struct Dormant {
    path: PathBuf,
    bytes: u64,
    used_at: u64,
}

impl Dormant {
    /// A file of so many `bytes` that was last used at this time of storage.
    pub const fn new(path: PathBuf, bytes: u64, used_at: u64) -> Dormant {
        Dormant { path, bytes, used_at }
    }

    /// The copies that earlier processes have left in `dir`. `now` is the time of storage.
    pub fn find(dir: &Path, now: u64) -> BTreeMap<TimelineId, Vec<Dormant>> {
        let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
        let copy = |entry: fs::DirEntry| {
            let file = entry.metadata().ok()?;
            let age = file.modified().ok()?.elapsed().map_or(0, |age| age.as_millis() as u64);
            Some(Dormant {
                path: entry.path(),
                bytes: file.len(),
                used_at: now.saturating_sub(age),
            })
        };
        let timeline = |entry: fs::DirEntry| {
            let id = entry.file_name().to_str()?.parse().ok()?;
            Some((id, entries(&entry.path()).filter_map(copy).collect()))
        };
        entries(dir).filter_map(timeline).collect()
    }

    /// The copies of a timeline that is being closed.
    pub fn of(timeline: &Timeline) -> Vec<Dormant> {
        let files = timeline.files();
        let copied = files.layers.values().filter(|layer| layer.copy_bytes() > 0);
        let dormant = |layer: &Arc<Layer>| Dormant {
            path: layer.local.path().to_owned(),
            bytes: layer.meta.size,
            used_at: layer.used_at.load(Relaxed),
        };
        copied.map(dormant).collect()
    }
}

enum Held {
    Open(Arc<Layer>),
    Dormant(TimelineId, PathBuf),
}

impl Storage {
    /// Lets local copies take no more than `bytes`, nor more than the configuration allows. It
    /// takes effect within a second.
    pub fn limit_copies(&self, bytes: u64) {
        self.context.copies_limit.store(bytes.min(self.context.config.disk_bytes), Relaxed);
    }

    /// Says that a timeline is in use. For as long as this is repeated, its layers and those of its
    /// ancestors are copied to the local disk, as far as they fit.
    pub fn want_copies(&self, timeline: &Arc<Timeline>) {
        let until = self.context.now() + WANTED_MILLIS;
        timeline.lineage().iter().for_each(|each| each.wants_copies_until.store(until, Relaxed));
    }

    /// What the local copies take, and how they have been used.
    pub fn copy_stats(&self) -> CopyStats {
        let counters = &self.context.copy_counters;
        CopyStats {
            copies: self.copies().1,
            limit_bytes: self.context.copies_limit.load(Relaxed),
            hits: counters.hits.load(Relaxed),
            misses: counters.misses.load(Relaxed),
            evicted_bytes: counters.evicted_bytes.load(Relaxed),
        }
    }

    fn copies(&self) -> (Vec<Held>, Vec<CopyUse>) {
        let now = self.context.now();
        let usage = |used_at, bytes| CopyUse { age_millis: now.saturating_sub(used_at), bytes };

        let mut all = Vec::new();
        for timeline in self.open_timelines() {
            let state = timeline.state();
            let replaced = state.replaced.iter().map(|replaced| &replaced.layer);
            let copied =
                state.files.layers.values().chain(replaced).filter(|layer| layer.copy_bytes() > 0);
            all.extend(copied.map(|layer| {
                (Held::Open(layer.clone()), usage(layer.used_at.load(Relaxed), layer.meta.size))
            }));
        }
        for (id, copies) in &*self.dormant.lock() {
            all.extend(copies.iter().map(|copy| {
                (Held::Dormant(*id, copy.path.clone()), usage(copy.used_at, copy.bytes))
            }));
        }
        all.into_iter().unzip()
    }

    /// Removes the copies that were read longest ago, until `room` more bytes fit.
    pub(super) fn evict_copies(&self, room: u64) {
        let (held, uses) = self.copies();
        let limit = self.context.copies_limit.load(Relaxed).saturating_sub(room);

        for index in copies::victims(&uses, limit) {
            self.context.copy_counters.evicted_bytes.fetch_add(uses[index].bytes, Relaxed);
            match &held[index] {
                Held::Open(layer) => {
                    layer.local.remove();
                    layer.misses.store(0, Relaxed);
                    layer.postponed_until.store(self.context.now() + EVICTED_MILLIS, Relaxed);
                }
                Held::Dormant(id, path) => {
                    // Unless its timeline was opened meanwhile.
                    if let Some(copies) = self.dormant.lock().get_mut(id) {
                        copies.retain(|copy| copy.path != *path);
                        let _ = fs::remove_file(path);
                    }
                }
            }
        }
    }

    /// The layer that should be copied next, after room was made for it.
    fn next_to_copy(&self) -> Option<Arc<Layer>> {
        let now = self.context.now();
        let mut layers = Vec::new();
        for timeline in self.open_timelines() {
            if timeline.wants_copies_until.load(Relaxed) > now {
                let is_absent =
                    |layer: &&Arc<Layer>| layer.uploaded.load(Relaxed) && layer.copy_bytes() == 0;
                layers.extend(timeline.files().layers.values().filter(is_absent).cloned());
            }
        }
        // A copy of a damaged object would be given up at once.
        layers.retain(|layer| layer.damage().is_empty());

        let absent = |layer: &Arc<Layer>| Absent {
            bytes: layer.meta.size,
            misses: layer.misses.load(Relaxed),
            is_postponed: layer.postponed_until.load(Relaxed) > now,
        };
        let limit = self.context.copies_limit.load(Relaxed);
        let index =
            copies::next_copy(&Vec::from_iter(layers.iter().map(absent)), &self.copies().1, limit)?;
        self.evict_copies(layers[index].meta.size);
        Some(layers.swap_remove(index))
    }
}

/// Copies the smallest layers of a timeline that is being opened, all at once and with one request
/// each. A failure only leaves a layer to [`copy_ahead`].
pub async fn copy_small(timeline: &Timeline) {
    let context = &timeline.context;
    let mut layers = Vec::from_iter(timeline.files().layers.values().cloned());
    layers.sort_by_key(|layer| layer.meta.size);

    let mut room = Some(context.config.small_layers_bytes.min(context.copies_limit.load(Relaxed)));
    layers.retain(|layer| {
        room = room.and_then(|room| room.checked_sub(layer.meta.size));
        room.is_some() && layer.copy_bytes() == 0 && !context.bucket.is_local()
    });
    stream::iter(layers)
        .for_each_concurrent(SMALL_AT_ONCE, async |layer| {
            let copied =
                download(&*context.bucket, &layer.object, layer.meta.size, layer.local.path());
            layer.local.present.store(copied.await.is_ok(), Relaxed);
        })
        .await;
}

/// Copies layers, one at a time, for as long as storage is open.
pub async fn copy_ahead(storage: Weak<Storage>) {
    let mut backoff = BACKOFF;
    loop {
        let next =
            storage.upgrade().map(|storage| (storage.next_to_copy(), storage.context.clone()));
        let Some((layer, context)) = next else { return };
        let Some(layer) = layer else {
            drop(context);
            tokio::time::sleep(INTERVAL).await;
            continue;
        };

        // A layer is not deleted while it is held here, so its copy goes with it.
        let outcome =
            download(&*context.bucket, &layer.object, layer.meta.size, layer.local.path()).await;
        layer.local.present.store(outcome.is_ok(), Relaxed);
        layer.misses.store(0, Relaxed);
        if outcome.is_err() {
            layer.postponed_until.store(context.now() + FAILED_MILLIS, Relaxed);
        }
        drop((layer, context));

        match outcome {
            Ok(()) => backoff.reset(),
            Err(error) => {
                tracing::debug!(%error, "a layer was not copied to the local disk");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}
