//! The plan for the whole cluster, and the decisions of which it consists.

pub mod branches;
pub mod moves;
pub mod operations;
pub mod placement;
pub mod project_moves;
pub mod quorum;
pub mod refreshes;
pub mod retention;
pub mod steps;

use crate::actions::Plan;
use crate::observed::deadlines::Now;
use crate::observed::history::History;
use crate::observed::storage::StorageReport;
use crate::observed::view::View;

/// Everything that should happen now without anybody asking for it.
///
/// `view` has the desired state and the nodes' reports, and `history` has observed that view.
pub fn plan(view: &View, history: &History, storage: &StorageReport, now: Now) -> Plan {
    let mut plan = Plan::default();
    project_moves::plan(view, storage, &mut plan);
    moves::plan(view, history, now, &mut plan);
    quorum::plan(view, history, storage, now, &mut plan);
    branches::plan(view, history, storage, &mut plan);
    operations::plan(view, history, now, &mut plan);
    if let Some(catalog) = &view.catalog {
        refreshes::plan(catalog, now.clock, &mut plan);
    }
    plan
}
