//! The newest versions, in memory: what arrived from WAL and is in no file yet.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::{Bytes, BytesMut};
use types::{Key, Lsn};

use crate::Value;
use crate::place::Entry;
use crate::search::Search;

/// Memory of an entry besides its content: 32 bytes of key, 40 of value, and the free room in the map's nodes.
const ENTRY_BYTES: usize = 110;
/// Content is copied into blocks of memory of at least and at most this size, so that nothing keeps a large receive buffer alive.
const BLOCK_BYTES: (usize, usize) = (4 << 10, 1 << 20);

/// Versions in the order of (key, LSN).
#[derive(Default)]
pub struct MemoryLayer {
    versions: BTreeMap<(Key, Lsn), Value>,
    /// The free rest of the last block of memory.
    free: BytesMut,
    /// Bytes of all blocks, including what replaced and removed versions left in them.
    block_bytes: usize,
}

impl MemoryLayer {
    /// Adds a version and returns true; changes nothing and returns false if the key has one at this LSN.
    pub fn insert(&mut self, key: Key, lsn: Lsn, value: &Value) -> bool {
        let copy = self.copy_value(value);
        match self.versions.entry((key, lsn)) {
            btree_map::Entry::Occupied(_) => false,
            btree_map::Entry::Vacant(place) => {
                place.insert(copy);
                true
            }
        }
    }

    /// Takes a version back.
    pub fn remove(&mut self, key: Key, lsn: Lsn) {
        self.versions.remove(&(key, lsn));
    }

    /// Puts a value in the place of another that means the same: a whole one for a delta.
    pub fn replace(&mut self, key: Key, lsn: Lsn, value: &Value) {
        let copy = self.copy_value(value);
        self.versions.insert((key, lsn), copy);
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
        self.block_bytes + self.versions.len() * ENTRY_BYTES
    }

    /// Whether it has no versions.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Whether the key has a version at exactly this LSN.
    pub fn contains(&self, key: Key, lsn: Lsn) -> bool {
        self.versions.contains_key(&(key, lsn))
    }

    /// Adds its versions up to `at` to a search.
    pub fn search(&self, search: &mut Search, at: Lsn) {
        if search.floor < at {
            let range = (Excluded((search.key, search.floor)), Included((search.key, at)));
            let _ = self.versions.range(range).rev().any(|((_, lsn), value)| search.add(*lsn, value));
        }
    }

    /// The keys from `from` up to `to` that have a version up to `at`, in their order.
    pub fn keys(&self, from: Bound<Key>, to: Key, at: Lsn) -> impl Iterator<Item = Key> {
        let from = match from {
            Included(key) => Included((key, Lsn::INVALID)),
            Excluded(key) => Excluded((key, Lsn::MAX)),
            Unbounded => Unbounded,
        };
        let first = |from: Bound<(Key, Lsn)>| self.versions.range((from, Unbounded)).next().map(|(place, _)| *place);
        let oldest = std::iter::successors(first(from), move |(key, _)| first(Excluded((*key, Lsn::MAX))));
        oldest.take_while(move |(key, _)| *key < to).filter(move |(_, lsn)| *lsn <= at).map(|(key, _)| key)
    }

    /// All entries in their order, in pieces of about `piece_bytes`.
    pub fn pieces(&self, piece_bytes: usize) -> impl Iterator<Item = Vec<Entry>> {
        let mut after = Unbounded;
        std::iter::from_fn(move || {
            let piece = self.piece(after, piece_bytes);
            let (key, lsn, _) = piece.last()?;
            after = Excluded((*key, *lsn));
            Some(piece)
        })
    }

    fn piece(&self, from: Bound<(Key, Lsn)>, piece_bytes: usize) -> Vec<Entry> {
        let mut piece = Vec::new();
        let mut bytes = 0;
        for ((key, lsn), value) in self.versions.range((from, Unbounded)) {
            if bytes >= piece_bytes {
                break;
            }
            bytes += value.bytes().len() + ENTRY_BYTES;
            piece.push((*key, *lsn, value.clone()));
        }
        piece
    }
}
