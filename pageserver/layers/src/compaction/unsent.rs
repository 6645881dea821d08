//! Merges runs that wait for the object store, so that reads stay quick while it is slow or
//! unreachable (hazard H-S15).
//!
//! This needs nothing but the local disk, and drops no version. No manifest knows these runs, so a
//! crash loses them as it loses all local files.

use std::ops::Range;

use types::Lsn;

use super::merge::MergedRuns;
use super::plan::{Merge, SHARED_RUNS_MAX, runs_to_keep};
use crate::StorageError;
use crate::files::Files;
use crate::key_lsn::KeyLsn;
use crate::timeline::Timeline;
use crate::tree::bytes_of;
use crate::write::RunWriter;

/// The shared runs that are to be merged. The oldest that waits is never among them: it is being
/// uploaded. They have half of `merge_bytes` at most, since all of the output stays on the local
/// disk.
pub fn next_runs(files: &Files, merge_bytes: u64) -> Option<Range<usize>> {
    let sizes: Vec<u64> =
        files.unsent().iter().skip(1).map(|shared| bytes_of(&shared.run)).collect();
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
        let Some(range) = next_runs(&files, self.context.config.merge_bytes) else { return Ok(()) };

        let inputs = &files.tree.shared[range];
        let mut entries = MergedRuns::new(
            inputs.iter().map(|shared| files.open(&shared.run, &KeyLsn::ALL)).collect(),
        )
        .await?;

        let mut writer = RunWriter::new(self);
        let mut is_last = false;
        while !is_last {
            let piece = entries.piece().await?;
            is_last = piece.is_empty();
            writer = writer.write(piece, is_last).await?;
        }

        let layers = writer.take_finished();
        self.change(|state| {
            // If the upload has reached them meanwhile, a manifest may name them, and this work was
            // for nothing.
            let first = state.files.tree.shared.iter().position(|shared| *shared == inputs[0]);
            if let Some(first) = first.filter(|first| *first > state.files.sent_runs()) {
                state.edit_tree(layers, |tree, output| {
                    Merge::Shared(first..first + inputs.len()).apply(tree, output, Lsn::INVALID)
                });
            }
        });
        Ok(())
    }
}
