//! How a timeline's layers are stacked. Pure: manifests store this value, and merges are
//! planned on it.
//!
//! ```text
//!  newer  ┌────────────────────────────────────┐  shared runs: each is a stretch of history
//!         ├────────────────────────────────────┤  over all keys
//!         ├───────────┬──────────┬─────────────┤
//!         ├───────────┤          ├─────────────┤  partitions: each is a range of keys and LSNs
//!  older  └───────────┴──────────┴─────────────┘  with its own stack of runs
//! ```
//! Of two versions of a key the older one lies further down, or in a partition further left. A
//! partition ends at a key and LSN, not just at a key, since the history of one key can be larger
//! than a merge. A run consists of *slices* of files, so partitions are split and joined without
//! reading a byte.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::Lsn;

use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::layer_meta::{LayerMeta, LayerName, Sample};

/// The part of a layer that belongs to a run. The layer's other entries belong to other runs, or
/// have been replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// The layer.
    pub layer: LayerName,
    /// The span of the entries that belong to the slice.
    pub span: Span,
    /// About how many bytes these take.
    pub bytes: u64,
    /// Its versions up to this LSN have been merged with all that they replace. Zero unless a merge
    /// down to the oldest run wrote it.
    pub cutoff: Lsn,
}

/// Slices sorted by key and LSN, without overlap. Not empty.
pub type Run = Vec<Slice>;

/// About how many bytes a run has.
pub fn bytes_of(run: &Run) -> u64 {
    run.iter().map(|slice| slice.bytes).sum()
}

/// Whether `next` begins at or after the end of `run`, so that together they are a run.
pub fn ends_before(run: &Run, next: &Run) -> bool {
    run.last().zip(next.first()).is_some_and(|(last, first)| last.span.end <= first.span.start)
}

/// The slices of a run that reach into `span`, each with the part of it that does.
pub fn slices_in(run: &Run, span: Span) -> impl DoubleEndedIterator<Item = (&Slice, Span)> {
    let from = &run[run.partition_point(|slice| slice.span.end <= span.start)..];
    let inside = &from[..from.partition_point(|slice| slice.span.start < span.end)];
    inside.iter().filter_map(move |slice| Some((slice, overlap(&slice.span, &span)?)))
}

/// A run that holds every version of a stretch of history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRun {
    /// The stretch begins after this LSN.
    pub start: Lsn,
    /// The stretch ends at this LSN, which belongs to it.
    pub end: Lsn,
    /// Its files.
    pub run: Run,
}

/// The layers of one timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tree {
    /// The layers that slices name.
    pub layers: BTreeMap<LayerName, Arc<LayerMeta>>,
    /// Oldest first.
    pub shared: Vec<SharedRun>,
    /// The runs of each partition, oldest first, by the key and LSN at which the partition begins.
    /// A partition ends where the next begins; the first begins at [`KeyLsn::MIN`].
    pub partitions: BTreeMap<KeyLsn, Vec<Run>>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree {
            layers: BTreeMap::new(),
            shared: Vec::new(),
            partitions: BTreeMap::from([(KeyLsn::MIN, Vec::new())]),
        }
    }
}

impl Tree {
    /// The span of the partition that contains `key_lsn`.
    pub fn partition_at(&self, key_lsn: KeyLsn) -> Span {
        let start =
            self.partitions.range(..=key_lsn).next_back().map_or(KeyLsn::MIN, |(start, _)| *start);
        let next = self.partitions.range((Excluded(key_lsn), Unbounded)).next();
        start..next.map_or(KeyLsn::END, |(end, _)| *end)
    }

    /// The runs that may have entries in `span`. Older versions of a key come first.
    pub fn runs_in(&self, span: &Span) -> impl DoubleEndedIterator<Item = &Run> + use<'_> {
        let start = self.partition_at(span.start).start;
        let in_partitions =
            self.partitions.range(start..span.end.max(start)).flat_map(|(_, runs)| runs);
        in_partitions.chain(self.shared.iter().map(|shared| &shared.run))
    }

    /// All slices.
    pub fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.runs_in(&KeyLsn::ALL).flatten()
    }

    /// The samples of a slice, each with the bytes that it stands for.
    pub fn samples(&self, slice: &Slice) -> impl Iterator<Item = (Sample, u64)> + use<'_> {
        let layer = &self.layers[&slice.layer];
        layer.samples_in(&slice.span).iter().map(|sample| (*sample, layer.bytes_of_samples(1)))
    }

    /// Whether a layer has a version at `lsn` or before.
    pub fn has_versions_until(&self, lsn: Lsn) -> bool {
        self.layers.values().any(|layer| layer.min_lsn <= lsn)
    }

    /// Bytes of all layers.
    pub fn bytes(&self) -> u64 {
        self.layers.values().map(|layer| layer.size).sum()
    }

    /// The height of the tallest stack of runs.
    pub fn depth(&self) -> usize {
        self.shared.len() + self.partitions.values().map(Vec::len).max().unwrap_or(0)
    }

    /// Registers new layers, which must be sorted by key and LSN. Returns them as a run, which the
    /// caller inserts into the tree.
    pub fn add(&mut self, layers: impl IntoIterator<Item = Arc<LayerMeta>>) -> Run {
        let slice = |layer: Arc<LayerMeta>| {
            let slice = Slice {
                layer: layer.name,
                span: layer.span(),
                bytes: layer.size,
                cutoff: Lsn::INVALID,
            };
            self.layers.insert(layer.name, layer);
            slice
        };
        layers.into_iter().map(slice).collect()
    }

    /// Forgets the layers that no slice names any more.
    pub fn sweep(&mut self) {
        let named: BTreeSet<LayerName> = self.slices().map(|slice| slice.layer).collect();
        self.layers.retain(|name, _| named.contains(name));
    }

    /// The part of a run in `span`; `None` if there is none.
    pub fn clip(&self, run: &Run, span: &Span) -> Option<Run> {
        let clipped = slices_in(run, span.clone()).map(|(slice, span)| {
            let layer = &self.layers[&slice.layer];
            Slice { bytes: layer.bytes_of_samples(layer.samples_in(&span).len()), span, ..*slice }
        });
        Some(clipped.collect::<Run>()).filter(|run| !run.is_empty())
    }

    /// Gives each partition its part of a run: `add` gets the partition's runs and that part.
    pub fn spread(&mut self, run: &Run, mut add: impl FnMut(&mut Vec<Run>, Run)) {
        let (Some(first), Some(last)) = (run.first(), run.last()) else { return };
        let mut key_lsn = first.span.start;
        while key_lsn < last.span.end {
            let partition = self.partition_at(key_lsn);
            if let Some(part) = self.clip(run, &partition) {
                add(self.partitions.entry(partition.start).or_default(), part);
            }
            key_lsn = partition.end;
        }
    }

    /// Starts a new partition at `key_lsn`.
    pub fn split(&mut self, key_lsn: KeyLsn) {
        let partition = self.partition_at(key_lsn);
        let runs = self.partitions.remove(&partition.start).unwrap_or_default();
        for half in [partition.start..key_lsn, key_lsn..partition.end]
            .into_iter()
            .filter(|half| !half.is_empty())
        {
            self.partitions
                .insert(half.start, runs.iter().filter_map(|run| self.clip(run, &half)).collect());
        }
    }

    /// Joins the partition that begins at `key_lsn` to the one before it. No key may have versions
    /// on both sides, unless the earlier partition has a single run. Otherwise an older version
    /// could end up above a newer one.
    pub fn join(&mut self, key_lsn: KeyLsn) {
        let right = self.partitions.remove(&key_lsn).unwrap_or_default();
        let start = self.partition_at(key_lsn).start;
        let left = self.partitions.entry(start).or_default();
        left.resize(left.len().max(right.len()), Run::new());
        left.iter_mut().zip(right).for_each(|(left, right)| left.extend(right));
    }

    /// Refuses a stored tree that this program cannot have written.
    pub fn check(&self) -> Result<(), String> {
        let fits = |run: &Run, bounds: &Span| {
            let is_inside = |slice: &Slice, bounds: &Span| {
                overlap(&slice.span, bounds).as_ref() == Some(&slice.span)
            };
            let has_layer = |slice: &Slice| {
                self.layers.get(&slice.layer).is_some_and(|layer| is_inside(slice, &layer.span()))
            };
            let is_in_order = run.is_sorted_by(|a, b| a.span.end <= b.span.start);
            !run.is_empty()
                && is_in_order
                && run.iter().all(|slice| has_layer(slice) && is_inside(slice, bounds))
        };

        let is_possible = self.layers.values().all(|layer| layer.is_possible())
            && self.partitions.contains_key(&KeyLsn::MIN)
            && self
                .partitions
                .iter()
                .all(|(start, runs)| runs.iter().all(|run| fits(run, &self.partition_at(*start))))
            && self.shared.iter().all(|shared| fits(&shared.run, &KeyLsn::ALL))
            && self.shared.is_sorted_by(|older, newer| older.end <= newer.start);
        if is_possible { Ok(()) } else { Err("it names impossible layers".into()) }
    }
}
