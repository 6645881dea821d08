//! The requests of the page stream with which a primary keeps pages in scratch objects.
//!
//! ```text
//! request   kind u8 | ...
//!   kind 1  Put     id u128 | the object
//!   kind 2  Get     id u128 | start u32 | end u32
//!   kind 3  Sweep   before u128 | ids
//! ids       u128 each, up to the end
//! ```
//! All integers are big-endian. The upper half of an id is a term of the compute that has made it.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use types::Term;

/// The most bytes that one request may read.
const RANGE_MAX: u32 = 2 << 20;

/// What a primary asks about its scratch objects. Each request can be repeated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScratchRequest {
    /// Stores an object. The answer is empty.
    Put {
        /// Its name.
        id: u128,
        /// Its content.
        bytes: Bytes,
    },
    /// The answer has these bytes of an object.
    Get {
        /// The object.
        id: u128,
        /// It is not empty.
        range: Range<u32>,
    },
    /// Deletes garbage. The answer has the [ids](decode_ids) of needed objects that are missing.
    Sweep {
        /// Objects with this id or a higher one stay.
        before: u128,
        /// So do these.
        needed: BTreeSet<u128>,
    },
}

/// The lowest id of a term.
pub const fn first_id(term: Term) -> u128 {
    (term.0 as u128) << 64
}

/// The ids that a node may use for the seal of a primary with this term. That primary neither uses
/// nor deletes them, and each later one may delete them.
pub const fn ids_of_seal(term: Term) -> Range<u128> {
    first_id(term) + (1 << 63)..first_id(term) + u64::MAX as u128
}

/// A list of ids.
pub fn encode_ids<'a>(ids: impl IntoIterator<Item = &'a u128>) -> Bytes {
    ids.into_iter().flat_map(|id| id.to_be_bytes()).collect()
}

/// Reads what [`encode_ids`] has made.
pub fn decode_ids(bytes: &[u8]) -> Option<BTreeSet<u128>> {
    let (ids, rest) = bytes.as_chunks();
    rest.is_empty().then(|| ids.iter().copied().map(u128::from_be_bytes).collect())
}

impl ScratchRequest {
    /// The latest term whose objects it may touch.
    pub fn term(&self) -> Term {
        let (Self::Put { id, .. } | Self::Get { id, .. } | Self::Sweep { before: id, .. }) = self;
        Term((id >> 64) as u64)
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let (kind, id, rest) = match self {
            ScratchRequest::Put { id, bytes } => (1, id, bytes.clone()),
            ScratchRequest::Get { id, range } => {
                (2, id, [range.start, range.end].into_iter().flat_map(u32::to_be_bytes).collect())
            }
            ScratchRequest::Sweep { before, needed } => (3, before, encode_ids(needed)),
        };
        out.put_u8(kind);
        out.put_u128(*id);
        out.put_slice(&rest);
    }

    pub(crate) fn decode(mut input: Bytes) -> Option<ScratchRequest> {
        let kind = input.try_get_u8().ok()?;
        let id = input.try_get_u128().ok()?;
        match kind {
            1 => Some(ScratchRequest::Put { id, bytes: input }),
            2 if input.len() == 8 => {
                let range = input.get_u32()..input.get_u32();
                let is_valid = (1..=RANGE_MAX as usize).contains(&range.len());
                is_valid.then_some(ScratchRequest::Get { id, range })
            }
            3 => Some(ScratchRequest::Sweep { before: id, needed: decode_ids(&input)? }),
            _ => None,
        }
    }
}
