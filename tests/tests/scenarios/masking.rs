//! A masked copy of a followed server has none of its real values, wherever they were.

use std::path::Path;
use std::process::Command;

use harness::source::Source;
use harness::{Cluster, eventually};
use serde_json::{Value, json};

/// Is part of each real value.
const REAL: &str = "planted";
/// Is part of values that the rules keep. It shows that a search would find the others.
const KEPT: &str = "harmless";

const SHOP: &str = r"
    CREATE ROLE app LOGIN PASSWORD 'planted'; ALTER ROLE app SET app.token = 'planted';
    ALTER ROLE app SET work_mem = '7MB'; ALTER DATABASE app SET app.key = 'planted';
    CREATE DOMAIN mail AS varchar(60) NOT NULL;
    CREATE DOMAIN tier AS text CHECK (VALUE IN ('free', 'paid'));
    CREATE DOMAIN digits AS text CHECK (VALUE ~ '^\d+$'); CREATE DOMAIN voucher AS digits;
    CREATE TABLE plans AS SELECT tier 'free', voucher '4711', digits '7' AS login;
    CREATE TABLE _prisma_migrations AS SELECT text 'planted' AS logs;
    CREATE ROLE varve_read_all_tables;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO varve_read_all_tables;
    CREATE TABLE users (id serial PRIMARY KEY, email mail UNIQUE, name text, phone char(16) UNIQUE,
        token uuid, notes text, data jsonb, born date, label text, picture oid,
        state text CHECK (state IN ('new', 'old')),
        shout text GENERATED ALWAYS AS (upper(email) || email) STORED);
    ALTER TABLE users ALTER notes SET STORAGE EXTERNAL, OWNER TO app, ENABLE ROW LEVEL SECURITY;
    CREATE INDEX ON users (name); CREATE UNIQUE INDEX ON users (lower(email));
    CREATE TABLE audit (old text); CREATE TABLE old_audit (reason text) INHERITS (audit);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO public.audit VALUES (NEW); RETURN NEW; END';
    CREATE TRIGGER note AFTER INSERT OR UPDATE ON users FOR EACH ROW EXECUTE FUNCTION note();
    ALTER TABLE users ENABLE ALWAYS TRIGGER note;
    INSERT INTO users SELECT nextval('users_id_seq'), 'planted' || i || '@shop.test',
        'planted' || i % 3, 'planted ' || i, gen_random_uuid(), repeat(E'planted\t\n\\', 900),
        to_jsonb('planted'::text), '1980-05-06', 'harmless', 4711, 'new'
        FROM generate_series(1, 100) i;
    INSERT INTO old_audit VALUES ('planted', 'planted');
    CREATE TABLE orders (buyer bigint REFERENCES users, contact text REFERENCES users (email))
        PARTITION BY HASH (buyer);
    CREATE TABLE orders_0 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE orders_1 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    INSERT INTO orders SELECT id, email FROM users;
    CREATE MATERIALIZED VIEW mails AS SELECT email FROM users;
    CREATE MATERIALIZED VIEW counted AS SELECT count(*), max(email) FROM mails;
    SELECT lo_from_bytea(4711, 'planted'); GRANT SELECT ON LARGE OBJECT 4711 TO app;
    CREATE EXTENSION postgres_fdw;
    CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw OPTIONS (dbname 'planted');
    CREATE USER MAPPING FOR app SERVER far OPTIONS (password 'planted');
    CREATE SUBSCRIPTION news CONNECTION 'password=planted' PUBLICATION news WITH (connect = off);
    CREATE TABLE events (tag text); CREATE FUNCTION tell() RETURNS event_trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO public.events VALUES (tg_tag); END';
    CREATE EVENT TRIGGER tell ON ddl_command_end EXECUTE FUNCTION tell();
    ALTER EVENT TRIGGER tell ENABLE ALWAYS; ANALYZE; TRUNCATE events";
/// UTF-8 has no character for the byte of its label.
const SECOND: &str = r"CREATE TABLE letters AS SELECT text 'planted' body, text E'\x81' AS label;
    SELECT lo_from_bytea(7, 'harmless')";
/// What a user changes in the first rules.
const CHOICES: [(&str, &str); 6] = [
    ("\"app.mode\" = \"drop\"", "\"app.mode\" = \"keep\""),
    ("\nid = \"keep\"", "\nid = \"hash\""),
    ("\nbuyer = \"keep\"", "\nbuyer = \"hash\""),
    ("\nlabel = \"hash\"", "\nlabel = \"keep\""),
    ("old_audit]\n", "old_audit]\nrows = \"none\"\n"),
    ("second]\nlarge_objects = \"empty\"", "second]\nlarge_objects = \"keep\""),
];
const FACTS: &str = "SELECT
    (SELECT count(*) FROM orders JOIN users ON (buyer, contact) = (id, email)),
    (SELECT count(*) FROM audit), (SELECT count(*) FROM events), (SELECT count FROM counted),
    (SELECT count(*) FROM pg_index WHERE indrelid = 'users'::regclass AND indisunique),
    (SELECT count(*) FROM pg_event_trigger WHERE evtenabled = 'A'),
    (SELECT count(*) FROM pg_user_mappings),
    (SELECT count(*) > 9 FROM pg_stats WHERE tablename = 'users'),
    (SELECT DISTINCT (born, state, data, length(lo_get(picture)))::text FROM users),
    (SELECT lomacl::text ~ 'app=r' FROM pg_largeobject_metadata),
    (SELECT rolconfig FROM pg_roles WHERE rolname = 'app'), current_setting('geqo_effort'),
    (SELECT max(id) > 100 AND max(id) < nextval('users_id_seq') FROM users)";
const MODE: &str = "SELECT current_setting('app.mode', true)";
const MASKS: &str = "SELECT md5(string_agg(id || email, '' ORDER BY id)) FROM users";

/// The files below `dir` that have `text`, in any case of letters.
fn files_with(dir: &Path, text: &str) -> String {
    let output = Command::new("grep").args(["-rliF", text]).arg(dir).output().expect("grep runs");
    String::from_utf8_lossy(&output.stdout).into()
}

/// Calls each route with a key for the masked project, for that project and for the real one.
fn walk_routes(cluster: &Cluster) {
    let api = cluster.api("", &["developer", "--project", "safe"]);
    let rows = json!({ "sql": "SELECT * FROM users, pg_stats LIMIT 99" });
    assert!(api.call("POST /v1/projects/safe/branches/dev/sql", rows).to_string().contains(KEPT));
    let description: Value = serde_json::from_str(&cluster.varve(&["openapi", "control-plane"]))
        .expect("the description of the API");
    let mut answered = 0;
    for method in ["get", "put", "post", "delete"] {
        let routes = description["paths"].as_object().expect("routes").iter();
        for (route, _) in routes.filter(|(_, methods)| methods.get(method).is_some()) {
            for project in ["safe", "prod"] {
                let fill = |part| match part {
                    "{project}" => project,
                    "{role}" | "{database}" => "app",
                    _ if part.starts_with('{') => "dev",
                    _ => part,
                };
                let path = Vec::from_iter(route.split('/').map(fill)).join("/");
                let request = format!("{} {path}", method.to_uppercase());
                let body = if method == "get" { Value::Null } else { json!({}) };
                let (status, text) = api.send_for_text(&request, body).expect("an answer");
                assert!(!text.to_lowercase().contains(REAL), "{request}: {text}");
                assert!(status == 403 || !path.contains("/prod"), "{request}: {status} {text}");
                answered += u32::from(status == 200);
            }
        }
    }
    assert!(answered > 25, "{answered}");
}

/// The same for the routes that need a commit or a second moment, and for a snapshot.
fn walk_changes(cluster: &Cluster) {
    let api = cluster.api("/v1/projects/safe", &["historian", "--project", "safe"]);
    api.call("POST /snapshots", json!({ "name": "first", "branch": "dev" }));
    cluster.sql("safe:dev", "DELETE FROM orders; DELETE FROM users");
    let read = |request: &str, body: Value| {
        let (status, text) = api.send_for_text(request, body).expect("an answer");
        assert!(status == 200 && !text.to_lowercase().contains(REAL), "{request}: {text}");
        text
    };
    let listed = read("GET /branches/dev/commits?since=@first&table=users", Value::Null);
    let lines = listed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let commit =
        lines.filter_map(|line| Some(line["commit"]["commit"].as_str()?.to_owned())).next_back();
    let commit = format!("/branches/dev/commits/{}", commit.expect("a commit"));
    for (request, body) in [
        (format!("GET {commit}"), Value::Null),
        (format!("POST {commit}/undo"), json!({})),
        ("GET /branches/dev/diff/rows?base=dev&base_at=@first".into(), Value::Null),
        ("GET /branches/dev/diff/rows?base=main&unmasked=true".into(), Value::Null),
        ("POST /branches/dev/bisect".into(), json!({ "sql": "TABLE users", "from": "@first" })),
    ] {
        assert!(read(&request, body).contains(KEPT), "{request}");
    }
    api.call("POST /branches/dev/restore", json!({ "at": "@first" }));
}

/// The same for the routes of Neon's API that read.
fn walk_neons_routes(cluster: &Cluster) {
    let api = cluster.api("/api/v2", &["neon", "--project", "safe"]);
    let read = |path: &str| {
        let (status, text) =
            api.send_for_text(&format!("GET {path}"), Value::Null).expect("an answer");
        assert!(status == 200 && !text.to_lowercase().contains(REAL), "{path}: {status} {text}");
        serde_json::from_str::<Value>(&text).expect("JSON")
    };
    let id = |all: &Value| all[0]["id"].as_str().expect("an id").to_owned();
    let projects = read("/projects")["projects"].take();
    assert_eq!(projects.as_array().map(Vec::len), Some(1));
    let project = format!("/projects/{}", id(&projects));
    let branch =
        format!("{project}/branches/{}", id(&read(&format!("{project}/branches"))["branches"]));
    for part in
        ["", "/endpoints", "/operations", "/connection_uri?database_name=app&role_name=varve_admin"]
    {
        read(&format!("{project}{part}"));
    }
    for part in ["", "/endpoints", "/roles", "/databases", "/schema?db_name=app"] {
        read(&format!("{branch}{part}"));
    }
}

/// Hazard H-I10.
#[test]
fn no_planted_value_reaches_a_masked_project_or_its_key() {
    let source = Source::new("geqo_effort = 7");
    source.sql(SHOP);
    source.sql("CREATE DATABASE second ENCODING WIN1252 TEMPLATE template0");
    harness::postgres_tool("psql", &[&source.url_of("admin", "second"), "-Xqc", SECOND]);
    let cluster = source.follow();
    cluster.varve(&["config", "set", "app.secret", REAL, "--project", "prod"]);
    cluster.varve(&["config", "set", "app.mode", KEPT, "--project", "prod"]);
    let script = source.path("script.sql");
    std::fs::write(&script, "INSERT INTO t VALUES (2)").unwrap();
    cluster.varve(&["project", "script", "prod", &script, "--database", "app"]);

    let file = source.path("rules.toml");
    let init = ["mask", "init", "--project", "prod", "-o", &file];
    let edit = |old: &str, new: &str| {
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(text.contains(old), "{old}: {text}");
        std::fs::write(&file, text.replace(old, new)).unwrap();
    };
    cluster.varve(&init);
    CHOICES.into_iter().for_each(|(old, new)| edit(old, new));
    let apply = ["mask", "apply", &file, "--project", "prod", "--into", "safe"];
    let address = cluster.json(&["status"])["proxies"][0]["api"][0].clone();
    let mut remote = cluster.command(&apply);
    remote.env("VARVE_API", format!("https://{}", address.as_str().unwrap()));
    remote.env("VARVE_API_KEY", cluster.varve(&["api-key", "create", "admin", "--cluster"]));
    let output = remote.env("VARVE_CA_FILE", cluster.authority_file()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    cluster.varve(&["branch", "create", "safe:dev"]);
    let facts = "100|100|0|100|4|2|0|t|(1980-01-01,new,{},0)|t|{work_mem=7MB}|7|t";
    assert_eq!(cluster.sql("safe:dev", FACTS), facts);
    assert_eq!(cluster.sql("safe:dev", "SELECT to_regrole('varve_admin_of_source')"), "");
    let counts = ["safe:main", "safe:dev"].map(|own| cluster.sql(own, "SELECT count(*) FROM t"));
    assert_eq!(counts, ["1", "2"], "the branch script runs only on branches of the copy");
    let query = "SELECT length(body), ascii(label), encode(lo_get(7), 'escape') FROM letters";
    let second = cluster.varve(&["psql", "safe:dev", "-XAt", "-d", "second", "-c", query]);
    assert_eq!(second, format!("16|129|{KEPT}"));
    let masks = cluster.sql("safe:main", MASKS);

    let export = source.path("export");
    cluster.varve(&["export", "safe:dev", &export]);
    assert_eq!(files_with(export.as_ref(), REAL), "");
    assert_ne!(files_with(export.as_ref(), KEPT), "");
    let timeline = cluster.timeline_of("safe:main");
    let stored = |text| {
        let is_own = |file: &String| file.contains(&timeline) || file.contains("-safe");
        Vec::from_iter(cluster.files_with("", text).into_iter().filter(is_own))
    };
    assert!(stored(REAL).is_empty() && !stored(KEPT).is_empty(), "{:?}", stored(REAL));

    source.sql("ALTER TABLE users ADD nickname text DEFAULT 'planted'");
    let (_, said) = cluster.refused(&["refresh", "--project", "safe"]);
    assert!(said.contains("app.public.users.nickname has no rule"), "{said}");
    cluster.varve(&init);
    edit("nickname = \"hash\"", "nickname = { sql = \"nickname::int\" }");
    let (_, said) = cluster.refused(&apply);
    assert!(said.contains("SQLSTATE 22P02") && !said.contains(REAL), "{said}");
    let (_, said) = cluster.refused(&["refresh", &source.admin(), "--dump", "--project", "safe"]);
    assert!(said.contains("would mix masked data"), "{said}");
    for promotion in [&["promote", "safe"][..], &["promote", "safe", "--check"]] {
        assert!(cluster.refused(promotion).1.contains("would lose its rules"));
    }
    walk_changes(&cluster);
    walk_neons_routes(&cluster);
    walk_routes(&cluster);

    edit("nickname::int", "unnest(ARRAY[nickname])");
    assert!(cluster.refused(&apply).1.contains("set-returning functions are not allowed"));
    edit("unnest(ARRAY[nickname])", "rolsuper FROM pg_roles WHERE rolname = session_user)");
    edit("\"rolsuper", "\"(SELECT rolsuper");
    edit("\"app.mode\" = \"keep\"", "\"app.mode\" = \"drop\"");
    assert_eq!(cluster.sql("safe:main", MODE), KEPT);
    cluster.varve(&apply);
    assert_eq!(cluster.sql("safe:main", MODE), "");
    assert_eq!(cluster.sql("safe:main", "SELECT DISTINCT nickname FROM users"), "f");
    assert_eq!(cluster.sql("safe:main", MASKS), masks, "the key stays the same");
    let shown = cluster.varve(&["mask", "show", "--project", "safe"]);
    assert_eq!(shown, std::fs::read_to_string(&file).unwrap().trim());

    source.sql("INSERT INTO t VALUES (3)");
    cluster.varve(&["refresh", "--project", "prod"]);
    let mut masking = Value::Null;
    eventually("the new copy is masked too", || {
        masking = cluster.json(&["refresh", "--show", "--project", "safe"])["operation"].take();
        masking.is_string()
    });
    cluster.varve(&["operation", "wait", masking.as_str().unwrap()]);
    assert_eq!(cluster.sql("safe:main", "SELECT count(*) FROM t"), "2");
}
