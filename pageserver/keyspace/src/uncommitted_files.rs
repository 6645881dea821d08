//! Files that were created by transactions which have not ended (hazard H-P25).
//!
//! A transaction that aborts lists its new files in its abort record. One that ends with its server
//! writes no record, and stock Postgres keeps its files for ever. So ingest remembers which
//! transaction created each file, until that transaction commits, aborts or is prepared. A snapshot
//! lists these files, and the primary that starts from it writes the missing abort records
//! (`compute_ctl/src/files/data_directory/uncommitted.rs`). Nothing is deleted here: the page
//! store, replicas and stock standbys all lose the files by replaying those records.
//!
//! A file that is not on the list is kept, so in case of doubt a file is taken off the list.
//!
//! # Records without a transaction
//! `CREATE INDEX` creates its file before it gets a transaction id. Other transactions cannot see
//! the file until its creator has committed a change of the catalogs. So the first transaction that
//! writes to the file is its creator, unless such a commit, or a `PREPARE`, came in between.
//!
//! # Older pageservers
//! They ingest commits without removing files from the list. So while the list is not empty,
//! [`keys::CHECKED_COMMIT`] repeats [`keys::LAST_COMMIT`], and the whole list is dropped if the two
//! differ.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pgformat::records::{dbase, rmgr, smgr};
use pgformat::wal::Record;
use pgformat::{Cursor, relmap};
use types::{FileTag, Fork, Key, Lsn, Oid, Xid};

use crate::changes::Changes;
use crate::error::Fault;
use crate::slru_layout::precedes;
use crate::{keys, relations};

/// The file in a snapshot that has the list, a line `TRANSACTION TABLESPACE DATABASE RELATION` for
/// each entry. Relation 0 stands for the database's whole directory in that tablespace. It is for
/// the compute, not for Postgres.
pub const UNCOMMITTED_PATH: &str = "varve/uncommitted";

/// In place of a creator that is not known yet.
const UNKNOWN: Xid = 0;

/// The list. A relation is named by its main fork.
#[derive(Clone, Debug, Default)]
pub struct UncommittedFiles {
    /// The transaction or subtransaction that created each file.
    creators: BTreeMap<FileTag, Xid>,
    /// The same pairs, for the end of a transaction.
    by_creator: BTreeSet<(Xid, FileTag)>,
    /// The value of [`keys::CHECKED_COMMIT`].
    checked_commit: Lsn,
}

/// Whether this value of `key` puts a file on the list.
pub fn lists_uncommitted_file(key: &Key, value: &[u8]) -> bool {
    let (from, to) = keys::range(keys::UNCOMMITTED_FILE);
    (from..to).contains(key) && !value.is_empty()
}

const fn key(file: FileTag) -> Key {
    Key { block: file.spc, ..keys::uncommitted_file(file.db, file.rel) }
}

/// The entry for a database's directory in a tablespace. No relation has the number zero.
const fn directory(spc: Oid, db: Oid) -> FileTag {
    FileTag::new(spc, db, 0, Fork::Main)
}

impl UncommittedFiles {
    /// Reads the list from the store's small values.
    pub fn read(entries: &[(Key, Bytes)]) -> UncommittedFiles {
        let mut list = UncommittedFiles::default();
        for (key, value) in entries {
            let Some(content) = keys::content(value) else { continue };
            let mut fields = Cursor::new(&content);
            if *key == keys::CHECKED_COMMIT {
                list.checked_commit = fields.u64().map_or(Lsn::MAX, Lsn);
            } else if key.spc == keys::UNCOMMITTED_FILE
                && let Ok(xid) = fields.u32()
            {
                let file = FileTag::new(key.block, key.db, key.rel, Fork::Main);
                list.creators.insert(file, xid);
                list.by_creator.insert((xid, file));
            }
        }
        list
    }

    /// The content of [`UNCOMMITTED_PATH`], unless that would be empty. `entries` are the store's
    /// small values, and `xids` the transactions whose status `pg_xact` still has.
    pub fn file(
        &self,
        entries: &[(Key, Bytes)],
        last_commit: Lsn,
        xids: std::ops::Range<Xid>,
    ) -> Option<Bytes> {
        if self.creators.is_empty() || self.checked_commit != last_commit {
            return None;
        }

        // A mapped catalog moves to its new file when the relation map is written, whether or not a
        // commit follows.
        let mut mapped = BTreeSet::new();
        for (key, value) in entries.iter().filter(|(key, _)| key.spc == keys::RELATION_MAP) {
            let Some(map) = keys::content(value) else { continue };
            mapped.extend(relmap::decode(&map).ok()?.into_iter().map(|(_, rel)| (key.rel, rel)));
        }

        let mut text = String::new();
        for (xid, file) in &self.by_creator {
            let has_status =
                *xid != UNKNOWN && !precedes(*xid, xids.start) && precedes(*xid, xids.end);
            if has_status && !mapped.contains(&(file.db, file.rel)) {
                text += &format!("{xid} {} {} {}\n", file.spc, file.db, file.rel);
            }
        }
        (!text.is_empty()).then(|| text.into())
    }

    /// Notes the files that a record creates, writes first, or drops with their database. Call it
    /// before the record has changed anything. `last_commit` is [`keys::LAST_COMMIT`].
    pub fn note_record(
        &mut self,
        record: &Record,
        last_commit: Lsn,
        changes: &mut Changes<'_>,
    ) -> Result<(), Fault> {
        if self.checked_commit != last_commit {
            self.forget_where(changes, |_, _| true);
        }

        let has_unknown_creators = self.by_creator.first().is_some_and(|(xid, _)| *xid == UNKNOWN);
        if has_unknown_creators && record.xid != UNKNOWN {
            for block in &record.blocks {
                let file = block.file.with_fork(Fork::Main);
                if self.creators.get(&file) == Some(&UNKNOWN) {
                    self.insert(file, record.xid, changes);
                }
            }
        }

        match record.rmid {
            rmgr::SMGR if record.kind() == smgr::CREATE => self.note_new_fork(record, changes),
            rmgr::DBASE => self.note_database(record, changes),
            _ => Ok(()),
        }
    }

    /// Stores that the list is right as of `last_commit`. Call it after each record.
    pub fn save(&mut self, last_commit: Lsn, changes: &mut Changes<'_>) {
        if !self.creators.is_empty() && self.checked_commit != last_commit {
            self.checked_commit = last_commit;
            changes.put_whole(keys::CHECKED_COMMIT, keys::present(&last_commit.0.to_le_bytes()));
        }
    }

    fn note_new_fork(&mut self, record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
        let mut fields = Cursor::new(&record.main);
        let file = relations::locator(&mut fields)?;
        let is_main_fork = fields.u32()? == Fork::Main as u32;

        let directory = directory(file.spc, file.db);
        match self.creators.get(&directory) {
            Some(creator) if *creator == record.xid => return Ok(()),
            Some(_) => self.forget(directory, changes),
            None => {}
        }

        // Other forks are added to relations that exist already: `CREATE INDEX CONCURRENTLY`
        // commits an unlogged index before it logs the init fork. Unlogged relations have nothing
        // else in the store, so they take next to no space.
        if !is_main_fork {
            return Ok(());
        }

        let exists = changes.size(file)?.blocks.is_some()
            || changes.size(file.with_fork(Fork::Init))?.blocks.is_some();
        if exists || file == directory {
            self.forget(file, changes);
        } else {
            self.insert(file, record.xid, changes);
        }
        Ok(())
    }

    /// The layouts of these records are in `databases`.
    fn note_database(&mut self, record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
        let mut fields = Cursor::new(&record.main);
        let db = fields.u32()?;
        if record.kind() == dbase::DROP {
            for _ in 0..fields.u32()? {
                let spc = fields.u32()?;
                self.forget_where(changes, |file, _| (file.spc, file.db) == (spc, db));
            }
            return Ok(());
        }

        let spc = fields.u32()?;
        // `ALTER DATABASE .. SET TABLESPACE` copies a database that exists.
        let is_moved = record.kind() == dbase::CREATE_FILE_COPY && fields.u32()? == db;
        self.forget_where(changes, |file, _| (file.spc, file.db) == (spc, db));
        if record.xid != UNKNOWN && !is_moved && changes.files(spc, db)?.is_empty() {
            self.insert(directory(spc, db), record.xid, changes);
        }
        Ok(())
    }

    fn insert(&mut self, file: FileTag, creator: Xid, changes: &mut Changes<'_>) {
        if let Some(earlier) = self.creators.insert(file, creator) {
            self.by_creator.remove(&(earlier, file));
        }
        self.by_creator.insert((creator, file));
        changes.put_whole(key(file), keys::present(&creator.to_le_bytes()));
    }

    /// Removes a file from the list.
    pub fn forget(&mut self, file: FileTag, changes: &mut Changes<'_>) {
        if let Some(creator) = self.creators.remove(&file) {
            self.by_creator.remove(&(creator, file));
            changes.put_whole(key(file), keys::absent());
        }
    }

    /// Removes the files of a transaction that has committed, aborted or been prepared: its own
    /// records say what becomes of them.
    pub fn forget_created_by(&mut self, xid: Xid, changes: &mut Changes<'_>) {
        while let Some(&(creator, file)) = self.by_creator.range((xid, directory(0, 0))..).next()
            && creator == xid
        {
            self.forget(file, changes);
        }
    }

    /// Removes the files whose creator is not known, because it may be the transaction that has
    /// just changed the catalogs.
    pub fn forget_unknown_creators(&mut self, changes: &mut Changes<'_>) {
        self.forget_created_by(UNKNOWN, changes);
    }

    /// Removes the files for which no abort record will ever be written, at a shutdown checkpoint.
    pub fn forget_unlisted(&mut self, oldest_xid: Xid, changes: &mut Changes<'_>) {
        self.forget_where(changes, |_, creator| {
            creator == UNKNOWN || precedes(creator, oldest_xid)
        });
    }

    fn forget_where(
        &mut self,
        changes: &mut Changes<'_>,
        is_forgotten: impl Fn(FileTag, Xid) -> bool,
    ) {
        let entries =
            self.creators.iter().filter(|(file, creator)| is_forgotten(**file, **creator));
        for file in entries.map(|(file, _)| *file).collect::<Vec<_>>() {
            self.forget(file, changes);
        }
    }
}
