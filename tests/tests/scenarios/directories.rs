//! What people do with a cluster's directory: copy it, rename it, and keep it in a checkout.

use std::path::{Path, PathBuf};
use std::process::Command;

use harness::Cluster;
use harness::source::{SLOTS, Source};

const WORKERS: &str = "SHOW max_logical_replication_workers";

fn copy_of(cluster: &Cluster) -> PathBuf {
    cluster.varve(&["down"]);
    let copy = cluster.dir.with_file_name("copy");
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&cluster.dir, &copy])
            .status()
            .expect("cp runs")
            .success()
    );
    copy
}

fn git(dir: &Path, arguments: &[&str]) -> String {
    let output = Command::new("git").current_dir(dir).args(arguments).output().expect("git runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_copied_or_renamed_directory_uses_its_own_objects_and_git_takes_none() {
    let mut cluster = Cluster::start_with(&[], Vec::new());
    cluster.sql("main", "CREATE TABLE t AS SELECT 1");
    cluster.varve(&["branch", "create", "dev"]);
    let checkout = cluster.dir.parent().expect("a directory").to_owned();
    git(&checkout, &["init", "--quiet"]);
    assert_eq!(git(&checkout, &["ls-files", "--others", "--exclude-standard"]), "");

    let copy = copy_of(&cluster);
    let original = std::mem::replace(&mut cluster.dir, copy);
    // As if the original had this folder on another disk.
    let link = cluster.dir.join("safekeeper-1");
    let aside = cluster.dir.join("aside");
    std::fs::rename(&link, &aside).expect("a folder");
    std::os::unix::fs::symlink(original.join("safekeeper-1"), &link).expect("a link");
    assert!(cluster.refused(&["up"]).1.contains("safekeeper-1 is a link"));
    std::fs::remove_file(&link).and_then(|()| std::fs::rename(aside, link)).expect("its own");
    cluster.varve(&["up"]);
    assert_ne!(cluster.sql("main", WORKERS), "0", "it shares nothing with its original");
    cluster.sql("main", "DROP TABLE t");
    cluster.varve(&["branch", "delete", "dev", "--yes"]);
    cluster.varve(&["down", "--delete", "--yes"]);
    assert!(!cluster.dir.exists());

    cluster.dir = checkout.join("renamed");
    std::fs::rename(original, &cluster.dir).expect("a new name");
    cluster.varve(&["up"]);
    assert_eq!([cluster.sql("main", "TABLE t"), cluster.sql("dev", "TABLE t")], ["1", "1"]);

    // A copy could take the changes of a subscription, or drop its slot.
    cluster.sql(
        "dev",
        "CREATE SUBSCRIPTION s CONNECTION 'host=/nowhere' PUBLICATION p WITH (connect = off)",
    );
    cluster.dir = copy_of(&cluster);
    let objects = cluster.dir.join("objects").display().to_string();
    assert!(
        cluster.refused(&["up", "--restore", "--object-store", &objects]).1.contains("already")
    );
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("dev", WORKERS), "0");

    // The unfinished copy of a table has a slot of its own.
    cluster.sql(
        "dev",
        "ALTER SUBSCRIPTION s SET (slot_name = NONE);
         INSERT INTO pg_subscription_rel SELECT oid, 't'::regclass, 'f' FROM pg_subscription",
    );
    assert!(cluster.refused(&["backup", "resume"]).1.contains("s on 'dev'"));
    cluster.sql("dev", "DROP SUBSCRIPTION s");
    cluster.varve(&["backup", "resume"]);
}

#[test]
fn a_directory_that_is_renamed_while_its_cluster_runs_needs_only_a_restart() {
    let mut cluster = Cluster::start(&[]);
    // Each process misses its files.
    cluster.expect_errors(&[""]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1");
    let renamed = cluster.dir.with_file_name("renamed");
    std::fs::rename(&cluster.dir, &renamed).expect("a new name");
    cluster.dir = renamed;
    for command in ["up", "status"] {
        assert!(cluster.refused(&[command]).1.contains("has been renamed"), "{command}");
    }
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "TABLE t"), "1");
}

#[test]
fn a_copy_leaves_the_backups_and_the_slot_of_its_original_alone() {
    let source = Source::new("max_slot_wal_keep_size = 1GB");
    let mut cluster = source.follow();
    let backups = cluster.dir.with_file_name("backups").display().to_string();
    cluster.varve(&["backup", "set", &backups, "--every", "1h"]);
    source.await_answer(SLOTS, "1");

    cluster.varve(&["up", "--listen", "127.0.0.1:7500"]);
    let copy = copy_of(&cluster);
    assert!(cluster.varve(&["up"]).contains(":7500"));
    let original = std::mem::replace(&mut cluster.dir, copy);
    assert!(cluster.refused(&["up", "--listen", "127.0.0.1:7500"]).1.contains("has the port"));
    assert!(!cluster.varve(&["up"]).contains(":7500"));
    assert_eq!(cluster.sql("main", WORKERS), "0", "it runs beside its original");
    assert!(!cluster.problems().contains("another program has its port"));
    assert!(cluster.refused(&["backup", "now"]).1.contains("varve backup resume"));
    cluster.varve(&["project", "delete", "prod", "--now"]);
    cluster.varve(&["down"]);
    assert_eq!(source.sql(SLOTS), "1");

    cluster.dir = original;
    assert!(!cluster.problems().contains("on hold"));
}

#[test]
fn a_copy_does_not_start_on_the_store_of_its_original() {
    let store = tempfile::tempdir().expect("a directory");
    let mut cluster = Cluster::start(&["--object-store", &store.path().display().to_string()]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1");
    let backups = cluster.dir.with_file_name("backups").display().to_string();
    cluster.varve(&["backup", "set", &backups, "--every", "1h"]);
    assert!(cluster.refused(&["store", "move", &backups]).1.contains("lost together"));

    let url = cluster.url("main");
    let copy = copy_of(&cluster);
    let original = std::mem::replace(&mut cluster.dir, copy);
    let (_, refusal) = cluster.refused(&["up"]);
    assert!(refusal.contains("varve store move"), "{refusal}");
    let own = cluster.dir.join("objects").display().to_string();
    let said = String::from_utf8(cluster.output(&["store", "move", &own]).stderr).expect("text");
    assert!(said.contains("uses it") && !said.contains("can be deleted"), "{said}");
    cluster.varve(&["up"]);
    assert_ne!(cluster.url("main"), url);
    cluster.sql("main", "UPDATE t SET \"?column?\" = 2");
    assert!(cluster.refused(&["backup", "now"]).1.contains("varve backup resume"));
    cluster.varve(&["down"]);

    std::fs::remove_dir_all(std::mem::replace(&mut cluster.dir, original)).expect("the copy");
    let late = copy_of(&cluster);
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "TABLE t"), "1");
    let original = std::mem::replace(&mut cluster.dir, late);
    assert!(cluster.refused(&["up"]).1.contains("has run since"));
    assert!(cluster.refused(&["store", "move", &own]).1.contains("has run since"));
    // As if the copy had been made from the running cluster.
    let record = "run/control-plane.json";
    std::fs::copy(original.join(record), cluster.dir.join(record)).expect("a record");
    assert!(cluster.refused(&["store", "move", &own]).1.contains("has run since"));
    cluster.dir = original;
}

#[test]
fn in_a_subfolder_commands_find_the_cluster_and_down_leaves_it_alone() {
    let cluster = Cluster::start(&[]);
    let project = cluster.dir.with_file_name("project");
    let below = project.join("src/deep");
    std::fs::create_dir_all(&below).expect("folders");
    let link = project.join(".varve");
    std::os::unix::fs::symlink(&cluster.dir, &link).expect("a link");
    let works = |arguments: &[&str]| {
        let mut varve = Command::new(harness::varve_binary());
        varve.args(arguments).current_dir(&below).env_remove("VARVE_DIR");
        varve.output().expect("varve runs").status.success()
    };

    assert!(!works(&["down"]) && !works(&["branch", "list", "--dir", ".varve"]));
    assert!(works(&["psql", "-c", "SELECT"]));
    std::os::unix::fs::lchown(&link, Some(65534), None).expect("root's rights");
    assert!(!works(&["branch", "list"]), "another user's cluster does not count");
}
