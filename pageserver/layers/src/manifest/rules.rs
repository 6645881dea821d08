//! The rules about order: who writes what first, and what may be deleted when.
//!
//! They keep a timeline intact when two pageservers both believe that it is theirs, when a writer
//! is suspended for a long time, and when the outcome of a put is unknown. Each rule is a predicate
//! that the code calls where it acts.
//!
//! 1. **Attaching** is to write the next manifest with a higher `writer_epoch` ([`can_follow`]).
//!    The previous writer finds the number of its own next manifest taken: it has been fenced and
//!    stops everything. Reads may begin before the attaching put has landed.
//! 2. A writer has **one put outstanding**, and repeats the same bytes until it knows the outcome
//!    ([`can_begin_put`]). Each manifest carries a random nonce, so that the writer can tell its
//!    own from another's (hazard H-D10).
//! 3. Old manifests are deleted, so a writer that slept may find its next number free. A put
//!    therefore counts only if a listing **afterwards** shows no newer manifest (hazards H-D1,
//!    H-S63); the newest is never deleted. Earlier releases check that only when they attach. They
//!    try the number of their last manifest or the next when they wake, so these two stay for ever
//!    ([`can_delete_manifest`]).
//! 4. **Layers come before the manifest** that names them ([`nameable_runs`]). A layer's name is
//!    epoch + random number, never used twice. A layer is deleted only after a manifest of ours
//!    without it is durable ([`can_delete_layer`]): a writer that attaches later starts from that
//!    manifest or a newer one, so it never names the layer again.
//! 5. Layers of an older epoch that the newest manifest does not name are **left over** from a
//!    crash ([`is_leftover`]). They can be deleted after attaching: the next manifest of their
//!    writer will be refused.
//! 6. **A branch is pinned first**: its parent's manifest names (child, LSN) before the child's
//!    first manifest exists ([`is_pinned`], hazards H-D8, H-S7). A pin without a child is removed
//!    when it would begin to cost something ([`is_orphan_pin`]).
//! 7. **A timeline is deleted** by a last manifest that says so; only then are its layers deleted
//!    ([`can_delete_all_layers`]), and then the pin in its parent. The first manifest and the last
//!    stay, and fence other writers.
//! 8. The writer before us may have been faster with **one more manifest**, or an attempt of this
//!    process to attach may land late ([`is_overtaken`]). That manifest counts, because WAL may
//!    have been dropped in reliance on it, and no other pageserver has taken the timeline over.

use std::collections::BTreeSet;

use types::{Lsn, TimelineId};

use super::{Content, Stamp};
use crate::layer_meta::LayerName;

/// Rule 1: whether `next` may be put after `newest`. Only the writer of `newest` continues its
/// epoch; any other writer begins a higher one.
pub const fn can_follow(newest: &Stamp, next: &Stamp, is_newest_ours: bool) -> bool {
    let continues_epoch =
        next.writer_epoch == newest.writer_epoch && next.attached_at == newest.attached_at;
    let begins_epoch = next.writer_epoch > newest.writer_epoch && next.attached_at == next.sequence;
    next.sequence == newest.sequence + 1 && (begins_epoch || (is_newest_ours && continues_epoch))
}

/// Rule 2: whether another manifest may be prepared, given the one whose outcome is unknown.
pub const fn can_begin_put(unresolved: Option<&Stamp>) -> bool {
    unresolved.is_none()
}

/// Rule 3: whether a manifest can be deleted once a later snapshot is durable. `next` is the one
/// that follows it.
pub const fn can_delete_manifest(manifest: &Stamp, next: &Stamp) -> bool {
    match manifest.checked_since {
        // The manifest with which the checks began has fenced a writer that does not check, or is
        // the timeline's first.
        Some(since) => manifest.sequence > since,
        None => manifest.attached_at != manifest.sequence && next.attached_at != next.sequence,
    }
}

/// Rule 4: how many runs a manifest can name. `are_uploaded` says of each run, oldest first,
/// whether the object store has all its layers. All older runs must be there too, since the
/// manifest says up to where nothing is missing.
pub fn nameable_runs(are_uploaded: impl IntoIterator<Item = bool>) -> usize {
    are_uploaded.into_iter().take_while(|is_uploaded| *is_uploaded).count()
}

/// Rule 4: whether a replaced layer can be deleted from the object store. `named` are the layers of
/// the newest durable manifest. `is_settled` says that this manifest is ours and that no put is
/// unresolved: one that lands later could name the layer (hazard H-D10).
pub fn can_delete_layer(layer: &LayerName, named: &BTreeSet<LayerName>, is_settled: bool) -> bool {
    is_settled && !named.contains(layer)
}

/// Rule 5: whether a layer in the object store is left over from an earlier writer. `epoch` is
/// ours, and `named` are the layers of the manifest from which we attached.
pub fn is_leftover(layer: &LayerName, epoch: u32, named: &BTreeSet<LayerName>) -> bool {
    layer.epoch < epoch && !named.contains(layer)
}

/// Rule 6: whether the branch `child` may be created at `lsn`, given what the newest durable
/// manifest of its parent says.
pub fn is_pinned(parent: &Content, child: TimelineId, lsn: Lsn) -> bool {
    parent.pins.get(&child) == Some(&lsn)
}

/// Rule 6: whether a pin holds nothing, given the newest manifest of its child. A missing manifest
/// proves nothing, because it may land later.
pub fn is_orphan_pin(child: Option<&Content>) -> bool {
    child.is_some_and(|child| child.head.deleted)
}

/// Rule 7: whether all layers of a timeline can be deleted, given what its newest manifest says.
pub const fn can_delete_all_layers(newest: &Content) -> bool {
    newest.head.deleted
}

/// Rule 8: whether a fenced timeline can be opened again, because no other pageserver has taken it
/// over. `epoch` is the one under which we wrote or wanted to, and `is_our_attempt` says that this
/// process put `newest` when it tried to attach.
pub const fn is_overtaken(newest: &Stamp, epoch: u32, is_our_attempt: bool) -> bool {
    newest.writer_epoch < epoch || is_our_attempt
}

#[cfg(test)]
mod tests {
    use super::super::Origin;
    use super::*;

    const CHILD: TimelineId = TimelineId([2; 16]);

    fn content() -> Content {
        Content::empty(Origin::Root { lsn: Lsn(1) }, serde_json::Value::Null)
    }

    fn layer(epoch: u32) -> LayerName {
        LayerName { epoch, number: 7 }
    }

    #[test]
    fn only_the_writer_of_an_epoch_continues_it() {
        let newest = Stamp::first(1).next(2);
        let next = newest.next(3);
        let attaching = newest.attaching(3);

        assert!(can_follow(&newest, &next, true));
        assert!(can_follow(&newest, &attaching, false));
        assert!(!can_follow(&newest, &next, false), "another writer has to attach");
        assert!(
            !can_follow(&newest, &attaching.next(4), true),
            "a gap would be free for a writer that slept"
        );
        assert!(
            !can_follow(&newest, &Stamp { attached_at: 1, ..attaching }, false),
            "rule 3 needs to know where the epoch began"
        );
    }

    #[test]
    fn a_put_waits_for_the_outcome_of_the_one_before() {
        assert!(can_begin_put(None));
        assert!(!can_begin_put(Some(&Stamp::first(1))));
    }

    /// H-D1. A writer of an earlier release that slept tries the number after its last manifest, or
    /// that manifest's own if it does not know that it landed.
    #[test]
    fn no_number_is_free_for_a_writer_that_slept() {
        let first = Stamp { checked_since: None, ..Stamp::first(0) };
        let second = first.next(0);
        assert!(!can_delete_manifest(&first, &second), "it fenced somebody");
        assert!(!can_delete_manifest(&second, &second.attaching(0)), "its writer may try it again");
        assert!(can_delete_manifest(&second, &second.next(0)));

        let upgraded = second.attaching(0);
        let restarted = upgraded.attaching(0);
        assert!(
            !can_delete_manifest(&upgraded, &restarted),
            "it fenced a writer that does not check"
        );
        assert!(can_delete_manifest(&restarted, &restarted.attaching(0)));
    }

    #[test]
    fn a_manifest_names_only_what_is_uploaded_with_all_before_it() {
        assert_eq!(nameable_runs([true, true, false, true]), 2);
    }

    #[test]
    fn no_layer_is_deleted_that_a_manifest_may_name() {
        let named = BTreeSet::from([layer(1)]);
        assert!(can_delete_layer(&layer(2), &named, true));
        assert!(!can_delete_layer(&layer(1), &named, true));
        assert!(!can_delete_layer(&layer(2), &named, false), "a manifest on its way may name it");
    }

    #[test]
    fn only_unnamed_layers_of_earlier_writers_are_left_over() {
        let named = BTreeSet::from([layer(1)]);
        assert!(is_leftover(&layer(2), 3, &named));
        assert!(!is_leftover(&layer(1), 3, &named));
        assert!(!is_leftover(&layer(3), 3, &named), "our next manifest will name it");
        assert!(!is_leftover(&layer(4), 3, &named), "its writer has fenced us");
    }

    #[test]
    fn a_branch_needs_its_pin_and_a_pin_its_branch() {
        let parent = Content { pins: std::sync::Arc::new([(CHILD, Lsn(5))].into()), ..content() };
        assert!(is_pinned(&parent, CHILD, Lsn(5)));
        assert!(!is_pinned(&parent, CHILD, Lsn(4)), "what it would see there may be dropped");
        assert!(!is_pinned(&content(), CHILD, Lsn(5)));

        let child = content();
        let deleted = Content::deleted(child.head);
        assert!(!is_orphan_pin(Some(&child)) && is_orphan_pin(Some(&deleted)));
        assert!(!is_orphan_pin(None), "its first manifest may be still to come");
    }

    #[test]
    fn layers_of_a_timeline_go_after_the_manifest_that_ends_it() {
        assert!(!can_delete_all_layers(&content()));
        assert!(can_delete_all_layers(&Content::deleted(content().head)));
    }

    #[test]
    fn a_late_manifest_is_no_other_pageserver() {
        let old = Stamp::first(1).next(2);
        let new = old.attaching(3);
        assert!(is_overtaken(&old, 2, false), "the writer before us was faster");
        assert!(!is_overtaken(&new, 2, false), "another pageserver attached");
        assert!(is_overtaken(&new, 2, true), "we did, in an attempt that was given up");
    }
}
