//! The newest versions, in memory: what arrived from WAL and is in no file yet.
//!
//! Nearly every version is the newest of a key that has some already: so each key has a list, which
//! is found by hashing and grows at its end.

use std::collections::BTreeSet;
use std::ops::Bound::{self, Unbounded};

use bytes::{Bytes, BytesMut};
use foldhash::HashMap;
use types::{Key, KeyKind, Lsn, Version};

use crate::Value;
use crate::key_lsn::{Entry, KeyLsn, Span};
use crate::search::Search;

/// Memory of a key without its versions: its slots in the map and in the set, with the free room
/// around them.
const KEY_BYTES: usize = 110;
/// Content is copied into blocks of memory of at least and at most this size, so that nothing keeps
/// a large receive buffer alive.
const BLOCK_BYTES: (usize, usize) = (4 << 10, 1 << 20);

/// Versions by key and LSN.
#[derive(Default)]
pub struct MemoryLayer {
    /// At least one version for each key, oldest first.
    versions: HashMap<Key, Vec<Version>>,
    /// The keys of `versions`, in their order.
    keys: BTreeSet<Key>,
    /// The free rest of the last block of memory.
    free: BytesMut,
    /// Bytes of all blocks, including what replaced and removed versions left in them.
    block_bytes: usize,
    /// Versions for which the lists have room, all together.
    list_room: usize,
}

/// Where the version at `lsn` is in a list, or where it belongs.
fn find(versions: &[Version], lsn: Lsn) -> Result<usize, usize> {
    match versions.last() {
        Some(newest) if newest.lsn >= lsn => {
            versions.binary_search_by_key(&lsn, |version| version.lsn)
        }
        _ => Err(versions.len()),
    }
}

impl MemoryLayer {
    /// Adds a version and returns true; changes nothing and returns false if the key has one at
    /// this LSN.
    pub fn insert(&mut self, key: Key, lsn: Lsn, value: &Value) -> bool {
        let value = self.copy_value(value);
        self.insert_uncopied(key, lsn, value)
    }

    /// The same for a value whose memory [`MemoryLayer::count_buffer`] is told of.
    pub fn insert_uncopied(&mut self, key: Key, lsn: Lsn, value: Value) -> bool {
        let versions = self.versions.entry(key).or_insert_with(|| {
            self.keys.insert(key);
            self.list_room += 1;
            Vec::with_capacity(1)
        });
        let Err(index) = find(versions, lsn) else { return false };

        let room_before = versions.capacity();
        versions.insert(index, Version { lsn, value });
        self.list_room += versions.capacity() - room_before;
        true
    }

    /// Counts memory that uncopied values keep alive.
    pub const fn count_buffer(&mut self, bytes: usize) {
        self.block_bytes += bytes;
    }

    /// Undoes the insertion of a version.
    pub fn remove(&mut self, key: Key, lsn: Lsn) {
        let Some(versions) = self.versions.get_mut(&key) else { return };
        versions.retain(|version| version.lsn != lsn);
        if versions.is_empty() {
            self.list_room -= versions.capacity();
            self.versions.remove(&key);
            self.keys.remove(&key);
        }
    }

    /// Replaces a value with an equivalent one: a delta with a whole value. Does nothing if the key
    /// has no version at `lsn`.
    pub fn replace(&mut self, key: Key, lsn: Lsn, value: &Value) {
        let value = self.copy_value(value);
        if let Some(versions) = self.versions.get_mut(&key)
            && let Ok(index) = find(versions, lsn)
        {
            versions[index].value = value;
        }
    }

    fn copy_value(&mut self, value: &Value) -> Value {
        match value {
            Value::Whole(bytes) => Value::Whole(self.copy(bytes)),
            Value::Delta(bytes) => Value::Delta(self.copy(bytes)),
        }
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.free.capacity() < bytes.len() {
            // As much as there is already, so that small layers stay small.
            let size = self.block_bytes.clamp(BLOCK_BYTES.0, BLOCK_BYTES.1).max(bytes.len());
            self.free = BytesMut::with_capacity(size);
            self.block_bytes += size;
        }

        self.free.extend_from_slice(bytes);
        self.free.split().freeze()
    }

    /// Memory in use.
    pub fn bytes(&self) -> usize {
        self.block_bytes + self.keys.len() * KEY_BYTES + self.list_room * size_of::<Version>()
    }

    /// Whether it has no versions.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn versions_of(&self, key: &Key) -> &[Version] {
        self.versions.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether the key has a version at exactly this LSN.
    pub fn contains(&self, key: Key, lsn: Lsn) -> bool {
        find(self.versions_of(&key), lsn).is_ok()
    }

    /// The key's versions up to `at`, newest first.
    fn versions_until(&self, key: &Key, at: Lsn) -> impl Iterator<Item = &Version> {
        let versions = self.versions_of(key);
        versions[..find(versions, at).map_or_else(|index| index, |index| index + 1)].iter().rev()
    }

    /// Adds its versions up to `at` to a search.
    pub fn search(&self, search: &mut Search, at: Lsn) {
        let key = search.key;
        let floor = search.floor;
        let _ = self
            .versions_until(&key, at)
            .take_while(|version| version.lsn > floor)
            .any(|version| search.add(version.lsn, &version.value));
    }

    /// The newest whole version up to `at` of each key from `from` up to `to`, in their order.
    pub fn scan(&self, from: Bound<Key>, to: Key, at: Lsn) -> impl Iterator<Item = (Key, Version)> {
        let keys = self.keys.range((from, Unbounded)).take_while(move |key| **key < to);
        keys.filter_map(move |key| {
            Some((
                *key,
                self.versions_until(key, at).find(|version| version.value.is_whole())?.clone(),
            ))
        })
    }

    /// The ranges of neighbouring pages that were written from the first to the last, as those of
    /// a load are, and that take about `bytes_min` or more. Later layers are unlikely to have them.
    pub fn appended(&self, bytes_min: u64) -> Vec<Span> {
        let pages_min = bytes_min * self.keys.len() as u64 / self.bytes().max(1) as u64;
        let mut keys = self.keys.iter().filter(|key| key.kind == KeyKind::Page).peekable();
        let mut spans = Vec::new();
        while let Some(first) = keys.next() {
            let mut last = first;
            let follows = |last: &Key, key: &Key| {
                last.block.checked_add(1).is_some_and(|block| *key == Key { block, ..*last })
            };
            while let Some(next) = keys.next_if(|key| follows(last, key)) {
                last = next;
            }

            if u64::from(last.block - first.block) >= pages_min
                && let Some(end_of_first) = self.versions_of(first).last()
                && self.versions_of(last)[0].lsn > end_of_first.lsn
            {
                spans.push(KeyLsn::new(first, Lsn::INVALID)..KeyLsn::new(last, Lsn::MAX).next());
            }
        }
        spans
    }

    /// All entries in their order, in pieces of about `piece_bytes`.
    pub fn pieces(&self, piece_bytes: usize) -> impl Iterator<Item = Vec<Entry>> {
        let mut keys = self.keys.iter();
        // The key at which the last piece ended, and what is left of its versions.
        let mut key = Key::MIN;
        let mut rest: &[Version] = &[];

        std::iter::from_fn(move || {
            let mut piece = Vec::new();
            let mut bytes = 0;
            while bytes < piece_bytes {
                if let Some(version) = rest.split_off_first() {
                    bytes += version.value.bytes().len() + size_of::<Entry>();
                    piece.push((key, version.lsn, version.value.clone()));
                } else if let Some(next) = keys.next() {
                    (key, rest) = (*next, self.versions_of(next));
                } else {
                    break;
                }
            }
            Some(piece).filter(|piece| !piece.is_empty())
        })
    }
}
