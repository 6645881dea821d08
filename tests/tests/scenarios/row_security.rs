//! The roles with access to all tables get no way around row security, and migrations go on.

use harness::{Cluster, TIMEOUT, Way, eventually, postgres_tool};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

const GIVE_ACCESS: [&str; 7] = ["role", "set", "reader", "--access", "read", "--project", "shop"];
const FRESH: &str = "DROP SCHEMA IF EXISTS s CASCADE;
    CREATE SCHEMA s CREATE TABLE t (n int) CREATE VIEW early AS TABLE t; SET search_path = s";
const SECURE: &str = "ALTER TABLE s.t ENABLE ROW LEVEL SECURITY";
const VIEW: &str = "CREATE VIEW s.v AS TABLE s.early";
const READABLE: &str = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class
    WHERE relnamespace = 's'::regnamespace AND relkind <> 'i'
        AND has_table_privilege('reader', oid, 'SELECT')";

fn start() -> Cluster {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.varve(&["role", "create", "reader", "--project", "shop"]);
    cluster
}

fn start_with_reader() -> Cluster {
    let cluster = start();
    cluster.varve(&GIVE_ACCESS);
    cluster
}

fn way_to(cluster: &Cluster, database: &str) -> Way {
    Way(cluster.varve(&["connection-string", "shop:main", "--database", database]))
}

async fn two_sessions(owner: &Way) -> [Client; 2] {
    let connect = async || owner.plain().connect().await.expect("a session");
    [connect().await, connect().await]
}

#[test]
fn no_later_relation_leads_around_row_security() {
    let cluster = start_with_reader();
    cluster.way("shop:main").sql("CREATE DATABASE app");
    let owner = way_to(&cluster, "app");
    let readable = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class
        WHERE relowner = 'owner'::regrole AND has_table_privilege('reader', oid, 'SELECT')";
    owner.sql(
        "SET session_replication_role = replica;
         CREATE TABLE guarded (n int) PARTITION BY LIST (n); CREATE VIEW early AS TABLE guarded;
         ALTER TABLE guarded ENABLE ROW LEVEL SECURITY;
         CREATE TABLE open (n int); CREATE VIEW of_open AS TABLE open;
         CREATE VIEW safe WITH (security_invoker) AS TABLE guarded",
    );
    for sql in [
        "CREATE TABLE part PARTITION OF guarded FOR VALUES IN (1)",
        "CREATE TABLE other (n int); ALTER TABLE guarded ATTACH PARTITION other DEFAULT",
        "CREATE SCHEMA s CREATE VIEW of_part AS TABLE public.part",
        "CREATE VIEW v AS TABLE open; CREATE VIEW w AS TABLE v;
         CREATE OR REPLACE VIEW v AS TABLE early",
        "CREATE VIEW x WITH (security_invoker) AS TABLE guarded;
         ALTER VIEW x RESET (security_invoker)",
        "CREATE FUNCTION f() RETURNS SETOF int LANGUAGE sql AS 'TABLE public.guarded';
         CREATE MATERIALIZED VIEW stored AS SELECT f()",
        "CREATE TABLE y (); CREATE RULE r AS ON INSERT TO y DO DELETE FROM guarded",
        "CREATE VIEW z WITH (security_invoker) AS TABLE guarded;
         CREATE RULE r AS ON INSERT TO z DO INSTEAD DELETE FROM guarded",
        // The trigger runs as a superuser, so it must never use a type of the session.
        "CREATE FUNCTION is_weak() RETURNS bool LANGUAGE sql RETURN current_user = 'owner';
         CREATE DOMAIN pg_temp.oid AS pg_catalog.oid CHECK (public.is_weak());
         SELECT varve_keep_row_security('{1259}'); CREATE VIEW last AS TABLE guarded",
    ] {
        owner.sql(sql);
        assert_eq!(owner.sql(readable), "guarded of_open open safe", "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_migrations_the_later_waits_for_the_earlier_and_sees_it() {
    let cluster = start_with_reader();
    let owner = cluster.way("shop:main");
    let [one, other] = two_sessions(&owner).await;
    let parent = &format!("CREATE TABLE p (n int) PARTITION BY LIST (n); {SECURE}");
    let of_parent = "CREATE VIEW s.v AS TABLE s.p";
    let attach = "ALTER TABLE s.p ATTACH PARTITION s.t DEFAULT";
    let child = "CREATE TABLE child () INHERITS (t); CREATE TABLE first () INHERITS (child)";
    let secured_child =
        "CREATE TABLE child () INHERITS (t); ALTER TABLE child ENABLE ROW LEVEL SECURITY";
    let grandchild = "CREATE TABLE s.grandchild () INHERITS (s.child)";
    let function = "CREATE FUNCTION f() RETURNS SETOF int LANGUAGE sql AS 'TABLE s.t'";
    let stored = "CREATE MATERIALIZED VIEW s.m AS SELECT s.f() WITH NO DATA";
    let union = "CREATE TABLE u (n int); CREATE VIEW of_both AS TABLE t UNION TABLE u";

    for (before, pair, left) in [
        ("", [VIEW, SECURE], "t"),
        (parent, [of_parent, attach], "t"),
        (child, [grandchild, SECURE], "t"),
        (function, [stored, SECURE], "t"),
        (secured_child, ["ALTER TABLE s.child DISABLE ROW LEVEL SECURITY", SECURE], ""),
        (union, ["ALTER TABLE s.u ENABLE ROW LEVEL SECURITY", SECURE], "t u"),
    ] {
        for [earlier, later] in [pair, [pair[1], pair[0]]] {
            owner.sql(&format!("{FRESH}; {before}"));
            overlap((&one, earlier), (&other, later)).await;
            assert_eq!(owner.sql(READABLE), left, "{later}");
        }
    }
    owner.sql(FRESH);
    overlap((&one, "DROP VIEW s.early"), (&other, SECURE)).await;

    // Migrations of different schemas do not wait, whatever ids their relations get.
    let tenant = |name| {
        format!(
            "BEGIN; SET LOCAL lock_timeout = '1s'; CREATE SCHEMA {name};
             DO $$ BEGIN FOR i IN 1..100 LOOP EXECUTE format('CREATE TABLE {name}.t%s (x text);
                 ALTER TABLE {name}.t%1$s ENABLE ROW LEVEL SECURITY;
                 CREATE VIEW {name}.v%1$s AS TABLE {name}.t%1$s', i);
             END LOOP; END $$"
        )
    };
    one.batch_execute(&tenant("a")).await.unwrap();
    other.batch_execute(&(tenant("b") + "; COMMIT")).await.unwrap();
    one.batch_execute("COMMIT").await.unwrap();

    // Without row security, nothing waits that does not in stock Postgres.
    owner.sql(FRESH);
    one.batch_execute("BEGIN; ALTER TABLE s.t ADD m int").await.unwrap();
    owner.sql("SET lock_timeout = '5s'; ALTER VIEW s.early SET (security_barrier)");
}

/// Commits the earlier statement once the later one waits for it.
async fn overlap((one, earlier): (&Client, &str), (other, later): (&Client, &str)) {
    one.batch_execute(&format!("BEGIN; {earlier}")).await.expect(earlier);
    let committing = async {
        while one.query("SELECT FROM pg_locks WHERE NOT granted", &[]).await?.is_empty() {}
        one.batch_execute("COMMIT").await
    };
    let both = async { tokio::try_join!(other.batch_execute(later), committing) };
    tokio::time::timeout(TIMEOUT, both).await.expect("the later one waits").expect(later);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_cannot_see_another_has_to_be_repeated() {
    let cluster = start_with_reader();
    let owner = cluster.way("shop:main");
    let [one, other] = two_sessions(&owner).await;
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    let child = "CREATE TABLE s.child () INHERITS (s.t)";
    for (earlier, later) in [(SECURE, VIEW), (VIEW, SECURE), (SECURE, child), (child, SECURE)] {
        owner.sql(FRESH);
        one.batch_execute(begin).await.unwrap();
        other.batch_execute(earlier).await.unwrap();
        one.batch_execute("CREATE TABLE plain (); CREATE TEMP VIEW v AS TABLE s.t").await.unwrap();
        let refusal = one.batch_execute(later).await.expect_err(later);
        assert_eq!(refusal.code(), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{refusal:?}");
        one.batch_execute(&format!("ROLLBACK; {begin}; {later}; COMMIT")).await.unwrap();
        assert_eq!(owner.sql(READABLE), "t", "{later}");
    }

    // Other changes of the table are no reason, and do not hide its row security. Whether an index
    // finds that depends on the room in the row's page.
    for _ in 0..5 {
        owner.sql(FRESH);
        one.batch_execute(begin).await.unwrap();
        other.batch_execute("ALTER TABLE s.t ADD m int").await.unwrap();
        one.batch_execute(&format!("{SECURE}; {VIEW}; COMMIT")).await.unwrap();
        assert_eq!(owner.sql(READABLE), "t");
    }

    // Without row security, none has to.
    owner.sql(FRESH);
    one.batch_execute(begin).await.unwrap();
    other.batch_execute(VIEW).await.unwrap();
    one.batch_execute(&format!("{child}; COMMIT")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_enables_row_security_after_the_load_of_a_partition() {
    let cluster = start_with_reader();
    let owner = cluster.way("shop:main");
    owner.sql(
        "CREATE SCHEMA s CREATE TABLE t (n int) PARTITION BY LIST (n)
             CREATE TABLE part PARTITION OF t FOR VALUES IN (1)",
    );
    let [loader, other] = two_sessions(&owner).await;
    loader.batch_execute("BEGIN; TRUNCATE ONLY s.part").await.unwrap();
    other.batch_execute("SET check_function_bodies = off").await.unwrap();
    let securing = tokio::spawn(async move { other.batch_execute(SECURE).await });
    eventually("it waits", || owner.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1");

    loader.batch_execute("INSERT INTO s.part VALUES (1); COMMIT").await.unwrap();
    securing.await.unwrap().unwrap();
    assert_eq!(owner.sql(READABLE), "t");
}

#[test]
fn a_dump_with_row_security_is_restored_with_several_jobs() {
    let cluster = start_with_reader();
    let owner = cluster.way("shop:main");
    owner.sql(&format!(
        "{FRESH}; ALTER TABLE t ADD PRIMARY KEY (n);
         DO $$ BEGIN FOR i IN 1..6 LOOP
             EXECUTE format('CREATE TABLE p%s (n int PRIMARY KEY) PARTITION BY LIST (n);
                 ALTER TABLE p%1$s ENABLE ROW LEVEL SECURITY', i);
             FOR k IN 1..3 LOOP
                 EXECUTE format('CREATE TABLE p%s_%s PARTITION OF p%1$s FOR VALUES IN (%2$s);
                     ALTER TABLE p%1$s_%2$s ADD FOREIGN KEY (n) REFERENCES t', i, k);
             END LOOP;
             EXECUTE format('ALTER TABLE p%s_1 ENABLE ROW LEVEL SECURITY', i);
         END LOOP; END $$"
    ));
    let dump = tempfile::NamedTempFile::new().unwrap();
    let dump = dump.path().to_str().unwrap();
    postgres_tool("pg_dump", &["-Fc", "-ns", "-f", dump, &owner.plain().0]);
    owner.sql("CREATE DATABASE again TEMPLATE template0");
    owner.sql("ALTER DATABASE again SET default_transaction_isolation = serializable");
    let again = way_to(&cluster, "again");
    postgres_tool("pg_restore", &["-j4", "-d", &again.plain().0, dump]);
    assert_eq!(again.sql(&format!("{READABLE} AND NOT relrowsecurity")), "early t");
    assert_eq!(again.sql("SELECT count(*) FROM pg_class WHERE relrowsecurity"), "12");

    again.sql(SECURE);
    assert_eq!(again.sql(&format!("{READABLE} AND NOT relrowsecurity")), "");
    // That dump is older than the row security, and has a GRANT for the view.
    let script = postgres_tool("pg_restore", &["-f-", "-tearly", dump]);
    let grants = Vec::from_iter(script.lines().filter(|line| line.starts_with("GRANT")));
    assert!(!grants.is_empty(), "{script}");
    for grant in grants {
        again.sql(&format!("SET check_function_bodies = off; {grant}"));
    }
    assert_eq!(again.sql(&format!("{READABLE} AND NOT relrowsecurity")), "");
    let closed = "SELECT datallowconn, datconnlimit FROM pg_database WHERE datname = 'template0'";
    assert_eq!(owner.sql(closed), "f|-1");
}

#[tokio::test(flavor = "multi_thread")]
async fn access_is_given_beside_open_migrations() {
    let cluster = start();
    let owner = cluster.way("shop:main");
    let [one, other] = two_sessions(&owner).await;
    owner.sql(&format!("{FRESH}; CREATE TABLE u (); CREATE TABLE w ()"));

    // A restored dump brings such privileges along, and no guard. The open transaction would run
    // its next statement without that.
    owner.sql("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO varve_read_all_tables");
    one.batch_execute("BEGIN").await.unwrap();
    let pid: i32 = one.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let (_, refusal) = cluster.refused(&GIVE_ACCESS);
    assert!(refusal.contains(&format!("still have one: {pid}.")), "{refusal}");
    one.batch_execute(&format!("{SECURE}; COMMIT")).await.unwrap();
    cluster.varve(&GIVE_ACCESS);
    assert_eq!(owner.sql(READABLE), "t u w");

    one.batch_execute(&format!("BEGIN; {VIEW}")).await.unwrap();
    cluster.varve(&GIVE_ACCESS);
    one.batch_execute("COMMIT").await.unwrap();

    owner.sql("REVOKE ALL ON s.u, s.w FROM varve_read_all_tables");
    one.batch_execute("BEGIN; ALTER TABLE s.t ADD m int; ALTER TABLE s.w ADD m int").await.unwrap();
    let mut giving = cluster.command(&GIVE_ACCESS);
    let giving = std::thread::spawn(move || giving.output().unwrap());
    let waiting = "SELECT FROM pg_locks WHERE NOT granted";
    while other.query(waiting, &[]).await.unwrap().is_empty() {
        assert!(!giving.is_finished());
    }
    other.batch_execute("SET lock_timeout = '2s'; ALTER TABLE s.u ADD m int").await.unwrap();
    let refusal = String::from_utf8(giving.join().unwrap().stderr).unwrap();
    assert!(refusal.contains("an open transaction is changing s.w"), "{refusal}");
}
