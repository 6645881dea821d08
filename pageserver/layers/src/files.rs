//! What a timeline has in files at one moment: the tree, and the layers in it as they can be read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use types::Lsn;

use crate::StorageError;
use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::layer::{Layer, Wait};
use crate::layer_meta::LayerName;
use crate::manifest::rules;
use crate::parts::reader::Reader;
use crate::search::{Scan, Search};
use crate::tree::{Run, SharedRun, Tree, bytes_of, slices_in};

/// The slices of a run, ready to be read.
pub type OpenRun = Vec<(Arc<Layer>, Span)>;

/// An immutable snapshot of a timeline's layers. No layer is deleted while a snapshot includes it.
pub struct Files {
    /// How the layers lie on each other.
    pub tree: Arc<Tree>,
    /// The layers of `tree`.
    pub layers: BTreeMap<LayerName, Arc<Layer>>,
    /// [`Tree::depth`], which every batch of ingest asks for.
    pub depth: usize,
}

impl Files {
    /// `layers` are those that `tree` names.
    pub fn new(tree: Arc<Tree>, layers: impl IntoIterator<Item = Arc<Layer>>) -> Files {
        Files {
            depth: tree.depth(),
            tree,
            layers: layers.into_iter().map(|layer| (layer.meta.name, layer)).collect(),
        }
    }

    /// How many of the shared runs a manifest can name. Partitions hold nothing but uploaded
    /// layers.
    pub fn sent_runs(&self) -> usize {
        let is_uploaded = |shared: &SharedRun| {
            shared.run.iter().all(|slice| self.layers[&slice.layer].uploaded.load(Relaxed))
        };
        rules::nameable_runs(self.tree.shared.iter().map(is_uploaded))
    }

    /// The runs that wait for the object store, oldest first.
    pub fn unsent(&self) -> &[SharedRun] {
        &self.tree.shared[self.sent_runs()..]
    }

    /// Bytes of these runs.
    pub fn unsent_bytes(&self) -> u64 {
        self.unsent().iter().map(|shared| bytes_of(&shared.run)).sum()
    }

    /// See [`Layer::is_upload_begun`].
    pub fn is_upload_begun(&self, shared: &SharedRun) -> bool {
        shared.run.iter().any(|slice| self.layers[&slice.layer].is_upload_begun.load(Relaxed))
    }

    /// The part of a run in `span`.
    pub fn open(&self, run: &Run, span: &Span) -> OpenRun {
        slices_in(run, span.clone())
            .map(|(slice, span)| (self.layers[&slice.layer].clone(), span))
            .collect()
    }

    /// The layers with their parts in `span` that may have versions up to `at`. Older versions of a
    /// key come first.
    fn parts(&self, span: &Span, at: Lsn) -> Vec<(&Layer, Span)> {
        let slices = self.tree.runs_in(span).flat_map(|run| slices_in(run, span.clone()));
        slices
            .map(|(slice, span)| (&*self.layers[&slice.layer], span))
            .filter(|(layer, _)| layer.meta.min_lsn <= at)
            .collect()
    }

    /// Adds the versions up to `at` to a search, until it is done.
    pub async fn search(
        &self,
        search: &mut Search,
        at: Lsn,
        reader: &Reader,
        wait: Wait,
    ) -> Result<(), StorageError> {
        for (layer, span) in self.parts(&search.span(at), at).into_iter().rev() {
            if layer.meta.max_lsn > search.floor
                && layer.search(search, &span, reader, wait).await?
            {
                break;
            }
        }
        Ok(())
    }

    /// The same for searches of neighbouring keys, in ascending order.
    pub async fn search_in_order(
        &self,
        searches: &mut [Search],
        at: Lsn,
        reader: &Reader,
        wait: Wait,
    ) -> Result<(), StorageError> {
        let (Some(first), Some(last)) = (searches.first(), searches.last()) else { return Ok(()) };
        let span = KeyLsn::new(&first.key, Lsn::INVALID)..last.span(at).end;
        for (layer, span) in self.parts(&span, at).into_iter().rev() {
            layer.search_in_order(searches, &span, at, reader, wait).await?;
        }
        Ok(())
    }

    /// Adds the versions up to `at` to a scan.
    pub async fn scan(&self, scan: &mut Scan, at: Lsn) -> Result<(), StorageError> {
        for (layer, part) in self.parts(&scan.span, at).into_iter().rev() {
            if let Some(part) = overlap(&part, &scan.span) {
                scan.add(layer.scan(part, at, scan.limit).await?);
            }
        }
        Ok(())
    }

    /// Whether there is any version in `span`.
    pub async fn has_entries(&self, span: &Span) -> Result<bool, StorageError> {
        for (layer, part) in self.parts(span, Lsn::MAX) {
            if layer.has_entries(part).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
