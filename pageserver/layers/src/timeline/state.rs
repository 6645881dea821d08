//! Everything about a timeline that changes, in one value under one lock that is never held across
//! IO.
//!
//! Sums, such as the memory in use, are worked out from it when they are needed: no counter runs
//! beside the data that could drift from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;
use types::{Lsn, Message, PageserverId, TimelineId};

use super::Timeline;
use crate::StorageError;
use crate::files::Files;
use crate::layer::Layer;
use crate::manifest::{Content, Head, Origin, Overlap};
use crate::memory::MemoryLayer;
use crate::retention::{Pins, Retention};
use crate::tree::{Run, Tree};

/// The progress of a timeline, as three LSNs. Each is the end of a `put`, and none is ahead of the
/// one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimelineLsns {
    /// Up to here versions are in memory, and visible to readers.
    pub ingest_lsn: Lsn,
    /// Up to here versions are in files on the local disk. They do not survive a restart, so WAL
    /// must be kept from `remote_consistent_lsn` on.
    pub disk_consistent_lsn: Lsn,
    /// Up to here versions are in the object store.
    pub remote_consistent_lsn: Lsn,
}

/// A full memory layer on its way to a file.
pub struct Frozen {
    /// Its versions.
    pub layer: MemoryLayer,
    /// It holds all versions after this LSN that no earlier layer holds.
    pub start: Lsn,
    /// It holds them up to this LSN. Versions that were put ahead may be later.
    pub end: Lsn,
}

/// A layer that the object store may have and the tree has not: a merge has replaced it, or has
/// written it and is not finished.
pub struct Replaced {
    /// When it was replaced.
    pub since: Instant,
    /// The layer.
    pub layer: Arc<Layer>,
}

impl Replaced {
    /// Marks `layer` as replaced from now on.
    pub fn new(layer: Arc<Layer>) -> Replaced {
        Replaced { since: Instant::now(), layer }
    }

    /// Whether the grace period is over and no reader in this process is left.
    pub fn is_unused(&self, grace: Duration) -> bool {
        Arc::strong_count(&self.layer) == 1 && self.since.elapsed() >= grace
    }
}

/// Whether compaction has to check the timeline.
pub struct CompactionRequests {
    /// Counts up whenever there may be something new to do.
    pub asked: u64,
    /// What `asked` was when nothing was found to do.
    pub done: u64,
    /// When damaged layers may be tried again.
    pub retry_at: Option<Instant>,
    /// The layers' extra requests at the last tick, in units of the least that pays for a merge.
    pub extra_requests: u64,
}

impl CompactionRequests {
    /// Notes that there may be something new to do.
    pub const fn ask(&mut self) {
        self.asked += 1;
    }

    /// Whether compaction is at work, or has to begin.
    pub const fn is_wanted(&self) -> bool {
        self.asked != self.done
    }
}

/// The last decision on whether the timeline inherits from its ancestor.
pub struct AncestryCheck {
    /// [`State::releases`] of the timeline, and then of its nearest ancestors.
    pub releases: Vec<u64>,
    /// Whether its ancestor was hidden and had no other child.
    pub is_only_child: bool,
    /// See [`Timeline::may_inherit_later`].
    pub may_move_later: bool,
}

/// Everything about a timeline that changes.
pub struct State {
    /// The memory layer that takes new versions.
    pub open: MemoryLayer,
    /// When the oldest change since the last freeze arrived.
    pub dirty_since: Option<Instant>,
    /// Full memory layers, oldest first.
    pub frozen: VecDeque<Arc<Frozen>>,
    /// What is in files.
    pub files: Arc<Files>,
    /// Layers that are to be deleted.
    pub replaced: Vec<Replaced>,
    /// Whether compaction has to check the timeline.
    pub compaction: CompactionRequests,
    /// Whether what earlier writers left behind has been removed.
    pub is_attached: bool,
    /// Whether an uploaded run waits for its manifest. Runs may end at one LSN, so `lsns` cannot
    /// tell that.
    pub has_new_uploads: bool,
    /// How far versions are ingested, written and uploaded.
    pub lsns: TimelineLsns,
    /// See [`Head::pageserver`].
    pageserver: PageserverId,
    /// See [`Head::base`].
    pub base: Origin,
    /// The timeline that `base` names. Its state may be locked while this one is, never the other
    /// way round.
    pub ancestor: Option<Arc<Timeline>>,
    /// See [`Head::overlap`].
    pub overlap: Option<Overlap>,
    /// Counts up whenever the timeline keeps less than before, or holds less in its ancestors.
    pub releases: u64,
    /// `None` until it has been decided once since the timeline was opened.
    pub ancestry_check: Option<AncestryCheck>,
    /// See [`Head::former_ancestor`].
    pub former_ancestor: Option<Arc<Timeline>>,
    /// See [`Head::gc_cutoff`].
    pub gc_cutoff: Lsn,
    /// See [`Head::distrusted_until`].
    pub distrusted_until: Lsn,
    /// See [`Head::hidden`].
    pub hidden: bool,
    /// See [`Content::pins`].
    pub pins: Pins,
    /// See [`Content::attributes`].
    pub attributes: serde_json::Value,
    /// Why the timeline has stopped for good.
    pub halted: Option<StorageError>,
    /// Kinds of background work whose last attempt failed, and why.
    pub trouble: BTreeMap<&'static str, Message>,
}

impl State {
    /// The state of a timeline of which nothing is in memory: `content` is what its newest manifest
    /// says, and `files` are the layers in it.
    pub fn restored(
        content: &Content,
        files: Files,
        ancestor: Option<Arc<Timeline>>,
        is_attached: bool,
    ) -> State {
        let Head { base, remote_consistent_lsn: lsn, gc_cutoff, distrusted_until, hidden, .. } =
            content.head;

        let overlap = content.overlap();

        State {
            open: MemoryLayer::default(),
            dirty_since: None,
            frozen: VecDeque::new(),
            compaction: CompactionRequests {
                extra_requests: 0,
                asked: u64::from(!files.layers.is_empty()),
                done: 0,
                retry_at: None,
            },
            files: Arc::new(files),
            replaced: Vec::new(),
            is_attached,
            has_new_uploads: false,
            lsns: TimelineLsns {
                ingest_lsn: lsn,
                disk_consistent_lsn: lsn,
                remote_consistent_lsn: lsn,
            },
            pageserver: content.head.pageserver,
            base,
            ancestor,
            overlap,
            releases: 0,
            ancestry_check: None,
            former_ancestor: None,
            gc_cutoff,
            distrusted_until,
            hidden,
            pins: Pins::new(content.pins.clone()),
            attributes: content.attributes.clone(),
            halted: None,
            trouble: BTreeMap::new(),
        }
    }

    /// Notes that less has to be kept: merges may free space now, and so may children by
    /// inheriting.
    pub const fn note_release(&mut self) {
        self.releases += 1;
        self.compaction.ask();
    }

    /// Whether this timeline, which has the given `id`, is copying from its ancestor.
    pub fn is_inheriting(&self, id: TimelineId) -> bool {
        self.ancestor.as_ref().is_some_and(|ancestor| ancestor.state().pins.is_held_by(id))
    }

    /// The layers in memory, newest first.
    pub fn memory_layers(&self) -> impl Iterator<Item = &MemoryLayer> {
        std::iter::once(&self.open).chain(self.frozen.iter().rev().map(|frozen| &frozen.layer))
    }

    /// Memory in use.
    pub fn memory_bytes(&self) -> usize {
        self.memory_layers().map(MemoryLayer::bytes).sum()
    }

    /// Closes the open layer at the end of the last batch, so that it can be written.
    pub fn freeze(&mut self) {
        let start = self.frozen.back().map_or(self.lsns.disk_consistent_lsn, |frozen| frozen.end);
        let end = self.lsns.ingest_lsn;
        if end > start || !self.open.is_empty() {
            self.frozen.push_back(Arc::new(Frozen {
                layer: std::mem::take(&mut self.open),
                start,
                end,
            }));
        }
        self.dirty_since = None;
    }

    /// Changes the tree: `edit` gets the `new` layers as a run, and inserts it into the tree.
    /// Layers that it leaves without a slice are deleted.
    pub fn edit_tree(&mut self, new: Vec<Arc<Layer>>, edit: impl FnOnce(&mut Tree, Run)) {
        let mut tree = Tree::clone(&self.files.tree);
        let run = tree.add(new.iter().map(|layer| layer.meta.clone()));
        edit(&mut tree, run);
        tree.sweep();

        let is_named = |layer: &Arc<Layer>| tree.layers.contains_key(&layer.meta.name);
        let (named, others): (Vec<_>, Vec<_>) =
            self.files.layers.values().cloned().chain(new).partition(is_named);
        self.replaced.retain(|replaced| !is_named(&replaced.layer));
        self.replaced.extend(
            others.into_iter().filter(|layer| layer.uploaded.load(Relaxed)).map(Replaced::new),
        );

        self.files = Arc::new(Files::new(Arc::new(tree), named));
    }

    /// Up to where the oldest `count` shared runs, and all below them, hold every version.
    pub fn end_of_runs(&self, count: usize) -> Lsn {
        self.files.tree.shared.get(count).map_or(self.lsns.disk_consistent_lsn, |next| next.start)
    }

    /// What a manifest may say now.
    pub fn content(&self, origin: Origin) -> Content {
        let sent = self.files.sent_runs();
        let mut tree = self.files.tree.clone();
        let head = Head {
            pageserver: self.pageserver,
            origin,
            base: self.base,
            remote_consistent_lsn: self.end_of_runs(sent),
            gc_cutoff: self.gc_cutoff,
            distrusted_until: self.distrusted_until,
            overlap: self.overlap,
            inherited_until: None,
            former_ancestor: self.former_ancestor.as_ref().map(|former| former.id()),
            hidden: self.hidden,
            deleted: false,
        };

        if let Some(StorageError::NotFound(_)) = self.halted {
            return Content::deleted(head);
        }

        if sent < tree.shared.len() {
            let tree = Arc::make_mut(&mut tree);
            tree.shared.truncate(sent);
            tree.sweep();
        }
        Content {
            head,
            attributes: self.attributes.clone(),
            pins: self.pins.by_child().clone(),
            tree,
        }
    }

    /// Whether the object store has everything, and no background work is left.
    pub fn is_idle(&self) -> bool {
        let is_written = self.open.is_empty() && self.frozen.is_empty();
        let is_uploaded = self.files.unsent().is_empty()
            && !self.has_new_uploads
            && self.lsns.remote_consistent_lsn == self.lsns.ingest_lsn;
        let is_tidy = self.is_attached && self.replaced.is_empty() && !self.compaction.is_wanted();
        is_written && is_uploaded && is_tidy && self.halted.is_none()
    }

    /// The last position that must stay readable. It never rises.
    fn ceiling(&self) -> Lsn {
        if self.hidden { self.pins.highest().unwrap_or(Lsn::INVALID) } else { Lsn::MAX }
    }

    /// What must stay readable.
    pub fn retention(&self) -> Retention {
        Retention::new(
            self.gc_cutoff,
            self.ceiling(),
            self.pins.since(Lsn::INVALID).map(|(lsn, _)| lsn),
        )
    }

    /// Refuses a position outside of [`State::retention`], and one before the start of a root
    /// timeline. An empty answer would be a guess there.
    pub fn check_kept(&self, at: Lsn) -> Result<(), StorageError> {
        let oldest = if let Origin::Root { lsn } = self.base {
            lsn.max(self.gc_cutoff)
        } else {
            self.gc_cutoff
        };
        let is_kept = (oldest..=self.ceiling()).contains(&at)
            || self.pins.since(at).next().is_some_and(|(pin, _)| pin == at);
        if is_kept { Ok(()) } else { Err(StorageError::Expired { lsn: at, oldest }) }
    }

    /// Refuses everything once the timeline has stopped.
    pub fn check_running(&self) -> Result<(), StorageError> {
        self.halted.clone().map_or(Ok(()), Err)
    }

    /// Refuses a position that is not here yet, or not any more, and everything once the timeline
    /// has stopped.
    pub fn check_readable(&self, at: Lsn) -> Result<(), StorageError> {
        self.check_running()?;
        let ingest_lsn = self.lsns.ingest_lsn;
        if at > ingest_lsn {
            Err(StorageError::Ahead { lsn: at, ingest_lsn })
        } else {
            self.check_kept(at)
        }
    }
}
