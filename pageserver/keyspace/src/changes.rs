//! Collects what one record changes into one version for each key, however many of the record's
//! parts change that key. Storage refuses a second version at the same LSN.

use std::collections::BTreeMap;

use bytes::Bytes;
use types::{BlockNumber, FileTag, Key, KeyKind, Lsn, Major, Value};

use crate::FileSize;
use crate::error::Fault;
use crate::page::{self, PageChange, RecordEncoder};
use crate::view::{View, ViewError};

/// Pages that a record copies without holding them (`CREATE DATABASE .. STRATEGY file_copy`,
/// `ALTER DATABASE .. SET TABLESPACE`).
///
/// The caller that stores the record's versions also copies these pages, in batches that fit. Each
/// page of `from` that is not all zeros, as of before the record, becomes a version of the same
/// block of `to` at the record's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileCopy {
    /// The file that is copied.
    pub from: FileTag,
    /// The copy. Its size is among the record's versions.
    pub to: FileTag,
    /// Number of pages.
    pub blocks: u32,
}

/// The versions that one record makes.
pub struct Changes<'a> {
    /// The major that wrote the record.
    pub major: Major,
    /// Start of the record: at or after every version so far, before all of this record's.
    pub start: Lsn,
    /// End of the record: the LSN of its versions.
    pub end: Lsn,
    view: &'a dyn View,
    /// Makes the values that store the record itself.
    pub encoder: &'a mut RecordEncoder,
    /// The versions of earlier records, then from `first` on those of this one, in which a key may
    /// still come twice.
    out: &'a mut Vec<(Key, Lsn, Value)>,
    first: usize,
    /// Sizes of the files whose size the record changes.
    sizes: BTreeMap<FileTag, FileSize>,
    copies: Vec<FileCopy>,
}

impl<'a> Changes<'a> {
    /// For the record in `[start, end)`, whose versions will be added to `out`. `view` shows
    /// everything before it.
    pub fn new(
        major: Major,
        start: Lsn,
        end: Lsn,
        view: &'a dyn View,
        encoder: &'a mut RecordEncoder,
        out: &'a mut Vec<(Key, Lsn, Value)>,
    ) -> Changes<'a> {
        Changes {
            major,
            start,
            end,
            view,
            encoder,
            first: out.len(),
            out,
            sizes: BTreeMap::new(),
            copies: Vec::new(),
        }
    }

    /// Completes the versions, and returns the files that are to be copied.
    pub fn finish(self) -> Vec<FileCopy> {
        let own = &mut self.out[self.first..];
        // Changes of one key keep their order.
        own.sort_by_key(|(key, _, _)| *key);
        if own.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            for (key, lsn, value) in self.out.split_off(self.first) {
                match self.out[self.first..].last_mut() {
                    Some((last, _, earlier)) if *last == key => {
                        *earlier = page::join(earlier, value)
                    }
                    _ => self.out.push((key, lsn, value)),
                }
            }
        }

        if !self.sizes.is_empty() {
            self.out.extend(
                self.sizes
                    .iter()
                    .map(|(file, size)| (Key::size(*file), self.end, Value::Whole(size.encode()))),
            );
        }
        self.copies
    }

    /// Puts a value. If the record has changed the key before, both changes become one value.
    pub fn put(&mut self, key: Key, value: Value) {
        self.out.push((key, self.end, value));
    }

    /// Puts a small value that is not a page.
    pub fn put_whole(&mut self, key: Key, value: impl Into<Bytes>) {
        self.put(key, Value::Whole(value.into()));
    }

    /// Puts a version of a page and makes the file long enough for it.
    pub fn put_page(
        &mut self,
        file: FileTag,
        block: BlockNumber,
        value: Value,
    ) -> Result<(), Fault> {
        let blocks =
            block.checked_add(1).ok_or(Fault::Malformed("a page number that no file can have"))?;
        self.resize(file, |size| size.extend(blocks))?;
        self.put(Key::page(file, block), value);
        Ok(())
    }

    /// Changes a page in a way that `redo` does not know from the record.
    pub fn change_page(
        &mut self,
        file: FileTag,
        block: BlockNumber,
        change: &PageChange,
    ) -> Result<(), Fault> {
        self.put_page(file, block, change.encode())
    }

    /// The newest values in `[from, to)` as they were before the record.
    pub fn scan(&self, from: Key, to: Key) -> Result<Vec<(Key, Bytes)>, Fault> {
        Ok(self.view.scan(from, to)?)
    }

    /// Size of a file, with this record's changes so far.
    pub fn size(&self, file: FileTag) -> Result<FileSize, Fault> {
        match self.sizes.get(&file) {
            Some(size) => Ok(size.clone()),
            None => Ok(self.view.size(file)?.unwrap_or_default()),
        }
    }

    /// Number of pages of a file; zero if it does not exist.
    pub fn blocks(&self, file: FileTag) -> Result<u32, Fault> {
        Ok(self.size(file)?.blocks.unwrap_or(0))
    }

    /// Changes a file's size. `change` returns whether it changed anything.
    pub fn resize(
        &mut self,
        file: FileTag,
        change: impl FnOnce(&mut FileSize) -> bool,
    ) -> Result<(), Fault> {
        let mut size = self.size(file)?;
        if change(&mut size) {
            self.sizes.insert(file, size);
        }
        Ok(())
    }

    /// Makes `to` a copy of `from` as it was before the record.
    pub fn copy_file(&mut self, from: FileTag, to: FileTag, blocks: u32) -> Result<(), Fault> {
        self.resize(to, |size| size.extend(blocks))?;
        self.copies.push(FileCopy { from, to, blocks });
        Ok(())
    }

    /// Deletes a file, if it exists.
    pub fn remove_file(&mut self, file: FileTag) -> Result<(), Fault> {
        let lsn = self.start;
        self.resize(file, |size| size.remove(lsn))
    }

    /// The files of one database in one tablespace, or the segments of one SLRU, that existed
    /// before the record, with their numbers of pages.
    pub fn files(&self, spc: u32, db: u32) -> Result<Vec<(FileTag, u32)>, Fault> {
        let from = Key { kind: KeyKind::Size, spc, db, ..Key::MIN };
        let to = match (db.checked_add(1), spc.checked_add(1)) {
            (Some(db), _) => Key { db, ..from },
            (None, Some(spc)) => Key { spc, db: 0, ..from },
            (None, None) => Key { kind: KeyKind::Page, ..Key::MIN },
        };

        let mut files = Vec::new();
        for (key, value) in self.scan(from, to)? {
            let size = FileSize::decode(&value).ok_or_else(|| {
                ViewError(format!("the stored size of {key:?} is damaged").into())
            })?;
            if let (Some(file), Some(blocks)) = (key.file(), size.blocks) {
                files.push((file, blocks));
            }
        }
        Ok(files)
    }
}
