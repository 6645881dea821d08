//! CORE: what a WAL record changes in the page store, and how a page comes back from what was
//! stored.
//!
//! [`Ingest::apply`] takes one record after the other and names the new versions of keys: pages,
//! sizes of files, small files, counters. It does everything that Postgres's recovery does, except
//! changing pages: a record is kept beside each page that it changes, and [`page()`] applies it
//! when the page is read. Whatever recovery changes without naming a page in the record becomes a
//! change of our own here. `docs/recovery.md` lists these effects.
//!
//! No IO, no clock. What was stored before is seen through a [`View`]. State between records is
//! [`ClusterState`], which is itself among the versions: after a crash, or on a branch, it is
//! loaded as of the LSN where ingest goes on, and the same records give the same versions.
//!
//! # The files, from the bottom up
//!
//! Each uses only files above it in this list. Functions called `.._redo` do the work of Postgres's
//! functions with these names.
//!
//! - `keys`: the keys of things that are not pages.
//! - `size`: how long a file is, and which stored pages of it still count.
//! - `commit_times`, `clock_steps`: from a time to an LSN, also after a clock was wrong.
//! - `view`, `error`: what may be read of the store; why a record cannot be ingested.
//! - `free_space_map`, `slru_layout`: the layout of pages that recovery changes without naming
//!   them.
//! - `page`: what is stored for a page, **and the page made from it**.
//! - `changes`: what one record changes, collected.
//! - `sequences`, `epilogue`: sequences that could give a number twice; files saved by a clean
//!   stop.
//! - `relations`, `databases`: files made, truncated, copied, dropped.
//! - `uncommitted_files`: files of transactions that have not ended.
//! - `block_references`: the pages that a record names.
//! - `state`: the cluster's counters and settings.
//! - `slru`, `transactions`, `checkpoints`: records that change those, too.
//! - `ingest`: **from a record to versions**.
//! - `files`: small files of a data directory, into the store at an import and out of it for a
//!   compute.

mod block_references;
mod changes;
mod checkpoints;
mod clock_steps;
mod commit_times;
mod databases;
mod epilogue;
mod error;
mod files;
mod free_space_map;
mod ingest;
mod keys;
mod page;
mod relations;
mod sequences;
mod size;
mod slru;
mod slru_layout;
mod state;
mod transactions;
mod uncommitted_files;
mod view;

pub use changes::FileCopy;
pub use clock_steps::{ClockSteps, CommitIndex, Searched};
pub use commit_times::{boundary_before, commit_time, commits_until};
pub use epilogue::{EPILOGUE_DONE, FILE_PREFIX, KEPT_FILES};
pub use error::IngestError;
pub use files::{ImportError, SnapshotError, import, imported_at, small_files};
pub use ingest::Ingest;
pub use keys::{CLOCK_STEPS, CONTROL_FILE, LAST_COMMIT};
pub use page::{PageError, page, unreadable_copy};
pub use sequences::SEQUENCES_PATH;
pub use size::FileSize;
pub use state::ClusterState;
pub use uncommitted_files::UNCOMMITTED_PATH;
pub use view::{View, ViewError};
