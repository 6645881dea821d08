//! `/api/v2`, and the commands that do the same. `cargo xtask neon` tries the real clients.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use harness::{Cluster, Hosts, Web, eventually, in_own_network};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

/// The methods of each route below a project.
const ROUTES: [(&str, &str); 32] = [
    ("GET PATCH DELETE", ""),
    ("POST", "/recover"),
    ("GET", "/available_preload_libraries"),
    ("GET", "/connection_uri?branch_id=BRANCH"),
    ("GET", "/connection_uri?endpoint_id=ENDPOINT"),
    ("GET", "/operations"),
    ("GET", "/operations/OPERATION"),
    ("GET POST", "/branches"),
    ("GET", "/branches/count"),
    ("GET PATCH DELETE", "/branches/BRANCH"),
    ("POST", "/branches/BRANCH/restore"),
    ("POST", "/branches/BRANCH/finalize_restore"),
    ("POST", "/branches/BRANCH/set_as_default"),
    ("GET", "/branches/BRANCH/schema?db_name=neondb"),
    ("GET", "/branches/BRANCH/compare_schema?db_name=neondb"),
    ("GET", "/branches/BRANCH/endpoints"),
    ("GET POST", "/branches/BRANCH/databases"),
    ("GET PATCH DELETE", "/branches/BRANCH/databases/neondb"),
    ("GET POST", "/branches/BRANCH/roles"),
    ("GET DELETE", "/branches/BRANCH/roles/neondb_owner"),
    ("GET POST", "/branches/BRANCH/roles/neondb_owner/reveal_password"),
    ("POST", "/branches/BRANCH/roles/neondb_owner/reset_password"),
    ("POST", "/branches/BRANCH/snapshot"),
    ("GET PUT", "/branches/BRANCH/backup_schedule"),
    ("GET", "/snapshots"),
    ("PATCH DELETE", "/snapshots/SNAPSHOT"),
    ("POST", "/snapshots/SNAPSHOT/restore"),
    ("GET POST", "/endpoints"),
    ("GET PATCH DELETE", "/endpoints/ENDPOINT"),
    ("POST", "/endpoints/ENDPOINT/start"),
    ("POST", "/endpoints/ENDPOINT/suspend"),
    ("POST", "/endpoints/ENDPOINT/restart"),
];

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

fn ids(list: &Value) -> Vec<String> {
    list.as_array().expect("a list").iter().map(|one| text(&one["id"]).into()).collect()
}

fn create_project(api: &Web, name: &str) -> Value {
    api.call("POST /projects", json!({ "project": { "name": name } }))
}

/// Hazard H-V12.
#[test]
fn each_route_refuses_the_key_and_the_ids_of_another_project() {
    let cluster = Cluster::start(&[]);
    let admin = cluster.api("/api/v2", &["admin", "--cluster"]);
    let shop = create_project(&admin, "shop");
    let blog = create_project(&admin, "blog");
    let key = cluster.api("/api/v2", &["team", "--project", "shop"]);
    let status = |api: &Web, request: &str, body: &Value| {
        api.send(request, body.clone()).expect("an answer").0
    };

    let [own, foreign] = [&shop, &blog].map(|made| text(&made["branch"]["id"]));
    let snapshot =
        admin.call(&format!("POST /projects/blog/branches/{foreign}/snapshot"), Value::Null);
    // One that each route can read.
    let body = json!({
        "project": {}, "branch": {}, "role": { "name": "x" }, "source_branch_id": own,
        "database": { "name": "x", "owner_name": "neondb_owner" },
        "endpoint": { "branch_id": own, "type": "read_only" }, "snapshot": {}, "schedule": [],
    });
    for (methods, route) in ROUTES {
        let path = route
            .replace("BRANCH", foreign)
            .replace("SNAPSHOT", text(&snapshot["snapshot"]["id"]))
            .replace("ENDPOINT", text(&blog["endpoints"][0]["id"]))
            .replace("OPERATION", text(&blog["operations"][0]["id"]));
        for method in methods.split(' ') {
            let request = format!("{method} /projects/blog{path}");
            assert_eq!(status(&key, &request, &body), 403, "{request}");
            assert_eq!(status(&Web::at(key.url.clone()), &request, &body), 401, "{request}");
            let request = format!("{method} /projects/shop{path}");
            assert!(path == route || status(&admin, &request, &body) == 404, "{request}");
        }
    }

    let replica = json!({ "branch_id": foreign, "type": "read_only" });
    for (method, path, body) in [
        ("POST", "branches".into(), json!({ "branch": { "parent_id": foreign } })),
        ("POST", format!("branches/{own}/restore"), json!({ "source_branch_id": foreign })),
        ("GET", format!("branches/{own}/compare_schema?db_name=x&base_branch_id={foreign}"), body),
        ("POST", "endpoints".into(), json!({ "endpoint": replica })),
    ] {
        assert_eq!(status(&key, &format!("{method} /projects/shop/{path}"), &body), 404, "{path}");
    }
    for request in ["POST /projects", "GET /api_keys", "POST /api_keys", "DELETE /api_keys/1"] {
        assert_eq!(status(&key, request, &json!({ "project": {}, "key_name": "x" })), 403);
    }
    assert_eq!(ids(&key.get("/projects")["projects"]), ["shop"]);
    // The ids of all endpoints and operations follow from that of the cluster.
    let settings = std::fs::read_to_string(cluster.dir.join("cluster.toml")).expect("settings");
    assert!(!settings.contains(&text(&key.get("/users/me")["id"]).replace('-', "")));
    assert_eq!(status(&key, "GET /projects/shop/jwks", &Value::Null), 404);
}

#[test]
fn roles_databases_and_schemas_are_managed_by_command() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    let varve = |arguments: &[&str]| cluster.varve(&[arguments, &["--project", "shop"]].concat());
    let role = "a\"; DROP ROLE shop; --";
    let database = "it's = ü";

    varve(&["role", "create", role]);
    varve(&["database", "create", database, "--owner", role]);
    assert!(varve(&["database", "list"]).contains(role));
    let first = varve(&["role", "password", role]);
    varve(&["role", "reset-password", role]);
    assert_ne!(varve(&["role", "password", role]), first);
    assert_eq!(varve(&["branch", "diff", "main", "main", "--database", database]), "");
    varve(&["database", "delete", database]);
    varve(&["role", "delete", role]);
    let password = varve(&["role", "reset-password", "owner"]);
    varve(&["endpoint", "stop", "main"]);
    let api = cluster.api("/v1/projects/shop", &["admin", "--cluster"]);
    assert_eq!(api.get("/endpoints/main/connection")["password"], password);
    varve(&["endpoint", "start", "main"]);
    assert!(!varve(&["role", "list"]).contains("DROP"));

    let main = cluster.way("shop:main");
    main.sql(
        "CREATE TABLE users (id serial PRIMARY KEY, name text); \
         CREATE TABLE orders (buyer int REFERENCES users); \
         INSERT INTO users (name) VALUES ('a'); INSERT INTO orders VALUES (1); \
         CREATE MATERIALIZED VIEW names AS SELECT name FROM users",
    );
    varve(&["branch", "create", "empty", "--schema-only"]);
    let empty = cluster.way("shop:empty");
    assert_eq!(empty.sql("SELECT count(*) FROM users"), "0");
    assert!(empty.psql("TABLE names").is_err_and(|error| error.contains("not been populated")));
    empty.sql("INSERT INTO users (name) VALUES ('b'); ALTER TABLE users ADD age int");
    varve(&["endpoint", "restart", "empty"]);
    assert_eq!([&main, &empty].map(|way| way.sql("SELECT name FROM users")), ["a", "b"]);
    assert!(varve(&["branch", "diff", "main", "empty"]).contains("\n+    age integer\n"));
    let said = cluster.output(&["branch", "diff", "shop:main", "main"]).stderr;
    assert!(String::from_utf8_lossy(&said).contains("the same in the database '"));
    assert!(varve(&["branch", "list"]).contains("main (schema only)"));

    // Only the branch itself is emptied, and only once, whatever becomes of the comments.
    let comment = "COMMENT ON TABLESPACE pg_default IS 'fast'";
    cluster.varve(&["psql", "shop:empty", "-U", "varve_compute", "-c", comment]);
    varve(&["branch", "create", "child", "--from", "empty"]);
    assert_eq!(cluster.sql("shop:child", "SELECT name FROM users"), "b");
    let lsn = varve(&["lsn", "child"]);
    cluster.sql("shop:child", "DELETE FROM users");
    varve(&["branch", "restore", "child", "--at", &lsn]);
    assert_eq!(cluster.sql("shop:child", "SELECT name FROM users"), "b");
    varve(&["branch", "delete", "child"]);
    varve(&["branch", "reset", "empty"]);
    assert_eq!(empty.sql("SELECT name FROM users"), "a");
}

/// Hazard H-V12.
#[test]
fn a_key_gets_nothing_of_what_an_administrator_has_made() {
    let cluster = Cluster::start(&[]);
    let admin = cluster.api("/api/v2", &["admin", "--cluster"]);
    let made = create_project(&admin, "shop");
    let sql = "CREATE ROLE backup LOGIN IN ROLE pg_read_all_data; \
               CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w; \
               CREATE USER MAPPING FOR backup SERVER s OPTIONS (password 'secret')";
    cluster.varve(&["psql", "shop:main", "-U", "varve_compute", "-c", sql]);

    let key = cluster.api("/api/v2/projects/shop/branches", &["team", "--project", "shop"]);
    let main = text(&made["branch"]["id"]);
    let schema = key.get(&format!("/{main}/schema?db_name=neondb")).to_string();
    assert!(schema.contains("USER MAPPING") && !schema.contains("secret"), "{schema}");
    let reset = key.send(&format!("POST /{main}/roles/backup/reset_password"), Value::Null);
    assert_eq!(reset.expect("an answer").0, 409);

    // What Neon's clients rely on stays, also for the command line.
    let dev = key.call("POST ", json!({ "branch": { "name": "dev" } }));
    key.call(&format!("POST /{}/set_as_default", text(&dev["branch"]["id"])), Value::Null);
    assert!(cluster.refused(&["branch", "delete", "shop:dev"]).1.contains("default branch"));
    let refusal = cluster.refused(&["database", "delete", "neondb", "--project", "shop"]).1;
    assert!(refusal.contains("so it stays"), "{refusal}");
    let rename = json!({ "database": { "name": "other" } });
    let renaming = key.send(&format!("PATCH /{main}/databases/neondb"), rename);
    assert_eq!(renaming.expect("an answer").0, 409);
    assert_eq!(cluster.sql("shop:main", "SELECT current_database()"), "neondb");

    // A change that names no addresses leaves the list as it is.
    let allow = |rule: Value| {
        let change = json!({ "project": { "settings": { "allowed_ips": rule } } });
        admin.call("PATCH /projects/shop", change)["project"]["settings"]["allowed_ips"].take()
    };
    let ips = json!(["192.0.2.0/24", "127.0.0.1", "::1"]);
    assert_eq!(allow(json!({ "ips": ips }))["ips"], ips);
    assert_eq!(allow(json!({ "protected_branches_only": false }))["ips"], ips);

    cluster.varve(&["config", "set", "work_mem", "7MB", "--project", "shop"]);
    let ci = cluster.api("/api/v2", &["ci", "--project", "shop", "--own-branches"]);
    let sees_settings = |api: &Web| api.get("/projects/shop").to_string().contains("7MB");
    assert!(sees_settings(&admin) && !sees_settings(&ci));

    // The owner cannot make the administrator's psql log in as a superuser.
    key.call(&format!("POST /{main}/roles/neondb_owner/reset_password"), Value::Null);
    cluster.sql("shop:main", "ALTER ROLE neondb_owner PASSWORD 'its own'");
    let refusal = cluster.refused(&["psql", "shop:main", "-c", "SELECT"]).1;
    assert!(refusal.contains("password authentication failed"), "{refusal}");
}

#[test]
fn a_protected_branch_keeps_its_endpoint_and_its_password() {
    let cluster = Cluster::start(&[]);
    let made = create_project(&cluster.api("/api/v2", &["admin", "--cluster"]), "shop");
    let api = cluster.api("/api/v2/projects/shop", &["team", "--project", "shop"]);
    cluster.varve(&["branch", "set", "shop:main", "--protected"]);
    let forever = "VALID UNTIL '294276-12-31 23:59:59.999999+00'";
    cluster.way("shop:main").sql(&format!("CREATE ROLE web LOGIN PASSWORD 'secret' {forever}"));
    // Postgres takes this for a verifier, in spite of the space.
    let key = format!("{}=", "A".repeat(43));
    let odd = format!("CREATE ROLE odd PASSWORD 'SCRAM-SHA-256$ 4096:c2FsdA==${key}:{key}'");
    cluster.way("shop:main").sql(&odd);

    let child = json!({ "branch": { "name": "preview" }, "endpoints": [{ "type": "read_write" }] });
    let child = api.call("POST /branches", child);
    let [main, preview] = ["shop:main", "shop:preview"].map(|branch| cluster.way(branch));
    assert_ne!(main.login(), preview.login());
    assert_eq!(preview.sql("SELECT 1"), "1");
    preview.with("user=web&password=secret").is_refused_with("authentication failed");

    let restore = format!("POST /branches/{}/restore", text(&made["branch"]["id"]));
    api.call(
        &restore,
        json!({ "source_branch_id": child["branch"]["id"], "preserve_under_name": "was" }),
    );
    assert_eq!(main.with("user=web&password=secret").sql("SELECT current_user"), "web");

    let change = format!("PATCH /endpoints/{}", text(&made["endpoints"][0]["id"]));
    let moved = json!({ "endpoint": { "branch_id": child["branch"]["id"] } });
    let (_, refusal) = api.send(&change, moved).expect("an answer");
    assert!(refusal.to_string().contains("move to another branch"), "{refusal}");
    let deletion = format!("DELETE /endpoints/{}", text(&made["endpoints"][0]["id"]));
    let (_, refusal) = api.send(&deletion, Value::Null).expect("an answer");
    assert!(refusal.to_string().contains("is protected"), "{refusal}");
    assert_eq!(main.sql("SELECT 1"), "1");
}

#[test]
fn a_branch_that_does_not_answer_is_restored_without_the_passwords_of_its_source() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["branch", "create", "ci", "--new-passwords"]);
    cluster.sql("ci", "CREATE ROLE dev SUPERUSER LOGIN PASSWORD 'dev'");
    let api = cluster.api("/api/v2/projects/default", &["admin", "--cluster"]);
    let branches = api.call("GET /branches", Value::Null);
    let [main, ci] = ["main", "ci"].map(|name| {
        let mut all = branches["branches"].as_array().expect("a list").iter();
        text(&all.find(|branch| branch["name"] == name).expect("a branch")["id"])
    });

    let url = cluster.url("main");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let locker = runtime.block_on(Cluster::connect(&url)).expect("a connection");
    runtime.block_on(locker.batch_execute("BEGIN; LOCK pg_authid")).expect("a lock");
    let body = json!({ "source_branch_id": ci, "preserve_under_name": "was" });
    api.call(&format!("POST /branches/{main}/restore"), body);

    let with_passwords = "SELECT rolname FROM pg_authid WHERE rolpassword <> ''";
    assert_eq!(harness::query(&url, with_passwords), "postgres");
}

#[test]
fn a_restore_from_a_branch_without_rows_can_be_undone() {
    let cluster = Cluster::start(&[]);
    let api = cluster.api("/api/v2", &["admin", "--cluster"]);
    let made = create_project(&api, "shop");
    cluster.sql("shop:main", "CREATE TABLE t AS SELECT 7");
    let earlier = jiff::Timestamp::now().to_string();
    let new = json!({ "branch": { "name": "empty", "init_source": "schema-only" } });
    let empty = &api.call("POST /projects/shop/branches", new)["branch"];
    // No WAL lies between these two moments.
    let later = jiff::Timestamp::now().to_string();
    assert_eq!([earlier, later].map(|at| cluster.sql_at("shop:empty", &at, "TABLE t")), ["7", ""]);

    let restore = format!("POST /projects/shop/branches/{}/restore", text(&made["branch"]["id"]));
    api.call(&restore, json!({ "source_branch_id": empty["id"], "preserve_under_name": "old" }));
    assert_eq!(cluster.sql("shop:main", "TABLE t"), "");
    let before = text(&empty["parent_lsn"]);
    assert_eq!(cluster.sql_at("shop:main", before, "TABLE t"), "7");
    cluster.varve(&["branch", "restore", "shop:main", "--at", before]);
    assert_eq!(cluster.sql("shop:main", "TABLE t"), "7");
}

/// Makes a branch through one node, and uses it through each.
fn use_each_node(hosts: &Hosts) {
    let authority = hosts.authority_file();
    let key = hosts.varve(1, &["api-key", "create", "admin", "--cluster"]);
    let api = |host, prefix| {
        let web = Web::with_tls(&hosts.address(host), 7431, &authority, prefix);
        web.with("Authorization", &format!("Bearer {key}"))
    };
    let made = create_project(&api(2, "/api/v2"), "shop");
    let main = text(&made["branch"]["id"]);
    let owner = &made["connection_uris"][0];
    // The node in control must reach the endpoint on another one.
    hosts.move_work_off(1);

    for host in hosts.running() {
        let branches = api(host, "/api/v2/projects/shop/branches");
        let name = format!("n{host}");
        branches.call(&format!("POST /{main}/roles"), json!({ "role": { "name": name } }));

        let proxy = Web::with_tls(&hosts.address(host), 7430, &authority, "");
        let proxy = proxy.with("Neon-Connection-String", text(&owner["connection_uri"]));
        let rows = |sql: &str| proxy.call("POST /sql", json!({ "query": sql }))["rows"].take();
        rows(&format!("CREATE TABLE {name} AS SELECT 1 AS one"));
        let backend = || rows("SELECT pg_backend_pid()");
        eventually("a session is used again", || backend() == backend());
        let schema = branches.get(&format!("/{main}/schema?db_name=neondb"));
        assert!(text(&schema["sql"]).contains(&format!("CREATE TABLE public.{name}")));

        let password = &owner["connection_parameters"]["password"];
        let script = json!({ "sql": format!("TABLE {name}"), "password": password });
        let answer = api(host, "/v1/projects/shop").call("POST /branches/main/sql", script);
        assert_eq!(answer["results"][0]["rows"], json!([["1"]]), "{answer}");
        assert!(api(host, "").page("/console/").contains("<title>"));
    }

    let new = json!({
        "branch": { "name": "empty", "init_source": "schema-only" },
        "endpoints": [{ "type": "read_write" }],
    });
    api(3, "/api/v2").call("POST /projects/shop/branches", new);
    assert_eq!(hosts.varve(2, &["psql", "shop:empty", "--", "-XAtc", "TABLE n1"]), "");
}

#[test]
fn each_node_serves_the_api_the_console_and_sql_over_https() {
    in_own_network(async {
        tokio::task::block_in_place(|| use_each_node(&Hosts::start_with_folder(3)))
    });
}

/// Makes one call at random, and returns its operations if it has succeeded.
fn call_at_random(api: &Web, random: &mut StdRng) -> Option<Vec<Value>> {
    let mut pick = |path: &str, field: &str| {
        let (_, answer) = api.send(&format!("GET {path}"), Value::Null).ok()?;
        let all = ids(answer.get(field)?);
        all.get(random.random_range(0..all.len().max(1))).cloned().map(|id| (id, all.len()))
    };
    let (project, projects) = pick("/projects", "projects")?;
    let base = format!("/projects/{project}");
    let (id, branches) = pick(&format!("{base}/branches"), "branches")?;
    let (other, _) = pick(&format!("{base}/branches"), "branches")?;
    let endpoint = pick(&format!("{base}/endpoints"), "endpoints").unwrap_or_default().0;
    let branch = format!("{base}/branches/{id}");
    let name = format!("n{}", random.random::<u32>());

    let (request, body) = match random.random_range(0..14) {
        0 if projects < 3 => ("POST /projects".into(), json!({ "project": {} })),
        0 => (format!("DELETE {base}"), Value::Null),
        1..=3 if branches < 4 => {
            let source = if random.random() { "schema-only" } else { "parent-data" };
            let new = json!({ "parent_id": id, "init_source": source });
            let body = json!({ "branch": new, "endpoints": [{ "type": "read_write" }] });
            (format!("POST {base}/branches"), body)
        }
        1..=4 => (format!("DELETE {branch}"), Value::Null),
        5 => (format!("POST {branch}/restore"), json!({ "source_branch_id": other })),
        6 => {
            let body = json!({ "source_branch_id": other, "preserve_under_name": name });
            (format!("POST {branch}/restore"), body)
        }
        7 => (format!("PATCH {branch}"), json!({ "branch": { "name": name } })),
        8 => (format!("POST {branch}/roles"), json!({ "role": { "name": name } })),
        9 => {
            let database = json!({ "name": name, "owner_name": "neondb_owner" });
            (format!("POST {branch}/databases"), json!({ "database": database }))
        }
        10 => (format!("GET {branch}/compare_schema?db_name=neondb"), Value::Null),
        number => {
            let verb = ["start", "suspend", "restart"][number - 11];
            (format!("POST {base}/endpoints/{endpoint}/{verb}"), Value::Null)
        }
    };
    let (status, answer) = api.send(&request, body).ok()?;
    assert_ne!(status, 500, "{request}: {answer}");
    answer["operations"].as_array().cloned()
}

/// `VARVE_KILLS` and `VARVE_SEED` make other runs.
#[test]
fn calls_end_and_leave_nothing_while_the_control_plane_is_killed() {
    let setting = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect(name));
    let kills = setting("VARVE_KILLS", 12);
    let seed = setting("VARVE_SEED", 1);
    let cluster = Cluster::start(&[]);
    let api = cluster.api("/api/v2", &["admin", "--cluster"]);
    create_project(&api, "shop");

    let mut operations = Vec::new();
    std::thread::scope(|scope| {
        let killer = scope.spawn(|| {
            let mut random = StdRng::seed_from_u64(!seed);
            for _ in 0..kills {
                std::thread::sleep(Duration::from_millis(random.random_range(0..2500)));
                cluster.crash("control-plane");
                cluster.varve(&["up"]);
            }
        });
        let mut random = StdRng::seed_from_u64(seed);
        while !killer.is_finished() {
            match call_at_random(&api, &mut random) {
                Some(begun) => operations.extend(begun),
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    });

    let projects = ids(&api.get("/projects")["projects"]);
    println!("{} operations, {} projects", operations.len(), projects.len());
    assert!(!operations.is_empty());
    for operation in &operations {
        let project = text(&operation["project_id"]);
        let id = text(&operation["id"]);
        eventually(&format!("the end of {operation}"), || {
            !projects.iter().any(|live| live == project) || {
                let answer = api.get(&format!("/projects/{project}/operations/{id}"));
                !["running", "scheduling"].contains(&text(&answer["operation"]["status"]))
            }
        });
    }
    for project in &projects {
        for branch in
            api.get(&format!("/projects/{project}/branches"))["branches"].as_array().unwrap()
        {
            let name = format!("{project}:{}", text(&branch["name"]));
            assert_eq!(cluster.sql(&name, "SELECT 1"), "1", "{name}");
        }
    }
    nothing_is_left_after_deleting_all(&cluster);
}

fn timelines_with_layers(cluster: &Cluster) -> BTreeSet<String> {
    let mut find = Command::new("find");
    find.arg(cluster.dir.join("objects")).args(["-type", "f", "-path", "*/timelines/*/layers/*"]);
    let paths = String::from_utf8(find.output().expect("find runs").stdout).expect("paths");
    assert!(!paths.is_empty());
    paths.lines().filter_map(|path| Some(path.rsplit('/').nth(2)?.into())).collect()
}

fn nothing_is_left_after_deleting_all(cluster: &Cluster) {
    let names = |command| {
        let all = cluster.json(&[command, "list"]);
        let names = all.as_array().expect("a list").iter().map(|one| text(&one["name"]).to_owned());
        Vec::from_iter(names.filter(|name| name != "default" && name != "main"))
    };
    for project in names("project") {
        cluster.varve(&["project", "delete", &project, "--now"]);
    }
    for branch in names("branch") {
        cluster.varve(&["branch", "delete", &branch]);
    }

    let api = cluster.api("/v1", &["audit", "--cluster"]);
    let seen = |list: &Value| {
        let entries = list.as_array().expect("a list").iter();
        BTreeSet::from_iter(entries.filter_map(|one| Some(one["timeline_id"].as_str()?.to_owned())))
    };
    let leftovers = || {
        let status = api.get("/status");
        let space = api.get("/space");
        let processes = status["processes"].as_array().expect("a list").iter();
        let computes = processes.filter(|one| one["role"] == "compute").map(|one| text(&one["id"]));
        let timelines = &seen(&status["timelines"]) | &timelines_with_layers(cluster);

        let mut left = names("project");
        left.extend(computes.filter(|id| *id != "endpoint-main").map(String::from));
        left.extend(&timelines - &seen(&space));
        let problems = status["problems"].as_array().expect("a list").iter().map(text);
        left.extend(
            problems.filter(|one| !one.starts_with("control-plane: it ended")).map(Into::into),
        );
        left
    };
    eventually("only main is left", || {
        std::thread::sleep(Duration::from_millis(500));
        let left = leftovers();
        println!("left: {left:?}");
        left.is_empty()
    });
}

#[test]
fn both_apis_name_the_same_parent_and_any_key_compares_schemas() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.varve(&["branch", "create", "shop:dev"]);
    cluster.varve(&["branch", "create", "shop:child", "--from", "dev"]);
    let api = cluster.api("/api/v2/projects/shop/branches", &["team", "--project", "shop"]);
    let own = cluster.api("/v1/projects/shop", &["ci", "--project", "shop", "--own-branches"]);
    let named = |all: &Value, name: &str| {
        all.as_array().unwrap().iter().find(|one| one["name"] == name).unwrap().clone()
    };
    let branch = |name: &str| named(&api.get("")["branches"], name);
    let check = |parent: &str| {
        assert_eq!(branch("child")["parent_id"], branch(parent)["id"]);
        assert_eq!(named(&own.get("/tree"), "child")["parent"], parent);
    };

    cluster.varve(&["branch", "reset", "shop:dev", "--keep-as", "first"]);
    check("dev");
    let request =
        json!({ "source_branch_id": branch("main")["id"], "preserve_under_name": "second" });
    api.call(&format!("POST /{}/restore", branch("dev")["id"].as_str().unwrap()), request);
    check("second");
    assert_eq!(own.get("/branches/main/diff?base=child")["diff"], "");
}

#[test]
fn a_preview_gets_passwords_and_a_reset_keeps_a_longer_expiry() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    let of_main = cluster.varve(&["role", "create", "app", "--project", "shop"]);
    cluster.varve(&["branch", "set", "shop:main", "--protected"]);
    let api = cluster.api("/api/v2/projects/shop/branches", &["team", "--project", "shop"]);
    let expires_at = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1)).to_string();
    let fields = json!({ "name": "preview", "expires_at": expires_at });
    let made =
        api.call("POST ", json!({ "branch": fields, "endpoints": [{ "type": "read_write" }] }));
    let id = made["branch"]["id"].as_str().unwrap();
    assert_ne!(api.get(&format!("/{id}/roles/app/reveal_password"))["password"], of_main);

    cluster.varve(&["branch", "set", "shop:preview", "--expires", "30d"]);
    let before = api.get(&format!("/{id}?include_deleted=true"));
    assert_eq!(before["warnings"], json!(["include_deleted has no effect in Varve"]));
    let reset = api.call(
        &format!("POST /{id}/restore"),
        json!({ "source_branch_id": made["branch"]["parent_id"] }),
    );
    assert_eq!(reset["branch"]["expires_at"], before["branch"]["expires_at"]);
}
