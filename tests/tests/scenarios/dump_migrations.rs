//! The source's schema changes while it is dumped (hazard H-I19).

use harness::Cluster;
use harness::source::Source;

/// For `CALL`: `await_checks` returns once Varve has checked that many starts of `pg_dump` since
/// the log had the size `seen`. The first one is the trial's.
const PROCEDURES: &str = "
    CREATE PROCEDURE await_checks(log text, seen bigint, n int) LANGUAGE plpgsql AS $$BEGIN
        WHILE regexp_count(pg_read_file(log, seen, 99999999), 'pg_locks[ ]l JOIN') < n LOOP
            PERFORM pg_sleep(0.01);
        END LOOP;
    END$$;
    CREATE PROCEDURE await_waiter() LANGUAGE plpgsql AS $$BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP
            PERFORM pg_sleep(0.01);
        END LOOP;
    END$$";
const TABLES: &str = "
    CREATE TABLE log (a int) PARTITION BY LIST (a); CREATE TABLE later (a int);
    CREATE TYPE mood AS ENUM ('good', 'bad'); CREATE TABLE moods AS SELECT 'good'::mood;
    CREATE SCHEMA live; CREATE TABLE live.prices AS SELECT 1;
    CREATE TABLE queue (a int); ALTER EXTENSION plpgsql ADD TABLE queue;
    SELECT lo_from_bytea(1, 'x'); GRANT SELECT ON LARGE OBJECT 1 TO mover;
    GRANT pg_read_all_data TO mover; ALTER ROLE mover SET idle_session_timeout = '1s'";

struct Setup {
    source: Source,
    cluster: Cluster,
}

impl Setup {
    fn new() -> Setup {
        Setup::with("")
    }

    fn with(settings: &str) -> Setup {
        let source = Source::new(&format!("log_statement = all\n{settings}"));
        source.sql(&format!("{PROCEDURES}; {TABLES}"));
        Setup { source, cluster: Cluster::start(&[]) }
    }

    /// A script that runs `sql` after the next trial. There `{checked}` waits for the next check.
    fn after_trial(&self, sql: &str) -> String {
        let log = self.source.path("log");
        let seen = std::fs::metadata(&log).expect("a log").len();
        let checks = |count: u8| format!("CALL await_checks('{log}', {seen}, {count})");
        let sql = sql.replace("{checked}", &checks(2));
        format!("SET statement_timeout = '2min'; {}; {sql}", checks(1))
    }

    /// Imports `project` without the rows of `log`, and runs the `migration` after the trial.
    /// Returns whether the import is done, and its messages.
    fn import(&self, project: &str, option: &str, migration: &str) -> (bool, String) {
        let Setup { source, cluster } = self;
        let migration = self.after_trial(migration);
        let url = source.url();
        let import = ["import", &url, "--project", project, "--dump", option];
        let output = std::thread::scope(|scope| {
            scope.spawn(|| source.sql(&migration));
            cluster.output(&[&import[..], &["--exclude-table-data=log"]].concat())
        });
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into())
    }

    /// The same for an import that must say these `words`, and end with the source's rows.
    fn expect(&self, project: &str, option: &str, migration: &str, words: &str) {
        let (is_done, said) = self.import(project, option, migration);
        assert!(is_done && said.contains(words), "{project}: {said}");
        let rows = "SELECT t.a, moods.*, prices.* FROM t, moods, live.prices";
        let copied = self.cluster.sql(&format!("{project}:main"), &format!("{rows}; TABLE log"));
        assert_eq!(copied, self.source.sql(rows), "{project}");
    }
}

#[test]
fn a_migration_during_a_dump_costs_no_row_and_no_value() {
    let setup = Setup::new();
    // The pause outlasts the role's idle_session_timeout.
    let rewrite = "LOCK t; CALL await_waiter(); SELECT pg_sleep(1.5);
        TRUNCATE t; INSERT INTO t VALUES (7)";
    setup.expect("rewritten", "--jobs=2", rewrite, "has changed public.t just as");

    let alter = "LOCK t; CALL await_waiter();
        ALTER TABLE t RENAME a TO b; ALTER TABLE t ADD a int; UPDATE t SET a = b";
    setup.expect("altered", "--jobs=1", alter, "has changed public.t just as");

    // Varve reads the enums after it has listed the partitions, and before it starts the dump.
    let add = "LOCK pg_enum; CALL await_waiter();
        CREATE TABLE log_1 PARTITION OF log DEFAULT; INSERT INTO log VALUES (1)";
    setup.expect("partition", "--jobs=1", add, "has changed public.log_1 just as");

    // Large objects are read with the rows.
    let swap = "LOCK pg_largeobject; {checked}; CALL await_waiter();
        ALTER TYPE mood RENAME VALUE 'good' TO 'x'; ALTER TYPE mood RENAME VALUE 'bad' TO 'good';
        ALTER TYPE mood RENAME VALUE 'x' TO 'bad'";
    setup.expect("swapped", "--jobs=2", swap, "has changed public.mood during");

    let replace = "LOCK pg_largeobject; {checked}; CALL await_waiter();
        CREATE SCHEMA staging; CREATE TABLE staging.prices AS SELECT 2;
        ALTER SCHEMA live RENAME TO former; ALTER SCHEMA staging RENAME TO live";
    setup.expect("replaced", "--jobs=1", replace, "has changed the schema live during");

    let swap = "ALTER SCHEMA live RENAME TO aside; ALTER SCHEMA former RENAME TO live;
        ALTER SCHEMA aside RENAME TO former";
    let undo = format!("LOCK pg_largeobject; {{checked}}; CALL await_waiter(); {swap}; {swap}");
    setup.expect("undone", "--jobs=2", &undo, "the schema former has had a GRANT");

    // Nothing is left of the other schema when the dump ends.
    let briefly = "LOCK pg_largeobject; {checked}; CALL await_waiter();
        ALTER SCHEMA live RENAME TO aside; CREATE SCHEMA live; DROP SCHEMA live;
        ALTER SCHEMA aside RENAME TO live";
    setup.expect("briefly", "--jobs=2", briefly, "the schema live has had a GRANT");
    let grant = "LOCK pg_largeobject; {checked}; CALL await_waiter();
        GRANT USAGE ON SCHEMA live TO mover";
    let (is_done, said) = setup.import("ignored", "--ignore-grants", grant);
    assert!(is_done && !said.contains("swapped"), "{said}");
}

#[test]
fn sequences_are_watched_and_a_migration_that_waits_repeats_nothing() {
    let setup = Setup::new();
    setup.source.sql("CREATE SEQUENCE a; CREATE SEQUENCE b; CREATE TABLE stage (id serial)");
    // Renaming the first sequence locks it, and the dump reads the second after it.
    let wait = "ALTER SEQUENCE a RENAME TO c; ALTER SEQUENCE c RENAME TO a; CALL await_waiter()";
    let replace = format!("{wait}; ALTER SEQUENCE b RENAME TO c; CREATE SEQUENCE b");
    setup.expect("replaced", "--jobs=1", &replace, "has changed public.b during");
    setup.source.sql("DROP SEQUENCE c");
    setup.expect("undone", "--jobs=1", wait, "public.a has had a GRANT");

    // The dump runs until the migration has locked what the last check reads.
    let hold = "LOCK pg_largeobject; DO $$BEGIN
            WHILE NOT EXISTS (SELECT FROM pg_locks WHERE relation = 'pg_extension'::regclass
                              AND mode = 'AccessExclusiveLock') LOOP
                PERFORM pg_sleep(0.01);
            END LOOP;
        END$$";
    for (project, migration) in [
        ("dropped", "DROP TABLE stage; CREATE TABLE stage (id serial)"),
        ("restarted", "TRUNCATE stage RESTART IDENTITY"),
        ("renamed", "ALTER TABLE stage RENAME TO old; ALTER SEQUENCE stage_id_seq RENAME TO n"),
    ] {
        let migration = format!("{{checked}}; CALL await_waiter(); LOCK pg_extension; {migration}");
        let hold = setup.after_trial(hold);
        let (is_done, said) = std::thread::scope(|scope| {
            scope.spawn(|| setup.source.sql(&hold));
            setup.import(project, "--jobs=1", &migration)
        });
        assert!(is_done && !said.contains("repeated"), "{project}: {said}");
    }
}

#[test]
fn an_object_is_not_left_out_for_a_migration_during_the_trial() {
    let Setup { source, cluster } = Setup::new();
    source.sql(
        "CREATE FUNCTION is_open() RETURNS bool RETURN true;
         CREATE POLICY hide ON t AS RESTRICTIVE USING (is_open())",
    );
    // The trial lists the function as of its snapshot, and prints the policy with the new name.
    let rename = "SET statement_timeout = '2min'; LOCK later; CALL await_waiter();
        ALTER FUNCTION is_open RENAME TO is_shown";
    std::thread::scope(|scope| {
        scope.spawn(|| source.sql(rename));
        source
            .await_answer("SELECT count(*) FROM pg_locks WHERE relation = 'later'::regclass", "1");
        cluster.varve(&["import", &source.url(), "--project=p", "--dump", "--skip-unsupported"]);
    });
    assert_eq!(cluster.sql("p:main", "SELECT polname FROM pg_policy"), "hide");
}

#[test]
fn a_dump_watches_the_tables_of_a_real_pg_cron() {
    let setup = Setup::with("shared_preload_libraries = pg_cron\ncron.database_name = app");
    setup.source.sql("CREATE EXTENSION pg_cron; ALTER ROLE mover BYPASSRLS");
    // The dump reads the jobs before their runs.
    let wait = "LOCK cron.job; CALL await_waiter(); SET search_path = cron";
    let rename = "ALTER TABLE job_run_details RENAME TO aside";
    let words = "has changed cron.job_run_details during";

    let undo = format!("{wait}; {rename}; ALTER TABLE aside RENAME TO job_run_details");
    setup.expect("undone", "--jobs=1", &undo, words);
    let alter = format!("{wait}; ALTER TABLE job_run_details DROP status, ADD status text");
    setup.expect("altered", "--jobs=1", &alter, words);

    // The next attempt fails, since the extension makes a table of that name here.
    let replace = format!("{wait}; {rename}; CREATE TABLE job_run_details (LIKE aside)");
    let (is_done, said) = setup.import("replaced", "--jobs=1", &replace);
    assert!(!is_done && said.contains(words), "{said}");
}

#[test]
fn a_dump_copes_with_a_deadlock_a_renamed_choice_and_a_single_connection() {
    let setup = Setup::new();
    let deadlock = "SET deadlock_timeout = '1min'; LOCK later; CALL await_waiter(); LOCK t";
    setup.expect("deadlock", "--jobs=2", deadlock, "deadlock detected");

    // The dump reads no row of an extension's table, nor of this schema.
    let reports = "CREATE SCHEMA reports CREATE TABLE log (a int) CREATE VIEW v AS SELECT 1";
    setup.source.sql(reports);
    let truncate = &format!(
        "LOCK pg_largeobject; {{checked}}; CALL await_waiter(); TRUNCATE queue;
         ALTER SCHEMA reports RENAME TO former; {reports}"
    );
    let (is_done, said) = setup.import("extension", "--jobs=1", truncate);
    assert!(is_done && !said.contains("has changed"), "{said}");
    setup.source.sql("DROP SCHEMA reports, former CASCADE");

    let (is_done, said) = setup.import("renamed", "--jobs=2", "ALTER TABLE log RENAME TO former");
    assert!(!is_done && said.contains("no longer has the table 'log'"), "{said}");

    // Nothing checks the trial of this role, so the migration waits for the trial's locks.
    let Setup { source, cluster } = &setup;
    source.sql("ALTER TABLE former RENAME TO log; ALTER ROLE mover CONNECTION LIMIT 1");
    let log = source.path("log");
    let seen = std::fs::metadata(&log).unwrap().len();
    let rewrite = format!(
        "SET statement_timeout = '2min'; DO $$BEGIN
             WHILE pg_read_file('{log}', {seen}, 99999999) !~ 'LOCK[ ]TABLE public' LOOP
                 PERFORM pg_sleep(0.01);
             END LOOP;
         END$$; LOCK t; CALL await_waiter(); TRUNCATE t; INSERT INTO t VALUES (8)"
    );
    let output = std::thread::scope(|scope| {
        scope.spawn(|| source.sql(&rewrite));
        cluster.output(&["import", &source.url(), "--project=one", "--dump", "--jobs=1"])
    });
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("CONNECTION LIMIT to 2"), "{said}");
    assert_eq!(cluster.sql("one:main", "TABLE t"), "8");
}
