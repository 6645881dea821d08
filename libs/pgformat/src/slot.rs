//! State files of replication slots, `pg_replslot/NAME/state`.
//!
//! ```text
//!   0  magic u32 | checksum u32 (CRC-32C of everything after it) | version u32 | length u32
//!  16  name 64 | database u32 | persistency u32 | xmin u32 | catalog_xmin u32
//!  96  restart_lsn u64 | invalidated u32 | padding 4
//! 112  confirmed_flush u64 | two_phase_at u64 | two_phase u8 | plugin 64
//! 193  synced u8 | failover u8 | padding 5
//! ```
//! Source: `ReplicationSlotOnDisk` (replication/slot.c) and `ReplicationSlotPersistentData`
//! (replication/slot.h), little-endian.

use types::{Lsn, Oid};

use crate::Layout;

const MAGIC: u32 = 0x0105_1CA1;
/// Earlier versions have neither `synced` nor `failover`.
const FIRST_WITH_FAILOVER: u32 = 5;
const LEN: usize = 200;
/// `RS_PERSISTENT`
const PERSISTENT: u32 = 0;
const FAILOVER_AT: usize = 194;

/// The fields of a slot's state file that Varve needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// The slot's name.
    pub name: String,
    /// The database that a logical slot decodes; zero for a physical one.
    pub database: Oid,
    /// Whether it outlives the session that made it.
    pub is_persistent: bool,
    /// Position at which decoding begins: WAL from here on is needed.
    pub restart_lsn: Lsn,
    /// Postgres has invalidated the slot, for example because WAL that it needs was removed.
    pub is_invalidated: bool,
    /// The consumer has confirmed everything before this LSN.
    pub confirmed_flush_lsn: Lsn,
    /// Postgres sends the consumer only what the standbys named in `synchronized_standby_slots`
    /// have.
    pub failover: bool,
}

/// A file that is not the state of a slot of any known major.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a valid replication slot state: {0}")]
pub struct SlotError(&'static str);

/// Reads a state file.
pub fn decode(file: &[u8]) -> Result<Slot, SlotError> {
    if file.len() != LEN {
        return Err(SlotError("its length is wrong"));
    }

    let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|index| file[at + index]));
    let lsn_at = |at: usize| Lsn(u64::from_le_bytes(std::array::from_fn(|index| file[at + index])));
    let version = u32_at(8);
    if u32_at(0) != MAGIC || Layout::find(|layout| layout.slot_version == version).is_none() {
        return Err(SlotError("it is of another version"));
    }
    if u32_at(4) != crc32c::crc32c(&file[8..]) {
        return Err(SlotError("its checksum is wrong"));
    }

    let name = file[16..80].split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(Slot {
        name: String::from_utf8(name.to_vec()).map_err(|_| SlotError("its name is not UTF-8"))?,
        database: u32_at(80),
        is_persistent: u32_at(84) == PERSISTENT,
        restart_lsn: lsn_at(96),
        // Version 2 stores the LSN at which the slot was invalidated.
        is_invalidated: if version == 2 { lsn_at(104).is_valid() } else { u32_at(104) != 0 },
        confirmed_flush_lsn: lsn_at(112),
        failover: version >= FIRST_WITH_FAILOVER && file[FAILOVER_AT] != 0,
    })
}
