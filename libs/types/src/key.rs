//! The key under which the pageserver stores versions of things.

use serde::{Deserialize, Serialize};

use crate::relation::{BlockNumber, FileTag, Fork, Oid};

/// What a [`Key`] holds versions of. The variants are in their order on disk, which keeps together
/// the small values that listings scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum KeyKind {
    /// Small values that belong to no file of pages: relation maps, prepared transactions,
    /// counters.
    Meta = 0,
    /// Commit time to LSN.
    Time = 1,
    /// Existence, size and shrink history of one file of pages; `block` is zero.
    Size = 2,
    /// One page.
    Page = 3,
}

/// Names one versioned value. Keys order by kind, then as [`FileTag`] does, then by block: a
/// relation's pages are contiguous.
///
/// All fields are encoded big-endian, so that the bytes sort as the keys do:
///
/// ```text
/// byte  0      1..5      5..9     9..13    13     14..18
///       kind   spc       db       rel      fork   block
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// What the key holds versions of.
    pub kind: KeyKind,
    /// Tablespace, or as the kind defines.
    pub spc: Oid,
    /// Database, or as the kind defines.
    pub db: Oid,
    /// Relfilenumber, or as the kind defines.
    pub rel: Oid,
    /// Fork number.
    pub fork: u8,
    /// Block number, or as the kind defines.
    pub block: BlockNumber,
}

impl Key {
    /// Bytes of an encoded key.
    pub const LEN: usize = 18;
    /// Below or equal to every key.
    pub const MIN: Key = Key { kind: KeyKind::Meta, spc: 0, db: 0, rel: 0, fork: 0, block: 0 };
    /// Above or equal to every key.
    pub const MAX: Key = Key {
        kind: KeyKind::Page,
        spc: u32::MAX,
        db: u32::MAX,
        rel: u32::MAX,
        fork: u8::MAX,
        block: u32::MAX,
    };

    /// One page of `file`.
    pub const fn page(file: FileTag, block: BlockNumber) -> Key {
        Key {
            kind: KeyKind::Page,
            spc: file.spc,
            db: file.db,
            rel: file.rel,
            fork: file.fork as u8,
            block,
        }
    }

    /// The size history of `file`.
    pub const fn size(file: FileTag) -> Key {
        Key {
            kind: KeyKind::Size,
            spc: file.spc,
            db: file.db,
            rel: file.rel,
            fork: file.fork as u8,
            block: 0,
        }
    }

    /// The file that a page or size key belongs to.
    pub fn file(&self) -> Option<FileTag> {
        match self.kind {
            KeyKind::Size | KeyKind::Page => Fork::from_number(self.fork).map(|fork| FileTag {
                spc: self.spc,
                db: self.db,
                rel: self.rel,
                fork,
            }),
            KeyKind::Meta | KeyKind::Time => None,
        }
    }

    /// The bytes that sort as keys do.
    pub fn encode(&self) -> [u8; Key::LEN] {
        let mut bytes = [0; Key::LEN];
        bytes[0] = self.kind as u8;
        bytes[1..5].copy_from_slice(&self.spc.to_be_bytes());
        bytes[5..9].copy_from_slice(&self.db.to_be_bytes());
        bytes[9..13].copy_from_slice(&self.rel.to_be_bytes());
        bytes[13] = self.fork;
        bytes[14..18].copy_from_slice(&self.block.to_be_bytes());
        bytes
    }

    /// The key that `bytes` encode, or `None` for an unknown kind.
    pub fn decode(bytes: &[u8; Key::LEN]) -> Option<Key> {
        let kind = match bytes[0] {
            0 => KeyKind::Meta,
            1 => KeyKind::Time,
            2 => KeyKind::Size,
            3 => KeyKind::Page,
            _ => return None,
        };
        let number = |at: usize| {
            u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };

        Some(Key {
            kind,
            spc: number(1),
            db: number(5),
            rel: number(9),
            fork: bytes[13],
            block: number(14),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn bytes_sort_as_keys_do(a: (u8, u32, u32, u32, u8, u32), b: (u8, u32, u32, u32, u8, u32)) {
            let key = |(kind, spc, db, rel, fork, block): (u8, u32, u32, u32, u8, u32)| {
                let kinds = [KeyKind::Meta, KeyKind::Time, KeyKind::Size, KeyKind::Page];
                let kind = kinds[usize::from(kind % 4)];
                Key { kind, spc, db, rel, fork, block }
            };

            let a = key(a);
            let b = key(b);

            proptest::prop_assert_eq!(Key::decode(&a.encode()), Some(a));
            proptest::prop_assert_eq!(a.cmp(&b), a.encode().cmp(&b.encode()));
        }
    }
}
