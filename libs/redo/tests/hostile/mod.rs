//! Real WAL with some bytes changed: anything may come out of it, but no panic.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use pgformat::wal::{Record, StreamDecoder};
use types::Lsn;

use crate::server::for_each_segment;

/// Xorshift: the same changes for the same seed.
struct Spoiler(u64);

impl Spoiler {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// Changes a few bytes, mostly to small values, which are more often lengths and offsets that
    /// nearly fit.
    fn spoil(&mut self, bytes: &mut [u8]) {
        for _ in 0..3 {
            let random = self.next();
            if let Some(last) = bytes.len().checked_sub(1) {
                bytes[random as usize % (last + 1)] = (random >> 32) as u8 >> (random >> 40 & 7);
            }
        }
    }
}

/// Takes one in four of the records in `wal`, and decodes a corrupted copy of each. Where the
/// record carries images of its pages, applies the corrupted record to a good page, and the good
/// record to a corrupted page. Returns the number of records taken.
pub fn mutate(wal: &Path, seed: u64) -> u64 {
    let mut spoiler = Spoiler(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    let mut count = 0;
    for_each_segment(wal, |start, size, content| {
        let mut decoder = StreamDecoder::from_page(start, size);
        decoder.feed(start, content).unwrap();
        while let Ok(Some(raw)) = decoder.next() {
            if !(raw.start.0 / 8 + seed).is_multiple_of(4) {
                continue;
            }

            count += 1;
            let mut bytes = BytesMut::from(&raw.bytes[..]);
            spoiler.spoil(&mut bytes[4..]);
            let major = decoder.major().unwrap();
            let spoiled = Record::decode(bytes.freeze(), major);
            let mut record = Record::decode(raw.bytes, major).unwrap();

            for index in 0..record.blocks.len() {
                let Some(image) = record.blocks[index].image.take().filter(|image| !image.apply)
                else {
                    continue;
                };
                let mut page = image.restore().unwrap();
                if let Ok(spoiled) = &spoiled {
                    let _ =
                        redo::apply(spoiled, record.blocks[index].id, Lsn::MAX, &mut page.clone());
                }

                let main = record.main.clone();
                let data = record.blocks[index].data.clone();
                let mut parts = [main.to_vec(), data.to_vec()];
                parts.iter_mut().for_each(|bytes| spoiler.spoil(bytes));
                [record.main, record.blocks[index].data] = parts.map(Bytes::from);
                let _ = redo::apply(&record, record.blocks[index].id, Lsn::MAX, &mut page.clone());

                spoiler.spoil(&mut page[12..24 + 100]);
                [record.main, record.blocks[index].data] = [main, data];
                let _ = redo::apply(&record, record.blocks[index].id, Lsn::MAX, &mut page);
            }
        }
        true
    });
    count
}
