//! Runs one disposable stock Postgres on Varve's storage.
//!
//! Local disk holds nothing that matters: see `docs/durability.md` for what survives what.
//!
//! # Where to begin
//! - How a start goes, step by step: `supervisor/start.rs`.
//! - Where a commit of Postgres leaves for the safekeepers: `proposer/mod.rs`.
//! - Where a page comes from that Postgres reads: `files/fuse/mod.rs`.

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod capabilities;
mod config;

mod endpoint;

mod postgres;

mod page_client;

mod configuration;

mod replication;

mod files;

mod launch;

mod proposer;

mod export;
mod follower;
mod plain;

mod supervisor;

#[cfg(test)]
mod testing;

pub use config::{
    Config, Follow, Hydrate, Limits, NewPassword, Pageserver, Project, Script, Standby,
};
pub use configuration::access::{OWN_ROLE, READER_ROLE, exceeds_owner};
pub use configuration::command_line::parse_megabytes;
pub use configuration::locale::{checksum_option, initdb_locale_options, initdb_options};
pub use configuration::settings::{check as check_setting, lines as settings_as_lines};
pub use endpoint::load::read as read_load;
pub use endpoint::notes::Notes;
pub use export::export;
/// Whether computes can fetch pages when they need them.
pub use files::fuse::{available as fuse_available, room_for_start, try_mount as try_fuse_mount};
pub use files::hydrate::SCRATCH_QUOTA;
pub use files::seal::spilling::{spill as spill_seal, spilled_bytes as spilled_bytes_of_seal};
pub use files::seal::{LOGGED as SEALED_PAGES, UNLOGGED as SEALED_UNLOGGED_TABLES};
pub use follower::folder::import_folder;
pub use follower::needs::needs_of;
pub use launch::cron::adopt as adopt_jobs;
pub use plain::{NewSystem, PlainPostgres};
pub use postgres::abilities::{HostAbilities, host_abilities};
pub use postgres::cgroup::memory_limit;
pub use postgres::isolation::cut_off;
pub use postgres::local_dir::{
    abort_mount, clean_up_after, free_space, hold_large_files, is_stopping, unmount_below,
};
pub use postgres::postgres_log::DIRECTORY as LOG_DIRECTORY;
pub use postgres::program::{check_isolation, name_user};
pub use postgres::trusted_extensions::directory as extensions_dir;
pub use postgres::version::{PostgresVersion, UnfitPostgres, check_postgres};
pub use supervisor::http::openapi;
pub use supervisor::{ANALYZE_ALL, EXIT_FENCED, Fenced, exit_code, run};
