//! Keeps the number of runs small, and collects history that can no longer be read, in steps of a
//! bounded size.
//!
//! `plan` decides from a snapshot of the state what to do, `rewrite` makes new layers, and these
//! replace the old ones in one edit. Only one step runs at a time in a timeline, so no other step
//! prunes the layers that it reads.
//!
//! Only uploaded runs are merged here, and only an uploaded result replaces them. So a manifest
//! never has to name fewer versions than the one before. A crash at any point loses one step, and
//! leaves objects that no manifest names; the next writer that attaches removes them.

mod inherit;
mod merge;
pub mod plan;
mod prune;
pub mod replace;
pub mod rewrite;
pub mod unsent;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use tokio::time::Instant;

use crate::StorageError;
use crate::key_lsn::KeyLsn;
use crate::layer_meta::LayerName;
use crate::retention::Retention;
use crate::timeline::Timeline;
use crate::timeline::whole::WholeValues;
use crate::tree::Tree;
use inherit::Inheritance;
use plan::{Division, Merge, Planner, Reshape, Sizes, Survey, Unreadable};
use rewrite::Rewrite;

/// What one step leaves for the next. None of it has to survive a crash.
#[derive(Default)]
pub struct Progress {
    survey: Option<Survey>,
    inheritance: Option<Inheritance>,
    /// The last step has only moved a shared run. That happens for each layer of a bulk load, and
    /// can wait for the next manifest.
    has_only_moved: bool,
}

impl Timeline {
    /// Takes one step, or notes that there is none to take.
    pub(crate) async fn compact_next(&self, progress: &mut Progress) -> Result<(), StorageError> {
        let Progress { survey, inheritance, has_only_moved } = progress;
        let asked = self.state().compaction.asked;
        // Publish the result of the previous step before starting this one.
        if !std::mem::take(has_only_moved) {
            self.publish().await?;
        }

        let (unreadable, retry_at) = self.unreadable();
        let (tree, sent) = {
            let files = self.files();
            (files.tree.clone(), files.sent_runs())
        };
        let sizes = Sizes::new(self.context.config.merge_bytes, tree.bytes());
        let planner = Planner { tree: &tree, sent, sizes, unreadable: &unreadable };

        if let Some(reshape) = planner.reshape() {
            self.change(|state| state.edit_tree(Vec::new(), |tree, _| reshape.apply(tree)));
            *has_only_moved = matches!(reshape, Reshape::Lower | Reshape::Append(_));
            return Ok(());
        }

        if let Some(merge) = planner.for_depth().first() {
            return self.merge(merge, sizes).await.map(drop);
        }

        let retention = self.state().retention();
        let current = match &mut *survey {
            Some(survey) if survey.retention == retention => survey,
            stale => stale.insert(self.survey(&tree, retention).await?),
        };
        if let Some(merge) = planner.for_garbage(current) {
            let written = self.merge(&merge, sizes).await?;
            if let Merge::Partition { .. } = merge {
                current.rewritten.extend(written);
            }
            return Ok(());
        }

        let extra_requests = |name| {
            self.files().layers.get(&name).map_or(0, |layer| layer.extra_requests.load(Relaxed))
        };
        if let Some(merge) = planner.for_reads(extra_requests) {
            return self.merge(&merge, sizes).await.map(drop);
        }

        // The copy enters the tree now. It may have pages of files that were dropped while it was
        // made, and only a new survey finds those (hazard H-S61).
        if inheritance.as_ref().is_some_and(Inheritance::is_copied) {
            *survey = None;
        }
        if self.inherit_next(inheritance).await? {
            return Ok(());
        }

        let retry_at = retry_at
            .into_iter()
            .chain(inheritance.as_ref().and_then(Inheritance::retry_time))
            .min();
        self.change(|state| {
            state.compaction.done = asked;
            state.compaction.retry_at = retry_at;
        });
        Ok(())
    }

    /// The known damage, and the earliest time at which a backoff after damage ends.
    fn unreadable(&self) -> (Vec<Unreadable>, Option<Instant>) {
        let now = Instant::now();
        let mut unreadable = Vec::new();
        let mut retry_times = Vec::new();

        for (name, layer) in &self.files().layers {
            for damage in layer.damage() {
                let is_backing_off = damage.retry_at > now;
                retry_times.extend(is_backing_off.then_some(damage.retry_at));
                unreadable.push(Unreadable { layer: *name, span: damage.span, is_backing_off });
            }
        }
        (unreadable, retry_times.into_iter().min())
    }

    /// Finds the samples of dropped and truncated files: nothing in their own partitions says that
    /// they have ended.
    async fn survey(&self, tree: &Tree, retention: Retention) -> Result<Survey, StorageError> {
        let mut whole_values = WholeValues::new(self, &retention, None);
        let mut ended = BTreeSet::new();
        let mut samples = plan::sorted_samples(tree, tree.runs_in(&KeyLsn::ALL));
        samples.retain(|(key_lsn, _)| key_lsn.lsn() <= retention.cutoff);

        for (key_lsn, _) in samples {
            let (Some(key), Some(reader)) = (key_lsn.key(), retention.first_reader(key_lsn.lsn()))
            else {
                continue;
            };
            if prune::unless_damaged(whole_values.floor(&key, reader).await)?
                .is_some_and(|floor| key_lsn.lsn() <= floor)
            {
                ended.insert(key_lsn);
            }
        }
        Ok(Survey { retention, ended, rewritten: BTreeSet::new() })
    }

    /// Carries out a merge, and returns the names of the new layers. Concurrent work changes only
    /// shared runs that are newer than the merge's inputs.
    async fn merge(&self, merge: &Merge, sizes: Sizes) -> Result<Vec<LayerName>, StorageError> {
        let _turn = self.share().merge_turn().await;
        // The manifest that names the result will have at least this cutoff. A branch that is
        // created meanwhile starts at an LSN at which this retention keeps everything.
        let retention = self.state().retention();

        let files = self.files();
        let division = Division::new(merge, &files.tree, sizes);
        let rewrite = Rewrite {
            inputs: division.read.iter().map(|run| files.open(run, &KeyLsn::ALL)).collect(),
            retention: &retention,
            oldest_from: if let Merge::Partition { span, kept: 0 } = merge {
                Some(span.start)
            } else {
                None
            },
            inherited: None,
            borders: division.borders.clone(),
            file_bytes: sizes.file(),
        };
        drop(files);

        let layers = self.rewrite(rewrite).await?;
        let names = layers.iter().map(|layer| layer.meta.name).collect();
        self.change(|state| {
            state.edit_tree(layers, |tree, output| {
                merge.apply(tree, &division, output, retention.cutoff)
            })
        });
        Ok(names)
    }
}
