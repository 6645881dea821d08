//! CORE: what a WAL record changes in the page store, and how a page comes back from what was
//! stored.
//!
//! [`Ingest::apply`] takes one record after the other and names the new versions of keys: pages,
//! sizes of files, small files, counters. It does everything that Postgres's recovery does, except
//! changing pages: a record is kept beside each page that it changes, and [`page()`] applies it
//! when the page is read. Whatever recovery changes without naming a page in the record becomes a
//! change of our own here. `docs/internals/recovery.md` lists these effects.
//!
//! No IO, no clock. What was stored before is seen through a [`View`]. State between records is
//! [`ClusterState`], which is itself among the versions: after a crash, or on a branch, it is
//! loaded as of the LSN where ingest goes on, and the same records give the same versions.
//!
//! `ingest.rs` leads from a record to versions, and `page.rs` from versions to a page. Functions
//! called `.._redo` do the work of Postgres's functions with these names.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod clock_steps;
mod commit_times;
mod keys;
mod size;

mod error;
mod view;

mod free_space_map;
mod page;
mod slru_layout;

mod changes;

mod block_references;
mod databases;
mod epilogue;
mod relations;
mod sequences;
mod uncommitted_files;

mod state;

mod checkpoints;
mod slru;
mod transactions;

mod files;
mod ingest;

pub use changes::FileCopy;
pub use clock_steps::{ClockSteps, CommitIndex, Searched};
pub use commit_times::{boundary_before, commit_time, commits_until};
pub use epilogue::{EPILOGUE_DONE, FILE_PREFIX, KEPT_FILES};
pub use error::IngestError;
pub use files::{ImportError, SnapshotError, import, imported_at, small_files};
pub use ingest::Ingest;
pub use keys::{CLOCK_STEPS, CONTROL_FILE, LAST_COMMIT};
pub use page::{PageError, page, unreadable_copy, unreadable_import};
pub use sequences::SEQUENCES_PATH;
pub use size::FileSize;
pub use state::ClusterState;
pub use uncommitted_files::{UNCOMMITTED_PATH, lists_uncommitted_file};
pub use view::{View, ViewError};
