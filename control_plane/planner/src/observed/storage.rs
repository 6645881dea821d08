//! What the node in control has found by asking the safekeepers and the pageserver.

use std::collections::BTreeMap;
use std::time::Duration;

use consensus::{Member, NotYet};
use types::{Generation, Term, TimelineId};

use crate::observed::damage::Damage;

/// The state of the storage roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageReport {
    /// The safekeepers that answer, each with the disk that it has now. Absent before they were
    /// asked for the first time.
    pub disks: Option<Vec<Member>>,
    /// Whether the store was read, and holds no catalog.
    pub is_empty: bool,
    /// A safekeeper may lack a branch or the newest quorum: it was away, the quorum has changed, or
    /// nobody has checked since this node took control.
    pub needs_repair: bool,
    /// A safekeeper was seen to lack a branch that the others have.
    pub has_gaps: bool,
    /// How far the change of the quorum has come.
    pub handovers: Handovers,
    /// Deleted parents whose pages the pageserver has handed down to their children.
    pub dropped_parents: Vec<TimelineId>,
    /// Whether a safekeeper has tombstones that it should forget.
    pub has_old_tombstones: bool,
    /// The projects that have stored more than the cache of this host takes, the largest first.
    pub large_projects: Vec<String>,
}

/// How one timeline stands in a change of the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// It has waited for the same thing since this uptime.
    Waiting(NotYet, Duration),
    /// It can do without the old members. The settled quorum must come with this term.
    Done(Term),
    /// It will wait for a recovery.
    LeftBehind,
}

/// The timelines that have been examined for one joint quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handovers {
    pub(crate) generation: Option<Generation>,
    pub(crate) timelines: BTreeMap<TimelineId, Handover>,
    /// Needs to be up to date only while some timeline waits for its old members.
    pub damage: Damage,
}

impl Handovers {
    /// The timelines that [wait](Handover::Waiting).
    pub fn waiting(&self) -> impl Iterator<Item = (TimelineId, NotYet, Duration)> {
        self.timelines.iter().filter_map(|(id, handover)| match *handover {
            Handover::Waiting(missing, since) => Some((*id, missing, since)),
            _ => None,
        })
    }
}
