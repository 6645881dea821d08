//! Decides what is to be done next about each branch that is being created, recovered or deleted.

use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use catalog::roles::EndpointKind;
use types::TimelineId;

use crate::actions::Step;

impl Step {
    /// The next step for `branch`, if storage and the catalog disagree about it.
    pub fn of(catalog: &Catalog, branch: &Branch) -> Option<Step> {
        let children = || catalog.branches.children(branch.timeline_id);
        let may_lack_storage =
            |child: &Branch| matches!(child.stage, Stage::Draft | Stage::Incomplete);
        match branch.stage {
            Stage::Draft => Some(Step::GiveUp),
            _ if branch.deleting && !branch.is_hidden() => Some(Step::FreeName),
            _ if branch.deleting && children().next().is_none() => Some(Step::Delete),
            // Its descendants are about to go too.
            _ if catalog.is_purged(branch.project()) => None,
            _ if branch.awaits_recovery() => catalog.can_recover(branch).then_some(Step::Recover),
            Stage::Incomplete => Some(Step::Complete),
            Stage::Complete if branch.deleting && !children().any(may_lack_storage) => {
                Some(Step::Reduce)
            }
            Stage::Gone if catalog.branches.gone_ancestor(branch).is_some() => {
                Some(Step::MergeGone)
            }
            _ => None,
        }
    }
}

/// What is to be done now, ancestors first.
pub fn due(catalog: &Catalog) -> Vec<(TimelineId, Step)> {
    let mut due: Vec<(&Branch, Step)> = catalog
        .branches
        .watched()
        .filter_map(|branch| Some((branch, Step::of(catalog, branch)?)))
        .collect();
    // A client has the others recovered when it comes.
    let runs_always = |branch: &Branch| {
        branch.placement.should_run
            && (branch.has_ports() || catalog.sleep_period(branch, EndpointKind::Primary).is_none())
    };
    due.sort_by_cached_key(|(branch, step)| {
        let can_wait = *step == Step::Recover && !branch.deleting && !runs_always(branch);
        (can_wait, branch.pg_timeline_id)
    });
    due.into_iter().map(|(branch, step)| (branch.timeline_id, step)).collect()
}

#[cfg(test)]
mod tests {
    use types::Lsn;
    use values::Boundary;

    use catalog::testing::{add_draft, catalog};

    use super::*;

    /// H-S8
    #[test]
    fn a_deleted_parent_waits_for_its_children() {
        let mut catalog = catalog();
        let dev = TimelineId([2; 16]);
        let test = TimelineId([3; 16]);
        assert_eq!(due(&catalog), []);

        let mut after = |id, change: fn(&mut Branch)| {
            catalog.branches.change(id, change);
            due(&catalog)
        };

        after(test, |test| test.stage = Stage::Incomplete);
        assert_eq!(
            after(dev, |dev| dev.deleting = true),
            [(dev, Step::FreeName), (test, Step::Complete)]
        );
        assert_eq!(
            after(dev, Branch::hide),
            [(test, Step::Complete)],
            "the pageserver does not know yet what the child needs"
        );
        assert_eq!(after(test, |test| test.stage = Stage::Complete), [(dev, Step::Reduce)]);
        assert_eq!(after(dev, |dev| dev.stage = Stage::Reduced), []);
        assert_eq!(after(test, Branch::hide), [(test, Step::Delete)]);

        catalog.branches.remove(test);
        assert_eq!(due(&catalog), [(dev, Step::Delete)]);
    }

    /// H-S58
    #[test]
    fn the_catalog_keeps_one_entry_for_timelines_that_are_gone() {
        let mut catalog = catalog();
        for round in 4..=40 {
            // `test` is restored to its present, and the pageserver drops what it was before.
            let test = catalog.branch("test").unwrap().clone();
            let start = Boundary { lsn: Lsn(100 * u64::from(round)), prev_record_lsn: Lsn(0) };
            let mut draft = catalog.next_branch(
                "test",
                TimelineId([round; 16]),
                test.timeline_id,
                start,
                test.created_at,
            );

            draft.hide();
            catalog.branches.put(Branch { stage: Stage::Draft, ..draft });
            catalog.switch_timeline(&test, TimelineId([round; 16]), None).unwrap();
            catalog.branches.change(test.timeline_id, |old| old.stage = Stage::Gone);

            while let Some((id, step)) = due(&catalog).pop() {
                match step {
                    Step::MergeGone => catalog.branches.merge_gone_ancestors(id),
                    Step::Delete => catalog.branches.remove(id),
                    other => panic!("{other:?}"),
                }
            }
        }

        assert_eq!(catalog.branches.len(), 4);
        let history = catalog.branches.history(catalog.branch("test").unwrap());
        let ends: Vec<(u32, u64)> =
            history.iter().map(|entry| (entry.pg_timeline_id.0, entry.lsn.0)).collect();
        assert_eq!(
            ends,
            [(1, 200), (2, 300), (39, 4000)],
            "the WAL of 'dev' counts only up to where 'test' left it"
        );
    }

    #[test]
    fn a_draft_is_deleted_only_when_no_restore_can_switch_to_it() {
        let mut catalog = catalog();
        let draft = add_draft(&mut catalog, 4);
        assert_eq!(due(&catalog), [(draft, Step::GiveUp)]);

        catalog.branches.change(draft, |draft| draft.stage = Stage::Incomplete);
        assert_eq!(due(&catalog), [(draft, Step::Delete)]);
    }
}
