//! A source changes while it is followed, and what a promotion would break is told in time.

use std::fs;

use harness::source::{ROWS, SLOTS, Source};
use harness::{Cluster, eventually, query};
use serde_json::{Value, json};

const CHECK: [&str; 4] = ["promote", "--check", "--project", "prod"];

fn alter_system(source: &Source, change: &str) {
    source.sql(&format!("ALTER SYSTEM {change}"));
    source.sql("SELECT pg_reload_conf()");
}

/// The codes and the subjects of all findings but notes.
fn what_breaks(cluster: &Cluster) -> Value {
    let output = cluster.output(&[&CHECK[..], &["--json"]].concat());
    let said: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.code(), Some(i32::from(said["is_ready"] == false)));
    let all = said["findings"].as_array().expect("a list").iter();
    let serious = all.filter(|own| own["effect"] != "note");
    serious.map(|own| json!([own["code"], own["subjects"]])).collect()
}

/// Hazards H-I9 and H-I17.
#[test]
fn the_check_names_what_would_break_until_it_is_mended() {
    let source = Source::new("wal_level = logical");
    let cluster = source.follow();
    source.sql(
        "SET password_encryption = md5; CREATE ROLE old LOGIN PASSWORD 'o';
         CREATE UNLOGGED TABLE cache (id serial);
         ALTER DATABASE postgres SET default_transaction_read_only = on",
    );
    source.sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')");
    assert_eq!(
        what_breaks(&cluster),
        json!([
            ["logical-slots", ["feed"]],
            ["md5-passwords", ["old"]],
            ["read-only", ["postgres"]],
            ["unlogged-tables", ["public.cache in app"]],
        ])
    );

    source.sql("ALTER ROLE old PASSWORD 'o'; ALTER TABLE cache SET LOGGED");
    source.sql("ALTER DATABASE postgres RESET ALL");
    alter_system(&source, "SET work_mem = '8MB'");
    alter_system(&source, "SET default_transaction_read_only = on");
    cluster.varve(&[&CHECK[..], &["--accept", "logical-slots"]].concat());

    source.stop("fast");
    assert!(what_breaks(&cluster).to_string().contains("source-not-read"));
    cluster.varve(&["promote", "--project", "prod"]);
    assert_eq!(cluster.sql("prod:main", "INSERT INTO t VALUES (2); SHOW work_mem"), "8MB");
}

/// Hazard H-I17. Only the distribution's Postgres has `pg_cron`.
#[test]
fn a_promoted_project_runs_the_jobs_of_the_real_pg_cron() {
    let source = Source::new("shared_preload_libraries = pg_cron\ncron.database_name = app");
    source.sql(
        "CREATE EXTENSION pg_cron;
         SELECT cron.schedule('* * * * *', job)
         FROM unnest(ARRAY['SELECT 1', 'SELECT 2', 'BEGIN; SELECT 3; COMMIT', 'SELECT 4']) AS job;
         CREATE ROLE locked; UPDATE cron.job SET username = 'locked' WHERE jobid = 4;
         UPDATE cron.job SET nodename = 'elsewhere.invalid', schedule = '0 0 31 2 *'
         WHERE jobid = 2;
         UPDATE cron.job SET schedule = '@reboot' WHERE jobid = 1",
    );
    let cluster = source.follow();
    let expected = json!([
        ["cron-jobs-off", ["job 2"]],
        ["cron-jobs-role-locked", ["job 4"]],
        ["cron-jobs-begin", ["job 3"]]
    ]);
    assert_eq!(what_breaks(&cluster), expected);

    // Hazard H-P86. A migration may schedule jobs on a branch, where none runs.
    let runs = "SELECT DISTINCT status FROM cron.job_run_details
                WHERE jobid = 1 AND start_time > pg_postmaster_start_time()";
    cluster.varve(&["branch", "create", "prod:dev"]);
    assert_eq!(cluster.sql("prod:dev", "SELECT cron.schedule('@reboot', 'SELECT 5')"), "5");
    // This waits for the launcher if that is connected, and fails if it stays.
    let elsewhere = format!("{}&dbname=postgres", cluster.url("prod:dev"));
    query(&elsewhere, "CREATE DATABASE copy TEMPLATE app");
    assert_eq!(cluster.sql("prod:dev", runs), "");
    // An import neither misses the module that holds them, nor waits for an endpoint's WAL.
    let (_, refusal) = cluster.refused(&["import", &cluster.url("prod:dev"), "--project", "again"]);
    assert!(refusal.contains("Copy this source with --dump"), "{refusal}");
    cluster.varve(&["branch", "set", "prod:dev", "--connect-out"]);
    eventually("the job has run on the branch", || cluster.sql("prod:dev", runs) == "succeeded");

    source.stop("fast");
    cluster.varve(&["promote", "--project", "prod"]);
    eventually("the job has run", || cluster.sql("prod:main", runs) == "succeeded");
}

/// Hazards H-I12 and H-I17.
#[test]
fn settings_are_taken_over_and_what_this_host_lacks_is_a_problem() {
    const SHOWN: &str = "SHOW statement_timeout; SHOW timezone; SHOW work_mem; SHOW jit";
    let source = Source::new("statement_timeout = 5min\nwork_mem = 5MB");
    source.sql("ALTER ROLE mover SET statement_timeout = 0; ALTER ROLE mover SET timezone = UTC");
    alter_system(&source, "SET jit = off");
    let cluster = source.follow();
    cluster.varve(&["config", "set", "work_mem", "6MB", "--project", "prod"]);

    alter_system(&source, "RESET jit");
    source.stop("fast");
    source.configure("timezone = 'Asia/Tokyo'\nwork_mem = 7MB\nmax_prepared_transactions = 2");
    source.start();
    source.sql("BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'p'");
    source.sql("CREATE DATABASE other");
    let in_other = |sql: &str| harness::query(&source.url_of("admin", "other"), sql);
    in_other("UPDATE pg_extension SET extname = 'rare'");
    cluster.await_problem("the extension rare is missing here");
    assert!(cluster.varve(&["status", "--project", "prod"]).contains("rare"));
    cluster.varve(&["branch", "create", "prod:test"]);
    assert_eq!(cluster.sql("prod:test", SHOWN), "5min\nAsia/Tokyo\n6MB\non");

    in_other("UPDATE pg_extension SET extname = 'plpgsql'");
    cluster.varve(&["import", &source.url(), "--project", "prod"]);
    assert!(!cluster.problems().contains("rare"));

    // An export has room for what its data needs, whatever the settings say.
    cluster.varve(&["config", "unset", "max_prepared_transactions", "--project", "prod"]);
    let copy = Source::without_data();
    fs::create_dir(copy.path("data")).unwrap();
    cluster.varve(&["export", "prod:main", &copy.path("data")]);
    copy.start_copy();
    copy.sql("COMMIT PREPARED 'p'");
    assert_eq!(copy.sql(ROWS), "1,2");
}

/// Hazard H-I4.
#[test]
fn the_slot_lasts_while_the_source_limits_it_and_is_missed_if_something_drops_it() {
    const IS_TEMPORARY: &str = "SELECT temporary FROM pg_replication_slots";
    let source = Source::new("");
    let cluster = source.follow();
    let repeat = ["import", &source.url(), "--project", "prod"];
    alter_system(&source, "SET max_slot_wal_keep_size = '1GB'");
    source.await_answer(IS_TEMPORARY, "f");

    // Patroni does this with each slot that it does not know, and that is not in use.
    eventually("the drops are noticed", || {
        let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        harness::query(&source.admin(), drop);
        cluster.problems().contains("ignore_slots")
    });

    alter_system(&source, "SET max_slot_wal_keep_size = -1");
    source.await_answer(IS_TEMPORARY, "t");
    cluster.varve(&repeat);
    assert!(cluster.problems().contains("no longer has max_slot_wal_keep_size"));
}

/// Hazard H-I4.
#[test]
fn the_slot_on_the_earlier_primary_is_named_after_a_failover_behind_one_address() {
    let old = Source::new("max_slot_wal_keep_size = 1GB\nwal_keep_size = 256MB");
    let mut new = Source::standby_of(&old.admin());
    let cluster = old.follow();
    old.await_answer(SLOTS, "1");
    let slot = old.sql("SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '^varve'");
    old.stop("fast");
    new.sql("SELECT pg_promote()");
    new.stop("fast");
    new.port = old.port;
    new.start_copy();

    let notices = || cluster.json(&["status"])["notices"].to_string();
    eventually("status names the slot", || notices().contains(&slot));
    let deleted = cluster.json(&["project", "delete", "prod", "--now", "--yes"]);
    assert!(deleted["warnings"].to_string().contains(&slot), "{deleted}");
}
