//! Replaces a damaged layer by a new one, which has its intact entries and new versions in place of
//! the lost ones. The user of this crate makes those versions again from their source.
//!
//! The new versions may be more than were lost, and deltas where whole values were. Neither changes
//! what a read finds, since a version may lie in several runs.
//!
//! A crash before the next manifest leaves the damaged layer in its place, and a new one that no
//! manifest names.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bucket::BucketError;
use bytes::Bytes;
use types::{Key, Lsn};

use crate::key_lsn::{Entry, KeyLsn, Span, overlap};
use crate::layer_meta::LayerMeta;
use crate::scrub::StoredLayer;
use crate::timeline::Timeline;
use crate::tree::Tree;
use crate::write::RunWriter;
use crate::{StorageError, format};

/// Entries that are written at a time: some megabytes.
const PIECE_ENTRIES: usize = 1024;

/// What a damaged layer has lost.
pub struct Loss {
    file: Bytes,
    meta: Arc<LayerMeta>,
    /// In order, and without overlap.
    spans: Vec<Span>,
}

impl Loss {
    /// The LSNs that the lost versions may have.
    pub fn lsns(&self) -> RangeInclusive<Lsn> {
        self.meta.min_lsn..=self.meta.max_lsn
    }

    /// Whether a version of any of these `keys` may be lost.
    pub fn touches(&self, keys: RangeInclusive<Key>) -> bool {
        let first = keys.start();
        let last = keys.end();
        self.overlaps(&(KeyLsn::new(first, Lsn::INVALID)..KeyLsn::new(last, Lsn::MAX)))
    }

    /// Whether the version of `key` at `lsn` has to be made again, if there is one.
    pub fn contains(&self, key: &Key, lsn: Lsn) -> bool {
        let key_lsn = KeyLsn::new(key, lsn);
        self.lsns().contains(&lsn) && self.overlaps(&(key_lsn..key_lsn.next()))
    }

    fn overlaps(&self, span: &Span) -> bool {
        let next = self.spans.get(self.spans.partition_point(|lost| lost.end <= span.start));
        next.is_some_and(|lost| lost.start < span.end)
    }
}

impl Timeline {
    /// Reads one of its layers from the object store, and finds the parts that are lost.
    pub async fn loss(&self, layer: &StoredLayer) -> Result<Loss, StorageError> {
        let file = match self.context.bucket.get(&layer.key).await {
            Err(BucketError::NotFound(_)) => Bytes::new(),
            file => file?,
        };

        let meta = layer.meta.clone();
        let reading = tokio::task::spawn_blocking(move || {
            let spans = format::salvage(&file, &meta).filter_map(Result::err).collect();
            Loss { file, meta, spans }
        });
        reading.await.map_err(|error| StorageError::Unavailable(error.to_string().into()))
    }

    /// Puts a new layer in the place of the one that has the `loss`. `versions` must be all that
    /// the loss [contains](Loss::contains) and that a reader can still see. Durable when this
    /// returns.
    pub async fn replace(&self, loss: &Loss, mut versions: Vec<Entry>) -> Result<(), StorageError> {
        let _turn = self.share().merge_turn().await;
        versions.retain(|(key, lsn, _)| loss.contains(key, *lsn));
        versions.sort_by_key(|(key, lsn, _)| (*key, *lsn));
        let mut versions = versions.into_iter().peekable();

        let mut writer = RunWriter::new(self).for_one_file();
        let mut piece = Vec::new();
        for part in format::salvage(&loss.file, &loss.meta) {
            match part {
                Ok(block) => piece.extend(block.entries()?),
                Err(lost) => piece.extend(std::iter::from_fn(|| {
                    versions.next_if(|(key, lsn, _)| KeyLsn::new(key, *lsn) < lost.end)
                })),
            }
            if piece.len() >= PIECE_ENTRIES {
                writer = writer.write(std::mem::take(&mut piece), false).await?;
            }
        }

        let empty = || StorageError::Corrupt("no version of it could be made again".into());
        let layer = writer.write(piece, true).await?.take_finished().pop().ok_or_else(empty)?;
        self.upload_output(&layer).await?;
        self.change(|state| {
            let edited = with_replacement(&state.files.tree, &loss.meta, layer.meta.clone());
            edited.check().map_err(|_| empty())?;
            // A merge may have replaced the old layer meanwhile. The new one is then deleted.
            if state.files.tree.layers.contains_key(&loss.meta.name) {
                state.edit_tree(vec![layer], |tree, _| *tree = edited);
                state.compaction.ask();
            }
            Ok::<(), StorageError>(())
        })?;
        self.publish().await
    }
}

/// `tree` with slices of the `new` layer in place of those of the `old` one.
fn with_replacement(tree: &Tree, old: &LayerMeta, new: Arc<LayerMeta>) -> Tree {
    let mut tree = tree.clone();
    let shared = tree.shared.iter_mut().map(|shared| &mut shared.run);
    for run in tree.partitions.values_mut().flatten().chain(shared) {
        run.retain_mut(|slice| {
            if slice.layer != old.name {
                return true;
            }
            slice.layer = new.name;
            overlap(&slice.span, &new.span()).map(|span| slice.span = span).is_some()
        });
    }
    tree.layers.insert(new.name, new);
    tree
}
