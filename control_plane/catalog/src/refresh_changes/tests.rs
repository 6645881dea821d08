use types::PgTimelineId;
use values::Ancestor;

use super::*;
use crate::operation::Failure;
use crate::testing::{add_copy, add_refreshable, catalog};

const NOW: Timestamp = Timestamp::UNIX_EPOCH;
const ID: &str = "1";

fn id(byte: u8) -> TimelineId {
    TimelineId([byte; 16])
}

fn at(lsn: u64) -> Boundary {
    Boundary { lsn: Lsn(lsn), prev_record_lsn: Lsn(lsn - 8) }
}

fn main_of(catalog: &Catalog, project: &str) -> Branch {
    catalog.main_of(project).expect("a project").clone()
}

fn end_backup(catalog: &mut Catalog, project: &str, end: u64, child: TimelineId) {
    let root = main_of(catalog, project).timeline_id;
    catalog.note_backup_start(root, at(end - 100));
    let main = main_of(catalog, project);
    catalog.note_consistent(&main, (at(end), vec![]), child, NOW).expect("a backup");
}

/// `prod` with its branch `dev`, and a refresh whose copy is whole.
fn copied(follows: bool) -> Catalog {
    let mut catalog = catalog();
    add_refreshable(&mut catalog, "prod", id(10), follows).expect("a new name");
    end_backup(&mut catalog, "prod", 1000, id(11));
    let main = main_of(&catalog, "prod");
    let dev = catalog.next_branch("prod:dev", id(12), main.timeline_id, at(1000), NOW);
    catalog.branches.put(Branch { parent_id: Some(main.branch_id), ..dev });

    let kind = refresh::KIND.into();
    catalog.add_operation(Operation {
        id: ID.into(),
        kind,
        subject: "prod".into(),
        ..Operation::default()
    });
    add_copy(&mut catalog, ID, id(20), follows, NOW).expect("a refresh");
    end_backup(&mut catalog, &refresh::copy_name(ID), 5000, id(21));
    catalog
}

fn switch_for(catalog: &Catalog, keep_as: Option<&str>) -> Switch {
    Switch {
        operation: ID.into(),
        old: (main_of(catalog, "prod"), at(2000)),
        copy: (main_of(catalog, &refresh::copy_name(ID)), at(5000)),
        keep_as: keep_as.map(Into::into),
        has_lost_source: false,
        every_seconds: Some(60),
        passwords: BTreeMap::new(),
        new_ids: [id(30), id(31)],
        now: NOW,
    }
}

#[test]
fn a_masked_copy_is_refreshed_once_the_refresh_of_its_original_has_ended() {
    let mut catalog = copied(false);
    add_refreshable(&mut catalog, "masked", id(40), false).unwrap();
    end_backup(&mut catalog, "masked", 1000, id(41));
    let mask_prod = |masked: &mut Project| {
        let own = masked.refresh.get_or_insert_default();
        own.recipe.kind = refresh::MASK_KIND.into();
        own.recipe.parameters = serde_json::json!({"project": "prod"});
        own.copied_at = Timestamp::MIN;
    };
    catalog.change_project("masked", mask_prod).unwrap();
    let is_due =
        |catalog: &Catalog| catalog.refresh_due(catalog.live_project("masked").unwrap()).is_some();

    assert!(is_due(&catalog), "the original has a copy that it has not masked");
    catalog.switch_to_copy(&switch_for(&catalog, None)).unwrap();
    assert!(!is_due(&catalog));
    catalog.operations.clear();
    assert!(is_due(&catalog));
}

#[test]
fn main_gets_the_copy_and_its_branches_keep_their_own_import() {
    for follows in [false, true] {
        let mut catalog = copied(follows);
        let failover = vec![Ancestor { pg_timeline_id: PgTimelineId(2), lsn: Lsn(3000) }];
        let fail_over = |copy: &mut Project| {
            copy.import.iter_mut().for_each(|import| import.history.clone_from(&failover));
        };
        catalog.change_project(&refresh::copy_name(ID), fail_over).unwrap();
        let before = catalog.clone();
        catalog.switch_to_copy(&switch_for(&catalog, None)).unwrap();
        assert_eq!(crate::invariants::check(&before, &catalog), Ok(()));

        let [old, main] = [&before, &catalog].map(|catalog| main_of(catalog, "prod"));
        let root = catalog.branches.lineage(&main).last().unwrap();
        assert_eq!((root.timeline_id, main.is_followed), (id(20), follows));
        assert_eq!((main.branch_id, &main.password), (old.branch_id, &old.password));
        assert_eq!(main.preparation.passwords.is_due, !follows);
        assert_eq!(catalog.pg_history(&main)[0], failover[0]);
        assert!(catalog.branches.all().all(|branch| !branch.name.starts_with(refresh::KIND)));
        assert_eq!(catalog.projects.all().count(), 1);

        let dev = catalog.live_branch("prod:dev").unwrap();
        assert_eq!(catalog.branches.parent(dev), Some(&main));
        assert_eq!(catalog.import_at_root(dev), before.import_at_root(dev));
        assert_eq!(catalog.pg_history(dev), before.pg_history(dev));

        assert!(!catalog.step_operation(ID, Event::Cancelled, NOW), "it is too late");
        let due = catalog.refresh_due(catalog.live_project("prod").unwrap());
        assert_eq!(due, Some(Timestamp::from_second(60).unwrap()));
    }
}

#[test]
fn a_protected_or_promoted_main_is_refused_unless_it_is_kept() {
    let protect = |catalog: &mut Catalog| {
        catalog.change_branch(&main_of(catalog, "prod"), |main| main.protected = true).map(drop)
    };
    let promote = |catalog: &mut Catalog| {
        catalog.change_branch(&main_of(catalog, "prod"), |main| main.may_connect_out = true)?;
        if main_of(catalog, "prod").is_followed {
            catalog.promote(&main_of(catalog, "prod"), at(2000), id(13), NOW)?;
        }
        catalog.change_project("prod", |project| project.refresh = None)
    };

    for follows in [false, true] {
        for change in [protect, promote] {
            let mut catalog = copied(follows);
            change(&mut catalog).unwrap();
            let refusal = catalog.clone().switch_to_copy(&switch_for(&catalog, None));
            std::assert_matches!(refusal, Err(CatalogError::MainHasWork { .. }));

            let old = main_of(&catalog, "prod");
            catalog.switch_to_copy(&switch_for(&catalog, Some("prod:old"))).unwrap();
            let kept = catalog.live_branch("prod:old").unwrap();
            assert!(catalog.branches.lineage(kept).any(|own| own.timeline_id == old.timeline_id));
            assert!(!kept.is_followed && !kept.protected);
            let main = main_of(&catalog, "prod");
            assert_eq!((main.protected, main.may_connect_out), (old.protected, false));
        }
    }
}

#[test]
fn a_follower_that_has_lost_its_source_is_kept_for_the_retention_period() {
    let mut catalog = copied(true);
    catalog
        .switch_to_copy(&Switch { has_lost_source: true, ..switch_for(&catalog, None) })
        .unwrap();
    let kept = catalog.live_branch("prod:before-refresh-1").unwrap();
    assert_eq!((kept.ancestor.unwrap().timeline_id, kept.start()), (id(10), at(2000)));
    assert_eq!(kept.expires_at, Some(Timestamp::from_second(3600).unwrap()));
}

#[test]
fn no_switch_passes_a_start_a_cancellation_a_promotion_or_a_deletion() {
    let before = copied(false);
    let switch = switch_for(&before, Some("prod:old"));
    let changes: [fn(&mut Catalog); 5] = [
        |catalog| {
            catalog.delete_project("prod", NOW, NOW).unwrap();
            catalog.recover_project("prod").unwrap();
        },
        |catalog| catalog.branches.change(id(11), |main| main.generation.0 += 1),
        |catalog| catalog.branches.change(id(21), |copy| copy.generation.0 += 1),
        |catalog| _ = catalog.step_operation(ID, Event::Cancelled, NOW),
        |catalog| catalog.end_refreshes("prod", NOW).unwrap(),
    ];
    for change in changes {
        let mut catalog = before.clone();
        change(&mut catalog);
        assert!(catalog.switch_to_copy(&switch).is_err());
    }
}

#[test]
fn a_failure_ends_the_import_and_is_remembered() {
    let mut catalog = copied(false);
    let copy = refresh::copy_name(ID);
    catalog.add_operation(Operation {
        id: "2".into(),
        subject: copy.clone(),
        ..Operation::default()
    });
    assert!(!catalog.is_abandoned_copy(catalog.live_project(&copy).unwrap()));

    let failure = Failure { message: "no room".into(), exit_code: 1 };
    catalog.step_operation(ID, Event::Failed(0, failure), NOW);
    assert!(catalog.is_abandoned_copy(catalog.live_project(&copy).unwrap()));
    assert_eq!(catalog.operation("2").unwrap().state, OperationState::Cancelled);
    let refresh = catalog.live_project("prod").unwrap().refresh.clone().unwrap();
    assert_eq!(refresh.failure.unwrap().message, "no room");
}

#[test]
fn a_dump_leaves_the_users_settings_marked_as_theirs() {
    let work_mem = |value: &str| BTreeMap::from([("work_mem".to_owned(), value.to_owned())]);
    let mut catalog = copied(false);
    for (name, of_source) in [("prod", "5MB"), (&refresh::copy_name(ID), "9MB")] {
        let set_up = |project: &mut Project| {
            project.system.settings = work_mem("9MB");
            let import = project.import.as_mut().unwrap();
            import.source_settings = work_mem(of_source);
            import.is_dump = name != "prod";
        };
        catalog.change_project(name, set_up).unwrap();
    }
    catalog.switch_to_copy(&switch_for(&catalog, None)).unwrap();
    assert_eq!(catalog.system("prod").settings, work_mem("9MB"));
    assert_eq!(catalog.import_of("prod").unwrap().source_settings, work_mem("5MB"));
}

/// Hazard H-N90.
#[test]
fn a_copy_for_another_processor_does_not_replace_main() {
    let target = copied(false).live_project("prod").expect("a project").clone();
    let mut copy = target.clone();
    copy.system.architecture = types::Architecture::Arm64;
    let refusal = copy.become_copy_for(&target).expect_err("another processor");
    assert!(refusal.to_string().contains("for arm64, and not for x86-64"), "{refusal}");
}
