//! Runs one disposable stock Postgres on Varve's storage.
//!
//! Local disk holds nothing that matters: see `docs/durability.md` for what survives what.
//!
//! # Where to begin
//! - How a start goes, step by step: `supervisor/start.rs`.
//! - Where a commit of Postgres leaves for the safekeepers: `proposer/mod.rs`.
//! - Where a page comes from that Postgres reads: `fuse/mod.rs`.
//!
//! # Files, from the bottom up
//! Each uses only those above it in this list.
//! ```text
//! config          what a compute is told
//! standstill      waiting, on machines that sleep
//! notes           what a compute leaves for the endpoint's next one
//! status          what a compute says about itself
//! version         which builds of Postgres will do
//!
//! isolation       keeps what Postgres starts away from keys and other computes
//! owner           the user that runs Postgres
//! postmaster      Postgres as a process, with everything below it
//! postgres_log    the files that Postgres writes with `logging_collector`
//! local_dir       the compute's place on local disk
//! program         how the program `postgres` is run
//!
//! page_client     asks the pageserver for pages
//! pg_catalog      reads system catalogs without Postgres
//! parameters      the settings of Postgres that Varve has to handle
//! settings        what the user has set
//! command_line    what Varve needs Postgres to be set to
//! access          who may connect, and how compute_ctl does
//! locale          the locale of a new cluster, and whether this machine has it
//!
//! data_directory  describes the files that Postgres finds when it starts
//! boot            the record from which Postgres starts as after a clean shutdown
//! slots           replication slots, which outlive their compute
//! slot_guard      protects new slots while Postgres runs
//! old_wal         WAL from before the start, for slots that are behind
//! wal_relay       connects a replica's WAL receiver to a safekeeper
//! fuse, eager     two ways to make a data directory real: pages when they are read, or all of them first
//! hydrate         chooses between the two
//! handover        a new primary takes over the pages of a replica
//! http            the management API
//!
//! single_user     SQL before anybody can connect
//! cron            keeps the jobs of `pg_cron` on their own branch
//! mend            what the last compute left half done
//! culprits        finds the settings that prevent a start
//! trial           starts Postgres without data, to try its settings
//! launch          from a data directory to a Postgres that accepts connections
//!
//! proposer        makes this compute the writer of its timeline, and the quorum a synchronous standby of Postgres
//! epilogue        what is worth keeping although Postgres does not log it
//! supervisor      the life of a compute, from election to epilogue
//! ```

mod access;
mod boot;
mod command_line;
mod config;
mod cron;
mod culprits;
mod data_directory;
mod eager;
mod epilogue;
mod fuse;
mod handover;
mod http;
mod hydrate;
mod isolation;
mod launch;
mod local_dir;
mod locale;
mod notes;
mod old_wal;
mod owner;
mod page_client;
mod parameters;
mod pg_catalog;
mod postgres_log;
mod postmaster;
mod program;
mod proposer;
mod repair;
mod settings;
mod single_user;
mod slot_guard;
mod slots;
mod standstill;
mod status;
mod supervisor;
#[cfg(test)]
mod testing;
mod trial;
mod version;
mod wal_relay;

pub use config::{Config, Hydrate, Pageserver, Standby};
/// Whether computes can fetch pages when they need them.
pub use fuse::{available as fuse_available, try_mount as try_fuse_mount};
pub use http::openapi;
pub use local_dir::{clean_up_after, unmount_below};
pub use locale::initdb_locale_options;
pub use notes::Notes;
pub use postgres_log::DIRECTORY as LOG_DIRECTORY;
pub use program::{check_isolation, name_user};
pub use supervisor::{EXIT_FENCED, Fenced, exit_code, run};
pub use version::{PostgresVersion, UnfitPostgres, check_postgres};
