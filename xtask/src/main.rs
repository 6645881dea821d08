//! What CI and developers run: `cargo xtask ci` is everything, the others are its parts.

mod circles;
mod deps;
mod layers;
mod package;
mod redo_check;
mod references;
mod scratch;
mod tidy;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context as _, bail};
use clap::{Parser, Subcommand};

/// Where `./test` has put the installations of Postgres. The last is empty if the distribution has
/// none.
const POSTGRES_VARIABLES: [&str; 3] =
    ["VARVE_TEST_POSTGRES", "VARVE_TEST_OTHER_POSTGRES", "VARVE_TEST_DISTRIBUTION_POSTGRES"];
/// Its profiles are in `.config/nextest.toml`.
const NEXTEST: [&str; 5] = ["cargo", "nextest", "run", "--workspace", "--locked"];

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Everything that must pass before a change lands.
    Ci,
    /// House rules that no other tool checks.
    Tidy,
    /// Which crate may depend on which.
    Deps,
    /// Look for ways in which the WAL quorum could lose something, or the planner go wrong, by
    /// model checking and simulation.
    Check {
        /// A million simulated worlds, and all orders of many more events: some hours.
        #[arg(long)]
        large: bool,
    },
    /// Compare our redo with Postgres: with the page images in the WAL of a directory, or on all
    /// the tests of one major.
    RedoCheck(redo_check::Args),
    /// Compare with stock Postgres and with the machine's limits; takes some minutes and wants a
    /// quiet machine.
    Bench {
        /// Only these parts, which `-- --help` lists; `--tiny` for a quick run.
        #[arg(allow_hyphen_values = true)]
        parts: Vec<String>,
    },
    /// Say where the CPU time of a benchmark goes, in Varve and in its peer; needs Linux's perf.
    Profile {
        /// One or more parts of `bench`.
        #[arg(required = true)]
        parts: Vec<String>,
    },
    /// Write three branches for an hour on a small disk while things fail, and compare every page
    /// with stock Postgres.
    Soak {
        /// `-- --help` lists them.
        #[arg(allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Break a cluster of several hosts at random, or time its failovers; needs root.
    Hosts {
        /// `chaos`, `failover`, `histories` or `clients`; `-- --help` tells more.
        #[arg(allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Make a Debian package and a tar file in target/package; needs dpkg-dev.
    Package(package::Args),
    /// Install, upgrade and remove the packages in a fresh Debian under systemd, and build and run
    /// the container image; needs root and micromamba.
    TryPackage(package::TrialArgs),
    /// Install, upgrade and scale the Helm chart on a real API server; needs root and micromamba.
    Kubernetes,
    /// Run the tests that take too long for CI; needs the variables that ./test sets.
    Long {
        /// Only the tests with one of these words in their names.
        names: Vec<String>,
    },
    /// Run Neon's own clients against a new cluster; needs Node.js and a psql with TLS.
    Neon {
        /// Only these: `python`, `node`, `neonctl5`, `neonctl2`.
        clients: Vec<String>,
    },
}

/// The checkout that cargo runs this in; the one that it was built in if it is started by hand.
fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    package.parent().unwrap_or(Path::new(".")).to_owned()
}

/// A program to run in the workspace's root.
fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(root()).env("VARVE_BIN", root().join("target/debug/varve"));
    // These describe xtask itself. Some build scripts watch them, so a later `cargo build` would
    // compile their crates again.
    let is_own =
        |name: &String| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST");
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(is_own) {
        command.env_remove(name);
    }
    command
}

/// Runs a program, and fails with its name if it does.
fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    println!("\n== {program} {}", arguments.join(" "));
    let started = Instant::now();
    let status = command(program, arguments).status();
    println!("== {:.0?}", started.elapsed());
    if !status.with_context(|| format!("cannot run {program}"))?.success() {
        bail!("'{program} {}' failed", arguments.join(" "));
    }

    Ok(())
}

/// Runs a script of `vendor`, and returns the path that it prints.
fn install(script: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let done =
        Command::new(root().join(script)).args(arguments).stderr(Stdio::inherit()).output()?;
    anyhow::ensure!(done.status.success(), "{script} failed");
    Ok(String::from_utf8(done.stdout)?.trim_end().to_owned())
}

fn ci() -> anyhow::Result<()> {
    tidy::check(&root())?;
    tidy::check_scripts(&root())?;
    deps::check(&root())?;

    run("tsc", &["--project", "control_plane/control/console/jsconfig.json"])?;
    run("node", &["--check", "tests/neon/node_clients.mjs"])?;
    run("ruff", &["check", "--no-cache", "tests/neon"])?;
    run("ruff", &["format", "--no-cache", "--check", "tests/neon"])?;
    run("cargo", &["fmt", "--all", "--check"])?;
    build()?;
    scratch::with_folder(run_tests)
}

/// The end-to-end tests start the varve program. Built together with the tests: alone it would be
/// built from other features of its libraries, which takes as long again.
fn build() -> anyhow::Result<()> {
    run("cargo", &["build", "--workspace", "--all-targets", "--locked"])
}

/// Runs the lints and the tests, with their temporary files in `scratch`.
///
/// Tests with servers mostly wait. The others only compute, and get the time that is left.
fn run_tests(scratch: &Path) -> anyhow::Result<()> {
    let tmpdir = scratch.to_owned();
    let computing = std::thread::spawn(move || {
        let run = |arguments: Vec<&'static str>| {
            let mut nice = command("nice", &[&["-n", "19"], &arguments[..]].concat());
            nice.env("TMPDIR", &tmpdir)
                .env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private-intra-doc-links");
            let started = Instant::now();
            (arguments.join(" "), nice.output(), started.elapsed())
        };
        computing_commands().map(run)
    });
    let mut outcome = run_tests_with_servers(scratch);

    for (name, output, time) in computing.join().ok().context("the lints were not started")? {
        let output = output.with_context(|| format!("cannot run {name}"))?;
        println!("\n== {name}\n{}== {time:.0?}", String::from_utf8_lossy(&output.stderr));
        if !output.status.success() {
            outcome = Err(anyhow::anyhow!("'{name}' failed"));
        }
    }
    outcome
}

/// The lints have a directory of their own, since cargo locks the one that it builds in.
fn computing_commands() -> [Vec<&'static str>; 3] {
    let lint = |task, options: &[&'static str]| {
        [&["cargo", task, "--workspace", "--locked", "--target-dir", "target/lints"], options]
            .concat()
    };
    [
        lint("clippy", &["--all-targets", "--", "-D", "warnings"]),
        lint("doc", &["--no-deps", "--document-private-items"]),
        [&NEXTEST[..], &["--profile", "models"]].concat(),
    ]
}

fn run_tests_with_servers(scratch: &Path) -> anyhow::Result<()> {
    let tmpdir = format!("TMPDIR={}", scratch.display());
    let run_there = |command: &[&str]| run("env", &[&[tmpdir.as_str()], command].concat());

    let [own, other, distribution] = POSTGRES_VARIABLES
        .map(|name| std::env::var(name).with_context(|| format!("{name} is not set: run ./test")));
    let (own, other, distribution) = (own?, other?, distribution?);
    run_there(&[&NEXTEST[..], &["--profile", "without-models"]].concat())?;

    for (profile, postgres) in [("other-major", &other), ("distribution", &distribution)] {
        let first = format!("VARVE_TEST_POSTGRES={postgres}");
        let second = format!("VARVE_TEST_OTHER_POSTGRES={own}");
        if !postgres.is_empty() {
            run_there(&[&[&*first, &*second], &NEXTEST[..], &["--profile", profile]].concat())?;
        }
    }

    // The benchmarks still work; their figures mean nothing here.
    run_there(&["target/debug/bench", "--tiny"])?;
    run_there(&["target/debug/soak", "--tiny"])?;
    if distribution.is_empty() {
        println!(
            "\nNOT RUN: the tests on the distribution's own PostgreSQL, since it has none that \
             Varve supports. All others passed."
        );
    }
    Ok(())
}

/// Runs the end-to-end tests that [`ci`] leaves out.
fn long(names: &[String]) -> anyhow::Result<()> {
    const LEFT_OUT: &str = "package(scenarios) - default() - test(/_is_followed_over_tls$/)";
    build()?;
    scratch::with_folder(|scratch| {
        let tmpdir = format!("TMPDIR={}", scratch.display());
        let filter = ["--profile", "without-models", "--ignore-default-filter", "-E", LEFT_OUT];
        let names = Vec::from_iter(names.iter().map(String::as_str));
        run("env", &[&[&*tmpdir], &NEXTEST[..], &filter, &names].concat())?;
        if names.is_empty() {
            run("env", &[&tmpdir, "target/debug/soak", "--table-mb", "20"])?;
        }
        Ok(())
    })
}

/// Runs all tests of the redo verifier on `postgres`: a major that is built from its source, or an
/// installation's directory.
fn verify_major(postgres: &str) -> anyhow::Result<()> {
    let mut dir = postgres.to_owned();
    if postgres.parse::<u32>().is_ok() {
        dir = install("vendor/postgres/build", &["--tests", postgres]).with_context(|| {
            format!("PostgreSQL {postgres} cannot be built: name the directory of an installed one")
        })?;
    }

    let test = [
        "cargo",
        "test",
        "--locked",
        "-p",
        "redo",
        "--test",
        "verify",
        "--",
        "--include-ignored",
        "--nocapture",
        "--test-threads=1",
    ];
    run("env", &[&[format!("VARVE_TEST_POSTGRES={dir}").as_str()], &test[..]].concat())
}

fn check(large: bool) -> anyhow::Result<()> {
    let bounds: &[&str] = if large { &["VARVE_SEEDS=1000000", "VARVE_DEPTH=16"] } else { &[] };
    let test = [
        "cargo",
        "test",
        "--release",
        "--locked",
        "-p",
        "check",
        "-p",
        "simulation",
        "--",
        "--nocapture",
        "--test-threads=1",
    ];
    run("env", &[bounds, &test].concat())
}

/// Builds Varve and a program of `tests/src/bin` as a release, and runs that program.
fn run_release(program: &str, arguments: &[String]) -> anyhow::Result<()> {
    run("cargo", &["build", "--release", "--locked", "--bin", "varve", "--bin", program])?;
    let varve = format!("VARVE_BIN={}", root().join("target/release/varve").display());
    let program = format!("target/release/{program}");
    let arguments = arguments.iter().map(String::as_str);
    run("env", &[&*varve, &*program].into_iter().chain(arguments).collect::<Vec<_>>())
}

fn try_neon_clients(clients: &[String]) -> anyhow::Result<()> {
    let folder = install("vendor/neon-clients/install", &[])?;
    run("cargo", &["build", "--locked", "--bin", "varve"])?;
    let arguments = ["-B", "tests/neon/main.py", &folder];
    let arguments = Vec::from_iter(arguments.into_iter().chain(clients.iter().map(String::as_str)));
    run(&format!("{folder}/python/bin/python"), &arguments)
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().task {
        Task::Ci => ci(),
        Task::Tidy => tidy::check(&root()),
        Task::Deps => deps::check(&root()),
        Task::Check { large } => check(large),
        Task::RedoCheck(redo_check::Args { dir: Some(dir), .. }) => redo_check::run(&dir),
        Task::RedoCheck(redo_check::Args { postgres, .. }) => {
            verify_major(&postgres.unwrap_or_default())
        }
        Task::Bench { parts } => run_release("bench", &parts),
        Task::Profile { parts } => {
            run_release("bench", &[vec!["--profile=target/profiles".into()], parts].concat())
        }
        Task::Soak { options } => run_release("soak", &options),
        Task::Hosts { options } => run_release("hosts", &options),
        Task::Package(arguments) => package::make(&root(), &arguments).map(drop),
        Task::TryPackage(arguments) => package::try_out(&root(), &arguments),
        Task::Kubernetes => install("vendor/kubernetes/install", &[])
            .and_then(|programs| run_release("kubernetes", &[programs])),
        Task::Long { names } => long(&names),
        Task::Neon { clients } => try_neon_clients(&clients),
    };
    outcome.map_or_else(
        |error| {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
