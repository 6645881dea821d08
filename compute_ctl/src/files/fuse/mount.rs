//! Makes a mount of the description of a data directory, and ends it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use fuser::{BackgroundSession, Config, INodeNo, MountOption, Session, SessionACL};
use futures::FutureExt as _;
use pagefs::{LoggedFile, UnloggedFile, WorkingSet};
use pgformat::control::ControlFile;
use rustix::process::geteuid;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use types::{BlockNumber, FileTag, Fork, Lsn};
use wire::compute::HandedFile;
use wire::problems::{ProblemCode, Problems};
use wire::task::spawn_blocking;

use super::evictor::Evictor;
use super::files::{Files, InvalidFile};
use super::filesystem::PageFs;
use super::forgetting::Forgetting;
use super::free_space::{ChangedMap, LoggedMaps};
use super::health::Health;
use super::kept_files::KeptFiles;
use super::kernel;
use super::mounted_file::MountedFile;
use super::reader::Reader;
use super::reserve::{Room, is_full};
use super::spiller::Spiller;
use super::store::Store;
use super::{buffers, sealing, warming};
use crate::configuration::settings::AUTO_CONF;
use crate::endpoint::backpressure::Backpressure;
use crate::endpoint::cache::Cache;
use crate::files::data_directory::DataDirectory;
use crate::page_client::PageSource;
use crate::postgres::owner::Owner;
use crate::replication::old_wal::OldWal;

/// Threads that take requests from the kernel. One would let a slow local read hold up all others;
/// more gain nothing (measured).
const READER_THREADS: usize = 2;
/// The least time between two passes over all files of a full branch.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);

/// Where and for whom to mount.
#[derive(Debug)]
pub struct Options {
    /// An empty directory: PGDATA.
    pub mountpoint: PathBuf,
    /// A directory for local bytes; it must be empty or missing.
    pub cache_dir: PathBuf,
    /// How much they take, and may take.
    pub cache: Arc<Cache>,
    /// Says when writes have to wait for the safekeepers.
    pub backpressure: Arc<Backpressure>,
    /// Owner of all files: Postgres's user.
    pub uid: u32,
    /// Group of all files.
    pub gid: u32,
    /// What the pageserver keeps at the moment of the replication slots in the data directory.
    /// `None` if it is not to keep their changes.
    pub kept_slots: Option<Bytes>,
    /// The most bytes that its scratch objects may have. It makes none without `kept_slots`.
    pub scratch_quota: u64,
    /// What the start has set aside for its reserve.
    pub room: Option<Room>,
    /// Receives the problems of the cache and of replication slots.
    pub problems: Problems,
}

/// Why there is no mount.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The data directory cannot be shown.
    #[error("data directory")]
    DataDirectory(#[from] InvalidFile),
    /// The disk has no room for what a mount sets aside.
    #[error("the disk is too full to start: free some space on the disk of {}", .0.display())]
    DiskFull(PathBuf),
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
    old_wal: Arc<OnceLock<Arc<OldWal>>>,
    evictor: Arc<Evictor>,
    _evicting: AbortOnDropHandle<()>,
    _writing: AbortOnDropHandle<()>,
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
    mut options: Options,
    directory: DataDirectory,
    pages: Arc<dyn PageSource>,
    runtime: Handle,
) -> Result<Mounted, MountError> {
    let room = options.room.take();
    let system = |error| {
        if is_full(&error) {
            return MountError::DiskFull(options.cache_dir.clone());
        }
        MountError::System { mountpoint: options.mountpoint.clone(), error }
    };
    kernel::remove_dead_mount(&options.mountpoint).map_err(system)?;
    let mountpoint = options.mountpoint.canonicalize().map_err(system)?;

    // Half for these files, half for everything else that this process opens.
    let open_max = usize::try_from(kernel::raise_open_files() / 2).unwrap_or(usize::MAX);
    let cache_dir = options.cache_dir.clone();
    let cache = options.cache.clone();
    let store = Store::new(cache_dir, cache, pages.clone(), directory.base_lsn, open_max, room);
    let store = Arc::new(store.map_err(system)?);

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

    let reader = Reader::new(health.clone(), store.clone(), runtime.clone());
    reader.warm_up(&files, &sizes);
    let problems = options.problems.clone();
    let backpressure = options.backpressure.clone();
    let spiller = kept
        .is_some()
        .then(|| Spiller::new(files.clone(), store.clone(), health.clone(), options.scratch_quota));
    let evictor =
        Evictor::new(files.clone(), store.clone(), health.clone(), problems, backpressure, spiller);
    let evictor = Arc::new(evictor);
    let _evicting = AbortOnDropHandle::new(runtime.spawn(evictor.clone().run()));
    let _writing = AbortOnDropHandle::new(runtime.spawn(write_back(store.clone(), health.clone())));

    let old_wal = Arc::new(OnceLock::new());
    let fs = PageFs {
        files: files.clone(),
        store: store.clone(),
        health: health.clone(),
        reader,
        evictor: evictor.clone(),
        backpressure: options.backpressure,
        kept: kept.clone(),
        old_wal: old_wal.clone(),
        runtime,
        uid: options.uid,
        gid: options.gid,
    };

    let session = Session::new(fs, &mountpoint, &session_config())
        .and_then(Session::spawn)
        .map_err(system)?;
    kernel::raise_read_ahead(&mountpoint);
    Ok(Mounted { session, files, store, health, kept, old_wal, evictor, _evicting, _writing })
}

async fn write_back(store: Arc<Store>, health: Arc<Health>) {
    let error = store.writeback.run().await;
    health.fail(format!("the local disk has lost a write: {error}"));
}

fn session_config() -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName("varve".into()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
    ];
    // Started by root, Postgres runs as another user; else it runs as the same.
    config.acl = if geteuid().is_root() { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(READER_THREADS);
    config
}

impl Mounted {
    /// Shows the segments that `old_wal` links, from now on.
    pub fn show_old_wal(&self, old_wal: &Arc<OldWal>) {
        self.old_wal.get_or_init(|| old_wal.clone());
    }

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
        self.store.reserve.low().await;
    }

    /// Gives that reserve to a Postgres that is being stopped for lack of space. It needs some for
    /// its last WAL and for the seal.
    pub fn release_reserve(&self) {
        if let Err(error) = self.store.reserve.release() {
            tracing::warn!("the reserved space cannot be released: {error}");
        }
    }

    /// As [`Mounted::has_unlogged`], at no cost. One that was dropped counts until a checkpoint.
    pub fn may_have_unlogged(&self) -> bool {
        self.store.init_forks.load(std::sync::atomic::Ordering::Relaxed) > 0
    }

    /// Whether there are unlogged relations.
    pub async fn has_unlogged(&self) -> bool {
        let files = self.files.clone();
        let is_init =
            |path: &str| pagefs::parse(path).is_some_and(|(tag, _)| tag.fork == Fork::Init);
        let looking = move || files.read().files().iter().any(|(path, _)| is_init(path));
        spawn_blocking(looking).await.unwrap_or(true)
    }

    /// Files of pages in which anything was written since the mount. All of them are known once
    /// Postgres has ended.
    pub fn written_files(&self) -> Vec<FileTag> {
        self.files.written()
    }

    /// The written blocks in the first segment of each free space map, in order.
    pub fn written_map_blocks(&self) -> BTreeMap<FileTag, Vec<BlockNumber>> {
        let of_map = |(_, file): (_, Arc<MountedFile>)| {
            let origin =
                file.relation().filter(|own| own.file.fork == Fork::Fsm && own.segment == 0)?;
            Some((origin.file, file.contents().written_blocks().collect()))
        };
        self.files.on_disk().into_iter().filter_map(of_map).collect()
    }

    /// Where the last checkpoint is, unless the control file is being written.
    pub async fn checkpoint_lsn(&self) -> Option<Lsn> {
        let files = self.files.clone();
        let control = spawn_blocking(move || files.read_small_file("global/pg_control"));
        Some(ControlFile::decode(&control.await.ok()?.ok()??).ok()?.check_point_lsn)
    }

    /// The free space maps that Postgres has written, as far as they differ from the `logged` ones.
    pub async fn changed_maps(&self, logged: &mut LoggedMaps) -> io::Result<Vec<ChangedMap>> {
        let files = self.files.clone();
        let mountpoint = self.health.mountpoint().to_owned();
        let mut known = std::mem::take(logged);
        let finding = spawn_blocking(move || {
            (kernel::sync_mount(&mountpoint).and_then(|()| known.changes(&files)), known)
        });
        let changes;
        (changes, *logged) = finding.await?;
        changes
    }

    /// Gives its pages to another mount, through `directory`, which is emptied or created first.
    /// Postgres must have ended, and this mount ends next. See [`Files::hand_over`].
    pub async fn hand_over(
        &self,
        directory: PathBuf,
        gaps_max: usize,
    ) -> io::Result<Vec<HandedFile>> {
        self.give_away(move |files| {
            let _ = std::fs::remove_dir_all(&directory);
            std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
                .create(&directory)?;
            files.hand_over(&directory, gaps_max)
        })
        .await
    }

    /// Links the files of logged and of unlogged relations into two empty directories, for the next
    /// start. Postgres must have ended, and this mount ends next.
    pub async fn seal(
        &self,
        logged: &Path,
        unlogged: &Path,
    ) -> io::Result<(Vec<LoggedFile>, Vec<UnloggedFile>)> {
        let logged = logged.to_owned();
        let unlogged = unlogged.to_owned();
        let store = self.store.clone();
        self.give_away(move |files| {
            let logged = sealing::link_logged(files, &logged)?;
            let unlogged = sealing::link_unlogged(files, &unlogged)?;
            store.scratch.seal(unlogged.iter().flat_map(|file| &file.extents));
            Ok((logged, unlogged))
        })
        .await
    }

    /// Deletes the scratch objects that are not needed any more. The future never completes.
    pub async fn collect_scratch(&self) {
        match &self.evictor.spiller {
            Some(spiller) => spiller.keep_collecting().await,
            None => std::future::pending().await,
        }
    }

    /// Deletes those that [`Mounted::seal`] has not left to the next start. Postgres must have
    /// ended.
    pub async fn delete_unsealed_scratch(&self) -> anyhow::Result<()> {
        Ok(self.store.scratch.sweep_unsealed().await?)
    }

    /// Runs `give` on files that have all that Postgres wrote (hazard H-S4).
    async fn give_away<T: Send + 'static>(
        &self,
        give: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = self.files.clone();
        let mountpoint = self.health.mountpoint().to_owned();
        let giving = spawn_blocking(move || {
            kernel::sync_mount(&mountpoint)?;
            give(&files)
        });
        let given = giving.await??;

        // A write that failed has ended the mount, and Postgres may not have noticed (hazard H-P4).
        self.health
            .failed()
            .now_or_never()
            .map_or(Ok(given), |reason| Err(io::Error::other(reason)))
    }

    /// The blocks that were used last.
    pub async fn working_set(&self) -> WorkingSet {
        let files = self.files.clone();
        let hottest = self.store.hottest.lock().clone();
        spawn_blocking(move || files.working_set(Arc::unwrap_or_clone(hottest)))
            .await
            .unwrap_or_default()
    }

    /// Fetches as much of `working_set` as fits into the cache.
    pub async fn prefetch(&self, working_set: &WorkingSet) {
        warming::fetch_working_set(&self.files, &self.store, working_set).await;
    }

    /// Fetches all pages whenever a user asks for that. The future never completes.
    pub async fn warm_on_request(&self) {
        loop {
            self.store.cache.wants_whole_branch.notified().await;
            warming::fetch_branch(&self.files, &self.store).await;
        }
    }

    /// Counts the pages in the buffers of the postmaster `pid` as used. The future never completes.
    pub async fn watch_buffers(&self, pid: u32) {
        buffers::keep_sampling(&self.files, &self.store, pid).await;
    }

    /// The newest LSN as of which pages may be read.
    pub fn read_lsn(&self) -> Lsn {
        self.store.read_lsn()
    }

    /// Waits until the cache needs a round of [`Forgetting`], and begins it. Unless `with_written`
    /// is set, only differences are forgotten.
    pub async fn begin_forgetting(&self, with_written: bool) -> io::Result<Option<Forgetting>> {
        let mut wanted = self.evictor.wanted().await;
        wanted.written.retain(|_| with_written);
        if !wanted.differences && wanted.written.is_empty() {
            return Ok(None);
        }
        let files = self.files.clone();
        let store = self.store.clone();
        let kernel = self.session.notifier();
        let mountpoint = self.health.mountpoint().to_owned();
        let beginning = spawn_blocking(move || {
            // After this, dropping a page hardly ever has to wait for its write.
            kernel::sync_mount(&mountpoint)?;
            Ok(Forgetting::begin(&files, store, &kernel, wanted))
        });
        beginning.await?
    }

    /// Keeps the processes of `owner` from extending relation files while those have `limit` bytes
    /// or more: see `size_limit`. The future never completes.
    pub async fn limit_size(&self, limit: u64, owner: Owner, problems: &Problems) {
        let size = &self.store.size;
        size.set(limit, owner);
        loop {
            if size.is_full() {
                // Again after each change, since a file that was just being created is missed.
                self.expire_attributes().await;
                let message = format!(
                    "the branch has {} MiB and may have {} MiB, so statements that need more fail \
                     with \"No space left on device\". Drop or truncate tables, delete rows and \
                     run VACUUM, or raise the limit and restart the endpoint",
                    size.bytes() >> 20,
                    limit >> 20
                );
                if problems.set(ProblemCode::SizeLimit, "", &message) {
                    tracing::warn!("{message}");
                }
                tokio::time::sleep(EXPIRY_INTERVAL).await;
            } else {
                problems.clear(ProblemCode::SizeLimit, "");
            }
            size.changed.notified().await;
        }
    }

    /// Makes the kernel forget the attributes of all files. It keeps their pages.
    async fn expire_attributes(&self) {
        let files = self.files.clone();
        let kernel = self.session.notifier();
        let expiring = spawn_blocking(move || {
            let inodes: Vec<_> = files.read().inodes().map(|(inode, _)| inode).collect();
            for inode in inodes {
                // This fails for a file that the kernel does not know.
                let _ = kernel.inval_inode(INodeNo(inode), -1, 0);
            }
        });
        if let Err(error) = expiring.await {
            self.health.fail(format!("enforcing the limit on size failed: {error}"));
        }
    }

    /// Has settings kept from now on: see `kept_files`. The future never completes.
    pub async fn keep_users_settings(&self) {
        if let Some(kept) = &self.kept {
            kept.keep_users_settings().await;
        }
        std::future::pending().await
    }

    /// Has the pageserver keep the slots as they are after a clean stop, when all WAL is committed.
    pub async fn keep_stopped_slots(&self) {
        if let Some(kept) = &self.kept {
            kept.keep_stopped().await;
        }
    }

    /// What the pageserver keeps of slots, if [`Mounted::keep_stopped_slots`] has succeeded.
    pub fn kept_slots(&self) -> Option<Bytes> {
        self.kept.as_ref()?.stopped()
    }

    /// How many pages the pageserver was asked for since the mount.
    pub fn pages_fetched(&self) -> u64 {
        self.store.pages_fetched()
    }
}
