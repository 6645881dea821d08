//! The `backup_manifest` of a base backup, which shows whether its files are whole. No IO.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use types::Lsn;

use crate::Fatal;

/// Its name, in the backup's directory.
pub const FILE: &str = "backup_manifest";
/// Enough for some millions of files.
pub const BYTES_MAX: u64 = 1 << 30;
const ADVICE: &str = "Copy the backup again, or take a new one. To import it as it is, remove \
                      backup_manifest";

#[derive(Deserialize)]
struct Document {
    #[serde(rename = "Files")]
    files: Vec<Entry>,
    #[serde(rename = "WAL-Ranges")]
    wal_ranges: Vec<WalRange>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    /// Absent if it is not UTF-8. No such file is imported.
    path: Option<String>,
    size: u64,
    #[serde(rename = "Checksum-Algorithm")]
    algorithm: Option<String>,
    checksum: Option<String>,
}

#[derive(Deserialize)]
struct WalRange {
    #[serde(rename = "Start-LSN")]
    start_lsn: String,
}

/// The length of each listed file, and its CRC-32C if the backup has that kind of checksums.
#[derive(Default)]
pub struct Manifest(BTreeMap<String, (u64, Option<u32>)>);

impl Manifest {
    /// Reads the manifest of the backup that began at `start_lsn`; `None` if it is that of another
    /// backup. A server that was restored from a backup keeps the file, and so do its copies.
    pub fn parse(bytes: &[u8], start_lsn: Lsn) -> anyhow::Result<Option<Manifest>> {
        let document: Document = serde_json::from_slice(bytes)
            .ok()
            .with_context(|| format!("{FILE} is damaged or cut off. {ADVICE}"))?;
        if !document.wal_ranges.iter().any(|own| own.start_lsn.parse().ok() == Some(start_lsn)) {
            return Ok(None);
        }
        let files = document.files.into_iter().filter_map(|entry| {
            let digits =
                if entry.algorithm.as_deref() == Some("CRC32C") { entry.checksum } else { None };
            let printed = digits.and_then(|digits| u32::from_str_radix(&digits, 16).ok());
            // Postgres prints the bytes in the order in which they lie in memory.
            Some((entry.path?, (entry.size, printed.map(u32::from_be))))
        });
        Ok(Some(Manifest(files.collect())))
    }

    /// Fails if a listed file that `is_needed` is missing, or has another length.
    pub fn check_lengths(
        &self,
        is_needed: impl Fn(&str) -> bool,
        len_of: impl Fn(&str) -> Option<u64>,
    ) -> anyhow::Result<()> {
        for (path, (listed, _)) in self.0.iter().filter(|(path, _)| is_needed(path)) {
            let len = len_of(path)
                .with_context(|| format!("{path} is missing, and {FILE} lists it. {ADVICE}"))?;
            ensure!(len == *listed, "{path} has {len} bytes, and {FILE} says {listed}. {ADVICE}");
        }
        Ok(())
    }

    /// Fails if a whole file, whose CRC-32C is `checksum`, was listed with another.
    pub fn check_content(&self, path: &str, checksum: u32) -> Result<(), Fatal> {
        match self.0.get(path) {
            Some((_, Some(listed))) if *listed != checksum => {
                Err(Fatal(format!("{path} does not match its checksum in {FILE}. {ADVICE}")))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"{ "PostgreSQL-Backup-Manifest-Version": 1, "Files": [
        { "Path": "base/1/PG_VERSION", "Size": 9, "Checksum-Algorithm": "CRC32C",
          "Checksum": "839206e3" },
        { "Path": "postgresql.conf", "Size": 5 },
        { "Encoded-Path": "ff", "Size": 1 } ],
        "WAL-Ranges": [ { "Timeline": 1, "Start-LSN": "0/28", "End-LSN": "0/100" } ] }"#;

    #[test]
    fn needed_files_must_be_as_their_own_backup_has_listed_them() {
        let manifest = Manifest::parse(TEXT.as_bytes(), Lsn(0x28)).unwrap().unwrap();
        let accepts = |len: Option<u64>| {
            manifest.check_lengths(|path| path.starts_with("base/"), |_| len).is_ok()
        };
        assert_eq!([Some(9), Some(8), None].map(accepts), [true, false, false]);
        assert!(Manifest::parse(TEXT.as_bytes(), Lsn(0x30)).unwrap().is_none());
        assert!(Manifest::parse(&TEXT.as_bytes()[..100], Lsn(0x28)).is_err());

        let check = |bytes| manifest.check_content("base/1/PG_VERSION", crc32c::crc32c(bytes));
        assert!(check(b"123456789").is_ok() && check(b"123456780").is_err());
    }
}
