//! PostgreSQL 19, as of its first release candidate: multixact offsets of 64 bits, which make the
//! checkpoint longer.

use super::{Layout, v18};

pub const LAYOUT: Layout = Layout {
    wal_page_magic: 0xD122,
    overwrite_contrecord: 0x0004,
    wal_page_flags: 0x0007,
    control_version: 1905,
    catalog_version: 202_610_061,
    check_point_size: 96,
    control_wal_block_size_at: 236,
    control_checksums_at: 268,
    control_nonce_at: 273,
    control_crc_at: 308,
    has_long_multixact_offsets: true,
    ..v18::LAYOUT
};
