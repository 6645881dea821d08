//! The files that stock Postgres expects in the archive of a branch: history files, and segments of
//! the branch and of its ancestors.
//!
//! Postgres reads the segment in which a timeline begins from that timeline's file, also the part
//! before the branch point. So that part is filled in from the ancestors. And what an ancestor
//! wrote after the branch point is left out, so that no recovery can stray there.

use bytes::Bytes;
use pgformat::segment;
use types::{Lsn, PgTimelineId, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::Segment;

/// The part of a branch's WAL that one timeline holds. It ends where the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// The timeline.
    pub timeline_id: TimelineId,
    /// Postgres's number of it.
    pub pg_timeline_id: PgTimelineId,
    /// Where its own WAL begins.
    pub start_lsn: Lsn,
}

/// The timelines that hold a branch's WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lineage {
    /// Its ancestors, oldest first, then its own.
    pub stretches: Vec<Stretch>,
    /// Bytes in a segment.
    pub segment_size: u32,
}

/// A segment file for Postgres.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// As long as a segment, with zeros after the WAL.
    pub content: Vec<u8>,
    /// Where the WAL in it ends.
    pub end_lsn: Lsn,
    /// The branch point before which it lacks an ancestor's WAL, because that has expired or is not
    /// archived yet.
    pub missing_before: Option<Lsn>,
    /// Whether nothing more will be archived for this file.
    pub is_whole: bool,
}

impl Lineage {
    /// The segment with this file name; `None` if it holds nothing of the branch, or nothing of it
    /// is archived yet.
    pub async fn segment(
        &self,
        archive: &Archive,
        name: &str,
    ) -> Result<Option<Restored>, ArchiveError> {
        let Some((pg_timeline_id, number)) = segment::parse_file_name(name, self.segment_size)
        else {
            return Ok(None);
        };
        let Some(index) =
            self.stretches.iter().position(|stretch| stretch.pg_timeline_id == pg_timeline_id)
        else {
            return Ok(None);
        };

        let segment_of = |Stretch { timeline_id, pg_timeline_id, .. }| Segment {
            timeline_id,
            pg_timeline_id,
            number,
            size: self.segment_size,
        };
        let segment = segment_of(self.stretches[index]);
        let len_max = segment
            .bytes_before(self.stretches.get(index + 1).map_or(Lsn::MAX, |next| next.start_lsn));
        let mut lacking = segment.bytes_before(self.stretches[index].start_lsn);
        if lacking >= len_max {
            return Ok(None);
        }

        let wal = read_without_gap(archive, segment).await?;
        let len = wal.len().min(len_max);
        if len == 0 {
            return Ok(None);
        }

        let mut content = wal[..len].to_vec();
        content.resize(self.segment_size as usize, 0);
        let lsn = |offset: usize| Lsn(segment.start().0 + offset as u64);
        let mut restored =
            Restored { content, end_lsn: lsn(len), missing_before: None, is_whole: len == len_max };

        // Fill in the part before the branch point, from the nearest ancestor first.
        for ancestor in self.stretches[..index].iter().rev() {
            let own_from = segment.bytes_before(ancestor.start_lsn);
            if own_from >= lacking {
                continue;
            }
            match archive.read(segment_of(*ancestor)).await {
                Ok(wal) if wal.len() >= lacking => {
                    restored.content[..lacking].copy_from_slice(&wal[..lacking]);
                    lacking = own_from;
                    continue;
                }
                Err(ArchiveError::Expired { .. }) => {}
                Err(error) if !error.is_not_found() => return Err(error),
                _ => restored.is_whole = false,
            }
            // The made-up page headers stay: the file still serves a recovery that starts after the
            // branch point.
            restored.missing_before = Some(lsn(lacking));
            break;
        }
        Ok(Some(restored))
    }

    /// The history file with this name; `None` if it is not of this branch or of an ancestor.
    pub fn history(&self, name: &str) -> Option<String> {
        let index = self
            .stretches
            .iter()
            .position(|stretch| segment::history_file_name(stretch.pg_timeline_id) == name)?;

        let ends: Vec<_> = self.stretches[..=index]
            .windows(2)
            .map(|pair| (pair[0].pg_timeline_id, pair[1].start_lsn))
            .collect();
        // Only the first timeline of a cluster has no such file.
        (self.stretches[index].pg_timeline_id != PgTimelineId(1))
            .then(|| segment::history(&ends, "branch"))
    }
}

/// What is archived of a segment, perhaps nothing. Only the last one may be unfinished: Postgres
/// would take a gap for the end of the WAL.
async fn read_without_gap(archive: &Archive, segment: Segment) -> Result<Bytes, ArchiveError> {
    let wal = match archive.read(segment).await {
        Err(error) if error.is_not_found() => Bytes::new(),
        wal => wal?,
    };
    if wal.len() == segment.size as usize {
        return Ok(wal);
    }

    if archive
        .segments(segment.timeline_id, segment.size)
        .await?
        .last()
        .is_none_or(|last| last.number <= segment.number)
    {
        return Ok(wal);
    }

    // It may have been finished meanwhile.
    let whole = archive.get(segment).await;
    whole.map_err(|error| {
        if error.is_not_found() {
            segment.damaged("it is missing, and later ones are there")
        } else {
            error
        }
    })
}
