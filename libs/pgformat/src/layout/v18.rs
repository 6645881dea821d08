//! PostgreSQL 18: the control file says whether `char` is signed, statistics have ids of 64 bits,
//! `pg_class` has `relallfrozen`.

use super::{Layout, v17};

pub const LAYOUT: Layout = Layout {
    wal_page_magic: 0xD118,
    control_version: 1800,
    catalog_version: 202_506_291,
    control_nonce_at: 257,
    control_crc_at: 292,
    dropped_statistics_size: 16,
    relpersistence_at: 118,
    ..v17::LAYOUT
};
