//! A timeline copies what it still needs from its ancestor and moves its pin down, so that the rest
//! can go (hazard H-S20). `plan` decides when, from what `estimate` finds.
//!
//! 1. The ancestor *holds* the position that is copied, in memory. While it does, neither of the
//!    two forgets that a file was dropped, the ancestor itself does not inherit, and no timeline
//!    inherits from the child.
//! 2. The values are copied into new layers, some keys at a time. No manifest names these yet.
//! 3. One edit puts them below the child's own layers, and the pin moves: see [`Timeline::leave`]
//!    and [`Timeline::lower`].
//!
//! A crash before step 3 leaves layers that the next writer removes. That writer decides again, and
//! the copy starts over.

mod estimate;
mod plan;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::time::Instant;
use types::{Backoff, Lsn, TimelineId};

use super::plan::{Sizes, key_lsn_after, sorted_samples};
use super::prune::{Inherited, unless_damaged};
use super::rewrite::Rewrite;
use crate::StorageError;
use crate::key_lsn::{KeyLsn, Span};
use crate::layer::Layer;
use crate::manifest::sequence::read_newest;
use crate::manifest::{Origin, Overlap};
use crate::timeline::Timeline;
use crate::timeline::state::{AncestryCheck, State};
use crate::tree::Tree;
use estimate::ANCESTORS_MAX;
use plan::{Child, Limits, Move};

/// The backoff of a copy that has met damage. Each attempt may read a gigabyte before it reaches
/// the damage.
const DAMAGE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3600));

/// A copy that is under way. The ancestor holds its position for as long as this value lives.
pub struct Inheritance {
    child: TimelineId,
    ancestor: Arc<Timeline>,
    /// Where the child stood at the beginning.
    lsn: Lsn,
    goal: Move,
    /// The child's first reader at the beginning. The copy lacks what the child had replaced by
    /// then.
    reader: Lsn,
    /// The keys before this position have been copied.
    next: KeyLsn,
    /// The copy, until it is in the child's tree.
    layers: Vec<Arc<Layer>>,
    /// When to go on after damage.
    retry_at: Option<Instant>,
    backoff: Backoff,
}

impl Inheritance {
    /// When the copy goes on, if it is backing off after damage.
    pub fn retry_time(&self) -> Option<Instant> {
        self.retry_at.filter(|until| *until > Instant::now())
    }

    /// Whether all keys have been copied, so that step 3 is next.
    pub fn is_copied(&self) -> bool {
        self.next >= KeyLsn::END
    }

    /// Where the child stands afterwards; `None` if it becomes a root.
    fn new_base(&self) -> Option<(Arc<Timeline>, Lsn)> {
        match self.goal {
            Move::Lower(lsn) => Some((self.ancestor.clone(), lsn)),
            Move::Leave => self.ancestor.ancestor().map(|(below, at)| (below, at.min(self.lsn))),
        }
    }
}

impl Drop for Inheritance {
    fn drop(&mut self) {
        self.ancestor.change(|state| {
            state.pins.release(self.child);
            state.note_release();
        });
    }
}

impl Timeline {
    /// Whether this timeline pins data in an ancestor that it does not need, and stays there only
    /// because others hold that data too. The timeline is not woken when they release it, so it
    /// should be opened again now and then.
    pub fn may_inherit_later(&self) -> bool {
        self.state().ancestry_check.as_ref().is_some_and(|check| check.may_move_later)
    }

    /// Whether anything that the last decision rested on has changed.
    pub(crate) fn is_ancestry_check_due(&self) -> bool {
        let now = self.ancestry_now();
        let state = self.state();
        let is_same = |now: &AncestryCheck| {
            state.ancestry_check.as_ref().is_some_and(|last| last.releases == now.releases)
        };
        state.former_ancestor.is_some() || now.is_some_and(|now| !is_same(&now))
    }

    /// As [`Timeline::is_ancestry_check_due`], but only for the changes that must keep the timeline
    /// awake. The cutoff of a busy ancestor moves all the time.
    pub(crate) fn is_ancestry_check_urgent(&self) -> bool {
        let now = self.ancestry_now();
        let state = self.state();
        let own = |check: &AncestryCheck| (check.releases[0], check.is_only_child);
        state.former_ancestor.is_some()
            || now.is_some_and(|now| state.ancestry_check.as_ref().map(own) != Some(own(&now)))
    }

    /// What a decision would rest on now; `None` if there is nothing to decide.
    fn ancestry_now(&self) -> Option<AncestryCheck> {
        let state = self.state();
        // There is nothing to decide while a reader may need this timeline's past in its ancestor.
        // A hidden timeline without children is about to be deleted.
        let first_pin = state.pins.since(Lsn::INVALID).next().map(|(lsn, _)| lsn);
        let reads_ancestors_past = state.gc_cutoff < self.origin().lsn()
            || first_pin.is_some_and(|pin| pin < state.base.lsn());
        if reads_ancestors_past || (state.hidden && first_pin.is_none()) {
            return None;
        }
        let ancestor = state.ancestor.clone()?;
        let mut releases = vec![state.releases];
        drop(state);

        let is_only_child = ancestor.is_hidden() && ancestor.state().pins.by_child().len() == 1;
        let lineage =
            std::iter::successors(Some(ancestor), |timeline| timeline.state().ancestor.clone());
        releases.extend(lineage.take(ANCESTORS_MAX).map(|timeline| timeline.state().releases));
        Some(AncestryCheck { releases, is_only_child, may_move_later: false })
    }

    /// Takes the next step, and returns whether there was one. `current` is what the last call has
    /// left there. The step before must have been published.
    pub(super) async fn inherit_next(
        &self,
        current: &mut Option<Inheritance>,
    ) -> Result<bool, StorageError> {
        let Some(inheritance) = current else {
            let former = self.state().former_ancestor.clone();
            if let Some(former) = former {
                former.unpin(self.id()).await?;
                self.change(|state| state.former_ancestor = None);
                return Ok(true);
            }
            *current = self.check_ancestry().await?;
            return Ok(current.is_some());
        };
        if inheritance.retry_time().is_some() {
            return Ok(false);
        }

        if !inheritance.is_copied() {
            let outcome = self.copy_next(inheritance).await;
            if let Err(StorageError::Corrupt(_)) = outcome {
                inheritance.retry_at = Some(Instant::now() + inheritance.backoff.next_delay());
            }
            return outcome.map(|()| true);
        }

        match inheritance.goal {
            Move::Leave => self.leave(inheritance).await?,
            Move::Lower(lsn) => self.lower(inheritance, lsn).await?,
        }
        self.context.ancestors_left.fetch_add(1, SeqCst);
        self.change(|state| state.ancestry_check = None);
        *current = None;
        Ok(true)
    }

    /// Decides whether to inherit, and begins. While a neighbour in the lineage inherits, the check
    /// stays due.
    async fn check_ancestry(&self) -> Result<Option<Inheritance>, StorageError> {
        if !self.is_ancestry_check_due() {
            return Ok(None);
        }
        let (Some(mut check), Some((ancestor, lsn))) = (self.ancestry_now(), self.ancestor())
        else {
            return Ok(None);
        };

        let is_held = self.state().pins.has_holds();
        if is_held || ancestor.is_inheriting() || ancestor.lsns().ingest_lsn < lsn {
            return Ok(None);
        }
        // Both the estimate and the copy read only files.
        if ancestor.lsns().remote_consistent_lsn < lsn
            || ancestor.origin() == (Origin::Root { lsn })
        {
            ancestor.flush().await?;
        }

        let mut goal = self.decide(&ancestor, lsn, &mut check).await?;
        check.may_move_later |= goal.is_some();
        // The ancestor stands before the beginning of its own ancestor. It moves on from there by
        // itself.
        if goal == Some(Move::Leave) && self.missing_pins(&ancestor, lsn).len() > 1 {
            goal = None;
        }

        let mut inheritance = None;
        if let Some(goal) = goal {
            if self.is_partly_copied().await? {
                return Ok(None);
            }
            let Some(started) = self.begin_inheriting(ancestor, lsn, goal) else { return Ok(None) };
            inheritance = Some(started);
        }
        self.change(|state| state.ancestry_check = Some(check));
        Ok(inheritance)
    }

    async fn decide(
        &self,
        ancestor: &Timeline,
        lsn: Lsn,
        check: &mut AncestryCheck,
    ) -> Result<Option<Move>, StorageError> {
        let limits = Limits::new(self.context.config.merge_bytes);
        let tree = self.files().tree.clone();
        let below = ancestor.ancestor();
        let is_only_child = check.is_only_child;
        let child = Child {
            bytes: tree.bytes(),
            is_hidden: self.is_hidden(),
            is_only_child,
            has_grandparent: below.is_some(),
        };

        // The cases that need no estimate.
        let is_before_ancestor = below.is_some_and(|(_, base)| lsn < base);
        // Versions up to its base are copies: from a move that was given up, or from an earlier
        // release, which made each part durable.
        let was_interrupted = is_only_child && tree.has_versions_until(lsn);
        if is_before_ancestor
            || was_interrupted
            || plan::shortens_lineage(&child, ancestor.files().tree.bytes(), limits)
        {
            return Ok(Some(Move::Leave));
        }
        if tree.layers.is_empty() && !is_only_child {
            return Ok(None);
        }

        let Some(reader) = self.state().retention().first_reader(lsn) else { return Ok(None) };
        let held = self.estimate_held(reader).await?;
        check.may_move_later = plan::may_move_later(&held, limits);
        Ok(plan::next_move(&child, &held, limits))
    }

    /// Step 1. Returns `None` if the lineage has changed too much since the decision.
    fn begin_inheriting(
        &self,
        ancestor: Arc<Timeline>,
        lsn: Lsn,
        goal: Move,
    ) -> Option<Inheritance> {
        let reader = self.state().retention().first_reader(lsn)?;
        // Under the locks of both, so that of two neighbours who begin at the same moment one sees
        // the other's hold.
        self.change(|state| {
            let distrusted_until = ancestor.change(|theirs| {
                // The pin to which ours moves may be removed during the copy, so that position is
                // held from now on.
                let held = if let Move::Lower(earlier) = goal { earlier } else { lsn };
                let is_own = matches!(theirs.base, Origin::Root { .. })
                    || goal == Move::Leave
                    || held > theirs.base.lsn();
                if state.pins.has_holds()
                    || theirs.is_inheriting(ancestor.id())
                    || !is_own
                    || theirs.check_kept(held).is_err()
                {
                    return None;
                }
                theirs.pins.hold(self.id(), held);
                Some(theirs.distrusted_until)
            })?;
            state.distrusted_until = state.distrusted_until.max(distrusted_until.min(lsn));
            Some(())
        })?;

        Some(Inheritance {
            child: self.id(),
            ancestor,
            lsn,
            goal,
            reader,
            next: KeyLsn::MIN,
            layers: Vec::new(),
            retry_at: None,
            backoff: DAMAGE_BACKOFF,
        })
    }

    /// The timelines in which this one needs a new pin to leave `ancestor`, where it stands at
    /// `lsn`.
    fn missing_pins(&self, ancestor: &Timeline, lsn: Lsn) -> Vec<Arc<Timeline>> {
        let Some((below, base)) = ancestor.ancestor() else { return Vec::new() };
        let mut holders = below.holders(base.min(lsn));
        holders.retain(|holder| !holder.state().pins.by_child().contains_key(&self.id()));
        holders
    }

    /// Step 2, for the next keys.
    async fn copy_next(&self, inheritance: &mut Inheritance) -> Result<(), StorageError> {
        let _turn = self.share().merge_turn().await;
        let after =
            if let Move::Lower(earlier) = inheritance.goal { earlier } else { Lsn::INVALID };
        let until = inheritance.lsn;

        let files = inheritance.ancestor.files();
        let sizes = Sizes::new(self.context.config.merge_bytes, files.tree.bytes());
        let span = next_keys(&files.tree, inheritance.next, sizes.partition);
        let mut inputs: Vec<_> =
            files.tree.runs_in(&span).map(|run| files.open(run, &span)).collect();
        for run in &mut inputs {
            run.retain(|(layer, _)| layer.meta.max_lsn > after && layer.meta.min_lsn <= until);
        }
        drop(files);

        let mut retention = self.state().retention();
        retention.ceiling = until;
        let rewrite = Rewrite {
            inputs,
            retention: &retention,
            oldest_from: Some(KeyLsn::MIN),
            inherited: Some(Inherited { after, until, new_base: inheritance.new_base() }),
            borders: self.files().tree.partitions.keys().copied().collect(),
            file_bytes: sizes.file(),
        };
        let layers = self.rewrite(rewrite).await?;
        inheritance.layers.extend(layers);
        inheritance.next = span.end;
        Ok(())
    }

    /// Step 3, to where the ancestor stands. The new pin comes first; then one edit has the copy
    /// and the new base; the old pin goes last.
    ///
    /// At each moment `former_ancestor` names the timeline that has the surplus pin, so the next
    /// step removes that pin, also after a crash.
    async fn leave(&self, inheritance: &mut Inheritance) -> Result<(), StorageError> {
        if let Some(holder) = self.missing_pins(&inheritance.ancestor, inheritance.lsn).pop() {
            self.change(|state| state.former_ancestor = Some(holder));
        }
        self.publish().await?;

        let new_base = inheritance.new_base();
        let mut base = inheritance.ancestor.state().base;
        if let Some((below, lsn)) = &new_base {
            for holder in below.holders(*lsn) {
                holder.pin(self.id(), *lsn).await?;
            }
            base = Origin::Branch { ancestor: below.id(), lsn: *lsn };
        }

        // The copy includes the ancestor's own copies of what lies below it (hazard H-S80).
        let may_overlap = new_base.is_some() && inheritance.ancestor.state().overlap.is_some();
        self.change(|state| {
            put_below(state, inheritance);
            if may_overlap && state.files.tree.has_versions_until(base.lsn()) {
                state.overlap = Some(Overlap::Lasting);
            }
            state.base = base;
            state.ancestor = new_base.map(|(below, _)| below);
            state.former_ancestor = Some(inheritance.ancestor.clone());
            state.note_release();
        });
        Ok(())
    }

    /// Step 3, to an earlier position of the same ancestor. A manifest has one pin for each child,
    /// so the copy comes first, then the pin moves, and the base follows it.
    ///
    /// A crash in between leaves versions in both timelines, which readers count once. The manifest
    /// names that overlap, so earlier releases refuse the timeline, and
    /// [`Timeline::resume_lowering`] does the rest.
    async fn lower(&self, inheritance: &mut Inheritance, lsn: Lsn) -> Result<(), StorageError> {
        self.change(|state| {
            put_below(state, inheritance);
            state.overlap.get_or_insert(Overlap::Lowering(lsn));
        });
        self.publish().await?;

        // Readers go on using the old position until the base has changed.
        inheritance.ancestor.change(|state| {
            state.pins.insert(self.id(), lsn);
            state.pins.hold(self.id(), inheritance.lsn);
        });
        inheritance.ancestor.publish().await?;
        self.stand_at(&inheritance.ancestor, lsn);
        Ok(())
    }

    /// Completes [`Timeline::lower`] after a crash. Call this before serving any read.
    pub(crate) async fn resume_lowering(&self) -> Result<(), StorageError> {
        let Some((ancestor, base)) = self.ancestor() else { return Ok(()) };
        let pin = ancestor.state().pins.by_child().get(&self.id()).copied();
        let overlap = self.state().overlap;
        let goal = match (overlap, pin) {
            (Some(Overlap::Lowering(goal)), _) => goal,
            (Some(Overlap::Lasting), Some(pin))
                if pin < base && self.gc_cutoff() >= self.origin().lsn() =>
            {
                pin
            }
            _ => return Ok(()),
        };

        // Attaching proves that we have read the newest manifest, which has the copy.
        self.publish().await?;

        match ancestor.pin(self.id(), goal).await {
            Ok(()) => {
                self.stand_at(&ancestor, goal);
                ancestor.change(State::note_release);
            }
            // The branch that stood there was deleted before our pin had moved.
            Err(StorageError::Expired { .. }) => {
                self.change(|state| state.overlap = Some(Overlap::Lasting))
            }
            Err(error) => return Err(error),
        }
        self.publish().await
    }

    fn stand_at(&self, ancestor: &Timeline, lsn: Lsn) {
        self.change(|state| {
            state.base = Origin::Branch { ancestor: ancestor.id(), lsn };
            state.overlap.take_if(|overlap| *overlap == Overlap::Lowering(lsn));
            state.note_release();
        });
    }

    /// Whether an earlier release has copied a part of this timeline into its child, and would copy
    /// only the rest if it came back. That rest would lack what this timeline inherits meanwhile.
    /// Opening the child here takes the note of that part out of its manifest.
    async fn is_partly_copied(&self) -> Result<bool, StorageError> {
        // Earlier releases copied only into the one child of a hidden timeline.
        let children: Vec<TimelineId> =
            self.state().pins.by_child().keys().take(2).copied().collect();
        let (true, [child]) = (self.is_hidden(), &children[..]) else { return Ok(false) };

        let newest =
            unless_damaged(read_newest(&*self.context.bucket, &self.context.prefix(*child)).await)?;
        Ok(newest.is_some_and(|newest| newest.content.head.inherited_until.is_some()))
    }
}

/// The keys from `from` on that have about `bytes`. All versions of a key are copied together,
/// since the ancestor may merge them between two steps.
fn next_keys(tree: &Tree, from: KeyLsn, bytes: u64) -> Span {
    let mut samples = sorted_samples(tree, tree.runs_in(&(from..KeyLsn::END)));
    samples.retain(|(key_lsn, _)| *key_lsn >= from);
    from..key_lsn_after(&samples, bytes).map_or(KeyLsn::END, |last| last.key_span().end)
}

/// Makes the copy the oldest run of each partition. Up to its first reader, the child's versions
/// need no merge with it (hazard H-S62).
fn put_below(state: &mut State, inheritance: &mut Inheritance) {
    let merged_until = if state.files.tree.has_versions_until(inheritance.lsn) {
        Lsn::INVALID
    } else {
        inheritance.reader
    };
    let cutoff = state.gc_cutoff;
    state.edit_tree(std::mem::take(&mut inheritance.layers), |tree, mut copy| {
        copy.iter_mut().for_each(|slice| slice.cutoff = cutoff);
        tree.spread(&copy, |runs, part| {
            runs.iter_mut()
                .flatten()
                .for_each(|slice| slice.cutoff = slice.cutoff.min(merged_until));
            runs.insert(0, part);
        });
    });
}
