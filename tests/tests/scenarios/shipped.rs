//! Varve where people run it, and not as the root of a whole machine: as a package's user, in a
//! container, and on the other kind of processor.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use harness::source::send_signal;
use harness::{
    Cluster, Rights, eventually, make_certificate, postgres_dir, postgres_user, tool_with_tls,
};
use types::Architecture;

/// Writes 670 MiB of temporary files, slowly enough to be seen.
const WIDE_QUERY: &str = "WITH wide AS MATERIALIZED (SELECT repeat('x', 7000) || n AS s,
    CASE WHEN n % 1000 = 0 THEN pg_sleep(0.05) END FROM generate_series(1, 100000) n)
    SELECT count(*) FROM wide";

/// Does the main job in a project with a limit. Returns the features that are said to be lost.
fn lost_features(rights: Rights) -> String {
    let cluster = Cluster::start_as(rights);
    cluster.varve(&["project", "create", "shop", "--max-local-disk", "128MiB"]);
    let extension =
        cluster.output(&["psql", "shop:main", "-c", "CREATE EXTENSION pg_stat_statements"]);
    cluster.sql("shop:main", "CREATE TABLE t AS SELECT 7");
    let before = cluster.varve(&["lsn", "shop:main"]);
    cluster.sql("shop:main", "DELETE FROM t");
    cluster.varve(&["branch", "create", "shop:past", "--at", &before]);
    assert_eq!(cluster.sql("shop:past", "DO $$BEGIN END$$; TABLE t"), "7");

    let (_, said) = cluster.refused(&["psql", "shop:main", "-c", WIDE_QUERY]);
    assert!(said.contains("File too large") || said.contains("terminating connection"), "{said}");

    let notices = || cluster.json(&["status"])["notices"].to_string();
    let doctor = || String::from_utf8(cluster.output(&["doctor"]).stdout).expect("text");
    eventually("doctor repeats what the node has found", || {
        doctor().contains("projects: this host")
    });
    assert_eq!(
        doctor().contains("note     isolation"),
        notices().contains("isolation of superusers")
    );
    assert_eq!(extension.status.success(), !notices().contains("extensions"), "{extension:?}");

    let limited = cluster.json(&["project", "set", "shop", "--max-memory", "4GiB"]);
    assert_eq!(
        limited["warnings"].to_string().contains("cannot enforce --max-memory"),
        notices().contains("limits on memory"),
        "{limited}"
    );
    notices()
}

#[test]
fn as_the_packages_user_all_works_but_users_for_projects() {
    let lost = lost_features(Rights::User);
    assert!(lost.contains("feature-lost") && lost.contains("its own user"), "{lost}");
    assert!(!lost.contains("isolation") && !lost.contains("extensions"), "{lost}");
}

#[test]
fn without_namespaces_extensions_work_and_the_lost_isolation_is_named() {
    let lost = lost_features(Rights::UserWithoutNamespaces);
    assert!(lost.contains("isolation of superusers") && lost.contains("its own /tmp"), "{lost}");
    // The paths of conda-forge's Postgres are fixed, and those of a distribution's are not.
    assert!(!lost.contains("extensions") || !postgres_dir().starts_with("/usr"), "{lost}");
}

#[test]
fn with_dockers_capabilities_postgres_is_isolated_and_watched() {
    let lost = lost_features(Rights::Docker);
    for feature in ["isolation", "its own", "extensions", "processes"] {
        assert!(!lost.contains(feature), "{lost}");
    }
}

#[test]
fn root_without_capabilities_is_told_which_it_needs() {
    let dir = tempfile::tempdir().expect("a directory");
    for command in ["up", "doctor"] {
        let mut varve = Command::new("setpriv");
        varve.args(["--bounding-set", "-chown,-setuid"]).arg(harness::varve_binary());
        let output = varve.arg(command).current_dir(&dir).output().expect("setpriv runs");
        let said = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(!output.status.success() && said.contains("for that: CHOWN, SETUID."), "{said}");
    }
}

/// Runs a command from a caller that has this umask, blocks all signals and ignores its children.
fn run_from_odd_caller(mut command: Command, umask: libc::mode_t) -> String {
    // SAFETY: system calls alone, and the set is initialized before it is read.
    unsafe {
        command.pre_exec(move || {
            let mut all = std::mem::zeroed();
            libc::sigfillset(&raw mut all);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
            libc::signal(libc::SIGCHLD, libc::SIG_IGN);
            libc::umask(umask);
            Ok(())
        });
    }
    let output = command.output().expect("varve runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// The paths below `dir` that pass these `tests` of `find` for a user without any rights, one on
/// each line. Root lists them, since that user may know a name in a folder that it cannot list.
fn open_to_others(dir: &Path, tests: &str) -> String {
    let script = format!(
        "find . -xdev ! -type l -print0 | xargs -0 setpriv --reuid 65533 --regid 65533 \
         --clear-groups sh -c 'find \"$@\" -maxdepth 0 {tests}' sh | cut -c 3-"
    );
    let found = Command::new("sh").args(["-c", &script]).current_dir(dir).output();
    String::from_utf8(found.expect("find runs").stdout).expect("text")
}

/// Hazard H-N91.
#[test]
fn a_cluster_works_whatever_umask_and_signals_it_inherits() {
    let first = Cluster::start(&[]);
    first.varve(&["down"]);
    for umask in [0o077, 0o000] {
        let cluster = first.beside(&format!("umask-{umask:o}"));
        let varve = |arguments: &[&str]| run_from_odd_caller(cluster.command(arguments), umask);

        varve(&["up"]);
        assert_eq!(varve(&["run", "--", "sh", "-c", "umask"]), format!("{umask:04o}\n"));
        assert_eq!(open_to_others(&cluster.dir, "-writable"), "");
        let harmless = ["run/", "control-plane/file-access", "control-plane.start", ".gitignore"];
        let readable = open_to_others(&cluster.dir, "-readable -type f");
        assert!(readable.contains("store.toml"), "{readable}");
        for file in readable.lines() {
            let is_harmless = harmless.iter().any(|name| file.starts_with(name))
                || matches!(file, "store.toml" | "catalog.version")
                || matches!(file, "endpoint-main/log.start" | "endpoint-main/asleep");
            assert!(is_harmless, "everybody may read {file}");
        }

        let pid = &cluster.process("pageserver")["pid"];
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
        assert!(status.contains("SigBlk:\t0000000000000000"), "{status}");
    }
}

/// Hazard H-N91.
#[test]
fn an_ordinary_user_keeps_a_strict_umask() {
    let cluster = Cluster::start_as(Rights::User);
    cluster.varve(&["down"]);
    run_from_odd_caller(cluster.command(&["up"]), 0o077);

    let pid = &cluster.process("pageserver")["pid"];
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
    assert!(status.contains("Umask:\t0077"), "{status}");
}

#[test]
fn doctor_names_a_shared_directory_and_believes_the_node_about_pooling() {
    let cluster = Cluster::start(&[]);
    let doctor = || {
        let output = cluster.command(&["doctor"]).env("VARVE_PGBOUNCER", "/missing").output();
        String::from_utf8(output.expect("varve runs").stdout).expect("text")
    };
    std::fs::set_permissions(&cluster.dir, Permissions::from_mode(0o775)).expect("a mode");
    eventually("the node has tried its PgBouncer", || doctor().contains("ok       pooler"));
    assert!(!doctor().contains("other users may write"));

    std::os::unix::fs::chown(&cluster.dir, None, Some(65533)).expect("another group");
    assert!(doctor().contains("other users may write"));
}

/// Only the distribution's Postgres has TLS.
#[test]
fn tls_is_in_use_once_it_is_set_and_its_key_can_be_read() {
    let postgres = std::env::var("VARVE_TEST_DISTRIBUTION_POSTGRES").expect("a Postgres with TLS");
    let cluster = Cluster::start_with(&[], vec![("VARVE_POSTGRES".into(), postgres)]);
    let dir = tempfile::tempdir().expect("a directory");
    make_certificate(dir.path(), "-newkey rsa:2048");
    let set = |name: &str, value: &str| {
        let output = cluster.output(&["config", "set", name, value, "--now"]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };
    let file = |name: &str| dir.path().join(name).display().to_string();
    let has_tls = || {
        let mut psql = tool_with_tls("psql");
        psql.env("PGSSLMODE", "require").args(["-Xc", "SELECT", &cluster.url("main")]);
        psql.output().expect("psql runs").status.success()
    };

    assert!(!set("ssl_key_file", &file("key.pem")).contains("restart"));
    assert!(set("ssl", "on").contains("server.crt"));
    set("ssl", "off");
    eventually("the problem is gone", || !cluster.varve(&["status"]).contains("left out"));
    set("ssl", "on");
    let said = set("ssl_cert_file", &file("cert.pem"));
    assert!(said.contains("Open that path to the user that runs Postgres"), "{said}");
    assert!(!has_tls());

    std::os::unix::fs::chown(file("key.pem"), postgres_user(), None).expect("a key");
    assert!(!set("ssl_key_file", &file("key.pem")).contains("left out"));
    assert!(has_tls());

    let said = set("ssl_key_file", "/mistyped");
    assert!(said.contains("not reloaded") && !said.contains("restart"), "{said}");
    let log = || cluster.varve(&["logs"]);
    eventually("Postgres refuses it", || log().contains("SSL configuration was not reloaded"));
    assert!(has_tls());

    assert!(!set("ssl", "off").contains("restart"));
    eventually("the reload ends TLS", || !has_tls());
}

#[test]
fn files_that_postgres_cannot_use_are_named() {
    let private = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir();
    let private = private.expect("a directory");
    let closed = format!("{} is closed", private.path().display());
    let link = |name: &str, target: &Path| {
        let link = private.path().join(name);
        std::os::unix::fs::symlink(target, &link).expect("a link");
        link.display().to_string()
    };
    let pgbouncer = std::env::var("VARVE_PGBOUNCER").expect("VARVE_PGBOUNCER");
    let pgbouncer = link("pgbouncer", pgbouncer.as_ref());
    let cluster = Cluster::start_with(&[], vec![("VARVE_PGBOUNCER".into(), pgbouncer)]);
    eventually("status names it", || {
        cluster.json(&["status"])["notices"].to_string().contains(&closed)
    });

    let pooled = cluster.output(&["connection-string", "--pooled"]).stderr;
    assert!(String::from_utf8(pooled).expect("text").contains(&closed));

    let up = ["up", "--postgres-dir", &link("postgres", &postgres_dir())];
    for (_, said) in [cluster.refused(&up), cluster.beside("new").refused(&up)] {
        assert!(said.contains(&closed), "{said}");
    }

    // Only its libraries are closed, and a link leads to them.
    let partly = tempfile::tempdir().expect("a directory");
    std::os::unix::fs::symlink(postgres_dir().join("bin"), partly.path().join("bin")).unwrap();
    std::os::unix::fs::symlink(private.path(), partly.path().join("lib")).unwrap();
    let (_, said) = cluster.refused(&["up", "--postgres-dir", &partly.path().to_string_lossy()]);
    assert!(said.contains("lib is closed"), "{said}");

    let export = ["export", "main", &private.path().join("export").display().to_string()];
    let said = String::from_utf8(cluster.output(&export).stderr).expect("text");
    assert!(said.contains("unable to pass through"), "{said}");
}

/// Hazard H-N90.
#[test]
fn a_project_of_the_other_architecture_starts_only_once_that_is_accepted() {
    let cluster = Cluster::start(&[]);
    let own = Architecture::OWN.to_string();
    let other = if own == "arm64" { "x86-64" } else { "arm64" };
    let project = cluster.json(&["project", "create", "shop"]);
    assert_eq!(project["architecture"], own);
    cluster.sql("shop:main", "CREATE TABLE t AS SELECT 7");

    let change = ["project", "set", "shop", "--architecture", other];
    if project["postgres_version"].as_u64() >= Some(18) {
        cluster.varve(&change);
        cluster.varve(&["endpoint", "stop", "shop:main"]);
    } else {
        assert!(cluster.refused(&change).1.contains("stop all endpoints"));
        cluster.varve(&["endpoint", "stop", "shop:main"]);
        eventually("it has stopped", || cluster.output(&change).status.success());
        cluster.expect_errors(&["indexes of pg_trgm"]);
        let (_, said) = cluster.refused(&["endpoint", "start", "shop:main"]);
        assert!(said.contains(&format!("varve project set shop --architecture {own}")), "{said}");
        cluster.varve(&["backup", "set", &cluster.dir.with_file_name("backups").to_string_lossy()]);
        cluster.varve(&["backup", "now"]);
        let work_dir = cluster.dir.with_file_name("").display().to_string();
        let verified = cluster.json(&["backup", "verify", "--work-dir", &work_dir]);
        assert_eq!(verified["checked"], serde_json::json!(["main", "shop:main"]));
        cluster.varve(&["project", "set", "shop", "--architecture", &own]);
    }
    cluster.varve(&["endpoint", "start", "shop:main"]);
    assert_eq!(cluster.sql("shop:main", "TABLE t"), "7");
}

#[test]
fn a_container_stays_up_for_the_command_that_accepts_its_architecture() {
    let cluster = Cluster::start(&[]);
    let own = Architecture::OWN.to_string();
    let other = if own == "arm64" { "x86-64" } else { "arm64" };
    cluster.varve(&["endpoint", "stop"]);
    let change = ["project", "set", "default", "--architecture", other];
    eventually("it has stopped", || cluster.output(&change).status.success());
    cluster.varve(&["down"]);

    cluster.expect_errors(&["indexes of pg_trgm"]);
    let log = cluster.dir.with_file_name("log");
    let mut up = cluster.command(&["up", "--foreground"]);
    let mut up = up.stdout(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    eventually("it is up", || log.metadata().unwrap().len() > 0);
    cluster.varve(&["project", "set", "default", "--architecture", &own]);
    assert_eq!(cluster.sql("main", "SELECT 7"), "7");

    send_signal(&up.id().to_string(), libc::SIGTERM);
    assert!(up.wait().unwrap().success());
}

#[test]
fn a_pgbouncer_that_cannot_be_used_is_named() {
    let cluster = Cluster::start_with(&[], vec![("VARVE_PGBOUNCER".into(), "/bin/echo".into())]);
    eventually("status names it", || {
        cluster.json(&["status"])["notices"].to_string().contains("another version of PgBouncer")
    });
}
