//! The bytes of a layer file, in both directions. Pure: no IO.
//!
//! ```text
//! blocks | index, trailer | index, trailer | ..
//!
//! block    LZ4 of entries, ordered by key and LSN. A block ends at about 32 KiB, and an entry
//!          never crosses blocks.
//! entry    0 key and LSN (26 bytes, big-endian: see KeyLsn)
//!          26 length u32, highest bit set if the value is whole | 30 value
//! index    0 last key and LSN | 26 number of blocks u32 | 30 number of filter words u32
//!          34 blocks, 46 bytes each | filter words u64
//!          block: 0 key and LSN of its first entry | 26 offset u64 | 34 stored length u32
//!                 38 length of the entries u32 | 42 CRC-32C of the stored bytes u32
//! trailer  0 offset of the index u64 | 8 CRC-32C of index and offset u32 | 12 "VRV1"
//!
//! All numbers are little-endian unless noted.
//! ```
//! Each index describes some neighbouring blocks, and the manifest says which: a cold read fetches
//! one small index, not all of them (hazard H-S22). Each block and each index carries its own
//! checksum, so a damaged byte costs the reads that need it and no others. A stored length is
//! checked against the bytes that are there before anything is allocated for it.

mod blocks;
mod sampler;

use bytes::Bytes;
use types::{Key, Lsn};

use crate::key_lsn::{Entry, KeyLsn, Span, array_at};
use crate::layer_meta::{LayerMeta, LayerName};
use crate::search::Search;
use crate::{StorageError, Value};
pub use blocks::Blocks;
use sampler::Sampler;

/// Longer values are refused. A WAL record has at most 1020 MiB, and what is stored of one adds
/// some bytes.
pub const VALUE_BYTES_MAX: usize = 1 << 30;
/// A block is closed when its entries reach this. One read decompresses a block: four pages, or
/// some hundred small records.
const BLOCK_BYTES: usize = 32 << 10;
/// An index is closed at this size: as much as a block, and some thirty of them for the largest
/// files.
const INDEX_BYTES: usize = 32 << 10;
const TRAILER_BYTES: usize = 16;
const INDEX_HEAD_BYTES: usize = KeyLsn::LEN + 8;
const BLOCK_REF_BYTES: usize = KeyLsn::LEN + 20;
const ENTRY_HEAD_BYTES: usize = KeyLsn::LEN + 4;
/// The bit of an entry's length that says that its value is whole.
const WHOLE: u32 = 1 << 31;
const MAGIC: &[u8; 4] = b"VRV1";
/// Ten bits a key and six probes: about one needless block read in a hundred.
const FILTER_BITS: usize = 10;
const FILTER_PROBES: u64 = 6;

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn key_lsn_at(bytes: &[u8], at: usize) -> KeyLsn {
    KeyLsn(array_at(bytes, at))
}

/// A key's hash in the filter. Part of the format: must never change.
fn hash(key: &[u8; Key::LEN]) -> u64 {
    const FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;
    let mix = |state: u64, word: u64| {
        let product = (state ^ word).wrapping_mul(FACTOR);
        product ^ (product >> 29)
    };
    let last = u64::from(key[16]) | u64::from(key[17]) << 8;
    mix(mix(mix(FACTOR, u64_at(key, 0)), u64_at(key, 8)), last).wrapping_mul(FACTOR)
}

/// The bits of a filter of `words` words that stand for a key: the word's number, and the bit in
/// it.
fn probes(hash: u64, words: usize) -> impl Iterator<Item = (usize, u64)> {
    let start = hash & 0xFFFF_FFFF;
    let step = (hash >> 32) | 1;
    (0..FILTER_PROBES).map(move |probe| {
        let bit = (((start + probe * step) & 0xFFFF_FFFF) * (words as u64 * 64)) >> 32;
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

/// Turns entries into a layer file, piece by piece.
pub struct Encoder {
    /// Finished bytes that were not taken yet.
    out: Vec<u8>,
    /// Number of bytes that were taken.
    taken: u64,
    /// Entries of the open block.
    block: Vec<u8>,
    /// Room for a compressed block. It is kept, so that it need not be zeroed for each.
    compressed: Vec<u8>,
    /// What the open index says about the closed blocks, as it will be stored.
    blocks: Vec<u8>,
    /// One for each key of that index.
    hashes: Vec<u64>,
    /// The closed indexes, without their trailers.
    indexes: Vec<Vec<u8>>,
    sampler: Sampler,
    first: Option<KeyLsn>,
    last: KeyLsn,
    min_lsn: Lsn,
    max_lsn: Lsn,
}

impl Encoder {
    /// Begins a file.
    pub fn new() -> Encoder {
        Encoder {
            out: Vec::new(),
            taken: 0,
            block: Vec::with_capacity(2 * BLOCK_BYTES),
            compressed: Vec::new(),
            blocks: Vec::new(),
            hashes: Vec::new(),
            indexes: Vec::new(),
            sampler: Sampler::new(),
            first: None,
            last: KeyLsn::MIN,
            min_lsn: Lsn::MAX,
            max_lsn: Lsn::INVALID,
        }
    }

    /// Adds an entry, which must stand after the one before it.
    pub fn push(&mut self, key: &Key, lsn: Lsn, value: &Value) {
        let key_lsn = KeyLsn::new(key, lsn);
        debug_assert!(
            self.first.is_none() || key_lsn > self.last,
            "entries out of order: {key_lsn} after {}",
            self.last
        );

        let key_bytes = key_lsn.key_bytes();
        if self.hashes.is_empty() || self.last.key_bytes() != key_bytes {
            self.hashes.push(hash(&key_bytes));
        }
        self.first.get_or_insert(key_lsn);
        self.last = key_lsn;
        self.min_lsn = self.min_lsn.min(lsn);
        self.max_lsn = self.max_lsn.max(lsn);

        let bytes = value.bytes();
        self.block.extend_from_slice(&key_lsn.0);
        self.block.extend_from_slice(
            &(bytes.len() as u32 | if value.is_whole() { WHOLE } else { 0 }).to_le_bytes(),
        );
        self.block.extend_from_slice(bytes);
        self.sampler.add_entry(key_lsn, value.is_whole(), ENTRY_HEAD_BYTES + bytes.len());

        if self.block.len() >= BLOCK_BYTES {
            self.close_block();
            if self.blocks.len() + self.hashes.len() * FILTER_BITS / 8 >= INDEX_BYTES {
                self.close_index();
            }
        }
    }

    fn close_block(&mut self) {
        if self.block.is_empty() {
            return;
        }

        let start = self.out.len();
        self.compressed.resize(lz4_flex::block::get_maximum_output_size(self.block.len()), 0);
        let stored = lz4_flex::block::compress_into(&self.block, &mut self.compressed)
            .unwrap_or_else(|error| {
                unreachable!("the output has the size that LZ4 asks for: {error}")
            });
        self.out.extend_from_slice(&self.compressed[..stored]);

        self.blocks.extend_from_slice(&self.block[..KeyLsn::LEN]);
        self.blocks.extend_from_slice(&(self.taken + start as u64).to_le_bytes());
        self.blocks.extend_from_slice(&(stored as u32).to_le_bytes());
        self.blocks.extend_from_slice(&(self.block.len() as u32).to_le_bytes());
        self.blocks.extend_from_slice(&crc32c::crc32c(&self.out[start..]).to_le_bytes());

        self.block.clear();
        self.sampler.end_block(self.size());
    }

    fn close_index(&mut self) {
        if self.blocks.is_empty() {
            return;
        }

        let mut filter = vec![0_u64; (self.hashes.len() * FILTER_BITS).div_ceil(64)];
        for hash in self.hashes.drain(..) {
            probes(hash, filter.len()).for_each(|(word, bit)| filter[word] |= bit);
        }

        let mut index = self.last.0.to_vec();
        index.extend_from_slice(&((self.blocks.len() / BLOCK_REF_BYTES) as u32).to_le_bytes());
        index.extend_from_slice(&(filter.len() as u32).to_le_bytes());
        index.append(&mut self.blocks);
        index.extend(filter.into_iter().flat_map(u64::to_le_bytes));
        self.indexes.push(index);
    }

    /// Bytes so far.
    pub fn size(&self) -> u64 {
        self.taken + self.out.len() as u64
    }

    /// The bytes since the last call, to be appended to the file.
    pub fn take(&mut self) -> Vec<u8> {
        self.taken = self.size();
        std::mem::take(&mut self.out)
    }

    /// The last bytes, and what a manifest says about the file if it is called `name`; `None` if it
    /// has no entries.
    pub fn finish(mut self, name: LayerName) -> Option<(Vec<u8>, LayerMeta)> {
        self.close_block();
        self.close_index();
        let first = self.first?;

        let index_offset = self.size();
        let mut indexes = Vec::new();
        for mut index in std::mem::take(&mut self.indexes) {
            indexes.push((key_lsn_at(&index, INDEX_HEAD_BYTES), self.size()));
            index.extend_from_slice(&self.size().to_le_bytes());
            self.out.extend_from_slice(&index);
            self.out.extend_from_slice(&crc32c::crc32c(&index).to_le_bytes());
            self.out.extend_from_slice(MAGIC);
        }

        let meta = LayerMeta {
            name,
            size: self.size(),
            index_offset,
            more_indexes: indexes.split_off(1),
            first,
            last: self.last,
            min_lsn: self.min_lsn,
            max_lsn: self.max_lsn,
            samples: self.sampler.samples(),
        };
        Some((self.out, meta))
    }
}

/// Where a block lies, and what it begins with.
#[derive(Clone, Debug)]
pub struct BlockRef {
    /// Key and LSN of its first entry.
    pub first: KeyLsn,
    /// Its bytes in the file.
    pub range: std::ops::Range<u64>,
    /// Bytes of its entries, unpacked.
    length: u32,
    /// Checksum of its bytes in the file.
    crc: u32,
}

/// An index in memory.
#[derive(Debug)]
pub struct Index {
    /// Ordered by key and LSN.
    pub blocks: Vec<BlockRef>,
    /// Key and LSN of the last entry of the last block.
    last: KeyLsn,
    filter: Vec<u64>,
}

impl Index {
    /// Reads an index with its trailer, which begins at byte `index_offset` of its file.
    pub fn decode(bytes: &[u8], index_offset: u64) -> Result<Index, String> {
        let Some(body) =
            bytes.len().checked_sub(TRAILER_BYTES).filter(|body| *body >= INDEX_HEAD_BYTES)
        else {
            return Err("the index is cut off".into());
        };
        if &bytes[body + 12..] != MAGIC {
            return Err("this is not a layer file, or is one of a newer version".into());
        }
        if crc32c::crc32c(&bytes[..body + 8]) != u32_at(bytes, body + 8)
            || u64_at(bytes, body) != index_offset
        {
            return Err("the index does not match its checksum".into());
        }

        let blocks = u32_at(bytes, KeyLsn::LEN) as usize;
        let words = u32_at(bytes, KeyLsn::LEN + 4) as usize;
        let filter_at = INDEX_HEAD_BYTES + blocks * BLOCK_REF_BYTES;
        if blocks == 0 || words == 0 || filter_at + words * 8 != body {
            return Err("the index contradicts its own length".into());
        }

        let block = |number: usize| {
            let at = INDEX_HEAD_BYTES + number * BLOCK_REF_BYTES;
            let start = u64_at(bytes, at + 26);
            let end = start.saturating_add(u64::from(u32_at(bytes, at + 34)));
            let length = u32_at(bytes, at + 38);
            let crc = u32_at(bytes, at + 42);
            if end > index_offset || u64::from(length) > (end - start) * 256 {
                return Err(format!("block {number} has impossible lengths"));
            }
            Ok(BlockRef { first: key_lsn_at(bytes, at), range: start..end, length, crc })
        };

        let filter = (0..words).map(|word| u64_at(bytes, filter_at + word * 8)).collect();
        Ok(Index {
            blocks: (0..blocks).map(block).collect::<Result<_, String>>()?,
            last: key_lsn_at(bytes, 0),
            filter,
        })
    }

    /// The numbers of the blocks that may have entries in `span`.
    pub fn blocks_in(&self, span: &Span) -> std::ops::Range<usize> {
        if span.start > self.last {
            return 0..0;
        }
        let first =
            self.blocks.partition_point(|block| block.first <= span.start).saturating_sub(1);
        first..self.blocks.partition_point(|block| block.first < span.end)
    }

    /// The range of keys and LSNs for which the block with this number is read.
    pub fn block_span(&self, number: usize) -> Span {
        self.blocks[number].first
            ..self.blocks.get(number + 1).map_or_else(|| self.last.next(), |next| next.first)
    }

    /// False only if its blocks have no version of the key.
    pub fn may_contain(&self, key: &Key) -> bool {
        probes(hash(&key.encode()), self.filter.len())
            .all(|(word, bit)| self.filter[word] & bit != 0)
    }

    /// Memory in use.
    pub fn bytes(&self) -> usize {
        self.blocks.len() * size_of::<BlockRef>() + self.filter.len() * 8
    }
}

/// A block's entries in memory.
#[derive(Debug)]
pub struct Block {
    entries: Bytes,
    /// Where each entry begins.
    offsets: Vec<u32>,
}

impl Block {
    /// Checks and unpacks a stored block.
    pub fn decode(stored: &[u8], block: &BlockRef) -> Result<Block, String> {
        if crc32c::crc32c(stored) != block.crc {
            return Err(format!(
                "the block at byte {} does not match its checksum",
                block.range.start
            ));
        }

        let damaged = || format!("the block at byte {} is malformed", block.range.start);
        let mut entries = vec![0; block.length as usize];
        if lz4_flex::block::decompress_into(stored, &mut entries).map_err(|_| damaged())?
            != entries.len()
        {
            return Err(damaged());
        }

        let mut offsets = Vec::new();
        let mut at = 0;
        while at < entries.len() {
            if entries.len() - at < ENTRY_HEAD_BYTES {
                return Err(damaged());
            }
            offsets.push(at as u32);
            at += ENTRY_HEAD_BYTES + (u32_at(&entries, at + KeyLsn::LEN) & !WHOLE) as usize;
        }
        if at != entries.len() || offsets.is_empty() {
            return Err(damaged());
        }

        Ok(Block { entries: entries.into(), offsets })
    }

    /// Key and LSN of an entry.
    pub fn key_lsn(&self, entry: usize) -> KeyLsn {
        key_lsn_at(&self.entries, self.offsets[entry] as usize)
    }

    /// Value of an entry, sharing the block's memory.
    pub fn value(&self, entry: usize) -> Value {
        let at = self.offsets[entry] as usize;
        let length = u32_at(&self.entries, at + KeyLsn::LEN);
        let start = at + ENTRY_HEAD_BYTES;
        let bytes = self.entries.slice(start..start + (length & !WHOLE) as usize);
        if length & WHOLE != 0 { Value::Whole(bytes) } else { Value::Delta(bytes) }
    }

    /// All its entries.
    pub fn entries(&self) -> Result<Vec<Entry>, StorageError> {
        let entry = |number| {
            let key_lsn = self.key_lsn(number);
            let invalid = || StorageError::Corrupt(format!("entry {key_lsn} has no valid key"));
            Ok((key_lsn.key().ok_or_else(invalid)?, key_lsn.lsn(), self.value(number)))
        };
        (0..self.offsets.len()).map(entry).collect()
    }

    /// The numbers of the entries in `span`.
    pub fn entries_in(&self, span: &Span) -> std::ops::Range<usize> {
        let before = |key_lsn: KeyLsn| {
            self.offsets.partition_point(|at| key_lsn_at(&self.entries, *at as usize) < key_lsn)
        };
        before(span.start)..before(span.end)
    }

    /// Adds the versions in `span` to a search. Returns whether it is done.
    pub fn search(&self, search: &mut Search, span: &Span) -> bool {
        self.entries_in(span)
            .rev()
            .any(|entry| search.add(self.key_lsn(entry).lsn(), &self.value(entry)))
    }

    /// Memory in use.
    pub fn bytes(&self) -> usize {
        self.entries.len() + self.offsets.len() * 4
    }
}

/// What is left of a damaged layer file, in its order: each intact block, and the span of each
/// block or index that is lost.
pub fn salvage<'a>(
    file: &'a [u8],
    meta: &'a LayerMeta,
) -> impl Iterator<Item = Result<Block, Span>> + Send + 'a {
    let part = |range: &std::ops::Range<u64>| file.get(range.start as usize..range.end as usize);
    (0..=meta.more_indexes.len()).flat_map(move |number| {
        let (span, range) = meta.index(number);
        let index = part(&range).and_then(|bytes| Index::decode(bytes, range.start).ok());
        let index = index.filter(|index| index.blocks[0].first == span.start);

        (0..index.as_ref().map_or(1, |index| index.blocks.len())).map(move |number| {
            let index = index.as_ref().ok_or_else(|| span.clone())?;
            let block = &index.blocks[number];
            let decoded = part(&block.range).and_then(|bytes| Block::decode(bytes, block).ok());
            decoded.ok_or_else(|| index.block_span(number))
        })
    })
}

/// Replaces each damaged index and block of `file` with the same bytes of another `copy`, which may
/// be damaged too. The caller has to [`verify`] the result.
pub fn mend(mut file: Vec<u8>, copy: &[u8], meta: &LayerMeta) -> Option<Vec<u8>> {
    file.resize(file.len().max(copy.len()).min(meta.size as usize), 0);
    let bytes = |range: &std::ops::Range<u64>| range.start as usize..range.end as usize;
    for number in 0..=meta.more_indexes.len() {
        let range = meta.index(number).1;
        let part = file.get_mut(bytes(&range))?;
        if Index::decode(part, range.start).is_err() {
            part.copy_from_slice(copy.get(bytes(&range))?);
        }
        for block in Index::decode(part, range.start).ok()?.blocks {
            let part = file.get_mut(bytes(&block.range))?;
            if crc32c::crc32c(part) != block.crc {
                part.copy_from_slice(copy.get(bytes(&block.range))?);
            }
        }
    }
    Some(file)
}

/// Compares every byte of a layer file with a checksum, and the file with its manifest.
pub fn verify(file: &[u8], meta: &LayerMeta) -> Result<(), String> {
    if file.len() as u64 != meta.size {
        return Err(format!("it has {} bytes instead of {}", file.len(), meta.size));
    }
    let part = |range: &std::ops::Range<u64>| {
        file.get(range.start as usize..range.end as usize).ok_or("a part lies outside of it")
    };

    for number in 0..=meta.more_indexes.len() {
        let (span, range) = meta.index(number);
        let index = Index::decode(part(&range)?, range.start)?;
        if index.blocks[0].first != span.start {
            return Err("it holds other keys than the manifest says".into());
        }
        for block in &index.blocks {
            Block::decode(part(&block.range)?, block)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
