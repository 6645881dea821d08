//! Numbers and sizes that differ between majors of Postgres: one file for each major, which says
//! what it changed.
//!
//! Where a major *behaves* differently on the same bytes, the code in `redo` and `keyspace` checks
//! the record's major itself.

mod v15;
mod v16;
mod v17;
mod v18;
mod v19;

use types::Major;

/// What one major's WAL and files look like. Offsets are in bytes from the start of the file or
/// row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// First bytes of every WAL page (`XLOG_PAGE_MAGIC`).
    pub wal_page_magic: u16,
    /// Flag of a WAL page: the record that should continue here was lost in a crash
    /// (`XLP_FIRST_IS_OVERWRITE_CONTRECORD`).
    pub overwrite_contrecord: u16,
    /// All flags of WAL pages (`XLP_ALL_FLAGS`).
    pub wal_page_flags: u16,
    /// `PG_CONTROL_VERSION`. Two majors may have the same.
    pub control_version: u32,
    /// `CATALOG_VERSION_NO`, which is fixed within a major.
    pub catalog_version: u32,
    /// Bytes of a checkpoint record's main data.
    pub check_point_size: usize,
    /// In `pg_control`: the size of WAL pages. That of segments follows.
    pub control_wal_block_size_at: usize,
    /// In `pg_control`: whether pages have checksums now.
    pub control_checksums_at: usize,
    /// Where `pg_control` has the nonce from which SCRAM makes up the salts of unknown users.
    pub control_nonce_at: usize,
    /// In `pg_control`: the CRC, which is its last field.
    pub control_crc_at: usize,
    /// Bytes of a page number in records about SLRUs.
    pub slru_page_number_size: usize,
    /// Bytes of one item in a commit's or abort's list of dropped statistics.
    pub dropped_statistics_size: usize,
    /// Files in `pg_twophase` have the epoch in their names.
    pub prepared_names_have_epoch: bool,
    /// Offsets among the members of multixacts have 64 bits and never wrap around. Files of members
    /// then have names of 15 digits.
    pub has_long_multixact_offsets: bool,
    /// Version in the state file of a replication slot.
    pub slot_version: u32,
    /// In a row of `pg_class`: `relpersistence`. `relkind` follows.
    pub relpersistence_at: usize,
}

impl Layout {
    /// The layout of a major.
    pub const fn of(major: Major) -> &'static Layout {
        match major {
            Major::V15 => &v15::LAYOUT,
            Major::V16 => &v16::LAYOUT,
            Major::V17 => &v17::LAYOUT,
            Major::V18 => &v18::LAYOUT,
            Major::V19 => &v19::LAYOUT,
        }
    }

    /// The major whose layout `fits`.
    pub fn find(fits: impl Fn(&Layout) -> bool) -> Option<Major> {
        Major::ALL.into_iter().find(|major| fits(Layout::of(*major)))
    }
}

/// A major's directory in each tablespace (`TABLESPACE_VERSION_DIRECTORY`).
pub fn tablespace_directory(major: Major) -> String {
    format!("PG_{major}_{}", Layout::of(major).catalog_version)
}
