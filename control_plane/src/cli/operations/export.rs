//! `varve export`: a branch as a plain data directory.
//!
//! # Crash story
//! The files are written into a directory whose name has the operation's id, and nothing else is
//! ever deleted. In the end that directory is renamed. If the user's directory exists, it may be a
//! mount point, so the files are written below it and then moved up. The branch that is made for
//! the export expires unless the worker renews it.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use catalog::roles::EndpointKind;
use clap::Args;
use control::api::BranchLsn;
use control::endpoints::Endpoint;
use import::settings::Settings;
use node::directory::private_files::make_private_dir;
use serde::{Deserialize, Serialize};
use types::Lsn;
use wire::auth::Scope;
use wire::durable_file;

use super::storage;
use super::watch::{self, Until};
use super::worker::{Kind, Step, Worker};
use crate::cli::branch::path_of;
use crate::cli::moment::At;
use crate::cli::{
    Options, Session, block_on, endpoint, interrupt, path_among, print, print_json, temporary, warn,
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
    /// As it was at this LSN, time or snapshot.
    #[arg(long, value_name = "LSN|TIME|@SNAPSHOT")]
    at: Option<String>,
    /// Return once the export has begun.
    #[arg(long)]
    no_wait: bool,
}

impl Export {
    /// Returns once the directory is on disk.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let place = PathBuf::from_iter(std::path::absolute(&self.directory)?.components());
        let subject = place.to_str().context("the directory's path must be UTF-8")?;
        let at = At::read_and_tell(self.at.as_deref())?.for_api();
        let export = ExportBranch { branch: options.branch(&self.branch), at };
        let info =
            watch::run(&Session::open(options)?, subject, &export, None, Until::of(self.no_wait))?;
        if self.no_wait {
            return watch::print_detached(&info, options);
        }

        let Exported { lsn } = serde_json::from_value(info.result)?;
        let owner = place.metadata().ok().map(|folder| (folder.uid(), folder.gid()));
        if rustix::process::geteuid().is_root()
            && let Some(closed) = node::directory::postgres::first_closed(&place, owner)
        {
            warn(format_args!(
                "the export's owner may be unable to pass through {}: open that, or move the \
                 export, before you start Postgres there",
                closed.display()
            ));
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

/// The operation. Its subject is the directory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportBranch {
    /// The branch's full name.
    pub branch: String,
    /// An LSN or a time.
    pub at: Option<String>,
}

/// What an export has written.
#[derive(Default, Serialize, Deserialize)]
pub struct Exported {
    lsn: Lsn,
}

impl Kind for ExportBranch {
    const NAME: &str = "export";
    const STEPS: &[Step<Self>] = &[
        ("checking the directory", Self::check),
        ("writing the files", Self::write),
        ("completing the directory", Self::complete),
    ];
    const RUNS_AS_CALLER: bool = true;
    type Made = Exported;

    fn clean_up(&self, worker: &Worker, _: &Exported) -> anyhow::Result<()> {
        let Some(unfinished) = find_unfinished(worker) else { return Ok(()) };
        empty_dir(&unfinished);
        Ok(fs::remove_dir(unfinished)?)
    }
}

impl ExportBranch {
    fn check(&self, worker: &Worker, _: &mut Exported) -> anyhow::Result<()> {
        worker.check_local_user()?;
        worker
            .session
            .wait(worker.session.api.get::<serde::de::IgnoredAny>(&path_of(&self.branch)?, &[]))?;
        let place = Path::new(&worker.operation.subject);
        ensure!(place.is_absolute(), "{} is not an absolute path", place.display());
        if find_unfinished(worker).is_some() {
            return Ok(());
        }

        let cannot = || format!("cannot export into {}", place.display());
        let [beside, below] = unfinished_paths(worker);
        let unfinished = if place.exists() {
            check_empty(place)?;
            make_private_dir(place, None).with_context(cannot)?;
            below
        } else {
            beside
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&unfinished)
            .with_context(cannot)?;
        Ok(durable_file::sync_dir(&unfinished.join(".."))?)
    }

    fn write(&self, worker: &Worker, made: &mut Exported) -> anyhow::Result<()> {
        let unfinished = find_unfinished(worker)
            .context("the directory that this export has begun is gone, or is not mounted")?;
        empty_dir(&unfinished);
        let (lsn, settings) =
            self.write_into(worker, &unfinished, worker.operation.subject.as_ref())?;
        made.lsn = lsn;
        if settings.get("shared_preload_libraries").is_some_and(|all| all.contains("pg_cron")) {
            warn(
                "the jobs of pg_cron run as soon as Postgres starts there. To prevent that, remove \
                 pg_cron from shared_preload_libraries in postgresql.conf",
            );
        }
        Ok(())
    }

    fn complete(&self, worker: &Worker, _: &mut Exported) -> anyhow::Result<()> {
        let place = Path::new(&worker.operation.subject);
        let moved = match find_unfinished(worker) {
            Some(below) if below.starts_with(place) => move_up(&below, place),
            Some(beside) => fs::rename(beside, place),
            None => Ok(()),
        };
        moved.with_context(|| format!("cannot move the files to {}", place.display()))?;
        place.parent().map(durable_file::sync_dir).transpose()?;
        // Relative links would break pg_upgrade and pg_dumpall there.
        if fs::read_dir(place.join("pg_tblspc")).context("the export is gone")?.next().is_some() {
            warn(
                "the links in pg_tblspc are absolute. If you move or copy the export, point them \
                 at its own varve_tblspc before you start it",
            );
        }
        Ok(durable_file::sync_dir(place)?)
    }

    /// Fills the directory `target`, which will have the absolute path `place`. Returns the
    /// position that it has, and all settings that users have made for the branch.
    pub(super) fn write_into(
        &self,
        worker: &Worker,
        target: &Path,
        place: &Path,
    ) -> anyhow::Result<(Lsn, Settings)> {
        let session = &worker.session;
        temporary::with_branch(session, &self.branch, self.at.clone(), |name, created| {
            endpoint::start(session, name, EndpointKind::Primary)?;
            let stop = format!("{}/stop", path_among("endpoints", name)?);
            session.wait(session.api.post::<Endpoint>(&stop, &()))?;

            let end: BranchLsn =
                session.wait(session.api.get(&format!("{}/lsn", path_of(name)?), &[]))?;
            let (config, _token) = storage::open(session, name, Scope::Replica)?;
            // This has a runtime of its own, whose end waits for the threads that write.
            let written = block_on(async {
                let writing = compute_ctl::export(&config, end.lsn, target, place);
                tokio::select! {
                    outcome = interrupt::wait(writing) => outcome?,
                    never = keep_reporting(worker, target) => match never {},
                }
            });
            let settings =
                written.with_context(|| format!("cannot export into {}", place.display()))?;
            if files_below(target)
                .any(|file| file.file_name().as_encoded_bytes().ends_with(b"_init"))
            {
                warn(
                    "unlogged tables come along empty. To keep the rows of one: \
                     ALTER TABLE … SET LOGGED",
                );
            }
            Ok((created.branch.start_lsn, settings))
        })
    }
}

async fn keep_reporting(worker: &Worker, dir: &Path) -> ! {
    loop {
        let began = Instant::now();
        let blocks = files_below(dir).flat_map(|file| file.metadata()).map(|found| found.blocks());
        worker.dir.note_progress(512 * blocks.sum::<u64>(), 0);
        let pause = (50 * began.elapsed()).clamp(Duration::from_secs(1), Duration::from_secs(10));
        tokio::time::sleep(pause).await;
    }
}

/// Where the files may be written: beside the user's directory, or below it.
fn unfinished_paths(worker: &Worker) -> [PathBuf; 2] {
    let place = Path::new(&worker.operation.subject);
    let name = format!("unfinished-{}", worker.operation.id);
    [place.with_added_extension(&name), place.join(name)]
}

fn find_unfinished(worker: &Worker) -> Option<PathBuf> {
    unfinished_paths(worker).into_iter().find(|path| path.is_dir() && !path.is_symlink())
}

/// Gives `place` the content and the owner of the directory `below`, unless it has one of these
/// names already. Postgres does not start before the last of them has moved.
fn move_up(below: &Path, place: &Path) -> io::Result<()> {
    let names = fs::read_dir(below)?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    if let Some(taken) = names.iter().find(|name| place.join(name).exists()) {
        return Err(io::Error::other(format!("it has got another {taken:?} meanwhile")));
    }

    // Of two exports that know the directory by different paths, one fails at `base`.
    names.sort_by_key(|name| (name != "base", name == "global"));
    names.iter().try_for_each(|name| fs::rename(below.join(name), place.join(name)))?;
    let owner = below.metadata()?;
    if owner.uid() != place.metadata()?.uid() {
        chown(place, Some(owner.uid()), Some(owner.gid()))?;
    }
    fs::remove_dir(below)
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

fn empty_dir(dir: &Path) {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // Without this file Postgres does not start on the rest.
    let _ = fs::remove_file(dir.join("global/pg_control"));
    for path in paths {
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
    }
}

fn files_below(dir: &Path) -> Box<dyn Iterator<Item = fs::DirEntry>> {
    Box::new(fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| {
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_dir { files_below(&entry.path()) } else { Box::new(std::iter::once(entry)) }
    }))
}
