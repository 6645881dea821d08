//! The database that people already have is imported: from a server, from its files, or as a dump.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, PermissionsExt as _, chown};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::source::{NOISE, ROWS, SLOTS, Source};
use harness::{
    Cluster, PgBouncer, as_postgres, disk_bytes, eventually, postgres_dir, postgres_user, query,
};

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

    let server = format!("host=127.0.0.1 port={} user=admin dbname=app", source.port);
    let pooler = PgBouncer::start("127.0.0.1", &format!("{server} pool_mode=transaction"), "");
    let (_, of_dump) = cluster.refused(&["import", &pooler.url, "--project", "prod", "--dump"]);
    for said in [of_dump, refusal(&pooler.url)] {
        assert!(said.contains("is a pooler"), "{said}");
    }
    assert_eq!(query(&pooler.url, ROWS), "1");
    drop(pooler);

    let of_standby = format!("{}?target_session_attrs=standby", source.admin());
    assert!(refusal(&of_standby).contains("no standby"));
    let (_, said) = cluster.refused(&["import", &of_standby, "--project", "prod", "--dump"]);
    assert!(said.contains("not in hot standby mode"), "{said}");

    assert!(refusal(&source.url_of("mover:wrong", "app")).contains("password"));
    assert!(refusal(&source.url_of("reader:r", "app")).contains("--dump"));
    names_all(refusal(&source.url()));
    assert_eq!(source.sql(SLOTS), "0");
    source.sql("SELECT pg_create_physical_replication_slot('s' || generate_series(1, 10))");
    assert!(refusal(&source.url()).contains("no free replication slot"));

    assert!(refusal(&source.path("data")).contains("may be running"));
    source.stop("fast");
    names_all(refusal(&source.path("data")));
    source.configure("shared_preload_libraries = 'lost'");
    assert!(refusal(&source.path("data")).contains("library lost is missing"));
    assert!(!cluster.varve(&["project", "list"]).contains("prod"));
}

/// Hazard H-I17. No such builds are at hand, so the source's system catalogs pretend.
#[test]
fn a_server_of_another_kind_is_refused_by_name() {
    let source = Source::new("");
    let cluster = Cluster::start(&[]);
    let refusal_after = |sql: &str| {
        source
            .sql(&format!("SET allow_system_table_mods = on; SET search_path = pg_catalog; {sql}"));
        cluster.refused(&["import", &source.url(), "--project", "prod"]).1
    };

    let refusal = refusal_after(
        "ALTER FUNCTION pg_get_wal_resource_managers RENAME TO real_managers;
         CREATE FUNCTION pg_get_wal_resource_managers(OUT rm_name text, OUT rm_builtin bool)
             LANGUAGE sql AS $$SELECT 'columns', false$$",
    );
    assert!(refusal.contains("WAL of its own kind, for 'columns'"), "{refusal}");

    let refusal = refusal_after(
        "ALTER VIEW pg_settings RENAME TO real_settings;
         CREATE VIEW pg_settings AS SELECT name, category, source,
             CASE name WHEN 'block_size' THEN '32768' ELSE setting END AS setting
             FROM real_settings;
         GRANT SELECT ON pg_settings TO PUBLIC",
    );
    assert!(refusal.contains("block_size = 32768"), "{refusal}");

    let refusal = refusal_after(
        "ALTER FUNCTION current_setting(text) RENAME TO real_setting;
         CREATE FUNCTION current_setting(text) RETURNS text LANGUAGE sql AS $$SELECT '140012'$$",
    );
    assert!(refusal.contains("PostgreSQL 14") && refusal.contains("--dump"), "{refusal}");
}

/// Hazards H-I17 and H-I18. Only the distribution's Postgres has TLS.
#[test]
fn a_server_as_debian_lays_it_out_is_followed_over_tls() {
    let source = Source::new("timezone = 'Asia/Tokyo'");
    source.sql("ALTER ROLE mover SET search_path = elsewhere");
    let [key, certificate, other] = ["key", "certificate", "other"].map(|name| source.path(name));
    for made in [&other, &certificate] {
        let options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=source -addext \
                       subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
        let mut openssl = Command::new("openssl");
        openssl.args(options.split(' ')).args(["-keyout", &key, "-out", made]);
        assert!(openssl.output().unwrap().status.success());
    }
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    chown(&key, postgres_user(), None).unwrap();

    source.stop("fast");
    let hba =
        "host all admin 127.0.0.1/32 trust\nhostssl all,replication all 127.0.0.1/32 password";
    fs::write(source.path("pg_hba.conf"), hba).unwrap();
    source.configure(&format!(
        "data_directory = '{}'\nssl = on\nssl_key_file = '{key}'\nssl_cert_file = '{certificate}'",
        source.path("data")
    ));
    for name in ["postgresql.conf", "pg_ident.conf"] {
        fs::rename(source.path(&format!("data/{name}")), source.path(name)).unwrap();
    }
    as_postgres("pg_ctl", &["-D", &source.path(""), "-w", "-l", &source.path("log"), "start"]);

    let cluster = Cluster::start(&[]);
    let url = |authority| format!("{}?sslmode=verify-full&sslrootcert={authority}", source.url());
    let (_, refusal) = cluster.refused(&["import", &url(&other), "--project", "prod"]);
    assert!(refusal.contains("certificate"), "{refusal}");
    cluster.varve(&["import", &url(&certificate), "--project", "prod", "--follow"]);
    source.sql("INSERT INTO t VALUES (2)");
    assert_eq!(cluster.rows_of_new("prod:test"), "1,2");
    let settings = cluster.sql("prod:test", "SHOW timezone; SHOW search_path");
    assert_eq!(settings, "Asia/Tokyo\n\"$user\", public");

    source.sql("GRANT pg_read_all_data TO mover");
    cluster.varve(&["import", &url(&certificate), "--project", "dumped", "--dump"]);
}

/// Sets the directory `backup` of tar files up for a recovery that Varve cannot run.
fn check_refusal_of_recovery_target(cluster: &Cluster, backup: &str) {
    let target = "recovery_target_name = 'before'";
    fs::write(format!("{backup}/postgresql.auto.conf"), target).expect("room");
    fs::write(format!("{backup}/recovery.signal"), "").expect("room");
    let mut tar = Command::new("tar");
    tar.args(["-rf", "base.tar", "postgresql.auto.conf", "recovery.signal"]).current_dir(backup);
    assert!(tar.status().expect("tar runs").success());
    let (_, refusal) = cluster.refused(&["import", backup, "--project", "spoilt"]);
    assert!(refusal.contains("recovery.signal and recovery_target_name"), "{refusal}");
}

/// Hazards H-I7, H-I16, H-I17 and H-I19.
#[test]
fn files_and_dumps_are_imported_as_postgres_has_left_them() {
    let source = Source::with_options(
        &["--wal-segsize=64"],
        "timezone = 'Asia/Tokyo'\npassword_encryption = md5",
    );
    source.sql("CREATE ROLE reader LOGIN PASSWORD 'r'; ALTER TABLE t ENABLE ROW LEVEL SECURITY");
    source.sql("CREATE SEQUENCE counter; SELECT lo_create(4242)");
    source.sql("DROP DATABASE postgres");
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&["a page with a wrong checksum"]);

    let dump = ["import", &source.url_of("reader", "app"), "--project", "dumped", "--dump"];
    let refusal = cluster.command(&dump).env("PGPASSWORD", "r").output().unwrap().stderr;
    let refusal = String::from_utf8_lossy(&refusal);
    for lack in ["GRANT pg_read_all_data", "BYPASSRLS", "large object 4242"] {
        assert!(refusal.contains(lack), "{refusal}");
    }
    assert!(!cluster.varve(&["project", "list"]).contains("dumped"));
    source.sql(
        "GRANT pg_read_all_data TO reader; ALTER ROLE reader BYPASSRLS;
         GRANT SELECT ON LARGE OBJECT 4242 TO reader",
    );
    assert!(cluster.command(&dump).env("PGPASSWORD", "r").status().unwrap().success());
    assert_eq!(cluster.sql("dumped:main", &format!("SET ROLE reader; {ROWS}")), "1");
    let again = ["import", &source.url_of("mover:wrong", "app"), "--project", "dumped", "--dump"];
    assert!(cluster.refused(&again).1.contains("'dumped' exists"));

    let backup = source.path("backup");
    as_postgres(
        "pg_basebackup",
        &["-d", &source.admin(), "-D", &backup, "-Ft", "-c", "fast", "-N"],
    );
    cluster.varve(&["import", &format!("{backup}/base.tar"), "--project", "tar"]);
    assert_eq!(cluster.sql("tar:main", ROWS), "1");
    check_refusal_of_recovery_target(&cluster, &backup);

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

    // No WAL repairs what is changed between two runs of the command.
    let obstacle = format!("{data}/pg_twophase/00000999");
    let mixed = ["import", &data, "--project", "mixed"];
    fs::File::create(&obstacle).unwrap().set_len(49 << 20).unwrap();
    assert!(cluster.refused(&mixed).1.contains("too much"));
    assert!(cluster.refused(&mixed).1.contains("too much"));
    fs::copy(&torn, &rotten).unwrap();
    assert!(cluster.refused(&mixed).1.contains("have changed since"));
    fs::remove_file(obstacle).unwrap();
}

/// Hazard H-I8.
#[test]
fn an_import_fails_if_a_databases_files_are_copied_meanwhile() {
    let source = Source::new("");
    let cluster = Cluster::start(&[]);
    source.sql("SET password_encryption = md5; CREATE ROLE old LOGIN PASSWORD 'o'");
    let arguments = ["import", &source.admin(), "--project", "prod", "--max-rate", "1MB"];
    let importing = cluster.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
    source.await_answer("SELECT backup_streamed > 0 FROM pg_stat_progress_basebackup", "t");
    assert!(cluster.varve(&["project", "list"]).contains("importing"));
    source.sql("CREATE DATABASE copied STRATEGY file_copy");

    let output = importing.wait_with_output().unwrap();
    let refusal = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && refusal.contains("during the base backup"), "{refusal}");
    assert!(refusal.contains("the passwords of old are kept as MD5"), "{refusal}");
    cluster.refused(&["branch", "create", "prod:early"]);
    source.await_answer(SLOTS, "0");
    source.await_answer("SELECT count(*) FROM pg_stat_replication", "0");
}

/// Hazards H-I7 and H-I15.
#[test]
fn an_import_stores_nothing_twice_after_a_break_and_begins_at_its_end() {
    // Between two backups its WAL has no images, which would hide a wrong page.
    let source = Source::new("max_wal_senders = 2\nfull_page_writes = off\nautovacuum = off");
    source.sql(NOISE);
    // Otherwise the WAL would have an image of each page whose hints are set during a backup.
    source.sql("VACUUM noise");
    let cluster = Cluster::start(&[]);
    let stored = || disk_bytes(&cluster.dir.join("objects"));
    let before = stored();

    let arguments = ["import", &source.url(), "--project", "prod", "--max-rate", "20MB"];
    let importing = cluster.command(&arguments).stderr(Stdio::piped()).spawn().unwrap();
    let is_far = "SELECT backup_streamed > backup_total * 0.6 FROM pg_stat_progress_basebackup";
    source.await_answer(is_far, "t");
    let inside = source.sql("SELECT pg_current_wal_lsn()");
    source.sql("SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_progress_basebackup");
    source.sql("INSERT INTO t VALUES (2); UPDATE noise SET i = -i WHERE i % 400 = 0");
    cluster.await_problem("is not imported yet: the base backup has broken off");
    // The command has to see that too.
    std::thread::sleep(Duration::from_secs(2));
    cluster.crash("endpoint-prod%3Amain");
    let output = importing.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("keeps what it had"), "{said}");

    cluster.refused(&["branch", "create", "prod:torn", "--at", &inside]);
    assert_eq!(cluster.sql("prod:main", ROWS), "1,2");
    let digest = "SELECT count(*), sum(hashtext(noise::text)) FROM noise";
    assert_eq!(cluster.sql("prod:main", digest), source.sql(digest));
    // The system catalogs take 8 MB.
    eventually("each page is stored once", || stored() - before < 84_000_000);
}

/// Hazards H-I7 and H-I15.
#[test]
fn a_copy_that_keeps_failing_spares_the_source_and_does_not_go_on_from_a_standby() {
    let source = Source::new("log_checkpoints = on");
    let standby = Source::standby_of(&source.admin());
    let cluster = Cluster::start(&[]);
    let closed = source.path("data/lost+found");
    fs::DirBuilder::new().mode(0o000).create(&closed).unwrap();
    let checkpoints = || {
        let log = fs::read_to_string(source.path("log")).unwrap();
        log.matches("checkpoint starting").count()
    };

    let before = checkpoints();
    cluster.varve(&["import", &source.url(), "--project", "prod", "--no-wait"]);
    cluster.await_problem("lost+found");
    let (_, refusal) = cluster.refused(&["import", &standby.url(), "--project", "prod"]);
    assert!(refusal.contains("another standby"), "{refusal}");
    std::thread::sleep(Duration::from_secs(13));
    assert_eq!(checkpoints(), before + 1);

    fs::remove_dir(closed).unwrap();
    cluster.varve(&["import", &source.url(), "--project", "prod"]);
    assert_eq!(cluster.sql("prod:main", ROWS), "1");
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
         CREATE FOREIGN TABLE far PARTITION OF spread DEFAULT SERVER s;
         CREATE TABLE near PARTITION OF spread FOR VALUES IN (1); INSERT INTO near VALUES (1);
         CREATE TABLE whole (a int) PARTITION BY LIST (a);
         CREATE TABLE part PARTITION OF whole DEFAULT; INSERT INTO whole VALUES (1)",
    );
    // As on data that another cluster has masked and exported.
    source.sql("INSERT INTO pg_shdescription SELECT generate_series(1, 20), 1, 'other marks'");
    source.sql("BEGIN; INSERT INTO people VALUES ('late secret'); PREPARE TRANSACTION 'p'");
    let cluster = source.follow();
    cluster.expect_errors(&["division by zero"]);
    let script = source.path("mask.sql");
    let set_script = |sql| {
        fs::write(&script, sql).unwrap();
        cluster.varve(&["project", "script", "prod", &script]);
    };

    set_script("UPDATE people SET mail = 'x'; SELECT 1 / 0");
    let typo = cluster.refused(&["project", "script", "prod", &script, "--database", "ap"]).1;
    assert!(typo.contains("has no database 'ap'"), "{typo}");
    let start = cluster.json(&["branch", "create", "prod:test"])["start_lsn"].clone();
    let (_, refusal) = cluster.refused(&["psql", "prod:test", "--", "-c", SEEN]);
    assert!(refusal.lines().next().unwrap().contains("division by zero"), "{refusal}");

    set_script("BEGIN; UPDATE people SET mail = mail || '!'; UPDATE people SET mail = 'x'");
    assert_eq!(cluster.sql("prod:test", SEEN), "0");
    assert_eq!(cluster.sql_at("prod:test", start.as_str().unwrap(), SEEN), "0");
    let analyzed = "SELECT tablename, pg_stat_get_analyze_count(tablename::text::regclass)
        FROM pg_stats WHERE tablename IN ('near', 'whole', 'part') ORDER BY 1";
    assert_eq!(cluster.sql("prod:test", analyzed), "near|1\npart|1\nwhole|1");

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

/// Hazard H-I10.
#[test]
fn an_owner_who_is_no_superuser_corrects_a_script_by_the_line_of_its_error() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(&[
        "SQLSTATE",
        "the branch script has failed",
        "compute is exiting: line",
    ]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.varve(&["database", "create", "app", "--project", "shop"]);
    let psql = |branch, sql| cluster.varve(&["psql", branch, "--", "-d", "app", "-XAtqc", sql]);
    psql(
        "shop:main",
        "CREATE TABLE t AS SELECT 'secret' AS a;
         ALTER TABLE t ADD UNIQUE (a) INITIALLY DEFERRED;
         CREATE TABLE hidden (a int);
         ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    );
    let file = cluster.dir.with_file_name("mask.sql").display().to_string();
    let set_script = |sql: &str, options: &[&str]| {
        fs::write(&file, sql).unwrap();
        cluster.varve(&[&["project", "script", "shop", &file], options].concat());
    };
    let failure = || cluster.refused(&["psql", "shop:test", "--", "-c", "SELECT"]).1;

    set_script(
        "SELECT ';';\n\nUPDATE t\nSET a = repeat(a || chr(10), 2000)::int",
        &["--database", "app"],
    );
    cluster.varve(&["branch", "create", "shop:test"]);
    // Each command has the script run once, and nothing else does.
    for _ in 0..2 {
        let began = Instant::now();
        assert!(failure().contains("line 3: invalid input syntax"));
        assert!(began.elapsed() < Duration::from_secs(70), "it has waited for its timeout");
    }
    let way = cluster.way("shop:test").plain().0;
    let mut client = Command::new(postgres_dir().join("bin/psql"));
    let told = String::from_utf8(client.args([&way, "-Xwc", ""]).output().unwrap().stderr).unwrap();
    assert!(told.contains("script has failed") && !told.contains("secret"), "{told}");
    let export = cluster.dir.with_file_name("export").display().to_string();
    let (_, refusal) = cluster.refused(&["export", "shop:test", &export]);
    assert!(refusal.contains("'shop:test' is read through a temporary branch"), "{refusal}");
    let status = cluster.varve(&["status", "--project", "shop"]);
    let mentions = status.split("\n! ").filter(|problem| problem.contains("invalid input"));
    assert_eq!(mentions.count(), 1, "{status}");
    assert!(cluster.varve(&["endpoint", "list", "--project", "shop"]).contains("has failed"));
    let log = cluster.varve(&["logs", "shop:test", "--lines", "100000"]);
    assert_eq!(log.matches("the compute is exiting").count(), 2);

    for (sql, error) in [
        ("SELECT 'é';\nUPDATE t\nSET a = b", "line 3: column \"b\""),
        ("INSERT INTO t TABLE t;\nSELECT", "at its commit: duplicate key"),
        ("UPDATE hidden SET a = 0", "line 1: query would be affected by row-level security"),
    ] {
        set_script(sql, &[]);
        eventually(error, || failure().contains(error));
    }
    let reset = cluster.output(&["branch", "reset", "shop:test", "--json"]);
    assert!(String::from_utf8_lossy(&reset.stdout).contains("script_failed"));
    let said = String::from_utf8_lossy(&reset.stderr);
    assert_eq!((reset.status.code(), said.matches("line 1").count()), (Some(4), 1), "{said}");
    let (_, refusal) = cluster.refused(&["project", "script", "shop", "--remove"]);
    assert!(refusal.contains("start or delete 'shop:test'"), "{refusal}");
    set_script("UPDATE t SET a = 'masked'", &[]);
    assert_eq!(psql("shop:test", "TABLE t"), "masked");

    cluster.varve(&["project", "script", "shop", "--remove"]);
    cluster.varve(&["branch", "create", "shop:whole"]);
    assert_eq!(psql("shop:whole", "TABLE t"), "secret");
}

/// Hazard H-I10. The catalog reaches the object store before the WAL does.
#[test]
fn a_restore_that_loses_a_first_start_does_not_open_the_parents_data() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 'secret' AS a; CREATE ROLE app PASSWORD 'p'");
    let dir = tempfile::tempdir().unwrap();
    let [script, copy] =
        ["mask.sql", "copy"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&script, "UPDATE t SET a = 'masked'").unwrap();
    cluster.varve(&["branch", "create", "empty", "--schema-only", "--new-passwords"]);
    cluster.varve(&["project", "script", "default", &script]);
    cluster.varve(&["branch", "create", "masked"]);
    let copy_objects = |pattern: &str| {
        cluster.varve(&["down"]);
        let line = format!("mkdir -p {copy} && cp -a --parents {pattern} {copy}");
        let mut shell = Command::new("sh");
        assert!(
            shell
                .args(["-c", &line])
                .current_dir(cluster.dir.join("objects"))
                .status()
                .unwrap()
                .success()
        );
    };
    copy_objects("*");

    cluster.varve(&["up"]);
    for branch in ["empty", "masked"] {
        cluster.sql(branch, "INSERT INTO t VALUES ('lost')");
    }
    cluster.varve(&["endpoint", "stop", "empty"]);
    cluster.varve(&["project", "script", "default", "--remove"]);
    copy_objects("*/catalog*");
    drop(cluster);

    let restored = Cluster::start(&["--object-store", &copy, "--restore", "--force"]);
    restored.expect_errors(&["may have undone its masking"]);
    restored.varve(&["branch", "create", "child", "--from", "masked"]);
    for branch in ["masked", "child"] {
        assert!(restored.refused(&["endpoint", "start", branch]).1.contains("undone its masking"));
    }
    restored.varve(&["project", "script", "default", &script]);
    assert_eq!(restored.sql("masked", "TABLE t"), "masked");
    assert_eq!(restored.varve(&["psql", "empty", "--replica", "-XAtc", "TABLE t"]), "");
    assert_eq!(
        restored.sql("empty", "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'"),
        ""
    );
}
