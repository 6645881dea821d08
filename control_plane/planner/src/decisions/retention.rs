//! How much history each timeline keeps, computed from the branches that read it. No IO:
//! the control plane's reconciler makes the pageserver agree.
//!
//! A branch's *own past* is its timeline and the timelines that it left by restores. A `--keep-as`
//! branch shares that past. Then:
//!
//! - A timeline in the own past of some branches keeps the longest of their retention periods.
//! - Any other timeline is what a deleted branch has left. It keeps the longest retention of the
//!   timelines that stand on it.
//!
//! Nothing is passed along when a branch is created, restored or deleted, so the order of those
//! operations cannot matter (hazard H-S55).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use catalog::Catalog;
use catalog::branch::{Branch, Retention, Stage};
use types::TimelineId;

/// Retention that the pageserver has to be told, by timeline.
pub type Updates = BTreeMap<TimelineId, Retention>;

/// The retention periods of a set of branches. The default value stands for the empty set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Periods {
    /// Whether one of the branches uses the cluster's retention period.
    has_default: bool,
    /// The longest period that one of them has set, in seconds.
    longest: Option<u64>,
}

impl Periods {
    /// The period of one branch, or none if the branch is deleted.
    fn of(branch: &Branch) -> Periods {
        if branch.deleting {
            return Periods::default();
        }
        Periods { has_default: branch.period().is_none(), longest: branch.period() }
    }

    fn is_empty(self) -> bool {
        self == Periods::default()
    }

    fn union(self, other: Periods) -> Periods {
        Periods {
            has_default: self.has_default || other.has_default,
            longest: self.longest.max(other.longest),
        }
    }

    /// The retention that covers all of them.
    ///
    /// The result is an explicit number as soon as one branch has set a period, even a short one.
    /// The cluster's period can be shortened in `cluster.toml` while no control plane runs, and
    /// that must not take history from such a branch.
    fn retention(self, cluster_seconds: u64) -> Retention {
        match self.longest {
            Some(longest) if self.has_default => {
                Retention { seconds: Some(longest.max(cluster_seconds)) }
            }
            seconds => Retention { seconds },
        }
    }
}

/// The branches that read one timeline.
#[derive(Clone, Copy, Debug)]
struct Readers {
    /// The branches whose own past it is.
    owners: Periods,
    /// The branches for which it is kept: the owners, if there are any.
    kept_for: Periods,
}

impl Readers {
    /// The readers of a timeline that is in the own past of no branch but its own.
    fn alone(branch: &Branch) -> Readers {
        Readers { owners: Periods::of(branch), kept_for: Periods::of(branch) }
    }
}

/// The readers of all [watched](catalog::branch_tree::BranchTree::watched) timelines. Every other
/// timeline is [alone](Readers::alone).
fn readers(catalog: &Catalog) -> BTreeMap<TimelineId, Readers> {
    // Children come first: a timeline has a higher number than its ancestor.
    let mut timelines: Vec<&Branch> = catalog.branches.watched().collect();
    timelines.sort_by_key(|timeline| Reverse(timeline.pg_timeline_id));

    let mut all = BTreeMap::new();
    for timeline in timelines {
        let mut owners = Periods::of(timeline);
        let mut descendants = Periods::default();
        if timeline.deleting || !timeline.former_ids.is_empty() {
            for child in catalog.branches.children(timeline.timeline_id) {
                let of_child =
                    all.get(&child.timeline_id).copied().unwrap_or_else(|| Readers::alone(child));
                if child.continues(timeline) {
                    owners = owners.union(of_child.owners);
                }
                descendants = descendants.union(of_child.kept_for);
            }
        }

        let kept_for = if owners.is_empty() { descendants } else { owners };
        all.insert(timeline.timeline_id, Readers { owners, kept_for });
    }
    all
}

/// Whether the pageserver has this timeline. An incomplete one gets its retention when it is made.
fn is_stored(catalog: &Catalog, timeline: &Branch) -> bool {
    matches!(timeline.stage, Stage::Complete | Stage::Reduced) && !catalog.is_importing(timeline)
}

/// The timelines whose retention is not known to be what their readers need, with what it should
/// be.
pub fn updates(catalog: &Catalog, cluster_seconds: u64) -> Updates {
    let mut updates = Updates::new();
    for (id, readers) in readers(catalog) {
        let Some(timeline) = catalog.branches.get(id) else { continue };
        let wanted = readers.kept_for.retention(cluster_seconds);
        if is_stored(catalog, timeline)
            && !readers.kept_for.is_empty()
            && timeline.known_retention() != Some(wanted)
        {
            updates.insert(id, wanted);
        }
    }

    updates
}

/// The updates that must be done before the catalog may change from `now` to `next`, and the
/// cluster's retention period to `cluster_seconds`. They leave every timeline with enough history
/// for both catalogs.
pub fn extensions(now: &Catalog, next: &Catalog, cluster_seconds: u64) -> Updates {
    let readers_now = readers(now);
    let mut extensions = Updates::new();
    for (id, readers) in readers(next) {
        let Some(timeline) = now.branches.get(id) else { continue };
        let wanted = readers.kept_for.retention(cluster_seconds);
        let has_enough = match timeline.known_retention() {
            Some(Retention { seconds: Some(seconds) }) => seconds >= wanted.length(cluster_seconds),
            // The cluster's period may be long enough today, but it changes without regard to this
            // timeline.
            known => known == Some(wanted),
        };
        if has_enough || !is_stored(now, timeline) || readers.kept_for.is_empty() {
            continue;
        }

        let so_far = readers_now.get(&id).copied().unwrap_or_else(|| Readers::alone(timeline));
        extensions.insert(id, readers.kept_for.union(so_far.kept_for).retention(cluster_seconds));
    }

    extensions
}
