//! Restores a dump in a Postgres of the worker's, and imports its files. That takes half as long as
//! in the project's own Postgres, where each row becomes WAL for safekeepers and pageserver.
//!
//! # Crash story
//! Each attempt first gives `main` a new timeline that waits for files. That deletes what an
//! earlier attempt has sent, and keeps its worker from ending the import. The node deletes the
//! local files of a worker that has died.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use catalog::{MAIN, branch_name, refresh};
use compute_ctl::{Config, NewSystem, PlainPostgres};
use control::imports::checks::free_bytes;
use control::imports::dump::Place;
use import::Fatal;
use import::dump_survey::Database;
use import::folder::Folder;
use indicatif::BinaryBytes;
use node::directory::local_dirs;
use tokio::sync::watch;
use wire::auth::Scope;
use wire::import::Progress;

use super::dump_restore::Restorer;
use super::dump_target::{self, Server, Target};
use super::own_import::{self, OwnImport};
use super::worker::{Temporary, Worker};
use super::{files, storage};
use crate::cli::database_role::printable;
use crate::cli::{interrupt, project_path, warn};

/// What stays free on this host's disk, which safekeepers and computes need too. The restore gives
/// way when half of that is left.
const RESERVE_BYTES: u64 = 4 << 30;
/// The import of the files is tried again until it has stored nothing new for this long.
const STANDSTILL_MAX: Duration = Duration::from_mins(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How many of the local Postgres's warnings are shown.
const WARNINGS_MAX: usize = 20;

/// Why a dump has to be restored in the project's own Postgres.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotLocal(pub String);

/// The restore of one operation's dump.
pub struct LocalRestore<'a> {
    /// Its worker.
    pub worker: &'a Worker,
    /// Its project.
    pub import: &'a OwnImport,
    /// What it copies.
    pub databases: &'a [Database],
    /// The directory with the programs of the project's major.
    pub bin: &'a Path,
    /// How many tables and indexes are worked on at once.
    pub jobs: u16,
}

impl LocalRestore<'_> {
    /// Has `copy` fill a local Postgres, and completes the project from that, with `first` as the
    /// database of its clients.
    pub fn run(
        &self,
        first: &str,
        copy: impl FnOnce(&Restorer<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Result<(), NotLocal>> {
        let dir =
            local_dirs::of_restore(self.worker.session.cluster()?, &self.worker.operation.id)?;
        local_dirs::delete_restore(&dir)?;
        let outcome = self.run_in(&dir, first, copy);
        // If this fails, the node tries again and reports it.
        let _ = local_dirs::delete_restore(&dir);
        match outcome {
            Ok(()) => Ok(Ok(())),
            Err(error) => error.downcast().map(Err),
        }
    }

    fn run_in(
        &self,
        dir: &Path,
        first: &str,
        copy: impl FnOnce(&Restorer<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let LocalRestore { worker, import, .. } = *self;
        let session = &worker.session;
        let project = &worker.operation.subject;
        self.check(dir)?;
        let path = format!("{}/import/place", project_path(project)?);
        let place = session.wait(async {
            match session.api.get(&path, &[]).await {
                Err(error) if error.is_not_found() => {
                    Ok(Place::Project("the node in control has an earlier version".into()))
                }
                answer => answer,
            }
        })?;
        let (system, isolation) = match place {
            Place::Project(reason) => bail!(NotLocal(reason)),
            Place::Local { system, number, extensions } => {
                (system, compute_ctl::Project { number, extensions, owner: None })
            }
        };

        let Some(before) = import.unfinished(worker)? else { return Ok(()) };
        let restorer = own_import::restart_dump(worker, &before, Some(first))?;
        import.fill(worker, |progress, storage| {
            let main = branch_name::full(project, MAIN);
            let (config, _token) = storage::open(session, &main, Scope::Compute)?;
            ensure!(
                storage.restorer == Some(restorer) && storage.timeline_id == config.timeline_id,
                "another worker has taken over the import of '{project}'"
            );
            let cluster = session.cluster()?;
            let objects = cluster.settings.object_folder().filter(|folder| folder.exists());
            let isolated = Config {
                local_dir: dir.join(local_dirs::LOCAL),
                hidden: [cluster.dir.clone()].into_iter().chain(objects.map(Into::into)).collect(),
                project: Some(isolation),
                is_cut_off: true,
                ..config.clone()
            };
            let data = self.restore(isolated, &system, &progress, copy)?;
            self.send(&config, &data, &progress)
        })
    }

    /// Makes `dir`, and fails if the dump is not to be restored there.
    fn check(&self, dir: &Path) -> anyhow::Result<()> {
        ensure!(self.jobs > 1, NotLocal("--jobs 1 stores nothing on this host".into()));
        // A refresh empties them anyway.
        if !refresh::is_import(&self.worker.operation.id)
            && let Some(name) = self.databases.iter().find_map(|one| one.unlogged.as_ref())
        {
            bail!(NotLocal(format!("only that keeps the content of {name}, which is unlogged")));
        }

        fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        for dir in dir.ancestors().take(2) {
            // Postgres's user passes through here.
            fs::set_permissions(dir, fs::Permissions::from_mode(0o711))?;
        }
        // The dump, and the files for sorting, together take less than the databases.
        let bytes = self.databases.iter().map(|one| one.bytes).fold(0, u64::saturating_add);
        let needed = bytes.saturating_mul(2).saturating_add(RESERVE_BYTES);
        match free_bytes(dir).filter(|free| *free < needed) {
            Some(free) => bail!(NotLocal(format!(
                "a local one needs {} in {}, which has {} free",
                BinaryBytes(needed),
                dir.parent().unwrap_or(dir).display(),
                BinaryBytes(free)
            ))),
            None => Ok(()),
        }
    }

    /// Returns the data directory of a Postgres that `copy` has filled.
    fn restore(
        &self,
        config: Config,
        system: &NewSystem,
        progress: &watch::Sender<Progress>,
        copy: impl FnOnce(&Restorer<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<PathBuf> {
        let session = &self.worker.session;
        let dir = config.local_dir.clone();
        let has_failed = |error| NotLocal(format!("a local one has failed: {error:#}"));
        let starting = Box::pin(PlainPostgres::start(config, system));
        let postgres = session.block_on(interrupt::wait(starting))?.map_err(has_failed)?;
        let bin = self.bin.to_owned();
        let server = Server::Local { bin: bin.clone(), host: postgres.host() };
        let target = Target::open(session, server)?;
        let restorer = Restorer { target, bin, jobs: self.jobs, progress: progress.clone() };

        let is_full = AtomicBool::new(false);
        let guard_disk = || {
            if free_bytes(&dir).is_some_and(|free| free < RESERVE_BYTES / 2) {
                is_full.store(true, Relaxed);
                postgres.kill();
            }
        };
        let mut tell = tell_each_once(postgres.warnings()?);
        let copied = std::thread::scope(|scope| {
            let _guarding = dump_target::repeat(scope, guard_disk);
            let _telling = dump_target::repeat(scope, &mut tell);
            copy(&restorer)
        });
        tell();
        ensure!(!is_full.into_inner(), NotLocal("this host's disk has become too full".into()));
        if copied.is_err() && interrupt::signal().is_none() && !restorer.target.is_alive() {
            bail!(has_failed(anyhow::Error::msg(postgres.last_error())));
        }
        copied?;

        drop(restorer);
        Ok(session.block_on(interrupt::wait(Box::pin(postgres.finish())))?.map_err(has_failed)?)
    }

    /// Imports the files. A restart of the pageserver must not cost the whole dump.
    fn send(
        &self,
        config: &Config,
        data: &Path,
        progress: &watch::Sender<Progress>,
    ) -> anyhow::Result<()> {
        warn("importing the restored files");
        let session = &self.worker.session;
        let mut folder = Folder::open(data)?;
        folder.has_statistics = true;
        folder.prepare_copy()?;
        let total_bytes = folder.files().map(|(_, len)| len).sum();
        let folder = Arc::new(folder);

        let mut furthest = (0, Instant::now());
        let mut told = String::new();
        loop {
            progress.send_replace(Progress { total_bytes, ..Progress::default() });
            let Err(error) = files::send(session, config, folder.clone(), progress) else {
                return Ok(());
            };
            if error.is::<Fatal>() || interrupt::signal().is_some() {
                return Err(error);
            }
            let copied_bytes = progress.borrow().copied_bytes;
            if copied_bytes > furthest.0 {
                furthest = (copied_bytes, Instant::now());
            }
            let message = format!("{error:#}");
            ensure!(furthest.1.elapsed() < STANDSTILL_MAX, Temporary(message));
            if message != told {
                warn(format_args!("trying again: {message}"));
                told = message;
            }
            session.block_on(interrupt::wait(async { tokio::time::sleep(RETRY_DELAY).await }))?;
        }
    }
}

/// Returns a function that prints new `warnings`. The trial and the restore have many in common.
fn tell_each_once(mut warnings: impl FnMut() -> Vec<String>) -> impl FnMut() {
    let mut told = BTreeSet::new();
    move || {
        for warning in warnings() {
            if told.len() < WARNINGS_MAX && told.insert(warning.clone()) {
                warn(printable(&format!("Postgres warns: {warning}")));
                if told.len() == WARNINGS_MAX {
                    warn("further warnings are not shown");
                }
            }
        }
    }
}
