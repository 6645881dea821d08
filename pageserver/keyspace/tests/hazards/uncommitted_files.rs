//! H-P25: which files a snapshot lists as those of transactions that have not ended.

use pgformat::records::{dbase, rmgr, smgr, xact};
use pgformat::wal::Record;
use types::{BLOCK_SIZE, FileTag, Fork, Xid};

use super::{HEAP, apply, checkpoint, numbers, record, store, with_block};

const INDEX: FileTag = FileTag { rel: 16390, ..HEAP };

fn create(xid: Xid, file: FileTag) -> Record {
    Record {
        xid,
        ..record(
            rmgr::SMGR,
            smgr::CREATE,
            &numbers(&[file.spc, file.db, file.rel, file.fork as u32]),
        )
    }
}

fn write(xid: Xid, file: FileTag) -> Record {
    Record { xid, ..with_block(record(rmgr::GENERIC, 0, &[]), file, 0) }
}

fn commit(xid: Xid) -> Record {
    Record { xid, ..record(rmgr::XACT, xact::COMMIT, &[0; 8]) }
}

/// A commit with one invalidation.
fn commit_of_catalogs(xid: Xid) -> Record {
    Record {
        xid,
        ..record(rmgr::XACT, xact::COMMIT | 0x80, &numbers(&[0, 0, 1 << 3, 1, 0, 0, 0, 0]))
    }
}

fn prepare(xid: Xid) -> Record {
    Record {
        xid,
        ..record(rmgr::XACT, xact::PREPARE, &[numbers(&[0, 0, xid]), vec![0; 60]].concat())
    }
}

/// The list after these records. It is the same wherever a pageserver restarts or a branch begins.
fn listed_after(records: &[Record]) -> Vec<(Xid, FileTag)> {
    let mut store = store(vec![(FileTag { rel: 1259, ..HEAP }, vec![7; BLOCK_SIZE])]);
    let mut wal = Vec::new();
    for record in records {
        let start = store.end;
        apply(&mut store, record);
        wal.push((start, store.end, record.clone()));
    }

    for (at, ..) in &wal {
        assert_eq!(store.differences_after_reload(&wal, *at), []);
    }
    store.uncommitted_files()
}

#[test]
fn a_file_is_listed_until_its_transaction_ends() {
    assert_eq!(
        listed_after(&[create(801, HEAP), create(802, INDEX), commit_of_catalogs(803)]),
        [(801, HEAP), (802, INDEX)]
    );
    assert_eq!(listed_after(&[create(801, HEAP), create(802, INDEX), commit(801)]), [(802, INDEX)]);
    assert_eq!(listed_after(&[create(801, HEAP), create(802, INDEX), prepare(802)]), [(801, HEAP)]);
    assert_eq!(
        listed_after(&[create(801, HEAP), checkpoint(), commit(900)]),
        [(801, HEAP)],
        "an older compute wrote no abort record"
    );
}

#[test]
fn a_file_without_a_creator_belongs_to_its_first_writer_unless_catalogs_changed() {
    assert_eq!(
        listed_after(&[create(0, INDEX), commit(801), write(802, INDEX), commit_of_catalogs(803)]),
        [(802, INDEX)]
    );
    assert_eq!(listed_after(&[create(0, INDEX), write(0, INDEX)]), []);
    for between in [commit_of_catalogs(801), prepare(801), checkpoint()] {
        assert_eq!(listed_after(&[create(0, INDEX), between, write(802, INDEX)]), []);
    }
}

#[test]
fn relations_that_existed_are_never_listed() {
    assert_eq!(listed_after(&[create(801, FileTag { rel: 1259, ..HEAP })]), []);
    assert_eq!(listed_after(&[create(801, INDEX.with_fork(Fork::Init)), create(801, INDEX)]), []);
    assert_eq!(
        listed_after(&[create(801, HEAP), commit(801), create(802, HEAP.with_fork(Fork::Vm))]),
        []
    );
}

#[test]
fn a_number_that_is_used_again_belongs_to_its_new_creator() {
    let drop_database = record(rmgr::DBASE, dbase::DROP, &numbers(&[HEAP.db, 1, HEAP.spc]));
    let abort_of_subtransaction = Record {
        xid: 802,
        ..record(
            rmgr::XACT,
            xact::ABORT | 0x80,
            &numbers(&[0, 0, 1 << 2, 1, HEAP.spc, HEAP.db, HEAP.rel]),
        )
    };

    for removal in [drop_database, abort_of_subtransaction] {
        assert_eq!(listed_after(&[create(801, HEAP), removal.clone()]), []);
        assert_eq!(listed_after(&[create(801, HEAP), removal, create(803, HEAP), commit(803)]), []);
    }
}

#[test]
fn a_new_database_is_listed_as_a_whole() {
    let copy = |xid, db, spc| Record {
        xid,
        ..record(rmgr::DBASE, dbase::CREATE_FILE_COPY, &numbers(&[db, spc, HEAP.db, HEAP.spc]))
    };
    let directory = FileTag { db: 6, rel: 0, ..HEAP };
    let inside = FileTag { db: 6, ..HEAP };

    assert_eq!(listed_after(&[copy(801, 6, 1663), create(801, inside)]), [(801, directory)]);
    assert_eq!(
        listed_after(&[copy(801, 6, 1663), create(802, inside), commit(802)]),
        [],
        "another transaction uses it"
    );
    assert_eq!(listed_after(&[copy(801, HEAP.db, 16400)]), [], "a database that moves");
    assert_eq!(listed_after(&[copy(0, 6, 1663)]), []);
}

#[test]
fn a_commit_that_an_older_pageserver_ingested_empties_the_list() {
    let mut store = store(Vec::new());
    apply(&mut store, &create(801, HEAP));
    store.apply_as_older_pageserver(&commit(801));
    assert_eq!(store.uncommitted_files(), []);

    apply(&mut store, &create(802, INDEX));
    apply(&mut store, &commit(803));
    assert_eq!(store.uncommitted_files(), [(802, INDEX)]);
}
