//! What the catalog knows to make a new copy of a project's source. No IO.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::NodeId;

/// The kind of the operation that refreshes a project.
pub const KIND: &str = "refresh";
/// The kind of a [`Recipe`] for a base backup of a running server.
pub const SERVER_KIND: &str = "import-server";
/// The kind of the operation that makes a masked copy of the project in its parameter `project`.
pub const MASK_KIND: &str = "mask";
const IMPORT_SUFFIX: &str = "-copy";
/// The pause after a failure if there is no schedule.
const RETRY_DELAY: SignedDuration = SignedDuration::from_hours(1);
/// With a schedule, a failure is followed by this many attempts in each period. Each reads the
/// whole source, so they must be few.
const ATTEMPTS_PER_PERIOD: i32 = 4;

/// The name of the temporary project in which the refresh with this id makes its copy.
pub fn copy_name(operation: &str) -> String {
    format!("{KIND}-{operation}")
}

/// The id of the operation that makes that copy, unless it is the backup of a server.
pub fn import_id(operation: &str) -> String {
    format!("{operation}{IMPORT_SUFFIX}")
}

/// Whether the operation `id` makes the copy of a refresh.
pub fn is_import(id: &str) -> bool {
    id.ends_with(IMPORT_SUFFIX)
}

/// Whether a refresh with these `parameters` repeats the last import with that one's options.
pub fn repeats_import(parameters: &Value) -> bool {
    ["import", "skip_unsupported"].iter().all(|name| parameters[name].is_null())
}

/// The import that has made a project's data. Its fields are those of an
/// [operation](crate::operation::Operation).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recipe {
    /// What it does.
    pub kind: String,
    /// What was asked for.
    pub parameters: Value,
    /// How to log in to its source.
    pub encrypted_source: Option<String>,
    /// It was asked for with an API key.
    pub is_remote: bool,
    /// The only node that has its files.
    pub node_id: Option<NodeId>,
    /// The only user who can read them.
    pub user: Option<u32>,
}

impl Recipe {
    /// The project of which it makes a masked copy.
    pub fn masked_project(&self) -> Option<&str> {
        if self.kind == MASK_KIND { self.parameters["project"].as_str() } else { None }
    }
}

/// How and when a project is refreshed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refresh {
    /// How the next copy is made.
    pub recipe: Recipe,
    /// When the present copy was begun.
    pub copied_at: Timestamp,
    /// The operation that has switched to the present copy; absent for the first one.
    pub operation: Option<String>,
    /// The time from the beginning of one copy to the next; absent if there is no schedule.
    pub every_seconds: Option<u64>,
    /// The last attempt, unless it has succeeded.
    pub failure: Option<FailedRefresh>,
}

/// A refresh that has left the project as it was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FailedRefresh {
    /// When it ended.
    #[schema(value_type = String)]
    pub at: Timestamp,
    /// Why.
    pub message: String,
}

impl Refresh {
    /// Whether it may begin without a command.
    pub fn is_automatic(&self) -> bool {
        self.every_seconds.is_some() || self.recipe.masked_project().is_some()
    }

    /// When the next one begins by itself. For a masked copy, `original_at` is when the project
    /// that it masks has last got a new copy.
    pub fn due_at(&self, original_at: Option<Timestamp>) -> Option<Timestamp> {
        let after = |time: Timestamp, pause| time.checked_add(pause).unwrap_or(Timestamp::MAX);
        let seconds = self.every_seconds.map(|seconds| seconds.try_into().unwrap_or(i64::MAX));
        let period = seconds.map(SignedDuration::from_secs);

        let by_schedule = period.map(|period| after(self.copied_at, period));
        let by_original = original_at.filter(|time| *time > self.copied_at);
        let due = by_schedule.into_iter().chain(by_original).min()?;
        // A new copy of the original may have removed the cause.
        let still_holds =
            |failure: &&FailedRefresh| by_original.is_none_or(|time| time <= failure.at);
        let Some(failure) = self.failure.as_ref().filter(still_holds) else { return Some(due) };
        let pause = period.map_or(RETRY_DELAY, |period| period / ATTEMPTS_PER_PERIOD);
        Some(due.max(after(failure.at, pause)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(number: i64) -> Timestamp {
        Timestamp::from_second(number * 3600).expect("a time in 1970")
    }

    #[test]
    fn a_refresh_is_due_by_its_schedule_or_its_original_and_pauses_after_a_failure() {
        let manual = Refresh { copied_at: hour(10), ..Refresh::default() };
        let daily = Refresh { every_seconds: Some(24 * 3600), ..manual.clone() };
        let failed = |refresh: &Refresh, at| Refresh {
            failure: Some(FailedRefresh { at: hour(at), message: String::new() }),
            ..refresh.clone()
        };

        assert_eq!(manual.due_at(None), None);
        assert_eq!(manual.due_at(Some(hour(9))), None);
        assert_eq!(manual.due_at(Some(hour(11))), Some(hour(11)));
        assert_eq!(failed(&manual, 12).due_at(None), None);
        assert_eq!(failed(&manual, 12).due_at(Some(hour(11))), Some(hour(13)));
        assert_eq!(failed(&daily, 12).due_at(Some(hour(13))), Some(hour(13)));

        assert_eq!(daily.due_at(None), Some(hour(34)));
        assert_eq!(daily.due_at(Some(hour(11))), Some(hour(11)));
        assert_eq!(failed(&daily, 12).due_at(None), Some(hour(34)));
        assert_eq!(failed(&daily, 35).due_at(None), Some(hour(41)));
        let never = Refresh { every_seconds: Some(u64::MAX), ..manual };
        assert_eq!(never.due_at(None), Some(Timestamp::MAX));
    }
}
