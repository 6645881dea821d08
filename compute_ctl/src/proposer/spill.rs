//! WAL on its way to the safekeepers: in memory or, if a record is too large for that, in a file
//! without a name.
//!
//! Postgres allows records of 1020 MiB. A record commits only as a whole, and a slow safekeeper may
//! need one from its start again, so all of it must stay at hand. The file disappears with the last
//! piece that lies in it, or with this process.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};

/// Some WAL without gaps.
#[derive(Clone, Debug)]
pub enum Piece {
    /// In memory.
    Memory(Bytes),
    /// In a file without a name.
    Disk {
        /// The file, which other pieces may share.
        file: Arc<File>,
        /// Which of the file's bytes these are.
        place: Range<u64>,
    },
}

impl From<Bytes> for Piece {
    fn from(wal: Bytes) -> Piece {
        Piece::Memory(wal)
    }
}

impl Piece {
    /// Length in bytes.
    pub fn len(&self) -> u64 {
        match self {
            Piece::Memory(wal) => wal.len() as u64,
            Piece::Disk { place, .. } => place.end - place.start,
        }
    }

    /// Keeps the first `len` bytes only.
    pub fn truncate(&mut self, len: u64) {
        match self {
            Piece::Memory(wal) => wal.truncate(usize::try_from(len).unwrap_or(usize::MAX)),
            Piece::Disk { place, .. } => place.end = place.end.min(place.start + len),
        }
    }

    /// Drops the first `len` bytes; there must be that many.
    pub fn advance(&mut self, len: u64) {
        match self {
            Piece::Memory(wal) => wal.advance(len as usize),
            Piece::Disk { place, .. } => place.start += len,
        }
    }

    /// Splits off the first `len` bytes, or all if there are fewer.
    pub fn take(&mut self, len: usize) -> io::Result<Bytes> {
        match self {
            Piece::Memory(wal) => Ok(wal.split_to(len.min(wal.len()))),
            Piece::Disk { file, place } => {
                let mut wal = vec![0; (place.end - place.start).min(len as u64) as usize];
                file.read_exact_at(&mut wal, place.start)?;
                place.start += wal.len() as u64;
                Ok(wal.into())
            }
        }
    }
}

/// Moves WAL out of memory, into one file for each record.
#[derive(Debug)]
pub struct Spill {
    directory: PathBuf,
    /// The current record's file and its length, once something was written.
    file: Option<(Arc<File>, u64)>,
}

impl Spill {
    /// Files will be made in `directory`, which need not exist before the first one is needed.
    pub fn new(directory: PathBuf) -> Spill {
        Spill { directory, file: None }
    }

    /// Moves `wal` to disk. If that fails it stays in memory: commits are worth more than memory.
    pub fn store(&mut self, wal: Bytes) -> Piece {
        self.write(&wal).unwrap_or_else(|error| {
            tracing::warn!(
                directory = %self.directory.display(),
                "a large WAL record stays in memory: {error}"
            );
            Piece::Memory(wal)
        })
    }

    fn write(&mut self, wal: &Bytes) -> io::Result<Piece> {
        let (file, end) = match &mut self.file {
            Some(existing) => existing,
            None => self.file.insert((Arc::new(tempfile::tempfile_in(&self.directory)?), 0)),
        };

        file.write_all_at(wal, *end)?;
        let place = *end..*end + wal.len() as u64;
        *end = place.end;
        Ok(Piece::Disk { file: file.clone(), place })
    }

    /// Must be called between two records, so that the file of the first can disappear before the
    /// second is committed.
    pub fn end_record(&mut self) {
        self.file = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_is_the_same_in_memory_and_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut spill = Spill::new(dir.path().into());
        spill.store(Bytes::from_static(b"before"));
        let wal = Bytes::from_static(b"0123456789");

        for mut piece in [
            Piece::from(wal.clone()),
            spill.store(wal.clone()),
            Spill::new("/nonexistent".into()).store(wal),
        ] {
            piece.advance(2);
            piece.truncate(5);
            assert_eq!(piece.len(), 5);
            assert_eq!(piece.take(3).unwrap(), "234");
            assert_eq!(piece.take(3).unwrap(), "56");
            assert_eq!((piece.len(), piece.take(3).unwrap().len()), (0, 0));
        }

        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "its files have no names");
    }
}
