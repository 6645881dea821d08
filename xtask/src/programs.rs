//! Runs other programs in the workspace's root.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, ensure};

/// The checkout that cargo runs this in; the one that it was built in if it is started by hand.
pub fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    package.parent().unwrap_or(Path::new(".")).to_owned()
}

/// A program to run in the workspace's root.
pub fn command(program: &str, arguments: &[&str]) -> Command {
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
pub fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    run_command(&mut command(program, arguments))
}

/// As [`run`].
pub fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let line = line_of(command);
    println!("\n== {line}");
    let started = Instant::now();
    let status = command.status().with_context(|| format!("cannot run '{line}'"))?;
    println!("== {:.0?}", started.elapsed());
    ensure!(status.success(), "'{line}' failed");
    Ok(())
}

/// As [`run_command`], beside other programs: its output is printed in one piece, at its end.
pub fn run_aside(command: &mut Command) -> anyhow::Result<()> {
    let line = line_of(command);
    let started = Instant::now();
    let output = command.output().with_context(|| format!("cannot run '{line}'"))?;
    let text = [output.stdout, output.stderr].concat();
    println!("\n== {line}\n{}== {:.0?}", String::from_utf8_lossy(&text), started.elapsed());
    ensure!(output.status.success(), "'{line}' failed");
    Ok(())
}

fn line_of(command: &Command) -> String {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ")
}

/// Runs a script of `vendor`, and returns the path that it prints.
pub fn install(script: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let done =
        Command::new(root().join(script)).args(arguments).stderr(Stdio::inherit()).output()?;
    ensure!(done.status.success(), "{script} failed");
    Ok(String::from_utf8(done.stdout)?.trim_end().to_owned())
}
