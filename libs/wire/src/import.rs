//! What an importer says to the pageserver and to the control plane. The importer is a follower, or
//! the command that imports a directory.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use types::{BLOCK_SIZE, Lsn, Major, PgTimelineId};
use utoipa::ToSchema;

use crate::frame::{WireError, take_string};
use crate::safekeeper::Boundary;

/// Bytes in each part of a file of pages but its last.
pub const PART_BYTES: usize = 1 << 20;
/// More than the header of any part has.
pub const HEADER_BYTES_MAX: usize = 1 << 10;
/// The usual size of a body with parts. Only a very large file without pages makes one longer.
pub const BODY_BYTES: usize = 4 * (HEADER_BYTES_MAX + PART_BYTES);
/// The longest body with parts.
pub const BODY_BYTES_MAX: usize = 64 << 20;

/// Body of `PUT /v1/timelines/{id}/backup`: what the files that will come belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewBackup {
    /// Where the timeline begins. All pages count as of there.
    pub start: Boundary,
    /// The source's timeline.
    #[schema(value_type = u32)]
    pub pg_timeline_id: PgTimelineId,
    /// Postgres's identifier of the database system.
    #[serde(with = "as_text")]
    #[schema(value_type = String)]
    pub system_id: u64,
    /// Bytes in a WAL segment.
    pub wal_segment_size: u32,
    /// The source's major.
    #[schema(value_type = u32)]
    pub postgres_version: Major,
    /// Whether its pages carry checksums.
    pub data_checksums: bool,
    /// For a source that must not change while it is copied: a checksum of the names, lengths and
    /// times of its files, and of where its WAL ends. An unfinished backup goes on with no other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_checksum: Option<u32>,
}

/// TOML has no numbers of 64 bits without a sign.
mod as_text {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(number: &u64, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(number)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<u64, D::Error> {
        String::deserialize(input)?.parse().map_err(D::Error::custom)
    }
}

/// What the pageserver has of a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StoredBackup {
    /// How many bodies with parts it has stored. The next one names this number.
    pub bodies: u64,
    /// The files that it has whole.
    pub files: Vec<String>,
    /// The files of which it has only the first pages, each with that number of bytes.
    #[serde(default)]
    pub partial_files: BTreeMap<String, u64>,
    /// Present if the backup has ended: see [`BackupEnd`].
    #[schema(value_type = Option<String>)]
    pub consistent_lsn: Option<Lsn>,
}

/// Body of `POST /v1/timelines/{id}/backup/end`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BackupEnd {
    /// As in [`StoredBackup`].
    pub bodies: u64,
    /// `pg_control`, in hexadecimal digits.
    pub control_file: String,
    /// From here on the pages are consistent.
    #[schema(value_type = String)]
    pub consistent_lsn: Lsn,
}

/// Whole pages of a file of pages, or all of another file. `POST /v1/timelines/{id}/backup/files`
/// takes any number of them.
///
/// ```text
/// path, 0 | offset u64 | is_last u8 | length u32 | bytes      (big-endian)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilePart {
    /// Below the data directory.
    pub path: String,
    /// Where in the file it begins.
    pub offset: u64,
    /// Whether the file ends with it.
    pub is_last: bool,
    /// Its content.
    pub bytes: Bytes,
}

impl FilePart {
    /// The part without the pages before `offset`. Something is always left of a file's last part,
    /// since that tells the length, and the file may have shrunk.
    pub fn rest_from(mut self, offset: u64) -> Option<FilePart> {
        let before = offset.saturating_sub(self.offset).min(self.bytes.len() as u64) as usize;
        let skipped = before - before % BLOCK_SIZE;
        self.bytes.advance(skipped);
        self.offset += skipped as u64;
        (self.is_last || !self.bytes.is_empty()).then_some(self)
    }

    /// The part as a body has it: a header, and the content, which is not copied.
    pub fn encode(&self) -> [Bytes; 2] {
        let mut header = BytesMut::from(self.path.as_bytes());
        header.put_u8(0);
        header.put_u64(self.offset);
        header.put_u8(self.is_last.into());
        header.put_u32(self.bytes.len() as u32);
        [header.freeze(), self.bytes.clone()]
    }

    /// Takes the next part off `body`.
    pub fn decode(body: &mut Bytes) -> Result<FilePart, WireError> {
        let short = || WireError::protocol("a part of a file ends early");
        let path = take_string(body)?;
        let mut header = body.split_to(body.len().min(13));
        let offset = header.try_get_u64().map_err(|_| short())?;
        let is_last = header.try_get_u8().map_err(|_| short())? != 0;
        let len = header.try_get_u32().ok().filter(|len| *len as usize <= body.len());
        Ok(FilePart {
            path,
            offset,
            is_last,
            bytes: body.split_to(len.ok_or_else(short)? as usize),
        })
    }
}

/// What an importer has found, and the catalog is to record. Repeating one changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    /// A base backup has begun here. The first one counts.
    Start(Boundary),
    /// The pageserver has all files, and the quorum the WAL that they need.
    Consistent {
        /// The end of the last base backup.
        #[schema(value_type = String)]
        lsn: Lsn,
    },
    /// The source has left this timeline.
    Failover {
        /// Where.
        #[schema(value_type = String)]
        lsn: Lsn,
        /// The timeline on which it went on.
        #[schema(value_type = u32)]
        next: PgTimelineId,
    },
}

/// How far a follower has come, or the command that imports files or a dump.
/// Body of `PUT /v1/timelines/{id}/follower`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// That of the follower, which rises whenever the planner starts one.
    #[serde(default)]
    pub generation: u32,
    /// The follower is connected, and has found that the source's WAL continues ours.
    #[serde(default)]
    pub is_streaming: bool,
    /// Of the base backup.
    pub copied_bytes: u64,
    /// The copy follows one that has broken off, and only what is missing is stored.
    #[serde(default)]
    pub is_resumed: bool,
    /// The size that the source expects it to have.
    pub total_bytes: u64,
    /// All records that end at or before this position are applied here.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub applied_lsn: Option<Lsn>,
    /// How much WAL the source had at the last contact that is not applied here.
    pub lag_bytes: u64,
    /// For how long not all WAL of the source is known to be applied here.
    pub lag_millis: u64,
    /// This follower has read the source's WAL to its end, and has no sign that there is more.
    pub has_seen_end: bool,
    /// Why it does not get on at the moment.
    pub trouble: Option<String>,
    /// That will not pass.
    pub has_failed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_part_begins_with_a_page_and_ends_where_the_part_does() {
        let rest = |len: usize, is_last, from| {
            let bytes = Bytes::from_iter((0..len).map(|at| (at / BLOCK_SIZE) as u8));
            let part = FilePart { path: "base/1/7".into(), offset: 8192, is_last, bytes };
            let rest = part.rest_from(from)?;
            Some((rest.offset, rest.bytes.len(), rest.bytes.first().copied()))
        };
        assert_eq!(rest(16384, false, 0), Some((8192, 16384, Some(0))));
        assert_eq!(rest(16384, false, 16384), Some((16384, 8192, Some(1))));
        assert_eq!(rest(16384, false, 24576), None);
        assert_eq!(rest(16384, true, 1 << 30), Some((24576, 0, None)));
        assert_eq!(rest(12288, true, 1 << 30), Some((16384, 4096, Some(1))));
    }
}
