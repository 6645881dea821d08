//! The version of the running program, as the roster records it.
//!
//! It has the commit. The program hands it in at its start, since this crate and all above it would
//! otherwise be compiled again after each commit.

use std::sync::OnceLock;

static VERSION: OnceLock<&str> = OnceLock::new();

/// Only the first call counts.
pub fn set(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// What was [`set`], or else the version without a commit.
pub fn get() -> &'static str {
    VERSION.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}
