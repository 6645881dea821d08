//! A layer as an object of the store, and as a sparse file in the cache.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI32};

use super::extents::FileId;
use crate::layer_meta::{LayerMeta, LayerName};

/// File systems allocate space in multiples of this, so the cache holds nothing smaller.
pub const UNIT: u64 = 4096;

/// Where the bytes of one layer are.
pub struct Object {
    /// The key in the object store. It names the tenant, the timeline and the layer.
    pub key: String,
    /// The file with the cached parts, each at its offset in the layer.
    pub path: PathBuf,
    /// The cache's name for that file.
    pub file: FileId,
    /// The bytes of all indexes. The layer ends with them.
    pub indexes: Range<u64>,
    /// Set when the layer is deleted, so that a late answer does not bring its file back.
    pub is_deleted: AtomicBool,
    /// Until then, by the cache's clock, the layer is not copied ahead: the store has lost it.
    pub postponed_until: AtomicI32,
    /// Another node has sent some of its bytes.
    pub is_sent_by_peers: AtomicBool,
    /// Such bytes may have been damaged, so it now comes only from the object store.
    pub avoids_peers: AtomicBool,
}

impl Object {
    /// A layer whose key begins with `prefix`, and whose local files are in `dir`.
    pub fn new(prefix: &str, dir: &Path, meta: &LayerMeta) -> Object {
        Object::named(prefix, dir, meta.name, meta.index_offset..meta.size)
    }

    /// The same for a layer of which only its name and the place of its `indexes` are known.
    pub fn named(prefix: &str, dir: &Path, name: LayerName, indexes: Range<u64>) -> Object {
        let path = dir.join(format!("{name}.parts"));
        Object {
            key: format!("{prefix}{name}"),
            file: file_id(&path),
            path,
            indexes,
            is_deleted: AtomicBool::new(false),
            postponed_until: AtomicI32::new(0),
            is_sent_by_peers: AtomicBool::new(false),
            avoids_peers: AtomicBool::new(false),
        }
    }

    /// All bytes of the layer.
    pub const fn all(&self) -> Range<u64> {
        0..self.indexes.end
    }

    /// The file with all of the layer, which it has until it is uploaded.
    pub fn whole_path(&self) -> PathBuf {
        self.path.with_extension("")
    }

    /// Turns the layer's `bytes` at `offset` into those of the cache's file, or back.
    ///
    /// An index's checksum does not name its layer. So a cached index is XORed with the checksum of
    /// the key, and is intact only if it is read as a part of the same layer. Blocks stay as they
    /// are, since their checksums come from the index (hazard H-S30).
    pub fn mask(&self, offset: u64, bytes: &mut [u8]) {
        let mask = crc32c::crc32c(self.key.as_bytes()).to_le_bytes();
        let first = self.indexes.start.max(offset);
        for (at, byte) in (first..).zip(bytes.iter_mut().skip((first - offset) as usize)) {
            *byte ^= mask[(at % 4) as usize];
        }
    }
}

/// If two paths had the same id, reads of both would fail their checksums, and count as misses.
pub fn file_id(path: &Path) -> FileId {
    let mut hasher = DefaultHasher::new();
    path.hash(&mut hasher);
    hasher.finish()
}

/// The whole [units](UNIT) in which `range` lies.
pub const fn aligned(range: &Range<u64>) -> Range<u64> {
    range.start / UNIT * UNIT..range.end.next_multiple_of(UNIT)
}
