//! PostgreSQL 16. Only the version of its catalogs tells its control file from that of 15.

use super::{Layout, v15};

pub const LAYOUT: Layout =
    Layout { wal_page_magic: 0xD113, catalog_version: 202_307_071, slot_version: 3, ..v15::LAYOUT };
