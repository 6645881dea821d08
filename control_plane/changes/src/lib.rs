//! What has changed in a branch, and how to take it back: its commits, the rows that differ between
//! two moments, the SQL that reverts a commit, and the commit at which an answer has changed
//! (`docs/internals/rfcs/0016-changes.md`).
//!
//! Nothing is stored for this. The WAL tells which blocks a commit has written, and temporary
//! branches, called *views*, read those blocks with stock Postgres.
//!
//! # Where to begin
//! - All decisions are in `pure`, which does no IO: `scanner.rs`, `pairs.rs`, then `script.rs`.
//! - Each command has a file: `commits.rs`, `diff.rs`, `undo.rs` and `bisect.rs`.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod pure;

mod cluster;
mod output;

mod log;
mod view;

mod commits;
mod diff;

mod later;

mod bisect;
mod undo;

mod job;

pub use bisect::Bisect;
pub use cluster::{Cluster, Fetching, Login, Moment};
pub use commits::Commits;
pub use diff::{Diff, Selection, Show, no_commit};
pub use job::{Job, run};
pub use log::is_commit;
pub use pure::event::{Answer, CommitInfo, Counts, Event, Found, TableWrites};
pub use pure::history::{CommitName, History};
pub use pure::part::Merge;
pub use pure::print::{Format, Printer, shown, shown_name};
pub use undo::Undo;
