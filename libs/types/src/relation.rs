//! What Postgres calls files of pages: relation forks and SLRU segments.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Bytes in a page of a relation, of an SLRU and of WAL (`BLCKSZ`, `XLOG_BLCKSZ`); other builds of
/// Postgres are refused.
pub const BLOCK_SIZE: usize = 8192;

/// Pages in a segment file of an SLRU (`SLRU_PAGES_PER_SEGMENT`, access/slru.h).
pub const SLRU_PAGES_PER_SEGMENT: u32 = 32;

/// Postgres's object id.
pub type Oid = u32;
/// A transaction id without its epoch.
pub type Xid = u32;
/// Number of a page within a fork, from zero.
pub type BlockNumber = u32;

/// One of the files that make up a relation (`ForkNumber`, common/relpath.h).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Fork {
    /// The data itself.
    Main = 0,
    /// The free space map, `_fsm`.
    Fsm = 1,
    /// The visibility map, `_vm`.
    Vm = 2,
    /// What an unlogged relation is reset to, `_init`.
    Init = 3,
}

impl Fork {
    /// The fork with Postgres's number `number`.
    pub const fn from_number(number: u8) -> Option<Fork> {
        match number {
            0 => Some(Fork::Main),
            1 => Some(Fork::Fsm),
            2 => Some(Fork::Vm),
            3 => Some(Fork::Init),
            _ => None,
        }
    }

    /// What follows the relation's number in a file name, with its underscore.
    pub const fn suffix(self) -> &'static str {
        match self {
            Fork::Main => "",
            Fork::Fsm => "_fsm",
            Fork::Vm => "_vm",
            Fork::Init => "_init",
        }
    }
}

/// The SLRUs whose pages outlive a restart. `pg_subtrans`, `pg_notify` and `pg_serial` do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum SlruKind {
    /// `pg_xact`
    Xact = 1,
    /// `pg_multixact/offsets`
    MultiOffsets = 2,
    /// `pg_multixact/members`
    MultiMembers = 3,
    /// `pg_commit_ts`
    CommitTs = 4,
}

impl SlruKind {
    /// Every kind, in the order of their numbers.
    pub const ALL: [SlruKind; 4] =
        [SlruKind::Xact, SlruKind::MultiOffsets, SlruKind::MultiMembers, SlruKind::CommitTs];

    /// The directory below PGDATA.
    pub const fn directory(self) -> &'static str {
        match self {
            SlruKind::Xact => "pg_xact",
            SlruKind::MultiOffsets => "pg_multixact/offsets",
            SlruKind::MultiMembers => "pg_multixact/members",
            SlruKind::CommitTs => "pg_commit_ts",
        }
    }
}

/// One file of pages as Postgres names it: a fork of a relation, or a segment of an SLRU.
///
/// `spc`, `db` and `rel` are Postgres's `RelFileLocator`: tablespace, database (0 in `global/`),
/// and relfilenumber. No tablespace has the oid 0, so SLRU segments live there: `spc = 0`, `db` =
/// the [`SlruKind`]'s number, `rel` = the segment's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileTag {
    /// Tablespace oid; 1663 = `base/`, 1664 = `global/`, 0 = an SLRU.
    pub spc: Oid,
    /// Database oid.
    pub db: Oid,
    /// Relfilenumber.
    pub rel: Oid,
    /// Which of the relation's files.
    pub fork: Fork,
}

impl FileTag {
    /// `pg_default`, the tablespace behind `base/`.
    pub const DEFAULT_TABLESPACE: Oid = 1663;
    /// `pg_global`, the tablespace behind `global/`.
    pub const GLOBAL_TABLESPACE: Oid = 1664;

    /// A fork of a relation.
    pub const fn new(spc: Oid, db: Oid, rel: Oid, fork: Fork) -> FileTag {
        FileTag { spc, db, rel, fork }
    }

    /// A segment of an SLRU.
    pub const fn slru(kind: SlruKind, segment: u32) -> FileTag {
        FileTag { spc: 0, db: kind as Oid, rel: segment, fork: Fork::Main }
    }

    /// The SLRU and segment that this is, if it is one.
    pub fn as_slru(&self) -> Option<(SlruKind, u32)> {
        if self.spc != 0 {
            return None;
        }
        SlruKind::ALL.into_iter().find(|kind| *kind as Oid == self.db).map(|kind| (kind, self.rel))
    }

    /// The same relation's other fork.
    #[must_use]
    pub const fn with_fork(self, fork: Fork) -> FileTag {
        FileTag { fork, ..self }
    }
}

/// `SPC/DB/REL`, followed by `/fsm`, `/vm` or `/init` for a fork other than the main one.
impl fmt::Display for FileTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.spc, self.db, self.rel)?;
        match self.fork {
            Fork::Main => Ok(()),
            fork => write!(f, "/{}", &fork.suffix()[1..]),
        }
    }
}

/// Text that names no file of pages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' names no relation file: write TABLESPACE/DATABASE/RELFILENODE, with /fsm, /vm or /init \
     for those forks"
)]
pub struct FileTagError(String);

impl FromStr for FileTag {
    type Err = FileTagError;

    fn from_str(text: &str) -> Result<FileTag, FileTagError> {
        let error = || FileTagError(text.into());
        let parts: Vec<&str> = text.split('/').collect();
        let fork = match parts.get(3).copied() {
            None | Some("main") => Fork::Main,
            Some("fsm") => Fork::Fsm,
            Some("vm") => Fork::Vm,
            Some("init") => Fork::Init,
            Some(_) => return Err(error()),
        };

        if !(3..=4).contains(&parts.len())
            || !parts[..3].iter().all(|part| part.bytes().all(|byte| byte.is_ascii_digit()))
        {
            return Err(error());
        }

        let number = |index: usize| parts[index].parse::<Oid>().map_err(|_| error());
        Ok(FileTag { spc: number(0)?, db: number(1)?, rel: number(2)?, fork })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trip() {
        for text in ["1663/5/16384", "1663/5/16384/fsm", "1664/0/1262/vm", "1663/5/16384/init"] {
            assert_eq!(text.parse::<FileTag>().unwrap().to_string(), text);
        }
        assert_eq!("1663/5/1/main".parse::<FileTag>().unwrap().fork, Fork::Main);

        for text in
            ["", "1/2", "1/2/3/4", "1/2/3/fsm/5", "a/2/3", "1//3", "+1/2/3", "1/2/99999999999"]
        {
            assert!(text.parse::<FileTag>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn slru_segments_have_no_tablespace() {
        let tag = FileTag::slru(SlruKind::MultiMembers, 0x14);
        assert_eq!(tag.as_slru(), Some((SlruKind::MultiMembers, 0x14)));
        assert_eq!(FileTag::new(1663, 1, 2, Fork::Main).as_slru(), None);
    }
}
