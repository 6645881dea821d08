//! Log sequence numbers.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A byte position in a WAL stream, as Postgres's `XLogRecPtr`.
///
/// Unless a name says otherwise, an LSN that Varve exchanges is a *record boundary*: the end of one
/// record, aligned to eight bytes, and exactly the page or segment boundary if the record ended
/// there. `Lsn::INVALID` (zero) never is a position of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Postgres's `InvalidXLogRecPtr`.
    pub const INVALID: Lsn = Lsn(0);
    /// Above every position: "as far as there is".
    pub const MAX: Lsn = Lsn(u64::MAX);

    /// Whether this is a position: anything but [`Lsn::INVALID`].
    pub const fn is_valid(self) -> bool {
        self.0 != 0
    }

    /// The position `bytes` later, or `None` past the end of the number space.
    pub const fn checked_add(self, bytes: u64) -> Option<Lsn> {
        match self.0.checked_add(bytes) {
            Some(sum) => Some(Lsn(sum)),
            None => None,
        }
    }

    /// Bytes from `earlier` to here, or `None` if `earlier` is later.
    pub const fn checked_sub(self, earlier: Lsn) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }

    /// Bytes from `earlier` to here; zero if `earlier` is later.
    pub const fn bytes_since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Rounded up to eight bytes, where records start (`MAXALIGN`); saturates at the end of the
    /// number space.
    #[must_use]
    pub const fn align_up(self) -> Lsn {
        Lsn(self.0.saturating_add(7) & !7)
    }

    /// Offset within a WAL segment of `segment_size` bytes (a power of two).
    pub const fn segment_offset(self, segment_size: u32) -> u32 {
        (self.0 & (segment_size as u64 - 1)) as u32
    }

    /// Number of the WAL segment that holds this byte.
    pub const fn segment_number(self, segment_size: u32) -> u64 {
        self.0 / segment_size as u64
    }
}

/// Text that is not an LSN.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an LSN: write it as Postgres does, for example 0/16B3748")]
pub struct LsnError(String);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

impl FromStr for Lsn {
    type Err = LsnError;

    fn from_str(text: &str) -> Result<Lsn, LsnError> {
        let part = |digits: &str| {
            let plain = (1..=8).contains(&digits.len())
                && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
            if plain { u32::from_str_radix(digits, 16).ok() } else { None }
        };

        let (high, low) = text.split_once('/').ok_or_else(|| LsnError(text.into()))?;
        match (part(high), part(low)) {
            (Some(high), Some(low)) => Ok(Lsn(u64::from(high) << 32 | u64::from(low))),
            _ => Err(LsnError(text.into())),
        }
    }
}

impl Serialize for Lsn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_u64(self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Lsn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Lsn, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Lsn)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_is_postgres_own() {
        assert_eq!(Lsn(0x16_B374_8800).to_string(), "16/B3748800");
        assert_eq!("0/16B3748".parse(), Ok(Lsn(0x16B_3748)));
        assert_eq!(Lsn(0x0000_0005_0000_0028).to_string(), "5/28");
    }

    #[test]
    fn other_text_is_refused() {
        for text in
            ["", "0", "/", "0/", "/1", "0/123456789", "x/1", "0/1/2", " 0/1", "+1/1", "0x1/2"]
        {
            assert!(text.parse::<Lsn>().is_err(), "{text:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn text_round_trip(value: u64) {
            proptest::prop_assert_eq!(Lsn(value).to_string().parse(), Ok(Lsn(value)));
        }
    }
}
