//! Leaves out of a merge what can no longer be read. This is the only place that drops versions.
//!
//! After the cutoff everything stays. Before it, the versions of a key fall into *stretches*, each
//! of which ends at a reader: a branch, or the cutoff. Of a stretch only what this reader sees is
//! kept, as one whole value where that saves space (hazard H-S20). Whatever cannot be decided
//! because of damage is kept.

use std::sync::Arc;

use types::{BLOCK_SIZE, Key, Lsn};

use crate::backoff::retry;
use crate::key_lsn::{Entry, KeyLsn};
use crate::retention::Retention;
use crate::timeline::Timeline;
use crate::timeline::whole::WholeValues;
use crate::{Meaning, StorageError, Value, Version};

/// Versions of a stretch that are gathered before they are made whole.
const STRETCH_MAX: usize = 1000;
/// Deltas without a whole value before them stay deltas below this size. Else a branch that changes
/// one row of each page would become a copy of its parent.
const DELTA_BYTES_MAX: usize = BLOCK_SIZE / 2;

/// The part of an ancestor's history that a timeline copies.
pub struct Inherited {
    /// Versions up to here are not copied.
    pub after: Lsn,
    /// Where the timeline stands. All its own versions are later.
    pub until: Lsn,
    /// Where it will stand; `None` if it becomes a root.
    pub new_base: Option<(Arc<Timeline>, Lsn)>,
}

/// Sees all entries of one merge, in their order.
pub struct Pruner<'a> {
    timeline: &'a Timeline,
    retention: &'a Retention,
    whole_values: WholeValues<'a>,
    /// From this key and LSN on, the merge has the oldest versions that the timeline itself holds;
    /// `None` if older runs take no part.
    oldest_from: Option<KeyLsn>,
    inherited: Option<Inherited>,
    stretch: Option<Stretch>,
    /// The key of the last stretch of which something was kept.
    last_kept: Option<Key>,
}

/// Versions of one key that have the same first reader.
struct Stretch {
    key: Key,
    reader: Lsn,
    /// Only versions above this count for the reader.
    floor: Lsn,
    /// Those that do, from the newest whole one on.
    versions: Vec<Version>,
}

impl<'a> Pruner<'a> {
    /// For a merge of `timeline`. From the key and LSN `oldest_from` on, the merge has the
    /// timeline's oldest versions.
    pub const fn new(
        timeline: &'a Timeline,
        retention: &'a Retention,
        oldest_from: Option<KeyLsn>,
        inherited: Option<Inherited>,
    ) -> Pruner<'a> {
        let whole_values = WholeValues::new(timeline, retention, None);
        Pruner {
            timeline,
            retention,
            whole_values,
            oldest_from,
            inherited,
            stretch: None,
            last_kept: None,
        }
    }

    /// Takes the next entries, and returns what is kept of them and of earlier ones. An empty piece
    /// is the end.
    pub async fn prune(&mut self, piece: Vec<Entry>) -> Result<Vec<Entry>, StorageError> {
        let mut kept = Vec::with_capacity(piece.len());
        if piece.is_empty() {
            self.end_stretch(&mut kept).await?;
        }

        for (key, lsn, value) in piece {
            let Some(reader) = self.retention.first_reader(lsn) else { continue };
            if self.inherited.as_ref().is_some_and(|inherited| lsn <= inherited.after) {
                continue;
            }

            if self
                .stretch
                .as_ref()
                .is_some_and(|stretch| (stretch.key, stretch.reader) != (key, reader))
            {
                self.end_stretch(&mut kept).await?;
            }
            if lsn > self.retention.cutoff {
                kept.push((key, lsn, value));
            } else if self.meaning(&key, &value) != Meaning::Event {
                self.add_to_stretch(key, reader, Version { lsn, value }, &mut kept).await?;
            }
        }
        Ok(kept)
    }

    fn meaning(&self, key: &Key, value: &Value) -> Meaning {
        if value.is_whole() {
            self.timeline.context.materialize.meaning(key, value.bytes())
        } else {
            Meaning::State
        }
    }

    async fn add_to_stretch(
        &mut self,
        key: Key,
        reader: Lsn,
        version: Version,
        kept: &mut Vec<Entry>,
    ) -> Result<(), StorageError> {
        let mut stretch = match self.stretch.take() {
            Some(stretch) => stretch,
            None => {
                Stretch { key, reader, floor: self.floor(key, reader).await?, versions: Vec::new() }
            }
        };

        if version.value.is_whole() {
            stretch.versions.clear();
        }
        if version.lsn > stretch.floor {
            stretch.versions.push(version);
        }

        if stretch.versions.len() >= STRETCH_MAX && !self.make_whole(&mut stretch).await? {
            self.keep(&mut stretch, kept);
        }
        self.stretch = Some(stretch);
        Ok(())
    }

    /// The LSN above which the versions of this merge count for `reader`.
    async fn floor(&mut self, key: Key, reader: Lsn) -> Result<Lsn, StorageError> {
        let floor = self.whole_values.floor(&key, reader).await;
        let Some(inherited) = &self.inherited else {
            return Ok(unless_damaged(floor)?.unwrap_or_default());
        };

        // Here damage is an error: the copy may leave out the mark of a dropped file, so it must
        // leave out all pages of that file.
        let floor = floor?.unwrap_or_default();
        if floor >= inherited.until {
            return Ok(floor);
        }

        let own =
            unless_damaged(retry(|| self.timeline.search_one(key, inherited.until, reader)).await)?;
        let is_replaced = own.first().is_some_and(|oldest| oldest.value.is_whole());
        Ok(if is_replaced { inherited.until } else { floor })
    }

    async fn end_stretch(&mut self, kept: &mut Vec<Entry>) -> Result<(), StorageError> {
        let Some(mut stretch) = self.stretch.take() else { return Ok(()) };

        let bytes: usize = stretch.versions.iter().map(|version| version.value.bytes().len()).sum();
        match &stretch.versions[..] {
            [] => return Ok(()),
            [only] if unless_damaged(self.hides_nothing(stretch.key, &only.value).await)? => {
                return Ok(());
            }
            [first, _, ..] if first.value.is_whole() || bytes > DELTA_BYTES_MAX => {
                self.make_whole(&mut stretch).await?;
            }
            _ => {}
        }

        self.keep(&mut stretch, kept);
        Ok(())
    }

    fn keep(&mut self, stretch: &mut Stretch, kept: &mut Vec<Entry>) {
        let key = stretch.key;
        self.last_kept = Some(key);
        kept.extend(stretch.versions.drain(..).map(|version| (key, version.lsn, version.value)));
    }

    /// Replaces the versions of a stretch by one. Returns whether that could be done.
    async fn make_whole(&mut self, stretch: &mut Stretch) -> Result<bool, StorageError> {
        let Some(lsn) = stretch.versions.last().map(|last| last.lsn) else { return Ok(false) };
        let Some(value) =
            unless_damaged(self.whole_values.build(&stretch.key, lsn, &stretch.versions).await)?
        else {
            return Ok(false);
        };

        stretch.versions = vec![Version { lsn, value }];
        Ok(true)
    }

    /// Whether a value is a tombstone that can be dropped, because nothing would come back without
    /// it: no older version here or in an ancestor, and none of the keys that it guards, which
    /// other merges drop (hazard H-S11).
    async fn hides_nothing(&self, key: Key, value: &Value) -> Result<bool, StorageError> {
        let Meaning::Tombstone { hides } = self.meaning(&key, value) else { return Ok(false) };
        let is_oldest = self.last_kept != Some(key)
            && self.oldest_from.is_some_and(|from| from <= KeyLsn::new(&key, Lsn::INVALID));
        // A child that is inheriting may be reading older files of this timeline, and asks here
        // which of their pages have ended. And an ancestor that is being left will not be there for
        // long to hide what its own ancestors have.
        let is_in_use = self.inherited.is_none()
            && (self.timeline.is_inheriting() || self.timeline.state().pins.has_holds());
        if !is_oldest || is_in_use {
            return Ok(false);
        }

        if let Some(guarded) = hides {
            let span =
                KeyLsn::new(guarded.start(), Lsn::INVALID)..KeyLsn::new(guarded.end(), Lsn::MAX);
            let files = self.timeline.files();
            if Box::pin(retry(|| files.has_entries(&span))).await? {
                return Ok(false);
            }
        }

        let base = self
            .inherited
            .as_ref()
            .map_or_else(|| self.timeline.ancestor(), |inherited| inherited.new_base.clone());
        let Some((ancestor, lsn)) = base else { return Ok(true) };
        let below = retry(|| ancestor.search_one(key, Lsn::INVALID, lsn)).await?;
        Ok(below.last().is_none_or(|newest| {
            matches!(self.meaning(&key, &newest.value), Meaning::Tombstone { .. })
        }))
    }
}

/// Turns damage into the answer "no" or "unknown": damage must not hold up the merge of other keys.
pub fn unless_damaged<T: Default>(answer: Result<T, StorageError>) -> Result<T, StorageError> {
    if let Err(StorageError::Corrupt(_)) = answer { Ok(T::default()) } else { answer }
}
