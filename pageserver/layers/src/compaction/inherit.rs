//! The only branch of a hidden timeline takes over what it sees there, so that the hidden one can go (hazard H-S20). Otherwise each restore
//! would leave one more ancestor for reads to go through, with every page that has been replaced since.
//!
//! The steps, each durable before the next begins:
//! 1. `inherited_until` is set.
//! 2. The ancestor's values are copied, some keys at a time, and put below the branch's own. Readers find them in both timelines.
//! 3. The branch is pinned where the ancestor stands, and then stands there itself.
//! 4. Its pin in the former ancestor is removed.
//!
//! After a crash the step that was under way is repeated. A branch that is hidden meanwhile stops for good: its own heir relies on that.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use tokio::time::Instant;
use types::Lsn;

use super::plan::{Sizes, place_after, sorted_samples};
use super::rewrite::Rewrite;
use crate::StorageError;
use crate::manifest::Origin;
use crate::place::{Place, Span};
use crate::timeline::Timeline;
use crate::tree::{Run, Tree};

impl Timeline {
    /// Whether [`Timeline::inherit_next`] has a step to take. It begins once nobody can read this timeline's past in the ancestor.
    pub(crate) fn can_inherit(&self) -> bool {
        let state = self.state();
        let can_go_on = state.ancestor.as_ref().is_some_and(|ancestor| {
            let ancestor = ancestor.state();
            let Some(from) = state.inherited_until else {
                return ancestor.hidden && ancestor.pins.by_child().len() == 1 && state.gc_cutoff >= self.origin().lsn();
            };
            // Each attempt may copy a gigabyte before it meets the damage.
            let mut damage = ancestor.files.layers.values().flat_map(|layer| layer.damage());
            !damage.any(|damage| damage.span.end > from && damage.retry_at > Instant::now())
        });
        state.former_ancestor.is_some() || (can_go_on && !state.hidden)
    }

    /// Takes the next step. The one before must have been published.
    pub(crate) async fn inherit_next(&self) -> Result<(), StorageError> {
        let former = self.state().former_ancestor.clone();
        if let Some(former) = former {
            former.unpin(self.id()).await?;
            self.change(|state| state.former_ancestor = None);
            return Ok(());
        }
        let Some((ancestor, lsn)) = self.ancestor() else { return Ok(()) };
        let inherited_until = self.state().inherited_until;
        match inherited_until {
            None => {
                // That it is hidden must hold after a crash, too.
                ancestor.publish().await?;
                let distrusted_until = ancestor.state().distrusted_until.min(lsn);
                self.change(|state| {
                    state.distrusted_until = state.distrusted_until.max(distrusted_until);
                    state.inherited_until = Some(Place::MIN);
                });
                Ok(())
            }
            Some(Place::END) => self.leave(ancestor, lsn).await,
            Some(from) => self.copy_from(&ancestor, lsn, from).await,
        }
    }

    async fn copy_from(&self, ancestor: &Timeline, lsn: Lsn, from: Place) -> Result<(), StorageError> {
        let _permit = self.context.merges.acquire().await;
        let files = ancestor.files();
        let sizes = Sizes::new(self.context.config.merge_bytes, files.tree.bytes());
        let span = next_keys(&files.tree, from, sizes.cell);
        let inputs = files.tree.runs_in(&span).map(|run| files.open(run, &span)).collect();
        drop(files);
        let mut retention = self.state().retention();
        retention.ceiling = lsn;
        let rewrite = Rewrite { inputs, retention: &retention, oldest_from: None, borders: Vec::new(), file_bytes: sizes.file() };
        let layers = self.rewrite(rewrite).await?;
        self.change(|state| {
            if !state.hidden {
                state.edit_tree(layers, |tree, copy| put_below(tree, &span, copy, retention.cutoff));
                state.inherited_until = Some(span.end);
            }
        });
        Ok(())
    }

    async fn leave(&self, ancestor: Arc<Timeline>, lsn: Lsn) -> Result<(), StorageError> {
        let below = ancestor.ancestor().map(|(below, at)| (below, at.min(lsn)));
        let mut base = ancestor.state().base;
        if let Some((below, lsn)) = &below {
            for holder in below.holders(*lsn) {
                holder.pin(self.id(), *lsn).await?;
            }
            base = Origin::Branch { ancestor: below.id(), lsn: *lsn };
        }
        self.change(|state| {
            if !state.hidden {
                state.base = base;
                state.ancestor = below.map(|(below, _)| below);
                state.former_ancestor = Some(ancestor);
                state.inherited_until = None;
            }
        });
        self.context.ancestors_left.fetch_add(1, SeqCst);
        Ok(())
    }
}

/// The keys from `from` on that have about `bytes`. All versions of a key are copied together: a reader that found some of them here would
/// not look for newer ones in the ancestor.
fn next_keys(tree: &Tree, from: Place, bytes: u64) -> Span {
    let mut samples = sorted_samples(tree, tree.runs_in(&(from..Place::END)));
    samples.retain(|(place, _)| *place >= from);
    from..place_after(&samples, bytes).map_or(Place::END, |last| last.key_span().end)
}

fn put_below(tree: &mut Tree, span: &Span, mut copy: Run, cutoff: Lsn) {
    copy.iter_mut().for_each(|slice| slice.cutoff = cutoff);
    tree.split(span.start);
    tree.split(span.end);
    tree.spread(&copy, |runs, part| {
        // They have not been merged with what they replace in the copy.
        runs.iter_mut().flatten().for_each(|slice| slice.cutoff = Lsn::INVALID);
        runs.insert(0, part);
    });
}
