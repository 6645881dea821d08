//! What `./test` runs. `.config/nextest.toml` says which tests belong to which profile.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, anyhow, ensure};

use crate::programs::{command, install, root, run, run_aside, run_command};
use crate::{deps, scratch, tidy};

const NEXTEST: [&str; 4] = ["nextest", "run", "--workspace", "--locked"];
const NO_DISTRIBUTION: &str = "NOT RUN: the tests on the distribution's own PostgreSQL, since it \
                               has none that Varve supports.";

/// Where `./test` has put our Postgres, that of another major, and the distribution's. The last is
/// empty if the distribution has none.
fn installations() -> anyhow::Result<[String; 3]> {
    let path = |name| std::env::var(name).with_context(|| format!("{name} is not set: run ./test"));
    Ok([
        path("VARVE_TEST_POSTGRES")?,
        path("VARVE_TEST_OTHER_POSTGRES")?,
        path("VARVE_TEST_DISTRIBUTION_POSTGRES")?,
    ])
}

/// A program whose builds lint the workspace while they compile it. All builds for the tests must
/// be such, or cargo compiles the workspace a second time.
fn linting(program: &str, arguments: &[&str]) -> Command {
    let mut command = command(program, arguments);
    command.env("RUSTC_WORKSPACE_WRAPPER", root().join(".config/lint-and-compile"));
    command
}

/// Builds and lints everything. The varve program is built together with the tests: alone it would
/// be built from other features of its libraries, which takes as long again.
pub fn build() -> anyhow::Result<()> {
    run_command(&mut linting("cargo", &["build", "--workspace", "--all-targets", "--locked"]))
}

fn lint_and_build() -> anyhow::Result<()> {
    tidy::check(&root())?;
    tidy::check_scripts(&root())?;
    deps::check(&root())?;

    run("tsc", &["--project", "control_plane/control/console/jsconfig.json"])?;
    run("node", &["--check", "tests/neon/node_clients.mjs"])?;
    run("ruff", &["check", "--no-cache", "tests/neon", "tests/frameworks"])?;
    run("ruff", &["format", "--no-cache", "--check", "tests/neon", "tests/frameworks"])?;
    run("cargo", &["fmt", "--all", "--check"])?;
    build()
}

/// The tests of a `profile`, with their temporary files in `scratch`.
fn nextest(scratch: &Path, profile: &str) -> Command {
    let mut command = linting("cargo", &NEXTEST);
    command.args(["--profile", profile]).env("TMPDIR", scratch);
    command
}

/// A program of `tests/src/bin`.
fn tool(scratch: &Path, name: &str, arguments: &[&str]) -> Command {
    let mut command = command(&format!("target/debug/{name}"), arguments);
    command.env("TMPDIR", scratch);
    command
}

/// Everything that must pass before a change lands. A part that fails does not stop the others.
pub fn ci() -> anyhow::Result<()> {
    let [own, other, distribution] = installations()?;
    lint_and_build()?;

    // One more test at a time fills the moments in which all of the main tests wait.
    let aside = |scratch: &Path| {
        let mut outcome = Ok(());
        for (profile, postgres) in [("other-major", &other), ("distribution", &distribution)] {
            if !postgres.is_empty() {
                let mut tests = nextest(scratch, profile);
                tests.arg("--test-threads=1").env("VARVE_TEST_POSTGRES", postgres);
                outcome = outcome.and(run_aside(tests.env("VARVE_TEST_OTHER_POSTGRES", &own)));
            }
        }
        outcome.and(run_aside(&mut nextest(scratch, "aside")))
    };
    std::thread::scope(|scope| {
        let others = scope.spawn(|| scratch::with_folder(aside));
        let main = |scratch: &Path| run_command(&mut nextest(scratch, "main"));
        scratch::with_folder(main).and(others.join().unwrap_or_else(|_| Err(anyhow!("a panic"))))
    })?;

    if distribution.is_empty() {
        println!("\n{NO_DISTRIBUTION} All others passed.");
    }
    Ok(())
}

/// The part of [`ci`] that takes a few minutes.
pub fn quick() -> anyhow::Result<()> {
    lint_and_build()?;
    scratch::with_folder(|scratch| run_command(&mut nextest(scratch, "quick")))
}

/// Runs the tests that have one of these `words` in their names.
pub fn only(words: &[String]) -> anyhow::Result<()> {
    build()?;
    scratch::with_folder(|scratch| run_command(nextest(scratch, "default").args(words)))
}

/// Runs the tests that need the program `azurite`.
pub fn azure(azurite: &str) -> anyhow::Result<()> {
    let postgres = install("vendor/postgres/build", &["--tests"])?;
    build()?;
    scratch::with_folder(|scratch| {
        let mut tests = nextest(scratch, "default");
        tests.env("VARVE_TEST_AZURITE", azurite).env("VARVE_TEST_POSTGRES", postgres);
        run_command(tests.args(["--run-ignored=only", "azurite"]))
    })
}

/// Whether these options of nextest choose any test.
fn has_tests(profile: &str, choice: &[&str]) -> anyhow::Result<bool> {
    let mut list = linting("cargo", &["nextest", "list", "--workspace", "--locked"]);
    let output = list.args(["--profile", profile]).args(choice).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(!output.stdout.is_empty())
}

/// Runs the tests that [`ci`] leaves out. A part that fails does not stop the others.
pub fn long(words: &[String]) -> anyhow::Result<()> {
    const WITH_OWN_POSTGRES: &str =
        "package(/^(scenarios|layers)$/) - test(/_is_followed_over_tls$|_real_pg_cron$/)";
    const ON_EACH_MAJOR: &str =
        "test(/^branches::branches_diverge_and_remember$|^local_disk::a_statement_that_fills/)";
    let [own, other, distribution] = installations()?;
    // Of each profile, the tests among these that it leaves out.
    let parts = [
        ("main", WITH_OWN_POSTGRES, &own),
        ("aside", "package(check)", &own),
        ("other-major", ON_EACH_MAJOR, &other),
        ("distribution", &format!("{ON_EACH_MAJOR} | test(/_real_pg_cron$/)"), &distribution),
    ];
    build()?;

    scratch::with_folder(|scratch| {
        let mut outcome = Ok(());
        let mut has_run = false;
        for (profile, filter, postgres) in parts {
            if postgres.is_empty() {
                println!("{NO_DISTRIBUTION}");
                continue;
            }
            let filter = format!("({filter}) - default()");
            let mut choice = vec!["--ignore-default-filter", "-E", &filter];
            choice.extend(words.iter().map(String::as_str));
            if has_tests(profile, &choice)? {
                let mut tests = nextest(scratch, profile);
                tests.arg("--test-threads=2").args(choice).env("VARVE_TEST_POSTGRES", postgres);
                outcome = outcome.and(run_command(&mut tests));
                has_run = true;
            }
        }
        ensure!(has_run, "no long test has one of these words in its name: try ./test only");

        if words.is_empty() {
            // The last shows that the benchmarks still work; their figures mean nothing here.
            for (name, option) in
                [("soak", "--tiny"), ("soak", "--table-mb=20"), ("bench", "--tiny")]
            {
                outcome = outcome.and(run_command(&mut tool(scratch, name, &[option])));
            }
        }
        outcome
    })
}
