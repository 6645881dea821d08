//! What is known of a layer file without reading it. Manifests store this, and merges are planned
//! from it.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use types::Lsn;

use crate::key_lsn::{KeyLsn, Span};

/// Name of a layer, never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LayerName {
    /// The writer epoch under which the layer was written.
    pub epoch: u32,
    /// A random number.
    pub number: u64,
}

impl fmt::Display for LayerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{:016x}", self.epoch, self.number)
    }
}

impl FromStr for LayerName {
    type Err = String;

    fn from_str(text: &str) -> Result<LayerName, String> {
        let part = |range: Range<usize>| {
            text.get(range).filter(|part| part.bytes().all(|byte| byte.is_ascii_hexdigit()))
        };
        let parsed = (|| {
            let epoch = u32::from_str_radix(part(0..8)?, 16).ok()?;
            let number = u64::from_str_radix(part(9..25)?, 16).ok()?;
            Some(LayerName { epoch, number })
        })();

        parsed
            .filter(|name| name.to_string() == text)
            .ok_or_else(|| format!("'{text}' is not a layer name"))
    }
}

impl Serialize for LayerName {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for LayerName {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<LayerName, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// An entry that stands for an equal share of its file's bytes. Samples tell where the bytes lie
/// and how many of them are still needed. They decide only *when* something is merged, never what
/// is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The entry's key and LSN.
    #[serde(rename = "place")]
    pub key_lsn: KeyLsn,
    /// LSN of the next whole version of its key in this file. Readers from there on do not need the
    /// entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Lsn>,
}

/// A layer file as the manifest describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerMeta {
    /// Its name in the object store and on the local disk.
    pub name: LayerName,
    /// Bytes of the file.
    pub size: u64,
    /// Byte at which its first index begins.
    pub index_offset: u64,
    /// For each further index: the key and LSN of the first entry that it describes, and the byte
    /// at which it begins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_indexes: Vec<(KeyLsn, u64)>,
    /// Key and LSN of its first entry.
    pub first: KeyLsn,
    /// Key and LSN of its last entry.
    pub last: KeyLsn,
    /// Lowest LSN of an entry.
    pub min_lsn: Lsn,
    /// Highest LSN of an entry.
    pub max_lsn: Lsn,
    /// Sorted by key and LSN. Not empty, except as format 1 stored it.
    #[serde(default)]
    pub samples: Vec<Sample>,
}

impl LayerMeta {
    /// The span from its first entry to its last.
    pub fn span(&self) -> Span {
        self.first..self.last.next()
    }

    /// The index with this number: the span that it describes, and its bytes in the file.
    pub fn index(&self, number: usize) -> (Span, Range<u64>) {
        let start = number
            .checked_sub(1)
            .map_or((self.first, self.index_offset), |before| self.more_indexes[before]);
        let end = self.more_indexes.get(number).copied().unwrap_or((self.last.next(), self.size));
        (start.0..end.0, start.1..end.1)
    }

    /// The numbers of the indexes that describe `span`.
    pub fn indexes_in(&self, span: &Span) -> Range<usize> {
        let first = self.more_indexes.partition_point(|(key_lsn, _)| *key_lsn <= span.start);
        first..self.more_indexes.partition_point(|(key_lsn, _)| *key_lsn < span.end) + 1
    }

    /// The samples in `span`.
    pub fn samples_in(&self, span: &Span) -> &[Sample] {
        let before =
            |key_lsn: KeyLsn| self.samples.partition_point(|sample| sample.key_lsn < key_lsn);
        &self.samples[before(span.start)..before(span.end)]
    }

    /// The bytes that `count` samples stand for.
    pub fn bytes_of_samples(&self, count: usize) -> u64 {
        self.size * count as u64 / self.samples.len() as u64
    }

    /// Whether this description is consistent, so that a file could match it.
    pub fn is_possible(&self) -> bool {
        let mut indexes = (0..=self.more_indexes.len()).map(|number| self.index(number));
        let has_indexes = indexes.all(|(span, bytes)| !span.is_empty() && !bytes.is_empty());
        has_indexes
            && !self.samples.is_empty()
            && self.samples.is_sorted_by_key(|sample| sample.key_lsn)
    }
}
