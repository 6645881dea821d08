//! Imports that take minutes. `./test long` runs them.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use harness::source::{NOISE, PASSWORD, ROWS, SLOTS, Source, send_signal};
use harness::{
    Cluster, Hosts, OUTSIDE, compare_with_files, eventually, in_own_network, postgres_tool,
};
use libc::SIGTERM;

use crate::suites;

const PROGRESS: &str =
    "SELECT 10 * backup_streamed / backup_total FROM pg_stat_progress_basebackup";
const KEEPS_WAL: &str = "max_slot_wal_keep_size = 4GB\nwal_keep_size = 2GB";

/// Stops the source and its standby, and compares each page of `prod:main` with the standby's.
fn stop_and_compare(cluster: &Cluster, source: &Source, standby: &Source) {
    source.stop("fast");
    standby
        .await_answer("SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'", "0");
    standby.await_answer("SELECT pg_last_wal_replay_lsn() = pg_last_wal_receive_lsn()", "t");
    let end = standby.sql("SELECT pg_last_wal_replay_lsn()");
    standby.stop("fast");

    eventually("Varve has all WAL", || cluster.varve(&["lsn", "prod:main"]) == end);
    // A debug build may be minutes behind.
    let lag = || cluster.json(&["import", "--project", "prod"])["progress"]["lag_bytes"].as_u64();
    while let before @ (None | Some(1..)) = lag() {
        eventually("more is applied", || lag() != before);
    }
    let [data, original] = [standby, source].map(|server| PathBuf::from(server.path("data")));
    compare_with_files(cluster, "prod:main", end.parse().expect("an LSN"), &data, Some(&original));
}

/// Hazards H-I7 and H-I16.
#[test]
fn a_source_that_runs_the_regression_suite_is_imported_with_the_pages_of_a_stock_standby() {
    let source = Source::new(&format!("{KEEPS_WAL}\nmax_prepared_transactions = 2"));
    let cluster = Cluster::start(&[]);
    let standby = std::thread::scope(|scope| {
        let url = source.url_of("admin:none", "app");
        let suite = scope.spawn(|| suites::run_regression_suite(&cluster, url));
        // An earlier test copies a database's files, which no import could stand (hazard H-I8).
        let is_under_way =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name ~ '/create_'";
        eventually("the suite is under way", || source.sql(is_under_way) != "0");

        // Not earlier, since the WAL of CREATE DATABASE lacks the bits of visibility maps.
        let standby = Source::standby_of(&source.admin());
        cluster.varve(&["import", &source.url(), "--project", "prod", "--follow"]);
        assert!(!suite.is_finished());
        standby
    });
    stop_and_compare(&cluster, &source, &standby);
}

/// Hazards H-I7, H-I15 and H-I16.
#[test]
fn a_busy_standby_is_imported_although_each_party_is_killed_half_way() {
    let source = Source::new(KEEPS_WAL);
    postgres_tool("pgbench", &["-iq", "-s", "3", &source.admin()]);
    let [read, standby] = [(); 2].map(|()| Source::standby_of(&source.admin()));
    let cluster = Cluster::start(&[]);
    let arguments = ["import", &read.url(), "--project", "prod", "--follow", "--max-rate", "10MB"];
    let mut importing = cluster.command(&arguments).stderr(Stdio::null()).spawn().unwrap();

    let parties: [&dyn Fn(); 4] = [
        &|| cluster.crash("endpoint-prod%3Amain"),
        &|| cluster.crash("pageserver"),
        &|| cluster.crash("control-plane"),
        &|| (read.stop("immediate"), read.start()).1,
    ];
    let mut kills = (1..).zip(parties).peekable();
    for round in 0_u64.. {
        postgres_tool("pgbench", &["-n", "-t", "30", &source.admin()]);
        source.sql(&format!("CREATE TABLE r{round} AS SELECT generate_series(1, 20000) a"));
        source.sql(&format!("DELETE FROM r{round} WHERE a > 100"));
        source.sql(&format!("VACUUM r{round}"));
        source.sql(&format!("DROP TABLE IF EXISTS r{}; CHECKPOINT", round.wrapping_sub(3)));

        let tenths = read.sql(PROGRESS).parse().unwrap_or(0);
        kills.next_if(|(due, _)| tenths > *due).inspect(|(_, kill)| kill());
        if let Some(status) = importing.try_wait().unwrap() {
            assert!(status.success() && kills.peek().is_none(), "{status}");
            break;
        }
    }

    source.sql("CHECKPOINT");
    stop_and_compare(&cluster, &source, &standby);
}

/// Hazards H-I7 and H-I15.
#[test]
fn a_base_backup_outlasts_a_stalled_pageserver_and_history_begins_at_its_end() {
    let source = Source::new(KEEPS_WAL);
    let cluster = Cluster::start(&[]);
    let pageserver = cluster.process("pageserver")["pid"].to_string();
    let arguments = ["import", &source.url(), "--project", "prod", "--follow", "--max-rate", "3MB"];
    let importing = cluster.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the copy is under way", || source.sql(PROGRESS).parse().unwrap_or(0) > 2);
    send_signal(&pageserver, libc::SIGSTOP);
    std::thread::sleep(Duration::from_secs(35));
    send_signal(&pageserver, libc::SIGCONT);

    let output = importing.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !said.contains("keeps trying"), "{said}");
    let space = cluster.json(&["branch", "space", "--project", "prod"]);
    let oldest = space[0]["history"]["oldest_lsn"].as_str().unwrap();
    cluster.varve(&["branch", "create", "early", "--project", "prod", "--at", oldest]);
}

/// Hazards H-I15 and H-I16.
#[test]
fn a_half_copied_table_that_is_dropped_before_the_next_backup_is_freed() {
    let source = Source::new(KEEPS_WAL);
    let cluster = Cluster::start(&["--history", "2s"]);
    source.sql(NOISE);
    let arguments =
        ["import", &source.url(), "--project", "prod", "--follow", "--max-rate", "20MB"];
    let mut importing = cluster.command(&arguments).stderr(Stdio::null()).spawn().unwrap();
    eventually("the table is under way", || source.sql(PROGRESS).parse().unwrap_or(0) > 5);
    source.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_progress_basebackup");
    source.sql("DROP TABLE noise; CHECKPOINT");
    assert!(importing.wait().unwrap().success());

    eventually("only the system catalogs are left", || {
        let space = cluster.json(&["branch", "space", "--project", "prod"]);
        space[0]["layer_bytes"].as_u64().unwrap() < 12_000_000
    });
}

#[test]
fn a_follower_moves_when_its_host_is_lost() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let source = Source::new(KEEPS_WAL);
        source.stop("fast");
        source.configure("listen_addresses = '*'");
        let hba = "host all admin 127.0.0.1/32 trust\nhost all,replication all samenet md5\n";
        std::fs::write(source.path("data/pg_hba.conf"), hba).unwrap();
        source.start();

        let url = format!("postgresql://mover:{PASSWORD}@{}:{}/app", OUTSIDE, source.port);
        let import = ["import", &url, "--project", "prod", "--follow"];
        assert!(hosts.refused(2, &import).contains("password_key"));
        hosts.give_password_key(1);
        hosts.varve(2, &import);

        for row in 2..4 {
            let lost = hosts.host_of("endpoint-prod%3Amain");
            hosts.kill(lost);
            source.sql(&format!("INSERT INTO t VALUES ({row})"));
            let other = hosts.running()[0];
            let branch = format!("prod:b{row}");
            eventually("a new branch has all", || {
                let made = hosts.output(other, &["branch", "create", &branch]);
                let is_whole = made.status.success() && made.stderr.is_empty();
                if !is_whole {
                    hosts.output(other, &["branch", "delete", &branch]);
                }
                is_whole
            });
            assert_eq!(hosts.varve(other, &["psql", &branch, "-XAtqc", ROWS]), source.sql(ROWS));
            hosts.boot(lost);
            hosts.await_ready();
        }
    });
}

/// Hazards H-I4 and H-I9.
#[test]
fn a_promotion_under_load_happens_whole_or_not_at_all_wherever_it_is_killed() {
    let source = Source::new(KEEPS_WAL);
    let cluster = Cluster::start(&[]);
    for (round, millis) in [0, 30, 60, 100, 150, 250, 500].into_iter().enumerate() {
        let project = format!("p{round}");
        let main = format!("{project}:main");
        let promote = ["promote", "--project", &project];
        cluster.varve(&["import", &source.url(), "--project", &project, "--follow"]);
        source.sql("INSERT INTO t SELECT max(a) + 1 FROM t");
        let rows = source.sql(ROWS);
        cluster.varve(&["branch", "create", &format!("{project}:caught-up")]);
        cluster.refused(&promote);

        std::thread::scope(|scope| {
            let forced = scope.spawn(|| cluster.output(&[&promote[..], &["--force"]].concat()));
            scope.spawn(|| {
                source.sql("CREATE TABLE l AS SELECT generate_series(1, 500000); DROP TABLE l")
            });
            std::thread::sleep(Duration::from_millis(millis));
            cluster.crash("control-plane");
            forced.join().unwrap();
        });
        eventually("it is promoted", || {
            cluster.output(&[&promote[..], &["--force"]].concat()).status.success()
        });
        let written = format!("CREATE TABLE own (); {ROWS}");
        assert_eq!(cluster.sql(&main, &written), rows, "killed after {millis} ms");
        assert_eq!(source.sql(SLOTS), "0", "killed after {millis} ms");
        cluster.varve(&["project", "delete", &project, "--now"]);
    }

    cluster.varve(&["import", &source.url(), "--project", "twice", "--follow"]);
    source.stop("fast");
    let both = [(); 2].map(|()| cluster.command(&["promote", "twice"]).spawn().unwrap());
    assert_eq!(both.map(|mut one| one.wait().unwrap().success()), [true; 2]);
}

/// Hazards H-I12 and H-I20.
#[test]
fn an_export_or_an_upgrade_that_is_killed_leaves_nothing_that_looks_whole() {
    let newer = std::env::var("VARVE_TEST_OTHER_POSTGRES").expect("./test sets it");
    let cluster = Cluster::start(&[]);
    let copy = Source::without_data();
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS a");
    cluster.sql("main", "CREATE TABLE big AS SELECT generate_series(1, 3000000)");

    let data = copy.path("data");
    let has_files_below = |dir: &str| {
        std::fs::read_dir(dir).unwrap().any(|entry| entry.unwrap().path().join("base").exists())
    };
    let end_by = |signal, arguments: &[&str], is_time: &dyn Fn() -> bool| {
        let mut child = cluster.command(arguments).spawn().unwrap();
        while !is_time() {
            assert!(child.try_wait().unwrap().is_none(), "it has ended first");
            std::thread::sleep(Duration::from_millis(1));
        }
        send_signal(&child.id().to_string(), signal);
        assert_eq!(child.wait().unwrap().signal(), Some(signal));
    };
    let export = ["export", "main", &data];
    end_by(SIGTERM, &export, &|| has_files_below(&copy.path("")));
    assert!(!Path::new(&data).exists() && !has_files_below(&copy.path("")));
    assert!(!cluster.varve(&["branch", "list"]).contains("past-"));
    std::fs::create_dir(&data).unwrap();
    let notes = format!("{data}/notes");
    end_by(SIGTERM, &export, &|| has_files_below(&data) && std::fs::write(&notes, "").is_ok());
    assert!(std::fs::read_dir(&data).unwrap().count() == 1 && Path::new(&notes).exists());

    let upgrade = ["upgrade", "main", "--to", "18", "--postgres-dir", &newer, "--name", "next"];
    let scratch = cluster.dir.join("upgrade-next");
    let mut server = String::new();
    let has_project = || cluster.varve(&["project", "list"]).contains("next");
    std::os::unix::fs::symlink(&data, &scratch).unwrap();
    assert!(cluster.refused(&upgrade).1.contains("is a link"));
    std::fs::remove_file(&scratch).unwrap();

    end_by(SIGTERM, &upgrade, &|| scratch.join("old/base").exists());
    assert!(!scratch.exists());
    end_by(SIGTERM, &upgrade, &|| scratch.join("new.log").exists() && has_project());
    assert!(!scratch.exists() && !has_project());

    let mut upgrading = cluster.command(&upgrade).spawn().unwrap();
    eventually("the old server runs", || {
        server = std::fs::read_to_string(scratch.join("old/postmaster.pid")).unwrap_or_default();
        server.contains("ready")
    });
    let other = ["upgrade", "main", "--to", "19", "--name", "next"];
    assert!(cluster.refused(&other).1.contains("another operation"));
    send_signal(&upgrading.id().to_string(), SIGTERM);
    assert!(!upgrading.wait().unwrap().success() && !scratch.exists());
    let program = format!("/proc/{}/exe", server.lines().next().unwrap());
    eventually("that server has ended", || !Path::new(&program).exists());

    let mut upgrading = cluster.command(&upgrade).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(upgrading.stderr.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("analyzing")));
    std::thread::sleep(Duration::from_millis(500));
    upgrading.kill().and_then(|()| upgrading.wait()).unwrap();
    cluster.signal_all("control-plane/operations", libc::SIGKILL);

    cluster.varve(&upgrade);
    assert_eq!(["main", "next:main"].map(|branch| cluster.sql(branch, ROWS)), ["1"; 2]);
}

#[test]
fn a_command_waits_for_a_branch_script_that_takes_longer_than_a_start_may() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["division by zero"]);
    cluster.varve(&["project", "create", "shop"]);
    let file = cluster.dir.with_file_name("mask.sql").display().to_string();
    std::fs::write(&file, "CREATE TABLE t AS SELECT 7 FROM pg_sleep(150)").unwrap();
    cluster.varve(&["project", "script", "shop", &file]);
    cluster.varve(&["branch", "create", "shop:test"]);

    std::fs::write(&file, "SELECT 1 / 0").unwrap();
    cluster.varve(&["project", "script", "default", &file]);
    cluster.varve(&["branch", "create", "unrelated"]);
    cluster.refused(&["endpoint", "start", "unrelated"]);

    let output = cluster.output(&["endpoint", "start", "shop:test"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert_eq!(cluster.sql("shop:test", "TABLE t"), "7");
    assert!(said.contains("shop:test: its branch script is running"), "{said}");
    assert!(!said.contains("does not start") && !said.contains("unrelated"), "{said}");

    std::fs::write(&file, "SELECT pg_sleep(80); SELECT 1 / 0").unwrap();
    cluster.varve(&["project", "script", "shop", &file]);
    let reset = cluster.output(&["branch", "reset", "shop:test"]);
    let said = String::from_utf8_lossy(&reset.stderr);
    assert!(reset.status.code() == Some(4) && said.contains("division by zero"), "{said}");
}

#[test]
fn a_branch_script_holds_up_nothing_but_its_branch() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS a");
    let file = cluster.dir.with_file_name("mask.sql").display().to_string();
    let set_script = |sql: &str| {
        std::fs::write(&file, sql).unwrap();
        cluster.varve(&["project", "script", "default", &file]);
    };
    set_script("SELECT pg_sleep(4); SELECT pg_terminate_backend(pg_backend_pid())");
    cluster.varve(&["branch", "create", "test"]);
    cluster.refused(&["endpoint", "start", "test"]);
    cluster.await_problem("the branch script has failed");

    set_script("SELECT pg_sleep(600)");
    cluster.await_problem("its branch script is running");
    let doctor = String::from_utf8(cluster.output(&["doctor"]).stdout).unwrap();
    assert!(
        !doctor
            .lines()
            .find(|line| line.contains("script is running"))
            .unwrap()
            .contains("TROUBLE")
    );
    cluster.varve(&["down"]);
    let said = String::from_utf8(cluster.output(&["up"]).stderr).unwrap();
    assert!(said.contains("'test' takes no clients"), "{said}");

    // A compute that dies without a quorum leaves logs of different lengths.
    set_script("DO $$ BEGIN LOOP UPDATE t SET a = 2; PERFORM pg_sleep(0.01); END LOOP; END $$");
    cluster.await_problem("its branch script is running");
    cluster.varve(&["down", "safekeeper-2", "safekeeper-3"]);
    std::thread::sleep(Duration::from_secs(3));
    cluster.crash("endpoint-test");
    cluster.varve(&["endpoint", "stop", "test"]);
    cluster.varve(&["up"]);
    cluster.varve(&["safekeeper", "add"]);
    assert!(!cluster.varve(&["endpoint", "list"]).contains("script"));

    set_script(
        "UPDATE t SET a = a + 1; SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid()",
    );
    assert_eq!(cluster.sql("test", "TABLE t"), "2");
}

/// Hazard H-I10.
#[test]
fn a_branch_script_counts_only_once_the_quorum_has_it() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 'secret' AS a");
    cluster.varve(&["config", "set", "synchronous_commit", "off"]);
    let file = cluster.dir.with_file_name("mask.sql").display().to_string();
    std::fs::write(&file, "SELECT pg_sleep(10); UPDATE t SET a = 'masked'").unwrap();
    cluster.varve(&["project", "script", "default", &file]);
    cluster.varve(&["branch", "create", "test"]);

    let mut starting = cluster.command(&["endpoint", "start", "test"]).spawn().unwrap();
    cluster.await_problem("its branch script is running");
    cluster.varve(&["down", "safekeeper-1", "safekeeper-2", "safekeeper-3"]);
    std::thread::sleep(Duration::from_secs(15));
    cluster.crash("endpoint-test");
    starting.wait().unwrap();
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("test", "TABLE t"), "masked");
}

/// Until a restore ends, nobody knows the new password of `main`.
#[test]
fn a_restore_names_a_branch_that_is_not_masked_yet_and_does_not_run_its_script() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["division by zero"]);
    let [file, objects] =
        ["mask.sql", "objects"].map(|name| cluster.dir.with_file_name(name).display().to_string());
    std::fs::write(&file, "SELECT 1 / 0").unwrap();
    cluster.varve(&["project", "script", "default", &file]);
    cluster.varve(&["branch", "create", "test"]);
    cluster.varve(&["down"]);
    std::fs::rename(cluster.dir.join("objects"), &objects).unwrap();
    std::fs::remove_dir_all(&cluster.dir).unwrap();

    let output = cluster.output(&["up", "--restore", "--force", "--object-store", &objects]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("'test' keeps the old password"), "{said}");
    assert!(!said.contains("division by zero"), "{said}");
    assert!(cluster.refused(&["endpoint", "start", "test"]).1.contains("division by zero"));
}
