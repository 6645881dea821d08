//! The *seal*: a description of the local files of a primary that has stopped cleanly, with which
//! the next start on the same host goes on (hazards H-S4, H-S29).
//!
//! ```text
//! seal      "VSL1" | timeline id, 16 bytes | end_lsn u64 | checkpoint_lsn u64
//!           | checkpoint_time i64 | unlogged_lsn u64 | count u32 | logged files
//!           | count u32 | unlogged files | slots | CRC-32C of all before u32
//! logged    path | count u32 | chunks
//! chunk     number u32 | halves that are there u64 | those that were written u64
//!           | CRC-32C of each half that is there, u32
//! unlogged  path | size u64 | CRC-32C of its content u32 | count u32 | remote ranges, 2 x u64
//!           | only in "VSL2": count u32 | extents
//! extent    scratch object u128 | its length u32 | offset u32 | chunk u32
//!           | halves that are stored u64 | those that are live u64
//! slots     nothing if they are not known, or else: length u32 | bytes
//! path      length u16 | bytes
//! ```
//! Numbers are little-endian. A seal that a version cannot read only makes its start a cold one.
//! "VSL2" takes the place of "VSL1" only if there are extents.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use pgformat::Cursor;
use types::{Lsn, TimelineId};

use crate::chunk::{self, BLOCK, ChunkNumber, bytes_of_block};
use crate::difference::{Damaged, checked, with_checksum};
use crate::ranges::RangeSet;
use crate::scratch::{Extent, Extents, ScratchId, Stored};

const MAGIC: &[u8; 4] = b"VSL1";
const MAGIC_WITH_EXTENTS: &[u8; 4] = b"VSL2";

/// What a stopped primary has left on the local disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal {
    /// The timeline that it wrote.
    pub timeline_id: TimelineId,
    /// Where the log ended.
    pub end_lsn: Lsn,
    /// Where its last record begins, a shutdown checkpoint.
    pub checkpoint_lsn: Lsn,
    /// The time in that record. It tells this log from another that ends at the same position.
    pub checkpoint_time: i64,
    /// The counter from which unlogged GiST indexes take the LSNs of their pages.
    pub unlogged_lsn: Lsn,
    /// Main forks of logged relations. Each of them may be lost, and is then fetched.
    pub logged: Vec<LoggedFile>,
    /// All files of all unlogged relations, but for their init forks.
    pub unlogged: Vec<UnloggedFile>,
    /// The files of replication slots and settings that the pageserver had stored at the end, if
    /// that is known. The next start then need not wait for the object store.
    pub slots: Option<Vec<u8>>,
}

/// A file whose blocks are checked when they are first read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedFile {
    /// Below the data directory.
    pub path: String,
    /// The blocks that are there.
    pub chunks: Vec<SealedChunk>,
}

/// The sealed blocks of one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedChunk {
    pub(crate) number: ChunkNumber,
    pub(crate) halves: u64,
    pub(crate) written: u64,
    /// One for each of `halves`.
    pub(crate) sums: Vec<u32>,
}

/// A file that is checked as a whole before the start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnloggedFile {
    /// Below the data directory.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// The CRC-32C of the local file.
    pub sum: u32,
    /// The bytes that are in `extents`, or are still those of the init fork and were never fetched.
    pub remote: Vec<Range<u64>>,
    /// Its pages in scratch objects.
    pub extents: Vec<Extent>,
}

impl UnloggedFile {
    /// Moves local blocks to the `bytes` of `object`, until that has `goal` bytes or none is left.
    /// This then describes the file as it is once its remote ranges are holes. The local file has
    /// `len` bytes, and `read` fills a buffer from an offset in it.
    ///
    /// The checksum is not computed anew, so that a block which was damaged here still fails it.
    pub fn spill<E>(
        &mut self,
        (object, bytes): (&Arc<ScratchId>, &mut Vec<u8>),
        goal: usize,
        len: u64,
        mut read: impl FnMut(&mut [u8], u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut remote = RangeSet::default();
        self.remote.iter().for_each(|range| remote.insert(range.clone()));
        let mut extents = Extents(self.extents.clone());
        let mut sum = self.sum;

        let whole = 0..self.size.min(len) / BLOCK * BLOCK;
        for number in chunk::chunks_in(&whole) {
            let blocks = chunk::blocks(number, chunk::covered_halves(number, &whole));
            let local = Vec::from_iter(blocks.filter(|at| !remote.intersects(bytes_of_block(*at))));
            if bytes.len() >= goal {
                break;
            } else if local.is_empty() {
                continue;
            }

            let halves = chunk::halves_of(&local);
            let mut pages = Vec::new();
            for range in chunk::ranges(number, halves) {
                let start = pages.len();
                pages.resize(start + (range.end - range.start) as usize, 0);
                read(&mut pages[start..], range.start)?;
                // A CRC is linear: this is what those bytes add to that of a file of zeros.
                let own = !crc32c::crc32c_append(!0, &pages[start..]);
                sum ^= crc32c::crc32c_combine(own, 0, (len - range.end) as usize);
                remote.insert(range);
            }
            extents.add(Extent::of_pages((object, bytes), number, halves, &pages));
        }

        self.remote = remote.overlap(0..u64::MAX).collect();
        (self.extents, self.sum) = (extents.0, sum);
        Ok(())
    }
}

impl Seal {
    /// The scratch objects that it names, each with its length.
    pub fn objects(&self) -> BTreeMap<ScratchId, u32> {
        let extents = self.unlogged.iter().flat_map(|file| &file.extents);
        extents.map(|extent| (*extent.object, extent.object_len)).collect()
    }

    /// The bytes that are stored.
    pub fn encode(&self) -> Vec<u8> {
        let has_extents = self.unlogged.iter().any(|file| !file.extents.is_empty());
        let magic = if has_extents { MAGIC_WITH_EXTENTS } else { MAGIC };
        let mut out = [&magic[..], &self.timeline_id.0].concat();
        out.extend(self.end_lsn.0.to_le_bytes());
        out.extend(self.checkpoint_lsn.0.to_le_bytes());
        out.extend(self.checkpoint_time.to_le_bytes());
        out.extend(self.unlogged_lsn.0.to_le_bytes());

        put_list(&mut out, &self.logged, |out, file| {
            put_path(out, &file.path);
            put_list(out, &file.chunks, |out, chunk| {
                out.extend(chunk.number.to_le_bytes());
                out.extend(chunk.halves.to_le_bytes());
                out.extend(chunk.written.to_le_bytes());
                out.extend(chunk.sums.iter().flat_map(|sum| sum.to_le_bytes()));
            });
        });
        put_list(&mut out, &self.unlogged, |out, file| {
            put_path(out, &file.path);
            out.extend(file.size.to_le_bytes());
            out.extend(file.sum.to_le_bytes());
            put_list(out, &file.remote, |out, range| {
                out.extend(range.start.to_le_bytes());
                out.extend(range.end.to_le_bytes());
            });
            if has_extents {
                put_list(out, &file.extents, put_extent);
            }
        });
        if let Some(slots) = &self.slots {
            out.extend((slots.len() as u32).to_le_bytes());
            out.extend(slots);
        }
        with_checksum(out)
    }

    /// Reads what [`Seal::encode`] has made.
    pub fn decode(bytes: &[u8]) -> Result<Seal, Damaged> {
        let (magic, rest) = checked(bytes)?.split_first_chunk().ok_or(Damaged)?;
        let has_extents = magic == MAGIC_WITH_EXTENTS;
        if magic != MAGIC && !has_extents {
            return Err(Damaged);
        }
        let mut fields = Cursor::new(rest);
        let chunk = |fields: &mut Cursor<'_>| {
            let number = fields.u32()?;
            let halves = fields.u64()?;
            let written = fields.u64()?;
            let sums = (0..halves.count_ones()).map(|_| fields.u32()).collect::<Result<_, _>>()?;
            Ok(SealedChunk { number, halves, written, sums })
        };

        Ok(Seal {
            timeline_id: TimelineId(fields.array()?),
            end_lsn: Lsn(fields.u64()?),
            checkpoint_lsn: Lsn(fields.u64()?),
            checkpoint_time: fields.i64()?,
            unlogged_lsn: Lsn(fields.u64()?),
            logged: get_list(&mut fields, |fields| {
                Ok(LoggedFile { path: get_path(fields)?, chunks: get_list(fields, chunk)? })
            })?,
            unlogged: get_list(&mut fields, |fields| {
                Ok(UnloggedFile {
                    path: get_path(fields)?,
                    size: fields.u64()?,
                    sum: fields.u32()?,
                    remote: get_list(fields, |fields| Ok(fields.u64()?..fields.u64()?))?,
                    extents: if has_extents { get_list(fields, get_extent)? } else { Vec::new() },
                })
            })?,
            slots: match fields.rest() {
                [] => None,
                _ => Some(fields.u32().and_then(|len| fields.take(len as usize))?.to_vec()),
            },
        })
    }
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.extend((items.len() as u32).to_le_bytes());
    items.iter().for_each(|item| put(out, item));
}

fn get_list<T>(
    fields: &mut Cursor<'_>,
    get: impl Fn(&mut Cursor<'_>) -> Result<T, Damaged>,
) -> Result<Vec<T>, Damaged> {
    (0..fields.u32()?).map(|_| get(fields)).collect()
}

/// The files of unlogged relations have no differences.
fn put_extent(out: &mut Vec<u8>, extent: &Extent) {
    let stored = if let Stored::Pages(halves) = extent.stored { halves } else { 0 };
    out.extend(extent.object.to_le_bytes());
    out.extend(
        [extent.object_len, extent.offset, extent.number].map(u32::to_le_bytes).as_flattened(),
    );
    out.extend([stored, extent.live].map(u64::to_le_bytes).as_flattened());
}

fn get_extent(fields: &mut Cursor<'_>) -> Result<Extent, Damaged> {
    let object = Arc::new(u128::from_le_bytes(fields.array()?));
    let [object_len, offset, number] = [fields.u32()?, fields.u32()?, fields.u32()?];
    let [stored, live] = [fields.u64()?, fields.u64()?];
    let extent = Extent { object, object_len, offset, number, stored: Stored::Pages(stored), live };
    if live != 0 && live & !stored == 0 { Ok(extent) } else { Err(Damaged) }
}

fn put_path(out: &mut Vec<u8>, path: &str) {
    out.extend((path.len() as u16).to_le_bytes());
    out.extend(path.as_bytes());
}

fn get_path(fields: &mut Cursor<'_>) -> Result<String, Damaged> {
    let len = fields.u16()?;
    String::from_utf8(fields.take(len.into())?.to_vec()).map_err(|_| Damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hazard H-S29.
    #[test]
    fn a_seal_is_read_whole_or_not_at_all() {
        let chunk = SealedChunk { number: 3, halves: 0b1100, written: 0b0100, sums: vec![7, 8] };
        let seal = Seal {
            timeline_id: TimelineId([5; 16]),
            end_lsn: Lsn(200),
            checkpoint_lsn: Lsn(80),
            checkpoint_time: 1_800_000_000,
            unlogged_lsn: Lsn(1234),
            logged: vec![LoggedFile { path: "base/5/16384".into(), chunks: vec![chunk] }],
            unlogged: vec![UnloggedFile {
                path: "base/5/16385".into(),
                size: 24_576,
                sum: 9,
                remote: vec![0..8192, 16_384..24_576],
                extents: Vec::new(),
            }],
            slots: Some(b"slots".to_vec()),
        };
        let bytes = seal.encode();
        assert_eq!(Seal::decode(&bytes), Ok(seal));

        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(Seal::decode(&damaged), Err(Damaged));
            assert_eq!(Seal::decode(&bytes[..at]), Err(Damaged));
        }
    }

    /// The bytes are written out here, since later versions have to read them.
    #[test]
    fn a_seal_with_extents_keeps_its_format() {
        let words =
            |words: &[u64]| Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
        let parts: [&[u8]; 11] = [
            b"VSL2",
            &[5; 16],
            &words(&[200, 80, 1_800_000_000, 1234]),
            b"\0\0\0\0\x01\0\0\0\x0c\0base/5/16385",
            &words(&[24_576]),
            b"\x09\0\0\0\x01\0\0\0",
            &words(&[8192, 16_384]),
            b"\x01\0\0\0",
            &words(&[7, 3]),
            &[30_000_u32, 100, 0].map(u32::to_le_bytes).concat(),
            &words(&[0b11_1111, 0b1100]),
        ];
        let bytes = with_checksum(parts.concat());
        let seal = Seal::decode(&bytes).unwrap();
        let extent = &seal.unlogged[0].extents[0];
        assert_eq!((*extent.object, extent.range()), (3 << 64 | 7, 8296..16_492));
        assert!(extent.blocks().eq([1]) && extent.object_len == 30_000);
        assert_eq!(seal.encode(), bytes);
    }
}
