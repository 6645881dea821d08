//! `varve top` and `varve run`, in a new project without any set-up.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use harness::{Cluster, Hosts, eventually, in_own_network, tool_with_tls};
use serde_json::{Value, json};

#[test]
fn top_shows_costs_across_a_sleep_and_who_blocks_whom() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--sleep-after", "3s"]);
    let api = cluster.api("/v1/projects/shop/endpoints", &["team", "--project", "shop"]);
    let way = cluster.way("shop:main");
    way.sql(
        "CREATE TABLE t AS SELECT generate_series(1, 5000); DELETE FROM t; SELECT pg_sleep(1) é",
    );
    eventually("short wakes have vacuumed", || {
        cluster.await_sleep("shop:main");
        way.sql("SELECT autovacuum_count FROM pg_stat_user_tables") != "0"
    });
    assert!(api.get("/main/top")["statements"].to_string().contains("SELECT pg_sleep($1) é"));
    cluster.varve(&["branch", "create", "shop:dev"]);
    cluster.varve(&["endpoint", "start", "shop:dev", "--replica"]);
    for path in ["/dev/top?replica=true", "/dev/top"] {
        let top = api.get(path);
        assert_eq!([&top["statements"], &top["warning"]], [&json!([]), &json!(null)]);
    }

    std::thread::scope(|scope| {
        scope.spawn(|| way.psql("BEGIN; LOCK t; SELECT pg_sleep(90)").unwrap_err());
        eventually("it has the lock", || cluster.varve(&["top", "shop:main"]).contains("PgSleep"));
        scope.spawn(|| way.sql("TABLE t"));
        eventually("it blocks", || {
            cluster.varve(&["top", "shop:main"]).contains("blocks 1 session")
        });
        let top = api.get("/main/top");
        let waiter =
            top["running"].as_array().unwrap().iter().find(|one| one["query"] == "TABLE t");
        api.call("POST /main/clients/end", json!({ "ids": waiter.unwrap()["blocked_by"] }));
    });
    assert_eq!(cluster.json(&["top", "shop:main", "--reset"])["statements"], json!([]));
}

#[test]
fn a_command_gets_a_branch_that_goes_however_it_ends() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.sql(
        "shop:main",
        "CREATE TABLE migrations (id serial PRIMARY KEY); INSERT INTO migrations DEFAULT VALUES;
         CREATE TABLE buyer (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE buyers PARTITION OF buyer DEFAULT; INSERT INTO buyer VALUES (1);
         CREATE TABLE sale (id int REFERENCES buyer); INSERT INTO sale VALUES (1);
         CREATE SCHEMA old CREATE TABLE buyer ()",
    );
    let psql = tool_with_tls("psql").get_program().to_str().unwrap().to_owned();
    let command = |options: &[&str], script: &str| {
        cluster.command(
            &[&["run", "--project", "shop"], options, &["--", "sh", "-c", script, &psql]].concat(),
        )
    };
    let run = |options: &[&str], script: &str| {
        let output = command(options, script).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    let has_branch = || cluster.varve(&["branch", "list", "--project", "shop"]).contains("run-");

    let script = r#"$0 -XAtqc 'INSERT INTO migrations DEFAULT VALUES RETURNING id > 1'
        $0 -XAt "$DATABASE_URL" -c 'SELECT count(*) FROM sale' -c 'TABLE buyer'; exit 7"#;
    assert_eq!(
        run(&["--schema-only", "--keep-rows", "migrations,public.buyer"], script),
        (7, "t\n0\n1\n".into())
    );
    assert!(run(&["--schema-only", "--keep-rows", "sale"], "").1.contains("keep the rows of both"));
    assert!(run(&["--schema-only", "--keep-rows", "sael"], "").1.contains("has a table 'sael'"));
    assert!(run(&["--schema-only", "--keep-rows", "buyer"], "").1.contains("several tables"));
    let (code, said) =
        run(&["--schema-only"], "$0 -Xc 'INSERT INTO sale VALUES (1)'; kill $PPID; exec sleep 99");
    assert!(code == 143 && said.contains("violates foreign key") && !has_branch(), "{code} {said}");

    let varve = cluster.command(&[]).get_program().display().to_string();
    let dir = cluster.dir.display();
    let deleting =
        format!("{varve} --dir {dir} branch delete $VARVE_RUN_BRANCH --project shop -y && sleep 3");
    let (code, said) = run(&["--expires", "10s"], &deleting);
    assert!(code == 0 && !has_branch() && !said.contains("expire"), "{said}");

    let outlasting = "sleep 12; $0 -XAtc 'TABLE sale' && kill -9 $PPID";
    let output =
        command(&["--expires", "10s"], outlasting).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.stdout == b"1\n" && has_branch());
    eventually("the branch expires", || !has_branch());
}

#[test]
fn a_run_outlasts_the_node_that_it_has_called() {
    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        hosts.varve(1, &["project", "create", "shop", "--memory", "1GB"]);
        let key = hosts.varve(1, &["api-key", "create", "ci", "--project", "shop"]);
        // Some of these run beside the node in control, and some do not.
        for replica in ["--replica=1", "--replica=2"] {
            hosts.varve(1, &["endpoint", "start", "shop:main", replica]);
            hosts.varve(1, &["endpoint", "set", "shop:main", replica, "--memory", "512MB"]);
        }
        eventually("each has its former size", || {
            let listed = hosts.varve(1, &["endpoint", "list", "--project", "shop"]);
            listed.matches("1GB, after a restart 512MB").count() == 2
        });

        let script = "echo $VARVE_RUN_BRANCH; read line";
        let mut run = hosts.command(1, &["run", "--expires", "2m", "--", "sh", "-c", script]);
        run.env("VARVE_API", hosts.address(3)).env("VARVE_API_KEY", key);
        run.env("VARVE_CA_FILE", hosts.authority_file());
        let mut run = run.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let name = BufReader::new(run.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        hosts.kill(3);
        let expiry = || {
            let listed = hosts.output(1, &["branch", "list", "--project", "shop", "--json"]);
            let all: Vec<Value> = serde_json::from_slice(&listed.stdout).ok()?;
            let own = all.into_iter().find(|one| one["name"] == name["shop:".len()..]);
            Some(own.map_or(Value::Null, |own| own["expires_at"].clone()))
        };
        let mut seen = BTreeSet::new();
        eventually("it is renewed at another node", || {
            seen.extend(expiry().filter(Value::is_string).map(|time| time.to_string()));
            seen.len() > 1
        });
        assert_eq!(run.wait().unwrap().code(), Some(1));
        assert_eq!(expiry(), Some(Value::Null));
    });
}

#[test]
fn a_table_with_more_partitions_than_locks_is_emptied() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-connections", "3"]);
    cluster.sql(
        "shop:main",
        "CREATE TABLE buyer (id int PRIMARY KEY); INSERT INTO buyer VALUES (1);
         CREATE TABLE sale (id int PRIMARY KEY, buyer int REFERENCES buyer, note text)
             PARTITION BY LIST (id);
         CREATE EXTENSION unaccent; CREATE TABLE word AS SELECT 'é' AS a;
         CREATE FUNCTION plain(text) RETURNS text IMMUTABLE LANGUAGE sql
             AS $$SELECT public.unaccent('public.unaccent', $1)$$;
         CREATE INDEX ON word (plain(a))",
    );
    cluster.sql(
        "shop:main",
        "DO $$BEGIN FOR n IN 1..600 LOOP
             EXECUTE format('CREATE TABLE sale%s PARTITION OF sale FOR VALUES IN (%1$s)', n);
             COMMIT;
         END LOOP; INSERT INTO sale VALUES (7, 1); END$$",
    );
    cluster.varve(&["config", "set", "max_locks_per_transaction", "10", "--project", "shop"]);
    cluster.varve(&["branch", "create", "shop:empty", "--schema-only"]);
    assert_eq!(cluster.sql("shop:empty", "TABLE buyer; TABLE sale7; TABLE word"), "");
}
