//! Each endpoint has its own size and settings, and a branch has several replicas.

use std::collections::BTreeSet;

use harness::{Cluster, Way, eventually};
use serde_json::json;

const BUFFERS: &str = "SHOW shared_buffers";

/// The first start of a replica needs its primary to run for a moment.
#[test]
fn a_primary_that_is_started_for_a_replica_stays_only_for_a_client() {
    let cluster = Cluster::start(&[]);
    for (project, client_after) in [("a", Some(0)), ("b", Some(100)), ("c", None)] {
        cluster.varve(&["project", "create", project]);
        let main = format!("{project}:main");
        let way = cluster.way(&main);
        std::thread::scope(|scope| {
            scope.spawn(|| cluster.varve(&["endpoint", "start", &main, "--replica"]));
            if let Some(millis) = client_after {
                std::thread::sleep(std::time::Duration::from_millis(millis));
                assert_eq!(way.sql("SELECT 1 FROM pg_sleep(2)"), "1");
            }
        });
        let primary = &cluster.json(&["endpoint", "list", "--project", project])[0];
        assert_eq!(primary["should_run"], client_after.is_some(), "{primary}");
    }
}

#[test]
fn a_projects_key_sets_sizes_and_settings_below_the_ceilings() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-memory", "2GB", "--memory", "256MB"]);
    let api = cluster.api("", &["team", "--project", "shop"]);
    let put = |path: &str, body| api.send(&format!("PUT /v1/projects/shop{path}"), body).unwrap().0;
    let main = cluster.way("shop:main");
    assert_eq!(main.sql(BUFFERS), "64MB");
    assert_eq!(put("/endpoints/main", json!({ "memory_bytes": 3_u64 << 30 })), 400);
    assert_eq!(
        put("", json!({ "limits": { "memory_bytes": 0 }, "sizes": { "memory_bytes": 0 } })),
        403
    );
    assert_eq!(put("/config", json!({ "name": "session_preload_libraries", "value": "x" })), 403);
    for value in ["2GB", "262144", "0x40000", "+0x60000", "0x3GB", "3e0GB"] {
        assert_eq!(put("/config", json!({ "name": "shared_buffers", "value": value })), 403);
    }
    let present = || api.get("/v1/projects/shop/endpoints")[0]["present_size"].clone();
    assert_eq!(put("/endpoints/main", json!({ "memory_bytes": 1 << 30 })), 200);
    assert_eq!(present(), json!({ "memory_bytes": 256 << 20 }));
    assert_eq!(put("/endpoints/main", json!({ "memory_bytes": 2_u64 << 30, "now": true })), 200);
    assert_eq!(present(), json!(null));
    assert_eq!(main.sql(BUFFERS), "512MB");
    cluster.varve(&["branch", "create", "shop:feat(api)/x"]);
    assert_eq!(cluster.sql("shop:feat(api)/x", BUFFERS), "64MB");

    let start = main.sql("SELECT pg_postmaster_start_time()");
    assert_eq!(put("/config", json!({ "name": "app.token", "value": "hush", "now": true })), 200);
    assert_eq!(
        main.sql("SHOW app.token; SELECT pg_postmaster_start_time()"),
        format!("hush\n{start}")
    );
    let log = cluster.json(&["audit"]).to_string();
    assert!(log.contains("app.token") && !log.contains("hush"));
    cluster.varve(&[
        "config",
        "set",
        "shared_buffers",
        "40MB",
        "--project",
        "shop",
        "--primary",
        "--now",
    ]);
    assert_eq!(main.sql(BUFFERS), "40MB");

    let route = "/api/v2/projects/shop/endpoints";
    let primary = api.get(&format!("{route}/{}", main.endpoint()))["endpoint"].clone();
    let replica = json!({ "endpoint": {
        "branch_id": primary["branch_id"], "type": "read_only", "name": "reports",
        "autoscaling_limit_max_cu": 0.25, "suspend_timeout_seconds": 600, "region_id": "mars",
        "settings": { "pg_settings": { "work_mem": "7MB" } },
    }});
    for (option, warnings, expected) in
        [("--replica", 2, "64MB\n7MB"), ("--replica=2", 1, "256MB\n7MB")]
    {
        let made = api.call(&format!("POST {route}"), replica.clone());
        assert_eq!(made["warnings"].as_array().unwrap().len(), warnings, "{made}");
        assert_eq!(made["endpoint"]["name"], "reports");
        let way = Way(cluster.varve(&["connection-string", "shop:main", option]));
        assert_eq!(way.sql("SHOW shared_buffers; SHOW work_mem"), expected);
        assert_eq!(put("", json!({ "sizes": { "compute_units": true } })), 200);
    }
    assert_eq!(api.get(&format!("{route}/{}", main.endpoint()))["endpoint"], primary);
}

#[test]
fn a_change_that_counts_at_once_says_whether_it_has_worked() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["shared_buffers"]);
    cluster.varve(&["project", "create", "shop", "--max-connections", "5", "--memory", "1GB"]);
    let api = cluster.api("/v1/projects/shop", &["team", "--project", "shop"]);
    let set =
        |name, value| api.call("PUT /config", json!({ "name": name, "value": value, "now": true }));
    let main = cluster.way("shop:main");
    main.sql("SELECT 1");
    set("work_mem", "9MB");
    eventually("it is reloaded", || main.sql("SHOW work_mem") == "9MB");
    assert_eq!(main.sql("SELECT name FROM pg_settings WHERE pending_restart"), "");

    assert!(set("shared_buffers", "7TB")["warning"].to_string().contains("shared_buffers"));
    assert!(api.get("/problems").to_string().contains("setting-left-out"));
    assert_eq!(main.sql(BUFFERS), "256MB");
    cluster.varve(&["branch", "create", "shop:dev"]);
    cluster.varve(&["endpoint", "start", "shop:dev"]);
    let own = json!({ "name": "shared_buffers", "value": "64MB", "branch": "dev", "now": true });
    assert_eq!(api.call("PUT /config", own)["warning"], json!(null));
    assert_eq!(cluster.api("/v1", &["first", "--project", "default"]).get("/problems"), json!([]));
}

#[test]
fn one_address_spreads_clients_over_the_replicas_that_do_not_lag() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 n");
    cluster.varve(&["branch", "create", "dev"]);
    for (replica, memory) in [("--replica", "256MB"), ("--replica=3", "384MB")] {
        cluster.varve(&["endpoint", "set", "dev", replica, "--memory", memory]);
        cluster.varve(&["endpoint", "start", "dev", replica]);
    }
    cluster.varve(&["project", "create", "unused"]);
    assert_eq!(
        cluster.varve(&["psql", "unused:main", "--replica", "-Atc", "SELECT pg_is_in_recovery()"]),
        "t"
    );
    cluster.varve(&["project", "delete", "unused", "--now"]);
    let any = Way(cluster.varve(&["connection-string", "dev", "--any-replica"]));
    let reaches_both = || {
        let mut seen = BTreeSet::new();
        eventually("both get clients", || {
            seen.insert(any.sql(BUFFERS));
            seen.iter().eq(["64MB", "96MB"])
        });
    };
    reaches_both();

    cluster.varve(&["psql", "dev", "--replica=3", "-c", "SELECT pg_wal_replay_pause()"]);
    cluster.sql("dev", "UPDATE t SET n = 2");
    eventually("the third lags", || {
        cluster.problems().contains("replica3-dev: it has not been up to date")
    });
    (0..10).for_each(|_| assert_eq!(any.sql("TABLE t"), "2"));
    cluster.varve(&["endpoint", "stop", "dev", "--replica"]);
    any.is_refused_with("all read replicas of the branch lag");

    cluster.varve(&["endpoint", "start", "dev", "--replica"]);
    cluster.varve(&["config", "set", "work_mem", "7MB", "--branch", "dev", "--replica=3"]);
    cluster.varve(&["branch", "reset", "dev", "--keep-as", "kept"]);
    let settings = ["dev", "kept"].map(|name| cluster.varve(&["config", "list", "--branch", name]));
    assert_eq!(settings.map(|listed| listed.contains("7MB")), [true, false]);
    cluster.varve(&["branch", "rename", "dev", "test"]);
    reaches_both();
    assert_eq!(any.sql("TABLE t"), "1");
    cluster.varve(&["branch", "delete", "test"]);
    assert!(!cluster.json(&["status"])["processes"].to_string().contains("replica"));
}
