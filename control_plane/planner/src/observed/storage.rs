//! What the node in control has found by asking the safekeepers and the pageserver.

use consensus::Member;
use types::TimelineId;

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
    /// Deleted parents whose pages the pageserver has handed down to their children.
    pub dropped_parents: Vec<TimelineId>,
    /// Whether a safekeeper has tombstones that it should forget.
    pub has_old_tombstones: bool,
}
