//! `varve export`: a branch as a plain data directory.
//!
//! # Crash story
//! A directory that does not exist yet gets its name last. The branch that is made for the export
//! expires unless this process renews it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use catalog::roles::EndpointKind;
use clap::Args;
use control::api::BranchLsn;
use control::endpoints::Endpoint;
use types::Lsn;
use wire::auth::Scope;

use crate::cli::branch::path_of;
use crate::cli::{
    Options, Session, endpoint, path_among, print, print_json, storage, temporary, warn,
};

/// Options of `varve export`.
#[derive(Args)]
pub struct Export {
    /// The branch.
    #[arg(value_name = "BRANCH")]
    branch: String,
    /// The data directory to make. If it exists, it must be empty.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// As it was at this LSN or time.
    #[arg(long, value_name = "LSN|TIME")]
    at: Option<String>,
}

impl Export {
    /// Returns once the directory is on disk.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let (branch, place) = (options.branch(&self.branch), std::path::absolute(&self.directory)?);
        let lsn = export(options, &branch, self.at.as_deref(), &place)?;
        if options.json {
            return print_json(
                &serde_json::json!({ "branch": self.branch, "lsn": lsn, "directory": place }),
            );
        }
        print(format_args!(
            "Branch '{}' as of {lsn} is in {}. Stock Postgres starts it; its subscriptions \
             are disabled.",
            self.branch,
            place.display()
        ))
    }
}

/// Writes `branch` into a directory at the absolute path `place`. Returns the position that it has.
pub fn export(
    options: &Options,
    branch: &str,
    at: Option<&str>,
    place: &Path,
) -> anyhow::Result<Lsn> {
    let target = if place.exists() {
        let mut entries =
            fs::read_dir(place).with_context(|| format!("cannot read {}", place.display()))?;
        ensure!(entries.next().is_none(), "{} is not empty: name a new directory", place.display());
        place.to_owned()
    } else {
        let unfinished = place.with_added_extension("unfinished");
        ensure!(
            !unfinished.exists(),
            "{} is left of an earlier export: delete it",
            unfinished.display()
        );
        unfinished
    };

    let session = Session::open(options)?;
    session.cluster()?;
    let outcome = temporary::with_branch(&session, options, branch, at, |name, created| {
        endpoint::start(&session, name, EndpointKind::Primary)?;
        session.wait(
            session.api.post::<Endpoint>(&format!("{}/stop", path_among("endpoints", name)?), &()),
        )?;

        let end: BranchLsn =
            session.wait(session.api.get(&format!("{}/lsn", path_of(name)?), &[]))?;
        let (config, _token) = storage::open(&session, name, Scope::Replica)?;
        session
            .block_on(compute_ctl::export(&config, end.lsn, &target, place))
            .with_context(|| format!("cannot export into {}", place.display()))?;
        fs::rename(&target, place)
            .or_else(|error| if target == place { Ok(()) } else { Err(error) })?;
        place.parent().map(wire::durable_file::sync_dir).transpose()?;
        Ok(created.branch.start_lsn)
    });
    if outcome.is_err() && target != place {
        // If it stays, the next export says so.
        let _ = fs::remove_dir_all(&target);
    }
    if outcome.is_ok() && has_unlogged_tables(place) {
        warn("unlogged tables come along empty. To keep the rows of one: ALTER TABLE … SET LOGGED");
    }
    outcome
}

/// Whether there is an init fork below `dir`.
fn has_unlogged_tables(dir: &Path) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        entry.file_name().as_encoded_bytes().ends_with(b"_init")
            || (entry.file_type().is_ok_and(|kind| kind.is_dir())
                && has_unlogged_tables(&entry.path()))
    })
}
