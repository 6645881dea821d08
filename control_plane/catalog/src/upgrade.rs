//! What a project that a major upgrade makes has of the old one (hazard H-I20). No IO.
//!
//! The new project and its `main` are the old ones, and only what must differ is named here. So a
//! new field is carried over, unless it is added to these lists.
//!
//! # Crash story
//! The project is added and gets all this in one change of the catalog.

use crate::branch::Branch;
use crate::clients::Clients;
use crate::import::Import;
use crate::project::{DatabaseSystem, Origin, Project};
use crate::settings::Settings;
use crate::{Catalog, CatalogError, MAIN, branch_name};

impl Catalog {
    /// Makes a `project` that has just been added the successor of the project `old`, and its
    /// `main` that of the `branch` whose upgraded data it imports. Without a branch, the data may
    /// have other roles, so the project keeps its own owner.
    pub fn succeed(
        &mut self,
        project: &str,
        old: &str,
        branch: Option<&str>,
    ) -> Result<(), CatalogError> {
        self.check_project(old)?;
        let fresh = self.live_project(project)?;
        let fresh_main = self.live_branch(&branch_name::full(project, MAIN))?;
        let old_main = branch.map_or(Ok(fresh_main), |name| self.live_branch(name))?;

        let record = branch.and(self.projects.get(old));
        let mut former = record.cloned().unwrap_or_else(|| Project {
            system: self.system(old).clone(),
            clients: self.clients_of(old).clone(),
            history_seconds: self.projects.get(old).unwrap_or(fresh).history_seconds,
            ..fresh.clone()
        });
        if record.is_some() {
            former.first_system_id.get_or_insert(former.system.system_id);
        }

        let mut new = project_after(former, fresh);
        // It has no timeline on any pageserver yet.
        if new.is_alone {
            new.pageserver = self.projects.unused_pageserver();
        }
        let mut main = main_after(old_main, fresh_main, &new);
        add_settings(&mut new.system.settings, &mut main.settings, &fresh.system.settings);
        // The new project counts as imported, so what was implied in the old one must be said.
        if branch.is_some() {
            main.may_connect_out = !self.is_cut_off(old_main);
            let branches_connect_out =
                self.import_of(old).is_none_or(|import| import.branches_connect_out);
            new.import = new.import.map(|import| Import { branches_connect_out, ..import });
        }
        // An upgrade does not make a copy any younger.
        if let Some((old, new)) =
            self.import_of(old).filter(|old| !old.follows).zip(new.import.as_mut())
        {
            new.data_time = old.data_time.or(old.consistent.map(|consistent| consistent.time));
        }
        self.put_placed(new);
        self.branches.put(main);
        Ok(())
    }
}

fn project_after(old: Project, fresh: &Project) -> Project {
    Project {
        name: fresh.name.clone(),
        number: fresh.number,
        pageserver: fresh.pageserver,
        moving: fresh.moving,
        moved_at: fresh.moved_at,
        created_at: fresh.created_at,
        import: fresh.import.clone(),
        // Its source has the old major.
        refresh: None,
        copy_for: None,
        // The files say what they are, and which databases they have.
        system: DatabaseSystem {
            system_id: fresh.system.system_id,
            wal_segment_size: fresh.system.wal_segment_size,
            postgres_version: fresh.system.postgres_version,
            ..old.system
        },
        origin: Origin { data_checksums: fresh.origin.data_checksums, ..old.origin },
        database: fresh.database.clone(),
        // The secret of an API key names its project, and the other branches stay behind.
        clients: Clients { keys: Vec::new(), default_branch: None, ..old.clients },
        ..old
    }
}

fn main_after(old: &Branch, fresh: &Branch, project: &Project) -> Branch {
    // The first start gives this owner a password. That must be neither the cluster's, nor one that
    // was replaced since.
    let with_password = if project.origin.has_import_owner() { fresh } else { old };
    Branch {
        password: with_password.password.clone(),
        owner_verifier: with_password.owner_verifier.clone(),
        // It is the first branch of its project, and lasts as long as that.
        name: fresh.name.clone(),
        branch_id: fresh.branch_id,
        parent_id: None,
        created_at: fresh.created_at,
        created_by: None,
        ephemeral: false,
        lease_seconds: None,
        expires_at: None,
        ttl_seconds: None,
        // It has a new timeline, without a past.
        timeline_id: fresh.timeline_id,
        pg_timeline_id: fresh.pg_timeline_id,
        ancestor: None,
        start_lsn: fresh.start_lsn,
        prev_record_lsn: fresh.prev_record_lsn,
        stage: fresh.stage,
        is_followed: fresh.is_followed,
        generation: fresh.generation,
        quorum_term: fresh.quorum_term,
        recovery: None,
        former_ids: Vec::new(),
        former_import: None,
        branched_at: None,
        restored_at: None,
        has_own_passwords: false,
        preparation: fresh.preparation.clone(),
        project_history_seconds: Some(project.history_seconds),
        history_pending: fresh.history_pending,
        retention: fresh.retention,
        // None of its endpoints has run.
        placement: fresh.placement,
        port: fresh.port,
        replica_placement: fresh.replica_placement,
        replica_port: fresh.replica_port,
        further_replicas: Vec::new(),
        ..old.clone()
    }
}

/// Adds what only the files have, such as the settings of `ALTER SYSTEM`. One that overrides a
/// setting of the catalog goes to `main`, which in turn overrides its project.
fn add_settings(of_project: &mut Settings, of_main: &mut Settings, of_files: &Settings) {
    for (name, value) in of_files {
        match of_main.get(name).or(of_project.get(name)) {
            Some(known) if known == value => {}
            Some(_) => drop(of_main.insert(name.clone(), value.clone())),
            None => drop(of_project.insert(name.clone(), value.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};
    use types::{Lsn, TimelineId};
    use values::Boundary;

    use super::*;
    use crate::DEFAULT_PROJECT;
    use crate::testing::{add_import, add_project, catalog};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;
    const NEXT: TimelineId = TimelineId([10; 16]);
    const SHOP: TimelineId = TimelineId([11; 16]);

    fn merge(into: &mut Value, fields: &Value) {
        match (into.is_object(), fields.as_object()) {
            (true, Some(all)) => all.iter().for_each(|(name, own)| merge(&mut into[name], own)),
            _ => *into = fields.clone(),
        }
    }

    fn with<T: Serialize + DeserializeOwned>(value: &T, fields: &Value) -> T {
        let mut value = json!(value);
        merge(&mut value, fields);
        serde_json::from_value(value).expect("valid fields")
    }

    /// `next` has just been added for upgraded files, and `shop` is an ordinary project.
    fn before() -> Catalog {
        let mut catalog = catalog();
        add_project(&mut catalog, "shop", SHOP).expect("a new name");
        add_import(&mut catalog, "next", NEXT, false).expect("a new name");
        let of_files = json!({
            "system": { "system_id": 6, "postgres_version": 18 },
            "origin": { "owner": "varve_admin", "owner_is_superuser": true },
        });
        catalog.projects.put(with(catalog.live_project("next").expect("added"), &of_files));
        catalog
    }

    #[test]
    fn the_successor_has_all_that_users_have_set_and_nothing_of_the_old_timeline() {
        let size = json!({ "memory_bytes": 1 << 30 });
        let of_project = json!({
            "system": {
                "settings": { "work_mem": "1MB" },
                "limits": { "branches": 3 },
                "branch_script": { "database": "app", "sql": "TRUNCATE t" },
            },
            "origin": { "owner": "app", "owner_is_superuser": false, "locale": "de_DE" },
            "first_system_id": 4,
            "history_seconds": 99,
            "extensions": ["rare"],
            "clients": { "sleep_after_seconds": 7, "default_size": size, "added_later": 1 },
            "added_later": 2,
        });
        let of_main = json!({
            "protected": true,
            "settings": { "work_mem": "2MB" },
            "endpoint_options": [{}, { "settings": { "work_mem": "3MB" } }],
            "size": size,
            "has_standby": true,
            "history_seconds": 77,
            "project_history_seconds": 99,
            "sleep_after_seconds": 8,
            "password": { "verifier": "first" },
            "owner_verifier": "newest",
            "annotations": { "team": "a" },
            "may_connect_out": true,
            "added_later": 3,
        });
        let key = json!({ "name": "ci", "hash": "", "created_at": NOW });
        let left_of_project = json!({ "clients": { "keys": [key], "default_branch": 9 } });
        let placement = json!({ "should_run": true, "node_id": 1, "placed_at": 5 });
        let left_of_branch = json!({
            "name": "shop:dev", "parent_id": 1, "former_ids": [2], "created_by": "ci",
            "ancestor": { "timeline_id": TimelineId([1; 16]), "lsn": Lsn(8) },
            "start_lsn": Lsn(8), "stage": "complete", "generation": 4, "quorum_term": 3,
            "expires_at": NOW, "ttl_seconds": 1, "branched_at": NOW, "restored_at": NOW,
            "has_own_passwords": true, "script_mark": 2, "history_pending": true,
            "placement": placement, "replica_placement": placement, "port": 1, "replica_port": 2,
            "further_replicas": [{ "placement": placement, "port": 3 }],
        });

        let fresh = before();
        let mut catalog = fresh.clone();
        let shop = with(fresh.live_project("shop").unwrap(), &of_project);
        catalog.projects.put(with(&shop, &left_of_project));
        let dev = with(fresh.main_of("shop").unwrap(), &of_main);
        catalog.branches.put(with(&dev, &left_of_branch));
        catalog.succeed("next", "shop", Some("shop:dev")).unwrap();

        let project = with(fresh.live_project("next").unwrap(), &of_project);
        let project = with(&project, &json!({ "import": { "branches_connect_out": true } }));
        assert_eq!(json!(catalog.live_project("next").unwrap()), json!(project));
        let main = with(fresh.main_of("next").unwrap(), &of_main);
        assert_eq!(json!(catalog.main_of("next").unwrap()), json!(main));

        // Protection begins when there is something to protect.
        assert!(catalog.clone().delete_project("next", NOW, NOW).is_ok());
        let end = Boundary { lsn: Lsn(2000), prev_record_lsn: Lsn(1992) };
        catalog.note_consistent(&main, (end, vec![]), TimelineId([12; 16]), NOW).unwrap();
        assert!(catalog.clone().delete_project("next", NOW, NOW).is_err());
        let child = catalog.next_branch("next:child", TimelineId([13; 16]), NEXT, end, NOW);
        assert!(!catalog.is_cut_off(&child));
    }

    #[test]
    fn the_clusters_password_stays_behind_and_a_copy_of_production_stays_cut_off() {
        let mut catalog = before();
        catalog.succeed("next", DEFAULT_PROJECT, Some(MAIN)).unwrap();
        let main = catalog.main_of("next").unwrap();
        assert!(catalog.live_project("next").unwrap().origin.has_import_owner());
        assert!(main.password.is_some() && !catalog.is_cut_off(main));

        let mut catalog = before();
        add_import(&mut catalog, "prod", TimelineId([12; 16]), true).unwrap();
        catalog.succeed("next", "prod", Some("prod:main")).unwrap();
        assert!(catalog.is_cut_off(catalog.main_of("next").unwrap()));
        let import = catalog.import_of("next").unwrap();
        assert!(!import.follows && !import.branches_connect_out);
    }

    #[test]
    fn the_successor_of_a_project_that_is_alone_gets_a_pageserver_to_itself() {
        let mut catalog = before();
        add_import(&mut catalog, "prod", TimelineId([12; 16]), false).unwrap();
        let old = json!({ "is_alone": true, "pageserver": 1 });
        catalog.projects.put(with(catalog.live_project("prod").unwrap(), &old));
        catalog.succeed("next", "prod", Some("prod:main")).unwrap();
        let own = catalog.live_project("next").unwrap().pageserver;
        assert!(catalog.projects.is_reserved(own) && catalog.projects.count_on(own) == 1);
    }

    #[test]
    fn an_upgrade_makes_a_copy_no_younger() {
        let mut catalog = before();
        add_import(&mut catalog, "prod", TimelineId([12; 16]), false).unwrap();
        let old = json!({ "import": { "data_time": NOW } });
        catalog.projects.put(with(catalog.live_project("prod").unwrap(), &old));
        catalog.succeed("next", "prod", Some("prod:main")).unwrap();
        assert_eq!(catalog.import_of("next").unwrap().data_time, Some(NOW));
    }

    #[test]
    fn a_setting_stays_at_its_level_and_that_of_the_files_counts() {
        let settings = |value| serde_json::from_value::<Settings>(value).unwrap();
        let mut of_project = settings(json!({ "a": "1", "b": "1", "c": "1" }));
        let mut of_main = settings(json!({ "b": "2" }));
        let of_files = settings(json!({ "a": "1", "b": "2", "c": "3", "d": "4" }));
        add_settings(&mut of_project, &mut of_main, &of_files);
        assert_eq!(json!(of_project), json!({ "a": "1", "b": "1", "c": "1", "d": "4" }));
        assert_eq!(json!(of_main), json!({ "b": "2", "c": "3" }));
    }
}
