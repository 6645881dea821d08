//! Reads a stock Postgres for an import: a running server, which is called the *source*, or the
//! files of a stopped one. `docs/internals/rfcs/0012-import.md` has the design.
//!
//! Nothing here changes the source, except for one replication slot. Where the data goes is the
//! business of `compute_ctl`.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod certificate;
pub mod conninfo;

mod identity;

pub mod address;
pub mod course;
pub mod dump_archive;
pub mod dump_selection;
pub mod files;
mod manifest;
pub mod records;
pub mod settings;
mod tar_file;
mod tls;
pub mod writes;

pub mod environment;
mod login;
pub mod lookup;
mod recovery;

pub mod collation;
pub mod connection;
pub mod folder;
pub mod overlap;

pub mod base_backup;
pub mod configuration;
pub mod needs;
pub mod session;

pub mod dump_survey;
pub mod dump_swaps;
pub mod slot;

pub mod dump_migrations;
pub mod inspection;
pub mod survey;

/// A failure that another attempt would only repeat.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Fatal(pub String);
