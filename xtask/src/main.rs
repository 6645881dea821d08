//! What CI and developers run: `cargo xtask ci` is everything, the others are its parts.

mod circles;
mod deps;
mod layers;
mod package;
mod programs;
mod redo_check;
mod references;
mod scratch;
mod suite;
mod tidy;
mod toolchain;

use std::process::{Command, ExitCode};

use anyhow::Context as _;
use clap::{Parser, Subcommand};

use crate::programs::{command, install, root, run, run_command};

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Everything that must pass before a change lands.
    Ci,
    /// The lints, the unit tests and a few clusters; needs the variables that ./test sets.
    Quick,
    /// Run some tests; needs the variables that ./test sets.
    Only {
        /// The tests with one of these words in their names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Build the program and all tests, and check them with clippy and rustdoc.
    Build,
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
    /// Run the package in a virtual machine with Debian's kernel, with limits and power cuts; needs
    /// root.
    TryVm(package::MachineArgs),
    /// Build for arm64, and run redo's tests, the package and the image under emulation; needs root
    /// and micromamba.
    TryArm64,
    /// Install, upgrade and scale the Helm chart on a real API server; needs root and micromamba.
    Kubernetes,
    /// Run the tests that take too long for CI; needs the variables that ./test sets.
    Long {
        /// Only the tests with one of these words in their names.
        names: Vec<String>,
    },
    /// Run the conformance suite and failovers on Azurite; needs root and Node.js 26.
    Azure,
    /// Run Django, SQLAlchemy, PostGIS and pgvector as a project's owner; needs micromamba.
    Frameworks,
    /// Run Neon's own clients against a new cluster; needs Node.js 26 and a psql with TLS.
    Neon {
        /// Only these: `python`, `node`, `neonctl9`, `neonctl5`, `neonctl2`.
        clients: Vec<String>,
    },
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
    run_command(build_release(program)?.args(arguments))
}

/// Builds both, and returns the command for that program.
fn build_release(program: &str) -> anyhow::Result<Command> {
    run("cargo", &["build", "--release", "--locked", "--bin", "varve", "--bin", program])?;
    let mut command = command(&format!("target/release/{program}"), &[]);
    command.env("VARVE_BIN", root().join("target/release/varve"));
    Ok(command)
}

fn try_chart() -> anyhow::Result<()> {
    let programs = install("vendor/kubernetes/install", &[])?;
    let weed = install("vendor/seaweedfs/install", &[])?;
    let postgres = install("vendor/postgres/distribution", &[])?;
    let mut trial = build_release("kubernetes")?;
    trial.env("VARVE_TEST_WEED", weed).env("VARVE_TEST_DISTRIBUTION_POSTGRES", postgres);
    run_command(trial.arg(programs))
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
        Task::Ci => suite::ci(),
        Task::Quick => suite::quick(),
        Task::Only { names } => suite::only(&names),
        Task::Build => suite::build(),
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
        Task::TryVm(arguments) => package::try_in_machine(&root(), &arguments),
        Task::TryArm64 => package::try_arm64(&root()),
        Task::Kubernetes => try_chart(),
        Task::Long { names } => suite::long(&names),
        Task::Azure => install("vendor/azurite/install", &[]).and_then(|own| suite::azure(&own)),
        Task::Frameworks => suite::build().and_then(|()| run("tests/frameworks/run", &[])),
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
