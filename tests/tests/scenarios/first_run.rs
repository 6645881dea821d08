//! The README's `./run`, without its build: the program under test and the Postgres under test take
//! the place of what it would make. And the command with which a container starts.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use harness::source::send_signal;
use harness::{Cluster, eventually};

#[test]
fn run_shows_the_main_job_and_passes_commands_on() {
    let cluster = Cluster::start(&[]);

    let checkout = tempfile::tempdir().expect("a directory");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let copy = checkout.path();
    std::fs::create_dir_all(copy.join("target/quick")).expect("a directory");
    symlink(harness::varve_binary(), copy.join("target/quick/varve")).expect("a link");
    symlink("/bin/true", copy.join("cargo")).expect("a link");
    for name in ["run", "vendor"] {
        symlink(root.join(name), copy.join(name)).expect("a link");
    }

    let path = format!("{}:{}", copy.display(), std::env::var("PATH").expect("a PATH"));
    let mut run = Command::new(copy.join("run"));
    run.env("PATH", path)
        .env("VARVE_DIR", &cluster.dir)
        .env("VARVE_POSTGRES", harness::postgres_dir())
        .env_remove("VARVE_PROFILE");
    let output = run.output().expect("./run runs");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));

    for line in ["main: apple\n", "dev:  apple, pear, quince\n", "then: apple, pear\n"] {
        assert!(printed.contains(line), "{printed}");
    }
    assert_eq!(run.args(["psql", "dev", "-XAtc", "SELECT 7"]).output().unwrap().stdout, b"7\n");
}

#[test]
fn a_cluster_in_the_foreground_logs_no_password_and_stops_at_a_signal() {
    let cluster = Cluster::start(&[]);
    let log = cluster.dir.with_file_name("log");
    let printed = || std::fs::read_to_string(&log).unwrap();

    for options in [&[][..], &["--json"]] {
        let mut up = cluster.command(&[&["up", "--foreground"], options].concat());
        let mut up = up.stdout(std::fs::File::create(&log).unwrap()).spawn().unwrap();
        eventually("it is up", || !printed().is_empty());
        assert_eq!(cluster.sql("main", "SELECT 7"), "7");

        send_signal(&up.id().to_string(), libc::SIGTERM);
        assert!(up.wait().unwrap().success());
        assert!(!printed().contains("postgresql://"), "{}", printed());
        cluster.refused(&["branch", "list"]);
    }
}
