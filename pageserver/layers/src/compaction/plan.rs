//! Decides what compaction does next, and what the tree looks like afterwards. Pure: values in,
//! values out.
//!
//! Two things are bounded here. *Depth*: there are at most four shared runs and six in a partition,
//! and one more of each until its merge has ended, so a read meets twelve at most. *Garbage*: a
//! partition is rewritten when a quarter of it may be garbage.
//!
//! A large table that is imported arrives as *sequential* runs: each begins after the last key of
//! the one before. A merge would have nothing to sort, so they are rewritten only for the sake of
//! larger files. The same holds for the files with the new pages of a table that is loaded through
//! SQL, although the rest of their runs has to be merged ([`Division`]).

mod division;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use types::Lsn;

use crate::key_lsn::{KeyLsn, Span, overlap};
use crate::layer_meta::{LayerName, Sample};
use crate::retention::Retention;
use crate::tree::{Run, SharedRun, Slice, Tree, bytes_of, ends_before};
pub use division::Division;

/// Most shared runs at rest.
pub const SHARED_RUNS_MAX: usize = 4;
/// Most runs of a partition at rest.
const PARTITION_RUNS_MAX: usize = 6;
/// A partition's merge for depth may read this many times the size of its two newest runs at once.
/// A larger merge waits for its turn.
const MERGE_AT_ONCE: u64 = 4;
/// A partition is rewritten when one in this many bytes is garbage: at most three bytes are written
/// for each that is freed.
const PARTITION_GARBAGE_ONE_IN: u64 = 4;
/// Shared runs are cut into partitions when their garbage exceeds one in this many bytes of the
/// timeline.
const SHARED_GARBAGE_ONE_IN: u64 = 16;
/// Merging this many bytes costs about as much as one request of a query.
const BYTES_PER_REQUEST: u64 = 128 << 10;
/// The requests that a merge must have saved to pay for its own, however small it is.
pub const EXTRA_REQUESTS_MIN: u64 = 128;

/// How large things may grow, in bytes. Smaller for small timelines, so that no merge holds much of
/// one twice.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// What one merge reads.
    pub merge: u64,
    /// All shared runs together.
    shared: u64,
    /// A partition.
    pub partition: u64,
}

impl Sizes {
    /// For a timeline of `bytes`, if a merge may read `merge`. The margins are for the next flush,
    /// and because slices are only estimated.
    pub fn new(merge: u64, bytes: u64) -> Sizes {
        let unit = (bytes / 6).clamp(merge / 128, merge);
        Sizes { merge, shared: unit / 8 * 7, partition: unit / 4 * 3 }
    }

    /// Size of the files that a merge writes. A partition has several, so that little of it lies
    /// across the border when it is split.
    pub const fn file(&self) -> u64 {
        self.partition / 4
    }

    /// Smaller files never count as sequential, since the manifest would have to name too many.
    fn sequential_file(&self) -> u64 {
        (self.shared / 1024).max(self.merge / 8192)
    }

    /// Smaller sequential files are rewritten on their way into the partitions.
    const fn lasting_file(&self) -> u64 {
        self.file() / 8
    }
}

/// A step that reads and writes layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Merge {
    /// These shared runs become one.
    Shared(Range<usize>),
    /// This many of the oldest shared runs become one new run in each partition.
    Cut(usize),
    /// The newest runs of a partition become one.
    Partition {
        /// The partition's range of keys and LSNs.
        span: Span,
        /// How many of its oldest runs stay as they are.
        kept: usize,
    },
}

impl Merge {
    /// The runs that it replaces.
    pub fn inputs<'a>(&self, tree: &'a Tree) -> Vec<&'a Run> {
        match self {
            Merge::Shared(range) => {
                tree.shared[range.clone()].iter().map(|shared| &shared.run).collect()
            }
            Merge::Cut(count) => Merge::Shared(0..*count).inputs(tree),
            Merge::Partition { span, kept } => {
                tree.partitions[&span.start][*kept..].iter().collect()
            }
        }
    }

    /// Puts its output, which may be empty, in the place of its inputs. It was written with this
    /// `division` and this `cutoff`.
    pub fn apply(&self, tree: &mut Tree, division: &Division, mut output: Run, cutoff: Lsn) {
        // The repair of a layer may have replaced such a slice since the merge began.
        let kept = self.inputs(tree).into_iter().flatten().filter(|slice| division.keeps(slice));
        output.extend(kept.cloned());
        output.sort_by_key(|slice| slice.span.start);

        match self {
            Merge::Shared(range) => {
                let merged = SharedRun {
                    start: tree.shared[range.start].start,
                    end: tree.shared[range.end - 1].end,
                    run: output,
                };
                tree.shared
                    .splice(range.clone(), Some(merged).filter(|merged| !merged.run.is_empty()));
                return;
            }
            Merge::Cut(count) => drop(tree.shared.drain(..count)),
            Merge::Partition { span, kept } => {
                tree.partitions.entry(span.start).or_default().truncate(*kept)
            }
        }

        tree.spread(&output, |runs, mut part| {
            if runs.is_empty() {
                let written = part.iter_mut().filter(|slice| !division.keeps(slice));
                written.for_each(|slice| slice.cutoff = cutoff);
            }
            runs.push(part);
        });
    }
}

/// A step that only changes the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reshape {
    /// Splits a partition in two at this point ([`Tree::split`]).
    Split(KeyLsn),
    /// Joins the partition that starts here with the one before it ([`Tree::join`]).
    Join(KeyLsn),
    /// The oldest shared run goes into the partitions as it is.
    Lower,
    /// This shared run takes the files of the next, which begins after its end.
    Append(usize),
}

impl Reshape {
    /// Takes the step.
    pub fn apply(self, tree: &mut Tree) {
        match self {
            Reshape::Split(key_lsn) => tree.split(key_lsn),
            Reshape::Join(key_lsn) => tree.join(key_lsn),
            Reshape::Lower => {
                let oldest = tree.shared.remove(0);
                tree.spread(&oldest.run, |runs, part| match runs.last_mut() {
                    Some(newest) if ends_before(newest, &part) => newest.extend(part),
                    _ => runs.push(part),
                });
            }
            Reshape::Append(older) => {
                let newer = tree.shared.remove(older + 1);
                tree.shared[older].end = newer.end;
                tree.shared[older].run.extend(newer.run);
            }
        }
    }
}

/// Entries that could not be read.
pub struct Unreadable {
    /// Their layer.
    pub layer: LayerName,
    /// Their range of keys and LSNs.
    pub span: Span,
    /// Whether it is too early to try again.
    pub is_backing_off: bool,
}

/// What is known about garbage under one retention.
pub struct Survey {
    /// That retention.
    pub retention: Retention,
    /// Samples that a truncation or a drop has ended before their first reader.
    pub ended: BTreeSet<KeyLsn>,
    /// Layers that were written for the sake of garbage under it. Doing so again would free
    /// nothing, whatever their samples say.
    pub rewritten: BTreeSet<LayerName>,
}

impl Survey {
    /// Whether merging frees the bytes of a sample, or as many of what it replaces.
    fn is_garbage(&self, slice: &Slice, sample: &Sample) -> bool {
        let lsn = sample.key_lsn.lsn();
        let Some(reader) = self.retention.first_reader(lsn) else { return true };
        let has_left_retention = slice.cutoff < lsn && lsn <= self.retention.cutoff;
        has_left_retention
            || sample.until.is_some_and(|until| until <= reader)
            || self.ended.contains(&sample.key_lsn)
    }

    fn garbage(&self, tree: &Tree, slice: &Slice) -> u64 {
        if self.rewritten.contains(&slice.layer) {
            return 0;
        }
        tree.samples(slice)
            .filter(|(sample, _)| self.is_garbage(slice, sample))
            .map(|(_, bytes)| bytes)
            .sum()
    }
}

/// Plans for one tree. The caller takes a [reshape](Planner::reshape) first, then merges [for
/// depth](Planner::for_depth), then [for garbage](Planner::for_garbage), then [for
/// reads](Planner::for_reads).
pub struct Planner<'a> {
    /// The tree.
    pub tree: &'a Tree,
    /// How many of its shared runs the object store has. The others are left alone.
    pub sent: usize,
    /// Limits.
    pub sizes: Sizes,
    /// Known damage.
    pub unreadable: &'a [Unreadable],
}

impl Planner<'_> {
    fn partitions(&self) -> impl Iterator<Item = (Span, &Vec<Run>)> {
        let ends = self.tree.partitions.keys().skip(1).chain([&KeyLsn::END]);
        self.tree.partitions.iter().zip(ends).map(|((start, runs), end)| (*start..*end, runs))
    }

    fn shared(&self) -> impl Iterator<Item = &Run> {
        self.tree.shared[..self.sent].iter().map(|shared| &shared.run)
    }

    fn damage_in(&self, run: &Run) -> impl Iterator<Item = &Unreadable> {
        let hits = |damage: &Unreadable, slice: &Slice| {
            slice.layer == damage.layer && overlap(&slice.span, &damage.span).is_some()
        };
        self.unreadable.iter().filter(move |damage| run.iter().any(|slice| hits(damage, slice)))
    }

    /// How many of a partition's oldest runs cannot be merged now.
    fn blocked(&self, runs: &[Run]) -> usize {
        runs.iter()
            .rposition(|run| self.damage_in(run).any(|damage| damage.is_backing_off))
            .map_or(0, |newest| newest + 1)
    }

    /// Keeps partitions at their size, and gives damage a partition of its own, so that it holds up
    /// no other keys. Then spares sequential runs their merges.
    pub fn reshape(&self) -> Option<Reshape> {
        if self
            .shared()
            .any(|run| self.damage_in(run).next().is_some() || bytes_of(run) > self.sizes.merge)
        {
            return Some(Reshape::Lower);
        }

        // The partition before this one, unless it is damaged: its bytes and its number of runs.
        let mut before: Option<(u64, usize)> = None;
        for (span, runs) in self.partitions() {
            let is_inside = |key_lsn: &KeyLsn| span.start < *key_lsn && *key_lsn < span.end;
            let damage: Vec<&Unreadable> =
                runs.iter().flat_map(|run| self.damage_in(run)).collect();
            if let Some(edge) = damage
                .iter()
                .flat_map(|damage| [damage.span.start, damage.span.end])
                .find(is_inside)
            {
                return Some(Reshape::Split(edge));
            }

            let bytes: u64 = runs.iter().map(bytes_of).sum();
            if bytes > self.sizes.partition
                && let Some(middle) = middle(self.tree, runs)
            {
                return Some(Reshape::Split(middle));
            }

            let is_between_keys = span.start.lsn() == Lsn::INVALID;
            let is_small = |other: u64| other + bytes <= self.sizes.partition / 2;
            if damage.is_empty()
                && before
                    .is_some_and(|(other, runs)| is_small(other) && (is_between_keys || runs <= 1))
            {
                return Some(Reshape::Join(span.start));
            }

            before = damage.is_empty().then_some((bytes, runs.len()));
        }

        let has_room = self.partitions().all(|(_, runs)| runs.len() <= PARTITION_RUNS_MAX);
        match self.first_sequential()? {
            run if !self.has_files_of(run, self.sizes.lasting_file()) => Some(Reshape::Append(run)),
            0 if has_room => Some(Reshape::Lower),
            _ => None,
        }
    }

    /// The oldest shared run that the next one continues.
    fn first_sequential(&self) -> Option<usize> {
        let shared = &self.tree.shared;
        let is_large = |run| self.has_files_of(run, self.sizes.sequential_file());
        (0..self.sent.saturating_sub(1)).find(|&run| {
            ends_before(&shared[run].run, &shared[run + 1].run)
                && is_large(run)
                && is_large(run + 1)
        })
    }

    /// Whether the files of a shared run have at least this many `bytes` on average.
    fn has_files_of(&self, run: usize, bytes: u64) -> bool {
        let run = &self.tree.shared[run].run;
        bytes_of(run) >= bytes * run.len() as u64
    }

    /// The merges that bring the number of runs back to its bounds. None of them changes the inputs
    /// of another.
    pub fn for_depth(&self) -> Vec<Merge> {
        let shared: Vec<u64> = self.shared().map(bytes_of).collect();
        let is_full = shared.iter().sum::<u64>() > self.sizes.shared;
        // Sequential runs can be lowered once the runs below them are gone.
        let to_cut =
            self.first_sequential().filter(|run| *run > 0).or(is_full.then_some(self.sent));
        if to_cut.is_none() && shared.len() > SHARED_RUNS_MAX {
            return vec![Merge::Shared(runs_to_keep(&shared, SHARED_RUNS_MAX)..shared.len())];
        }

        let too_deep = self
            .partitions()
            .filter(|(_, runs)| runs.len() > PARTITION_RUNS_MAX)
            .filter_map(|(span, runs)| {
                let sizes: Vec<u64> = runs.iter().map(bytes_of).collect();
                let untouched =
                    runs_out_of_turn(&sizes, PARTITION_RUNS_MAX, draw(span.start, runs));
                let kept = (untouched
                    + runs_to_keep(&sizes[untouched..], PARTITION_RUNS_MAX - untouched))
                .max(self.blocked(runs));
                (kept + 1 < runs.len()).then_some(Merge::Partition { span, kept })
            });
        let merges: Vec<Merge> = too_deep.collect();
        // Partitions first: a cut adds a run to each of them.
        match to_cut {
            Some(runs) if merges.is_empty() => vec![self.cut(runs)],
            _ => merges,
        }
    }

    /// Cuts this many of the oldest shared runs, or as many as one merge may read.
    fn cut(&self, runs: usize) -> Merge {
        let sums = self.shared().take(runs).scan(0, |sum, run| {
            *sum += bytes_of(run);
            Some(*sum)
        });
        Merge::Cut(sums.take_while(|sum| *sum <= self.sizes.merge).count().max(1))
    }

    /// A merge that would have saved queries more than it costs. `extra_requests` says for a layer
    /// how often a query has fetched a key from it and from a newer run as well (hazard H-S34).
    pub fn for_reads(&self, extra_requests: impl Fn(LayerName) -> u64) -> Option<Merge> {
        let wasted = |slice: &Slice| {
            let share = slice.bytes as f64 / self.tree.layers[&slice.layer].size as f64;
            (extra_requests(slice.layer) as f64 * share) as u64
        };
        let pays = |merge: &Merge| {
            let runs = merge.inputs(self.tree);
            let bytes: u64 = runs.iter().copied().map(bytes_of).sum();
            // The merged run will cost the requests that the newest one costs now.
            let requests: u64 = runs.iter().rev().skip(1).copied().flatten().map(wasted).sum();
            requests >= EXTRA_REQUESTS_MIN.max(bytes / BYTES_PER_REQUEST)
                && bytes <= self.sizes.merge
        };

        let of_partitions = self.partitions().flat_map(|(span, runs)| {
            (self.blocked(runs)..runs.len())
                .map(move |kept| Merge::Partition { span: span.clone(), kept })
        });
        std::iter::once(Merge::Cut(self.sent)).chain(of_partitions).find(pays)
    }

    /// The merge that frees the largest share of what it reads, if one is worth it.
    pub fn for_garbage(&self, survey: &Survey) -> Option<Merge> {
        let tree = self.tree;
        let in_shared: u64 = self.shared().flatten().map(|slice| survey.garbage(tree, slice)).sum();
        if in_shared * SHARED_GARBAGE_ONE_IN > tree.bytes() {
            return Some(self.cut(self.sent));
        }

        // A file stays whole until its last slice is replaced. What is replaced already counts as
        // garbage of the others.
        let mut named: BTreeMap<LayerName, (u64, u64)> = BTreeMap::new();
        for slice in tree.slices() {
            let (bytes, slices) = named.entry(slice.layer).or_default();
            *bytes += slice.bytes;
            *slices += 1;
        }
        let replaced_beside = |slice: &Slice| {
            let (bytes, slices) = named[&slice.layer];
            tree.layers[&slice.layer].size.saturating_sub(bytes) / slices
        };

        let shares = self.partitions().filter(|(_, runs)| self.blocked(runs) == 0).filter_map(
            |(span, runs)| {
                let garbage: u64 = runs
                    .iter()
                    .flatten()
                    .map(|slice| survey.garbage(tree, slice) + replaced_beside(slice))
                    .sum();
                let bytes: u64 =
                    runs.iter().flatten().map(|slice| slice.bytes + replaced_beside(slice)).sum();
                (garbage > 0 && garbage * PARTITION_GARBAGE_ONE_IN >= bytes)
                    .then(|| (garbage * 100 / bytes.max(1), span))
            },
        );
        shares
            .max_by_key(|(percent, _)| *percent)
            .map(|(_, span)| Merge::Partition { span, kept: 0 })
    }
}

/// How many of the oldest runs stay as they are when there are more than `runs_max`. `sizes` are
/// their bytes, oldest first.
///
/// This is Bentley and Saxe's binomial transform, told by sizes so that runs need not arrive in
/// equal portions. In it the run that is `i`th from the top has `d / i` times the bytes of all
/// above it when its turn comes, and `d` grows by one with each merge that it has seen. The run
/// with the lowest `d` is merged with all above it.
pub fn runs_to_keep(sizes: &[u64], runs_max: usize) -> usize {
    let merges_seen = |run: &usize| {
        let above: u64 = sizes[run + 1..].iter().sum::<u64>().max(1);
        ((runs_max - run) as u64 * sizes[*run] + above / 2) / above
    };
    (0..runs_max).min_by_key(merges_seen).unwrap_or(0)
}

/// How many of a partition's oldest runs take no part in its next merge, even if they are due.
/// `draw` is evenly spread over all its values.
///
/// Evenly written partitions have runs of the same sizes, so all would be due for their largest
/// merge after the same cut, and the next cut would wait until the whole timeline is rewritten
/// (hazard H-S64). So a merge that is `n` times as large as allowed gets its turn after one cut in
/// `n`, and the partition makes a smaller one meanwhile. The work between two cuts then does not
/// grow with the timeline.
fn runs_out_of_turn(sizes: &[u64], runs_max: usize, draw: u32) -> usize {
    let bytes_from = |run: usize| u128::from(sizes[run..].iter().sum::<u64>());
    let smallest = runs_max - 1;
    let allowed = bytes_from(smallest) * u128::from(MERGE_AT_ONCE);
    (0..smallest)
        .find(|run| (bytes_from(*run) * u128::from(draw)) >> u32::BITS <= allowed)
        .unwrap_or(smallest)
}

/// A number that differs from partition to partition and from cut to cut: the names of layers are
/// random.
fn draw(partition: KeyLsn, runs: &[Run]) -> u32 {
    let newest = runs.last().and_then(|run| run.first()).map_or(0, |slice| slice.layer.number);
    let mut hasher = DefaultHasher::new();
    (partition.0, newest).hash(&mut hasher);
    hasher.finish() as u32
}

/// The key and LSN that divide the bytes of a partition in two, between keys if that leaves
/// something on both sides.
fn middle(tree: &Tree, runs: &[Run]) -> Option<KeyLsn> {
    let samples = sorted_samples(tree, runs.iter());
    let first = samples.first()?.0;
    let middle = key_lsn_after(&samples, samples.iter().map(|(_, bytes)| bytes).sum::<u64>() / 2)?;
    [middle.key_span().start, middle].into_iter().find(|key_lsn| *key_lsn > first)
}

/// The keys and LSNs of the samples of `runs` in order, with the bytes that each stands for.
pub fn sorted_samples<'a>(tree: &Tree, runs: impl Iterator<Item = &'a Run>) -> Vec<(KeyLsn, u64)> {
    let mut samples: Vec<_> = runs
        .flatten()
        .flat_map(|slice| tree.samples(slice))
        .map(|(sample, bytes)| (sample.key_lsn, bytes))
        .collect();
    samples.sort_unstable();
    samples
}

/// The first sample at which the running total of bytes exceeds `bytes`.
pub fn key_lsn_after(samples: &[(KeyLsn, u64)], bytes: u64) -> Option<KeyLsn> {
    let mut sum = 0;
    let found = samples.iter().find(|(_, more)| {
        sum += more;
        sum > bytes
    });
    found.map(|(key_lsn, _)| *key_lsn)
}

#[cfg(test)]
mod tests;
