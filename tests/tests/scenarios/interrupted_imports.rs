//! An import of files or of a dump is cancelled, or its command or its worker is killed.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::source::{ROWS, Source, send_signal};
use harness::{Cluster, Disk, eventually};
use libc::{SIGCONT, SIGHUP, SIGKILL, SIGSTOP, SIGTERM};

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

/// The process that does the steps of the only running operation.
fn worker(cluster: &Cluster) -> String {
    let is_varve = |pid: &i32| {
        fs::read(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| line.starts_with(b"varve\0operation"))
    };
    let all = cluster.processes_in("control-plane/operations");
    all.into_iter().find(is_varve).expect("a worker").to_string()
}

/// Lets a stopped pageserver make the timeline for which the worker waits, and returns the stopped
/// worker. If the worker ended instead, the pageserver might drop its request.
fn pause_worker_after_first_request(cluster: &Cluster, pageserver: &str) -> String {
    let worker = worker(cluster);
    send_signal(&worker, SIGSTOP);
    send_signal(pageserver, SIGCONT);
    eventually("it has a timeline", || !cluster.files_with("objects", "files_checksum").is_empty());
    worker
}

#[test]
fn an_import_of_files_fails_if_their_server_is_started_meanwhile() {
    let source = Source::new("");
    source.stop("fast");
    let cluster = Cluster::start(&[]);
    let pageserver = cluster.process("pageserver")["pid"].to_string();

    send_signal(&pageserver, SIGSTOP);
    let mut importing = spawn(&cluster, &["import", &source.path("data"), "--project", "prod"]);
    await_line(&mut importing, "copying the files: 0 B");
    source.start();
    send_signal(&pageserver, SIGCONT);
    await_line(&mut importing, "Postgres was started");
    assert!(!importing.wait().unwrap().success());
}

/// Hazard H-I15.
#[test]
fn others_see_whether_an_import_of_files_runs_and_it_resumes_only_with_the_same_wal() {
    let source = Source::new("");
    let cluster = Cluster::start(&[]);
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
    let mut cancelled = spawn(&cluster, &import);
    await_line(&mut cancelled, "copying the files: 0 B");
    await_line(&mut cancelled, "still waiting");
    assert!(cluster.varve(SHOW).contains("an operation, which has copied"));
    let began = Instant::now();
    assert_eq!(api.get("/import?wait=true")["state"], "copying");
    assert!(began.elapsed() >= Duration::from_millis(500));

    let paused = pause_worker_after_first_request(&cluster, &pageserver);
    send_signal(&pageserver, SIGSTOP);
    send_signal(&paused, SIGCONT);
    send_signal(&cancelled.id().to_string(), SIGTERM);
    await_line(&mut cancelled, "The same command resumes it");
    cancelled.wait().unwrap();
    send_signal(&pageserver, SIGCONT);
    assert!(cluster.refused(WATCH).1.contains("no operation fills it"));
    assert!(cluster.json(&["status"])["problem_details"].to_string().contains("import-stopped"));
    assert!(refusal_of_other_wal().contains("or their times, have changed"));

    // This one stores all files, and dies before the catalog knows.
    send_signal(&pageserver, SIGSTOP);
    let mut killed = spawn(&cluster, &import);
    await_line(&mut killed, "copying the files: 0 B");
    send_signal(&control_plane, SIGSTOP);
    send_signal(&pageserver, SIGCONT);
    eventually("a manifest says that the backup is whole", || {
        let all = cluster.files_with("objects", "backup_start_lsn");
        let lacks_checksum = |text: String| !text.contains("files_checksum");
        all.iter().any(|path| fs::read_to_string(path).is_ok_and(lacks_checksum))
    });
    send_signal(&worker(&cluster), SIGKILL);
    fs::rename(source.path(&segment), source.path("aside")).unwrap();
    send_signal(&control_plane, SIGKILL);
    await_line(&mut killed, "the WAL files have changed");
    assert!(!killed.wait().unwrap().success());
    fs::rename(source.path("aside"), source.path(&segment)).unwrap();

    let mut last = spawn(&cluster, &import);
    await_line(&mut last, "resuming");
    assert!(last.wait().unwrap().success());
    assert_eq!(cluster.varve(&["psql", "prod:main", "--", "-d", "app", "-XAtc", ROWS]), "1,2");
}

/// Hazard H-I19.
#[test]
fn kill_cancels_a_dump_and_the_loss_of_its_terminal_does_not() {
    const DUMPS: &str = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    let source = Source::new("max_prepared_transactions = 1");
    let cluster = Cluster::start(&[]);
    source.sql("BEGIN; LOCK t; PREPARE TRANSACTION 'obstacle'");
    let import = ["import", &source.admin(), "--project", "prod", "--dump"];

    for signal in [SIGTERM, SIGHUP] {
        let killed = spawn(&cluster, &import);
        source.await_answer(DUMPS, "1");
        assert!(cluster.varve(SHOW).contains("which restores a dump"));
        send_signal(&killed.id().to_string(), signal);
        let said = String::from_utf8(killed.wait_with_output().unwrap().stderr).unwrap();
        assert_eq!(said.contains("begins the import again"), signal == SIGTERM, "{said}");
        source.await_answer(DUMPS, if signal == SIGTERM { "0" } else { "1" });
        let problems = cluster.json(&["status"])["problem_details"].to_string();
        assert_eq!(problems.contains("import-stopped"), signal == SIGTERM, "{problems}");
    }

    assert!(cluster.refused(&import[..4]).1.contains("has an unfinished import"));
    let mut last = spawn(&cluster, &import);
    await_line(&mut last, "copying the roles");
    source.sql("ROLLBACK PREPARED 'obstacle'");
    assert_eq!(cluster.json(WATCH)["state"], "done");
    assert!(last.wait().unwrap().success());
    let all = cluster.json(&["operation", "list"]);
    assert!(all[0]["state"] == "cancelled" && all[1]["state"] == "done" && all[2].is_null());
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

/// Hazard H-I19.
#[test]
fn a_dump_begins_again_after_the_loss_of_its_lock_or_its_worker() {
    let source = Source::new("max_prepared_transactions = 1");
    let cluster = Cluster::start(&[]);
    source.sql(
        "CREATE FUNCTION await_release() RETURNS int LANGUAGE plpgsql AS $$BEGIN
             WHILE EXISTS (SELECT FROM pg_shdescription WHERE description = 'brake') LOOP
                 PERFORM pg_sleep(0.2);
             END LOOP;
             RETURN 0;
         END$$;
         CREATE FUNCTION slow(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS
             $$BEGIN RETURN public.await_release(); END$$;
         CREATE INDEX slowly ON t (slow(a));
         DO $$BEGIN EXECUTE format('COMMENT ON INDEX slowly IS %L', repeat('x', 2000000)); END$$",
    );
    // With one job, it is restored in the project's own Postgres.
    let import = ["import", &source.admin(), "--project", "prod", "--dump", "--jobs=1"];
    let sql =
        |sql: &str| cluster.varve(&["psql", "prod:main", "--", "-d", "postgres", "-XAtc", sql]);
    let sessions = |with: &str| sql(&format!("SELECT count(*) FROM pg_stat_activity WHERE {with}"));

    // pg_dumpall reads that table.
    source.sql("BEGIN; LOCK pg_shdescription; PREPARE TRANSACTION 'obstacle'");
    let mut command = spawn(&cluster, &import);
    source.await_answer("SELECT count(*) FROM pg_locks WHERE NOT granted", "1");
    cluster.varve(&["endpoint", "restart", "--project", "prod"]);
    sql("COMMENT ON DATABASE postgres IS 'brake'");
    source.sql("ROLLBACK PREPARED 'obstacle'");
    await_line(&mut command, "has lost its lock");

    eventually("it builds the index", || sessions("wait_event = 'PgSleep'") == "1");
    // The source is free by then, although the index's comment does not fit into a pipe.
    source.await_answer("SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass", "0");
    source.sql("COMMENT ON INDEX slowly IS NULL");
    let orphan = sql("SELECT pid FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX%'");

    // Its session outlives it, and is in the way of the next DROP DATABASE.
    send_signal(&worker(&cluster), SIGKILL);
    eventually("it builds the index", || {
        sessions(&format!("wait_event = 'PgSleep' AND pid <> {orphan}")) == "1"
    });
    sql("COMMENT ON DATABASE postgres IS NULL");
    assert!(command.wait().unwrap().success());
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

#[test]
fn the_files_of_a_restored_dump_outlast_the_pageserver_and_not_their_worker() {
    let source = Source::new("log_statement = all");
    source.sql(
        "CREATE MATERIALIZED VIEW process AS SELECT pg_read_file('/proc/self/status') AS status",
    );
    let dumps =
        || fs::read_to_string(source.path("log")).unwrap().matches("COPY public.t ").count();
    let cluster = Cluster::start(&[]);
    let restores = cluster.dir.join("dump-restores");
    let pageserver = cluster.process("pageserver")["pid"].to_string();
    let mut command = spawn(&cluster, &["import", &source.admin(), "--project", "prod", "--dump"]);
    await_line(&mut command, "copying the roles");
    send_signal(&pageserver, SIGSTOP);
    await_line(&mut command, "importing the restored files");
    await_line(&mut command, "still waiting");
    let first = pause_worker_after_first_request(&cluster, &pageserver);
    let abandoned = cluster.files_with("objects", "files_checksum");

    send_signal(&first, SIGKILL);
    eventually("the first attempt is deleted", || {
        let log = fs::read_to_string(cluster.dir.join("safekeeper-1/log")).unwrap();
        let mut deleted = log.lines().filter_map(|line| line.split_once("deleted timeline="));
        deleted.any(|(_, id)| abandoned[0].contains(id))
    });
    cluster.kill("pageserver");
    await_line(&mut command, "trying again");
    cluster.varve(&["up"]);
    assert!(command.wait().unwrap().success());
    assert_eq!(dumps(), 2);
    assert_eq!(fs::read_dir(restores).unwrap().count(), 0);

    let on_replica = ["psql", "prod:main", "--replica", "--", "-XAtc", ROWS];
    assert_eq!(cluster.varve(&on_replica), "1");
    // The source's code has run as the project's own user, and could not connect out.
    let isolation = r"SELECT substring(status FROM 'Uid:\s+(\d+)')::bigint >= x'70000000'::int,
        status ~ 'Seccomp:\s+2' FROM process";
    assert_eq!(cluster.sql("prod:main", isolation), "t|t");
    let inserted = "SELECT n_tup_ins FROM pg_stat_user_tables WHERE relname = 't'";
    assert_eq!(cluster.sql("prod:main", inserted), "1", "autovacuum goes by this");
}

#[test]
fn a_dump_goes_on_in_its_project_when_the_local_disk_fills_up() {
    let source = Source::new("max_prepared_transactions = 1");
    let disk = Disk::new(8 << 30).unwrap();
    let cluster = Cluster::start(&[]);
    std::os::unix::fs::symlink(&disk.path, cluster.dir.join("dump-restores")).unwrap();
    fs::remove_dir(disk.path.join("lost+found")).unwrap();
    source.sql("BEGIN; LOCK t; PREPARE TRANSACTION 'obstacle'");
    let mut command = spawn(&cluster, &["import", &source.admin(), "--project", "prod", "--dump"]);
    source.await_answer("SELECT count(*) FROM pg_locks WHERE NOT granted", "1");

    let restore = fs::read_dir(&disk.path).unwrap().next().unwrap().unwrap().path();
    let mut filling = Command::new("fallocate");
    assert!(filling.args(["--length=7G"]).arg(restore.join("filler")).status().unwrap().success());
    let pid = fs::read_to_string(restore.join("local/postgres.pid")).unwrap();
    let process = Path::new("/proc").join(pid.split(' ').next().unwrap());
    eventually("its Postgres has ended", || !process.exists());
    source.sql("ROLLBACK PREPARED 'obstacle'");
    await_line(&mut command, "because this host's disk has become too full");
    assert!(command.wait().unwrap().success() && !restore.exists());
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
}

#[test]
fn an_import_of_files_ends_if_its_project_is_deleted_before_its_election() {
    let source = Source::new("");
    let cluster = Cluster::start(&[]);
    source.stop("fast");
    let pageserver = cluster.process("pageserver")["pid"].to_string();
    send_signal(&pageserver, SIGSTOP);
    let mut command = spawn(&cluster, &["import", &source.path("data"), "--project", "prod"]);
    await_line(&mut command, "copying the files: 0 B");
    await_line(&mut command, "still waiting");
    let paused = pause_worker_after_first_request(&cluster, &pageserver);

    // The catalog then names the timeline until that one is back.
    cluster.varve(&["down", "safekeeper-3"]);
    cluster.varve(&["project", "delete", "prod", "--now"]);
    send_signal(&paused, SIGCONT);
    eventually("it has ended", || command.try_wait().unwrap().is_some());
    await_line(&mut command, "was deleted meanwhile");
    assert!(!command.wait().unwrap().success());
}
