//! What a new timeline owes before a client may get in. No IO.
//!
//! A timeline begins with another one's data. The first start of its primary disables the
//! subscriptions that came along (hazard H-P6c), and carries out the steps that are listed here.
//! A further step is one file with a `Step`, and one line in `steps!`.
//!
//! # Crash story
//! The catalog says that the preparation is under way before any compute starts, and that it is
//! done before any client gets in. Each start in between does all steps again. The catalog reaches
//! the object store before the WAL does, so a recovery makes the steps due again if their WAL is
//! lost.

pub mod emptying;
pub mod masking;
pub mod passwords;

use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use types::{Lsn, PgTimelineId};
use values::SqlStep;

use crate::branch::Branch;
use crate::project::DatabaseSystem;

/// Where the data of a new timeline comes from.
#[derive(Clone, Copy, Debug)]
pub struct Descent<'a> {
    /// The branch that has the data.
    pub source: &'a Branch,
    /// The point in that branch's history.
    pub point: Point,
    /// Why the timeline is made.
    pub purpose: Purpose<'a>,
}

/// How a branch point was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// It is the source's present state.
    Present,
    /// By an LSN.
    PastLsn,
    /// By this time.
    PastTime(Timestamp),
}

/// Why a timeline is made.
#[derive(Clone, Copy, Debug)]
pub enum Purpose<'a> {
    /// For a new branch.
    Create {
        /// The branch is to have no rows.
        schema_only: bool,
        /// The project's branch script is to run, unless the data is masked already.
        runs_script: bool,
    },
    /// To restore or reset this branch.
    Replace(&'a Branch),
    /// The source has lost its branch point, and begins again.
    Recover,
}

/// One thing that a first start may have to do.
trait Step {
    /// What the timeline `own` owes. It has its branch point, its number and its password already.
    fn derive(system: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> Self;
    /// Whether a first start has to carry out this step.
    fn is_needed(&self) -> bool;
    /// What the compute has to run for it. Passwords and the branch script are no such SQL, since
    /// the one is secret and the other must not run as a superuser.
    fn sql(&self) -> Option<SqlStep> {
        None
    }

    /// A start has carried out all steps.
    fn note_done(&mut self, _start: &mut FirstStart) {}
    /// The WAL of that start is lost.
    fn note_lost(&mut self, _start: &FirstStart) {}
}

/// Defines [`Preparation`] with one field for each step, and the functions that go through all.
macro_rules! steps {
    ($($field:ident: $step:ty,)*) => {
        /// What a branch's first start has to do before a client gets in.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
        pub struct Preparation {
            #[serde(default, rename = "may_inherit_subscriptions")]
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            #[schema(ignore)]
            is_under_way: bool,
            /// Present once a first start that had to change the data is confirmed.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            #[schema(ignore, value_type = Object)]
            first_start: Option<FirstStart>,
            $(
                /// One step.
                #[serde(flatten)]
                pub $field: $step,
            )*
        }

        /// Reads the fields that do not belong to [`Preparation`]. Serde passes those that do on to
        /// the next flattened field too, since they are flattened twice.
        pub(crate) fn other_fields<'de, D>(fields: D) -> Result<Map<String, Value>, D::Error>
        where
            D: Deserializer<'de>,
        {
            #[derive(Deserialize)]
            #[expect(dead_code, reason = "these fields only take their keys away")]
            struct Sorted {
                may_inherit_subscriptions: Option<IgnoredAny>,
                first_start: Option<IgnoredAny>,
                $(#[serde(flatten)] $field: $step,)*
                #[serde(flatten)]
                others: Map<String, Value>,
            }
            Ok(Sorted::deserialize(fields)?.others)
        }

        impl Preparation {
            /// What the new timeline `own` owes.
            pub fn derive(system: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> Self {
                Preparation {
                    is_under_way: false,
                    first_start: None,
                    $($field: Step::derive(system, own, descent),)*
                }
            }

            /// Whether the data may hold something that the branch's clients must not get.
            pub fn has_steps(&self) -> bool {
                $(self.$field.is_needed())||*
            }

            /// The SQL that the next start of the primary has to run.
            pub fn sql_due(&self) -> Vec<SqlStep> {
                let all = [$(self.$field.sql()),*].into_iter().flatten();
                if self.is_under_way { all.collect() } else { vec![] }
            }

            fn note_all_done(&mut self, start: &mut FirstStart) {
                $(self.$field.note_done(start);)*
            }

            fn note_all_lost(&mut self, start: &FirstStart) {
                $(self.$field.note_lost(start);)*
            }
        }
    };
}

steps! {
    passwords: passwords::PasswordReset,
    emptying: emptying::Emptying,
    masking: masking::Masking,
}

/// What a recovery must know of a first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FirstStart {
    /// The timeline that the branch had then.
    pg_timeline_id: PgTimelineId,
    /// The WAL of its work ends at or before this.
    end_lsn: Lsn,
    /// Whether it has replaced the passwords.
    resets_passwords: bool,
}

impl Preparation {
    /// Whether a primary was given a generation, and no start has been confirmed yet.
    pub fn is_under_way(&self) -> bool {
        self.is_under_way
    }

    /// Records that a primary may start from now on.
    pub fn begin(&mut self) {
        self.is_under_way = true;
    }

    /// Records that a start on `pg_timeline_id` has done all steps. With `end_lsn`, they are due
    /// again if WAL before that position is lost.
    pub(crate) fn confirm(&mut self, pg_timeline_id: PgTimelineId, end_lsn: Option<Lsn>) {
        let mut start =
            FirstStart { pg_timeline_id, end_lsn: Lsn::INVALID, resets_passwords: false };
        self.note_all_done(&mut start);
        self.first_start = end_lsn.map(|end_lsn| FirstStart { end_lsn, ..start });
        self.is_under_way = false;
    }

    /// Records that the WAL of `pg_timeline_id` after `end_lsn` is lost.
    pub fn note_lost_wal(&mut self, pg_timeline_id: PgTimelineId, end_lsn: Lsn) {
        let is_lost = |first: &mut FirstStart| {
            first.pg_timeline_id == pg_timeline_id && end_lsn < first.end_lsn
        };
        if let Some(first) = self.first_start.take_if(is_lost) {
            self.is_under_way = true;
            self.note_all_lost(&first);
        }
    }

    /// Where the WAL of the first start on `pg_timeline_id` ends, if it has changed the data.
    pub fn end_lsn(&self, pg_timeline_id: PgTimelineId) -> Option<Lsn> {
        let own = self.first_start.filter(|start| start.pg_timeline_id == pg_timeline_id);
        own.map(|start| start.end_lsn)
    }

    /// The part that the management API shows.
    pub fn shown(mut self) -> Preparation {
        self.first_start = None;
        self.passwords.kept.clear();
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::catalog;

    #[test]
    fn the_stored_fields_keep_their_names() {
        let mut stored = serde_json::to_value(catalog().branch("dev").unwrap()).unwrap();
        let Value::Object(fields) = json!({
            "may_inherit_subscriptions": true,
            "first_start": { "pg_timeline_id": 2, "end_lsn": "0/320", "resets_passwords": true },
            "resets_passwords": true,
            "kept_passwords": { "app": { "verifier": "md5", "is_trusted": false } },
            "schema_only": 2,
            "schema_only_since": { "lsn": "0/C8", "time": "2027-01-01T00:00:00Z" },
            "script_mark": 2,
            "needs_script": true,
        }) else {
            unreachable!()
        };
        stored.as_object_mut().unwrap().extend(fields);

        let read: Branch = serde_json::from_str(&stored.to_string()).unwrap();
        assert!(read.unknown.is_empty(), "{:?}", read.unknown);
        assert_eq!(serde_json::to_value(read).unwrap(), stored);
    }
}
