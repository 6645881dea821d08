//! Resource managers and their kinds of records (access/rmgrlist.h and the headers of the access
//! methods), of all majors.

use types::Major;

/// The bits of a record's info byte that belong to its resource manager.
pub const INFO_MASK: u8 = 0xF0;
/// Kind of a transaction record: `xact` uses the highest bit as a flag.
pub const XACT_MASK: u8 = 0x70;
/// Flag of `xact` records: a word of flags follows the timestamp.
pub const XACT_HAS_INFO: u8 = 0x80;
/// Flag of heap, heap2 and BRIN records: the page is initialised first.
pub const INIT_PAGE: u8 = 0x80;
/// Resource managers of extensions have numbers from here on.
pub const CUSTOM_RMGR_MIN: u8 = 128;

macro_rules! resource_managers {
    ($(
        $id:literal $constant:ident $name:literal $module:ident { $($kind:ident = $info:literal)* }
    )*) => {
        /// Numbers of the resource managers.
        pub mod rmgr {
            $(#[doc = $name] pub const $constant: u8 = $id;)*
        }
        $(
            #[doc = concat!("Kinds of `", $name, "` records, as they appear in the info byte.")]
            pub mod $module {
                $(
                    #[doc = concat!("`", $name, "/", stringify!($kind), "`")]
                    pub const $kind: u8 = $info;
                )*
            }
        )*

        fn names(rmid: u8, kind: u8) -> Option<(&'static str, Option<&'static str>)> {
            match rmid {
                $($id => Some(($name, match kind {
                    $($info => Some(stringify!($kind)),)*
                    _ => None
                })),)*
                _ => None,
            }
        }
    };
}

resource_managers! {
    0 XLOG "XLOG" xlog {
        CHECKPOINT_SHUTDOWN = 0x00 CHECKPOINT_ONLINE = 0x10 NOOP = 0x20 NEXTOID = 0x30
        SWITCH = 0x40 BACKUP_END = 0x50 PARAMETER_CHANGE = 0x60 RESTORE_POINT = 0x70
        FPW_CHANGE = 0x80 END_OF_RECOVERY = 0x90 FPI_FOR_HINT = 0xA0 FPI = 0xB0
        ASSIGN_LSN = 0xC0 OVERWRITE_CONTRECORD = 0xD0 CHECKPOINT_REDO = 0xE0
        LOGICAL_DECODING_STATUS_CHANGE = 0xF0
    }
    1 XACT "Transaction" xact {
        COMMIT = 0x00 PREPARE = 0x10 ABORT = 0x20 COMMIT_PREPARED = 0x30
        ABORT_PREPARED = 0x40 ASSIGNMENT = 0x50 INVALIDATIONS = 0x60
    }
    2 SMGR "Storage" smgr { CREATE = 0x10 TRUNCATE = 0x20 }
    3 CLOG "CLOG" clog { ZEROPAGE = 0x00 TRUNCATE = 0x10 }
    4 DBASE "Database" dbase { CREATE_FILE_COPY = 0x00 CREATE_WAL_LOG = 0x10 DROP = 0x20 }
    5 TBLSPC "Tablespace" tblspc { CREATE = 0x00 DROP = 0x10 }
    6 MULTIXACT "MultiXact" multixact {
        ZERO_OFF_PAGE = 0x00 ZERO_MEM_PAGE = 0x10 CREATE_ID = 0x20 TRUNCATE_ID = 0x30
    }
    7 RELMAP "RelMap" relmap { UPDATE = 0x00 }
    8 STANDBY "Standby" standby { LOCK = 0x00 RUNNING_XACTS = 0x10 INVALIDATIONS = 0x20 }
    9 HEAP2 "Heap2" heap2 {
        REWRITE = 0x00 PRUNE_ON_ACCESS = 0x10 PRUNE_VACUUM_SCAN = 0x20 PRUNE_VACUUM_CLEANUP = 0x30
        VISIBLE = 0x40 MULTI_INSERT = 0x50 LOCK_UPDATED = 0x60 NEW_CID = 0x70
    }
    10 HEAP "Heap" heap {
        INSERT = 0x00 DELETE = 0x10 UPDATE = 0x20 TRUNCATE = 0x30
        HOT_UPDATE = 0x40 CONFIRM = 0x50 LOCK = 0x60 INPLACE = 0x70
    }
    11 BTREE "Btree" btree {
        INSERT_LEAF = 0x00 INSERT_UPPER = 0x10 INSERT_META = 0x20 SPLIT_L = 0x30
        SPLIT_R = 0x40 INSERT_POST = 0x50 DEDUP = 0x60 DELETE = 0x70
        UNLINK_PAGE = 0x80 UNLINK_PAGE_META = 0x90 NEWROOT = 0xA0 MARK_PAGE_HALFDEAD = 0xB0
        VACUUM = 0xC0 REUSE_PAGE = 0xD0 META_CLEANUP = 0xE0
    }
    12 HASH "Hash" hash {
        INIT_META_PAGE = 0x00 INIT_BITMAP_PAGE = 0x10 INSERT = 0x20 ADD_OVFL_PAGE = 0x30
        SPLIT_ALLOCATE_PAGE = 0x40 SPLIT_PAGE = 0x50 SPLIT_COMPLETE = 0x60 MOVE_PAGE_CONTENTS = 0x70
        SQUEEZE_PAGE = 0x80 DELETE = 0x90 SPLIT_CLEANUP = 0xA0 UPDATE_META_PAGE = 0xB0
        VACUUM_ONE_PAGE = 0xC0
    }
    13 GIN "Gin" gin {
        CREATE_PTREE = 0x10 INSERT = 0x20 SPLIT = 0x30 VACUUM_PAGE = 0x40
        DELETE_PAGE = 0x50 UPDATE_META_PAGE = 0x60 INSERT_LISTPAGE = 0x70 DELETE_LISTPAGE = 0x80
        VACUUM_DATA_LEAF_PAGE = 0x90
    }
    14 GIST "Gist" gist {
        PAGE_UPDATE = 0x00 DELETE = 0x10 PAGE_REUSE = 0x20 PAGE_SPLIT = 0x30
        PAGE_DELETE = 0x60 ASSIGN_LSN = 0x70
    }
    15 SEQ "Sequence" seq { LOG = 0x00 }
    16 SPGIST "SPGist" spgist {
        ADD_LEAF = 0x10 MOVE_LEAFS = 0x20 ADD_NODE = 0x30 SPLIT_TUPLE = 0x40
        PICKSPLIT = 0x50 VACUUM_LEAF = 0x60 VACUUM_ROOT = 0x70 VACUUM_REDIRECT = 0x80
    }
    17 BRIN "BRIN" brin {
        CREATE_INDEX = 0x00 INSERT = 0x10 UPDATE = 0x20 SAMEPAGE_UPDATE = 0x30
        REVMAP_EXTEND = 0x40 DESUMMARIZE = 0x50
    }
    18 COMMIT_TS "CommitTs" commit_ts { ZEROPAGE = 0x00 TRUNCATE = 0x10 }
    19 REPLORIGIN "ReplicationOrigin" replorigin { SET = 0x00 DROP = 0x10 }
    20 GENERIC "Generic" generic { GENERIC = 0x00 }
    21 LOGICAL_MESSAGE "LogicalMessage" logical_message { MESSAGE = 0x00 }
}

/// Three kinds of `Heap2` records as Postgres 15 and 16 have them, where pruning and freezing are
/// separate records.
pub mod old_heap2 {
    /// `Heap2/PRUNE`
    pub const PRUNE: u8 = 0x10;
    /// `Heap2/VACUUM`
    pub const VACUUM: u8 = 0x20;
    /// `Heap2/FREEZE_PAGE`
    pub const FREEZE_PAGE: u8 = 0x30;
}

/// The name of a kind of record, for messages: `Heap/INSERT+INIT`, `custom_rmgr_130/10`.
pub fn record_name(major: Major, rmid: u8, info: u8) -> String {
    let mut kind = info & INFO_MASK;
    let mut init = "";
    match rmid {
        rmgr::XACT => kind &= XACT_MASK,
        rmgr::HEAP | rmgr::HEAP2 | rmgr::BRIN if kind & INIT_PAGE != 0 => {
            kind &= !INIT_PAGE;
            init = "+INIT";
        }
        _ => {}
    }

    let is_old_heap2 = rmid == rmgr::HEAP2 && major < Major::V17;
    let names = match kind {
        old_heap2::PRUNE if is_old_heap2 => Some(("Heap2", Some("PRUNE"))),
        old_heap2::VACUUM if is_old_heap2 => Some(("Heap2", Some("VACUUM"))),
        old_heap2::FREEZE_PAGE if is_old_heap2 => Some(("Heap2", Some("FREEZE_PAGE"))),
        _ => names(rmid, kind),
    };

    match names {
        Some((manager, Some(name))) => format!("{manager}/{name}{init}"),
        Some((manager, None)) => format!("{manager}/{kind:02X}{init}"),
        None if rmid >= CUSTOM_RMGR_MIN => format!("custom_rmgr_{rmid}/{kind:02X}"),
        None => format!("rmgr_{rmid}/{kind:02X}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_pg_waldump() {
        assert_eq!(record_name(Major::V17, rmgr::HEAP, 0x80), "Heap/INSERT+INIT");
        assert_eq!(record_name(Major::V17, rmgr::XACT, 0x80), "Transaction/COMMIT");
        assert_eq!(
            record_name(Major::V17, rmgr::GIN, gin::VACUUM_DATA_LEAF_PAGE | 0x02),
            "Gin/VACUUM_DATA_LEAF_PAGE"
        );
        assert_eq!(record_name(Major::V17, rmgr::LOGICAL_MESSAGE, 0), "LogicalMessage/MESSAGE");
        assert_eq!(record_name(Major::V17, 130, 0x10), "custom_rmgr_130/10");
        assert_eq!(record_name(Major::V17, 40, 0), "rmgr_40/00");
        assert_eq!(record_name(Major::V16, rmgr::HEAP2, 0x30), "Heap2/FREEZE_PAGE");
    }
}
