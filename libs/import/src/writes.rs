//! Tells from WAL whether a client has written to a copy. No IO.
//!
//! A write is a committed change of rows in any table, the system catalogs included. What Postgres
//! does by itself is none: vacuum, hint bits and statistics. Neither is the update of a role, since
//! a refresh keeps passwords, nor a transaction that Varve marks as its own.

use std::collections::HashSet;

use pgformat::records::{INIT_PAGE, XACT_MASK, heap, heap2, rmgr, xact};
use pgformat::transaction::End;
use pgformat::wal::{LogicalMessage, Record, StreamDecoder, WalError};
use types::{FileTag, Lsn, Major, Oid, Xid};

/// The files of `pg_statistic` and `pg_statistic_ext_data`, and of their TOAST tables, as `initdb`
/// makes them.
const STATISTICS: [Oid; 4] = [2619, 2840, 3429, 3430];
/// The file of `pg_authid`.
const ROLES: Oid = 1260;
/// The number of Postgres's cache `AUTHOID`, in all majors.
const ROLE_CACHE: u8 = 11;

/// The prefix of a logical message. Varve ends a transaction with it whose changes nobody would
/// miss.
pub const OWN_TRANSACTION: &str = "varve_own_transaction";

/// What counts as a write.
pub enum Sought {
    /// The work of clients. The set has the database and the number of further files that hold
    /// statistics, and in the database 0 roles.
    Work(HashSet<(Oid, Oid)>),
    /// A change of a role. Its transaction may have begun before the WAL that is read.
    Roles,
}

/// Reads one timeline's WAL from a record boundary on.
pub struct Writes {
    major: Major,
    decoder: StreamDecoder,
    sought: Sought,
    /// Transactions that have changed rows, and have not ended.
    open: HashSet<Xid>,
}

impl Writes {
    /// For the WAL from `start` on.
    pub fn new(start: Lsn, major: Major, segment_size: u32, sought: Sought) -> Writes {
        let decoder = StreamDecoder::new(start, segment_size).of(major);
        Writes { major, decoder, sought, open: HashSet::new() }
    }

    /// Takes the next bytes. Returns the position of the first commit of a write in them.
    pub fn feed(&mut self, at: Lsn, wal: &[u8]) -> Result<Option<Lsn>, WalError> {
        self.decoder.feed(at, wal)?;
        while let Some(raw) = self.decoder.next()? {
            let is_of_interest = matches!(
                raw.kind().0,
                rmgr::HEAP | rmgr::HEAP2 | rmgr::XACT | rmgr::LOGICAL_MESSAGE
            );
            if is_of_interest && self.commits_write(&Record::decode(raw.bytes, self.major)?) {
                return Ok(Some(raw.start));
            }
        }
        Ok(None)
    }

    fn commits_write(&mut self, record: &Record) -> bool {
        let kind = record.info & XACT_MASK;
        let Sought::Work(moved) = &self.sought else {
            return record.rmid == rmgr::XACT
                && (kind == xact::COMMIT || kind == xact::COMMIT_PREPARED)
                && End::decode(record).map_or(true, changes_role);
        };
        if record.rmid == rmgr::LOGICAL_MESSAGE {
            if LogicalMessage::decode(&record.main).is_ok_and(|own| own.prefix == OWN_TRANSACTION) {
                self.open.remove(&record.xid);
            }
            return false;
        }
        if record.rmid != rmgr::XACT {
            if changes_rows(record, moved) {
                self.open.insert(record.xid);
            }
            return false;
        }

        if kind != xact::COMMIT && kind != xact::ABORT {
            // Nobody can tell what a prepared transaction is for.
            return kind == xact::PREPARE;
        }
        let Ok(end) = End::decode(record) else { return true };
        end.xids().filter(|xid| self.open.remove(xid)).count() > 0 && kind == xact::COMMIT
    }
}

fn changes_rows(record: &Record, moved: &HashSet<(Oid, Oid)>) -> bool {
    let Some(FileTag { db, rel, .. }) = record.block(0).map(|block| block.file) else {
        return false;
    };
    let is_moved = moved.contains(&(db, rel));
    match (record.rmid, record.kind() & !INIT_PAGE) {
        _ if db != 0 && (is_moved || STATISTICS.contains(&rel)) => false,
        (rmgr::HEAP, heap::UPDATE | heap::HOT_UPDATE) => !(is_moved || rel == ROLES),
        (rmgr::HEAP, heap::INSERT | heap::DELETE) | (rmgr::HEAP2, heap2::MULTI_INSERT) => true,
        _ => false,
    }
}

/// The invalidation of one row begins with the number of its cache.
fn changes_role(end: End<'_>) -> bool {
    end.invalidations.unwrap_or_default().iter().any(|message| message[0] == ROLE_CACHE)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pgformat::records::XACT_HAS_INFO;
    use pgformat::wal::BlockRef;
    use types::Fork;

    use super::*;

    /// Flags of a commit or abort record.
    const HAS_DATABASE: u32 = 1 << 0;
    const HAS_SUBXACTS: u32 = 1 << 1;
    const HAS_RELATIONS: u32 = 1 << 2;
    const HAS_INVALIDATIONS: u32 = 1 << 3;

    fn record(xid: Xid, (rmid, info): (u8, u8), main: Vec<u8>) -> Record {
        let main = main.into();
        let major = Major::V17;
        let prev = Lsn(0);
        Record {
            major,
            xid,
            info,
            rmid,
            prev,
            main,
            blocks: vec![],
            origin: None,
            toplevel_xid: None,
        }
    }

    fn row(xid: Xid, info: u8, spc: Oid, rel: Oid) -> Record {
        let file = FileTag { spc, db: if spc == 1664 { 0 } else { 5 }, rel, fork: Fork::Main };
        let block =
            BlockRef { id: 0, file, block: 0, will_init: false, data: Bytes::new(), image: None };
        Record { blocks: vec![block], ..record(xid, (rmgr::HEAP, info), vec![]) }
    }

    fn end(xid: Xid, kind: u8, subxacts: &[Xid]) -> Record {
        let head = [0, 0, HAS_DATABASE | HAS_SUBXACTS, 5, 1663, subxacts.len() as u32];
        let main = head.iter().chain(subxacts).flat_map(|word| word.to_le_bytes());
        record(xid, (rmgr::XACT, kind | XACT_HAS_INFO), main.collect())
    }

    fn is_written(records: &[Record]) -> bool {
        let sought = Sought::Work([(5, 20000)].into());
        let mut writes = Writes::new(Lsn(1 << 24), Major::V17, 1 << 24, sought);
        records.iter().any(|record| writes.commits_write(record))
    }

    #[test]
    fn only_committed_changes_of_rows_are_writes() {
        let insert = |xid| row(xid, heap::INSERT | INIT_PAGE, 1663, 16400);
        let commit = end(7, xact::COMMIT, &[]);
        assert!(is_written(&[insert(7), commit.clone()]));
        assert!(is_written(&[insert(8), end(7, xact::COMMIT, &[8])]));
        assert!(is_written(&[insert(7), record(7, (rmgr::XACT, xact::PREPARE), vec![])]));
        assert!(is_written(&[row(7, heap::INSERT, 1664, ROLES), commit.clone()]));
        assert!(is_written(&[record(7, (rmgr::XACT, xact::COMMIT), vec![1])]), "it is damaged");

        assert!(!is_written(&[insert(7), end(7, xact::ABORT, &[])]));
        assert!(!is_written(&[insert(8), end(8, xact::ABORT, &[]), commit.clone()]));
        assert!(!is_written(&[insert(9), commit.clone()]));
        for harmless in [
            row(7, heap::UPDATE, 1663, 2619),
            row(7, heap::UPDATE, 1663, 20000),
            row(7, heap::HOT_UPDATE, 1664, ROLES),
            row(7, heap::INPLACE, 1663, 1259),
            row(7, heap::LOCK, 1663, 16400),
        ] {
            assert!(!is_written(&[harmless, commit.clone()]));
        }
    }

    #[test]
    fn a_change_of_roles_is_known_by_its_commit() {
        let changes_roles = |cache: i32| {
            let flags = HAS_RELATIONS | HAS_INVALIDATIONS;
            let words = [0, 0, flags, 1, 1663, 5, 16400, 1, cache as u32, 0, 99, 0];
            let main = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            let commit = record(7, (rmgr::XACT, xact::COMMIT | XACT_HAS_INFO), main);
            Writes::new(Lsn(1 << 24), Major::V17, 1 << 24, Sought::Roles).commits_write(&commit)
        };
        // A role, a database, and all of a relation.
        assert_eq!([11, 21, -2].map(changes_roles), [true, false, false]);
    }
}
