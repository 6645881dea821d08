//! Sequences that could give a number twice.
//!
//! Postgres logs a sequence as it will be some 32 numbers later, and gives those out without
//! another record: after a crash they are skipped. But where it copies a sequence (`SET LOGGED`,
//! some kinds of `ALTER SEQUENCE`, `CREATE DATABASE`), it logs the page as it is. The page then has
//! numbers *in hand* (`log_cnt`), which Postgres goes on to give out without a record. Stock
//! Postgres is safe again from its next checkpoint on, since that writes the page itself. We have
//! nothing but the log, so we remember how many numbers were in hand; a compute that starts here
//! uses them up first (`compute_ctl/src/launch/repair.rs`).
//!
//! The pages that a compute logs when it stops cleanly are exact: they have nothing in hand that
//! was given out.

use std::collections::BTreeMap;

use bytes::Bytes;
use pgformat::records::{dbase, rmgr, xlog};
use pgformat::wal::Record;
use pgformat::{Cursor, page};
use types::{BLOCK_SIZE, FileTag, Fork, Key, Oid};

use crate::changes::Changes;
use crate::error::Fault;
use crate::keys;
use crate::view::{View, ViewError};

/// The file in a snapshot that lists these sequences, a line `TABLESPACE DATABASE RELATION NUMBERS`
/// for each. It is for the compute, not for Postgres.
pub const SEQUENCES_PATH: &str = "varve/sequences";
/// Bytes of the header of a sequence's tuple; then come
/// `last_value i64 | log_cnt i64 | is_called u8`.
const TUPLE_HEADER: usize = 24;
/// In the special space of a sequence's page (`SEQ_MAGIC`, commands/sequence.c).
const MAGIC: u32 = 0x1717;
/// A longer page image cannot be that of a sequence: page header, line pointer, one tuple and the
/// magic number take less than 120 bytes.
const IMAGE_LEN_MAX: usize = 256;

/// How many numbers each such sequence has in hand.
#[derive(Clone, Debug, Default)]
pub struct Sequences(BTreeMap<FileTag, u32>);

const fn key(sequence: FileTag) -> Key {
    Key { block: sequence.spc, ..keys::sequence(sequence.db, sequence.rel) }
}

impl Sequences {
    /// As of the end of everything that `view` shows.
    pub fn load(view: &dyn View) -> Result<Sequences, ViewError> {
        let (from, to) = keys::range(keys::SEQUENCE);
        Ok(Sequences::read(&view.scan(from, to)?))
    }

    /// Reads them from the store's small values.
    pub fn read(entries: &[(Key, Bytes)]) -> Sequences {
        let sequences = entries.iter().filter(|(key, _)| key.spc == keys::SEQUENCE);
        let in_hand = sequences.filter_map(|(key, value)| {
            let numbers = Cursor::new(&keys::content(value)?).u32().ok()?;
            Some((FileTag::new(key.block, key.db, key.rel, Fork::Main), numbers))
        });
        Sequences(in_hand.collect())
    }

    /// The content of [`SEQUENCES_PATH`], unless that would be empty.
    pub fn file(&self) -> Option<Bytes> {
        let line = |(file, numbers): (&FileTag, &u32)| {
            format!("{} {} {} {numbers}\n", file.spc, file.db, file.rel)
        };
        (!self.0.is_empty()).then(|| self.0.iter().map(line).collect::<String>().into())
    }

    fn set(&mut self, sequence: FileTag, numbers: u32, changes: &mut Changes<'_>) {
        if numbers == 0 {
            self.forget(sequence, changes);
        } else if self.0.insert(sequence, numbers) != Some(numbers) {
            changes.put_whole(key(sequence), keys::present(&numbers.to_le_bytes()));
        }
    }

    /// Notes that a sequence does not exist any more, or has nothing in hand.
    pub fn forget(&mut self, sequence: FileTag, changes: &mut Changes<'_>) {
        if self.0.remove(&sequence).is_some() {
            changes.put_whole(key(sequence), keys::absent());
        }
    }

    /// Notes what a record says about sequences, of whatever resource manager it is.
    pub fn note_record(&mut self, record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
        match (record.rmid, record.kind()) {
            (rmgr::SEQ, _) => {
                // `RelFileLocator`, then the tuple.
                if let Some(block) =
                    record.blocks.first().filter(|block| block.file.fork == Fork::Main)
                {
                    self.set(
                        block.file,
                        in_hand(record.main.get(12..).unwrap_or_default())?,
                        changes,
                    );
                }
            }
            // An image without a transaction is from a clean stop. A hint may be logged without one
            // at any time.
            (rmgr::XLOG, kind @ (xlog::FPI | xlog::FPI_FOR_HINT)) => {
                let is_exact = record.xid == 0 && kind == xlog::FPI;
                for block in &record.blocks {
                    let image = block
                        .image
                        .as_ref()
                        .filter(|image| image.apply && image.data.len() <= IMAGE_LEN_MAX);
                    if block.block == 0
                        && block.file.fork == Fork::Main
                        && let Some(image) = image
                        && let Some(numbers) = in_hand_on_page(&*image.restore()?)?
                    {
                        self.set(block.file, if is_exact { 0 } else { numbers }, changes);
                    }
                }
            }
            (rmgr::DBASE, dbase::CREATE_FILE_COPY) => {
                let mut fields = Cursor::new(&record.main);
                let db = fields.u32()?;
                let spc = fields.u32()?;
                let from_db = fields.u32()?;
                let from_spc = fields.u32()?;
                for (file, numbers) in self.in_database(from_db, from_spc) {
                    self.set(FileTag { spc, db, ..file }, numbers, changes);
                }
            }
            (rmgr::DBASE, dbase::DROP) => {
                let mut fields = Cursor::new(&record.main);
                let db = fields.u32()?;
                let count = fields.u32()?;
                for _ in 0..count {
                    for (file, _) in self.in_database(db, fields.u32()?) {
                        self.forget(file, changes);
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The sequences of a database in one tablespace, and what they have in hand.
    fn in_database(&self, db: Oid, spc: Oid) -> Vec<(FileTag, u32)> {
        self.0
            .iter()
            .filter(|(file, _)| (file.db, file.spc) == (db, spc))
            .map(|(file, numbers)| (*file, *numbers))
            .collect()
    }
}

/// `log_cnt` of a sequence's tuple, if the sequence has been used. Its first use is logged in any
/// case.
fn in_hand(tuple: &[u8]) -> Result<u32, Fault> {
    let mut fields = Cursor::new(tuple);
    fields.take(TUPLE_HEADER + 8)?;
    let numbers = fields.i64()?;
    let is_called = fields.u8()? != 0;
    Ok(if is_called { u32::try_from(numbers).unwrap_or(0) } else { 0 })
}

/// [`in_hand`] for the tuple on a page; `None` if the page does not belong to a sequence.
fn in_hand_on_page(content: &pgformat::Page) -> Result<Option<u32>, Fault> {
    let is_sequence =
        page::special(content) == BLOCK_SIZE - 8 && page::u32_at(content, BLOCK_SIZE - 8) == MAGIC;
    let at = usize::from(page::u16_at(content, page::HEADER_SIZE)) & 0x7FFF;
    is_sequence.then(|| in_hand(content.get(at..).unwrap_or_default())).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_hand_are_those_of_a_sequence_in_use() {
        let tuple = |log_cnt: i64, is_called: u8| {
            [&[0; TUPLE_HEADER][..], &7_i64.to_le_bytes(), &log_cnt.to_le_bytes(), &[is_called]]
                .concat()
        };
        assert_eq!(
            [(5, 1), (0, 1), (5, 0), (-1, 1)]
                .map(|(log_cnt, called)| in_hand(&tuple(log_cnt, called)).unwrap()),
            [5, 0, 0, 0]
        );
        assert!(in_hand(&tuple(5, 1)[..40]).is_err());

        let mut content = Box::new([0; BLOCK_SIZE]);
        assert!(in_hand_on_page(&content).unwrap().is_none());
        let tuple = tuple(32, 1);
        content[16..18].copy_from_slice(&(BLOCK_SIZE as u16 - 8).to_le_bytes());
        content[BLOCK_SIZE - 8..][..4].copy_from_slice(&MAGIC.to_le_bytes());
        content[24..26].copy_from_slice(&(8136_u16 | 0x8000).to_le_bytes());
        content[8136..][..tuple.len()].copy_from_slice(&tuple);
        assert_eq!(in_hand_on_page(&content).unwrap(), Some(32));
    }
}
