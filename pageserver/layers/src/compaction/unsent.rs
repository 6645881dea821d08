//! Merges runs that wait for the object store, so that reads stay quick while it is slow or
//! unreachable (hazard H-S15).
//!
//! This needs nothing but the local disk, and drops no version. No manifest knows these runs, so a
//! crash loses them as it loses all local files.

use std::ops::Range;

use types::Lsn;

use super::merge::MergedRuns;
use super::plan::{Division, Merge, SHARED_RUNS_MAX, Sizes, runs_to_keep};
use crate::StorageError;
use crate::files::Files;
use crate::key_lsn::KeyLsn;
use crate::timeline::Timeline;
use crate::tree::{SharedRun, bytes_of};
use crate::write::RunWriter;

/// The waiting runs that may be replaced. The oldest is about to be uploaded. If the upload of
/// another has begun, nothing would delete its object.
fn replaceable(files: &Files) -> &[SharedRun] {
    let later = files.unsent().get(1..).unwrap_or_default();
    &later[later.iter().take_while(|shared| files.is_upload_begun(shared)).count()..]
}

/// The shared runs that are to be merged. They have half of `merge_bytes` at most, since all of the
/// output stays on the local disk.
pub fn next_runs(files: &Files, merge_bytes: u64) -> Option<Range<usize>> {
    let sizes: Vec<u64> = replaceable(files).iter().map(|shared| bytes_of(&shared.run)).collect();
    if sizes.len() <= SHARED_RUNS_MAX {
        return None;
    }

    let fits = |kept: &usize| sizes[*kept..].iter().sum::<u64>() <= merge_bytes / 2;
    let kept = (runs_to_keep(&sizes, SHARED_RUNS_MAX)..sizes.len() - 1).find(fits)?;
    let end = files.tree.shared.len();
    Some(end - (sizes.len() - kept)..end)
}

impl Timeline {
    /// Makes one such run out of several.
    pub(crate) async fn merge_unsent(&self) -> Result<(), StorageError> {
        let _permit = self.context.unsent_merges.acquire().await;
        let files = self.files();
        let merge_bytes = self.context.config.merge_bytes;
        let Some(range) = next_runs(&files, merge_bytes) else { return Ok(()) };

        let inputs = &files.tree.shared[range.clone()];
        let sizes = Sizes::new(merge_bytes, files.tree.bytes());
        let division = Division::new(&Merge::Shared(range), &files.tree, sizes);
        // Once the upload has reached them, a manifest may name them, and this work is for nothing.
        let is_wanted = |files: &Files| replaceable(files).contains(&inputs[0]);
        let mut entries = MergedRuns::new(
            division.read.iter().map(|run| files.open(run, &KeyLsn::ALL)).collect(),
        )
        .await?;

        let mut writer = RunWriter::new(self).with_borders(division.borders.clone());
        let mut is_last = false;
        while !is_last {
            if !is_wanted(&self.files()) {
                return Ok(());
            }
            let piece = entries.piece().await?;
            is_last = piece.is_empty();
            writer = writer.write(piece, is_last).await?;
        }

        let layers = writer.take_finished();
        self.change(|state| {
            let first = state.files.tree.shared.iter().position(|shared| *shared == inputs[0]);
            if is_wanted(&state.files)
                && let Some(first) = first
            {
                state.edit_tree(layers, |tree, output| {
                    let merge = Merge::Shared(first..first + inputs.len());
                    merge.apply(tree, &division, output, Lsn::INVALID)
                });
            }
        });
        Ok(())
    }
}
