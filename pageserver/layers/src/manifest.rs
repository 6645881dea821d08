//! What a manifest says: which layers make up a timeline, and who may write it.
//!
//! A timeline has a sequence of small objects, numbered from one, each created with a conditional
//! put. The newest one is authoritative. [`stored`] knows their bytes and [`sequence`] reads and
//! writes them; the order in which manifests and layers are written and deleted follows the rules
//! in [`rules`].

pub mod format_1;
pub mod outage_copy;
pub mod rules;
pub mod sequence;
pub mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::{Lsn, PageserverId, TimelineId};

use crate::key_lsn::KeyLsn;
use crate::layer_meta::LayerName;
use crate::tree::Tree;

/// Where a timeline's history begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// With nothing, at `lsn`.
    Root {
        /// LSN of the first versions.
        lsn: Lsn,
    },
    /// With everything that `ancestor` held at `lsn`.
    Branch {
        /// The timeline branched from.
        ancestor: TimelineId,
        /// The last position that both share.
        lsn: Lsn,
    },
}

impl Origin {
    /// Where the timeline's own history begins.
    pub const fn lsn(&self) -> Lsn {
        match self {
            Origin::Root { lsn } | Origin::Branch { lsn, .. } => *lsn,
        }
    }

    /// Whether this is a branch that begins at `lsn`.
    pub fn is_branch_at(&self, at: Lsn) -> bool {
        matches!(self, Origin::Branch { lsn, .. } if *lsn == at)
    }
}

/// Why some versions of a timeline may be stored twice: as deltas in its own layers, and as whole
/// values further down.
///
/// Earlier releases would skip the whole value and build the page on nothing. So a manifest
/// with an overlap has a format that they refuse (hazard H-S80).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Overlap {
    /// The timeline has a copy of its ancestor's versions after this LSN. The overlap ends when its
    /// base has moved here.
    Lowering(Lsn),
    /// It has a copy from a move that was abandoned, or has inherited such a copy.
    Lasting,
}

/// The few values that every manifest repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The only pageserver that may open the timeline (hazard H-V7). It changes only with a
    /// manifest that begins an epoch.
    #[serde(default, skip_serializing_if = "PageserverId::is_first")]
    pub pageserver: PageserverId,
    /// Where the timeline began. Never changes.
    pub origin: Origin,
    /// Where a read continues if it finds nothing in this timeline. The same as `origin`, until the
    /// timeline has inherited what its ancestor held.
    pub base: Origin,
    /// The layers hold everything up to here.
    pub remote_consistent_lsn: Lsn,
    /// Nothing that can be seen from here on has been dropped. Only grows, and never beyond
    /// `remote_consistent_lsn`.
    pub gc_cutoff: Lsn,
    /// The first release may have stored wrong versions of some keys. Versions of those keys up to
    /// this LSN are ignored. [`Lsn::MAX`] until it is known when the last process that worked with
    /// them has ended.
    pub distrusted_until: Lsn,
    /// Whether versions may be stored twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap: Option<Overlap>,
    /// Written only by earlier releases, while they inherit: they have copied the ancestor's keys
    /// before this key and LSN, and continue from there.
    #[serde(default, skip_serializing)]
    pub inherited_until: Option<KeyLsn>,
    /// A timeline that may hold an unneeded pin for this one: either this timeline has left it, or
    /// is not based on it yet.
    pub former_ancestor: Option<TimelineId>,
    /// The timeline only exists for its branches: nothing is added, and nothing after the highest
    /// pin is kept.
    pub hidden: bool,
    /// The timeline is deleted; its objects are being removed.
    pub deleted: bool,
}

/// What a timeline consists of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    /// Its positions and its state.
    pub head: Head,
    /// Opaque data that the creator of the timeline stores with it.
    pub attributes: serde_json::Value,
    /// Branches and where they begin. What they see there is kept, also before `gc_cutoff`.
    pub pins: Arc<BTreeMap<TimelineId, Lsn>>,
    /// Its layers.
    pub tree: Arc<Tree>,
}

impl Content {
    /// A timeline without any versions.
    pub fn empty(origin: Origin, attributes: serde_json::Value) -> Content {
        let head = Head {
            pageserver: PageserverId::FIRST,
            origin,
            base: origin,
            remote_consistent_lsn: origin.lsn(),
            gc_cutoff: Lsn::INVALID,
            distrusted_until: Lsn::INVALID,
            overlap: None,
            inherited_until: None,
            former_ancestor: None,
            hidden: false,
            deleted: false,
        };
        Content { head, attributes, pins: Arc::default(), tree: Arc::default() }
    }

    /// What the last manifest of a timeline with this head says.
    pub fn deleted(head: Head) -> Content {
        Content {
            head: Head { deleted: true, overlap: None, ..head },
            ..Content::empty(head.origin, serde_json::Value::Null)
        }
    }

    /// Whether versions may be stored twice. An earlier release may have left a part of a copy,
    /// which no move of ours completes.
    pub fn overlap(&self) -> Option<Overlap> {
        let head = &self.head;
        let has_copies =
            head.inherited_until.is_some() && self.tree.has_versions_until(head.base.lsn());
        head.overlap.or(has_copies.then_some(Overlap::Lasting))
    }

    /// The names of all layers.
    pub fn layer_names(&self) -> BTreeSet<LayerName> {
        self.tree.layers.keys().copied().collect()
    }
}

/// A manifest's position in its sequence, and who wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Its number in the sequence, from one.
    pub sequence: u64,
    /// The writer's epoch. Each writer begins a new one when it attaches, that is with its first
    /// manifest.
    pub writer_epoch: u32,
    /// Number of the manifest with which this epoch began.
    pub attached_at: u64,
    /// A random number that tells it from another writer's manifest with the same number.
    pub nonce: u64,
    /// All writers from the manifest with this number on follow rule 3: they check after each put
    /// that their manifest is the newest. Earlier releases do not, and leave this out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_since: Option<u64>,
}

impl Stamp {
    /// The stamp of the first manifest of a timeline. `nonce` is random.
    pub const fn first(nonce: u64) -> Stamp {
        Stamp { sequence: 1, writer_epoch: 1, attached_at: 1, nonce, checked_since: Some(1) }
    }

    /// The stamp of the next manifest of the same writer.
    pub const fn next(&self, nonce: u64) -> Stamp {
        Stamp { sequence: self.sequence + 1, nonce, ..*self }
    }

    /// The stamp of the manifest with which another writer attaches.
    pub fn attaching(&self, nonce: u64) -> Stamp {
        let sequence = self.sequence + 1;
        let checked_since = self.checked_since.or(Some(sequence));
        Stamp {
            sequence,
            writer_epoch: self.writer_epoch + 1,
            attached_at: sequence,
            nonce,
            checked_since,
        }
    }
}
