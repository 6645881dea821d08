//! The files of transactions that never ended, because their compute was killed or the branch was
//! made while they ran (hazard H-P25).
//!
//! The pageserver lists these files in a snapshot (`pageserver/keyspace/src/uncommitted_files.rs`
//! says which, and why no others). A primary starts at the end of the log, so none of their
//! transactions can still commit. It leaves the files out of its data directory, and writes the
//! records that Postgres would have written at a rollback. Everything that replays the WAL then
//! deletes them.
//!
//! # After a crash
//! The records are committed with the boot record, before Postgres starts. The next snapshot lists
//! the files of those that were lost.

use std::collections::BTreeMap;

use pgformat::encode::NewRecord;
use pgformat::layout::tablespace_directory;
use types::{FileTag, Fork, Major, Oid, Xid};
use wire::pages::Snapshot;

/// The pageserver's list (`keyspace::UNCOMMITTED_PATH`): lines
/// `TRANSACTION TABLESPACE DATABASE RELATION`.
const UNCOMMITTED_PATH: &str = "varve/uncommitted";
/// In place of a relation: the database's whole directory in that tablespace.
const WHOLE_DIRECTORY: Oid = 0;

/// Each such file with the transaction that created it. A relation is named by its main fork.
#[derive(Debug, Default)]
pub struct Uncommitted(BTreeMap<FileTag, Xid>);

impl Uncommitted {
    /// Reads a snapshot's list, or says what is wrong with it.
    pub fn of(snapshot: &Snapshot) -> Result<Uncommitted, String> {
        let mut uncommitted = Uncommitted::default();
        let Some((_, list)) =
            snapshot.small_files.iter().find(|(path, _)| path == UNCOMMITTED_PATH)
        else {
            return Ok(uncommitted);
        };

        for line in String::from_utf8_lossy(list).lines() {
            let numbers: Result<Vec<u32>, _> = line.split(' ').map(str::parse).collect();
            let Ok(&[xid @ 3..=Xid::MAX, spc @ 1..=Oid::MAX, db, rel]) = numbers.as_deref() else {
                return Err(format!("{UNCOMMITTED_PATH} has the line '{line:.80}'"));
            };
            uncommitted.0.insert(FileTag::new(spc, db, rel, Fork::Main), xid);
        }
        Ok(uncommitted)
    }

    /// Whether the rollbacks delete this file of pages.
    pub fn has_file(&self, file: FileTag) -> bool {
        let relation = file.with_fork(Fork::Main);
        self.0.contains_key(&relation)
            || self.0.contains_key(&FileTag { rel: WHOLE_DIRECTORY, ..relation })
    }

    /// Whether the rollbacks delete the small file with this path in a snapshot of `major`. The
    /// list itself counts as one.
    pub fn has_small_file(&self, path: &str, major: Major) -> bool {
        let has_directory = |spc: Option<Oid>, db: &str| match (spc, db.parse()) {
            (Some(spc), Ok(db)) => {
                self.0.contains_key(&FileTag::new(spc, db, WHOLE_DIRECTORY, Fork::Main))
            }
            _ => false,
        };
        match path.split('/').collect::<Vec<_>>()[..] {
            ["base", db, _] => has_directory(Some(FileTag::DEFAULT_TABLESPACE), db),
            ["pg_tblspc", spc, version, db, _] => {
                version == tablespace_directory(major) && has_directory(spc.parse().ok(), db)
            }
            _ => path == UNCOMMITTED_PATH,
        }
    }

    /// The records that roll the transactions back at `now`, in seconds since 1970.
    pub fn rollbacks(&self, now: i64) -> Vec<NewRecord> {
        let mut records = Vec::new();
        let mut relations: BTreeMap<Xid, Vec<FileTag>> = BTreeMap::new();
        for (file, xid) in &self.0 {
            let of_transaction = relations.entry(*xid).or_default();
            if file.rel == WHOLE_DIRECTORY {
                records.push(NewRecord::drop_database(file.db, file.spc));
            } else {
                of_transaction.push(*file);
            }
        }

        // The aborts come last, because an abort takes all files of its transaction off the
        // pageserver's list.
        records.extend(
            relations.iter().map(|(xid, relations)| NewRecord::abort(*xid, now, relations)),
        );
        records
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pgformat::records::rmgr;
    use types::Lsn;

    use super::*;

    fn read(list: &'static str) -> Result<Uncommitted, String> {
        Uncommitted::of(&Snapshot {
            lsn: Lsn(8),
            prev_record_lsn: Lsn::INVALID,
            control_file: Bytes::new(),
            small_files: vec![(UNCOMMITTED_PATH.into(), list.into())],
            files: Vec::new(),
            slots: Bytes::new(),
        })
    }

    #[test]
    fn only_the_listed_files_are_rolled_back() {
        let uncommitted = read("801 1663 5 16384\n801 1663 5 16390\n802 1663 7 0\n").unwrap();
        let files = [
            "1663/5/1259",
            "1663/5/16384",
            "1663/5/16384/vm",
            "1663/6/16384",
            "1663/7/1259",
            "16400/7/1259",
        ];

        assert_eq!(
            files.map(|file| uncommitted.has_file(file.parse().unwrap())),
            [false, true, true, false, true, false]
        );

        let paths = ["base/5/PG_VERSION", "base/7/PG_VERSION", "base/70/PG_VERSION", "PG_VERSION"];
        assert_eq!(
            paths.map(|path| uncommitted.has_small_file(path, Major::V17)),
            [false, true, false, false]
        );

        let records: Vec<_> =
            uncommitted.rollbacks(0).iter().map(|record| (record.rmid, record.xid)).collect();
        assert_eq!(records, [(rmgr::DBASE, 0), (rmgr::XACT, 801), (rmgr::XACT, 802)]);
    }

    #[test]
    fn a_damaged_list_is_an_error() {
        for list in
            ["801 1663 5", "0 1663 5 16384", "801 0 1 0", "801 1663 5 x", "801 1663 5 16384 1"]
        {
            assert!(read(list).is_err(), "{list}");
        }
    }
}
