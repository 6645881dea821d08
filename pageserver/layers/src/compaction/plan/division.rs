//! Which files of its inputs a merge has to rewrite, and which it can take over as they are.
//!
//! A load adds pages at the end of a table, and changes its size and its indexes too. So its runs
//! overlap, but the new pages in them do not. They have files of their own
//! ([`MemoryLayer::appended`](crate::memory::MemoryLayer::appended)), which no merge has to read.

use super::{Merge, Sizes};
use crate::key_lsn::{KeyLsn, Span};
use crate::tree::{Run, Slice, Tree, slices_in};

/// A merge takes over no more files than this. Each costs a request, and an open file until then.
const FILES_MAX: u64 = 512;

/// The inputs of a merge, divided.
pub struct Division {
    /// What is rewritten of each run.
    pub read: Vec<Run>,
    /// The keys and LSNs at which the output starts a new file, in order.
    pub borders: Vec<KeyLsn>,
    /// The spans of the slices that stay as they are. No other input reaches into them.
    kept: Vec<Span>,
}

impl Division {
    /// For a `merge` in this `tree`.
    pub fn new(merge: &Merge, tree: &Tree, sizes: Sizes) -> Division {
        let smallest = sizes.merge / FILES_MAX;
        let (bytes_min, partitions) = match merge {
            Merge::Shared(_) => (smallest, Vec::new()),
            Merge::Cut(_) => {
                (smallest.max(sizes.lasting_file()), tree.partitions.keys().copied().collect())
            }
            // It may be meant to free the garbage in any of its files.
            Merge::Partition { .. } => (u64::MAX, Vec::new()),
        };

        let inputs = merge.inputs(tree);
        let can_stay = |slice: &Slice| {
            let slices_there = inputs.iter().flat_map(|run| slices_in(run, slice.span.clone()));
            // A slice within one key could leave a gap in that key's history, and the merge would
            // build whole values from the deltas on both sides of it.
            let has_several_keys = slice.span.start.key_span().end < slice.span.end;
            // A file in several partitions is freed only when all of them have merged it.
            let next_border =
                partitions.get(partitions.partition_point(|at| *at <= slice.span.start));
            let is_in_one_partition = next_border.is_none_or(|at| slice.span.end <= *at);
            slice.bytes >= bytes_min
                && has_several_keys
                && is_in_one_partition
                && slices_there.count() == 1
        };

        let mut division =
            Division { read: Vec::new(), borders: partitions.clone(), kept: Vec::new() };
        for run in &inputs {
            let (kept, read): (Run, Run) = run.iter().cloned().partition(can_stay);
            division.borders.extend(kept.iter().map(|slice| slice.span.start));
            division.kept.extend(kept.into_iter().map(|slice| slice.span));
            division.read.push(read);
        }
        division.borders.sort_unstable();
        division
    }

    /// Whether this slice of the inputs goes into the output as it is.
    pub fn keeps(&self, slice: &Slice) -> bool {
        self.kept.iter().any(|span| span.contains(&slice.span.start))
    }
}
