//! Where ingest can resume: storage keeps a [`ResumePoint`] at the end of everything that was
//! stored together.
//!
//! After a crash it is all that the receiver needs in order to continue, and to notice safekeepers
//! that have another history.

use bytes::{Buf, Bytes};
use types::{Key, KeyKind, Lsn, Term};

use crate::error::ReadError;
use crate::shared::safekeepers::{TermStart, term_before};
use crate::timeline::Timeline;

/// The key under which storage keeps resume points. Keys of the kind `Meta` with this `spc` are the
/// pageserver's own.
pub const RESUME_POINT: Key =
    Key { kind: KeyKind::Meta, spc: u32::MAX, db: 0, rel: 0, fork: 0, block: 0 };

/// What the WAL after some LSN must continue: the last record before that LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResumePoint {
    /// Start of that record.
    pub prev_record_lsn: Lsn,
    /// The term in which it was written; zero where the timeline begins.
    pub term: Term,
}

impl ResumePoint {
    /// ```text
    /// 0 prev_record_lsn u64 | 8 term u64      (big-endian)
    /// ```
    pub fn encode(self) -> Bytes {
        [self.prev_record_lsn.0.to_be_bytes(), self.term.0.to_be_bytes()].concat().into()
    }

    fn decode(mut bytes: Bytes) -> Option<ResumePoint> {
        (bytes.len() == 16).then(|| ResumePoint {
            prev_record_lsn: Lsn(bytes.get_u64()),
            term: Term(bytes.get_u64()),
        })
    }

    /// The resume point at `lsn`, if storage keeps one there or the timeline is a branch that
    /// begins there.
    pub async fn find(timeline: &Timeline, lsn: Lsn) -> Result<Option<ResumePoint>, ReadError> {
        if timeline.store.origin().is_branch_at(lsn) {
            return Ok(Some(ResumePoint {
                prev_record_lsn: timeline.attributes.prev_record_lsn,
                term: Term(0),
            }));
        }
        match timeline.newest_value(RESUME_POINT, lsn).await? {
            Some((at, value)) if at == lsn => {
                let damaged =
                    || ReadError::unreadable(format!("the position stored at {lsn} is damaged"));
                ResumePoint::decode(value).ok_or_else(damaged).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// As [`ResumePoint::find`], where there must be one: at the timeline's `ingest_lsn`.
    pub async fn load(timeline: &Timeline, lsn: Lsn) -> Result<ResumePoint, ReadError> {
        let found = ResumePoint::find(timeline, lsn).await?;
        found.ok_or_else(|| {
            ReadError::unreadable(format!("storage ends at {lsn}, where no batch of WAL ended"))
        })
    }

    /// Checks that a safekeeper has the history that was ingested up to `ingest_lsn`, where this
    /// resume point is (hazard H-D15).
    ///
    /// Committed WAL never changes its term, so a safekeeper that names another term for the same
    /// bytes has another history. The safekeeper must have committed up to `ingest_lsn`.
    pub fn check_history(self, ingest_lsn: Lsn, history: &[TermStart]) -> Result<(), String> {
        let ours = self.term;
        let theirs = term_before(history, ingest_lsn);
        if theirs == ours {
            return Ok(());
        }
        Err(format!(
            "the WAL before {ingest_lsn} was written in term {ours}, but the safekeepers now have \
             other WAL there, of term {theirs}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(term_starts: &[(u64, u64)]) -> Vec<TermStart> {
        term_starts
            .iter()
            .map(|(term, start)| TermStart { term: Term(*term), start_lsn: Lsn(*start) })
            .collect()
    }

    #[test]
    fn a_resume_point_survives_storage() {
        let resume_point = ResumePoint { prev_record_lsn: Lsn(1), term: Term(3) };
        assert_eq!(ResumePoint::decode(resume_point.encode()), Some(resume_point));
        assert_eq!(ResumePoint::decode(Bytes::from_static(b"short")), None);
    }

    #[test]
    fn a_fork_below_what_was_ingested_is_found() {
        let beginning = ResumePoint { prev_record_lsn: Lsn(90), term: Term(0) };
        assert_eq!(
            beginning.check_history(Lsn(100), &history(&[(1, 100)])),
            Ok(()),
            "a new timeline has no WAL of its own yet"
        );

        let later = ResumePoint { prev_record_lsn: Lsn(290), term: Term(2) };
        assert_eq!(
            later.check_history(Lsn(300), &history(&[(1, 100), (2, 200), (5, 300)])),
            Ok(()),
            "a new leader goes on where the old one ended"
        );
        let reason = later.check_history(Lsn(300), &history(&[(1, 100), (6, 150)])).unwrap_err();
        assert!(reason.contains("term 6"), "{reason}");
    }
}
