//! A source is watched through all that Varve does with it. It must see no more than the bound that
//! `libs/import/src/connection.rs` states.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use harness::source::{PASSWORD, SLOTS, Source};
use harness::{Cluster, eventually, postgres_dir};

const SETTINGS: &str = "max_slot_wal_keep_size = 1GB\nlock_timeout = 1h\nlog_connections = on
log_disconnections = on\nlog_statement = all\nlog_line_prefix = '%p <%u> '";
const SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'mover'";
/// Prints a line for whatever is beyond the bound, 50 times a second. A login locks its database.
const WATCH: &str = r"
SELECT 'session', a::text FROM pg_stat_activity a WHERE usename = 'mover'
    AND (application_name <> 'varve' OR backend_xid IS NOT NULL OR state ~ 'in transaction'
         OR (backend_type = 'walsender' AND state = 'active' AND query ~ '^START'
             AND backend_xmin IS NOT NULL))
UNION ALL
SELECT 'lock', l::text FROM pg_locks l JOIN pg_stat_activity USING (pid) WHERE usename = 'mover'
    AND locktype <> 'virtualxid' AND classid IS DISTINCT FROM 'pg_database'::regclass
    AND (mode = 'AccessShareLock' AND relation < 16384) IS NOT TRUE
UNION ALL
SELECT 'slots', string_agg(s::text, ' ') FROM pg_replication_slots s
HAVING count(*) > 1 OR count(xmin) + count(catalog_xmin) > 0
\watch 0.02
";

/// The same for a dump, which may read the tables.
const WATCH_DUMP: &str = r"
SELECT l::text FROM pg_locks l JOIN pg_stat_activity USING (pid) WHERE usename = 'mover'
    AND locktype <> 'virtualxid' AND classid IS DISTINCT FROM 'pg_database'::regclass
    AND mode <> 'AccessShareLock'
UNION ALL SELECT s::text FROM pg_replication_slots s
\watch 0.02
";

/// A psql that runs until this is dropped.
struct Session(Child);

impl Session {
    /// What it prints goes to the file `name` beside the source.
    fn start(source: &Source, database: &str, name: &str, script: &str) -> Session {
        let output = File::create(source.path(name)).expect("a file");
        let mut psql = Command::new(postgres_dir().join("bin/psql"));
        psql.args([&source.url_of("admin", database), "-XAtq"]).stdin(Stdio::piped());
        psql.env("PGOPTIONS", "-c log_statement=none").env("PGAPPNAME", name);
        psql.stderr(output.try_clone().expect("a file")).stdout(output);
        let mut child = psql.spawn().expect("psql runs");
        writeln!(child.stdin.as_mut().expect("a pipe"), "{script}").expect("psql reads");
        Session(child)
    }

    /// Fails unless the session `watcher` is still running, and has printed nothing.
    fn check_silence(mut self, source: &Source) {
        assert!(self.0.try_wait().is_ok_and(|status| status.is_none()));
        assert_eq!(fs::read_to_string(source.path("watcher")).expect("its output").trim(), "");
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// The process and the message of each line that the source has logged for Varve's role.
fn log_of(source: &Source) -> Vec<(String, String)> {
    let log = fs::read_to_string(source.path("log")).expect("its log");
    let lines = log.lines().filter_map(|line| line.split_once(" <mover> "));
    lines.map(|(pid, message)| (pid.into(), message.into())).collect()
}

/// Fails if there were more replication connections or SQL sessions at once while `work` ran. The
/// log has each of them, however short.
fn within(source: &Source, bound: [usize; 2], work: impl FnOnce()) {
    let before = log_of(source).len();
    work();
    let mut open = BTreeMap::new();
    let mut most = [0, 0];
    for (at, (pid, message)) in log_of(source).into_iter().enumerate() {
        if message.contains("connection authorized") {
            open.insert(pid, usize::from(!message.contains("replication connection")));
        } else if message.contains("disconnection") {
            open.remove(&pid);
        }
        if at >= before {
            let count = |kind| open.values().filter(|own| **own == kind).count();
            most = [0, 1].map(|kind| most[kind].max(count(kind)));
        }
    }
    assert!(most != [0, 0] && most[0] <= bound[0] && most[1] <= bound[1], "{most:?} > {bound:?}");
}

fn set(source: &Source, setting: &str) {
    source.configure(setting);
    source.sql("SELECT pg_reload_conf()");
}

fn await_nothing_left(source: &Source) {
    source.await_answer(SESSIONS, "0");
    assert_eq!(source.sql(SLOTS), "0");
}

#[test]
fn a_source_sees_no_more_than_the_bound_from_the_import_to_the_deletion() {
    let source = Source::new(SETTINGS);
    let cluster = Cluster::start(&[]);
    let watcher = Session::start(&source, "app", "watcher", WATCH);
    let url = source.url();
    let follow = ["import", &url, "--project", "prod", "--follow"];

    // A copy has a temporary slot. Any lock on the table would have to wait.
    let _holder = Session::start(&source, "app", "holder", "BEGIN; LOCK t;");
    source.await_answer("SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass", "1");
    within(&source, [2, 2], || {
        cluster.varve(&["import", &url, "--project", "once"]);
        await_nothing_left(&source);
        eventually("no file has its password", || cluster.files_with("", PASSWORD).is_empty());
        cluster.varve(&follow);
    });

    // Slow logins make the requests overlap.
    set(&source, "post_auth_delay = 1");
    within(&source, [3, 2], || {
        std::thread::scope(|scope| {
            let cluster = &cluster;
            for number in 0..8 {
                scope.spawn(move || {
                    cluster.varve(&["branch", "create", &format!("prod:b{number}")])
                });
            }
            for _ in 0..2 {
                scope.spawn(|| cluster.varve(&follow));
            }
        });
    });
    set(&source, "post_auth_delay = 0");
    // Varve's own limit has not hidden the source's.
    assert_eq!(cluster.sql("prod:b0", "SHOW lock_timeout"), "1h");

    for (_, message) in log_of(&source) {
        assert!(message.starts_with("LOG") || message.starts_with("STATEMENT"), "{message}");
        if let Some((_, sql)) = message.split_once("statement: ") {
            assert!(sql.starts_with("SET LOCAL lock_timeout") || sql.starts_with("SHOW"), "{sql}");
            let mut sets = sql.split("; SET ").skip(1);
            assert!(sets.all(|set| set.starts_with("LOCAL") || set.starts_with("idle_")), "{sql}");
        }
    }
    assert_eq!(source.sql("SELECT sum(sessions_abandoned) FROM pg_stat_database"), "0");

    // The statements for the slot give up, and do not pile up behind a lock.
    within(&source, [2, 2], || {
        let lock = "SET allow_system_table_mods = on; BEGIN;
                    ALTER VIEW pg_replication_slots SET (security_barrier);";
        let _locker = Session::start(&source, "postgres", "locker", lock);
        cluster.await_problem("has locked a system catalog");
    });

    within(&source, [2, 3], || {
        cluster.crash("endpoint-prod%3Amain");
        cluster.crash("control-plane");
        cluster.varve(&["up"]);
        eventually("following goes on", || cluster.problems() == "[]");
        source.await_answer("SELECT state FROM pg_stat_replication", "streaming");
        cluster.varve(&["project", "delete", "prod", "--now"]);
        await_nothing_left(&source);
    });
    // A comparison that has begun may still end. A follower would try again after a second.
    eventually("nothing logs in", || {
        let lines = log_of(&source).len();
        std::thread::sleep(Duration::from_millis(1500));
        log_of(&source).len() == lines
    });

    watcher.check_silence(&source);
}

#[test]
fn a_refresh_counts_as_a_second_copy_and_leaves_no_slot_if_it_is_cancelled() {
    let source = Source::new(SETTINGS);
    let cluster = source.follow();
    let watcher = Session::start(&source, "app", "watcher", &WATCH.replace("> 1 OR", "> 2 OR"));
    within(&source, [4, 4], || {
        let slow = [&source.url(), "--follow", "--max-rate", "100kB", "--no-wait"];
        let begun = cluster.json(&[&["refresh", "--project", "prod"], &slow[..]].concat());
        source.await_answer(SLOTS, "2");
        cluster.varve(&["operation", "cancel", begun["id"].as_str().unwrap()]);
        source.await_answer(SLOTS, "1");
        source.await_answer("SELECT count(*) FROM pg_stat_progress_basebackup", "0");

        // Without --follow, the project has no follower afterwards.
        cluster.varve(&["refresh", &source.url(), "--project", "prod"]);
        await_nothing_left(&source);
    });
    watcher.check_silence(&source);
}

#[test]
fn a_dump_takes_two_connections_more_than_it_has_jobs_and_only_share_locks() {
    let source = Source::new(SETTINGS);
    source.sql("GRANT pg_read_all_data TO mover");
    let cluster = Cluster::start(&[]);
    let watcher = Session::start(&source, "app", "watcher", WATCH_DUMP);
    // Slow logins make the jobs overlap, though they have little to do.
    set(&source, "post_auth_delay = 1");
    within(&source, [0, 5], || {
        cluster.varve(&["import", &source.url(), "--project", "prod", "--dump", "--jobs=3"]);
        await_nothing_left(&source);
    });
    watcher.check_silence(&source);
}
