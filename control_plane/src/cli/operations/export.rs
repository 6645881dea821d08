//! `varve export`: a branch as a plain data directory.
//!
//! # Crash story
//! A directory that does not exist yet gets its name last. Until then a mark in it says that its
//! content is the operation's, and may be deleted. The branch that is made for the export expires
//! unless the worker renews it.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use catalog::roles::EndpointKind;
use clap::Args;
use control::api::BranchLsn;
use control::endpoints::Endpoint;
use import::settings::Settings;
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

/// The file that has the id of the operation which is writing a directory.
const MARK: &str = "varve_unfinished_export";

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

        let Exported { lsn, .. } = serde_json::from_value(info.result)?;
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
    /// The directory, under the name that it has until it is whole.
    written_as: PathBuf,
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

    fn clean_up(&self, worker: &Worker, made: &Exported) -> anyhow::Result<()> {
        let place = Path::new(&worker.operation.subject);
        for dir in [&made.written_as, place].into_iter().filter(|dir| is_marked(worker, dir)) {
            empty_dir(dir);
            fs::remove_file(dir.join(MARK))?;
            if made.written_as != place {
                fs::remove_dir(dir)?;
            }
        }
        Ok(())
    }
}

impl ExportBranch {
    fn check(&self, worker: &Worker, made: &mut Exported) -> anyhow::Result<()> {
        worker.check_local_user()?;
        worker
            .session
            .wait(worker.session.api.get::<serde::de::IgnoredAny>(&path_of(&self.branch)?, &[]))?;
        let place = Path::new(&worker.operation.subject);
        ensure!(place.is_absolute(), "{} is not an absolute path", place.display());
        if place.exists() {
            made.written_as = place.into();
            return check_empty(place);
        }
        made.written_as = place.with_added_extension("unfinished");
        ensure!(
            !made.written_as.exists(),
            "{} belongs to an earlier export: delete it",
            made.written_as.display()
        );
        Ok(())
    }

    fn write(&self, worker: &Worker, made: &mut Exported) -> anyhow::Result<()> {
        let target = &made.written_as;
        let place = Path::new(&worker.operation.subject);
        if !is_marked(worker, target) {
            let cannot = || format!("cannot export into {}", place.display());
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(target)
                .with_context(cannot)?;
            check_empty(target)?;
            // Of two operations that know the directory by different paths, only one gets it.
            let mut mark = fs::File::create_new(target.join(MARK)).with_context(cannot)?;
            std::io::Write::write_all(&mut mark, worker.operation.id.as_bytes())?;
            mark.sync_all()?;
        }
        empty_dir(target);
        (made.lsn, _) = self.write_into(worker, target, place)?;
        Ok(())
    }

    fn complete(&self, worker: &Worker, made: &mut Exported) -> anyhow::Result<()> {
        let place = Path::new(&worker.operation.subject);
        if is_marked(worker, &made.written_as) && made.written_as != place {
            fs::rename(&made.written_as, place)
                .with_context(|| format!("cannot make {}", place.display()))?;
        }
        place.parent().map(durable_file::sync_dir).transpose()?;
        if is_marked(worker, place) {
            fs::remove_file(place.join(MARK))?;
        }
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

async fn keep_reporting(worker: &Worker, dir: &Path) -> std::convert::Infallible {
    loop {
        let began = Instant::now();
        let blocks = files_below(dir).flat_map(|file| file.metadata()).map(|found| found.blocks());
        worker.dir.note_progress(512 * blocks.sum::<u64>(), 0);
        tokio::time::sleep(Duration::from_secs(1) + 50 * began.elapsed()).await;
    }
}

fn is_marked(worker: &Worker, dir: &Path) -> bool {
    fs::read_to_string(dir.join(MARK)).is_ok_and(|id| id == worker.operation.id)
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

/// Deletes what is in `dir`, except for its mark.
fn empty_dir(dir: &Path) {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // Without this file Postgres does not start on the rest.
    let _ = fs::remove_file(dir.join("global/pg_control"));
    for path in paths.filter(|path| !path.ends_with(MARK)) {
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
    }
}

fn files_below(dir: &Path) -> Box<dyn Iterator<Item = fs::DirEntry>> {
    Box::new(fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| {
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_dir { files_below(&entry.path()) } else { Box::new(std::iter::once(entry)) }
    }))
}
