//! The database that people already have is imported: from a server, from its files, or as a dump.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;

use harness::source::{ROWS, SLOTS, Source};
use harness::{Cluster, as_postgres};

/// Hazards H-I11, H-I17 and H-I19.
#[test]
fn what_this_host_lacks_is_named_before_anything_is_copied() {
    let source = Source::new("session_preload_libraries = 'plpgsql'");
    source.sql("CREATE DATABASE other TEMPLATE template0 LOCALE 'C.UTF-8'");
    source.sql(
        "UPDATE pg_extension SET extname = 'rare';
         UPDATE pg_database SET datctype = 'xx_XX' WHERE datname = 'template0';
         UPDATE pg_database SET datcollversion = '2.17' WHERE datname = 'other';
         CREATE ROLE reader LOGIN PASSWORD 'r'",
    );
    let cluster = Cluster::start(&[]);
    let refusal = |from: &str| cluster.refused(&["import", from, "--project", "prod"]).1;
    let names_all = |text: String| {
        let all = ["extension rare is missing", "locale xx_XX is missing", "C.UTF-8 differs"];
        assert!(all.iter().all(|words| text.contains(words)), "{text}");
    };

    assert!(refusal(&source.url_of("mover:wrong", "app")).contains("password"));
    assert!(refusal(&source.url_of("reader:r", "app")).contains("--dump"));
    names_all(refusal(&source.url()));
    assert_eq!(source.sql(SLOTS), "0");

    assert!(refusal(&source.path("data")).contains("may be running"));
    source.stop("fast");
    names_all(refusal(&source.path("data")));
    source.configure("shared_preload_libraries = 'lost'");
    assert!(refusal(&source.path("data")).contains("library lost is missing"));
    assert!(!cluster.varve(&["project", "list"]).contains("prod"));
}

/// Hazards H-I7, H-I16, H-I17 and H-I19.
#[test]
fn files_and_dumps_are_imported_as_postgres_has_left_them() {
    let source = Source::with_options(
        &["--wal-segsize=64"],
        "timezone = 'Asia/Tokyo'\npassword_encryption = md5",
    );
    source.sql("CREATE ROLE reader LOGIN PASSWORD 'r' IN ROLE pg_read_all_data");
    source.sql("DROP DATABASE postgres");
    let cluster = Cluster::start(&[]);

    let dump = ["import", &source.url_of("reader", "app"), "--project", "dumped", "--dump"];
    assert!(cluster.command(&dump).env("PGPASSWORD", "r").status().unwrap().success());
    assert_eq!(cluster.sql("dumped:main", &format!("SET ROLE reader; {ROWS}")), "1");

    let backup = source.path("backup");
    as_postgres(
        "pg_basebackup",
        &["-d", &source.admin(), "-D", &backup, "-Ft", "-c", "fast", "-N"],
    );
    cluster.varve(&["import", &format!("{backup}/base.tar"), "--project", "tar"]);
    assert_eq!(cluster.sql("tar:main", ROWS), "1");

    // VACUUM leaves empty segments. A crash tears pages, and leaves commits in the WAL alone.
    source.sql("CREATE TABLE rotten AS SELECT 1 AS a; CHECKPOINT; INSERT INTO t VALUES (2)");
    let data = source.path("data");
    let [torn, rotten] = ["t", "rotten"].map(|name| {
        format!("{data}/{}", source.sql(&format!("SELECT pg_relation_filepath('{name}')")))
    });
    source.stop("immediate");
    fs::write(format!("{torn}.1"), "").unwrap();
    for path in [&torn, &rotten] {
        fs::File::options().write(true).open(path).unwrap().write_all_at(&[7; 4096], 4096).unwrap();
    }

    let damaged = cluster.json(&["import", &data, "--project", "folder"])["damaged_pages"].clone();
    assert_eq!(damaged.as_array().map(Vec::len), Some(1), "{damaged}");
    assert!(damaged.to_string().contains(rotten.rsplit('/').next().unwrap()), "{damaged}");
    assert_eq!(cluster.sql("folder:main", ROWS), "1,2");
    let facts = "SELECT pg_relation_size('t'), current_setting('timezone')";
    assert_eq!(cluster.sql("folder:main", facts), "8192|Asia/Tokyo");
    cluster.refused(&["psql", "folder:main", "-c", "TABLE rotten"]);
}

/// Hazard H-I8.
#[test]
fn an_import_fails_if_a_databases_files_are_copied_meanwhile() {
    let (source, cluster) = (Source::new(""), Cluster::start(&[]));
    let arguments = ["import", &source.url(), "--project", "prod", "--max-rate", "1MB"];
    let importing = cluster.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
    source.await_answer("SELECT backup_streamed > 0 FROM pg_stat_progress_basebackup", "t");
    source.sql("CREATE DATABASE copied STRATEGY file_copy");

    let output = importing.wait_with_output().unwrap();
    let refusal = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && refusal.contains("during the base backup"), "{refusal}");
    cluster.refused(&["branch", "create", "prod:early"]);
    source.await_answer(SLOTS, "0");
    source.await_answer("SELECT count(*) FROM pg_stat_progress_basebackup", "0");
}

/// Hazard H-I10.
#[test]
fn a_branch_script_hides_old_values_in_statistics_and_in_the_past() {
    const SEEN: &str = "SELECT (SELECT count(*) FROM people WHERE mail LIKE '%secret%')
        + (SELECT count(*) FROM pg_stats WHERE tablename = 'people'
           AND most_common_vals::text LIKE '%secret%')
        + (SELECT count(*) FROM pg_prepared_xacts)";
    let source = Source::new("max_prepared_transactions = 2");
    source
        .sql("CREATE TABLE people AS SELECT 'secret' AS mail FROM generate_series(1, 10); ANALYZE");
    source.sql(
        "CREATE EXTENSION postgres_fdw; CREATE SERVER s FOREIGN DATA WRAPPER postgres_fdw;
         CREATE TABLE spread (a int) PARTITION BY LIST (a);
         CREATE FOREIGN TABLE far PARTITION OF spread DEFAULT SERVER s",
    );
    source.sql("BEGIN; INSERT INTO people VALUES ('late secret'); PREPARE TRANSACTION 'p'");
    let cluster = source.follow();
    let script = source.path("mask.sql");
    let set_script = |sql| {
        fs::write(&script, sql).unwrap();
        cluster.varve(&["project", "script", "prod", &script]);
    };

    set_script("UPDATE people SET mail = 'x'; SELECT 1 / 0");
    let start = cluster.json(&["branch", "create", "prod:test"])["start_lsn"].clone();
    let (_, refusal) = cluster.refused(&["psql", "prod:test", "--", "-c", SEEN]);
    assert!(refusal.contains("division by zero"), "{refusal}");

    set_script("BEGIN; UPDATE people SET mail = mail || '!'; UPDATE people SET mail = 'x'");
    assert_eq!(cluster.sql("prod:test", SEEN), "0");
    assert_eq!(cluster.sql_at("prod:test", start.as_str().unwrap(), SEEN), "0");

    cluster.sql("prod:test", "INSERT INTO people VALUES ('own')");
    cluster.varve(&["branch", "create", "prod:child", "--from", "test"]);
    assert_eq!(cluster.sql("prod:child", "SELECT count(*) FROM people WHERE mail = 'own'"), "1");
    cluster.varve(&["branch", "reset", "prod:test"]);
    assert_eq!(cluster.sql("prod:test", SEEN), "0");

    cluster.varve(&["branch", "create", "prod:whole", "--without-script"]);
    assert_eq!(cluster.sql("prod:whole", SEEN), "12");

    // A dump has none of the old row versions.
    cluster.varve(&["import", &cluster.way("prod:test").plain().0, "--project", "clean", "--dump"]);
    for (branch, is_found) in [("prod:test", true), ("clean:main", false)] {
        let export = format!("../{}", branch.replace(':', "-"));
        cluster.varve(&["export", branch, &cluster.dir.join(&export).display().to_string()]);
        assert_eq!(!cluster.files_with(&export, "late secret").is_empty(), is_found, "{branch}");
    }
}
