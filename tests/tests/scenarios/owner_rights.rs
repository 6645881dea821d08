//! What a project's owner may do without being a superuser, and what it still may not.

use harness::{Cluster, Way, eventually, postgres_tool};
use serde_json::json;

fn way(cluster: &Cluster, options: &[&str]) -> Way {
    Way(cluster.varve(&[&["connection-string", "shop:main"], options].concat()))
}

#[test]
fn an_owner_administers_and_gets_no_secret() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&[
        "project",
        "create",
        "shop",
        "--extensions",
        "pg_stat_statements,postgres_fdw",
    ]);
    cluster.varve(&[
        "config",
        "set",
        "shared_preload_libraries",
        "pg_stat_statements",
        "--project",
        "shop",
    ]);
    let owner = cluster.way("shop:main");
    owner.sql(
        "CHECKPOINT; SELECT pg_stat_reset(); SET session_replication_role = replica;
         CREATE EXTENSION pg_stat_statements; SELECT pg_stat_statements_reset();
         CREATE EXTENSION postgres_fdw; CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw;
         CREATE USER MAPPING FOR owner SERVER far OPTIONS (password 'hush');
         CREATE TABLE early AS SELECT 1 n; CREATE TABLE guarded (n int);
         CREATE TABLE part () INHERITS (guarded); INSERT INTO part VALUES (1);
         CREATE VIEW around AS TABLE guarded;
         REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
    );
    if owner.sql("SELECT rolcreaterole FROM pg_roles WHERE rolname = user") == "t" {
        owner.sql("CREATE ROLE made; CREATE SCHEMA AUTHORIZATION made CREATE TABLE t ()");
    }

    let api = cluster.api("/v1/projects/shop/branches/main", &["team", "--project", "shop"]);
    api.call("POST /roles", json!({ "name": "first" }));
    api.call("PUT /roles/first", json!({ "access": "none" }));
    api.call("POST /roles", json!({ "name": "reader", "access": "read" }));
    api.call("POST /roles", json!({ "name": "writer", "access": "write" }));
    let [reader, writer] = ["reader", "writer"].map(|role| way(&cluster, &["--role", role]));
    owner.sql(
        "GRANT pg_monitor TO reader; CREATE SCHEMA late CREATE TABLE t (n serial);
         GRANT CONNECT ON DATABASE postgres TO reader, writer",
    );
    writer.sql("INSERT INTO late.t DEFAULT VALUES");
    assert_eq!(reader.sql("SELECT count(*) FROM early, late.t"), "1");
    owner.sql("ALTER TABLE guarded ENABLE ROW LEVEL SECURITY");
    api.call("PUT /roles/writer", json!({ "access": "write", "allow_settings": ["app.y"] }));
    owner.sql("CREATE VIEW later AS TABLE guarded");
    assert_eq!(writer.sql("SELECT count(*) FROM guarded"), "0");
    assert!(reader.psql("DELETE FROM early").unwrap_err().contains("permission denied"));
    owner.sql("REVOKE ALL ON early FROM varve_read_all_tables, varve_write_all_tables");
    api.call("POST /databases", json!({ "name": "other" }));
    api.call("POST /roles", json!({ "name": "third", "access": "read" }));
    for sql in [
        "TABLE early",
        "TABLE around",
        "TABLE part",
        "TABLE later",
        "CREATE TABLE t ()",
        "CREATE SCHEMA owner",
    ] {
        assert!(writer.psql(sql).unwrap_err().contains("permission denied"), "{sql}");
    }
    for role in [&owner, &reader, &writer] {
        for secret in ["TABLE pg_authid", "TABLE pg_user_mapping", "SET ROLE varve_compute_reader"]
        {
            assert!(role.psql(secret).unwrap_err().contains("permission denied"), "{secret}");
        }
    }
    let counted = owner.sql("SELECT query FROM pg_stat_statements");
    assert!(counted.contains("guarded") && !counted.contains("hush") && !counted.contains("SCRAM"));

    let dump = tempfile::NamedTempFile::new().unwrap();
    let dump = dump.path().to_str().unwrap();
    cluster.varve(&["top", "shop:main"]);
    owner.sql("CREATE DATABASE again TEMPLATE template0");
    postgres_tool("pg_dump", &["-Fc", "-f", dump, &owner.plain().0]);
    postgres_tool(
        "pg_restore",
        &["-1", "-d", &way(&cluster, &["--database", "again"]).plain().0, dump],
    );
    owner.sql("ALTER DATABASE again IS_TEMPLATE true; REVOKE ALL ON DATABASE postgres FROM writer");
    api.call("DELETE /databases/again", json!(null));
    api.call("DELETE /roles/writer", json!(null));

    let allow = |name| api.send("PUT /roles/owner", json!({ "allow_settings": [name] })).unwrap().0;
    assert_eq!(["app.x", "plperl.on_init", "log_statement"].map(allow), [200, 403, 403]);
    owner.sql("ALTER DATABASE postgres SET app.x = 'y'");
    for (drop, expected) in [(false, "t"), (true, "")] {
        api.call("POST /databases/postgres/publish", json!({ "name": "feed", "drop": drop }));
        assert_eq!(owner.sql("SELECT puballtables FROM pg_publication"), expected);
    }
    owner.sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL",
    );

    // As in a project that an earlier version has made.
    let undo = "REVOKE pg_checkpoint FROM owner; DELETE FROM pg_shdescription WHERE classoid = 1;
        REVOKE ALL ON FOREIGN DATA WRAPPER postgres_fdw FROM pg_database_owner";
    cluster.varve(&["psql", "shop:main", "-U", "varve_compute", "-c", undo]);
    assert!(owner.psql("CHECKPOINT").is_err());
    cluster.varve(&["endpoint", "restart", "shop:main"]);
    eventually("it has its rights", || {
        owner.psql("CHECKPOINT; CREATE SERVER s FOREIGN DATA WRAPPER postgres_fdw").is_ok()
    });
}
