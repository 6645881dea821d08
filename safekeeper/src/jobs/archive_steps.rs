//! One round of work on one timeline's archive: upload what is due, then delete from this disk what
//! the archive gives back intact.
//!
//! WAL that has expired counts as archived: it is neither uploaded nor waited for. Every step can
//! be repeated after a crash or an error.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use archive::{Archive, ArchiveError, Beginning, Segment};
use bytes::Bytes;
use pgformat::wal::PAGE_SIZE;
use types::{Lsn, Term};

use crate::jobs::archive_race::Race;
use crate::timeline::Timeline;

/// WAL that an idle timeline keeps on this disk, so that its last records are found without the
/// object store. A segment with less than twice this much WAL is kept whole.
const RESTING_BYTES: u64 = 64 << 10;
/// How long a member that uploads pieces relies on its own record of them, without listing the
/// archive. The next listing reveals pieces that were lost, and those that other members have
/// added.
const LISTING_LIFETIME: Duration = Duration::from_secs(300);

/// How far a timeline is archived, as far as this member has seen.
pub struct Progress {
    /// All WAL before this position, a segment's start, is in the archive or has expired.
    archived_lsn: Lsn,
    /// Start of the oldest segment on this disk.
    first_local_lsn: Lsn,
    /// Up to here no piece has to be uploaded.
    pieces_lsn: Lsn,
    /// The newest term that is noted in the archive; `None` until the archive has been asked.
    noted_term: Option<Term>,
    /// The pieces after this member's last upload, and when the archive was listed for them.
    uploaded: Option<(Beginning, Instant)>,
    race: Race,
}

impl Progress {
    /// The progress that can be assumed before the archive has been read.
    pub fn new(timeline: &Timeline, first_local_lsn: Lsn) -> Progress {
        let pieces_lsn = timeline.archived().resting_lsn.max(timeline.identity.start_lsn);
        Progress {
            archived_lsn: first_local_lsn,
            first_local_lsn,
            pieces_lsn,
            noted_term: None,
            uploaded: None,
            race: Race::default(),
        }
    }

    /// Whether all is archived up to `commit_lsn`, and no whole segment is left on this disk.
    pub fn is_done(&self, commit_lsn: Lsn) -> bool {
        self.archived_lsn == self.first_local_lsn
            && commit_lsn <= self.pieces_lsn.max(self.archived_lsn)
    }
}

/// The work that is due in one round.
#[derive(Clone, Copy)]
pub struct Due {
    /// How far WAL is committed.
    pub commit_lsn: Lsn,
    /// How many members have their turns before this one.
    pub members_before: u32,
    /// This member uploads whole segments up to here: the members before it have had their turns.
    pub upload_to: Lsn,
    /// This member uploads a piece if the archive ends before this position.
    pub pieces_to: Lsn,
    /// Bytes of committed WAL that stay on this disk.
    pub keep_bytes: u64,
    /// Whether nothing has been committed for long enough that the timeline should come to rest.
    pub is_idle: bool,
}

/// An error of a local file. As with an object store that does not answer, the next round tries
/// again.
pub fn local_error(error: io::Error) -> ArchiveError {
    error.downcast().unwrap_or_else(|error| {
        ArchiveError::Bucket(bucket::BucketError::Unavailable(format!("local WAL: {error}").into()))
    })
}

/// One round of archiving for one timeline.
pub struct Steps<'a> {
    /// Where WAL goes.
    pub archive: &'a Archive,
    /// Whose WAL it is.
    pub timeline: &'a Arc<Timeline>,
    /// Updated after each step, so that an error loses only the step that failed.
    pub progress: &'a mut Progress,
    /// What is to be done.
    pub due: Due,
}

impl Steps<'_> {
    /// Does all that is due.
    pub async fn run(mut self) -> Result<(), ArchiveError> {
        // The log may have skipped ahead.
        self.progress.first_local_lsn = self.timeline.first_local_lsn().map_err(local_error)?;
        self.note_terms().await?;
        self.archive_segments().await?;
        self.archive_beginning().await?;
        self.trim().await?;

        if self.due.is_idle && self.progress.is_done(self.due.commit_lsn) {
            self.rest().await?;
        }
        Ok(())
    }

    fn segment_at(&self, lsn: Lsn) -> Segment {
        self.timeline.identity.segment_at(self.timeline.id, lsn)
    }

    /// Records in the archive which terms wrote the WAL that is about to be archived. A log that
    /// differs from that WAL must never be built upon (hazard H-N3).
    async fn note_terms(&mut self) -> Result<(), ArchiveError> {
        let history = self.timeline.published().history;
        let mut noted_term = match self.progress.noted_term {
            Some(term) => term,
            // The archive lists terms in ascending order.
            None => self
                .archive
                .terms(self.timeline.id)
                .await?
                .last()
                .map_or(Term(0), |(term, _)| *term),
        };

        for term_start in history.term_starts() {
            if term_start.start_lsn < self.due.commit_lsn && term_start.term > noted_term {
                self.archive
                    .put_term(self.timeline.id, term_start.term, term_start.start_lsn)
                    .await?;
                noted_term = term_start.term;
            }
        }

        self.progress.noted_term = Some(noted_term);
        Ok(())
    }

    /// Archives whole segments, or checks that others have done it, up to the first one that is
    /// another member's turn.
    async fn archive_segments(&mut self) -> Result<(), ArchiveError> {
        let finished_lsn = self.segment_at(self.due.commit_lsn).start();
        while self.progress.archived_lsn < finished_lsn {
            let Some(reached) =
                self.archive_segment(self.segment_at(self.progress.archived_lsn)).await?
            else {
                break;
            };

            self.progress.archived_lsn = reached.min(finished_lsn);
            self.timeline.set_archived(self.progress.archived_lsn);
            // A round with a backlog takes long, and the disk must not fill meanwhile.
            if self.progress.archived_lsn < finished_lsn {
                self.trim().await?;
            }
        }
        Ok(())
    }

    /// Makes sure that a segment is archived or has expired. Returns where to go on; `None` if it
    /// is another member's turn.
    async fn archive_segment(&mut self, segment: Segment) -> Result<Option<Lsn>, ArchiveError> {
        // In this order: a segment that is missing because it has expired is below the mark by now.
        let checksum = self.archive.checksum(segment).await;
        let needed_from =
            self.archive.begin_lsn(self.timeline.id).await?.max(self.progress.first_local_lsn);
        if segment.start() < needed_from {
            return Ok(Some(needed_from));
        }

        match checksum? {
            None if segment.end() > self.due.upload_to => return Ok(None),
            None if !self.progress.race.may_upload(Instant::now()) => return Ok(None),
            None => {
                let began = Instant::now();
                self.archive.put(segment, self.own_wal(segment).await?).await?;
                let copies = self.archive.count_copies(segment).await?;
                self.progress.race.note_own(began, Instant::now(), copies, self.due.members_before);
            }
            Some(checksum) => {
                self.progress.race.note_others(Instant::now());
                if self
                    .second_copy(segment)
                    .await?
                    .is_some_and(|wal| crc32c::crc32c(&wal) != checksum)
                {
                    return Err(ArchiveError::Differs { name: segment.name() });
                }
            }
        }

        let pieces = self.archive.pieces_of(segment).await?;
        if !pieces.is_empty() && self.read_back(segment).await? {
            self.archive.remove_pieces(pieces).await?;
        }
        Ok(Some(segment.end()))
    }

    /// Archives what is new of the newest segment, so that the object store has all that was
    /// committed.
    async fn archive_beginning(&mut self) -> Result<(), ArchiveError> {
        let id = self.timeline.id;
        let commit_lsn = self.due.commit_lsn;
        let segment = self.segment_at(commit_lsn);
        if self.progress.archived_lsn != segment.start()
            || self.due.pieces_to <= self.progress.pieces_lsn.max(segment.start())
        {
            return Ok(());
        }

        // Taken, so that the round after an error lists again.
        let uploaded = self.progress.uploaded.take();
        let (known, listed_at) = match uploaded {
            Some((known, listed_at))
                if known.segment() == segment && listed_at.elapsed() < LISTING_LIFETIME =>
            {
                (known, listed_at)
            }
            _ => {
                let pieces = self.archive.pieces(id).await?;
                if let Some(piece) =
                    pieces.first().filter(|piece| piece.end_lsn >= self.due.pieces_to)
                {
                    self.progress.pieces_lsn = piece.end_lsn.min(commit_lsn);
                    return Ok(());
                }

                // If this member is behind, the segment may be finished, or even have expired.
                if self.archive.checksum(segment).await?.is_some()
                    || segment.start() < self.archive.begin_lsn(id).await?
                {
                    self.progress.pieces_lsn = commit_lsn;
                    return Ok(());
                }
                (Beginning::of(segment, pieces), Instant::now())
            }
        };

        let known = self.archive.extend(known, self.own_wal(segment).await?).await?;
        self.progress.uploaded = Some((known, listed_at));
        self.progress.pieces_lsn = commit_lsn;
        Ok(())
    }

    /// Deletes archived segments from this disk. Each is read back first: this is the last moment
    /// to repair it (hazard H-S16).
    async fn trim(&mut self) -> Result<(), ArchiveError> {
        let limit = self.progress.archived_lsn.min(self.timeline.kept_from(self.due.keep_bytes));
        for number in
            self.segment_at(self.progress.first_local_lsn).number..self.segment_at(limit).number
        {
            let segment = Segment { number, ..self.segment_at(limit) };
            self.read_back(segment).await?;
            self.progress.first_local_lsn =
                self.on_disk(move |timeline| timeline.trim(segment.end())).await?;
        }
        Ok(())
    }

    /// Makes sure that an archived segment has an intact copy; `false` if it has expired, or this
    /// member cannot make one.
    async fn read_back(&self, segment: Segment) -> Result<bool, ArchiveError> {
        let Err(error) = self.archive.get(segment).await else { return Ok(true) };
        if segment.start() < self.archive.begin_lsn(self.timeline.id).await? {
            return Ok(false);
        }

        self.announce_repair(error)?;
        let Some(wal) = self.second_copy(segment).await? else { return Ok(false) };

        self.archive.put(segment, wal).await?;
        self.archive.get(segment).await.map(|_| true)
    }

    /// This member's WAL of a segment that was archived. `None` if the member deleted the segment's
    /// beginning while idle, and the archive's copy of it is damaged. Waiting would not bring that
    /// WAL back, and would fill the disk.
    async fn second_copy(&self, segment: Segment) -> Result<Option<Bytes>, ArchiveError> {
        match self.own_wal(segment).await {
            Err(error @ ArchiveError::Damaged { .. }) => {
                tracing::error!(
                    timeline = %self.timeline.id,
                    "{error}, and this member has no whole copy: take a new base backup"
                );
                Ok(None)
            }
            wal => wal.map(Some),
        }
    }

    /// Drops most of the newest segment from this disk too, and notes that nothing is left to do.
    async fn rest(&self) -> Result<(), ArchiveError> {
        let commit_lsn = self.due.commit_lsn;
        let segment = self.segment_at(commit_lsn);

        let mut local_from_lsn = Lsn::INVALID;
        if commit_lsn.bytes_since(segment.start().max(self.timeline.identity.start_lsn))
            >= 2 * RESTING_BYTES
        {
            match self.read_beginning_back(segment).await {
                Ok(()) | Err(ArchiveError::Expired { .. }) => {}
                Err(error) => return Err(error),
            }
            local_from_lsn = Lsn((commit_lsn.0 - RESTING_BYTES).next_multiple_of(PAGE_SIZE as u64));
        }

        self.on_disk(move |timeline| timeline.rest(commit_lsn, local_from_lsn)).await
    }

    /// Makes sure that the archive gives what is committed of the newest segment.
    async fn read_beginning_back(&self, segment: Segment) -> Result<(), ArchiveError> {
        let wal = self.own_wal(segment).await?;
        let compare = async || match self.archive.read(segment).await? {
            archived if archived.starts_with(&wal) => Ok(()),
            archived if wal.starts_with(&archived) => Err(ArchiveError::Damaged {
                name: segment.name(),
                what: "its end is missing".into(),
            }),
            _ => Err(ArchiveError::Differs { name: segment.name() }),
        };

        let Err(error) = compare().await else { return Ok(()) };
        self.announce_repair(error)?;
        self.archive.repair_beginning(segment, wal.clone()).await?;
        compare().await
    }

    /// Logs that this member's copy will repair the archive, or returns the error if it cannot.
    fn announce_repair(&self, error: ArchiveError) -> Result<(), ArchiveError> {
        if !error.needs_another_copy() {
            return Err(error);
        }
        tracing::warn!(timeline = %self.timeline.id, "{error}: archiving this member's copy");
        Ok(())
    }

    /// What is committed of a segment.
    async fn own_wal(&self, segment: Segment) -> Result<Bytes, ArchiveError> {
        let len = segment.bytes_before(self.due.commit_lsn);
        self.on_disk(move |timeline| timeline.reader().read(segment.start(), len)).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Timeline) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let timeline = self.timeline.clone();
        wire::task::spawn_blocking(move || work(&timeline))
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(local_error)
    }
}
