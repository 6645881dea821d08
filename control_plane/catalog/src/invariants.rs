//! What no change of the catalog may do. Each change is checked before it is stored. No IO.

use crate::Catalog;

/// The first rule that the change from `before` to `after` breaks. Only what has changed is looked
/// at, so an oddity that an earlier version has stored prevents nothing.
pub fn check(before: &Catalog, after: &Catalog) -> Result<(), String> {
    if after.quorum != before.quorum && after.quorum.generation <= before.quorum.generation {
        return Err("the new quorum would have no new generation".into());
    }

    for id in after.branches.changed() {
        let old = before.branches.get(id);
        let Some(new) = after.branches.get(id) else {
            match after.branches.children(id).find(|child| !child.deleting) {
                Some(child) => return Err(format!("'{}' would lose its ancestor", child.name)),
                None => continue,
            }
        };

        let former_holder = before
            .branches
            .named(&new.name)
            .and_then(|other| after.branches.get(other.timeline_id));
        if former_holder.is_some_and(|other| other.timeline_id != id && other.name == new.name) {
            return Err(format!("two branches would have the name '{}'", new.name));
        }
        if old.is_some_and(|old| new.generation < old.generation) {
            return Err(format!("'{}' would use a generation again", new.name));
        }
        let ancestor = new.ancestor.map(|at| after.branches.get(at.timeline_id));
        if old.is_none()
            && let Some(ancestor) = ancestor
            && ancestor.is_none_or(|ancestor| ancestor.project() != new.project())
        {
            return Err(format!("the ancestor of '{}' would not be in its project", new.name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::{Generation, TimelineId};

    use super::*;
    use crate::branch::Branch;

    const DEV: TimelineId = TimelineId([2; 16]);

    #[test]
    fn each_rule_refuses_its_change() {
        let mut before = crate::testing::catalog();
        before.branches.change(DEV, |dev| dev.generation = Generation(2));
        before.quorum.generation = Generation(2);
        before.branches.take_changed();
        let refusal = |change: fn(&mut Catalog)| {
            let mut after = before.clone();
            change(&mut after);
            check(&before, &after).err().unwrap_or_default()
        };

        assert_eq!(refusal(|all| all.branches.change(DEV, |dev| dev.name = "other".into())), "");
        assert!(refusal(|all| all.quorum.generation.0 -= 1).contains("new quorum"));
        assert!(refusal(|all| all.branches.remove(DEV)).contains("lose its ancestor"));
        assert!(
            refusal(|all| all.branches.change(DEV, |dev| dev.name = "main".into()))
                .contains("the name")
        );
        assert!(
            refusal(|all| all.branches.change(DEV, |dev| dev.generation.0 = 1))
                .contains("generation")
        );
        let copy_elsewhere = |all: &mut Catalog| {
            let dev = all.branches.get(DEV).unwrap().clone();
            all.branches.put(Branch {
                name: "shop:dev".into(),
                timeline_id: TimelineId([9; 16]),
                ..dev
            });
        };
        assert!(refusal(copy_elsewhere).contains("its project"));
    }
}
