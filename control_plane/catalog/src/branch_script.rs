//! A project's branch script, and the branches that have yet to run it (hazard H-I10). No IO.

use crate::branch::{Branch, BranchId};
use crate::placement::SeenEndpoint;
use crate::project::BranchScript;
use crate::roles::EndpointKind;
use crate::{Catalog, CatalogError};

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

    /// The script that the next start of a branch's primary has to make sure of, with its mark.
    pub fn script_due(&self, branch: &Branch) -> Option<(&BranchScript, BranchId)> {
        let mark =
            if branch.awaits_masking() { branch.preparation.masking.script_mark } else { None };
        self.system_of(branch).branch_script.as_ref().zip(mark)
    }
}
