//! Whole-page images in WAL records: the unused middle of the page is left out, the rest may be
//! compressed.

use bytes::Bytes;
use types::BLOCK_SIZE;

use super::WalError;
use crate::page::{self, HEADER_SIZE};
use crate::{Cursor, Page};

const HAS_HOLE: u8 = 0x01;
const APPLY: u8 = 0x02;
const PGLZ: u8 = 0x04;
const LZ4: u8 = 0x08;
const ZSTD: u8 = 0x10;

/// How an image's bytes are compressed (`wal_compression`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Not at all.
    None,
    /// Postgres's own method.
    Pglz,
    /// One raw LZ4 block.
    Lz4,
    /// One Zstandard frame.
    Zstd,
}

impl Compression {
    /// The bit for this compression in an image's header, both in WAL and in stored records.
    const fn flag(self) -> u8 {
        match self {
            Compression::None => 0,
            Compression::Pglz => PGLZ,
            Compression::Lz4 => LZ4,
            Compression::Zstd => ZSTD,
        }
    }

    const fn from_flag(flag: u8) -> Result<Compression, WalError> {
        match flag {
            0 => Ok(Compression::None),
            PGLZ => Ok(Compression::Pglz),
            LZ4 => Ok(Compression::Lz4),
            ZSTD => Ok(Compression::Zstd),
            _ => Err(WalError::Malformed("unknown compression of a page image")),
        }
    }
}

/// A page as it was after the change that its record describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockImage {
    /// Redo puts this image in place. Otherwise it is there only for comparison
    /// (`wal_consistency_checking`).
    pub apply: bool,
    /// Where the zeros begin that were left out.
    pub hole_offset: u16,
    /// How many zeros were left out.
    pub hole_length: u16,
    /// Compression of `data`.
    pub compression: Compression,
    /// The page without its hole.
    pub data: Bytes,
}

impl BlockImage {
    /// An uncompressed image of `page`. Its hole is left out only if it holds nothing but zeros.
    pub fn of(page: &Page) -> BlockImage {
        let free_space = page::lower(page)..page::upper(page);
        let is_on_page = free_space.start >= HEADER_SIZE
            && !free_space.is_empty()
            && free_space.end <= BLOCK_SIZE;
        let is_hole = is_on_page && page[free_space.clone()].iter().all(|byte| *byte == 0);
        let hole = if is_hole { free_space } else { 0..0 };

        let data = [&page[..hole.start], &page[hole.end..]].concat().into();
        BlockImage {
            apply: true,
            hole_offset: hole.start as u16,
            hole_length: hole.len() as u16,
            compression: Compression::None,
            data,
        }
    }

    /// The page. Never writes more than a page, whatever the compressed bytes claim (hazard H-D24).
    pub fn restore(&self) -> Result<Box<Page>, WalError> {
        let wrong = WalError::Malformed("a page image does not decompress to a page");
        let mut page = Box::new([0; BLOCK_SIZE]);
        let offset = usize::from(self.hole_offset);
        let hole = usize::from(self.hole_length);
        if offset + hole > BLOCK_SIZE {
            return Err(WalError::Malformed("a page image whose hole is not on the page"));
        }

        let length = BLOCK_SIZE - hole;
        // Decompress to the front of the page, then move the part after the hole into position.
        let target = &mut page[..length];
        let written = match self.compression {
            Compression::None if self.data.len() == length => {
                target.copy_from_slice(&self.data);
                Some(length)
            }
            Compression::None => None,
            Compression::Pglz => pglz_decompress(&self.data, target),
            Compression::Lz4 => lz4_flex::block::decompress_into(&self.data, target).ok(),
            Compression::Zstd => zstd::bulk::decompress_to_buffer(&self.data, target).ok(),
        };

        if written != Some(length) {
            return Err(wrong);
        }

        page.copy_within(offset..length, offset + hole);
        page[offset..offset + hole].fill(0);
        Ok(page)
    }

    /// Reads an `XLogRecordBlockImageHeader`; gives the image without data and the data's length.
    pub(crate) fn decode_wal_header(
        fields: &mut Cursor<'_>,
    ) -> Result<(BlockImage, usize), WalError> {
        let length = fields.u16()?;
        let hole_offset = fields.u16()?;
        let info = fields.u8()?;

        let compression = Compression::from_flag(info & !(HAS_HOLE | APPLY))?;
        let page_size = BLOCK_SIZE as u16;
        let hole_length = match (info & HAS_HOLE != 0, compression) {
            (false, _) => 0,
            (true, Compression::None) => page_size
                .checked_sub(length)
                .ok_or(WalError::Malformed("a page image longer than a page"))?,
            (true, _) => fields.u16()?,
        };

        let hole = info & HAS_HOLE != 0;
        let plain_size =
            compression != Compression::None || length == page_size - hole_length.min(page_size);
        if length > page_size
            || hole != (hole_length != 0)
            || (!hole && hole_offset != 0)
            || !plain_size
        {
            return Err(WalError::Malformed("a page image with contradictory lengths"));
        }

        Ok((
            BlockImage {
                apply: info & APPLY != 0,
                hole_offset,
                hole_length,
                compression,
                data: Bytes::new(),
            },
            usize::from(length),
        ))
    }

    /// Appends the WAL form of the header.
    pub(crate) fn encode_wal_header(&self, out: &mut Vec<u8>) {
        let hole = if self.hole_length != 0 { HAS_HOLE } else { 0 };

        out.extend_from_slice(&(self.data.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.hole_offset.to_le_bytes());
        out.push(hole | if self.apply { APPLY } else { 0 } | self.compression.flag());
        if hole != 0 && self.compression != Compression::None {
            out.extend_from_slice(&self.hole_length.to_le_bytes());
        }
    }

    /// Appends the stored form of the header, seven bytes. A stored image always applies.
    pub(crate) fn encode_header(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hole_offset.to_le_bytes());
        out.extend_from_slice(&self.hole_length.to_le_bytes());
        out.extend_from_slice(&(self.data.len() as u16).to_le_bytes());
        out.push(self.compression.flag());
    }

    pub(crate) fn decode_header(fields: &mut Cursor<'_>) -> Result<(BlockImage, usize), WalError> {
        let hole_offset = fields.u16()?;
        let hole_length = fields.u16()?;
        let length = fields.u16()?;
        let compression = Compression::from_flag(fields.u8()?)?;
        Ok((
            BlockImage { apply: true, hole_offset, hole_length, compression, data: Bytes::new() },
            usize::from(length),
        ))
    }
}

/// Undoes `pglz_compress`. A control byte announces eight items, lowest bit first: a literal byte
/// (0), or a copy (1) of 3 to 273 bytes from up to 4095 bytes back. `None` unless source and target
/// end together.
fn pglz_decompress(source: &[u8], target: &mut [u8]) -> Option<usize> {
    let mut source = source.iter().map(|byte| usize::from(*byte));
    let mut written = 0;
    while written < target.len() {
        let control = source.next()?;
        for bit in 0..8 {
            if written == target.len() {
                break;
            }

            let first = source.next()?;
            if control >> bit & 1 == 0 {
                target[written] = first as u8;
                written += 1;
                continue;
            }

            let distance = (first & 0xF0) << 4 | source.next()?;
            let mut length = (first & 0x0F) + 3;
            if length == 18 {
                length += source.next()?;
            }
            if distance == 0 || distance > written {
                return None;
            }

            // The copy may overlap what it writes, so it goes byte by byte.
            for _ in 0..length.min(target.len() - written) {
                target[written] = target[written - distance];
                written += 1;
            }
        }
    }

    source.next().is_none().then_some(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> Page {
        let mut page = [0; BLOCK_SIZE];
        page[12..16].copy_from_slice(&[40, 0, 0, 0x1F]);
        page[24..40].fill(7);
        page[0x1F00..].iter_mut().enumerate().for_each(|(index, byte)| *byte = (index / 3) as u8);
        page
    }

    #[test]
    fn every_compression_restores_the_page() {
        let plain = BlockImage::of(&page());
        assert_eq!((plain.hole_offset, plain.hole_length), (40, 0x1F00 - 40));
        assert_eq!(*plain.restore().unwrap(), page());

        let with = |compression, data: Vec<u8>| BlockImage {
            compression,
            data: data.into(),
            ..plain.clone()
        };
        let lz4 = with(Compression::Lz4, lz4_flex::block::compress(&plain.data));
        assert_eq!(*lz4.restore().unwrap(), page());

        let zstd = with(Compression::Zstd, zstd::bulk::compress(&plain.data, 1).unwrap());
        assert_eq!(*zstd.restore().unwrap(), page());
    }

    #[test]
    fn pglz_copies_overlap() {
        // 'a', 'b', then 10 bytes from 2 back, then 'c': control byte 0b0100.
        let mut target = [0; 13];
        assert_eq!(pglz_decompress(&[0b0100, b'a', b'b', 7, 2, b'c'], &mut target), Some(13));
        assert_eq!(
            &target,
            b"abababababab".iter().chain(b"c").copied().collect::<Vec<_>>().as_slice()
        );

        assert_eq!(
            pglz_decompress(&[0b0001, 7, 2], &mut target),
            None,
            "a copy from before the start"
        );
        assert_eq!(pglz_decompress(&[0, b'a'], &mut target), None, "too short");
    }

    #[test]
    fn a_bomb_does_not_grow() {
        let bomb = zstd::bulk::compress(&vec![0; 100 << 20], 1).unwrap();
        for compression in
            [Compression::None, Compression::Pglz, Compression::Lz4, Compression::Zstd]
        {
            let image = BlockImage {
                apply: true,
                hole_offset: 0,
                hole_length: 0,
                compression,
                data: bomb.clone().into(),
            };
            assert!(image.restore().is_err(), "{compression:?}");
        }
    }
}
