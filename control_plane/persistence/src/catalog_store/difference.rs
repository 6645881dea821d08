//! Says in a few words what a change of the catalog does. No IO.

use catalog::Catalog;
use catalog::branch::Branch;

/// Most branches that are named.
const NAMED_MAX: usize = 3;

/// What users would notice if `after` took the place of `before`, for example "deleting the branch
/// 'dev'". `None` if that is nothing.
pub fn describe(before: &Catalog, after: &Catalog) -> Option<String> {
    let mut changes = Vec::new();
    if before.quorum != after.quorum {
        changes.push("changing the safekeepers".to_owned());
    }

    for project in after.projects.all() {
        let name = &project.name;
        match before.projects.get(name) {
            None => changes.push(format!("making the project '{name}'")),
            Some(old) if old != project => changes.push(format!("changing the project '{name}'")),
            Some(_) => {}
        }
    }
    changes.extend(
        before
            .live_branches()
            .filter_map(|old| describe_branch(old, after.branches.live(old.branch_id))),
    );
    let made = after.live_branches().filter(|new| before.branches.live(new.branch_id).is_none());
    changes.extend(made.map(|new| format!("making the branch '{}'", new.name)));

    if changes.len() > NAMED_MAX {
        let others = changes.split_off(NAMED_MAX).len();
        changes.push(format!("{others} more"));
    }
    if changes.is_empty() { None } else { Some(changes.join(" and ")) }
}

fn describe_branch(old: &Branch, new: Option<&Branch>) -> Option<String> {
    let name = &old.name;
    let Some(new) = new else { return Some(format!("deleting the branch '{name}'")) };
    if new == old {
        return None;
    }

    Some(if new.timeline_id != old.timeline_id {
        format!("restoring the branch '{name}'")
    } else if new.name != old.name {
        format!("renaming the branch '{name}' to '{}'", new.name)
    } else if new.history_seconds != old.history_seconds {
        format!("changing the history of '{name}'")
    } else if new.expires_at != old.expires_at || new.lease_seconds != old.lease_seconds {
        format!("changing when '{name}' expires")
    } else if new.endpoints().any(|kind| new.placement(kind) != old.placement(kind)) {
        format!("starting, stopping or moving an endpoint of '{name}'")
    } else {
        format!("updating the branch '{name}'")
    })
}

#[cfg(test)]
mod tests {
    use types::TimelineId;

    use super::*;
    use catalog::testing::{add_draft, catalog};

    #[test]
    fn a_change_is_named_as_its_user_asked_for_it() {
        let before = catalog();
        let dev = TimelineId([2; 16]);
        let changed = |change: fn(&mut Branch)| {
            let mut after = before.clone();
            after.branches.change(dev, change);
            after
        };

        assert_eq!(describe(&before, &changed(|_| {})), None);
        assert_eq!(
            describe(&before, &changed(|dev| dev.deleting = true)).unwrap(),
            "deleting the branch 'dev'"
        );
        assert_eq!(
            describe(&changed(|dev| dev.deleting = true), &before).unwrap(),
            "making the branch 'dev'"
        );
        assert_eq!(
            describe(&before, &changed(|dev| dev.name = "qa".into())).unwrap(),
            "renaming the branch 'dev' to 'qa'"
        );
        assert_eq!(
            describe(&before, &changed(|dev| dev.history_seconds = Some(5))).unwrap(),
            "changing the history of 'dev'"
        );

        let mut drafted = before.clone();
        add_draft(&mut drafted, 4);
        assert_eq!(describe(&before, &drafted), None, "a restore that got no further is given up");
    }
}
