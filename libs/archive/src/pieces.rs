//! The beginning of a segment that is not finished, in pieces: each upload brings only what is new
//! (hazard H-S23).
//!
//! Pieces may overlap, because members do not agree on who uploads what. A piece's checksum covers
//! the segment from its start, so it also proves that the pieces before it belong to the same WAL.
//!
//! # Crash story
//! A piece is removed only after a longer one that covers it, or the whole segment, was put and
//! read back. A crash in between leaves both.

use std::cmp::Reverse;

use bytes::Bytes;
use futures::future::try_join;
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::{Object, Segment, name_parts};

/// Once a segment has this many pieces, a new piece absorbs the small ones before it, because a
/// reader needs a request for each. Those that stay halve in length from one to the next, so there
/// are at most 30 more.
const PIECES_BEFORE_MERGE: usize = 16;

/// Archived WAL of a segment that was not finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Where it begins; zero stands for the segment's start.
    pub(crate) start_lsn: Lsn,
    /// Where it ends.
    pub end_lsn: Lsn,
    pub(crate) object: Object,
}

/// The pieces of one segment as an uploader knows them: those that it has listed, and those that it
/// has put since.
///
/// This may be outdated and still right: a piece is removed only when another object covers it, or
/// when it has expired.
#[derive(Clone, Debug)]
pub struct Beginning {
    segment: Segment,
    /// Those that reach farthest first.
    pieces: Vec<Piece>,
}

impl Beginning {
    /// From a listing of [`Archive::pieces`].
    pub fn of(segment: Segment, mut pieces: Vec<Piece>) -> Beginning {
        let name = segment.name();
        pieces.retain(|piece| piece.object.segment_name == name);
        Beginning { segment, pieces }
    }

    /// Whose pieces they are.
    pub fn segment(&self) -> Segment {
        self.segment
    }
}

fn parse_lsn(digits: &str) -> Option<Lsn> {
    u64::from_str_radix(digits, 16).ok().map(Lsn)
}

impl Piece {
    /// Whether [`Archive::terms`] names the writers of all of it. That is not sure for what the
    /// first release archived, which did not note them.
    pub fn has_known_writer(&self) -> bool {
        self.object.checksum.is_some()
    }

    pub(crate) fn compressed(key: &str) -> Option<Piece> {
        let (from, to) = name_parts(key).get(1)?.split_once('-')?;
        Some(Piece {
            start_lsn: parse_lsn(from)?,
            end_lsn: parse_lsn(to)?,
            object: Object::compressed(key)?,
        })
    }

    pub(crate) fn plain(key: &str) -> Option<Piece> {
        let (name, to, checksum) = match name_parts(key)[..] {
            [name, to] => (name, to, None),
            [name, to, checksum] => (name, to, Some(u32::from_str_radix(checksum, 16).ok()?)),
            _ => return None,
        };
        let object =
            Object { key: key.into(), segment_name: name.into(), checksum, compressed_bytes: None };
        Some(Piece { start_lsn: Lsn::INVALID, end_lsn: parse_lsn(to)?, object })
    }

    /// Its start and end as offsets in the segment; the end is exclusive.
    fn offsets(&self, segment: Segment) -> (usize, usize) {
        (segment.bytes_before(self.start_lsn), segment.bytes_before(self.end_lsn))
    }

    fn holds(&self, segment: Segment, offset: usize) -> bool {
        let (from, to) = self.offsets(segment);
        (from..to).contains(&offset)
    }
}

impl Archive {
    /// All pieces of a timeline, those that reach farthest first.
    pub async fn pieces(&self, id: TimelineId) -> Result<Vec<Piece>, ArchiveError> {
        let compressed = format!("{}pieces/", self.folder(id));
        let plain = format!("{}partial/", self.folder(id));
        let (compressed, plain) = try_join(
            self.bucket.list(&compressed, usize::MAX),
            self.bucket.list(&plain, usize::MAX),
        )
        .await?;

        let mut pieces: Vec<Piece> =
            compressed.iter().filter_map(|key| Piece::compressed(key)).collect();
        pieces.extend(plain.iter().filter_map(|key| Piece::plain(key)));
        pieces.sort_by_key(|piece| Reverse(piece.end_lsn));
        Ok(pieces)
    }

    /// The pieces of one segment, those that reach farthest first.
    pub async fn pieces_of(&self, segment: Segment) -> Result<Vec<Piece>, ArchiveError> {
        Ok(Beginning::of(segment, self.pieces(segment.timeline_id).await?).pieces)
    }

    /// Archives what is missing of `wal`, the committed beginning of a segment. Repeating it
    /// changes nothing.
    pub async fn extend_beginning(&self, segment: Segment, wal: Bytes) -> Result<(), ArchiveError> {
        self.extend(Beginning::of(segment, self.pieces(segment.timeline_id).await?), wal)
            .await
            .map(drop)
    }

    /// As [`Archive::extend_beginning`], without a listing. Returns what is known afterwards, for
    /// the next call.
    pub async fn extend(&self, known: Beginning, wal: Bytes) -> Result<Beginning, ArchiveError> {
        let Beginning { segment, pieces } = known;

        // Find the fewest pieces that cover the segment without a gap: where each starts, and where
        // the last one ends.
        let mut starts = Vec::new();
        let mut from = 0;
        let mut checksum = None;
        while let Some(piece) = pieces.iter().find(|piece| piece.holds(segment, from)) {
            starts.push(piece.offsets(segment).0);
            (from, checksum) = (piece.offsets(segment).1, piece.object.checksum);
        }
        if from >= wal.len() {
            return Ok(Beginning { segment, pieces });
        }

        if checksum != Some(crc32c::crc32c(&wal[..from])) {
            // After the loss of a quorum, WAL may begin again in the middle of a segment.
            from = 0;
        } else if starts.len() >= PIECES_BEFORE_MERGE {
            while let Some(start) =
                starts.pop().filter(|start| from.saturating_sub(*start) <= 2 * (wal.len() - from))
            {
                from = start;
            }
        }

        self.put_piece(segment, wal, from, pieces).await
    }

    /// Archives all of `wal`, the committed beginning of a segment, because pieces of it are
    /// damaged.
    pub async fn repair_beginning(&self, segment: Segment, wal: Bytes) -> Result<(), ArchiveError> {
        self.put_piece(segment, wal, 0, self.pieces_of(segment).await?).await.map(drop)
    }

    /// Puts `wal` from the offset `from` on, then removes those of the `older` pieces that it
    /// covers. They were known before, so two members cannot remove each other's.
    async fn put_piece(
        &self,
        segment: Segment,
        wal: Bytes,
        from: usize,
        older: Vec<Piece>,
    ) -> Result<Beginning, ArchiveError> {
        let lsn = |offset: usize| segment.start().0 + offset as u64;
        let stem = format!(
            "{}pieces/{}.{:016X}-{:016X}",
            self.folder(segment.timeline_id),
            segment.name(),
            lsn(from),
            lsn(wal.len())
        );
        let object =
            Object::put(&*self.bucket, &stem, crc32c::crc32c(&wal), wal.slice(from..)).await?;

        // Read the new piece back before removing those that it replaces.
        let is_covered = |piece: &Piece| {
            from <= piece.offsets(segment).0 && piece.offsets(segment).1 <= wal.len()
        };
        let (covered, mut pieces): (Vec<Piece>, Vec<Piece>) =
            older.into_iter().partition(is_covered);
        if !covered.is_empty() {
            object.get(&*self.bucket, &wal[..from], wal.len() - from).await?;
        }
        self.remove_pieces(covered).await?;

        pieces.push(Piece { start_lsn: Lsn(lsn(from)), end_lsn: Lsn(lsn(wal.len())), object });
        pieces.sort_by_key(|piece| Reverse(piece.end_lsn));
        Ok(Beginning { segment, pieces })
    }

    /// All that pieces hold of a segment, after their checksums have been compared.
    pub(crate) async fn get_beginning(&self, segment: Segment) -> Result<Bytes, ArchiveError> {
        let mut pieces = self.pieces_of(segment).await?;
        let (_, len) = pieces.first().ok_or_else(|| segment.not_found())?.offsets(segment);

        let mut wal = Vec::with_capacity(len);
        let mut failure = None;
        while wal.len() < len {
            let Some(index) = pieces.iter().position(|piece| piece.holds(segment, wal.len()))
            else {
                return Err(failure.unwrap_or_else(|| {
                    segment.damaged(format!(
                        "the piece after its first {} bytes is missing",
                        wal.len()
                    ))
                }));
            };

            let piece = pieces.remove(index);
            let (from, to) = piece.offsets(segment);
            match piece.object.get(&*self.bucket, &wal[..from], to - from).await {
                Ok(more) => {
                    wal.truncate(from);
                    wal.extend_from_slice(&more);
                }
                Err(error) if error.needs_another_copy() => failure = Some(error),
                Err(error) => return Err(error),
            }
        }

        Ok(wal.into())
    }

    /// Removes pieces. Call this only when their whole segment has been read back, or has expired:
    /// the pieces may be the only copy of their WAL.
    pub async fn remove_pieces(&self, pieces: Vec<Piece>) -> Result<(), ArchiveError> {
        let keys: Vec<String> = pieces.into_iter().map(|piece| piece.object.key).collect();
        Ok(self.bucket.delete_all(&keys).await?)
    }
}
