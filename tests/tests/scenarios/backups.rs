//! Backups to a second store, what comes back from them, and snapshots.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::source::Source;
use harness::{
    Cluster, Distance, FarStore, Hosts, OUTSIDE, eventually, in_own_network, metric, query,
};
use serde_json::{Value, json};

const ROWS: &str = "SELECT string_agg(v::text, ' ' ORDER BY v) FROM t";
const SUBSCRIBE: &str = "CREATE SUBSCRIPTION s CONNECTION 'host=/nowhere' PUBLICATION p
    WITH (connect = off); ALTER SUBSCRIPTION s ENABLE";

fn insert(cluster: &Cluster, branch: &str, value: u32) {
    let table = "CREATE TABLE IF NOT EXISTS t (v int PRIMARY KEY)";
    cluster.sql(branch, &format!("{table}; INSERT INTO t VALUES ({value})"));
}

/// A path beside the cluster's directory.
fn beside(cluster: &Cluster, name: &str) -> String {
    cluster.dir.with_file_name(name).display().to_string()
}

/// An endpoint that stops has its WAL archived at once, so no backup waits for that.
fn back_up(cluster: &Cluster, branches: &[&str]) {
    for branch in branches {
        cluster.varve(&["endpoint", "stop", branch]);
    }
    cluster.varve(&["backup", "now"]);
    for branch in branches {
        cluster.varve(&["endpoint", "start", branch]);
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a folder").flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array().expect("a list").iter().filter_map(|one| one["name"].as_str()).collect()
}

#[test]
fn a_cluster_comes_back_beside_its_original_with_its_passwords_and_its_past() {
    let cluster = Cluster::start(&[]);
    let [store, key] = ["backups", "backup.key"].map(|name| beside(&cluster, name));
    cluster.varve(&["project", "create", "shop"]);
    insert(&cluster, "shop:main", 1);
    insert(&cluster, "main", 1);
    let early = cluster.varve(&["lsn", "main"]);
    cluster.varve(&["snapshot", "create", "one"]);
    cluster.varve(&["branch", "create", "dev", "--expires", "1h"]);
    insert(&cluster, "dev", 2);
    insert(&cluster, "main", 3);
    let address = cluster.url("main");
    cluster.sql(
        "dev",
        &format!("CREATE SUBSCRIPTION s CONNECTION '{address}' PUBLICATION p WITH (connect = off)"),
    );
    // This one is asleep in the copy.
    cluster.varve(&["project", "create", "feed", "--superuser"]);
    cluster.sql("feed:main", SUBSCRIBE);
    let api_key = cluster.json(&["api-key", "create", "admin", "--cluster"]);
    cluster.varve(&["project", "create", "gone"]);
    insert(&cluster, "gone:main", 1);
    cluster.varve(&["project", "delete", "gone"]);
    cluster.varve(&["backup", "set", &store, "--every", "1h", "--key-file", &key]);
    // This one waits for the archive.
    cluster.varve(&["backup", "now"]);
    insert(&cluster, "main", 4);

    assert!(cluster.varve(&["status"]).contains("The last good one has all commits"));
    assert!(metric(&cluster.metrics("control-plane"), "varve_backup_age_seconds") < 600);
    let sizes = |dir: &str| {
        Vec::from_iter(
            files_below(dir.as_ref())
                .into_iter()
                .map(|file| (file.metadata().expect("a file").len(), file)),
        )
    };
    let before = sizes(&store);

    let copy = cluster.beside("copy");
    let (_, message) = copy.refused(&["up", "--restore-from", &store]);
    assert!(message.contains("are encrypted"), "{message}");
    let restore = ["up", "--restore-from", &store, "--key-file", &key];
    let taken = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(taken.path().join("other")).expect("a folder");
    let url = format!("file://{}", taken.path().display());
    let (_, message) = copy.refused(&[&restore[..], &["--object-store", &url]].concat());
    assert!(message.contains("is not empty"), "{message}");
    assert_eq!(taken.path().read_dir().expect("a folder").count(), 1, "it leaves nothing there");

    // This one stops after the copy, so no cluster has closed the folder.
    let settings = std::fs::read_to_string(cluster.dir.join("cluster.toml")).expect("settings");
    let tenant = settings.lines().find_map(|line| line.strip_circumfix("tenant_id = \"", '"'));
    let objects = copy.dir.join("objects").join(tenant.expect("an id"));
    std::fs::create_dir_all(&objects).expect("a folder");
    std::fs::set_permissions(&objects, std::fs::Permissions::from_mode(0o2775)).expect("a mode");
    copy.refused(&[&restore[..], &["--postgres-dir", "/nonexistent"]].concat());
    assert!(objects.join("catalog").exists());
    assert_eq!(objects.metadata().expect("a folder").permissions().mode() & 0o7777, 0o2770);

    copy.varve(&restore);
    assert_eq!(["main", "dev", "shop:main"].map(|name| copy.sql(name, ROWS)), ["1 3", "1 2", "1"]);
    assert_eq!([early.as_str(), "@one"].map(|at| copy.sql_at("main", at, ROWS)), ["1", "1"]);
    assert_eq!(query(&copy.url("shop:main"), ROWS), "1");
    assert_eq!(query(&cluster.url("main"), ROWS), "1 3 4");
    let password = |url: String| url.split('@').next().map(String::from);
    assert_eq!(password(copy.url("main")), password(cluster.url("main")));
    assert_eq!(copy.varve(&["ca"]), cluster.varve(&["ca"]));
    assert_eq!(copy.json(&["api-key", "list"])[0]["name"], api_key["name"]);

    let workers = "SHOW max_logical_replication_workers";
    assert!(copy.problems().contains("varve backup resume"));
    assert_eq!(copy.sql("main", workers), "0");
    assert!(copy.refused(&["psql", "dev", "-c", "DROP SUBSCRIPTION s"]).1.contains("on hold"));
    assert!(copy.refused(&["backup", "now"]).1.contains("may still make"));
    assert_eq!(sizes(&store), before, "a restore only reads");

    assert!(copy.refused(&["backup", "resume"]).1.contains("s on 'feed:main'"));
    copy.sql("feed:main", "ALTER SUBSCRIPTION s DISABLE");
    copy.sql("feed:main", "ALTER SUBSCRIPTION s SET (slot_name = NONE)");
    let way = copy.way("dev");
    copy.varve(&["endpoint", "stop", "dev"]);
    assert!(copy.refused(&["backup", "resume"]).1.contains("their originals: s on 'dev'."));
    way.is_refused_with("is stopped");
    copy.varve(&["endpoint", "start", "dev"]);
    back_up(&cluster, &["main"]);
    let (_, message) = copy.refused(&["backup", "resume"]);
    assert!(message.contains("the original seems to run") && message.contains("s on 'dev'"));
    cluster.varve(&["down"]);
    copy.varve(&["backup", "resume", "--force"]);
    assert_ne!(copy.sql("main", workers), "0");
    back_up(&copy, &["main", "dev", "shop:main", "feed:main"]);
    eventually("nothing is wrong", || copy.problems() == "[]");
}

#[test]
fn one_project_comes_back_and_a_backup_is_verified_and_mends_the_first_store() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["damaged"]);
    let store = beside(&cluster, "backups");
    assert!(cluster.refused(&["backup", "now"]).1.contains("varve backup set"));
    let inside = cluster.dir.join("objects/backups").display().to_string();
    assert!(cluster.refused(&["backup", "set", &inside]).1.contains("lost together"));
    cluster.varve(&["project", "create", "shop"]);
    insert(&cluster, "shop:main", 1);
    cluster.varve(&["branch", "create", "shop:dev"]);
    insert(&cluster, "shop:dev", 2);
    insert(&cluster, "main", 7);
    cluster.sql("main", "SELECT pg_switch_wal()");
    cluster.varve(&["branch", "create", "kid"]);
    cluster.sql("kid", SUBSCRIBE);
    for branch in ["main", "kid", "shop:main", "shop:dev"] {
        cluster.varve(&["endpoint", "stop", branch]);
    }
    cluster.varve(&["backup", "set", &store, "--every", "1h"]);
    back_up(&cluster, &["main", "shop:main", "shop:dev"]);

    cluster.sql("shop:main", "DROP TABLE t");
    cluster.varve(&["project", "restore", "shop", "--from-backup", "--name", "old"]);
    cluster.varve(&["project", "restore", "default", "--from-backup", "--name", "first"]);
    insert(&cluster, "old:main", 3);
    assert_eq!(
        ["old:main", "old:dev", "first:main"].map(|name| query(&cluster.url(name), ROWS)),
        ["1 3", "1 2", "7"]
    );
    assert!(
        cluster.refused(&["project", "restore", "shop", "--from-backup"]).1.contains("already")
    );
    assert_eq!(cluster.json(&["backup", "resume"])["projects"], json!([]), "their originals run");
    // A branch that has no node is asked too.
    let (_, message) = cluster.refused(&["backup", "resume", "--project", "first"]);
    assert!(message.contains("s on 'first:kid'"), "{message}");
    assert_eq!(cluster.json(&["backup", "resume", "--project", "old"])["projects"], json!(["old"]));
    let read = format!("SELECT pg_ls_dir('{store}/data')");
    assert!(
        cluster.refused(&["psql", "main", "-c", &read]).1.contains("Permission denied")
            || harness::postgres_user().is_none()
    );

    let work = ["--work-dir", &beside(&cluster, "")].map(String::from);
    let verified = cluster.json(&["backup", "verify", &work[0], &work[1]]);
    assert_eq!(verified, json!({ "checked": ["main", "shop:main"], "findings": [] }));

    let main = cluster.timeline_of("main");
    let objects = files_below(&cluster.dir.join("objects"));
    let is_segment =
        |file: &&PathBuf| file.to_string_lossy().contains(&format!("{main}/segments/"));
    objects
        .iter()
        .filter(is_segment)
        .for_each(|file| std::fs::write(file, "lost").expect("an object"));
    let scrub = cluster.json(&["scrub"]);
    assert!(scrub["damaged"] == json!([]) && scrub["repaired"] != json!([]), "{scrub}");

    // The status keeps what a check has found, until everything is copied again.
    let size = |file: &PathBuf| file.metadata().expect("a file").len();
    let largest = files_below(store.as_ref()).into_iter().max_by_key(size).expect("an object");
    let mirror = beside(&cluster, "mirror");
    assert!(Command::new("cp").args(["-a", &store, &mirror]).status().expect("cp").success());
    std::fs::remove_file(largest).expect("an object");
    assert!(!cluster.output(&["backup", "verify", &work[0], &work[1]]).status.success());
    cluster.varve(&["backup", "verify", &mirror, &work[0], &work[1]]);
    assert!(cluster.problems().contains("is missing"));
    for branch in ["main", "old:main", "old:dev", "first:main", "first:kid", "shop:main"] {
        cluster.varve(&["endpoint", "stop", branch]);
    }
    assert!(cluster.refused(&["backup", "now"]).1.contains("--full"));
    cluster.varve(&["backup", "now", "--full"]);
    assert!(!cluster.problems().contains("is missing"));

    // A second store that is away stops nothing else.
    std::fs::rename(&store, beside(&cluster, "away")).expect("a folder");
    assert!(cluster.refused(&["backup", "now"]).1.contains("has lost the backups"));
    eventually("it is named", || cluster.problems().contains("has lost the backups"));
    assert!(!cluster.problems().contains("--keep forever"));
    insert(&cluster, "main", 8);
    assert!(cluster.refused(&["backup", "list"]).1.contains("has lost the backups"));
    cluster.varve(&["endpoint", "stop"]);
    cluster.varve(&["backup", "off"]);
    cluster.varve(&["backup", "set", &beside(&cluster, "new"), "--every", "1h"]);
    cluster.varve(&["backup", "now"]);
    eventually("nothing is wrong", || cluster.problems() == "[]");
}

#[test]
fn a_followed_project_from_a_backup_calls_its_source_only_after_its_hold() {
    let source = Source::new("");
    let cluster = source.follow();
    for branch in ["main", "prod:main"] {
        cluster.varve(&["endpoint", "stop", branch]);
    }
    cluster.varve(&["backup", "set", &beside(&cluster, "backups")]);
    back_up(&cluster, &["prod:main"]);
    cluster.varve(&["project", "restore", "prod", "--from-backup", "--name", "old"]);
    for command in
        [&["endpoint", "start"][..], &["refresh"], &["import", &source.url(), "--follow"]]
    {
        let (_, message) = cluster.refused(&[command, &["--project", "old"]].concat());
        assert!(message.contains("varve backup resume"), "{command:?}: {message}");
    }
    eventually("nothing is wrong", || cluster.problems() == "[]");
}

#[test]
fn backups_go_on_after_a_failover_and_bring_the_hosts_data_back_from_another_s3_server() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let second = FarStore::start(OUTSIDE, Distance::default());
        let [credentials, key, copy] = ["credentials", "backup.key", "copy"]
            .map(|name| hosts.dir(0).with_file_name(name).display().to_string());
        std::fs::write(&credentials, second.credentials()).expect("a file");
        let access = ["s3://varve/backups", "--credentials-file", &credentials, "--key-file", &key];
        let commit_and_back_up = |hosts: &Hosts, value: u32| {
            let sql =
                format!("CREATE TABLE IF NOT EXISTS t (v int); INSERT INTO t VALUES ({value})");
            let host = hosts.running()[0];
            hosts.varve(host, &["psql", "-c", &sql]);
            hosts.varve(host, &["backup", "now"]);
        };
        let set = [&["backup", "set"], &access[..], &["--every", "1h"]].concat();
        assert!(hosts.refused(1, &set).contains("password_key"));
        hosts.give_password_key(1);
        hosts.varve(1, &set);
        commit_and_back_up(&hosts, 1);

        let nodes = hosts.status(1)["nodes"].as_array().cloned().expect("a list");
        let lost = 1 + nodes.iter().position(|node| node["in_control"] == true).expect("a node");
        hosts.kill(lost);
        hosts.commit_through(hosts.running()[0]).await;
        commit_and_back_up(&hosts, 2);

        hosts.running().into_iter().for_each(|host| hosts.kill(host));
        std::fs::remove_dir_all(&hosts.object_store).expect("the first store");
        let on_copy =
            |arguments: &[&str]| hosts.output(0, &[&["--dir", &copy], arguments].concat());
        let restored = on_copy(&[&["up", "--restore-from"], &access[..]].concat());
        let rows = on_copy(&["psql", "-XAtc", ROWS]).stdout;
        on_copy(&["down"]);
        assert!(restored.status.success(), "{restored:?}");
        assert_eq!(String::from_utf8_lossy(&rows).trim(), "1 2");
    });
}

#[test]
fn a_snapshot_outlives_the_history_and_the_branch_and_is_a_moment_everywhere() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["branch", "create", "dev", "--history", "1s"]);
    insert(&cluster, "dev", 1);
    let lsn = cluster.json(&["snapshot", "create", "v1", "--from", "dev"])["lsn"].clone();
    insert(&cluster, "dev", 2);
    assert_eq!(cluster.varve(&["lsn", "dev", "--at", "@v1"]), lsn);
    assert!(
        cluster
            .varve(&["branch", "diff", "main", "dev", "--new-at", "@v1"])
            .contains("CREATE TABLE")
    );
    cluster.varve(&["branch", "restore", "dev", "--at", "@v1"]);
    assert_eq!(cluster.sql("dev", ROWS), "1");
    cluster.varve(&["branch", "delete", "dev"]);
    cluster.restart_cold();

    assert_eq!(cluster.sql_at("main", "@v1", ROWS), "1");
    cluster.varve(&["branch", "create", "kept", "--at", "@v1"]);
    assert_eq!(names(&cluster.json(&["branch", "list"])), ["kept", "main"]);
    for (command, code, reason) in [
        ("psql @v1", 1, "is a snapshot"),
        ("endpoint start @v1", 1, "is a snapshot"),
        ("branch create @v2", 1, "letter or digit"),
        ("snapshot create v1", 1, "already"),
        ("psql --at @v2", 3, "no snapshot 'v2'"),
    ] {
        let refusal = cluster.refused(&Vec::from_iter(command.split(' ')));
        assert!(refusal.0 == code && refusal.1.contains(reason), "{command}: {refusal:?}");
    }
    cluster.varve(&["snapshot", "delete", "v1"]);
    assert_eq!(cluster.sql("kept", ROWS), "1");

    cluster.varve(&["snapshot", "schedule", "kept", "--daily", "30", "--monthly", "12"]);
    eventually("the schedule makes one", || {
        cluster.json(&["snapshot", "list"])[0]["branch"] == "kept"
    });

    let api = cluster.api("/api/v2/projects/default", &["admin", "--cluster"]);
    let branches = api.get("/branches?sort_by=name&sort_order=asc")["branches"].clone();
    assert_eq!(names(&branches), ["kept", "main"]);
    let kept = format!("/branches/{}", branches[0]["id"].as_str().expect("an id"));
    assert_eq!(
        api.get(&format!("{kept}/backup_schedule"))["schedule"][0]["retention_seconds"],
        30 * 86_400
    );
    api.call(&format!("PUT {kept}/backup_schedule"), json!({ "schedule": [] }));
    let made = api.call(&format!("POST {kept}/snapshot?name=before%20it"), Value::Null);
    let snapshot = format!("/snapshots/{}", made["snapshot"]["id"].as_str().expect("an id"));
    api.call(&format!("PATCH {snapshot}"), json!({ "snapshot": { "name": "v3" } }));
    insert(&cluster, "kept", 4);

    let shown = api.call(&format!("POST {snapshot}/restore"), json!({ "name": "preview" }));
    assert_eq!(cluster.sql("preview", ROWS), "1");
    let shown = shown["branch"]["id"].as_str().expect("an id");
    api.call(&format!("POST /branches/{shown}/finalize_restore"), json!({}));
    assert_eq!(["kept", "kept(old)"].map(|name| cluster.sql(name, ROWS)), ["1", "1 4"]);
    api.call(&format!("DELETE {snapshot}"), Value::Null);
    assert!(!names(&api.get("/snapshots")["snapshots"]).contains(&"v3"));
    eventually("nothing is wrong", || cluster.problems() == "[]");
}

/// Hazard H-I10.
#[test]
fn a_snapshot_is_the_past_of_its_branch_for_the_script_and_for_passwords() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["branch script was removed"]);
    let run = |command: &str| cluster.varve(&Vec::from_iter(command.split(' ')));
    run("project create shop");
    insert(&cluster, "shop:main", 1);
    let script = beside(&cluster, "script.sql");
    std::fs::write(&script, "UPDATE t SET v = -v").expect("a file");
    run(&format!("project script shop {script}"));

    run("branch create shop:raw --without-script --new-passwords");
    cluster.sql("shop:raw", "CREATE ROLE app LOGIN PASSWORD 'old'");
    run("snapshot create own --from shop:raw");
    cluster.sql("shop:raw", "ALTER ROLE app PASSWORD 'new'; GRANT SELECT ON t TO app");
    run("branch restore shop:raw --at @own");
    assert_eq!(cluster.sql("shop:raw", ROWS), "1");
    let url = cluster.url("shop:raw");
    let place = url.split_once('@').expect("a host").1;
    assert_eq!(query(&format!("postgresql://app:new@{place}"), "SELECT 1"), "1");

    run("branch create shop:unstarted");
    run("snapshot create early --from shop:unstarted");
    assert_eq!(cluster.sql_at("shop:main", "@early", ROWS), "-1");
    run("branch delete shop:unstarted");
    run("project script shop --remove");
    run("branch create shop:late --at @early");
    assert!(cluster.refused(&["psql", "shop:late", "-c", ROWS]).1.contains("script was removed"));
}
