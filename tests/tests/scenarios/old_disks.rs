//! Safekeepers whose disks returned to an earlier state
//! (`docs/internals/rfcs/0005-registration.md`), also while the object store is unreachable.

use std::path::{Path, PathBuf};

use harness::{Cluster, Ledger, eventually};

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    let status =
        std::process::Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(status.success(), "cannot copy {}", from.display());
}

fn await_archive(cluster: &Cluster) {
    eventually("all WAL is archived", || {
        cluster.json(&["archive", "verify"])["end_lsn"]
            == cluster.json(&["status"])["timelines"][0]["safekeepers"][0]["commit_lsn"]
    });
}

/// One old disk has no vote. Two old ones and a lost one stop the cluster until an operator runs
/// `varve safekeeper recover`.
#[tokio::test(flavor = "multi_thread")]
async fn restored_disks_lose_no_commit() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["this disk is an old copy"]);
    let disk = |node: u32| cluster.dir.join(format!("safekeeper-{node}"));
    let old = |node: u32| cluster.dir.join(format!("old-{node}"));
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS i");
    cluster.varve(&["down"]);

    // Clusters of the first release have no registration: their disks are adopted once.
    for node in 1..=3 {
        std::fs::remove_file(disk(node).join("data/registration.json")).expect("a registration");
    }
    let store = std::fs::read_dir(cluster.dir.join("objects")).expect("the object store").flatten();
    let nodes: Vec<_> =
        store.map(|tenant| tenant.path().join("nodes")).filter(|nodes| nodes.exists()).collect();
    assert_eq!(nodes.len(), 1);
    std::fs::remove_dir_all(&nodes[0]).expect("numbers");
    (1..=2).for_each(|node| copy(&disk(node), &old(node)));

    cluster.varve(&["up"]);
    assert_eq!(cluster.problems(), "[]");

    cluster.sql("main", "INSERT INTO t SELECT generate_series(2, 100)");
    await_archive(&cluster);

    cluster.varve(&["down"]);
    copy(&old(1), &disk(1));
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM t"), "100");
    let reason = cluster.problems();
    assert!(
        reason.contains("safekeeper-1") && reason.contains("varve safekeeper replace 1"),
        "{reason}"
    );

    cluster.varve(&["down"]);
    copy(&old(2), &disk(2));
    std::fs::remove_dir_all(disk(3)).expect("a disk to lose");

    let (code, message) = cluster.refused(&["up"]);
    assert!(code == 1 && message.contains("varve safekeeper recover"), "{code}: {message}");
    let reason = cluster.problems();
    assert!(reason.contains("varve safekeeper recover"), "{reason}");

    cluster.varve(&["safekeeper", "recover"]);
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("main", "SELECT count(*) FROM t"), "100", "the archive had all of it");
    cluster.sql("main", "INSERT INTO t VALUES (101)");
    assert_eq!(cluster.problems(), "[]");

    let (code, message) = cluster.refused(&["safekeeper", "recover"]);
    assert!(code == 1 && message.contains("have not lost anything"), "{code}: {message}");

    // Now the archive lacks the last commits as well: only the pageserver has applied them.
    cluster.varve(&["down"]);
    (1..=3).for_each(|node| copy(&disk(node), &old(node)));
    cluster.varve(&["up"]);
    cluster.sql("main", "INSERT INTO t SELECT generate_series(102, 200)");

    cluster.varve(&["down"]);
    (1..=3).for_each(|node| copy(&old(node), &disk(node)));
    let (_, message) = cluster.refused(&["up"]);
    assert!(message.contains("varve safekeeper recover"), "{message}");

    cluster.varve(&["safekeeper", "recover"]);
    cluster.varve(&["up"]);
    cluster.sql("main", "INSERT INTO t VALUES (201)");
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(cluster.sql("main", "SELECT count(*), max(i) FROM t"), "201|201");
}

/// Hazard H-D91.
#[test]
fn a_branch_with_damaged_files_does_not_hold_up_the_replacement_of_a_disk() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["quarantined", "its storage cannot be completed"]);
    cluster.varve(&["branch", "create", "idle"]);
    cluster.sql("idle", "CREATE TABLE t (i int)");
    let idle = cluster.timeline_of("idle");
    // The only copy that stays intact lacks this row, which the pageserver has.
    cluster.varve(&["down", "safekeeper-1"]);
    cluster.sql("idle", "INSERT INTO t VALUES (1)");
    cluster.varve(&["endpoint", "stop", "idle"]);
    assert_eq!(cluster.sql_at("idle", "now", "TABLE t"), "1");
    cluster.varve(&["down"]);

    let control = cluster.dir.join(format!("safekeeper-2/data/timelines/{idle}/control"));
    std::fs::write(control, "damaged").expect("a control file");
    std::fs::remove_dir_all(cluster.dir.join("safekeeper-3/data")).expect("a disk to lose");
    cluster.varve(&["up"]);
    eventually("the damaged disk is needed", || cluster.problems().contains("Keep this disk"));

    cluster.varve(&["safekeeper", "replace", "3"]);
    cluster.varve(&["up"]);
    let problems = cluster.problems();
    assert!(problems.contains("'idle' does not start"), "{problems}");
    for command in [
        &["endpoint", "start", "idle"][..],
        &["branch", "reset", "idle"],
        &["branch", "create", "child", "--from", "idle"],
        &["lsn", "idle"],
        &["safekeeper", "remove", "1"],
    ] {
        let (_, refusal) = cluster.refused(command);
        assert!(refusal.contains("waits for a recovery"), "{refusal}");
    }
    let generations = |branch: &str| {
        let status = cluster.json(&["status"]);
        let mut timelines = status["timelines"].as_array().expect("a list").iter();
        let timeline = timelines.find(|timeline| timeline["branch"] == branch).expect("a branch");
        let copies = timeline["safekeepers"].as_array().expect("a list").iter();
        copies.filter_map(|copy| copy["generation"].as_u64()).max()
    };
    assert_eq!([generations("main"), generations("idle")], [Some(3), Some(2)]);

    let recovered = cluster.json(&["safekeeper", "recover"]);
    assert!(recovered[0]["branch"] == "idle" && recovered[1].is_null(), "{recovered}");
    let problems = cluster.problems();
    assert!(
        problems.contains("treat it as lost") && !problems.contains("'idle' does"),
        "{problems}"
    );

    // Both branches now commit with the new disk.
    cluster.kill("safekeeper-2");
    cluster.sql("main", "CREATE TABLE t ()");
    assert_eq!(cluster.sql("idle", "UPDATE t SET i = i + 1 RETURNING i").lines().next(), Some("2"));
}

/// Without the object store a safekeeper cannot tell whether its disk is the newest. But the
/// votes of all members together suffice.
#[tokio::test(flavor = "multi_thread")]
async fn commits_go_on_while_the_object_store_is_away() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let ledger = Ledger::start(&url, 2).await;
    ledger.progress(50).await;

    let store = cluster.dir.join("objects");
    let aside = cluster.dir.join("aside");
    std::fs::rename(&store, &aside).expect("the object store goes");
    std::fs::write(&store, "not a folder").expect("something in its place");
    for node in 1..=3 {
        cluster.kill(&format!("safekeeper-{node}"));
    }

    // `varve up` complains about the object store, but has started what was killed.
    let (code, message) = cluster.refused(&["up"]);
    assert!(code == 4 && message.contains("object store"), "{code}: {message}");
    let (code, message) = cluster.refused(&["endpoint", "restart"]);
    assert!(code == 4 && message.contains("was not stopped"), "{code}: {message}");
    let (code, message) = cluster.refused(&["branch", "create", "late"]);
    assert!(code == 4 && message.contains("was not made"), "{code}: {message}");

    ledger.progress(100).await;
    assert_eq!(ledger.errors(), Vec::<String>::new(), "commits only waited");

    std::fs::remove_file(&store)
        .and_then(|()| std::fs::rename(&aside, &store))
        .expect("the object store is back");
    ledger.check(&url).await;
}

/// Starts a cluster with the row 'kept' in `t`, and then writes rows that are 'lost' together with
/// all safekeepers' disks. `meanwhile` runs before that loss, and kills what is to die.
fn lose_last_commits(meanwhile: impl FnOnce(&Cluster)) -> Cluster {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 'kept' AS v");
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    await_archive(&cluster);
    let store = std::fs::read_dir(cluster.dir.join("objects")).expect("a store").flatten();
    let store = store.map(|entry| entry.path()).find(|path| path.join("wal").exists());
    let wal = store.expect("the cluster's folder").join("wal").join(cluster.timeline_of("main"));
    let old_wal = cluster.dir.join("old-wal");
    copy(&wal, &old_wal);

    cluster.sql("main", "INSERT INTO t SELECT 'lost' FROM generate_series(1, 1000)");
    meanwhile(&cluster);
    // As if the last WAL had not been archived yet.
    copy(&old_wal, &wal);
    for number in 1..=3 {
        std::fs::remove_dir_all(cluster.dir.join(format!("safekeeper-{number}/data")))
            .expect("a disk");
    }
    cluster
}

#[test]
fn an_endpoint_that_outlives_the_quorum_is_started_again_by_the_recovery() {
    let storage = ["pageserver", "safekeeper-1", "safekeeper-2", "safekeeper-3"];
    let cluster = lose_last_commits(|cluster| storage.iter().for_each(|id| cluster.kill(id)));

    cluster.refused(&["up"]);
    cluster.varve(&["safekeeper", "recover"]);
    cluster.sql("main", "INSERT INTO t VALUES ('new')");
    assert_eq!(cluster.sql("main", "SELECT string_agg(DISTINCT v, ' ') FROM t"), "kept new");
}

/// Hazard H-D90.
#[test]
fn a_branch_whose_branch_point_is_lost_does_not_read_its_parents_future() {
    // The pageserver begins to upload the pages at a branch point at once, and is seldom done in
    // time. Then nothing is lost, and another cluster is needed.
    let lose_branch_point = |_| {
        let cluster = lose_last_commits(|cluster| {
            cluster.varve(&["branch", "create", "child"]);
            cluster.varve(&["branch", "create", "grandchild", "--from", "child"]);
            cluster.signal_all("", libc::SIGSTOP);
            cluster.signal_all("", libc::SIGKILL);
            eventually("all processes have ended", || cluster.processes_in("").is_empty());
        });

        cluster.refused(&["up"]);
        let recovered = cluster.json(&["safekeeper", "recover"]);
        cluster.varve(&["up"]);
        (cluster.sql("main", "SELECT max(v) FROM t") == "kept").then_some((cluster, recovered))
    };
    let (cluster, recovered) = (0..5).find_map(lose_branch_point).expect("a loss");

    let ends = [0, 1, 2].map(|index| recovered[index]["lsn"].as_str().expect("an LSN"));
    assert_eq!(ends, [ends[2]; 3], "each resumes where main does: {recovered}");
    assert_eq!(
        [0, 1, 2].map(|index| recovered[index]["begins_again"] == true),
        [true, true, false]
    );
    cluster.sql("main", "INSERT INTO t SELECT 'future' FROM generate_series(1, 5000)");
    for branch in ["child", "grandchild"] {
        assert_eq!(cluster.sql(branch, "SELECT min(v) FROM t"), "kept");
    }
    eventually("the lost timelines are deleted", || cluster.problems() == "[]");
}

/// Copies a cluster's store, and damages the newest manifests of the timelines `ids` there. Returns
/// their files with their intact bytes.
fn copy_with_damage<const N: usize>(
    lost: Cluster,
    store: &Path,
    ids: [serde_json::Value; N],
) -> [(PathBuf, Vec<u8>); N] {
    lost.varve(&["down"]);
    copy(&lost.dir.join("objects"), store);
    drop(lost);
    let tenant = std::fs::read_dir(store)
        .expect("a store")
        .flatten()
        .find(|one| one.path().join("wal").exists());
    let timelines = tenant.expect("a tenant").path().join("timelines");
    ids.map(|id| {
        let all = std::fs::read_dir(timelines.join(id.as_str().expect("an id")).join("manifests"));
        let newest =
            all.expect("a folder").flatten().map(|one| one.path()).min().expect("a manifest");
        let intact = std::fs::read(&newest).expect("its bytes");
        std::fs::write(&newest, "damaged").expect("a write");
        (newest, intact)
    })
}

#[test]
fn a_restore_serves_the_other_projects_if_the_first_is_damaged() {
    let lost = Cluster::start(&[]);
    lost.varve(&["project", "create", "sound"]);
    lost.sql("sound:main", "CREATE TABLE t AS SELECT 7");
    let id = lost.json(&["branch", "list"])[0]["timeline_id"].clone();
    let scratch = tempfile::tempdir().unwrap();
    let store = scratch.path().join("store");
    let [(manifest, intact)] = copy_with_damage(lost, &store, [id]);

    let cluster = Cluster::start(&[]);
    cluster.varve(&["down", "--delete"]);
    cluster.expect_errors(&["damaged"]);
    let postgres = harness::postgres_dir().display().to_string();
    let restore = [
        "up",
        "--postgres-dir",
        &postgres,
        "--object-store",
        store.to_str().unwrap(),
        "--restore",
        "--force",
    ];
    let said = cluster.refused(&restore).1;
    assert!(said.contains("the cluster serves"), "{said}");
    assert_eq!(cluster.sql("sound:main", "TABLE t"), "7");

    std::fs::write(&manifest, intact).unwrap();
    eventually("it is recovered by itself", || cluster.problems() == "[]");
    assert!(cluster.varve(&["up"]).contains("postgres:@"), "it has kept its old password");
}

#[test]
fn a_damaged_project_holds_up_no_other_after_a_restore() {
    let lost = Cluster::start(&[]);
    for project in ["damaged", "hopeless", "sound"] {
        lost.varve(&["project", "create", project]);
        lost.sql(&format!("{project}:main"), "CREATE TABLE t AS SELECT 7");
    }
    let ids = ["damaged", "hopeless"].map(|project| {
        lost.json(&["branch", "list", "--project", project])[0]["timeline_id"].clone()
    });
    for (branch, parent) in [("child", "main"), ("grandchild", "child")] {
        lost.varve(&["branch", "create", branch, "--from", parent, "--project", "hopeless"]);
        lost.sql(&format!("hopeless:{branch}"), "DELETE FROM t");
    }
    let scratch = tempfile::tempdir().unwrap();
    let store = scratch.path().join("store");
    let [(manifest, intact), _] = copy_with_damage(lost, &store, ids);

    let cluster = Cluster::start(&[
        "--object-store",
        store.to_str().unwrap(),
        "--restore",
        "--force",
        "--no-wait",
    ]);
    cluster.expect_errors(&["damaged"]);
    // The replica comes first, so no primary has written a checkpoint since the recovery.
    cluster.varve(&["endpoint", "start", "sound:main", "--replica"]);
    assert_eq!(cluster.sql("sound:main", "TABLE t"), "7");
    eventually("its child is named", || cluster.problems().contains("holds up 'hopeless:child'"));
    cluster.varve(&["project", "delete", "hopeless", "--now"]);
    eventually("its name is free", || {
        cluster.output(&["project", "create", "hopeless"]).status.success()
    });
    assert!(
        cluster.refused(&["safekeeper", "recover"]).1.contains("'damaged:main' is not recovered")
    );
    assert!(cluster.problems().contains("'damaged:main' is not recovered"));

    std::fs::write(&manifest, intact).unwrap();
    eventually("it is recovered by itself", || cluster.problems() == "[]");
    assert_eq!(cluster.sql("damaged:main", "TABLE t"), "7");
}
