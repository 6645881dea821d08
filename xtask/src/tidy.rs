//! House rules that rustfmt and clippy do not know.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};

use crate::{circles, layers, references};

/// Most lines of a file without its tests.
const PRODUCTION_LINES_MAX: usize = 1000;
/// Inline tests longer than this go into a file of their own.
const INLINE_TEST_LINES_MAX: usize = 300;
/// The width that rustfmt keeps to, but not in comments, strings and most macros.
const COLUMNS_MAX: usize = 100;

/// Fails with every breach of a rule.
pub fn check(root: &Path) -> anyhow::Result<()> {
    let files = files_matching(root, &["*.rs"])?;
    let mut broken: Vec<String> =
        files.iter().flat_map(|(file, text)| check_file(file, text)).collect();
    broken.extend(check_modules(&files));

    let documents = files_matching(root, &["*.md"])?;
    // What a build or `./run` has left is no part of the project, and must not change the outcome.
    let exists = |path: &str| {
        !path.starts_with("target/") && !path.starts_with(".varve/") && root.join(path).exists()
    };
    broken.extend(references::find_broken(&[&files[..], &documents].concat(), exists));

    if !broken.is_empty() {
        bail!("{}", broken.join("\n"));
    }
    println!(
        "tidy: {} files follow the house rules, and {} documents lead somewhere",
        files.len(),
        documents.len()
    );
    Ok(())
}

/// The project's text files that match `patterns`, with their content.
fn files_matching(root: &Path, patterns: &[&str]) -> anyhow::Result<Vec<(String, String)>> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "--"];
    let output = Command::new("git").args(list).args(patterns).current_dir(root).output()?;
    // A file that was deleted and not committed yet is still listed.
    let read = |file: &str| Some((file.to_owned(), std::fs::read_to_string(root.join(file)).ok()?));
    Ok(String::from_utf8(output.stdout)?.lines().filter_map(read).collect())
}

/// Files of one crate that use each other in a circle, or against the order of its folders.
fn check_modules(files: &[(String, String)]) -> Vec<String> {
    let mut crates: BTreeMap<&str, Vec<(String, String)>> = BTreeMap::new();
    for (file, text) in files {
        if let Some((directory, below)) = file.split_once("/src/") {
            crates.entry(directory).or_default().push((below.to_owned(), text.clone()));
        }
    }

    let mut broken = Vec::new();
    for (directory, files) in crates {
        for circle in circles::find(&files) {
            broken
                .push(format!("{directory}/src: these files use each other in a circle: {circle}"));
        }
        for upward in layers::find_upward_uses(&files) {
            broken.push(format!("{directory}/src: {upward}, which the crate declares later"));
        }
    }
    broken
}

/// Lets shellcheck read all scripts.
pub fn check_scripts(root: &Path) -> anyhow::Result<()> {
    let output = Command::new("git")
        .args(["grep", "--untracked", "-lE", "^#!.*\\bbash$"])
        .current_dir(root)
        .output()?;
    let files = String::from_utf8(output.stdout)?;

    let status = Command::new("shellcheck")
        .args(files.lines())
        .current_dir(root)
        .status()
        .context("install shellcheck, as ./test does")?;

    if !status.success() {
        bail!("shellcheck has found something");
    }
    println!("tidy: {} scripts are sound", files.lines().count());
    Ok(())
}

fn check_file(file: &str, text: &str) -> Vec<String> {
    let mut broken = Vec::new();
    // A `tests` module belongs to the file beside it, which says what is tested.
    if !text.starts_with("//!") && !file.ends_with("/tests.rs") {
        broken.push(format!(
            "{file}:1: say at the top (//!) what the file does and what it does not know"
        ));
    }

    let lines = text.lines().count();
    let production = text.lines().position(|line| line == "#[cfg(test)]").unwrap_or(lines);
    if production > PRODUCTION_LINES_MAX {
        broken.push(format!(
            "{file}: {production} lines without tests: split it (at most {PRODUCTION_LINES_MAX}, \
             aim for 500)"
        ));
    }
    if lines - production > INLINE_TEST_LINES_MAX {
        broken.push(format!(
            "{file}: {} lines of tests: move them to a file of their own",
            lines - production
        ));
    }

    for (index, line) in text.lines().enumerate() {
        if line.chars().count() > COLUMNS_MAX {
            broken.push(format!("{file}:{}: wider than {COLUMNS_MAX} columns", index + 1));
        }

        if line.contains(concat!(".filter(", "|_|")) {
            broken.push(format!("{file}:{}: this filter ignores its item: use 'if'", index + 1));
        }
        if pairs_bindings(line) {
            broken.push(format!("{file}:{}: give each binding a 'let' of its own", index + 1));
        }
        let leftover =
            ["FIXME", "XXX"].into_iter().find(|word| line.contains(&format!("// {word}")));
        if let Some(word) = leftover {
            broken.push(format!("{file}:{}: {word} on main", index + 1));
        }
    }
    broken
}

/// Whether `line` has the form `let (a, b) = (x, y);`.
fn pairs_bindings(line: &str) -> bool {
    let parts = line.trim_start().strip_prefix("let (").and_then(|rest| rest.split_once(") = ("));
    let mut depth = 1;
    let ends_tuple = |letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        depth == 0
    };
    parts.and_then(|(_, values)| values.split_once(ends_tuple)).is_some_and(|(_, rest)| rest == ";")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_finds_its_breach() {
        assert!(check_file("a.rs", "//! Good.\n").is_empty());
        assert_eq!(check_file("a.rs", &format!("//! {}\n", "x".repeat(97))).len(), 1);
        assert_eq!(check_file("a.rs", "fn main() {}\n").len(), 1);
        assert_eq!(check_file("a.rs", &format!("//! Long.\n{}", "\n".repeat(1001))).len(), 1);
        assert_eq!(
            check_file("a.rs", &format!("//! Tests.\n#[cfg(test)]\n{}", "\n".repeat(301))).len(),
            1
        );
        assert_eq!(check_file("a.rs", &format!("//! Leftover.\n// {}: later\n", "FIXME")).len(), 1);
        for line in ["let (a, b) = (1, 2);", concat!("a.filter(", "|_| b)")] {
            assert_eq!(check_file("a.rs", &format!("//! Idiom.\n{line}\n")).len(), 1);
        }
    }
}
