//! The order of everything that is stored: by key, then by LSN.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use types::{Key, Lsn, Value};

/// A version of a key, as layers hold it.
pub type Entry = (Key, Lsn, Value);

/// A range in the order by key and LSN.
pub type Span = Range<KeyLsn>;

/// The intersection of two spans; `None` if it is empty.
pub fn overlap(a: &Span, b: &Span) -> Option<Span> {
    Some(a.start.max(b.start)..a.end.min(b.end)).filter(|both| !both.is_empty())
}

/// The `N` bytes from `at` on, which must be there.
#[inline]
pub fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}

/// A key and an LSN as bytes that sort as the pair does: 18 bytes of [`Key::encode`], then the LSN,
/// big-endian.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyLsn(pub [u8; KeyLsn::LEN]);

/// The order of the bytes. Every read and every merge consists of these comparisons, and two
/// numbers need no call of `memcmp`.
impl Ord for KeyLsn {
    #[inline]
    fn cmp(&self, other: &KeyLsn) -> Ordering {
        // The two numbers share some bytes. Those are equal whenever the second number decides.
        let number = |key_lsn: &KeyLsn, at: usize| u128::from_be_bytes(array_at(&key_lsn.0, at));
        number(self, 0)
            .cmp(&number(other, 0))
            .then_with(|| number(self, KeyLsn::LEN - 16).cmp(&number(other, KeyLsn::LEN - 16)))
    }
}

impl PartialOrd for KeyLsn {
    #[inline]
    fn partial_cmp(&self, other: &KeyLsn) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl KeyLsn {
    /// Length of the encoding, in bytes.
    pub const LEN: usize = Key::LEN + 8;
    /// Before every entry.
    pub const MIN: KeyLsn = KeyLsn([0; KeyLsn::LEN]);
    /// After every entry.
    pub const END: KeyLsn = KeyLsn([u8::MAX; KeyLsn::LEN]);
    /// The span that contains every entry.
    pub const ALL: Span = KeyLsn::MIN..KeyLsn::END;

    /// The key and LSN of the version of `key` at `lsn`.
    pub fn new(key: &Key, lsn: Lsn) -> KeyLsn {
        let mut bytes = [0; KeyLsn::LEN];
        bytes[..Key::LEN].copy_from_slice(&key.encode());
        bytes[Key::LEN..].copy_from_slice(&lsn.0.to_be_bytes());
        KeyLsn(bytes)
    }

    /// The next `KeyLsn` in the order.
    pub fn next(mut self) -> KeyLsn {
        if let Some(last) = self.0.iter().rposition(|byte| *byte < u8::MAX) {
            self.0[last] += 1;
            self.0[last + 1..].fill(0);
        }
        self
    }

    /// The span of all versions of its key.
    pub fn key_span(self) -> Span {
        let mut first = self;
        let mut last = self;
        first.0[Key::LEN..].fill(0);
        last.0[Key::LEN..].fill(u8::MAX);
        first..last.next()
    }

    /// The encoded key.
    pub fn key_bytes(&self) -> [u8; Key::LEN] {
        array_at(&self.0, 0)
    }

    /// The key; `None` if the bytes encode none, which happens only when a file is damaged.
    pub fn key(&self) -> Option<Key> {
        Key::decode(&self.key_bytes())
    }

    /// The LSN.
    pub fn lsn(&self) -> Lsn {
        Lsn(u64::from_be_bytes(array_at(&self.0, Key::LEN)))
    }
}

impl fmt::Display for KeyLsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for KeyLsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl Serialize for KeyLsn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KeyLsn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<KeyLsn, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut bytes = [0; KeyLsn::LEN];
        if hex::decode_to_slice(&text, &mut bytes).is_err() {
            return Err(de::Error::custom(format!("'{text}' is not a key with an LSN")));
        }
        Ok(KeyLsn(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_sort_as_their_bytes() {
        let with = |(at, byte): (usize, u8)| {
            KeyLsn(std::array::from_fn(|index| if index == at { byte } else { 7 }))
        };
        let key_lsns: Vec<KeyLsn> =
            (0..KeyLsn::LEN).flat_map(|at| [(at, 0), (at, 7), (at, 255)]).map(with).collect();

        for (a, b) in key_lsns.iter().flat_map(|a| key_lsns.iter().map(move |b| (a, b))) {
            assert_eq!(a.cmp(b), a.0.cmp(&b.0), "{a} and {b}");
        }
    }
}
