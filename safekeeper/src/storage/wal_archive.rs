//! The WAL archive as this safekeeper uses it: opened when it is first needed, with a cache of the
//! segments that readers are busy with.

use std::io;
use std::num::NonZeroUsize;

use archive::{Archive, ArchiveError, Segment};
use bucket::guard::{self, Guard};
use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use types::{Lsn, TenantId, TimelineId};

/// Archived segments in memory: 64 MiB with Postgres's usual segments.
const CACHED_SEGMENTS: NonZeroUsize = NonZeroUsize::new(4).unwrap();

/// The archive of all timelines of a tenant.
pub struct WalArchive {
    object_store: String,
    guard: Option<Guard>,
    tenant_id: TenantId,
    archive: OnceCell<Archive>,
    /// Segments, or as much of their beginnings as was archived.
    cache: Mutex<LruCache<Segment, Bytes>>,
}

impl WalArchive {
    /// The archive in the object store at the URL `object_store`. Does not connect: a safekeeper
    /// works without it for as long as its disk has room.
    pub fn new(object_store: &str, guard: Option<Guard>, tenant_id: TenantId) -> WalArchive {
        let cache = Mutex::new(LruCache::new(CACHED_SEGMENTS));
        WalArchive {
            object_store: object_store.into(),
            guard,
            tenant_id,
            archive: OnceCell::new(),
            cache,
        }
    }

    /// The archive without the cache. The first call opens the object store.
    pub async fn open(&self) -> Result<&Archive, ArchiveError> {
        let open = async {
            let bucket = guard::open(&self.object_store, self.guard.clone()).await?;
            Ok(Archive::new(bucket, self.tenant_id))
        };
        self.archive.get_or_try_init(|| open).await
    }

    /// What is archived of a segment, which must be more than `offset` bytes. Blocks on the object
    /// store, but lets tokio move other tasks to other threads meanwhile.
    pub fn read(&self, segment: Segment, offset: usize) -> io::Result<Bytes> {
        let cache = || self.cache.lock();
        if let Some(wal) = cache().get(&segment).filter(|wal| wal.len() > offset) {
            return Ok(wal.clone());
        }

        let fetch = async { self.open().await?.read_past(segment, offset).await };
        match tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(fetch)) {
            Ok(wal) if wal.len() > offset => {
                cache().put(segment, wal.clone());
                Ok(wal)
            }
            Err(error @ ArchiveError::Damaged { .. }) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, error))
            }
            Err(error) if !error.is_not_found() => Err(io::Error::other(error)),
            _ => Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "WAL segment {} is neither on this disk nor in the archive",
                    segment.name()
                ),
            )),
        }
    }

    /// Forgets what was read, because the end of a timeline's archive may be written again after
    /// the loss of its quorum.
    pub fn clear_cache(&self) {
        self.cache.lock().clear();
    }

    /// Removes everything of a deleted timeline. Blocks on the object store: not for threads that
    /// run tokio's tasks.
    pub fn delete(&self, id: TimelineId) -> Result<(), ArchiveError> {
        tokio::runtime::Handle::current().block_on(async { self.open().await?.delete(id).await })
    }
}

/// Where WAL begins, if `error` says that older WAL was asked for, which has expired.
pub fn expired_before(error: &io::Error) -> Option<Lsn> {
    match error.get_ref()?.downcast_ref()? {
        ArchiveError::Expired { begin_lsn, .. } => Some(*begin_lsn),
        _ => None,
    }
}
