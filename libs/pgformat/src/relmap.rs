//! `pg_filenode.map`: the file numbers of those catalogs that cannot be looked up in `pg_class`
//! (`RelMapFile`, utils/cache/relmapper.c).
//!
//! ```text
//! 0 magic 0x592717 | 4 number of pairs | 8 64 pairs of u32: catalog's oid, relfilenumber
//! 520 CRC-32C of everything before
//! ```
//! In Postgres 15 the file has 512 bytes: 62 pairs, the CRC at 504, and padding.

use types::Oid;

use crate::Cursor;

/// Bytes of the file, from Postgres 16 on.
pub const SIZE: usize = 524;
const MAGIC: u32 = 0x0059_2717;
const PAIRS_MAX: usize = 64;

/// The file is damaged or of another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a relation map of PostgreSQL 15 to 19")]
pub struct NotARelationMap;

/// Reads and checks the file: pairs of catalog and relfilenumber.
pub fn decode(bytes: &[u8]) -> Result<Vec<(Oid, Oid)>, NotARelationMap> {
    let error = |_| NotARelationMap;
    let pairs_max = match bytes.len() {
        SIZE => PAIRS_MAX,
        512 => 62,
        _ => return Err(NotARelationMap),
    };

    let (content, checksum) = bytes.split_at(8 + 8 * pairs_max);
    let mut fields = Cursor::new(bytes);
    let magic = fields.u32().map_err(error)?;
    let count = fields.u32().map_err(error)? as usize;
    if magic != MAGIC
        || count > pairs_max
        || Cursor::new(checksum).u32() != Ok(crc32c::crc32c(content))
    {
        return Err(NotARelationMap);
    }

    (0..count).map(|_| Ok((fields.u32().map_err(error)?, fields.u32().map_err(error)?))).collect()
}

/// The file for these pairs, at most 64.
pub fn encode(pairs: &[(Oid, Oid)]) -> Result<[u8; SIZE], NotARelationMap> {
    if pairs.len() > PAIRS_MAX {
        return Err(NotARelationMap);
    }

    let mut out = [0; SIZE];
    out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    out[4..8].copy_from_slice(&(pairs.len() as u32).to_le_bytes());
    for (index, (catalog, file)) in pairs.iter().enumerate() {
        out[8 + 8 * index..][..4].copy_from_slice(&catalog.to_le_bytes());
        out[12 + 8 * index..][..4].copy_from_slice(&file.to_le_bytes());
    }

    let checksum = crc32c::crc32c(&out[..SIZE - 4]);
    out[SIZE - 4..].copy_from_slice(&checksum.to_le_bytes());
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_damage() {
        let pairs: Vec<_> = (0..17).map(|index| (1200 + index, 16384 + index)).collect();
        let mut file = encode(&pairs).unwrap();
        assert_eq!(decode(&file), Ok(pairs));

        file[300] ^= 1;
        assert_eq!(decode(&file), Err(NotARelationMap));
        assert_eq!(decode(&file[..500]), Err(NotARelationMap));
    }
}
