//! Decides what storage has to do so that it matches the branches in the catalog.

use std::time::Duration;

use catalog::branch::Stage;
use catalog::{Catalog, MAIN};
use types::PageserverId;

use crate::actions::{Action, ObstacleKind, Plan, Step, StorageWork};
use crate::decisions::{retention, steps};
use crate::observed::deadlines::Verdict;
use crate::observed::history::History;
use crate::observed::storage::StorageReport;
use crate::observed::view::View;

/// A branch that has no more than this left of its grace period is not worth naming.
const SOON: Duration = Duration::from_secs(5);

/// Adds creations, deletions, expiry and retention to `plan`.
pub fn plan(view: &View, history: &History, storage: &StorageReport, plan: &mut Plan) {
    let Some(catalog) = &view.catalog else { return };
    let mut act = |work, subject: &str, what: String, why: &str| {
        plan.act(Action::Storage(work), subject, what, why);
    };

    for (id, step) in steps::due(catalog) {
        if view.is_in_operation(id) {
            continue;
        }
        let Some(branch) = catalog.branches.get(id) else {
            continue;
        };
        let name = branch.name_for_users();
        let (what, why) = describe(step, name);
        act(StorageWork::Branch(id, step), name, what, why);
    }

    for id in &storage.dropped_parents {
        if let Some(parent) =
            catalog.branches.get(*id).filter(|parent| parent.stage == Stage::Reduced)
        {
            let name = parent.name_for_users();
            let what = format!("delete the WAL of the deleted branch '{name}'");
            act(
                StorageWork::DeleteDroppedParent(*id),
                name,
                what,
                "its children have all its pages",
            );
        }
    }

    if storage.has_old_tombstones {
        let what = "remove tombstones".to_owned();
        act(StorageWork::RemoveTombstones, "", what, "the catalog has forgotten their timelines");
    }

    let count = retention::updates(catalog, cluster_retention(view)).len();
    if count > 0 {
        let what = format!("tell the pageserver the retention of {count} timelines");
        act(StorageWork::SetRetention, "", what, "the branches that read them have changed");
    }

    plan_expiry(view, catalog, history, plan);
}

/// The cluster's retention period, in seconds. While the roster and the first pageserver
/// disagree, the longer of their two periods counts.
pub fn cluster_retention(view: &View) -> u64 {
    let running = view.pageserver(PageserverId::FIRST).and_then(|report| report.history_seconds);
    view.roster.history_seconds.max(running.unwrap_or_default())
}

fn plan_expiry(view: &View, catalog: &Catalog, history: &History, plan: &mut Plan) {
    for (id, verdict) in history.verdicts() {
        let Some(branch) = catalog.branches.live(id) else { continue };
        let name = &branch.name;
        let (subject, remedy) = if branch.short_name() == MAIN {
            let project = branch.project();
            (format!("deleted project '{project}'"), format!("project recover {project}"))
        } else {
            (format!("branch '{name}'"), format!("branch set {name} --expires never"))
        };
        let what = || format!("delete the {subject}");

        match verdict {
            Verdict::Expired if view.own().health.clock_error.is_some() && !branch.ephemeral => {
                let why_not =
                    format!("'{name}' has expired by a clock that is wrong: set the clock");
                plan.wait(ObstacleKind::Grace, name, what(), why_not);
            }
            Verdict::Expired => {
                plan.act(Action::Storage(StorageWork::Expire(id)), name, what(), "it has expired");
            }
            Verdict::Overdue(left) if left > SOON => {
                let why_not = format!(
                    "'{name}' expired while the cluster was down, or the clock has jumped. It is \
                     deleted in {} min: 'varve {remedy}' keeps it",
                    left.as_secs().div_ceil(60)
                );
                plan.wait(ObstacleKind::Grace, name, what(), why_not);
            }
            Verdict::Overdue(_) | Verdict::Keep => {}
        }
    }
}

/// What a step does to the branch `name`, and why.
fn describe(step: Step, name: &str) -> (String, &'static str) {
    match step {
        Step::Complete => {
            (format!("make the storage of '{name}'"), "its creation has not finished")
        }
        Step::Recover => (format!("recover '{name}'"), "its quorum was lost"),
        Step::GiveUp => (format!("drop a draft for '{name}'"), "its restore has failed"),
        Step::FreeName => (format!("remove the endpoints of '{name}'"), "the branch is deleted"),
        Step::Delete => (format!("delete former data of '{name}'"), "no branch needs it"),
        Step::Reduce => (format!("reduce former data of '{name}'"), "only other branches need it"),
        Step::MergeGone => (format!("forget a former timeline of '{name}'"), "its data is gone"),
    }
}
