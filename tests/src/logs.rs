//! Finds panics and errors in the logs of a cluster. A test fails for each one that it has not
//! announced.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Lines that are shown of each log when a test fails.
const TAIL_LINES: usize = 40;

/// The errors that follow, depending on the moment, when a process is killed, stopped or cut off.
/// The functions of the harness that do so announce them.
pub const AFTER_FAULTS: &[&str] = &[
    "no quorum",
    "another compute has taken over",
    "stopped writing",
    "hangs, and is killed",
    "is running already",
    "does not start",
    " is exiting",
    "Transport endpoint is not connected",
    "Software caused connection abort",
    "a page could not be read",
    // Closing a file fails with another error than these if its mount has just been cut off.
    "could not close file \"",
    "WAL is not archived",
    "its storage cannot be completed",
];
/// The FUSE library logs this if a request is under way when its mount ends.
const UNMOUNTED: &str = "Failed to send FUSE reply";

/// The logs of one cluster.
#[derive(Default)]
pub struct Logs {
    expected: Mutex<Vec<&'static str>>,
}

impl Logs {
    /// Allows errors that contain one of these texts.
    pub fn expect(&self, texts: &[&'static str]) {
        self.expected.lock().expect("no panic holds the lock").extend(texts);
    }

    /// Fails the test if a log in `dirs` has a panic or an unexpected error. If the test is failing
    /// already, prints the end of each log instead.
    pub fn check(&self, dirs: &[PathBuf]) {
        let expected = self.expected.lock().expect("no panic holds the lock");
        let mut findings = Vec::new();
        for file in dirs.iter().flat_map(|dir| logs_in(dir)) {
            let bytes = std::fs::read(&file).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            let lines = Vec::from_iter(text.lines());
            if std::thread::panicking() {
                let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
                eprintln!("--- {}\n{}", file.display(), tail.join("\n"));
                continue;
            }
            let unexpected = lines.iter().filter(|line| is_unexpected(line, &expected));
            findings.extend(unexpected.map(|line| format!("{}: {line}", file.display())));
        }

        findings.truncate(TAIL_LINES);
        assert!(findings.is_empty(), "unexpected in the logs:\n{}", findings.join("\n"));
    }
}

/// `dir/*.log` and `dir/*/log`.
fn logs_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let logs = entries.map(|path| if path.is_dir() { path.join("log") } else { path });
    logs.filter(|path| path.to_string_lossy().ends_with("log") && path.exists())
}

/// Whether `text` has the message of a panic in Rust.
pub fn has_panic(text: &str) -> bool {
    text.contains(" panicked at ")
}

/// Postgres's level `ERROR` only ends a client's statement. Its `PANIC` counts.
fn is_unexpected(line: &str, expected: &[&str]) -> bool {
    let is_error = line.split_whitespace().nth(1) == Some("ERROR") || line.contains(" PANIC:  ");
    let is_expected = expected.iter().chain([&UNMOUNTED]).any(|text| line.contains(text));
    has_panic(line) || (is_error && !is_expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_can_be_expected() {
        let error = "2027-01-01T02:00:00.000000Z ERROR pageserver: the disk is full";
        assert!(is_unexpected(error, &[]) && !is_unexpected(error, &["is full"]));
        assert!(is_unexpected("thread 'main' (7) panicked at src/lib.rs:1:1:", &["panicked"]));
        assert!(is_unexpected("2027-01-01 02:00:00.000 UTC [7] PANIC:  no space", &[]));
        assert!(!is_unexpected("2027-01-01 02:00:00.000 UTC [7] ERROR:  division by zero", &[]));
    }
}
