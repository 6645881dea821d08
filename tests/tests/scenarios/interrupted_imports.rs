//! The command that imports files or a dump is killed or suspended, and repeated.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use harness::source::{ROWS, Source, send_signal};
use harness::{Cluster, eventually};
use libc::{SIGCONT, SIGKILL, SIGSTOP, SIGTERM};

const WATCH: &[&str] = &["import", "--project", "prod"];
const SHOW: &[&str] = &["import", "--project", "prod", "--no-wait"];

/// In a process group of its own, as a shell does it.
fn spawn(cluster: &Cluster, arguments: &[&str]) -> Child {
    cluster.command(arguments).process_group(0).stderr(Stdio::piped()).spawn().expect("varve runs")
}

fn await_line(command: &mut Child, words: &str) {
    let mut lines = BufReader::new(command.stderr.as_mut().expect("a pipe")).lines();
    assert!(lines.any(|line| line.expect("text").contains(words)), "it has not said '{words}'");
}

/// Lets a suspended command go on, after another has done its work.
fn assert_superseded(mut command: Child) {
    send_signal(&format!("-{}", command.id()), SIGCONT);
    await_line(&mut command, "is complete by now");
    assert!(!command.wait().expect("a child").success());
}

/// Hazard H-I15.
#[test]
fn others_see_whether_an_import_of_files_runs_and_it_resumes_only_with_the_same_wal() {
    let (source, cluster) = (Source::new(""), Cluster::start(&[]));
    source.sql("CHECKPOINT");
    source.sql("SELECT pg_switch_wal(); INSERT INTO t VALUES (2)");
    let segment = source.sql("SELECT 'data/pg_wal/' || pg_walfile_name(pg_current_wal_lsn())");
    source.stop("immediate");
    let api = cluster.api("/v1/projects/prod", &["test", "--cluster"]);
    let import = ["import", &source.path("data"), "--project", "prod"];
    let [pageserver, control_plane] =
        ["pageserver", "control-plane"].map(|id| cluster.process(id)["pid"].to_string());
    // Another copy of a crashed server may differ in its WAL alone.
    let refusal_of_other_wal = || {
        fs::rename(source.path(&segment), source.path("aside")).unwrap();
        let (_, refusal) = cluster.refused(&import);
        fs::rename(source.path("aside"), source.path(&segment)).unwrap();
        refusal
    };

    send_signal(&pageserver, SIGSTOP);
    let mut suspended = spawn(&cluster, &import);
    await_line(&mut suspended, "the import has copied 0 B");
    await_line(&mut suspended, "still waiting");
    assert!(cluster.varve(SHOW).contains("a running command, which has copied"));
    let began = Instant::now();
    assert_eq!(api.get("/import?wait=true")["state"], "copying");
    assert!(began.elapsed() >= Duration::from_millis(500));

    send_signal(&suspended.id().to_string(), SIGSTOP);
    send_signal(&pageserver, SIGCONT);
    assert!(cluster.refused(WATCH).1.contains("no longer reports"));
    assert!(cluster.json(&["status"])["problem_details"].to_string().contains("import-stopped"));
    assert!(refusal_of_other_wal().contains("or their times, have changed"));

    // This one stores all files, and dies before the catalog knows.
    send_signal(&pageserver, SIGSTOP);
    let mut killed = spawn(&cluster, &import);
    await_line(&mut killed, "the import has copied 0 B");
    send_signal(&control_plane, SIGSTOP);
    send_signal(&pageserver, SIGCONT);
    eventually("a manifest says that the backup is whole", || {
        let all = cluster.files_with("objects", "backup_start_lsn");
        let lacks_checksum = |text: String| !text.contains("files_checksum");
        all.iter().any(|path| fs::read_to_string(path).is_ok_and(lacks_checksum))
    });
    killed.kill().and_then(|()| killed.wait()).unwrap();
    send_signal(&control_plane, SIGKILL);
    eventually("the control plane is back", || cluster.output(SHOW).status.success());
    assert!(refusal_of_other_wal().contains("the WAL files have changed"));

    let mut last = spawn(&cluster, &import);
    await_line(&mut last, "resuming");
    assert!(last.wait().unwrap().success());
    assert_superseded(suspended);
    assert_eq!(cluster.varve(&["psql", "prod:main", "--", "-d", "app", "-XAtc", ROWS]), "1,2");
}

/// Hazard H-I19.
#[test]
fn a_dump_ends_with_its_command_and_a_suspended_one_drops_no_finished_database() {
    const DUMPS: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    let (source, cluster) = (Source::new("max_prepared_transactions = 1"), Cluster::start(&[]));
    source.sql("BEGIN; LOCK t; PREPARE TRANSACTION 'obstacle'");
    let import = ["import", &source.admin(), "--project", "prod", "--dump"];

    for signal in [SIGTERM, SIGKILL] {
        let killed = spawn(&cluster, &import);
        source.await_answer(DUMPS, "1");
        assert!(cluster.varve(SHOW).contains("which restores a dump"));
        send_signal(&killed.id().to_string(), signal);
        source.await_answer(DUMPS, "0");
        let said = String::from_utf8(killed.wait_with_output().unwrap().stderr).unwrap();
        assert_eq!(said.contains("begins the import again"), signal == SIGTERM, "{said}");
    }

    let suspended = spawn(&cluster, &import);
    source.await_answer(DUMPS, "1");
    send_signal(&format!("-{}", suspended.id()), SIGSTOP);
    source.sql("ROLLBACK PREPARED 'obstacle'");
    assert!(cluster.refused(&import).1.contains("another command is restoring"));
    assert!(cluster.refused(&import[..4]).1.contains("has an unfinished import"));

    cluster.varve(&["endpoint", "restart", "--project", "prod"]);
    let mut last = spawn(&cluster, &import);
    await_line(&mut last, "copying the roles");
    assert_eq!(cluster.json(WATCH)["state"], "done");
    assert!(last.wait().unwrap().success());
    cluster.sql("prod:main", "INSERT INTO t VALUES (2)");
    assert_superseded(suspended);
    assert_eq!(cluster.sql("prod:main", ROWS), "1,2");
}

/// Hazard H-I19.
#[test]
fn a_dump_that_has_lost_its_lock_neither_restores_nor_ends_the_import() {
    let (source, cluster) = (Source::new("max_prepared_transactions = 1"), Cluster::start(&[]));
    source.sql(
        "CREATE FUNCTION await_release() RETURNS int LANGUAGE plpgsql AS $$BEGIN
             WHILE EXISTS (SELECT FROM pg_roles WHERE rolname = 'brake') LOOP
                 PERFORM pg_sleep(0.2);
             END LOOP;
             RETURN 0;
         END$$;
         CREATE FUNCTION slow(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
             $$BEGIN RETURN public.await_release(); END$$;
         CREATE INDEX slowly ON t (slow(a));
         DO $$BEGIN EXECUTE format('COMMENT ON INDEX slowly IS %L', repeat('x', 2000000)); END$$",
    );
    let import = ["import", &source.admin(), "--project", "prod", "--dump"];
    let blocked_by = |table: &str| {
        source.sql(&format!("BEGIN; LOCK {table}; PREPARE TRANSACTION 'obstacle'"));
        let command = spawn(&cluster, &import);
        source.await_answer("SELECT count(*) FROM pg_locks WHERE NOT granted", "1");
        command
    };
    let unblock = || source.sql("ROLLBACK PREPARED 'obstacle'");
    let restart = || cluster.varve(&["endpoint", "restart", "--project", "prod"]);
    let sql =
        |sql: &str| cluster.varve(&["psql", "prod:main", "--", "-d", "postgres", "-XAtc", sql]);
    let sessions = |with: &str| sql(&format!("SELECT count(*) FROM pg_stat_activity WHERE {with}"));
    let fails_with = |mut command: Child, words| {
        await_line(&mut command, words);
        assert!(!command.wait().unwrap().success());
    };

    // pg_dumpall reads that table.
    let before_roles = blocked_by("pg_shdescription");
    restart();
    unblock();
    fails_with(before_roles, "has lost its lock");

    // Its session outlives it, and is in the way of the next DROP DATABASE.
    sql("CREATE ROLE brake");
    let mut killed = spawn(&cluster, &import);
    eventually("it builds the index", || sessions("wait_event = 'PgSleep'") == "1");
    // The source is free by then, although the index's comment does not fit into a pipe.
    source.await_answer("SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass", "0");
    source.sql("COMMENT ON INDEX slowly IS NULL");
    let orphan = sql("SELECT pid FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX%'");
    killed.kill().and_then(|()| killed.wait()).unwrap();

    // Its psql restores the rest while it is suspended.
    let before_end = spawn(&cluster, &import);
    eventually("it builds the index", || {
        sessions(&format!("wait_event = 'PgSleep' AND pid <> {orphan}")) == "1"
    });
    send_signal(&before_end.id().to_string(), SIGSTOP);
    sql("DROP ROLE brake");
    eventually("psql has ended", || sessions("application_name = 'varve import'") == "0");
    restart();
    let mut last = blocked_by("t");
    send_signal(&before_end.id().to_string(), SIGCONT);
    fails_with(before_end, "another command has taken over");

    unblock();
    assert!(last.wait().unwrap().success());
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

#[test]
fn an_import_of_files_ends_if_its_project_is_deleted_before_its_election() {
    let (source, cluster) = (Source::new(""), Cluster::start(&[]));
    source.stop("fast");
    let pageserver = cluster.process("pageserver")["pid"].to_string();
    send_signal(&pageserver, SIGSTOP);
    let mut command = spawn(&cluster, &["import", &source.path("data"), "--project", "prod"]);
    await_line(&mut command, "the import has copied 0 B");
    send_signal(&command.id().to_string(), SIGSTOP);
    send_signal(&pageserver, SIGCONT);
    eventually("it has a timeline", || !cluster.files_with("objects", "files_checksum").is_empty());

    // The catalog then names the timeline until that one is back.
    cluster.varve(&["down", "safekeeper-3"]);
    cluster.varve(&["project", "delete", "prod", "--now"]);
    send_signal(&command.id().to_string(), SIGCONT);
    eventually("it has ended", || command.try_wait().unwrap().is_some());
    await_line(&mut command, "was deleted meanwhile");
    assert!(!command.wait().unwrap().success());
}
