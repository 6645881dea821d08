//! The step that runs a project's branch script (hazard H-I10).
//!
//! The script runs at the first start of a timeline, before any client gets in, and leaves a mark
//! with a number in the data. A timeline whose data comes from there looks for the same mark. So a
//! view of the past, or a restore, that begins before the script's end runs it again.

use serde::{Deserialize, Serialize};

use super::{Descent, FirstStart, Purpose, Step};
use crate::branch::{Branch, BranchId};
use crate::branch_name::MAIN;
use crate::project::DatabaseSystem;

/// Whether a branch's data is masked by the branch script.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Masking {
    /// Its first start runs the project's branch script, unless the data has a mark with this
    /// number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub script_mark: Option<BranchId>,
    /// A recovery may have undone its masking, or it comes from a snapshot of data that was not
    /// masked yet. So it does not start if the script was removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(ignore)]
    pub needs_script: bool,
}

impl Step for Masking {
    fn derive(system: &DatabaseSystem, own: &Branch, descent: Descent<'_>) -> Masking {
        let inherited = descent.source.preparation.masking;
        // No script ever changes `main`, or a branch that only goes back in its own past.
        let runs_script = match descent.purpose {
            Purpose::Create { runs_script, .. } => runs_script,
            Purpose::Replace(branch) if branch.short_name() == MAIN => return Masking::default(),
            Purpose::Replace(branch) => !descent.source.is_past_of(branch),
            Purpose::Recover => {
                return Masking { needs_script: inherited.is_needed(), ..inherited };
            }
        };
        let has_script = system.branch_script.is_some();
        let own_mark = (runs_script && has_script).then_some(own.branch_id);
        // A snapshot never starts, so nothing keeps the script from being removed meanwhile.
        let stays_unmasked = own.is_snapshot() && descent.source.awaits_masking();
        Masking {
            script_mark: inherited.script_mark.or(own_mark),
            needs_script: inherited.needs_script || stays_unmasked,
        }
    }

    fn is_needed(&self) -> bool {
        self.script_mark.is_some()
    }

    fn note_done(&mut self, _: &mut FirstStart) {
        self.needs_script = false;
    }

    fn note_lost(&mut self, _: &FirstStart) {
        self.needs_script = self.is_needed();
    }
}

impl Branch {
    /// Whether this is `branch` itself, or a snapshot of it.
    fn is_past_of(&self, branch: &Branch) -> bool {
        let id = if self.is_snapshot() { self.parent_id } else { Some(self.branch_id) };
        id == Some(branch.branch_id)
    }

    /// Whether its data is to be masked, and no start has confirmed that.
    pub fn awaits_masking(&self) -> bool {
        self.preparation.masking.is_needed()
            && (self.preparation.is_under_way() || self.has_never_run())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Catalog;
    use crate::branch::preparation::Point;
    use crate::project::BranchScript;
    use crate::testing::catalog;

    #[test]
    fn all_data_that_leaves_main_is_masked_and_main_never_is() {
        let mut catalog = catalog();
        let [main, dev, draft] =
            [MAIN, "dev", "test"].map(|name| catalog.live_branch(name).unwrap().clone());
        let mark = |catalog: &Catalog, source, purpose| {
            Masking::derive(
                &catalog.first,
                &draft,
                Descent { source, point: Point::Present, purpose },
            )
            .script_mark
        };
        let create = Purpose::Create { schema_only: false, runs_script: true };
        assert_eq!(mark(&catalog, &main, create), None);

        catalog.first.branch_script = Some(BranchScript { database: "d".into(), sql: "s".into() });
        let old = Some(dev.branch_id);
        let new = Some(draft.branch_id);
        let mut masked = dev.clone();
        masked.preparation.masking.script_mark = old;
        assert_eq!(mark(&catalog, &main, create), new);
        assert_eq!(mark(&catalog, &masked, create), old);
        assert_eq!(mark(&catalog, &masked, Purpose::Recover), old);

        let restored = |branch, source| mark(&catalog, source, Purpose::Replace(branch));
        assert_eq!(restored(&masked, &main), new);
        assert_eq!(restored(&masked, &masked), old);
        assert_eq!(restored(&dev, &main), new);
        assert_eq!(restored(&dev, &dev), None);
        assert_eq!(restored(&main, &masked), None);
    }
}
