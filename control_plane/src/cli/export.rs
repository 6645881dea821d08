//! `varve export`: a branch as a plain data directory.
//!
//! # Crash story
//! A directory that does not exist yet gets its name last. The branch that is made for the export
//! expires unless this process renews it.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use catalog::roles::EndpointKind;
use clap::Args;
use compute_ctl::Config;
use control::api::BranchLsn;
use control::endpoints::Endpoint;
use import::settings::Settings;
use types::Lsn;
use wire::auth::Scope;

use crate::cli::branch::path_of;
use crate::cli::{
    Options, Session, block_on, endpoint, interrupt, path_among, print, print_json, storage,
    temporary, warn,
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
        let (lsn, _) = export(options, &branch, self.at.as_deref(), &place)?;
        // Relative links would break pg_upgrade and pg_dumpall there.
        if fs::read_dir(place.join("pg_tblspc"))?.next().is_some() {
            warn(
                "the links in pg_tblspc are absolute. If you move or copy the export, point them \
                 at its own varve_tblspc before you start it",
            );
        }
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

/// Writes `branch` into a directory at the absolute path `place`. Returns the position that it has,
/// and all settings that users have made for it.
pub fn export(
    options: &Options,
    branch: &str,
    at: Option<&str>,
    place: &Path,
) -> anyhow::Result<(Lsn, Settings)> {
    let target = if place.exists() {
        check_empty(place)?;
        place.to_owned()
    } else {
        let unfinished = place.with_added_extension("unfinished");
        ensure!(
            !unfinished.exists(),
            "{} belongs to an earlier export: delete it if that has ended",
            unfinished.display()
        );
        unfinished
    };

    let session = Session::open(options)?;
    session.cluster()?;
    let _signals = interrupt::defer();
    let outcome = temporary::with_branch(&session, options, branch, at, |name, created| {
        endpoint::start(&session, name, EndpointKind::Primary)?;
        session.wait(
            session.api.post::<Endpoint>(&format!("{}/stop", path_among("endpoints", name)?), &()),
        )?;

        let end: BranchLsn =
            session.wait(session.api.get(&format!("{}/lsn", path_of(name)?), &[]))?;
        let (config, _token) = storage::open(&session, name, Scope::Replica)?;
        let settings = write(&config, end.lsn, &target, place)
            .with_context(|| format!("cannot export into {}", place.display()))?;
        Ok((created.branch.start_lsn, settings))
    });
    if outcome.is_ok() && has_unlogged_tables(place) {
        warn("unlogged tables come along empty. To keep the rows of one: ALTER TABLE … SET LOGGED");
    }
    outcome
}

/// Fills `target`, and gives it the name `place`. After an error, nothing of the export is left.
fn write(config: &Config, lsn: Lsn, target: &Path, place: &Path) -> anyhow::Result<Settings> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(target)?;
    let _lock = lock_dir(target)?;
    check_empty(target)?;

    // This has a runtime of its own, whose end waits for the threads that write.
    let mut outcome =
        block_on(async { interrupt::wait(compute_ctl::export(config, lsn, target, place)).await? });
    if target != place {
        outcome = outcome.and_then(|settings| Ok(fs::rename(target, place).map(|()| settings)?));
    }
    if outcome.is_err() {
        empty_dir(target);
        if target != place {
            let _ = fs::remove_dir(target);
        }
        return outcome;
    }
    place.parent().map(wire::durable_file::sync_dir).transpose()?;
    outcome
}

fn check_empty(dir: &Path) -> anyhow::Result<()> {
    let mut entries =
        fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let Some(entry) = entries.next() else { return Ok(()) };
    bail!(
        "{} is not empty, since it has {:?}: name a new directory",
        dir.display(),
        entry?.file_name()
    )
}

/// Deletes what is in `dir`. If something stays, the next export into it says so.
pub fn empty_dir(dir: &Path) {
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|one| one.path()) {
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
    }
}

/// Keeps other exports and upgrades out of `dir`, if its file system can lock a directory.
pub fn lock_dir(dir: &Path) -> anyhow::Result<File> {
    let file = File::open(dir)?;
    let is_taken = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
    ensure!(!is_taken, "another command is writing into {}: wait for its end", dir.display());
    Ok(file)
}

/// Whether there is an init fork below `dir`.
fn has_unlogged_tables(dir: &Path) -> bool {
    fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        entry.file_name().as_encoded_bytes().ends_with(b"_init")
            || (entry.file_type().is_ok_and(|kind| kind.is_dir())
                && has_unlogged_tables(&entry.path()))
    })
}
