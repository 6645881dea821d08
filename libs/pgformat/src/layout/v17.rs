//! PostgreSQL 17: SLRUs count pages in 64 bits.

use super::{Layout, v16};

pub const LAYOUT: Layout = Layout {
    wal_page_magic: 0xD116,
    control_version: 1700,
    catalog_version: 202_406_281,
    slru_page_number_size: 8,
    prepared_names_have_epoch: true,
    slot_version: 5,
    ..v16::LAYOUT
};
