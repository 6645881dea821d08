//! Keys of the small things that are not pages: `spc` says which kind of thing, `db` and `rel`
//! which one.
//!
//! The value of something that exists begins with one byte, 1. Something that was deleted has an
//! empty value, a tombstone. So an empty file differs from a deleted one. Kinds from `u32::MAX`
//! down belong to the pageserver.

use bytes::Bytes;
use types::{Key, KeyKind, Oid, Xid};

/// Counters and settings of the cluster.
pub const CLUSTER: u32 = 0;
pub const DATABASE: u32 = 1;
pub const RELATION_MAP: u32 = 2;
pub const TABLESPACE: u32 = 3;
pub const PREPARED: u32 = 4;
pub const ORIGIN: u32 = 5;
pub const PENDING_FILE: u32 = 6;
pub const KEPT_FILE: u32 = 7;
pub const SEQUENCE: u32 = 8;
pub const UNCOMMITTED_FILE: u32 = 9;

const fn meta(spc: u32, db: u32, rel: u32) -> Key {
    Key { kind: KeyKind::Meta, spc, db, rel, fork: 0, block: 0 }
}

/// Counters and settings ([`crate::ClusterState`]).
pub const STATE: Key = meta(CLUSTER, 0, 0);
/// `pg_control` as it was imported: identity and build.
pub const CONTROL_FILE: Key = meta(CLUSTER, 1, 0);
/// Next multixact id and offset, apart from [`STATE`] since they change often.
pub const MULTIXACT: Key = meta(CLUSTER, 2, 0);
/// End of the last commit, prepared transaction or clean stop. Its newest version has this LSN
/// itself, too.
pub const LAST_COMMIT: Key = meta(CLUSTER, 3, 0);
/// What [`LAST_COMMIT`] was when the list of uncommitted files was last brought up to date.
pub const CHECKED_COMMIT: Key = meta(CLUSTER, 4, 0);
/// Where the times of commits stepped back ([`crate::ClockSteps`]).
pub const CLOCK_STEPS: Key = meta(CLUSTER, 5, 0);

/// A database's directory in a tablespace.
pub const fn database(spc: Oid, db: Oid) -> Key {
    meta(DATABASE, spc, db)
}

/// `pg_filenode.map` in that directory; `db` is zero for the one in `global`.
pub const fn relation_map(spc: Oid, db: Oid) -> Key {
    meta(RELATION_MAP, spc, db)
}

/// A tablespace; its value is the location.
pub const fn tablespace(spc: Oid) -> Key {
    meta(TABLESPACE, spc, 0)
}

/// State file of a prepared transaction.
pub const fn prepared(epoch: u32, xid: Xid) -> Key {
    meta(PREPARED, epoch, xid)
}

/// How far a replication origin has been replayed.
pub const fn origin(id: u16) -> Key {
    meta(ORIGIN, id as u32, 0)
}

/// A file of an epilogue that is not complete yet.
pub const fn pending_file(index: u32) -> Key {
    meta(PENDING_FILE, index, 0)
}

/// A file of the last complete epilogue.
pub const fn kept_file(index: u32) -> Key {
    meta(KEPT_FILE, index, 0)
}

/// Numbers that a sequence may give out without a WAL record. The caller adds its tablespace as the
/// block number.
pub const fn sequence(db: Oid, rel: Oid) -> Key {
    meta(SEQUENCE, db, rel)
}

/// The transaction that created a file and has not ended. The caller adds the file's tablespace as
/// the block number.
pub const fn uncommitted_file(db: Oid, rel: Oid) -> Key {
    meta(UNCOMMITTED_FILE, db, rel)
}

/// The range of all keys of one kind.
pub const fn range(kind: u32) -> (Key, Key) {
    (meta(kind, 0, 0), meta(kind + 1, 0, 0))
}

/// The value of something that exists.
pub fn present(content: &[u8]) -> Bytes {
    [&[1], content].concat().into()
}

/// The tombstone: the value of something that was deleted.
pub const fn absent() -> Bytes {
    Bytes::new()
}

/// What a value holds, unless it is a tombstone.
pub fn content(value: &Bytes) -> Option<Bytes> {
    (!value.is_empty()).then(|| value.slice(1..))
}
