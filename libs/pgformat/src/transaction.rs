//! The records with which transactions end.

use types::{FileTag, Fork, Lsn, Xid};

use crate::records::XACT_HAS_INFO;
use crate::wal::Record;
use crate::{Cursor, Layout, Short};

/// Flags of a commit or abort record (`XACT_XINFO_HAS_..`).
const HAS_DATABASE: u32 = 1 << 0;
const HAS_SUBXACTS: u32 = 1 << 1;
const HAS_RELATIONS: u32 = 1 << 2;
const HAS_INVALIDATIONS: u32 = 1 << 3;
const HAS_TWOPHASE: u32 = 1 << 4;
const HAS_ORIGIN: u32 = 1 << 5;
const HAS_GID: u32 = 1 << 7;
const HAS_DROPPED_STATS: u32 = 1 << 8;
/// Bytes of one invalidation.
const INVALIDATION_SIZE: usize = 16;

/// What a commit or abort record says (`xl_xact_commit`, `xl_xact_abort`): `time i64 | flags u32`,
/// then what the flags announce.
pub struct End<'a> {
    /// When it ended, in Postgres's microseconds since 2000.
    pub time: i64,
    /// Relations that are deleted with it.
    pub relations: Vec<FileTag>,
    /// The prepared transaction that ends; otherwise it is the record's own.
    pub prepared: Option<Xid>,
    /// Position and time on the server that this transaction was replicated from.
    pub origin: Option<(Lsn, i64)>,
    /// Every commit that changes a catalog has some. That of one row begins with the number of its
    /// cache.
    pub invalidations: Option<&'a [[u8; INVALIDATION_SIZE]]>,
    xid: Xid,
    subxacts: &'a [[u8; 4]],
}

/// The `count i32` entries of `size` bytes that come next.
pub fn list<'a>(fields: &mut Cursor<'a>, size: usize) -> Result<&'a [u8], Short> {
    let count = fields.u32()? as usize;
    fields.take(count.checked_mul(size).ok_or(Short)?)
}

impl<'a> End<'a> {
    /// Reads a record of any of the four kinds.
    pub fn decode(record: &'a Record) -> Result<End<'a>, Short> {
        let mut fields = Cursor::new(&record.main);
        let mut end = End {
            time: fields.i64()?,
            relations: Vec::new(),
            prepared: None,
            origin: None,
            invalidations: None,
            xid: record.xid,
            subxacts: &[],
        };

        let flags = if record.info & XACT_HAS_INFO != 0 { fields.u32()? } else { 0 };
        if flags & HAS_DATABASE != 0 {
            fields.take(8)?;
        }
        if flags & HAS_SUBXACTS != 0 {
            end.subxacts = list(&mut fields, 4)?.as_chunks().0;
        }
        if flags & HAS_RELATIONS != 0 {
            let mut all = Cursor::new(list(&mut fields, 12)?);
            while !all.rest().is_empty() {
                end.relations.push(FileTag::new(all.u32()?, all.u32()?, all.u32()?, Fork::Main));
            }
        }
        if flags & HAS_DROPPED_STATS != 0 {
            list(&mut fields, Layout::of(record.major).dropped_statistics_size)?;
        }
        if flags & HAS_INVALIDATIONS != 0 {
            end.invalidations = Some(list(&mut fields, INVALIDATION_SIZE)?.as_chunks().0);
        }
        if flags & HAS_TWOPHASE != 0 {
            end.prepared = Some(fields.u32()?);
            if flags & HAS_GID != 0 {
                fields.c_string()?;
            }
        }
        if flags & HAS_ORIGIN != 0 {
            end.origin = Some((Lsn(fields.u64()?), fields.i64()?));
        }

        // Leftover bytes mean that the length of some part was misjudged, and that everything after
        // it was read from the wrong offset.
        if fields.rest().is_empty() { Ok(end) } else { Err(Short) }
    }

    /// The transaction that ends, and then its subtransactions.
    pub fn xids(&self) -> impl Iterator<Item = Xid> + use<'a> {
        let subxacts = self.subxacts.iter().map(|xid| u32::from_le_bytes(*xid));
        std::iter::once(self.prepared.unwrap_or(self.xid)).chain(subxacts)
    }
}
