//! Several projects in one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd as _;

use harness::{Cluster, Hosts, Ledger, eventually, in_own_network, query};
use reqwest::Method;
use serde_json::{Value, json};

/// The major of the distribution's Postgres. On Debian 12 that is not the first project's.
fn other_major() -> String {
    let dir = std::env::var("VARVE_TEST_DISTRIBUTION_POSTGRES").expect(
        "VARVE_TEST_DISTRIBUTION_POSTGRES names the distribution's Postgres: ./test sets it",
    );
    dir.rsplit('/').next().expect("a directory named after its major").to_owned()
}

fn names(list: &Value) -> Vec<&str> {
    list.as_array().expect("a list").iter().filter_map(|one| one["name"].as_str()).collect()
}

/// Hazards H-V2, H-V6 and H-V15.
#[test]
fn every_operation_stays_in_its_project() {
    let cluster = Cluster::start(&[]);
    let major = other_major();
    cluster.varve(&["project", "create", "shop", "--postgres-version", &major, "--history", "3d"]);
    cluster.varve(&["project", "create", "blog", "--data-checksums"]);
    cluster.varve(&["project", "create", "news", "--data-checksums"]);
    assert_eq!(cluster.json(&["project", "list"])[0]["state"], "unused");

    let projects = ["default", "shop", "blog"];
    let within =
        |project, arguments: &[&str]| cluster.varve(&[arguments, &["--project", project]].concat());
    let rows = |project: &str, branch: &str| {
        cluster.sql(&format!("{project}:{branch}"), "SELECT string_agg(v, ' ') FROM t")
    };
    let mut moments = Vec::new();
    for project in projects {
        let main = format!("{project}:main");
        cluster.sql(&main, &format!("CREATE TABLE t AS SELECT '{project}' AS v"));
        moments.push(within(project, &["lsn"]));
        within(project, &["branch", "create", "dev"]);
        cluster.sql(&format!("{project}:dev"), "INSERT INTO t VALUES ('dev')");
        cluster.sql(&main, "INSERT INTO t VALUES ('later')");
    }

    within("shop", &["branch", "reset", "dev"]);
    within("shop", &["branch", "restore", "main", "--at", &moments[1], "--keep-as", "old"]);
    within("shop", &["config", "set", "work_mem", "7MB"]);
    let said = cluster.varve(&["config", "unset", "work_mem"]);
    assert_eq!(said, "work_mem was not set for the project 'default'.");
    within("blog", &["branch", "rename", "dev", "qa"]);
    assert_eq!(cluster.sql_at("blog:main", &moments[2], "TABLE t"), "blog");
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);

    let expected = [
        ("default", "main", "default later"),
        ("default", "dev", "default dev"),
        ("shop", "main", "shop"),
        ("shop", "old", "shop later"),
        ("shop", "dev", "shop later"),
        ("blog", "main", "blog later"),
        ("blog", "qa", "blog dev"),
    ];
    assert_eq!(
        expected.map(|(project, branch, _)| (project, branch, rows(project, branch))),
        expected.map(|(project, branch, rows)| (project, branch, rows.to_owned()))
    );
    assert_eq!(
        cluster.varve(&["psql", "blog:qa", "--replica", "-XAtc", "SELECT count(*) FROM t"]),
        "2"
    );

    within("shop", &["branch", "delete", "dev"]);
    assert_eq!(names(&cluster.json(&["branch", "list"])), ["dev", "main"]);
    assert_eq!(names(&cluster.json(&["branch", "list", "--project", "shop"])), ["main", "old"]);
    assert_eq!(cluster.refused(&["branch", "rename", "shop:old", "blog:old"]).0, 1);

    let settings = "SELECT current_setting('server_version_num')::int / 10000, \
                    current_setting('work_mem'), current_setting('data_checksums')";
    assert_eq!(cluster.sql("shop:main", settings), format!("{major}|7MB|off"));
    assert!(cluster.sql("blog:main", settings).ends_with("|4MB|on"));
    assert_eq!(
        cluster.json(&["branch", "space", "shop:main"])[0]["history"]["seconds"],
        3 * 86_400
    );
    within("shop", &["history", "5d"]);
    cluster.refused(&["project", "set", "shop", "--history", "1h", "--max-memory", "1MB"]);
    assert!(
        cluster
            .varve(&["psql", "shop:main", "-c", r"\! pg_dump -V"])
            .contains(&format!(" {major}."))
    );
    assert_eq!(cluster.json(&["branch", "space", "shop:old"])[0]["history"]["seconds"], 5 * 86_400);

    let as_owner = ["psql", "blog:main", "-Xwc", "SELECT"];
    let guess = cluster.command(&as_owner).env("PGPASSWORD", "wrong").output().expect("varve runs");
    assert!(String::from_utf8_lossy(&guess.stderr).contains("password authentication failed"));

    // The last two come from one run of initdb.
    let identifier = |main| cluster.sql(main, "SELECT system_identifier FROM pg_control_system()");
    assert_eq!(BTreeSet::from(["main", "blog:main", "news:main"].map(identifier)).len(), 3);
    assert_eq!(cluster.problems(), "[]");
}

/// Hazard H-V18.
#[test]
fn a_deleted_project_is_closed_and_comes_back_until_it_is_purged() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-branches", "2"]);
    cluster.sql("shop:main", "CREATE TABLE t AS SELECT 1 AS v");
    cluster.varve(&["branch", "create", "shop:dev"]);
    assert!(cluster.refused(&["branch", "create", "shop:third"]).1.contains("--max-branches"));

    cluster.varve(&["branch", "set", "shop:dev", "--protected"]);
    for loss in [
        &["project", "delete", "shop"][..],
        &["branch", "delete", "shop:dev"],
        &["branch", "reset", "shop:dev"],
        &["branch", "restore", "shop:dev", "--at", "now"],
        &["branch", "set", "shop:dev", "--expires", "1h"],
    ] {
        assert!(cluster.refused(loss).1.contains("is protected"), "{loss:?}");
    }
    cluster.varve(&["branch", "set", "shop:dev", "--protected=false"]);

    let deleted = cluster.json(&["project", "delete", "shop"]);
    let until: jiff::Timestamp = deleted["recoverable_until"].as_str().unwrap().parse().unwrap();
    assert_eq!(until.duration_since(jiff::Timestamp::now()).as_hours(), 7 * 24 - 1);
    assert_eq!(cluster.process("endpoint-shop%3Amain")["running"], false);
    let (code, message) = cluster.refused(&["psql", "shop:main"]);
    assert!(code == 3 && message.contains("project recover shop"), "{message}");
    assert!(cluster.refused(&["project", "create", "shop"]).1.contains("--now"));

    cluster.varve(&["project", "recover", "shop"]);
    assert_eq!(cluster.sql("shop:dev", "TABLE t"), "1");

    cluster.varve(&["project", "delete", "shop", "--now"]);
    eventually("its name is free", || names(&cluster.json(&["project", "list"])) == ["default"]);
    cluster.varve(&["project", "create", "shop"]);
    assert_eq!(cluster.sql("shop:main", "SELECT to_regclass('t')"), "");

    let (_, message) = cluster.refused(&["project", "create", "odd", "--locale", "xx_XX.UTF-8"]);
    assert!(message.contains("xx_XX"), "{message}");
    eventually("it leaves nothing", || names(&cluster.json(&["project", "list"])).len() == 2);
}

#[test]
fn a_branch_with_new_passwords_never_has_those_of_its_parent() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE ROLE app LOGIN PASSWORD 'production'");
    let passwords = |branch| {
        let all = cluster.sql(branch, "SELECT rolpassword FROM pg_authid WHERE rolpassword <> ''");
        BTreeSet::from_iter(all.lines().map(str::to_owned))
    };
    let of_main = passwords("main");
    let check = |branch, count| {
        let own = passwords(branch);
        assert!(own.len() == count && own.is_disjoint(&of_main), "{branch}: {own:?}");
        assert_eq!(query(&cluster.url(branch), "SELECT current_user"), "postgres");
    };

    let start = cluster.json(&["branch", "create", "ci", "--new-passwords"])["start_lsn"].clone();
    let logged = cluster.varve(&["branch", "create", "logged", "--new-passwords"]);
    assert!(logged.contains("which 'varve connection-string logged' prints"), "{logged}");
    cluster.varve(&["branch", "create", "unstarted", "--from", "ci"]);
    check("unstarted", 1);
    check("ci", 1);

    cluster.sql("ci", "ALTER ROLE app PASSWORD 'test'");
    cluster.varve(&["endpoint", "restart", "ci"]);
    cluster.varve(&["branch", "create", "child", "--from", "ci"]);
    check("ci", 2);
    check("child", 2);

    cluster.varve(&["endpoint", "stop", "child"]);
    cluster.varve(&["branch", "restore", "child", "--at", start.as_str().expect("an LSN")]);
    cluster.varve(&["branch", "create", "grandchild", "--from", "child"]);
    check("grandchild", 2);
    cluster.varve(&["branch", "reset", "ci"]);
    check("child", 2);
    check("ci", 2);
    assert_eq!(passwords("main"), of_main);

    // Neither a restore nor a reset brings a replaced password back.
    let first = cluster.url("ci");
    cluster.varve(&["role", "reset-password", "postgres", "--branch", "ci"]);
    let second = cluster.url("ci");
    assert!(cluster.json(&["endpoint", "list"]).to_string().contains(&second));
    cluster.varve(&[
        "branch",
        "create",
        "past",
        "--from",
        "ci",
        "--at",
        &cluster.varve(&["lsn", "ci"]),
    ]);
    check("past", 1);
    assert!(passwords("past").is_subset(&passwords("ci")));
    cluster.varve(&["branch", "restore", "ci", "--at", &cluster.varve(&["lsn", "ci"])]);
    assert_eq!([query(&first, "SELECT 1"), query(&second, "SELECT 1")], ["", "1"]);

    query(&second, "ALTER ROLE postgres PASSWORD 'third'");
    let third =
        format!("postgresql://postgres:third@{}", first.split_once('@').expect("a login").1);
    cluster.varve(&["branch", "reset", "ci"]);
    assert_eq!([first, second, third].map(|url| query(&url, "SELECT 1")), ["", "", "1"]);
}

#[test]
fn a_project_outlives_its_host_and_its_log_follows_it() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        hosts.varve(1, &["project", "create", "shop", "--postgres-version", &other_major()]);
        let sql =
            |hosts: &Hosts, host, sql| hosts.varve(host, &["psql", "shop:main", "-XAtqc", sql]);
        sql(&hosts, 2, "CREATE TABLE t AS SELECT 7 AS v");

        let home = hosts.host_of("endpoint-shop%3Amain");
        let other = home % 3 + 1;
        hosts.kill(home);
        eventually("it serves again", || {
            hosts.output(other, &["psql", "shop:main", "-XAtqc", "TABLE t"]).stdout == b"7\n"
        });

        sql(&hosts, other, "DO $$ BEGIN RAISE LOG 'on its new host'; END $$");
        for host in hosts.running() {
            assert!(hosts.varve(host, &["logs", "--project", "shop"]).contains("on its new host"));
        }
    });
}

/// Hazard H-N19.
#[test]
fn a_session_ends_when_its_host_hangs_on_its_disk_and_a_successor_serves() {
    in_own_network(async {
        let hosts = Hosts::start_on_own_disks(3).await;
        let way = hosts.create_project("shop", &[]);
        way.sql("CREATE TABLE t (v int)");
        let home = hosts.host_of("endpoint-shop%3Amain");
        let other = home % 3 + 1;
        let long = "SELECT pg_sleep(600)";
        let mut psql = hosts.command(other, &["psql", "shop:main", "-c", long]);
        let mut psql = psql.spawn().expect("varve runs");
        let way = way.at(&hosts.address(other));
        let session = way.connect().await.expect("a connection");
        let proxied = tokio::spawn(async move { session.batch_execute(long).await });
        let sleepers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        eventually("both statements run", || way.sql(sleepers) == "2");

        let _frozen = hosts.freeze_disk(home);
        eventually("psql ends", || psql.try_wait().expect("a child").is_some());
        eventually("the proxy's client is told", || proxied.is_finished());
        eventually("the successor serves", || way.psql("INSERT INTO t VALUES (1)").is_ok());
    });
}

/// The hosts of the pageservers that run, by the ids of their processes.
fn pageservers(hosts: &Hosts) -> BTreeMap<String, String> {
    let status = hosts.status(hosts.running()[0]);
    let processes = status["processes"].as_array().into_iter().flatten();
    let running = processes.filter(|one| one["role"] == "pageserver" && one["running"] == true);
    let text = |value: &Value| value.as_str().expect("a name").to_owned();
    running.map(|process| (text(&process["id"]), text(&process["node"]))).collect()
}

/// Hazard H-V7.
#[test]
fn pageservers_spread_over_the_hosts_and_move_without_a_failed_query() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let sql = |hosts: &Hosts, branch: &str, sql: &str| {
            hosts.varve(hosts.running()[0], &["psql", branch, "-XAtqc", sql])
        };
        for name in ["a", "b"] {
            hosts.varve(1, &["project", "create", name, "--superuser"]);
            let fill = format!("CREATE TABLE t AS SELECT '{name}' v FROM generate_series(1, 9999)");
            sql(&hosts, &format!("{name}:main"), &fill);
            hosts.varve(2, &["branch", "create", "dev", "--project", name]);
        }
        let spread = |hosts: &Hosts| BTreeSet::from_iter(pageservers(hosts).into_values()).len();
        assert_eq!(spread(&hosts), 3, "{:?}", pageservers(&hosts));

        let lost = hosts.host_of("pageserver-1");
        hosts.kill(lost);
        assert_eq!(sql(&hosts, "a:dev", "SELECT min(v), count(*) FROM t"), "a|9999");
        hosts.boot(lost);
        hosts.await_ready();
        assert_eq!(spread(&hosts), 2);

        let ledger = Ledger::start(&hosts.url(1), 1).await;
        for name in ["a:main", "a:dev", "b:main"] {
            hosts.varve(1, &["endpoint", "stop", name]);
        }
        for name in ["a:dev", "b:main"] {
            hosts.varve(1, &["endpoint", "restart", name]);
            hosts.varve(1, &["endpoint", "stop", name]);
        }
        let home = hosts.host_of("endpoint-main");
        hosts.varve(1, &["node", "rebalance"]);
        eventually("each host has a pageserver again", || spread(&hosts) == 3);
        ledger.progress(20).await;
        assert_eq!((ledger.errors(), hosts.host_of("endpoint-main")), (vec![], home));

        hosts.move_work_off(hosts.host_of("pageserver-2"));
        assert_eq!(sql(&hosts, "b:dev", "SELECT min(v), count(*) FROM t"), "b|9999");
        assert!(hosts.varve(3, &["scrub"]).contains("0 damaged"));

        hosts.varve(1, &["project", "delete", "a", "--now"]);
        eventually("nothing is left to do", || hosts.status(1)["problems"] == json!([]));
    });
}

#[test]
fn usage_is_counted_for_each_project_and_outlasts_a_restart() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.varve(&["project", "create", "unused"]);
    cluster.varve(&["branch", "create", "shop:short"]);
    cluster.sql("shop:short", "CREATE TABLE t AS SELECT generate_series(1, 100000)");
    cluster.varve(&["branch", "delete", "shop:short"]);
    cluster.sql("shop:main", "SELECT pg_sleep(3)");

    // By name: default, shop, unused.
    let figures = |name: &str| {
        let list = cluster.json(&["project", "list"]);
        [0, 1, 2].map(|index| list[index]["usage"][name].as_u64().unwrap_or_default())
    };
    eventually("its objects are measured", || figures("stored_bytes")[1] > 1 << 20);
    let wal = figures("wal_bytes");
    let seconds = figures("compute_seconds");
    assert!(wal[0] < 1 << 20 && wal[1] > 4 << 20 && wal[2] == 0, "{wal:?}");
    assert!(seconds[1] >= 2 && seconds[2] == 0, "{seconds:?}");
    assert!(cluster.metrics("control-plane").contains(r#"wal_bytes{project="shop"}"#));

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert!((wal[1]..wal[1] + (1 << 20)).contains(&figures("wal_bytes")[1]));
    assert!(figures("compute_seconds")[1] >= seconds[1]);
}

/// Hazard H-V10.
#[test]
fn a_full_node_refuses_a_start_until_there_is_room() {
    let cluster = Cluster::start(&[]);
    let file = cluster.dir.join("cluster.toml");
    let settings = std::fs::read_to_string(&file).expect("the settings");
    std::fs::write(&file, format!("max_endpoints = 1\n{settings}")).expect("the settings");
    cluster.varve(&["branch", "create", "dev"]);
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);

    for verb in ["start", "restart"] {
        assert!(cluster.refused(&["endpoint", verb, "dev"]).1.contains("max_endpoints"));
    }
    cluster.varve(&["endpoint", "restart", "main"]);
    cluster.varve(&["endpoint", "stop", "main"]);
    assert_eq!(cluster.sql("dev", "SELECT 1"), "1");

    // `main` always gets in, and what runs can be restarted even above the limit.
    cluster.varve(&["endpoint", "start", "main"]);
    cluster.varve(&["endpoint", "restart", "dev"]);
}

/// The API answers before the storage exists, so each kind of request may be the first to need it.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_can_be_used_as_soon_as_it_is_in_the_catalog() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS v");
    let api = cluster.json(&["status"])["api"].as_str().expect("an address").to_owned();
    let http = reqwest::Client::new();
    let token = cluster.varve(&["token"]);
    let call = async |method, path: &str, body: Value| {
        let request = http.request(method, format!("{api}/v1/{path}")).bearer_auth(&token);
        let answer = request.json(&body).send().await.expect("an answer");
        assert!(answer.status().is_success(), "{path}: {:?}", answer.text().await);
        answer.json::<Value>().await.expect("JSON")
    };

    let mut stages = BTreeSet::new();
    for (name, method, path, body) in [
        ("a", Method::POST, "endpoints/a/start", json!({})),
        ("b", Method::GET, "branches/b/history", json!({})),
        ("c", Method::GET, "branches/c/lsn", json!({})),
        ("d", Method::POST, "branches", json!({ "name": "child", "from": "d" })),
        ("e", Method::POST, "branches/e/reset", json!({})),
        ("f", Method::DELETE, "branches/f", json!({})),
    ] {
        stages.insert(
            call(Method::POST, "branches", json!({ "name": name })).await["stage"].to_string(),
        );
        call(method, path, body).await;
    }
    assert!(stages.contains("\"incomplete\""), "{stages:?}");

    // Hazard H-V8: branches are made and reset while the quorum changes.
    let is_done = std::cell::Cell::new(false);
    let change = async {
        call(Method::POST, "safekeepers", json!({})).await;
        call(Method::DELETE, "safekeepers/1", json!({})).await;
        is_done.set(true);
    };
    let meanwhile = async {
        for number in (0..).take_while(|_| !is_done.get()) {
            call(Method::POST, "branches", json!({ "name": format!("q{number}") })).await;
            call(Method::POST, "branches/e/reset", json!({})).await;
        }
    };
    tokio::join!(change, meanwhile);
    cluster.varve(&["down", "safekeeper-2"]);
    assert_eq!(cluster.sql("q0", "INSERT INTO t VALUES (2) RETURNING v").lines().next(), Some("2"));
    cluster.varve(&["up"]);

    assert_eq!(["a", "child", "e"].map(|branch| cluster.sql(branch, "TABLE t")), ["1"; 3]);
    let page = call(Method::GET, "branches?after=b&limit=3", json!({})).await;
    assert_eq!(names(&page), ["c", "child", "d"]);
    let hanging = cluster.process("safekeeper-3")["pid"].to_string();
    harness::source::send_signal(&hanging, libc::SIGSTOP);
    let metrics = http.get(format!("{api}/metrics/node")).send().await;
    harness::source::send_signal(&hanging, libc::SIGCONT);
    let metrics = metrics.expect("an answer").text().await.expect("text");
    let waiting = r#"varve_compute_waiting{process="endpoint-child",project="default"} 0"#;
    let silent = r#"varve_process_answers{process="safekeeper-3"} 0"#;
    assert!(metrics.contains(waiting) && metrics.contains(silent), "{metrics}");
    eventually("nothing is left to do", || cluster.problems() == "[]");
}

/// Hazards H-V1 and H-V10. `compute_ctl` tests each limit by itself.
#[test]
fn a_project_neither_reads_nor_starves_its_neighbour() {
    // As a script may do, this leaves a file open for all that it starts.
    let left_open = tempfile::tempfile().expect("a file");
    // SAFETY: a plain system call on a descriptor that `left_open` owns.
    let inherited = unsafe { libc::fcntl(left_open.as_raw_fd(), libc::F_DUPFD, 200) };
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["has reached its limit"]);
    cluster.varve(&["project", "create", "shop", "--extensions", "bloom"]);
    cluster.varve(&["project", "create", "hog", "--superuser", "--max-local-disk", "128MB"]);
    cluster.varve(&["project", "set", "hog", "--max-connections", "7"]);
    cluster.sql("shop:main", "CREATE EXTENSION bloom; CREATE TABLE t AS SELECT 'secret' AS v");
    let refusal = |branch, sql: &str| cluster.refused(&["psql", branch, "-XAtqc", sql]).1;
    for sql in ["CREATE EXTENSION dblink", "COPY t TO PROGRAM 'true'"] {
        assert!(refusal("shop:main", sql).contains("ERROR"), "{sql}");
    }

    cluster.sql("shop:main", "ALTER DATABASE postgres SET role = 'owner'");
    let file = "SELECT current_setting('data_directory') || '/' || pg_relation_filepath('t')";
    let file = cluster.varve(&["psql", "shop:main", "-U", "varve_compute", "-XAtc", file]);
    let key = cluster.dir.join("auth.key").display().to_string();
    for path in [file, key] {
        let message = refusal("hog:main", &format!("SELECT pg_read_binary_file('{path}')"));
        assert!(message.contains("could not open file"), "{message}");
    }

    cluster.sql(
        "hog:main",
        &format!("COPY (SELECT) TO PROGRAM 'cat; ! test -L /proc/self/fd/{inherited}'"),
    );

    let sort = "SET temp_file_limit = -1; SELECT count(*) FROM generate_series(1, 2000000000)";
    assert!(refusal("hog:main", sort).contains("File too large"));
    assert_eq!(cluster.sql("hog:main", "SHOW max_connections"), "12");

    cluster.varve(&["project", "set", "hog", "--max-memory", "128MB"]);
    cluster.varve(&["endpoint", "restart", "hog:main"]);
    // A host without cgroups says that it cannot enforce this limit.
    cluster.output(&["psql", "hog:main", "-c", "SELECT length(repeat('x', 400000000))"]);
    eventually("the limit is named", || cluster.problems().contains("limit on memory"));
    cluster.sql("shop:main", "INSERT INTO t VALUES ('more')");
}

/// Hazard H-V13. With this many branches `varve up` leaves their storage to the planner.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_with_many_branches_loses_none_and_repairs_them_later() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS v");
    let api = cluster.json(&["status"])["api"].as_str().expect("an address").to_owned();
    let http = reqwest::Client::new();
    let token = cluster.varve(&["token"]);
    for number in 0..500 {
        let request = http.post(format!("{api}/v1/projects")).bearer_auth(&token);
        let answer = request.json(&json!({ "name": format!("p{number}") })).send().await;
        answer.and_then(reqwest::Response::error_for_status).expect("a project");
    }
    cluster.sql("p0:main", "CREATE TABLE t AS SELECT 2 AS v");
    cluster.varve(&["endpoint", "stop", "p0:main"]);
    cluster.varve(&["down", "safekeeper-1"]);
    cluster.varve(&["branch", "create", "late"]);
    cluster.varve(&["down"]);
    cluster.varve(&["up"]);

    eventually("the safekeeper has got the branch", || {
        let late = &cluster.json(&["status"])["timelines"][0];
        late["branch"] == "late" && late["safekeepers"].as_array().map(Vec::len) == Some(3)
    });

    // A timeline of another project that only one safekeeper has awake is not lost on the others.
    let id = cluster.json(&["branch", "list", "--project", "p0"])[0]["timeline_id"].clone();
    let address = cluster.process("safekeeper-2")["listen_http"].clone();
    let [id, address] = [id, address].map(|text| text.as_str().expect("text").to_owned());
    let waking = http.get(format!("http://{address}/v1/timelines/{id}/boundary?lsn=0/0"));
    waking.bearer_auth(&token).send().await.expect("an answer");
    assert!(cluster.metrics("safekeeper-2").contains(&id), "the timeline is awake");
    assert_eq!(cluster.problems(), "[]");
    assert_eq!(["late", "p0:main"].map(|name| cluster.sql(name, "TABLE t")), ["1", "2"]);
}
