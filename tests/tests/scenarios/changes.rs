//! Commits, the rows that they have changed, their undo, and the search for one.

use harness::source::Source;
use harness::{Cluster, Hosts, in_own_network, postgres_tool};
use serde_json::{Value, json};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

/// What a command prints with `--json` under `key`.
fn events(cluster: &Cluster, command: &str, key: &str) -> Vec<Value> {
    let text = cluster.varve(&words(&format!("{command} --json")));
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    lines.filter_map(|line| line.get(key).cloned()).collect()
}

/// Runs statements, and returns the name of their last commit.
fn commit_on(cluster: &Cluster, branch: &str, sql: &str) -> String {
    let since = cluster.varve(&["lsn", branch]);
    cluster.sql(branch, sql);
    let all = events(cluster, &format!("commits --branch {branch} --since {since}"), "commit");
    all.last().and_then(|last| last["commit"].as_str()).expect("a commit").into()
}

fn commit(cluster: &Cluster, sql: &str) -> String {
    commit_on(cluster, "main", sql)
}

fn undo(cluster: &Cluster, commit: &str) -> String {
    cluster.varve(&words(&format!("undo --apply --branch main {commit}")))
}

#[track_caller]
fn is_refused(cluster: &Cluster, command: &str, reason: &str) {
    let (_, message) = cluster.refused(&words(command));
    assert!(message.contains(reason), "{message}");
}

#[track_caller]
fn is_not_undone(cluster: &Cluster, commit: &str, reason: &str) {
    is_refused(cluster, &format!("undo --apply --branch main {commit}"), reason);
}

/// Runs `undo` while a transaction is open that has run the `first` statements. Once the undo
/// waits, that runs the `last` ones, and commits.
fn beside_writer(cluster: &Cluster, [first, last]: [&str; 2], undo: impl FnOnce()) {
    let wait = "DO $$BEGIN FOR i IN 1..600 LOOP
            EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE NOT granted); PERFORM pg_sleep(0.1);
        END LOOP; END$$";
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.sql("main", &format!("{first}; {wait}; {last}")));
        let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        harness::eventually("the writer has written", || cluster.sql("main", sleepers) == "1");
        undo();
    });
}

fn rows(cluster: &Cluster, table: &str) -> String {
    cluster.sql("main", &format!("SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM {table} t"))
}

/// The lines of a diff, after they were compared with those of `--full`.
fn diff(cluster: &Cluster, sides: &str) -> Vec<String> {
    let [fast, full] = ["", " --full"]
        .map(|option| cluster.varve(&words(&format!("branch diff --rows {sides}{option}"))));
    assert_eq!(fast, full);
    let lines = fast.lines().filter(|line| !line.is_empty());
    lines.map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect()
}

/// Hazards H-R1, H-R6, H-R7, H-R15 and H-R16.
#[test]
fn a_diff_has_the_rows_of_what_has_committed_and_of_what_has_changed_its_meaning() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["config", "set", "max_prepared_transactions", "2"]);
    cluster.varve(&["endpoint", "restart"]);
    cluster.sql(
        "main",
        "CREATE TABLE big (id int PRIMARY KEY, v text);
         INSERT INTO big SELECT n, 'a' FROM generate_series(1, 100000) n;
         CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE moods AS SELECT ARRAY[mood 'sad'] AS m;
         CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE one PARTITION OF parts FOR VALUES IN (1); INSERT INTO parts VALUES (1);
         CREATE TABLE locked (); CREATE UNLOGGED TABLE loose ()",
    );
    cluster.sql(
        "main",
        "BEGIN; LOCK locked; SAVEPOINT s; UPDATE big SET v = 'early' WHERE id = 5; SAVEPOINT t;
         DELETE FROM big WHERE id = 60000; ROLLBACK TO t; PREPARE TRANSACTION 'p'",
    );
    cluster.sql("main", "SELECT pg_switch_wal(); CHECKPOINT; SELECT pg_switch_wal()");
    cluster.varve(&["branch", "create", "old"]);
    let prepared = commit(&cluster, "COMMIT PREPARED 'p'");
    assert!(cluster.varve(&["show", &prepared]).contains("a → early"));
    let said = cluster.output(&words("branch diff --rows old main")).stderr;
    let said = String::from_utf8_lossy(&said);
    // On a slow machine, there are also lines of progress.
    let notes = Vec::from_iter(
        said.lines().filter(|line| line.contains("left out") || line.contains("whole")),
    );
    assert_eq!(notes, ["varve: left out: the unlogged table public.loose"]);

    cluster.sql(
        "main",
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'; ALTER TABLE parts DETACH PARTITION one;
         ALTER TABLE big ADD w int DEFAULT 7; UPDATE big SET w = 8 WHERE id = 9",
    );
    let expected = "public.big|(the column w is new, and counts as '7' before)|id v w|\
        ~ 5 a → early 7|~ 9 a 7 → 8|public.moods|m|- {sad}|+ {glad}|\
        public.one|(the table is new)|id|+ 1|public.parts|id|- 1";
    assert_eq!(diff(&cluster, "old main").join("|"), expected);

    // Siblings give the same numbers to their next tables.
    for name in ["cats", "dogs"] {
        cluster.varve(&["branch", "create", name]);
        cluster.sql(name, &format!("CREATE TABLE pets AS SELECT text '{name}' AS name"));
    }
    assert_eq!(diff(&cluster, "cats dogs"), ["public.pets", "name", "- cats", "+ dogs"]);
    let sql = cluster.varve(&words("branch diff --rows cats dogs --format sql"));
    assert_eq!(cluster.sql("cats", &format!("{sql} TABLE pets")), "dogs");

    commit(&cluster, "UPDATE moods SET m = m; UPDATE moods SET m = m");
    let replacing = commit(&cluster, "TRUNCATE moods");
    cluster.sql("main", "DROP TABLE moods");
    let listed = cluster.varve(&words("commits --table moods"));
    let listed =
        Vec::from_iter(listed.lines().skip(1).filter_map(|line| line.split("moods: ").nth(1)));
    let writes = Vec::from_iter(listed.iter().filter_map(|rest| rest.split(';').next()));
    assert_eq!(writes, ["1 insert", "2 updates", "replaced", "dropped"]);
    let updated = commit(&cluster, "UPDATE big SET w = 9 WHERE id = 9");
    let listed = events(&cluster, "commits --table big", "commit");
    assert!(listed.len() == 4 && listed[3]["commit"] == updated, "{listed:?}");
    cluster.sql("main", "ALTER TABLE big RENAME TO aside; CREATE TABLE big (id int)");
    cluster.sql("main", "INSERT INTO big VALUES (1), (2), (3)");
    cluster.sql("main", "DROP TABLE big; CREATE TABLE stage (id int)");
    cluster.sql("main", "ALTER TABLE stage RENAME TO big");
    cluster.sql("main", "INSERT INTO big VALUES (1), (2), (3), (4)");
    cluster.sql("main", "ALTER TABLE big RENAME TO stage; ALTER TABLE aside RENAME TO big");
    let listed = cluster.varve(&words("commits --table big"));
    assert!(listed.contains("big: 3 inserts") && listed.contains("stage: 4 inserts"), "{listed}");
    assert_eq!(cluster.sql_at("main", &format!("before {replacing}"), "TABLE moods"), "{glad}");
    for (command, reason) in [
        ("commits --table mods", "no table 'mods'"),
        ("commits --since 10", "lacks a unit"),
        ("show 1-01000033", "no commit 1-01000033"),
        (&format!("show {replacing} --branch old"), "has no commit"),
        ("branch diff --rows old main --table one --database nope", "no database 'nope'"),
    ] {
        is_refused(&cluster, command, reason);
    }
    assert!(
        !cluster.json(&["status"])["processes"].to_string().contains("past-"),
        "no view is left"
    );
}

/// Hazard H-R14.
#[test]
fn few_rows_of_a_large_table_cost_few_pages() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE t (id int, v text) WITH (fillfactor = 10);
         INSERT INTO t SELECT n, repeat('x', 800) FROM generate_series(1, 4000) n",
    );
    let update = commit(&cluster, "UPDATE t SET v = 'changed' WHERE id % 1000 = 0");
    // This stores the branch's working set, which has the whole table.
    cluster.varve(&["endpoint", "stop"]);
    let pages = || harness::metric(&cluster.metrics("pageserver"), "varve_pageserver_pages_total");
    let before = pages();
    assert_eq!(cluster.varve(&["show", &update]).matches("changed").count(), 4);
    assert!(pages() - before < 3000, "{} pages", pages() - before);
}

/// Hazards H-R2, H-R3 and H-R9.
#[test]
fn an_undo_keeps_all_later_work_or_changes_nothing() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE buyers (id int PRIMARY KEY, locked bool, name text);
         CREATE TABLE orders (buyer int REFERENCES buyers ON DELETE CASCADE);
         CREATE TABLE audit (what text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO public.audit VALUES (tg_op); RETURN NULL; END';
         INSERT INTO buyers VALUES (1, false, 'a'), (2, false, 'b');
         INSERT INTO orders VALUES (1), (1);
         CREATE TRIGGER note AFTER INSERT OR DELETE ON orders FOR EACH ROW EXECUTE FUNCTION note();
         ALTER TABLE orders ENABLE ALWAYS TRIGGER note",
    );
    let cascade = commit(&cluster, "DELETE FROM buyers WHERE id = 1");
    let applied = events(&cluster, &format!("undo --apply --branch main {cascade}"), "applied");
    let listed = events(&cluster, "commits --table buyers", "commit");
    assert_eq!(applied[0]["commit"], listed[listed.len() - 1]["commit"]);
    assert_eq!(["orders", "audit"].map(|table| rows(&cluster, table)), ["(1) (1)", ""]);
    assert_eq!(cluster.sql("main", "SELECT tgenabled FROM pg_trigger WHERE tgname = 'note'"), "A");
    is_not_undone(&cluster, &cascade, "exists 2 times, and not 0");

    // A cascade must not run a second time in the SQL of a diff.
    cluster.varve(&["branch", "create", "moved"]);
    cluster.varve(&["branch", "create", "target"]);
    cluster.sql("moved", "SET session_replication_role = replica; DELETE FROM buyers WHERE id = 1");
    cluster.sql("target", &cluster.varve(&words("branch diff --rows main moved --format sql")));
    assert!(diff(&cluster, "target moved").is_empty());
    let of_one = cluster.varve(&words("branch diff --rows main moved --format sql --table buyers"));
    assert!(of_one.contains("DELETE") && !of_one.contains("replica"), "{of_one}");

    let arrival = commit(&cluster, "INSERT INTO buyers VALUES (3, false, 'c')");
    cluster.sql("main", "INSERT INTO orders VALUES (3)");
    is_not_undone(&cluster, &arrival, "further rows in public.audit, public.orders.");

    let lock = commit(&cluster, "UPDATE buyers SET locked = true");
    let again = "BEGIN; SAVEPOINT s; UPDATE buyers SET locked = true WHERE id = 1; COMMIT";
    let again = commit(&cluster, again);
    is_not_undone(&cluster, &lock, "public.buyers (1) was written");
    is_not_undone(&cluster, &lock, &format!("the newest first: {again}"));
    cluster.sql(
        "main",
        "UPDATE buyers SET name = 'x' WHERE id = 2; UPDATE buyers SET locked = NULL WHERE id = 3",
    );
    let script = cluster.varve(&["undo", &lock, "--merge"]);
    cluster.varve(&["branch", "create", "child"]);
    assert!(cluster.refused(&["psql", "child", "-c", &script]).1.contains("another branch"));
    assert_eq!(cluster.refused(&["undo", &lock, "--apply"]).0, 2);
    let merged = commit(&cluster, &script);
    is_not_undone(&cluster, &format!("{lock} --merge"), "may have run already");
    assert_eq!(rows(&cluster, "buyers"), "(1,f,a) (2,f,x) (3,,c)");
    undo(&cluster, &merged);
    assert_eq!(rows(&cluster, "buyers"), "(1,t,a) (2,t,x) (3,,c)");

    // A writer that is still at work is later work too.
    let rename = commit(&cluster, "UPDATE buyers SET name = 'y' WHERE id = 2");
    let writer = "DELETE FROM buyers WHERE id = 2; INSERT INTO buyers VALUES (2, true, 'y')";
    beside_writer(&cluster, [writer, ""], || is_not_undone(&cluster, &rename, "(2) was written"));
}

/// Hazards H-R8, H-R10, H-R11 and H-R12.
#[test]
fn an_undo_brings_back_each_value_and_refuses_what_is_not_rows() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        r#"CREATE TABLE "o'd $undo$" (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
             twice int GENERATED ALWAYS AS (id * 2) STORED, place int UNIQUE, f float8, d date,
             i interval, a int[], j json, b bytea, t text, serial int GENERATED ALWAYS AS IDENTITY);
         CREATE VIEW odd AS TABLE "o'd $undo$";
         INSERT INTO odd (place, f, d, i, a, j, b, t) SELECT n, 0.1::float8 + 0.2, '2020-02-03',
             '-1 day +1 hour', '[3:3]={1}', 'null', '\x00', E'\\N\t$undo$''ü\x1b'
             FROM generate_series(1, 2) n;
         ALTER DATABASE postgres SET extra_float_digits = -3;
         ALTER DATABASE postgres SET DateStyle = 'SQL, DMY';
         ALTER DATABASE postgres SET IntervalStyle = sql_standard;
         CREATE TABLE prices (id int PRIMARY KEY, price int); INSERT INTO prices VALUES (1, 5)"#,
    );
    let all = || cluster.sql("main", "SET extra_float_digits = 3; SELECT odd FROM odd ORDER BY id");
    let before = all();
    for sql in [
        "UPDATE odd SET f = 0, d = NULL, i = '0', a = '{}', j = NULL, b = '', t = ''",
        "UPDATE odd SET place = place + 2; UPDATE odd SET place = 5 - place",
        r#"UPDATE "o'd $undo$" SET serial = DEFAULT"#,
        r#"TRUNCATE "o'd $undo$" RESTART IDENTITY"#,
    ] {
        undo(&cluster, &commit(&cluster, sql));
        assert_eq!(all(), before, "{sql}");
    }
    cluster.sql("main", "INSERT INTO odd DEFAULT VALUES");

    let raise = commit(&cluster, "UPDATE prices SET price = 7");
    let rewrite = commit(&cluster, "ALTER TABLE prices ALTER price TYPE int USING price * 100");
    is_not_undone(&cluster, &raise, "--force");
    is_not_undone(&cluster, &rewrite, "changed the schema");
    let raise = commit(&cluster, "UPDATE prices SET price = 800");
    cluster.sql("main", "VACUUM FULL prices");
    undo(&cluster, &format!("{raise} --force"));
    cluster.sql("main", "CREATE TYPE side AS ENUM ('a', 'b'); CREATE TABLE s AS SELECT side 'a'");
    let turn = commit(&cluster, "UPDATE s SET side = 'b'");
    cluster.sql("main", "ALTER TYPE side RENAME VALUE 'a' TO 'c'");
    is_not_undone(&cluster, &turn, "the schema no longer fits");
    cluster.sql(
        "main",
        "ALTER TYPE side RENAME VALUE 'b' TO 'a'; ALTER TYPE side RENAME VALUE 'c' TO 'b'",
    );
    is_not_undone(&cluster, &turn, "--force");
    is_not_undone(&cluster, &commit(&cluster, "SELECT lo_from_bytea(0, 'x')"), "large objects");

    let (_, advice) = cluster.refused(&["undo", &commit(&cluster, "DROP TABLE prices")]);
    let commands = Vec::from_iter(advice.lines().skip(1)).join(" &&\n");
    let programs =
        [harness::varve_binary().with_file_name(""), harness::postgres_dir().join("bin")];
    let mut shell = std::process::Command::new("/bin/bash");
    shell.args(["-c", &commands]).env("VARVE_DIR", &cluster.dir);
    let output = shell.env("PATH", std::env::join_paths(programs).unwrap()).output().unwrap();
    assert!(output.status.success(), "{commands}: {output:?}");
    assert_eq!(rows(&cluster, "prices"), "(1,700)");
}

/// Hazards H-R3, H-R8 and H-R11.
#[test]
fn an_undo_works_with_the_functions_types_and_triggers_that_schemas_have() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE FUNCTION helper(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
         CREATE FUNCTION slug(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT $1';
         CREATE DOMAIN word AS text CHECK (slug(VALUE) <> '');
         CREATE TYPE size AS ENUM ('s', 'm'); CREATE DOMAIN fit AS size;
         CREATE TABLE shirts (id fit PRIMARY KEY, name word); INSERT INTO shirts VALUES ('s', 'A');
         CREATE INDEX ON shirts (slug(name)); CREATE STATISTICS ON slug(name) FROM shirts;
         CREATE OR REPLACE FUNCTION slug(text) RETURNS text IMMUTABLE LANGUAGE sql
             AS 'SELECT helper($1)';
         CREATE TABLE sales (shirt fit, buyer int); CREATE TABLE audit (what text);
         CREATE TABLE seats (id int) PARTITION BY LIST (id);
         CREATE TABLE rest PARTITION OF seats DEFAULT; INSERT INTO seats VALUES (1), (2), (3);
         CREATE TABLE box PARTITION OF seats FOR VALUES IN (9);
         CREATE TABLE buyers (id int PRIMARY KEY);
         ALTER TABLE sales ADD FOREIGN KEY (buyer) REFERENCES buyers ON DELETE CASCADE;
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN INSERT INTO audit VALUES (tg_op); RETURN NULL; END';
         CREATE TRIGGER note AFTER DELETE ON sales EXECUTE FUNCTION note();
         CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql
             AS 'BEGIN PERFORM helper(tg_tag); END';
         CREATE EVENT TRIGGER watch ON ddl_command_end EXECUTE FUNCTION watch()",
    );
    let mixed = "UPDATE shirts SET name = 'B'; INSERT INTO buyers VALUES (1);
        CREATE TEMP TABLE passing (v int) ON COMMIT DROP; TRUNCATE rest";
    undo(&cluster, &(commit(&cluster, mixed) + " --merge"));
    let all = ["shirts", "buyers", "audit", "seats"].map(|table| rows(&cluster, table));
    assert_eq!(all, ["(s,A)", "", "", "(1) (2) (3)"]);
    let index = commit(&cluster, "DELETE FROM shirts; CREATE INDEX ON audit (lower(what))");
    is_not_undone(&cluster, &index, "changed the schema");

    let shift = commit(&cluster, "UPDATE seats SET id = id + 1");
    cluster.sql("main", "DELETE FROM seats WHERE id = 3");
    is_not_undone(&cluster, &shift, "with the values of another");
    cluster.sql("main", "ALTER TABLE seats ADD guest text");
    is_not_undone(&cluster, &format!("{shift} --force"), "a new column");

    cluster.sql(
        "main",
        "CREATE TABLE guests (id int PRIMARY KEY DEFERRABLE, name text, paid int);
         INSERT INTO guests VALUES (1, 'a', 0), (2, 'b', 0);
         CREATE TABLE tags (name text, uses int) PARTITION BY LIST (slug(name));
         CREATE TABLE any_tag PARTITION OF tags DEFAULT; INSERT INTO tags VALUES ('a', 0)",
    );
    let shift = commit(&cluster, "UPDATE guests SET id = id + 1");
    cluster.sql("main", "UPDATE guests SET paid = 100 WHERE name = 'a'");
    is_not_undone(&cluster, &format!("{shift} --merge"), "which row is which");
    let swap = commit(&cluster, "UPDATE guests SET id = 5 - id");
    cluster.sql("main", "UPDATE guests SET paid = 200 WHERE name = 'a'");
    is_not_undone(&cluster, &format!("{swap} --merge"), "which row is which");
    let each_kind = commit(
        &cluster,
        "DELETE FROM guests WHERE id = 2; INSERT INTO guests VALUES (4, 'd', 0);
         UPDATE guests SET name = 'A' WHERE id = 3",
    );
    cluster.sql("main", "UPDATE guests SET paid = 300 WHERE id = 3");
    undo(&cluster, &format!("{each_kind} --merge"));
    assert_eq!(rows(&cluster, "guests"), "(2,b,0) (3,a,300)");
    undo(&cluster, &commit(&cluster, "UPDATE tags SET uses = 1; UPDATE tags SET uses = 2"));
    assert_eq!(rows(&cluster, "tags"), "(a,0)");

    cluster.sql("main", "CREATE UNLOGGED TABLE loose PARTITION OF seats FOR VALUES IN (8)");
    let leaving = commit(&cluster, "UPDATE seats SET id = 8 WHERE id = 2");
    is_not_undone(&cluster, &leaving, "the unlogged table public.loose");
}

/// Hazard H-R3.
#[test]
fn a_merge_follows_each_row_through_later_work() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE t (id int PRIMARY KEY, v text, note text UNIQUE);
         INSERT INTO t SELECT n, 'v' || n, n FROM unnest(ARRAY[1, 2, 3, 4, 7, 8]) n",
    );
    let mistake = commit(&cluster, "UPDATE t SET v = 'oops'; INSERT INTO t VALUES (5, 'oops', 5)");
    let merge = format!("{mistake} --merge");
    cluster.sql("main", "DELETE FROM t WHERE id = 1");
    cluster.sql("main", "VACUUM t");
    cluster.sql("main", "INSERT INTO t VALUES (1, 'oops', 'another')");
    cluster.sql("main", "UPDATE t SET note = 'later' WHERE id = 2");
    cluster.sql("main", "BEGIN; DELETE FROM t WHERE id = 2; ROLLBACK");
    let swap = "UPDATE t SET id = -id WHERE id IN (3, 4); UPDATE t SET id = 7 + id WHERE id < 0";
    let without_key = "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET id = 15 - id
        WHERE id IN (7, 8); ALTER TABLE t ADD PRIMARY KEY (id)";
    // The second has rows of its own, since those of the first stay in doubt.
    for (swap, key) in [(swap, 3), (without_key, 7)] {
        cluster.sql("main", swap);
        is_not_undone(&cluster, &merge, &format!("({key}) has another key now"));
        cluster.sql("main", swap);
    }
    let touch = commit(&cluster, "UPDATE t SET v = 'used' WHERE id = 5");
    is_not_undone(&cluster, &merge, &format!("the newest first: {touch}"));
    undo(&cluster, &touch);

    undo(&cluster, &merge);
    assert_eq!(
        rows(&cluster, "t"),
        "(1,oops,another) (2,v2,later) (3,v3,3) (4,v4,4) (7,v7,7) (8,v8,8)"
    );
    let rename = commit(&cluster, "UPDATE t SET note = 'x' WHERE id = 4");
    cluster.sql("main", "INSERT INTO t VALUES (6, '', 4)");
    is_not_undone(&cluster, &rename, "(note)=(4) already exists");
    cluster.sql("main", "UPDATE t SET v = 'w' WHERE id = 4");
    cluster.sql("main", "VACUUM FULL t");
    cluster.sql("main", "DELETE FROM t WHERE id = 6");
    is_not_undone(&cluster, &format!("{rename} --merge --force"), "add --trust-keys");
    undo(&cluster, &format!("{rename} --merge --force --trust-keys"));
    assert_eq!(cluster.sql("main", "SELECT t::text FROM t WHERE id = 4"), "(4,w,4)");

    cluster.sql(
        "main",
        "CREATE TABLE p (id int PRIMARY KEY, v int) PARTITION BY LIST (id);
         CREATE TABLE one PARTITION OF p FOR VALUES IN (1);
         CREATE TABLE rest PARTITION OF p DEFAULT; INSERT INTO p VALUES (1, 1), (2, 2)",
    );
    let merge = commit(&cluster, "UPDATE p SET v = 0") + " --merge";
    let moving = commit(&cluster, "UPDATE p SET id = 3 WHERE id = 1");
    is_not_undone(&cluster, &merge, &format!("the newest first: {moving}"));

    // The text of this key depends on search_path.
    cluster.sql(
        "main",
        "CREATE TABLE h (id regclass PRIMARY KEY, v int, note text); INSERT INTO h VALUES ('p', 1)",
    );
    let merge = commit(&cluster, "UPDATE h SET v = 0") + " --merge";
    cluster.sql("main", "UPDATE h SET note = 'later'");
    undo(&cluster, &merge);
    assert_eq!(rows(&cluster, "h"), "(p,1,later)");
}

/// Hazard H-R3.
#[test]
fn a_merge_writes_into_no_row_that_takes_a_key_at_the_last_moment() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&words("config set wal_writer_delay 10s"));
    cluster.sql(
        "main",
        "CREATE TABLE t (id int PRIMARY KEY, v int, note text);
         INSERT INTO t SELECT n, n, 'first' FROM generate_series(1, 3) n",
    );
    let merge = commit(&cluster, "UPDATE t SET v = 0") + " --merge";
    let script = cluster.varve(&words(&format!("undo {merge}")));

    // The second of these rows takes both the key and the place of the deleted one.
    let place = "SELECT ctid::text FROM t WHERE id = 1";
    let former = cluster.sql("main", place);
    cluster.sql("main", "DELETE FROM t WHERE id = 1");
    cluster.sql("main", "VACUUM t");
    cluster.sql("main", "COPY t FROM PROGRAM 'echo 7,0,copy; echo 1,0,copy' CSV");
    assert_eq!(cluster.sql("main", place), former);
    let (_, said) = cluster.refused(&["psql", "-c", &script]);
    assert!(said.contains("(1) was written after this script was made"), "{said}");

    let writer = "SET synchronous_commit = off; UPDATE t SET note = 'later' WHERE id = 3;
        DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, 0, 'another')";
    beside_writer(&cluster, [writer, ""], || {
        let counts = events(&cluster, &format!("undo --apply --branch main {merge}"), "counts");
        assert_eq!(counts[0]["first_kept"], json!(["(1)", "(2)"]));
    });
    assert_eq!(rows(&cluster, "t"), "(1,0,copy) (2,0,another) (3,3,later) (7,0,copy)");

    // The commit writes a row twice, and an undo brings that row back after it was deleted.
    let merge = commit(
        &cluster,
        "DELETE FROM t WHERE id = 7; INSERT INTO t VALUES (4, 4, 'new');
         UPDATE t SET v = 8 WHERE id = 3; UPDATE t SET v = 9 WHERE id = 3",
    ) + " --merge";
    cluster.sql("main", "UPDATE t SET note = 'last' WHERE id = 3");
    undo(&cluster, &commit(&cluster, "DELETE FROM t WHERE id = 3"));
    is_not_undone(&cluster, &merge, "(3) was deleted, and a later undo may have brought it back");
    undo(&cluster, &format!("{merge} --trust-keys"));
    assert_eq!(rows(&cluster, "t"), "(1,0,copy) (2,0,another) (3,3,last) (7,0,copy)");

    let merge = commit(&cluster, "INSERT INTO t VALUES (5)") + " --merge";
    cluster.sql("main", "ALTER TABLE t DROP CONSTRAINT t_pkey");
    cluster.sql("main", "UPDATE t SET v = v; INSERT INTO t VALUES (5)");
    is_not_undone(&cluster, &merge, "(5) is the key of several rows");
}

#[test]
fn an_undo_lets_a_writer_pass_that_takes_its_tables_in_another_order() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE a (id int PRIMARY KEY);
         CREATE TABLE b (LIKE a INCLUDING ALL) PARTITION BY LIST (id);
         CREATE TABLE rest PARTITION OF b DEFAULT",
    );
    for (first, id) in [("b", 2), ("rest", 3)] {
        let both = commit(&cluster, "INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)");
        let writer = [first, "a"].map(|table| format!("INSERT INTO {table} VALUES ({id})"));
        beside_writer(&cluster, [&writer[0], &writer[1]], || _ = undo(&cluster, &both));
    }
    assert_eq!([rows(&cluster, "a"), rows(&cluster, "b")], ["(2) (3)", "(2) (3)"]);

    // The undo's foreign key needs a row that the writer has locked. The writer asks for the table
    // only after the undo has looked for a deadlock.
    cluster.sql(
        "main",
        "CREATE TABLE parent (id int, code char(2) COLLATE ucs_basic, PRIMARY KEY (code, id))
             PARTITION BY LIST (id);
         CREATE TABLE parents PARTITION OF parent DEFAULT;
         CREATE TABLE kid (id int PRIMARY KEY, p bigint, code char(2) COLLATE \"C\", u int UNIQUE,
             FOREIGN KEY (p, code) REFERENCES parent (id, code) ON DELETE CASCADE);
         INSERT INTO parent VALUES (1, 'ab'), (2, 'ab');
         INSERT INTO kid VALUES (1, 1, 'ab', 1)",
    );
    let late = |id| format!("SELECT pg_sleep(1.2); INSERT INTO kid VALUES ({id}, 1, 'ab', {id})");
    let swap = "UPDATE kid SET u = -u; UPDATE kid SET u = 3 + u";
    for (id, mistake, option) in [(2, "DELETE FROM kid", " --merge"), (3, swap, "")] {
        let mistake = commit(&cluster, mistake) + option;
        let writer = ["SELECT FROM parents WHERE id = 1 FOR UPDATE", &late(id)];
        beside_writer(&cluster, writer, || _ = undo(&cluster, &mistake));
    }
    assert_eq!(rows(&cluster, "kid"), "(1,1,ab,1) (2,1,ab,2) (3,1,ab,3)");

    // Without a swap, the undo needs no such row.
    let shift = commit(&cluster, "UPDATE kid SET u = u + 10");
    let script = cluster.varve(&["undo", &shift]);
    let checks = script.replace("COMMIT;", "SELECT xmax = xid(pg_current_xact_id()) FROM parent;");
    assert!(cluster.sql("main", &checks).ends_with("f\nf"));

    // That row becomes free, while its table stays in use.
    let gone = commit(&cluster, "DELETE FROM kid WHERE id = 3");
    let first = "BEGIN; SELECT FROM parent WHERE id = 2 FOR UPDATE;
        SAVEPOINT s; SELECT FROM parent WHERE id = 1 FOR UPDATE";
    let last = "ROLLBACK TO s; DO $$BEGIN FOR i IN 1..300 LOOP
        EXIT WHEN (SELECT count(*) FROM kid) = 3; PERFORM pg_sleep(0.1); END LOOP; END$$; COMMIT";
    beside_writer(&cluster, [first, last], || _ = undo(&cluster, &gone));

    // The undo turns off a trigger of a table that it does not write.
    let arrival = commit(&cluster, "INSERT INTO parent VALUES (3, 'ab')");
    cluster.sql(
        "main",
        "CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER note AFTER DELETE ON kid EXECUTE FUNCTION nothing()",
    );
    let writer =
        ["INSERT INTO kid VALUES (4)", "SELECT pg_sleep(1.2); INSERT INTO parent VALUES (4, 'ab')"];
    beside_writer(&cluster, writer, || _ = undo(&cluster, &arrival));
    assert_eq!(rows(&cluster, "parent"), "(1,ab) (2,ab) (4,ab)");
}

/// Hazards H-R4 and H-R5.
#[test]
fn no_code_of_an_owner_runs_as_a_superuser_and_no_key_sees_what_is_masked() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["row-level security"]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.sql(
        "shop:main",
        "CREATE FUNCTION trap() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$BEGIN
             IF (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = session_user) THEN
                 RAISE 'as a superuser'; END IF; RETURN 1; END$$;
         CREATE TABLE users (id int PRIMARY KEY CHECK (id >= trap()), name text);
         CREATE INDEX ON users ((id + trap())); INSERT INTO users VALUES (1, 'planted')",
    );
    let rename = commit_on(&cluster, "shop:main", "UPDATE users SET name = 'planted again'");
    let apply = format!("undo {rename} --apply --branch shop:main");
    cluster
        .sql("shop:main", "ALTER TABLE users ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY");
    is_refused(&cluster, &apply, "row-level security");
    cluster.sql("shop:main", "ALTER TABLE users DISABLE ROW LEVEL SECURITY");
    let mut as_superuser = cluster.command(&words(&format!("{apply} --role varve_compute")));
    let said = as_superuser.env("PGPASSWORD", "any").output().unwrap().stderr;
    assert!(String::from_utf8_lossy(&said).contains("this role is Varve's own"));
    cluster.varve(&words(&apply));
    cluster.varve(&words("snapshot create real --from shop:main"));

    let script = cluster.dir.with_file_name("script.sql").display().to_string();
    std::fs::write(&script, "UPDATE users SET name = 'masked'").unwrap();
    cluster.varve(&["project", "script", "shop", &script]);
    let api =
        cluster.api("/v1/projects/shop/branches", &["ci", "--project", "shop", "--own-branches"]);
    api.call("POST ", json!({ "name": "dev" }));
    let start = cluster.varve(&["lsn", "shop:dev"]);
    is_refused(&cluster, "commits --branch shop:dev", "first start");
    cluster.varve(&["endpoint", "start", "shop:dev"]);
    let own = commit_on(&cluster, "shop:dev", "DELETE FROM users");
    for (request, body, status) in [
        ("GET /dev/commits".to_owned(), Value::Null, 200),
        (format!("GET /dev/commits/{own}"), Value::Null, 200),
        (format!("GET /dev/commits/{rename}"), Value::Null, 400),
        (format!("GET /main/commits/{rename}"), Value::Null, 403),
        (format!("POST /dev/commits/{rename}/undo"), json!({}), 400),
        ("GET /dev/diff/rows?base=main&unmasked=true".into(), Value::Null, 403),
        ("GET /dev/diff/rows?base=dev&base_at=@real&unmasked=true".into(), Value::Null, 403),
        (format!("GET /dev/diff/rows?base=dev&base_at={start}"), Value::Null, 400),
        ("POST /dev/bisect".into(), json!({ "sql": "TABLE users", "from": "@real" }), 200),
    ] {
        let answer = api.send_for_text(&request, body).unwrap();
        assert!(answer.0 == status && !answer.1.contains("planted"), "{request}: {answer:?}");
    }
    is_refused(&cluster, "branch diff --rows shop:main dev", "--unmasked");
    assert!(diff(&cluster, "shop:main dev --unmasked").contains(&"- 1 planted".into()));
}

/// Hazard H-R17.
#[test]
fn a_search_finds_the_commit_that_has_changed_an_answer() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["snapshot", "create", "empty"]);
    cluster.sql("main", "CREATE TABLE t (v int)");
    let commits =
        [1, 2, 3].map(|value| commit(&cluster, &format!("INSERT INTO t VALUES ({value})")));
    let bisect = |from: &'static str, sql: &'static str| ["bisect", "--from", from, "-c", sql];
    let found = cluster.varve(&bisect("@empty", "SELECT count(*) > 1 FROM t"));
    assert!(found.contains("does not exist") && found.ends_with("After:\n  f"), "{found}");
    let query = "SELECT count(*) > 1 FROM pg_class, LATERAL query_to_xml(format('TABLE %I', \
                 relname), false, false, '') x, unnest(xpath('//v', x)) WHERE relname = 't'";
    assert!(cluster.varve(&bisect("1h", query)).contains(&commits[1]));
    for (sql, reason) in [("SELECT 1", "same answer"), ("SELECT random()", "two answers")] {
        assert!(cluster.refused(&bisect("1h", sql)).1.contains(reason), "{sql}");
    }
    let slow = [&bisect("1h", "SELECT pg_sleep(9)")[..], &["--timeout", "1s"]].concat();
    assert!(cluster.refused(&slow).1.contains("--timeout"));
}

/// Hazard H-R13.
#[test]
fn without_its_wal_a_diff_reads_all_rows_and_an_undo_is_refused() {
    let cluster = Cluster::start(&[]);
    cluster.configure("safekeeper", "wal_keep_bytes = 0");
    cluster.sql("main", "CREATE TABLE t (v int)");
    cluster.varve(&["branch", "create", "old"]);
    let insert = commit(&cluster, "INSERT INTO t VALUES (1)");
    cluster.varve(&["history", "1s"]);
    let segment = cluster.sql("main", "SELECT pg_walfile_name(pg_switch_wal())");
    cluster.varve(&["endpoint", "restart"]);
    let file = cluster.dir.with_file_name("segment").display().to_string();
    harness::eventually("the archive has lost the WAL", || {
        cluster.sql("main", "CREATE TABLE u (); DROP TABLE u; CHECKPOINT");
        let said = cluster.output(&["archive", "fetch", "main", &segment, &file]).stderr;
        String::from_utf8_lossy(&said).contains("has already been removed")
    });
    harness::eventually("the safekeepers have lost it too", || {
        String::from_utf8_lossy(&cluster.output(&words("branch diff --rows old main")).stderr)
            .contains("read whole, since the WAL in between cannot be used")
    });
    assert_eq!(diff(&cluster, "old main"), ["public.t", "v", "+ 1"]);
    is_not_undone(&cluster, &insert, "too long ago");
}

#[test]
fn the_undo_for_a_followed_source_is_only_printed_and_runs_there() {
    let source = Source::new("");
    let cluster = source.follow();
    let before = source.sql("SELECT string_agg(t::text, ' ') FROM t");
    source.sql("DELETE FROM t");
    let listed = events(&cluster, "commits --project prod --database app --table t", "commit");
    let undo = format!(
        "undo {} --branch prod:main --database app",
        listed[listed.len() - 1]["commit"].as_str().unwrap()
    );
    is_refused(&cluster, &format!("{undo} --apply"), "never writes");
    postgres_tool("psql", &[&source.url_of("admin", "app"), "-Xqc", &cluster.varve(&words(&undo))]);
    assert_eq!(source.sql("SELECT string_agg(t::text, ' ') FROM t"), before);
}

#[test]
fn a_commit_is_found_and_undone_from_any_host() {
    in_own_network(async {
        let hosts = Hosts::start_with_folder(3);
        hosts.varve(
            1,
            &["psql", "-c", "CREATE TABLE t AS SELECT 1 AS v", "-c", "UPDATE t SET v = 2"],
        );
        let listed = hosts.varve(2, &["commits", "--table", "t"]);
        let commit = listed.lines().last().and_then(|line| line.split(' ').next()).unwrap();
        // The three endpoints are spread, so the node in control reaches some on other hosts.
        hosts.varve(3, &["undo", commit, "--apply", "--branch", "main"]);
        assert_eq!(hosts.varve(1, &["psql", "-XAtc", "TABLE t"]), "1");
    });
}
