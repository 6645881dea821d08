//! The parts of a record, and the compact form in which the pageserver stores them.
//!
//! ```text
//! in WAL
//!     24 header
//!     per block: 1 id, 1 fork and flags, 2 data length, [image header], [12 relation], 4 block
//!     [origin] [top xid] | main data's length
//!     per block: image, data
//!     main data
//!
//! stored for one block
//!     1 rmid | 1 info | 4 xid
//!     main data's length (7 bits a byte, low first) | 1 number of blocks
//!     per block: 1 id (0x80 = the kept one, 0x40 = other relation than the page's),
//!                1 fork and flags, [12 relation], [4 block, unless the kept one],
//!                [7 image header: hole offset, hole length, length, compression]
//!     main data | image | data up to the end
//! ```

use bytes::Bytes;
use types::{BlockNumber, FileTag, Fork, Lsn, Major, Xid};

use super::image::BlockImage;
use super::{RECORD_HEADER_SIZE, WalError};
use crate::{Cursor, records};

const FORK_MASK: u8 = 0x0F;
const HAS_IMAGE: u8 = 0x10;
const HAS_DATA: u8 = 0x20;
const WILL_INIT: u8 = 0x40;
const SAME_REL: u8 = 0x80;

const BLOCK_ID_MAX: u8 = 32;
const TOPLEVEL_XID: u8 = 252;
const ORIGIN: u8 = 253;
const DATA_LONG: u8 = 254;
const DATA_SHORT: u8 = 255;

/// In a stored record: this is the block whose redo it is stored for.
const KEPT: u8 = 0x80;
/// In a stored record: this block belongs to a different relation than the kept block.
const OTHER_REL: u8 = 0x40;

/// One page that a record changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRef {
    /// Number that the resource manager gave this reference; each kind of record gives its numbers
    /// a meaning.
    pub id: u8,
    /// The relation's file.
    pub file: FileTag,
    /// The page in it.
    pub block: BlockNumber,
    /// Redo builds the page from scratch and does not need its old content.
    pub will_init: bool,
    /// What the resource manager says about this page.
    pub data: Bytes,
    /// The whole page, after the change.
    pub image: Option<BlockImage>,
}

/// A decoded WAL record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The major whose rules apply to the record. Only the WAL pages around the record name it.
    pub major: Major,
    /// Transaction that wrote it, or zero.
    pub xid: Xid,
    /// Kind of record within its resource manager (high four bits) and `XLR_*` flags (low ones).
    pub info: u8,
    /// Number of the resource manager that wrote it.
    pub rmid: u8,
    /// Start of the record before; zero in a stored record.
    pub prev: Lsn,
    /// Data that belongs to no single page.
    pub main: Bytes,
    /// Changed pages, by rising id.
    pub blocks: Vec<BlockRef>,
    /// Replication origin (`replorigin_session_origin`).
    pub origin: Option<u16>,
    /// Top transaction of a subtransaction, when the record reports it.
    pub toplevel_xid: Option<Xid>,
}

/// Lengths in bytes of a block's parts. The parts themselves follow after all headers.
#[derive(Clone, Copy, Default)]
struct Lengths {
    image: u16,
    data: u16,
}

impl Record {
    /// Kind of record within its resource manager, without flags.
    pub const fn kind(&self) -> u8 {
        self.info & records::INFO_MASK
    }

    /// The reference with this id.
    pub fn block(&self, id: u8) -> Option<&BlockRef> {
        self.blocks.iter().find(|block| block.id == id)
    }

    /// The record's name as `pg_waldump` prints it, for messages: `Heap/INSERT`.
    pub fn name(&self) -> String {
        records::record_name(self.major, self.rmid, self.info)
    }

    /// Takes a whole record apart. Its checksum was checked by [`super::StreamDecoder`]; the parts
    /// are slices of `bytes`.
    pub fn decode(bytes: Bytes, major: Major) -> Result<Record, WalError> {
        let mut fields = Cursor::new(&bytes);
        let length = fields.u32()? as usize;
        let xid = fields.u32()?;
        let prev = Lsn(fields.u64()?);
        let info = fields.u8()?;
        let rmid = fields.u8()?;
        fields.take(6)?;
        if length != bytes.len() {
            return Err(WalError::Malformed("its length field is wrong"));
        }

        let mut record = Record {
            major,
            xid,
            info,
            rmid,
            prev,
            main: Bytes::new(),
            blocks: Vec::new(),
            origin: None,
            toplevel_xid: None,
        };

        let mut lengths = [Lengths::default(); BLOCK_ID_MAX as usize + 1];
        let mut main_length = 0;
        let mut payload = 0;
        // As in DecodeXLogRecord: the headers end where the rest is exactly as long as they
        // promise.
        while fields.rest().len() > payload {
            match fields.u8()? {
                DATA_SHORT => {
                    main_length = usize::from(fields.u8()?);
                    payload += main_length;
                    break;
                }
                DATA_LONG => {
                    main_length = fields.u32()? as usize;
                    payload = payload.saturating_add(main_length);
                    break;
                }
                ORIGIN => record.origin = Some(fields.u16()?),
                TOPLEVEL_XID => record.toplevel_xid = Some(fields.u32()?),
                id if id <= BLOCK_ID_MAX => {
                    let (block, length) = block_header(id, &mut fields, record.blocks.last())?;
                    payload += usize::from(length.image) + usize::from(length.data);
                    // Ids strictly increase, so `lengths` has room for every block.
                    lengths[record.blocks.len()] = length;
                    record.blocks.push(block);
                }
                _ => return Err(WalError::Malformed("unknown kind of content")),
            }
        }

        if fields.rest().len() != payload {
            return Err(WalError::Malformed("its parts do not add up to its length"));
        }

        // The parts follow in the order of their headers.
        let mut at = bytes.len() - payload;
        let mut part = |length: usize| {
            at += length;
            if length == 0 { Bytes::new() } else { bytes.slice(at - length..at) }
        };
        for (block, length) in record.blocks.iter_mut().zip(&lengths) {
            if let Some(image) = &mut block.image {
                image.data = part(length.image.into());
            }
            block.data = part(length.data.into());
        }
        record.main = part(main_length);

        Ok(record)
    }

    /// The compact form: all that redo of one block needs. It has the main data, and only the names
    /// of the other blocks. `None` if there is no such block.
    pub fn encode_for_block(&self, block_id: u8) -> Option<Bytes> {
        let mut out = Vec::new();
        self.put_for_block(self.block(block_id)?, &mut out);
        Some(out.into())
    }

    /// Appends [the compact form](Record::encode_for_block) for `kept`, which is one of its blocks.
    pub fn put_for_block(&self, kept: &BlockRef, out: &mut Vec<u8>) {
        let image = kept.image.as_ref().filter(|image| image.apply);
        out.extend_from_slice(&[self.rmid, self.info]);
        out.extend_from_slice(&self.xid.to_le_bytes());

        let mut length = self.main.len();
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        out.extend_from_slice(&[length as u8, self.blocks.len() as u8]);

        for block in &self.blocks {
            let is_kept = block.id == kept.id;
            let other_rel = block.file.with_fork(Fork::Main) != kept.file.with_fork(Fork::Main);
            out.push(
                block.id | if is_kept { KEPT } else { 0 } | if other_rel { OTHER_REL } else { 0 },
            );

            let image = if is_kept { image } else { None };
            let flags = if image.is_some() { HAS_IMAGE } else { 0 }
                | if block.will_init { WILL_INIT } else { 0 };
            out.push(block.file.fork as u8 | flags);

            if other_rel {
                [block.file.spc, block.file.db, block.file.rel]
                    .iter()
                    .for_each(|oid| out.extend_from_slice(&oid.to_le_bytes()));
            }
            if !is_kept {
                out.extend_from_slice(&block.block.to_le_bytes());
            }
            if let Some(image) = image {
                image.encode_header(out);
            }
        }

        out.extend_from_slice(&self.main);
        if let Some(image) = image {
            out.extend_from_slice(&image.data);
        }
        out.extend_from_slice(&kept.data);
    }

    /// Reads back what [`Record::encode_for_block`] wrote for page `block` of `file`; gives the
    /// record and that page's block id.
    pub fn decode_stored(
        bytes: &Bytes,
        major: Major,
        file: FileTag,
        block: BlockNumber,
    ) -> Result<(Record, u8), WalError> {
        let mut fields = Cursor::new(bytes);
        let rmid = fields.u8()?;
        let info = fields.u8()?;
        let xid = fields.u32()?;

        let mut main_length = 0;
        let mut shift = 0;
        loop {
            let byte = fields.u8()?;
            main_length |= usize::from(byte & 0x7F) << shift;
            shift += 7;
            match byte {
                0..0x80 => break,
                _ if shift > 28 => {
                    return Err(WalError::Malformed("impossible length of main data"));
                }
                _ => {}
            }
        }

        let count = fields.u8()?;
        let mut blocks = Vec::with_capacity(usize::from(count.min(BLOCK_ID_MAX + 1)));
        let mut kept = None;
        let mut image_length = 0;
        for _ in 0..count {
            let id = fields.u8()?;
            let flags = fields.u8()?;
            let fork =
                Fork::from_number(flags & FORK_MASK).ok_or(WalError::Malformed("unknown fork"))?;

            let file = if id & OTHER_REL != 0 {
                FileTag::new(fields.u32()?, fields.u32()?, fields.u32()?, fork)
            } else {
                file.with_fork(fork)
            };
            let is_kept = id & KEPT != 0;
            let block = if is_kept { block } else { fields.u32()? };
            let id = id & !(KEPT | OTHER_REL);

            let mut image = None;
            if flags & HAS_IMAGE != 0 {
                let (header, length) = BlockImage::decode_header(&mut fields)?;
                image = Some(header);
                image_length = length;
            }

            if is_kept {
                kept = Some((blocks.len(), id));
            }
            blocks.push(BlockRef {
                id,
                file,
                block,
                will_init: flags & WILL_INIT != 0,
                data: Bytes::new(),
                image,
            });
        }

        let (index, id) = kept.ok_or(WalError::Malformed("a stored record without its page"))?;
        let main_start = bytes.len() - fields.rest().len();
        let image_start = main_start.saturating_add(main_length);
        let data_start = image_start.saturating_add(image_length);
        if data_start > bytes.len() {
            return Err(crate::Short.into());
        }

        blocks[index].data = bytes.slice(data_start..);
        if let Some(image) = &mut blocks[index].image {
            image.data = bytes.slice(image_start..data_start);
        }
        let main = bytes.slice(main_start..image_start);

        Ok((
            Record {
                major,
                xid,
                info,
                rmid,
                prev: Lsn::INVALID,
                main,
                blocks,
                origin: None,
                toplevel_xid: None,
            },
            id,
        ))
    }
}

fn block_header(
    id: u8,
    fields: &mut Cursor<'_>,
    last: Option<&BlockRef>,
) -> Result<(BlockRef, Lengths), WalError> {
    if last.is_some_and(|last| last.id >= id) {
        return Err(WalError::Malformed("block references out of order"));
    }

    let flags = fields.u8()?;
    let fork = Fork::from_number(flags & FORK_MASK).ok_or(WalError::Malformed("unknown fork"))?;
    let data = fields.u16()?;
    if (data != 0) != (flags & HAS_DATA != 0) {
        return Err(WalError::Malformed("length and flag of a block's data contradict each other"));
    }

    let mut image = None;
    let mut image_length = 0;
    if flags & HAS_IMAGE != 0 {
        let (header, length) = BlockImage::decode_wal_header(fields)?;
        image = Some(header);
        image_length = length;
    }

    let file = match last {
        Some(last) if flags & SAME_REL != 0 => last.file.with_fork(fork),
        None if flags & SAME_REL != 0 => {
            return Err(WalError::Malformed("the first block reference names no relation"));
        }
        _ => FileTag::new(fields.u32()?, fields.u32()?, fields.u32()?, fork),
    };
    let block = fields.u32()?;
    let will_init = flags & WILL_INIT != 0;

    Ok((
        BlockRef { id, file, block, will_init, data: Bytes::new(), image },
        Lengths { image: image_length as u16, data },
    ))
}

const _: () = assert!(RECORD_HEADER_SIZE == 24);

#[cfg(test)]
mod tests;
