//! Rebuilds a timeline after a majority of its quorum was lost, from what is left: the archive,
//! older copies of this disk, and what the pageserver has applied.
//!
//! Only an operator may ask for that (`varve safekeeper recover`), because the timeline goes on
//! without the commits of which no copy is left. One member rebuilds the timeline, and the others
//! copy it.
//!
//! The newest log wins, by the rule of elections. If the pageserver has applied more than any log
//! holds, WAL begins again where the pageserver is: its pages are complete, and only the WAL in
//! between is gone.
//!
//! # Crash story
//! As for a new timeline, the control file is written last, and then the mark that this disk
//! belongs to the quorum. After a crash without the control file, the next start removes the files,
//! and everything that they were made from is still there. With it, the timeline is whole, and the
//! next start finishes the rest: see `storage::data_dir`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use archive::ArchiveError;
use axum::http::StatusCode;
use bytes::Bytes;
use consensus::{Event, HISTORY_LEN_MAX, History, HistoryError, Log, NewerIn, TermStart};
use types::{Lsn, Term, TimelineId};
use wire::durable_file;
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;
use wire::safekeeper::LostTimeline;

use crate::storage::control_file::{CONTROL_FILE, ControlFile, Identity};
use crate::storage::record_boundary;
use crate::storage::wal_archive::{WalArchive, expired_before};
use crate::storage::wal_reader::WalReader;
use crate::storage::wal_segments::WalSegments;
use crate::timeline::{Published, Timeline};
use crate::timelines::{Timelines, on_disk, step_on_disk};

/// A log that is left somewhere.
struct SurvivingLog {
    log: Log,
    source: Source,
}

/// Where the last segment of a log is found. Those before it are in the archive.
enum Source {
    /// In the directory of an earlier member on this disk, perhaps with segments before it. See
    /// [`ControlFile::local_from_lsn`].
    Disk { dir: PathBuf, local_from_lsn: Lsn },
    /// In the archive: all of the segment with this number, or its beginning.
    Archive { number: u64, wal: Bytes },
}

/// What the archive has of a timeline.
#[derive(Default)]
struct FromArchive {
    /// Each term, and where its leader started to write. Members note this before they archive the
    /// WAL itself, so the list may reach further than the archived log.
    terms: Vec<(Term, Lsn)>,
    /// The archived log, if any of it is there yet.
    log: Option<SurvivingLog>,
}

/// Last term and end of the newest log that this disk has: of the timeline in use, or else of one
/// that an earlier member on this disk left. Blocks on the disk.
pub fn newest_log_here(timelines: &Timelines, id: TimelineId) -> Option<(Term, Lsn)> {
    if let Ok(timeline) = timelines.get(id) {
        let state = timeline.published().peer_state;
        return Some((state.last_log_term, state.flush_lsn));
    }
    newest_earlier_copy(timelines, id).as_ref().map(|found| found.log.position())
}

fn newest_earlier_copy(timelines: &Timelines, id: TimelineId) -> Option<SurvivingLog> {
    let read = |dir: PathBuf| {
        let control = ControlFile::read(&dir).ok()?;
        let end = WalSegments::new(&dir, &control.identity).recover(control.commit_lsn).ok()?;
        Some(SurvivingLog {
            log: Log { history: control.history, end },
            source: Source::Disk { dir, local_from_lsn: control.local_from_lsn },
        })
    };
    timelines
        .earlier_copies(id)
        .into_iter()
        .filter_map(read)
        .max_by_key(|found| found.log.position())
}

/// The archived log. If the archive notes no terms, the leader of `applied_term` is taken for the
/// writer, because the pageserver has followed that leader.
async fn find_in_archive(
    timelines: &Timelines,
    id: TimelineId,
    identity: &Identity,
    applied_term: Term,
) -> Result<FromArchive, ArchiveError> {
    let Some(archive) = &timelines.context.archive else { return Ok(FromArchive::default()) };
    let archive = archive.open().await?;
    let (terms, mut segments) = futures::future::try_join(
        archive.terms(id),
        archive.segments(id, identity.wal_segment_size),
    )
    .await?;
    let Some(last) = segments.pop() else { return Ok(FromArchive { terms, log: None }) };

    let wal = archive.read(last).await?;
    let end = Lsn(last.start().0 + wal.len() as u64);
    let first_writer = [(applied_term, identity.start_lsn)];
    let history = history_from_terms(
        identity.start_lsn,
        if terms.is_empty() { &first_writer[..] } else { &terms[..] },
        end,
    );

    let log = history.map(|history| SurvivingLog {
        log: Log { history, end },
        source: Source::Archive { number: last.number, wal },
    });
    Ok(FromArchive { terms, log })
}

/// The history of a log that ends at `end`, from the terms that the archive notes. Terms whose WAL
/// was lost and then written again do not fit the terms after them, and are left out.
fn history_from_terms(start_lsn: Lsn, terms: &[(Term, Lsn)], end: Lsn) -> Option<History> {
    let mut newest_first: Vec<TermStart> = Vec::new();
    for (term, start) in terms.iter().rev().filter(|(term, start)| *term > Term(0) && *start < end)
    {
        let fits = newest_first.last().is_none_or(|newer| *start <= newer.start_lsn);
        if fits && newest_first.len() + 1 < HISTORY_LEN_MAX {
            newest_first.push(TermStart { term: *term, start_lsn: *start });
        }
    }

    newest_first.push(TermStart { term: Term(0), start_lsn });
    newest_first.reverse();
    History::from_term_starts(newest_first).ok()
}

/// The history of a log that begins again where the pageserver is.
///
/// The known earlier history stays, because the archive and other members are compared with it. So
/// no term may get another start than it had. `terms`, as the archive has them, may include terms
/// that came after everything that is left of `log`.
fn resumed_history(
    log: &History,
    terms: &[(Term, Lsn)],
    applied: Applied,
) -> Result<History, HistoryError> {
    let terms: Vec<(Term, Lsn)> =
        terms.iter().copied().filter(|(term, _)| *term <= applied.term).collect();
    let noted = history_from_terms(log.term_starts()[0].start_lsn, &terms, applied.lsn);
    let noted = noted.filter(|noted| noted.newest().term == applied.term);
    let log = noted.as_ref().unwrap_or(log);

    let is_before = |term_start: &&TermStart| {
        term_start.term <= applied.term && term_start.start_lsn <= applied.prev_record_lsn
    };
    let mut term_starts: Vec<TermStart> =
        log.term_starts().iter().filter(is_before).copied().collect();
    if term_starts.last().is_none_or(|last| last.term < applied.term) {
        term_starts.push(TermStart { term: applied.term, start_lsn: applied.prev_record_lsn });
    }
    History::from_term_starts(term_starts)
}

/// Rebuilds the timeline, and returns it in use. Repeating it changes nothing. Refuses if this disk
/// has kept the timeline, but damaged, or with less than the pageserver or the archive has. Another
/// member can then rebuild it, or this one if it is told to replace its copy.
pub async fn recover(
    timelines: &Arc<Timelines>,
    id: TimelineId,
    lost: LostTimeline,
) -> Result<Arc<Timeline>, ApiError> {
    let _copying = timelines.lock_for_copy(id).await;
    match timelines.get(id) {
        Ok(survivor) => {
            // An earlier request has made it. This one may be late, and find a leader writing.
            if survivor.published().peer_state.generation >= lost.timeline.configuration.generation
            {
                return Ok(survivor);
            }
            match keep_survivor(timelines, survivor, lost.applied).await {
                // After a crash behind this step, the disk counts as one without the timeline.
                Err(error) if lost.replaces_lagging_copy && error.code == ErrorCode::WalBehind => {
                    let timelines = timelines.clone();
                    on_disk(move || timelines.retire(id)).await?;
                }
                kept => return kept,
            }
        }
        Err(error) if error.code == ErrorCode::TimelineQuarantined => {
            return Err(ApiError { status: StatusCode::CONFLICT, ..error });
        }
        Err(error) if error.status != StatusCode::NOT_FOUND => return Err(error),
        Err(_) => {}
    }

    let control = ControlFile::for_new_timeline(lost.timeline)
        .map_err(|message| ApiError::bad_request(ErrorCode::InvalidTimeline, message))?;
    if !control.configuration.contains(timelines.member()) {
        return Err(ApiError::conflict(
            ErrorCode::NotAMember,
            format!("safekeeper {} is not to be a member", timelines.member().node_id),
        ));
    }

    let failed = move |error: &dyn std::fmt::Display| {
        ApiError::internal(format!("cannot recover timeline {id}: {error}"))
    };
    let from_archive = find_in_archive(timelines, id, &control.identity, lost.applied.term).await;
    let from_archive = from_archive.map_err(|error| {
        if error.needs_another_copy() {
            failed(&error)
        } else {
            ApiError { status: StatusCode::SERVICE_UNAVAILABLE, ..failed(&error) }
        }
    })?;

    let timelines = timelines.clone();
    on_disk(move || {
        rebuild(&timelines, id, control, lost.applied, from_archive).map_err(|error| failed(&error))
    })
    .await
}

/// Goes on with a timeline that this disk has kept, if nothing newer is left elsewhere.
async fn keep_survivor(
    timelines: &Timelines,
    survivor: Arc<Timeline>,
    applied: Applied,
) -> Result<Arc<Timeline>, ApiError> {
    let id = survivor.id;
    let archived = match find_in_archive(timelines, id, &survivor.identity, applied.term).await {
        Ok(found) => found.log.map(|archived| archived.log),
        // No member could rebuild a log from it.
        Err(error) if error.needs_another_copy() => {
            tracing::warn!(timeline = %id, "the end of the archive cannot be used: {error}");
            None
        }
        Err(error) => {
            let message = format!("cannot compare timeline {id} with the archive: {error}");
            return Err(ApiError::unavailable(ErrorCode::ObjectStore, message));
        }
    };
    let Published { history, peer_state, .. } = survivor.published();
    let own = Log { history, end: peer_state.flush_lsn };
    own.check_newest(applied.into(), archived.as_ref()).map_err(|newer| {
        let other = match newer {
            NewerIn::Pages => "the page store has applied",
            NewerIn::Archive => "the archive",
        };
        let node_id = timelines.member().node_id;
        let message = format!("safekeeper {node_id} has less of timeline {id} than {other}");
        ApiError::conflict(ErrorCode::WalBehind, message)
    })?;

    // The others copy only what is committed, and can win an election without this member. So all
    // of this log counts as committed from now on.
    step_on_disk(&survivor, Event::WholeLogCommitted).await?;
    Ok(survivor)
}

/// Makes the timeline's files from the newest log that is left, and takes it into use. Blocks on
/// the disk and on the object store.
fn rebuild(
    timelines: &Timelines,
    id: TimelineId,
    control: ControlFile,
    applied: Applied,
    from_archive: FromArchive,
) -> io::Result<Arc<Timeline>> {
    let dir = timelines.timeline_dir(id);
    timelines.remove_unused_files(id)?;
    std::fs::create_dir_all(&dir)?;

    let newest = newest_earlier_copy(timelines, id)
        .into_iter()
        .chain(from_archive.log)
        .max_by_key(|found| found.log.position());
    let unused = UnusedWal {
        id,
        identity: &control.identity,
        segments: WalSegments::new(&dir, &control.identity),
        reader: timelines.reader_before_use(id, &control.identity),
    };

    let mut local_from = Lsn::INVALID;
    let Restored { mut history, mut end, torn_segment } = match newest {
        None => {
            unused.segments.create_first()?;
            Restored {
                history: control.history.clone(),
                end: control.identity.start_lsn,
                torn_segment: None,
            }
        }
        Some(SurvivingLog {
            log: Log { history, end },
            source: Source::Disk { dir: earlier, local_from_lsn },
        }) => {
            local_from = local_from_lsn;
            copy_files(&earlier, &dir)?;
            Restored { history, end, torn_segment: None }
        }
        Some(SurvivingLog {
            log: Log { history, end },
            source: Source::Archive { number, wal },
        }) => {
            let (end, torn_segment) = unused.restore_last_segment(number, &wal, end)?;
            Restored { history, end, torn_segment }
        }
    };

    if !history.contains_committed(end, applied.into()) {
        tracing::warn!(
            timeline = %id,
            "WAL between {end} and {} is lost; the pages at its end are there",
            applied.lsn
        );
        unused.segments.remove_all()?;
        WalSegments::new(&dir, &Identity { start_lsn: applied.lsn, ..control.identity.clone() })
            .create_first()?;
        history =
            resumed_history(&history, &from_archive.terms, applied).map_err(io::Error::other)?;
        (end, local_from) = (applied.lsn, Lsn::INVALID);
    }

    if let (Some(last), Some(archive)) = (torn_segment, &timelines.context.archive) {
        unused.cut_archive(archive, last, end)?;
    }

    let term = control.term.max(history.newest().term);
    durable_file::sync_dir(&dir)?;
    let mut control = ControlFile { term, history, commit_lsn: end, flush_lsn_min: end, ..control };
    control.give_up_before(local_from);
    control.write(&dir)?;

    let timeline = timelines.adopt(id)?;
    tracing::warn!(timeline = %id, %end, "recovered from what was left");
    Ok(timeline)
}

/// A log whose end is in the timeline's directory again.
struct Restored {
    /// Which leader wrote which part of it.
    history: History,
    end: Lsn,
    /// Number of the last archived segment, if the record at its end is cut off. What is archived
    /// after `end` will be written again.
    torn_segment: Option<u64>,
}

/// WAL of the timeline that is being made, before it is in use.
struct UnusedWal<'a> {
    id: TimelineId,
    identity: &'a Identity,
    segments: WalSegments,
    /// Reads `segments`, and those before them in the archive.
    reader: WalReader,
}

impl UnusedWal<'_> {
    /// Writes the last archived segment, or its beginning up to `archived_end`, to the disk.
    /// Returns the end of its last whole record, and the segment's number if another record follows
    /// that is cut off: that one is lost as a whole.
    fn restore_last_segment(
        &self,
        number: u64,
        wal: &[u8],
        archived_end: Lsn,
    ) -> io::Result<(Lsn, Option<u64>)> {
        self.segments.write_copy(self.identity.segment_start(number), wal)?;
        let end = match record_boundary::find(&self.reader, self.identity, archived_end) {
            // No record is whole in what has not expired. The pageserver, which let the rest
            // expire, is further.
            Err(error) if expired_before(&error).is_some() => {
                return Ok((self.identity.start_lsn, Some(number)));
            }
            found => found?.lsn,
        };
        if end == archived_end {
            return Ok((end, None));
        }

        // The end of a log must be on the disk. If the record that is cut off covers all of this
        // segment, the end is in an earlier one.
        let end_number = self.identity.segment_number(end);
        if end_number < number {
            let start = self.identity.segment_start(end_number);
            let wal = self.reader.read(start, end.bytes_since(start) as usize)?;
            self.segments.remove_all()?;
            self.segments.write_copy(start, &wal)?;
        }
        Ok((end, Some(number)))
    }

    /// Takes the segments from `end` to `last` out of the archive: they will be archived again,
    /// with other WAL. Those before stay as they are.
    ///
    /// The beginning up to `end` stays as a piece, and the last segment is removed first: after a
    /// crash in the middle, the same log is made from what is left.
    fn cut_archive(&self, archive: &WalArchive, last: u64, end: Lsn) -> io::Result<()> {
        let first = self.identity.segment_number(end);
        if first > last {
            return Ok(());
        }

        let start = self.identity.segment_start(first);
        let wal = self.reader.read(start, end.bytes_since(start) as usize)?;
        let cut = async {
            archive
                .open()
                .await?
                .extend_beginning(self.identity.segment_at(self.id, start), wal)
                .await?;
            for number in (first..=last).rev() {
                archive
                    .open()
                    .await?
                    .forget(self.identity.segment_at(self.id, self.identity.segment_start(number)))
                    .await?;
            }
            Ok::<(), ArchiveError>(())
        };

        let cut = tokio::runtime::Handle::current().block_on(cut);
        archive.clear_cache();
        cut.map_err(|error| io::Error::other(format!("the archive: {error}")))
    }
}

/// Copies everything but the control file, which the caller writes last, with new contents.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_name() != CONTROL_FILE && entry.file_type()?.is_file() {
            let copy = to.join(entry.file_name());
            std::fs::copy(entry.path(), &copy)?;
            std::fs::File::open(copy)?.sync_all()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use consensus::Committed;

    use super::*;

    #[test]
    fn the_archive_tells_who_wrote_it() {
        let terms = |pairs: &[(u64, u64)]| {
            pairs.iter().map(|(term, start)| (Term(*term), Lsn(*start))).collect::<Vec<_>>()
        };
        let term_starts = |found: Option<History>| {
            found.map(|found| {
                found
                    .term_starts()
                    .iter()
                    .map(|term_start| (term_start.term.0, term_start.start_lsn.0))
                    .collect::<Vec<_>>()
            })
        };

        assert_eq!(
            term_starts(history_from_terms(Lsn(8), &terms(&[(1, 8), (3, 50)]), Lsn(90))),
            Some(vec![(0, 8), (1, 8), (3, 50)])
        );
        assert_eq!(
            term_starts(history_from_terms(Lsn(8), &terms(&[(1, 8), (3, 50)]), Lsn(50))),
            Some(vec![(0, 8), (1, 8)]),
            "not archived yet"
        );
        assert_eq!(
            term_starts(history_from_terms(Lsn(8), &terms(&[(1, 8), (3, 50), (7, 40)]), Lsn(90))),
            Some(vec![(0, 8), (1, 8), (7, 40)]),
            "term 3 was lost"
        );
    }

    #[test]
    fn a_log_that_begins_again_keeps_the_true_start_of_its_last_term() {
        let applied = Applied { lsn: Lsn(128), prev_record_lsn: Lsn(96), term: Term(3) };
        let terms = [(Term(2), Lsn(8)), (Term(3), Lsn(64)), (Term(4), Lsn(128))];
        let resumed = resumed_history(&History::new(Lsn(8)), &terms, applied).unwrap();

        let survivor =
            History::new(Lsn(8)).succeeded_by(Term(2), Lsn(8)).succeeded_by(Term(3), Lsn(64));
        assert_eq!(resumed, survivor);
        assert_eq!(
            survivor.common_end(Lsn(80), &resumed.succeeded_by(Term(5), Lsn(128))),
            Some(Lsn(80))
        );
    }

    #[test]
    fn a_log_that_begins_again_still_holds_what_is_archived() {
        let log = History::new(Lsn(8)).succeeded_by(Term(2), Lsn(8)).succeeded_by(Term(5), Lsn(64));
        let applied = |term| Applied { lsn: Lsn(128), prev_record_lsn: Lsn(96), term: Term(term) };
        let archived = Committed { lsn: Lsn(80), term: Term(5) };

        assert_eq!(resumed_history(&log, &[], applied(5)).unwrap(), log);

        let later = resumed_history(&log, &[], applied(7)).unwrap();
        assert_eq!(later, log.succeeded_by(Term(7), Lsn(96)));
        assert!(
            later.contains_committed(Lsn(128), archived)
                && later.contains_committed(Lsn(128), Committed { lsn: Lsn(128), term: Term(7) })
        );
    }
}
