//! What storage must know about the values of its user: how deltas become a whole value, and which
//! versions do not count.

use std::ops::RangeInclusive;

use bytes::Bytes;
use types::{Key, Lsn};

use crate::Version;

/// What a whole value says, as far as that decides how long it is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// The state of something from that LSN on. It is kept for as long as a reader can see it.
    State,
    /// A record that something happened, for example a commit. It is dropped once the cutoff has
    /// reached it.
    Event,
    /// A record that something does not exist any more, which is the same as a key without
    /// versions. It is dropped once it hides nothing.
    Tombstone {
        /// The keys whose guard it is.
        hides: Option<RangeInclusive<Key>>,
    },
}

/// Turns long chains of deltas into whole values, so that every read has a bound (hazard H-D25).
/// Storage itself knows no format of values.
///
/// Some versions do not count any more although they are stored: a file was truncated and grew
/// again (hazards H-P2, H-D9). A whole value built across such a point would bring the old content
/// back. So storage asks which key knows about truncations (`guard`), reads that key as of the LSN
/// in question, and leaves out the versions at or below the floor that it names.
pub trait Materialize: Send + Sync {
    /// The key whose newest whole value knows the floor of `key`, or `None` if every version of
    /// `key` counts.
    fn guard(&self, key: &Key) -> Option<Key>;

    /// The LSN above which versions of `key` count, given the guard's value; `None` if `key` holds
    /// nothing at all (then nothing is built).
    fn floor(&self, key: &Key, guard: &[u8]) -> Result<Option<Lsn>, String>;

    /// The whole value after `versions`, oldest first. The first is whole, unless nothing older
    /// counts.
    fn materialize(&self, key: &Key, versions: &[Version]) -> Result<Bytes, String>;

    /// What this whole value of `key` says.
    fn meaning(&self, _key: &Key, _value: &[u8]) -> Meaning {
        Meaning::State
    }

    /// Whether the first release may have stored wrong versions of `key`. Such versions are
    /// ignored, see [`crate::Timeline::trust_after`].
    fn is_distrusted(&self, key: &Key) -> bool;
}
