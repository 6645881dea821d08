//! The state of the scrub, which reads all stored data and compares it with its checksums.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The newest scrub, and all damage that is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Scrub {
    /// Counts up with each scrub that begins; 0 before the first.
    pub number: u64,
    /// Whether it is still under way.
    pub is_running: bool,
    /// Whether an operator has asked for it. Then it runs at full speed.
    pub is_requested: bool,
    /// How many objects and WAL segments it has checked.
    pub objects: u64,
    /// How many bytes it has read.
    pub bytes: u64,
    /// What it has to read. Until it ends, that is estimated by the size of all objects.
    pub total_bytes: u64,
    /// When a scrub was last completed, in seconds since 1970.
    pub finished_at: Option<u64>,
    /// Why it does not advance at the moment.
    pub trouble: Option<String>,
    /// What is damaged now: at most 1000 for each pageserver.
    pub damaged: Vec<Damage>,
    /// What it has repaired: at most 1000 for each pageserver.
    pub repaired: Vec<Damage>,
}

impl Scrub {
    /// One result for the scrubs of two pageservers, each of which checks its own timelines.
    pub fn merge(self, other: Scrub) -> Scrub {
        let is_running = self.is_running || other.is_running;
        let bytes = self.bytes + other.bytes;
        Scrub {
            number: self.number + other.number,
            is_running,
            is_requested: self.is_requested && other.is_requested,
            objects: self.objects + other.objects,
            bytes,
            // Each estimate is the size of the whole cluster.
            total_bytes: if is_running { self.total_bytes.max(other.total_bytes) } else { bytes },
            finished_at: self.finished_at.into_iter().chain(other.finished_at).min(),
            trouble: self.trouble.or(other.trouble),
            damaged: [self.damaged, other.damaged].concat(),
            repaired: [self.repaired, other.repaired].concat(),
        }
    }
}

/// Stored data that was not as it was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// The key of the object, or what the keys of the objects begin with.
    pub object: String,
    /// The timeline that it belongs to; absent for the catalog and the roster.
    #[schema(value_type = Option<String>)]
    pub timeline_id: Option<types::TimelineId>,
    /// What is wrong with it.
    pub message: String,
}
