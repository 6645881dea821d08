//! New versions come in: into memory at once, into the object store with [`Timeline::flush`].

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;
use types::{Key, Lsn, Value};

use super::Timeline;
use super::state::State;
use crate::StorageError;
use crate::backpressure;
use crate::format::VALUE_BYTES_MAX;
use crate::key_lsn::Entry;
use crate::manifest::Origin;

/// How much of its share of memory a timeline may fill.
#[derive(Clone, Copy)]
struct Room {
    /// A layer is full at this fraction of the usual size.
    fraction: usize,
    /// Full layers that may wait to be written, beside the one that fills.
    frozen_max: usize,
    /// If the values of a batch are not copied: the size of the buffer that they keep alive.
    buffer_bytes: Option<usize>,
}

/// A timeline holds at most three times its share.
const USUAL: Room = Room { fraction: 1, frozen_max: 2, buffer_bytes: None };
/// For versions that are put ahead, so that a change larger than memory leaves most of the memory
/// to other timelines.
const AHEAD: Room = Room { fraction: 4, ..USUAL };
/// For a bulk load, which fills whatever it gets.
const BULK: Room = Room { fraction: 4, frozen_max: 1, ..USUAL };
/// How often a `put` that waits for room on the local disk checks again.
const DISK_DELAY: Duration = Duration::from_millis(100);

impl Timeline {
    /// Adds versions with `ingest_lsn < lsn <= end`; they become visible together, and `ingest_lsn`
    /// becomes `end`. An empty batch only moves `ingest_lsn`. Waits while too much is in memory
    /// only. Where a root begins there may be many batches at one LSN: an import.
    ///
    /// A key has one value at an LSN. A second one is refused, and nothing of its batch is stored.
    ///
    /// Waiting ends when a layer has been written to the local disk. That needs nothing that a
    /// waiting `put` holds, and no object store (hazard H-D21), until the layers that wait for it
    /// have filled their share of the disk (hazard H-S15).
    pub async fn put(&self, end: Lsn, batch: Vec<(Key, Lsn, Value)>) -> Result<(), StorageError> {
        self.put_when_there_is_room(USUAL, Some(end), end, &batch).await
    }

    /// As [`Timeline::put`] with a sixth of the memory, for a load that nothing reads meanwhile.
    /// The values are not copied. They may be slices of a buffer of `buffer_bytes`, all of which
    /// then stays in memory until they are written.
    pub async fn put_in_bulk(
        &self,
        end: Lsn,
        batch: Vec<(Key, Lsn, Value)>,
        buffer_bytes: usize,
    ) -> Result<(), StorageError> {
        let value_bytes = batch.iter().map(|(_, _, value)| value.bytes().len()).sum();
        let buffer_bytes = (!batch.is_empty()).then(|| buffer_bytes.max(value_bytes));
        self.put_when_there_is_room(Room { buffer_bytes, ..BULK }, Some(end), end, &batch).await
    }

    /// Adds a part of the versions at `lsn`, which is after `ingest_lsn`. They stay invisible until
    /// a [`Timeline::put`] has reached `lsn`, so one change can be larger than memory. A crash in
    /// between leaves invisible versions, which are put again later with the same values.
    pub async fn put_ahead(
        &self,
        lsn: Lsn,
        batch: Vec<(Key, Lsn, Value)>,
    ) -> Result<(), StorageError> {
        self.put_when_there_is_room(AHEAD, None, lsn, &batch).await
    }

    /// Adds versions up to `last`. `ingest_lsn` becomes `end`, or stays if that is `None`.
    async fn put_when_there_is_room(
        &self,
        room: Room,
        end: Option<Lsn>,
        last: Lsn,
        batch: &[Entry],
    ) -> Result<(), StorageError> {
        while self.unsent_at_limit().is_some() {
            self.state().check_running()?;
            tokio::time::sleep(DISK_DELAY).await;
        }

        let now = self.share.merge_clock.nanos();
        let merges_busy =
            Duration::from_nanos(now.saturating_sub(self.merge_nanos.swap(now, Relaxed)));
        let delay = backpressure::delay(self.depth_to_merge(), merges_busy);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }

        loop {
            if let Some(outcome) = self.try_put(room, end, last, batch) {
                return outcome;
            }
            self.wait(|state| {
                (state.frozen.len() < room.frozen_max || state.halted.is_some()).then_some(())
            })
            .await;
        }
    }

    /// The bytes of its project's layers that wait for the object store, if they are too many and
    /// some of them are this timeline's. The project's figure may be a second old, in which a bulk
    /// load writes hundreds of megabytes.
    fn unsent_at_limit(&self) -> Option<u64> {
        let (own, project) =
            (self.files().unsent_bytes(), self.share.unsent_at_limit.load(Relaxed));
        let is_full = project > 0 || own >= self.context.config.unsent_bytes;
        (is_full && own > 0).then_some(project.max(own))
    }

    /// How many uploaded layers a read may have to search; zero if merges cannot reduce that.
    fn depth_to_merge(&self) -> usize {
        let state = self.state();
        if state.compaction.is_wanted() {
            state.files.depth - state.files.unsent().len()
        } else {
            0
        }
    }

    /// See [`crate::TimelineStats::slowed`]. The first step of backpressure is normal, and is not
    /// reported.
    pub(super) fn why_slowed(&self) -> Option<String> {
        if let Some(bytes) = self.unsent_at_limit() {
            return Some(format!("{} MiB of layers wait for the object store", bytes >> 20));
        }
        let depth = self.depth_to_merge();
        (depth > backpressure::SLOW_DEPTH).then(|| {
            format!("compaction is behind, and a read may have to look through {depth} layers")
        })
    }

    /// Returns `None` while there is no room.
    fn try_put(
        &self,
        room: Room,
        end: Option<Lsn>,
        last: Lsn,
        batch: &[Entry],
    ) -> Option<Result<(), StorageError>> {
        let layer_bytes = self.share.layer_bytes.load(Relaxed) / room.fraction;
        let mut state = self.state_mut();
        if let Some(error) = &state.halted {
            return Some(Err(error.clone()));
        }
        if state.hidden {
            return Some(Err(StorageError::Conflict(format!(
                "timeline {} is only kept for its branches",
                self.id
            ))));
        }

        let ingest_lsn = state.lsns.ingest_lsn;
        let end = end.unwrap_or(ingest_lsn);
        let is_import = self.origin == Origin::Root { lsn: ingest_lsn };
        let is_new = |lsn: Lsn| lsn > ingest_lsn || (is_import && lsn == ingest_lsn);
        let fits = |(_, lsn, value): &Entry| {
            is_new(*lsn) && *lsn <= last && value.bytes().len() <= VALUE_BYTES_MAX
        };
        if end < ingest_lsn || !batch.iter().all(fits) {
            let message = format!(
                "a batch up to {last} after {ingest_lsn} holds versions outside of that, or \
                 enormous ones"
            );
            return Some(Err(StorageError::Invalid(message)));
        }

        let is_full = state.open.bytes() >= layer_bytes;
        if is_full {
            if state.frozen.len() >= room.frozen_max {
                return None;
            }
            state.freeze();
        }

        let outcome = insert(&mut state, batch, room, is_import);
        if outcome.is_ok() && (end > ingest_lsn || !batch.is_empty()) {
            state.lsns.ingest_lsn = end;
            state.dirty_since.get_or_insert_with(Instant::now);
        }
        drop(state);

        self.arrivals.send_replace(());
        // Also after a refused batch: the layer that was full waits to be written.
        if is_full {
            self.changes.send_replace(());
        }
        Some(outcome)
    }

    /// Writes everything that was put before this call to the object store. When it returns,
    /// `remote_consistent_lsn` is at least what `ingest_lsn` was. While the object store is
    /// unreachable, this call waits.
    pub async fn flush(&self) -> Result<(), StorageError> {
        // Several puts may end at one LSN, so the LSN alone does not say that all of them are
        // stored: their layers must be, too.
        let (end, last) = self.change(|state| {
            state.freeze();
            (state.lsns.ingest_lsn, state.frozen.back().cloned())
        });

        self.wait(|state| {
            if let Some(error) = &state.halted {
                return Some(Err(error.clone()));
            }
            let is_written = last
                .as_ref()
                .is_none_or(|last| !state.frozen.iter().any(|frozen| Arc::ptr_eq(frozen, last)));
            let is_uploaded = || state.files.unsent().iter().all(|run| run.end > end);
            (is_written && is_uploaded() && state.lsns.remote_consistent_lsn >= end)
                .then_some(Ok(()))
        })
        .await?;

        // If the LSN had not moved, the uploaded layers may not be in a manifest yet.
        self.publish().await
    }
}

/// Adds all versions to the open layer, or none if a key gets a second value at an LSN.
fn insert(
    state: &mut State,
    batch: &[Entry],
    room: Room,
    is_import: bool,
) -> Result<(), StorageError> {
    for (index, (key, lsn, value)) in batch.iter().enumerate() {
        // An import puts many batches at one LSN, so a layer that is full already may have this
        // version.
        let is_frozen =
            is_import && state.frozen.iter().any(|frozen| frozen.layer.contains(*key, *lsn));
        let is_new = !is_frozen
            && match room.buffer_bytes {
                Some(_) => state.open.insert_uncopied(*key, *lsn, value.clone()),
                None => state.open.insert(*key, *lsn, value),
            };
        if !is_new {
            batch[..index].iter().for_each(|(key, lsn, _)| state.open.remove(*key, *lsn));
            return Err(StorageError::Invalid(format!("{key:?} got a second value at {lsn}")));
        }
    }
    state.open.count_buffer(room.buffer_bytes.unwrap_or(0));
    Ok(())
}
