//! What is wrong with imported projects, as far as no follower reports it.

use catalog::branch::Branch;
use catalog::import::LOST_BY_FAILOVER;
use catalog::roles::EndpointKind;
use catalog::{Catalog, MAIN, branch_name};
use jiff::Timestamp;
use node::shared::state::SharedState;
use wire::problems::ProblemCode;

use crate::branches::followed;
use crate::imports::{ImportInfo, progress};
use crate::status::findings::Findings;

/// Adds the followers that do not run, and what a failover of a source has left behind.
pub fn check_followers(
    state: &SharedState,
    catalog: &Catalog,
    findings: &mut Findings,
    notices: &mut Findings,
) {
    for project in catalog.projects.all() {
        let Some(import) = &project.import else { continue };
        let Some(main) = catalog.main_of(&project.name) else { continue };
        let process = EndpointKind::Primary.process_id(&main.name);

        let advice = followed::slots_left(import).join("; ");
        if !advice.is_empty() {
            notices.add(&process, ProblemCode::SlotLeft, &project.name, advice);
        }
        if project.deleted_at.is_some() {
            continue;
        }

        let is_lost = |branch: &&Branch| branch.short_name().starts_with(LOST_BY_FAILOVER);
        for Branch { name, .. } in catalog.live_branches_of(&project.name).filter(is_lost) {
            let message = format!(
                "the source has lost WAL in a failover, and the branch '{name}' keeps it. If \
                 it has rows that you need, save them. Then delete that branch"
            );
            notices.add(&process, ProblemCode::LostByFailover, name, message);
        }
        if main.restored_at.is_some_and(followed::is_slot_notice_due)
            && let Some(source) = &import.source
            && let Some(advice) = followed::slot_left_behind(state, catalog, source)
        {
            notices.add(&process, ProblemCode::SlotLeft, "", advice);
        }
        // A hold is a finding of its own.
        if let Some(reason) = progress::why_not_run(catalog, import, main)
            && catalog.system_of(main).hold.is_none()
        {
            let message = format!("the source is not followed, because {reason}");
            findings.add(&process, ProblemCode::SourceTrouble, "", message);
        }
    }
}

/// Adds the imports that no operation goes on with.
pub fn check_unfinished(state: &SharedState, catalog: &Catalog, findings: &mut Findings) {
    for ImportInfo { project, source, progress, .. } in progress::under_way(state, catalog, None) {
        if let (None, Some(trouble)) = (source, progress.and_then(|own| own.trouble)) {
            let process = EndpointKind::Primary.process_id(&branch_name::full(&project, MAIN));
            let message = format!("the project '{project}' is not complete: {trouble}");
            findings.add(&process, ProblemCode::ImportStopped, "", message);
        }
    }
}

/// Adds the refreshes that begin by themselves, and have failed.
pub fn check_refreshes(catalog: &Catalog, findings: &mut Findings) {
    for project in catalog.projects.watched() {
        let failure = project.refresh.as_ref().and_then(|refresh| refresh.failure.as_ref());
        if let Some((failure, next)) = failure.zip(catalog.refresh_due(project)) {
            let name = &project.name;
            let process = EndpointKind::Primary.process_id(&branch_name::full(name, MAIN));
            let when = if next > Timestamp::now() { format!("at {next:.0}") } else { "now".into() };
            let message = format!(
                "the refresh of '{name}' has failed at {:.0}, and is tried again {when}: {}",
                failure.at, failure.message
            );
            findings.add(&process, ProblemCode::RefreshFailed, "", message);
        }
    }
}
