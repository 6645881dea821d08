//! What people type: answers at a terminal, typos in settings, names from git, times from Postgres.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::FromRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use harness::{Cluster, Hosts, eventually, in_own_network, varve_binary};
use serde_json::Value;

const QUESTION: &str = "[y/N]";

/// Runs a command on a pseudo-terminal of its own, and types `answer` if it asks. Returns its exit
/// code and all that the terminal shows.
fn at_terminal(cluster: &Cluster, arguments: &str, answer: &str) -> (i32, String) {
    at_terminal_with(cluster, arguments, || answer)
}

/// As [`at_terminal`]. `answer` is called while the question waits.
fn at_terminal_with<'a>(
    cluster: &Cluster,
    arguments: &str,
    answer: impl Fn() -> &'a str,
) -> (i32, String) {
    let mut master = 0;
    let mut slave = 0;
    // SAFETY: openpty fills in two new descriptors, which the files then own.
    let (mut master, slave) = unsafe {
        assert_eq!(
            libc::openpty(
                &raw mut master,
                &raw mut slave,
                std::ptr::null_mut(),
                std::ptr::null(),
                std::ptr::null()
            ),
            0
        );
        for descriptor in [master, slave] {
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
        (File::from_raw_fd(master), File::from_raw_fd(slave))
    };

    let mut command = Command::new(varve_binary());
    command.arg("--dir").arg(&cluster.dir).args(arguments.split(' ')).env_remove("VARVE_YES");
    command
        .stdin(slave.try_clone().expect("a terminal"))
        .stdout(slave.try_clone().expect("a terminal"))
        .stderr(slave);

    // SAFETY: two plain system calls, which make it the child's controlling terminal.
    unsafe {
        command.pre_exec(|| {
            libc::setsid();
            if libc::ioctl(0, libc::TIOCSCTTY, 0) == 0 {
                Ok(())
            } else {
                Err(std::io::Error::last_os_error())
            }
        });
    }
    let mut child = command.spawn().expect("varve runs");
    drop(command);

    // Reading fails once the command has closed its side.
    let mut shown = Vec::new();
    let mut byte = [0];
    while master.read_exact(&mut byte).is_ok() {
        shown.push(byte[0]);
        if shown.ends_with(QUESTION.as_bytes()) {
            master.write_all(answer().as_bytes()).expect("a terminal");
        }
    }

    (
        child.wait().expect("a child").code().expect("an exit code"),
        String::from_utf8_lossy(&shown).into_owned(),
    )
}

fn has_mistake(status: &Value) -> bool {
    status["problem_details"]
        .as_array()
        .expect("problems")
        .iter()
        .any(|problem| problem["code"] == "configuration-invalid")
}

#[test]
fn at_a_terminal_what_deletes_data_asks_first() {
    let cluster = Cluster::start(&[]);
    for name in ["dev", "other"] {
        cluster.varve(&["branch", "create", name]);
    }

    // A command that would be refused asks no question.
    cluster.varve(&["branch", "create", "parent"]);
    cluster.varve(&["branch", "create", "orphan", "--from", "parent"]);
    cluster.varve(&["branch", "delete", "parent"]);
    for arguments in
        ["branch reset orphan", "branch reset main", "safekeeper remove 3", "safekeeper remove 9"]
    {
        let (code, shown) = at_terminal(&cluster, arguments, "n\n");
        assert!(code != 0 && !shown.contains(QUESTION), "{arguments}: {code} {shown}");
    }
    cluster.varve(&["branch", "delete", "orphan"]);

    cluster.varve(&["safekeeper", "add"]);
    let state = || (cluster.json(&["branch", "list"]), cluster.json(&["history"]));
    let before = state();

    // No, just Enter, Ctrl-D, and anything else.
    let refusals = ["n\n", "\n", "\x04", "yesterday\n"].into_iter().cycle();

    let commands = [
        ("branch delete dev", "'dev'"),
        ("branch reset dev", "'dev'"),
        ("branch restore dev --at now", "'dev'"),
        ("branch set dev --history 1m", "from 7 days to 1 minute"),
        ("branch set dev --expires 1m", "in 1 minute"),
        ("history 1m", "from 7 days to 1 minute"),
        ("up --history 1m", "from 7 days to 1 minute"),
        ("safekeeper remove 3", "safekeeper 3"),
        ("safekeeper recover", "commits"),
        ("down --delete", "all its branches"),
    ];

    for ((arguments, loss), answer) in commands.into_iter().zip(refusals) {
        let (code, shown) = at_terminal(&cluster, arguments, answer);
        assert!(
            code == 1 && shown.contains(QUESTION) && shown.contains(loss),
            "{arguments}: {code} {shown}"
        );
    }
    assert_eq!(state(), before);

    for arguments in [
        "branch set dev --history 1y",
        "branch reset dev --keep-as kept",
        "branch delete kept --yes",
    ] {
        let (code, shown) = at_terminal(&cluster, arguments, "n\n");
        assert!(code == 0 && !shown.contains(QUESTION), "{arguments}: {code} {shown}");
    }

    // The answer counts only for the branch that the question was about.
    for command in ["delete dev", "reset dev", "restore dev --at now", "set dev --expires 1h"] {
        let (code, shown) = at_terminal_with(&cluster, &format!("branch {command}"), || {
            cluster.varve(&["branch", "delete", "dev"]);
            cluster.varve(&["branch", "create", "dev"]);
            "y\n"
        });
        assert!(code == 1 && shown.contains("after the question"), "{command}: {code} {shown}");
    }

    assert_eq!(at_terminal(&cluster, "branch delete dev", "Y\n").0, 0);
    cluster.varve(&["branch", "delete", "other"]);
    assert_eq!(cluster.json(&["branch", "list"]).as_array().map(Vec::len), Some(1));
}

#[test]
fn a_typo_stops_neither_commands_nor_restarts() {
    let cluster = Cluster::start(&["--history", "30d"]);
    cluster.expect_errors(&["the last known list of safekeepers"]);
    let files = ["cluster.toml", "safekeepers.toml"].map(|name| cluster.dir.join(name));
    for file in &files {
        let text = std::fs::read_to_string(file).expect("settings");
        std::fs::write(
            file,
            format!("{text}[configuration.compute.settings]\nshared_buffers = 1GB\n"),
        )
        .expect("settings");
    }

    for id in ["pageserver", "endpoint-main", "control-plane"] {
        let pid = cluster.process(id)["pid"].clone();
        cluster.crash(id);
        eventually(&format!("{id} runs again"), || cluster.process(id)["pid"] != pid);
    }

    assert_eq!(cluster.sql("main", "SELECT 1"), "1");
    assert_eq!(cluster.json(&["history"])["seconds"], 30 * 86_400);
    assert!(has_mistake(&cluster.json(&["status"])));
    assert!(
        String::from_utf8_lossy(&cluster.output(&["doctor"]).stdout)
            .contains("shared_buffers = \"1GB\"")
    );

    // What would apply the edit refuses, and stops nothing.
    for arguments in [&["endpoint", "restart"][..], &["history", "40d"], &["up"]] {
        assert!(cluster.refused(arguments).1.contains("cluster.toml, line "));
    }
    assert_eq!(cluster.process("endpoint-main")["running"], true);

    // An earlier version has left no copy.
    std::fs::remove_file(cluster.dir.join("cluster.toml.good")).expect("a copy");
    cluster.varve(&["down"]);
    assert!(
        std::fs::read_to_string(cluster.dir.join("run/pageserver.json"))
            .expect("a record")
            .contains("exit_code")
    );
}

/// H-N66
#[test]
fn a_wrong_file_as_configuration_is_neither_read_whole_nor_shown() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("dump.sql");

    for (bytes, reason) in [(2 << 20, "more than 1 MiB"), (100_000, "dump.sql")] {
        std::fs::write(&file, "x".repeat(bytes)).expect("a file");
        for command in
            [&["node"][..], &["role", "safekeeper"], &["role", "pageserver"], &["role", "compute"]]
        {
            let output = Command::new(varve_binary())
                .args(command)
                .arg("--config")
                .arg(&file)
                .output()
                .expect("varve runs");

            let said = String::from_utf8_lossy(&output.stderr);
            assert!(said.len() < 2000, "{command:?} prints {} bytes", said.len());
            assert!(!output.status.success() && said.contains(reason), "{command:?}: {said}");
        }
    }
}

#[test]
fn a_branch_has_a_name_from_git_and_a_time_from_postgres() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 1 AS n");
    let times = ["ISO", "German", "Postgres"]
        .map(|style| cluster.sql("main", &format!("SET DateStyle = {style}; SELECT now()")));
    cluster.sql("main", "UPDATE t SET n = 2");

    let name = "fix/#1,größe=@+";
    cluster.varve(&["branch", "create", "fix"]);
    cluster.varve(&["branch", "create", name, "--at", &times[0], "--expires", "2099-12-31"]);
    assert_eq!(cluster.varve(&["psql", "-XAtc", "SELECT n FROM t", "--branch", name]), "1");
    for time in &times {
        assert_eq!(
            cluster.varve(&["lsn", "--at", time]),
            cluster.varve(&["lsn", "--at", &times[0]])
        );
    }

    // Its endpoint is started again like any other.
    cluster.varve(&["branch", "rename", name, "feature/x-123"]);
    assert_eq!(
        cluster.varve(&[
            "psql",
            "feature/x-123",
            "--replica",
            "-XAtc",
            "SELECT pg_is_in_recovery()"
        ]),
        "t"
    );

    let id = "endpoint-feature%2Fx-123";
    let pid = cluster.process(id)["pid"].clone();
    cluster.crash(id);
    eventually("it runs again", || cluster.process(id)["pid"] != pid);

    assert_eq!(cluster.refused(&["branch", "delete", "fix#1"]).0, 3, "that is not 'fix'");
    cluster.varve(&["branch", "delete", "feature/x-123"]);
    assert!(!cluster.dir.join(id).exists());
}

#[test]
fn a_node_survives_a_typo_and_serves_names_from_git() {
    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        hosts.expect_errors(&["Continuing with the last good version"]);
        let file = hosts.config_file(1);
        let good = std::fs::read_to_string(&file).expect("settings");
        std::fs::write(&file, format!("{good}hydrate = eager\n")).expect("settings");
        assert!(has_mistake(&hosts.status(2)));

        hosts.kill(1);
        hosts.boot(1);
        eventually("it is ready again", || hosts.status(2)["nodes"][0]["ready"] == true);

        std::fs::write(&file, good).expect("settings");
        assert!(!has_mistake(&hosts.status(2)));

        hosts.varve(1, &["branch", "create", "feature/x-123"]);
        for host in 1..=3 {
            assert_eq!(hosts.varve(host, &["psql", "feature/x-123", "-XAtc", "SELECT 1"]), "1");
        }

        hosts.kill(2);
        hosts.kill(3);
        for arguments in [&["status"][..], &["doctor"]] {
            let output = hosts.output(1, arguments);
            let said =
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            assert!(!said.contains("varve up"), "{said}");
        }
    });
}
