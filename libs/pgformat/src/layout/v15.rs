//! PostgreSQL 15, the oldest.

use super::Layout;

pub const LAYOUT: Layout = Layout {
    wal_page_magic: 0xD110,
    overwrite_contrecord: 0x0008,
    wal_page_flags: 0x000F,
    control_version: 1300,
    catalog_version: 202_209_061,
    check_point_size: 88,
    control_wal_block_size_at: 224,
    control_checksums_at: 252,
    control_nonce_at: 256,
    control_crc_at: 288,
    slru_page_number_size: 4,
    dropped_statistics_size: 12,
    prepared_names_have_epoch: false,
    has_long_multixact_offsets: false,
    slot_version: 2,
    relpersistence_at: 114,
};
