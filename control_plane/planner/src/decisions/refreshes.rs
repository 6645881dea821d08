//! Begins the refreshes that are due, and deletes the copies of those that have failed.

use catalog::Catalog;
use jiff::{RoundMode, Timestamp, TimestampRound, Unit};

use crate::actions::{Action, CatalogChange, Plan, StorageWork};

/// Adds both to `plan`. `clock` is the time of day.
pub fn plan(catalog: &Catalog, clock: Timestamp, plan: &mut Plan) {
    for project in catalog.projects.watched() {
        let name = &project.name;
        if catalog.is_abandoned_copy(project) {
            let action = Action::Storage(StorageWork::DeleteCopy(name.clone()));
            plan.act(action, name, format!("delete the project '{name}'"), "its refresh has ended");
        }

        if let Some(due) = catalog.refresh_due(project).filter(|due| *due <= clock)
            && catalog.check_no_operation_on(name).is_ok()
        {
            // The planned action must stay the same while it is tried.
            let minute = TimestampRound::new().smallest(Unit::Minute).mode(RoundMode::Floor);
            let time = clock.round(minute).unwrap_or(clock).max(due);
            let action = Action::Catalog(CatalogChange::BeginRefresh(name.clone(), due, time));
            plan.act(action, name, format!("refresh '{name}'"), "a new copy is due");
        }
    }
}
