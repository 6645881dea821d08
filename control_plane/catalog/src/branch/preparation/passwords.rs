//! The step that replaces the passwords which came with a timeline's data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use values::StoredPassword;

use super::{Descent, FirstStart, Point, Purpose, Step};
use crate::branch::Branch;
use crate::project::DatabaseSystem;

/// Whether a branch's data may have other passwords than its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PasswordReset {
    /// Each start gives the owner [the newest password](Branch::newest_verifier), and all other
    /// roles the `kept` one or none.
    #[serde(default, rename = "resets_passwords", skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub is_due: bool,
    /// The passwords that the other roles had just before a restore, by name.
    #[serde(default, rename = "kept_passwords", skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(ignore, value_type = Object)]
    pub kept: BTreeMap<String, StoredPassword>,
}

impl Step for PasswordReset {
    fn derive(_: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> PasswordReset {
        let Descent { source, point, purpose } = descent;
        let is_same = own.password == source.password;
        let goes_back = source.is_snapshot() && matches!(purpose, Purpose::Replace(_));
        let is_due = !is_same
            || source.preparation.passwords.is_due
            || (source.has_own_passwords && (point != Point::Present || goes_back));

        // Passwords that no start has put back yet stay with their branch.
        let holder = match purpose {
            Purpose::Create { .. } => (is_same && point == Point::Present).then_some(source),
            Purpose::Replace(branch) => Some(branch),
            Purpose::Recover => Some(source),
        };
        let kept = holder.map(|holder| holder.preparation.passwords.kept.clone());
        PasswordReset { is_due, kept: kept.unwrap_or_default() }
    }

    fn is_needed(&self) -> bool {
        self.is_due
    }

    fn note_done(&mut self, start: &mut FirstStart) {
        start.resets_passwords = std::mem::take(self).is_due;
    }

    fn note_lost(&mut self, start: &FirstStart) {
        self.is_due |= start.resets_passwords;
    }
}
