//! Makes a mount of the description of a data directory, and ends it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use fuser::{BackgroundSession, Config, MountOption, Session, SessionACL};
use futures::FutureExt as _;
use rustix::process::geteuid;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use types::FileTag;
use wire::compute::HandedFile;
use wire::problems::Problems;

use super::files::{Files, InvalidFile};
use super::filesystem::PageFs;
use super::health::Health;
use super::kept_files::KeptFiles;
use super::kernel;
use super::reader::Reader;
use super::store::Store;
use crate::configuration::access::Socket;
use crate::configuration::settings::AUTO_CONF;
use crate::files::data_directory::DataDirectory;
use crate::page_client::PageSource;
use crate::replication::slot_guard;

/// Threads that take requests from the kernel. One would let a slow local read hold up all others;
/// more gain nothing (measured).
const READER_THREADS: usize = 2;

/// Where and for whom to mount.
#[derive(Clone, Debug)]
pub struct Options {
    /// An empty directory: PGDATA.
    pub mountpoint: PathBuf,
    /// A directory for local bytes; it must be empty or missing.
    pub cache_dir: PathBuf,
    /// Owner of all files: Postgres's user.
    pub uid: u32,
    /// Group of all files.
    pub gid: u32,
    /// What the pageserver keeps at the moment of the replication slots in the data directory.
    /// `None` if it is not to keep their changes.
    pub kept_slots: Option<Bytes>,
    /// Receives a problem when slots wait for the pageserver, or lack protection.
    pub problems: Problems,
}

/// Why there is no mount.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The data directory cannot be shown.
    #[error("data directory: {0}")]
    DataDirectory(#[from] InvalidFile),
    /// The system refuses to mount, or to open what a mount needs.
    #[error("cannot mount at {}: {error}", mountpoint.display())]
    System {
        /// Where the mount was to be.
        mountpoint: PathBuf,
        /// What the system said.
        error: io::Error,
    },
}

/// A mount. Dropping it unmounts without waiting for long.
pub struct Mounted {
    session: BackgroundSession,
    files: Arc<Files>,
    store: Arc<Store>,
    health: Arc<Health>,
    kept: Option<Arc<KeptFiles>>,
}

/// Shows `directory` at `options.mountpoint`.
///
/// Async code must access the mount only in blocking tasks: its reads are answered by tasks of the
/// runtime on which this is called.
pub async fn mount(
    options: Options,
    directory: DataDirectory,
    pages: Arc<dyn PageSource>,
) -> Result<Mounted, MountError> {
    let runtime = Handle::current();
    let mounting = spawn_blocking(move || mount_blocking(options, directory, pages, runtime));
    mounting.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

fn mount_blocking(
    options: Options,
    directory: DataDirectory,
    pages: Arc<dyn PageSource>,
    runtime: Handle,
) -> Result<Mounted, MountError> {
    let system = |error| MountError::System { mountpoint: options.mountpoint.clone(), error };
    kernel::remove_dead_mount(&options.mountpoint).map_err(system)?;
    let mountpoint = options.mountpoint.canonicalize().map_err(system)?;

    // Half for these files, half for everything else that this process opens.
    let open_max = usize::try_from(kernel::raise_open_files() / 2).unwrap_or(usize::MAX);
    let store = Arc::new(
        Store::new(options.cache_dir.clone(), pages.clone(), directory.base_lsn, open_max)
            .map_err(system)?,
    );

    let sizes: Vec<_> =
        directory.paged_files.iter().map(|paged| (paged.file, paged.blocks)).collect();
    let settings = directory
        .small_files
        .iter()
        .find(|(path, _)| path == AUTO_CONF)
        .map(|(_, content)| content.clone());
    let files = Arc::new(Files::build(directory, &store)?);

    let health = Arc::new(Health::new(mountpoint.clone()));
    let kept = options.kept_slots.map(|kept| {
        let settings = settings.unwrap_or_default();
        Arc::new(KeptFiles::new(
            files.clone(),
            health.clone(),
            pages,
            kept,
            settings,
            options.problems.clone(),
        ))
    });

    if kept.is_some() {
        // The guard of slots loads this into Postgres. It lies in the mount because other places
        // may be closed to programs (`noexec`).
        let added = files.add_small_file(slot_guard::MODULE_PATH, slot_guard::MODULE, &store);
        added.map_err(|error| system(io::Error::other(error)))?;
    }

    let reader = Reader::new(health.clone(), runtime.clone());
    reader.warm_up(&files, &sizes);

    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName("varve".into()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
    ];
    // Started by root, Postgres runs as another user; else it runs as the same.
    config.acl = if geteuid().is_root() { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(READER_THREADS);

    let fs = PageFs {
        files: files.clone(),
        store: store.clone(),
        health: health.clone(),
        reader,
        kept: kept.clone(),
        runtime,
        uid: options.uid,
        gid: options.gid,
    };

    let session =
        Session::new(fs, &mountpoint, &config).and_then(Session::spawn).map_err(system)?;
    kernel::raise_read_ahead(&mountpoint);
    Ok(Mounted { session, files, store, health, kept })
}

impl Mounted {
    /// Ends the mount at once: reads under way get an error, and nothing that is written is kept.
    /// For a compute that has been fenced.
    pub fn abort(&self) {
        self.health.stop();
    }

    /// Takes the mount away, with everything that was written and not read through it. Postgres
    /// must have ended.
    pub async fn unmount(self) -> io::Result<()> {
        let unmounting = spawn_blocking(move || {
            // All of it belongs on this thread: dropping the files deletes those on local disk.
            let mounted = self;
            let mountpoint = mounted.health.mountpoint();
            // Without this, the kernel would first write back pages that will never be read.
            kernel::abort_connection(mountpoint);
            mounted.session.umount_and_join()?;
            kernel::remove_dead_mount(mountpoint)
        });
        unmounting.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Returns when the mount can no longer be trusted, with the reason. It has been aborted then.
    pub async fn failed(&self) -> String {
        self.health.failed().await
    }

    /// Returns when the disk is full and Postgres has to be stopped, cleanly: there is a small
    /// reserve for that.
    pub async fn space_low(&self) {
        self.store.space.low().await;
    }

    /// Files of pages in which anything was written since the mount. All of them are known once
    /// Postgres has ended.
    pub fn written_files(&self) -> Vec<FileTag> {
        self.files.written()
    }

    /// Gives all pages to another mount, through `directory`, which is emptied or created first.
    /// Postgres must have ended, and this mount ends next.
    pub async fn hand_over(&self, directory: PathBuf) -> io::Result<Vec<HandedFile>> {
        let files = self.files.clone();
        let mountpoint = self.health.mountpoint().to_owned();
        let handing = spawn_blocking(move || {
            // Nothing that Postgres wrote may still be with the kernel.
            rustix::fs::syncfs(std::fs::File::open(mountpoint)?)?;
            let _ = std::fs::remove_dir_all(&directory);
            std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
                .create(&directory)?;
            files.hand_over(&directory)
        });
        let handed = handing.await??;

        // A write that failed has ended the mount, and Postgres may not have noticed (hazard H-P4).
        self.health
            .failed()
            .now_or_never()
            .map_or(Ok(handed), |reason| Err(io::Error::other(reason)))
    }

    /// Protects new replication slots for as long as Postgres runs, and has settings kept from now
    /// on: see `slot_guard` and `kept_files`. The future never completes: drop it to end the
    /// protection.
    pub async fn guard_slots(&self, socket: &Socket, superuser: &str) {
        if let Some(kept) = &self.kept {
            kept.guard_slots(socket, superuser).await;
        }
        std::future::pending().await
    }

    /// Has the pageserver keep the slots as they are after a clean stop, when all WAL is committed.
    pub async fn keep_stopped_slots(&self) {
        if let Some(kept) = &self.kept {
            kept.keep_stopped().await;
        }
    }

    /// How many pages the pageserver was asked for since the mount.
    pub fn pages_fetched(&self) -> u64 {
        self.store.pages_fetched()
    }
}
