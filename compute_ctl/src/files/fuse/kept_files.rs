//! Files that the next compute must find as they are now: replication slots, and `ALTER SYSTEM`'s
//! settings. `crate::replication::slots` describes these files.
//!
//! Postgres changes them by creating, renaming and removing files. [`KeptFiles::keep`] returns when
//! the pageserver has the files as they are after such a change, and the kernel is answered only
//! then. So no process, Postgres included, acts on a change that a crash could undo.

use std::ffi::OsStr;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use pagefs::{Inode, ROOT};
use parking_lot::MutexGuard;
use tokio::sync::Mutex;
use tokio::time::sleep;
use wire::problems::{ProblemCode, Problems};

use super::files::Files as MountedFiles;
use super::health::Health;
use crate::configuration::settings::AUTO_CONF;
use crate::page_client::{PageClientError, PageSource};
use crate::replication::slots::{self, Files, MAPPINGS_DIRECTORY, SLOTS_DIRECTORY};

/// Delay before the pageserver is asked again to keep something. The process that changed a slot
/// waits meanwhile.
const DELAY: Duration = Duration::from_secs(1);
/// How long the pageserver may take for one answer before that problem is reported.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Stores slots and settings in the pageserver whenever Postgres changes their files.
pub struct KeptFiles {
    files: Arc<MountedFiles>,
    health: Arc<Health>,
    pages: Arc<dyn PageSource>,
    /// What the pageserver keeps, as `slots::pack` made it.
    kept: Mutex<Bytes>,
    /// The same after a clean stop, once nothing is left to store.
    stopped: OnceLock<Bytes>,
    settings: parking_lot::Mutex<Settings>,
    problems: Problems,
}

/// `ALTER SYSTEM`'s file.
struct Settings {
    /// As this compute found it.
    found: Bytes,
    /// What is kept of it; `None` as long as it has not changed since the last clean stop, which
    /// stores it elsewhere.
    kept: Option<Bytes>,
    /// Users may connect. Before that, a start writes settings of its own into the file for a
    /// moment, which must not be kept.
    may_be_users: bool,
}

impl KeptFiles {
    /// `kept` is what the pageserver keeps at the moment, `settings` is `ALTER SYSTEM`'s file.
    pub fn new(
        files: Arc<MountedFiles>,
        health: Arc<Health>,
        pages: Arc<dyn PageSource>,
        kept: Bytes,
        settings: Bytes,
        problems: Problems,
    ) -> KeptFiles {
        let settings =
            Settings { found: settings, kept: slots::settings(&kept), may_be_users: false };
        KeptFiles {
            files,
            health,
            pages,
            kept: Mutex::new(kept),
            stopped: OnceLock::new(),
            settings: parking_lot::Mutex::new(settings),
            problems,
        }
    }

    fn settings(&self) -> MutexGuard<'_, Settings> {
        self.settings.lock()
    }

    /// Whether `name` in `parent` is a slot, a part of one, a mapping, or the file of settings.
    pub fn has(&self, parent: Inode, name: &OsStr) -> bool {
        if parent == ROOT {
            return name == AUTO_CONF;
        }

        let is = |path| self.files.read().resolve(path) == Some(parent);
        is(SLOTS_DIRECTORY) || is(MAPPINGS_DIRECTORY) || self.slot_at(parent).is_some()
    }

    /// The slot whose directory `inode` is. While a slot is being made or dropped, its directory's
    /// name ends in `.tmp`: then it is none.
    fn slot_at(&self, inode: Inode) -> Option<String> {
        let tree = self.files.read();
        let mut entries = tree.entries(tree.resolve(SLOTS_DIRECTORY)?, 0).ok()?;
        entries
            .find(|entry| entry.inode == inode && !entry.name.contains('.'))
            .map(|entry| entry.name.to_owned())
    }

    /// Has the pageserver keep everything after a name in `parent` has changed. Returns when it
    /// does, or when the mount has ended. There is no error: Postgres would go on without.
    pub async fn keep(&self, parent: Inode) {
        if parent == ROOT {
            return self.keep_settings().await;
        }
        self.keep_all(|files| files).await;
    }

    async fn keep_settings(&self) {
        let content = match self.files.read_small_file(AUTO_CONF) {
            Ok(content) => content.unwrap_or_default(),
            Err(error) => return self.health.fail(format!("{AUTO_CONF} cannot be read: {error}")),
        };

        {
            let mut settings = self.settings();
            let is_unchanged = settings.kept.is_none() && content == settings.found;
            if !settings.may_be_users || is_unchanged {
                return;
            }
            settings.kept = Some(content);
        }

        self.keep_all(|files| files).await;
    }

    /// Keeps settings from now on: users may connect.
    pub async fn keep_users_settings(&self) {
        self.settings().may_be_users = true;
        self.keep_settings().await;
    }

    /// Has the pageserver keep everything as it is after a clean stop, when all WAL is committed.
    pub async fn keep_stopped(&self) {
        self.keep_settings().await;
        self.keep_all(slots::stopped).await;

        let kept = self.kept.lock().await.clone();
        if !self.health.is_stopped() {
            self.stopped.get_or_init(|| kept);
        }
    }

    /// What the pageserver keeps, if [`KeptFiles::keep_stopped`] has succeeded.
    pub fn stopped(&self) -> Option<Bytes> {
        self.stopped.get().cloned()
    }

    async fn keep_all(&self, finish: impl FnOnce(Files) -> Files) {
        // A task that changed another slot meanwhile waits here, and then finds its change kept.
        let mut kept = self.kept.lock().await;
        let packed = match self.collect().and_then(|files| slots::pack(&finish(files))) {
            Ok(packed) if packed == *kept => return,
            Ok(packed) => packed,
            Err(error) => {
                return self.health.fail(format!("the replication slots cannot be read: {error}"));
            }
        };

        loop {
            let mut keeping = std::pin::pin!(self.pages.keep_slots(packed.clone()));
            let outcome = loop {
                tokio::select! {
                    () = self.health.stopped() => return,
                    outcome = &mut keeping => break outcome,
                    () = sleep(TIMEOUT) => self.report_waiting("it does not answer"),
                }
            };
            match outcome {
                Ok(()) => break,
                Err(error @ (PageClientError::Fenced(_) | PageClientError::Expired(_))) => {
                    return self.health.fail(error.to_string());
                }
                Err(error) => self.report_waiting(&error.to_string()),
            }
            sleep(DELAY).await;
        }

        self.problems.clear(ProblemCode::SlotsWait, "");
        *kept = packed;
    }

    fn report_waiting(&self, reason: &str) {
        let message = format!(
            "checkpoints, ALTER SYSTEM, and creating, dropping or advancing a replication slot \
             all wait for the pageserver: {reason}. Check that the pageserver is running and can \
             reach the object store"
        );
        if self.problems.set(ProblemCode::SlotsWait, "", &message) {
            tracing::warn!("{message}");
        }
    }

    fn collect(&self) -> io::Result<Files> {
        let list = |directory: &str| {
            let tree = self.files.read();
            let entries = tree.resolve(directory).and_then(|inode| tree.entries(inode, 0).ok());
            entries.into_iter().flatten().map(|entry| entry.name.to_owned()).collect()
        };

        let mut files =
            slots::held_back(slots::collect(list, |path| self.files.read_small_file(path))?);
        files.extend(self.settings().kept.clone().map(|settings| (AUTO_CONF.to_owned(), settings)));
        Ok(files)
    }
}
