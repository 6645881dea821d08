//! Which timelines run their project's branch script (hazard H-I10). No IO.
//!
//! The script runs at the first start of a timeline, before any client gets in, and leaves a mark
//! with a number in the data. A timeline whose data comes from there looks for the same mark. So a
//! view of the past, or a restore, that begins before the script's end runs it again.

use crate::branch::{Branch, BranchId};
use crate::placement::SeenEndpoint;
use crate::project::BranchScript;
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError, MAIN};

impl Branch {
    /// Whether its data is to be masked, and no start has confirmed that.
    pub fn awaits_masking(&self) -> bool {
        self.script_mark.is_some() && (self.may_inherit_subscriptions || self.lacks_checkpoint())
    }
}

impl Catalog {
    /// Changes a project's script. Primaries that are trying the old one start again.
    pub fn set_branch_script(
        &mut self,
        project: &str,
        script: Option<BranchScript>,
    ) -> Result<(), CatalogError> {
        let is_trying = |own: &&Branch| own.placement.should_run && self.script_due(own).is_some();
        let trying = self.live_branches_of(project).filter(is_trying);
        for seen in Vec::from_iter(trying.map(|own| SeenEndpoint::of(own, EndpointKind::Primary))) {
            self.release(&seen, true)?;
        }
        self.change_system(project, |system| system.branch_script = script)
    }

    /// The [mark](Branch::script_mark) of a new timeline `own` with the data of `source`.
    pub fn script_mark_for(&self, own: &Branch, source: &Branch) -> Option<BranchId> {
        let has_script = self.system_of(source).branch_script.is_some();
        source.script_mark.or(has_script.then_some(own.branch_id))
    }

    /// The same for the `draft` with which `branch` is restored or reset. No script ever changes
    /// `main`, or a branch that only goes back in its own past.
    pub fn script_mark_for_restore(
        &self,
        branch: &Branch,
        draft: &Branch,
        source: &Branch,
    ) -> Option<BranchId> {
        match branch.short_name() {
            MAIN => None,
            _ if branch.branch_id == source.branch_id => source.script_mark,
            _ => self.script_mark_for(draft, source),
        }
    }

    /// The script that the next start of a branch's primary has to make sure of, with its mark.
    pub fn script_due(&self, branch: &Branch) -> Option<(&BranchScript, BranchId)> {
        let mark = branch.script_mark.filter(|_| branch.awaits_masking());
        self.system_of(branch).branch_script.as_ref().zip(mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::catalog;

    #[test]
    fn all_data_that_leaves_main_is_masked_and_main_never_is() {
        let mut catalog = catalog();
        let [main, dev, draft] =
            [MAIN, "dev", "test"].map(|name| catalog.live_branch(name).unwrap().clone());
        assert_eq!(catalog.script_mark_for(&draft, &main), None);

        catalog.first.branch_script = Some(BranchScript { database: "d".into(), sql: "s".into() });
        let masked = Branch { script_mark: catalog.script_mark_for(&dev, &main), ..dev.clone() };
        let (old, new) = (Some(dev.branch_id), Some(draft.branch_id));
        assert_eq!(masked.script_mark, old);
        assert_eq!(catalog.script_mark_for(&draft, &masked), old);

        let restored = |branch, source| catalog.script_mark_for_restore(branch, &draft, source);
        assert_eq!(restored(&masked, &main), new);
        assert_eq!(restored(&masked, &masked), old);
        assert_eq!(restored(&dev, &main), new);
        assert_eq!(restored(&dev, &dev), None);
        assert_eq!(restored(&main, &masked), None);
    }
}
