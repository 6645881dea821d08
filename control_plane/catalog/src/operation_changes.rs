//! The catalog's list of operations. No IO.

use jiff::{SignedDuration, Timestamp};

use crate::operation::{Event, Operation, OperationState};
use crate::{Catalog, CatalogError, refresh};

/// Each version of the catalog has all operations, so only few stay for long after their end.
const ENDED_MAX: usize = 8;
const KEPT_AT_LEAST: SignedDuration = SignedDuration::from_mins(5);

impl Catalog {
    /// The operation with this id.
    pub fn operation(&self, id: &str) -> Result<&Operation, CatalogError> {
        let found = self.operations.iter().find(|operation| operation.id == id);
        found.ok_or_else(|| CatalogError::NoOperation(id.into()))
    }

    /// The operations that have not ended.
    pub fn active_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|operation| operation.is_active())
    }

    /// Fails while an operation is making the project or the directory `subject`, and while that
    /// project moves.
    pub fn check_no_operation_on(&self, subject: &str) -> Result<(), CatalogError> {
        if self.projects.get(subject).is_some_and(|project| project.moving.is_some()) {
            return Err(CatalogError::Moving(subject.into()));
        }
        match self.active_operations().find(|one| one.subject == subject).cloned() {
            Some(Operation { id, kind, subject, .. }) => {
                Err(CatalogError::InOperation { id, kind, subject })
            }
            None => Ok(()),
        }
    }

    /// Adds an operation, and forgets old ones.
    pub fn add_operation(&mut self, new: Operation) {
        let ended = self.operations.len() - self.active_operations().count();
        let is_old = |one: &mut Operation| {
            one.ended_at.is_some_and(|at| new.created_at.duration_since(at).abs() > KEPT_AT_LEAST)
        };
        self.operations.extract_if(.., is_old).take(ended.saturating_sub(ENDED_MAX)).for_each(drop);
        self.operations.push(new);
    }

    /// Passes an event to an operation. Returns whether that has changed anything.
    pub fn step_operation(&mut self, id: &str, event: Event, now: Timestamp) -> bool {
        let Some(index) = self.operations.iter().position(|one| one.id == id) else { return false };
        let before = self.operations[index].clone();
        let is_refresh = before.kind == refresh::KIND;
        if is_refresh && event == Event::Cancelled && self.has_switched(&before) {
            return false;
        }

        self.operations[index].step(event, now);
        let after = self.operations[index].clone();
        if is_refresh && before.state == OperationState::Running && after.state != before.state {
            self.note_refresh_stopped(&after, now);
        }
        after != before
    }
}
