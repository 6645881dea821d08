//! Reads a timeline's whole archive back, and checks that it is one unbroken piece of WAL.

use bytes::Bytes;
use pgformat::wal::StreamDecoder;
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::Segment;

/// What a timeline's archive holds. All of it has been read and checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Where it begins: with the timeline, or with the oldest segment that has not expired.
    pub start_lsn: Lsn,
    /// Number of whole segments.
    pub segments: usize,
    /// Number of records. Each has the right checksum, and names the record before it.
    pub records: u64,
    /// End of the last whole record, which may be in an unfinished segment.
    pub end_lsn: Lsn,
}

/// Reads the archive of a timeline whose first record was at `start_lsn`, as far as it has not
/// expired. Calls `progress` after each segment with the number of segments read and of all
/// segments.
pub async fn verify(
    archive: &Archive,
    id: TimelineId,
    start_lsn: Lsn,
    segment_size: u32,
    mut progress: impl FnMut(usize, usize),
) -> Result<Findings, ArchiveError> {
    let begin_at = |begin_lsn: Lsn| {
        let decoder = if begin_lsn > start_lsn {
            StreamDecoder::from_page(begin_lsn, segment_size)
        } else {
            StreamDecoder::new(start_lsn, segment_size)
        };
        (
            Findings {
                start_lsn: decoder.position(),
                end_lsn: decoder.position(),
                ..Findings::default()
            },
            decoder,
        )
    };

    let segments = archive.segments(id, segment_size).await?;
    let (mut findings, mut decoder) = begin_at(archive.begin_lsn(id).await?);
    for (index, segment) in segments.iter().enumerate() {
        if segment.end() > findings.start_lsn {
            match archive.read(*segment).await {
                // The archive was trimmed past this reader: start again at its new beginning.
                Err(ArchiveError::Expired { begin_lsn, .. }) => {
                    (findings, decoder) = begin_at(begin_lsn)
                }
                wal => check_segment(&mut decoder, *segment, &wal?, &mut findings)?,
            }
        }
        progress(index + 1, segments.len());
    }
    Ok(findings)
}

/// Checks the records in a segment that follows what `decoder` has read.
fn check_segment(
    decoder: &mut StreamDecoder,
    segment: Segment,
    wal: &Bytes,
    findings: &mut Findings,
) -> Result<(), ArchiveError> {
    let position = decoder.position();
    // The first segment begins with WAL of another timeline, or with none: the first record is
    // somewhere in its middle.
    let offset = position.checked_sub(segment.start()).filter(|offset| *offset <= wal.len() as u64);
    let offset = offset.ok_or_else(|| {
        let number = position.0 / u64::from(segment.size);
        Segment { number, ..segment }.damaged(format!("it is missing from {position} on"))
    })?;

    decoder
        .feed_bytes(position, wal.slice(offset as usize..))
        .map_err(|error| segment.damaged(error))?;
    while let Some(record) = decoder.next().map_err(|error| segment.damaged(error))? {
        findings.records += 1;
        findings.end_lsn = record.end;
    }

    findings.segments += usize::from(wal.len() == segment.size as usize);
    Ok(())
}
