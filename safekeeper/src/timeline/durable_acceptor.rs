//! The state machine of `consensus` together with the disk that holds its state. **Here a commit
//! becomes durable on one safekeeper.**
//!
//! The state machine answers a request with writes and replies. [`DurableAcceptor`] carries out the
//! writes at once and keeps the replies back; [`DurableAcceptor::sync`] makes all writes durable
//! with one fdatasync, and only then gives the replies out. So each reply is true when it leaves,
//! and requests that arrived together share one sync. If a write fails, the process ends.
//!
//! # Large records
//! An append ends with a whole record, and Postgres's may have 1020 MiB. Its WAL is written while
//! it arrives ([`DurableAcceptor::stage`]), after the end of the log, where it does not count yet.
//! The append itself then only moves that end.
//!
//! # Crash story
//! A proposer that disconnects may leave staged WAL after the end of the log. That WAL is wiped
//! before anything else is written there, before this member promises anything to another proposer,
//! and by the next start.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use consensus::{
    Acceptor, Change, Effect, Event, Refusal, Reply, Request, Standing, TermStart, WriteId,
};
use types::{Lsn, Term, TimelineId};

use crate::context::{Context, WriteCounters};
use crate::storage::control_file::ControlFile;
use crate::storage::disk;
use crate::storage::wal_appender::WalAppender;
use crate::storage::wal_segments::WalSegments;
use crate::timeline::local_wal::LocalWal;

/// A large record is synced in steps of this size. So the last sync is short, and the proposer can
/// be told in between that this safekeeper is alive.
const STAGED_BYTES_MAX: usize = 8 << 20;

/// WAL after the log's end, of an append that has not arrived whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Staged {
    /// The term of its leader. A term has one leader, and a leader one log, so the connection over
    /// which the WAL came does not matter.
    term: Term,
    /// The end of the log.
    start: Lsn,
    /// The end of what has arrived.
    end: Lsn,
}

/// One timeline's state machine with its control file and WAL.
pub struct DurableAcceptor {
    id: TimelineId,
    dir: PathBuf,
    acceptor: Acceptor,
    control: ControlFile,
    wal: WalAppender,
    /// Says whether there is room for more WAL.
    local_wal: Arc<LocalWal>,
    counters: WriteCounters,
    staged: Option<Staged>,
    /// The newest write of the state machine that has not been synced.
    newest_write: Option<WriteId>,
    /// Replies that are held back until the next sync makes them true.
    replies: Vec<Reply>,
}

/// Bytes of WAL that belong to a request.
pub fn wal_len(request: &Request) -> usize {
    if let Request::Append { from, to, .. } = request { to.bytes_since(*from) as usize } else { 0 }
}

impl DurableAcceptor {
    /// Opens what the disk holds: finds the log's end, and refuses a disk that has less than this
    /// member once acknowledged.
    pub fn open(
        id: TimelineId,
        dir: &Path,
        context: &Context,
        standing: Standing,
    ) -> io::Result<DurableAcceptor> {
        let control = ControlFile::read(dir)?;
        if !control.configuration.contains(context.member) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "this disk is not a member of the timeline's quorum: was the directory copied \
                 from another safekeeper?",
            ));
        }

        let local_wal = Arc::new(LocalWal::new(id, dir, &control.identity, context));
        local_wal.give_up_before(control.local_from_lsn)?;
        let segments = local_wal.segments().clone();

        let log_end = segments.recover(control.commit_lsn)?;
        if log_end < control.flush_lsn_min {
            let message = format!(
                "WAL has been lost: it reached {} once, and now ends at {log_end}",
                control.flush_lsn_min
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }

        Ok(DurableAcceptor {
            id,
            dir: dir.into(),
            acceptor: Acceptor::new(context.member, control.saved_state(log_end), standing),
            wal: WalAppender::new(segments),
            local_wal,
            control,
            counters: context.counters.clone(),
            staged: None,
            newest_write: None,
            replies: Vec::new(),
        })
    }

    /// The state machine. After a sync all of its state is on disk.
    pub fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }

    /// What of the timeline's WAL is on this disk.
    pub fn local_wal(&self) -> &Arc<LocalWal> {
        &self.local_wal
    }

    /// What the control file says.
    pub fn control_file(&self) -> &ControlFile {
        &self.control
    }

    /// Carries out a proposer's request, given with all of its WAL, or with none if that was
    /// [staged](DurableAcceptor::stage).
    pub fn handle(&mut self, request: Request, wal: &Bytes) {
        let is_whole = wal.len() == wal_len(&request);
        if !is_whole && !self.has_staged(&request) {
            // The leader will check again where this log ends, and go on from there.
            return self.replies.push(Reply::Refused(Refusal::NotJoined));
        }

        let mut wal_start = Lsn::INVALID;
        if let Request::Append { from, to, .. } = &request {
            wal_start = *from;
            if is_whole && let Err(refusal) = self.make_room(*to) {
                return self.replies.push(Reply::Refused(refusal));
            }
        }

        self.step_with_wal(Event::Received(request), wal_start, wal);
    }

    /// Takes the part of an append's WAL that begins at `at`, before the rest has arrived. Refuses
    /// it when there is no room; whether the append itself is accepted is answered when it is
    /// complete.
    pub fn stage(&mut self, request: &Request, at: Lsn, wal: Bytes) -> Result<(), Refusal> {
        let Request::Append { term, .. } = request else { return Ok(()) };
        let Some((log_end, _)) = self.wanted_wal(request) else { return Ok(()) };
        self.local_wal.may_grow(log_end)?;
        self.write_staged(*term, log_end, at, wal)
            .unwrap_or_else(|error| disk::exit_after_failed_write("WAL", &error));
        Ok(())
    }

    /// Lets the state machine see an event that brings no WAL.
    pub fn step(&mut self, event: Event) {
        self.step_with_wal(event, Lsn::INVALID, &Bytes::new());
    }

    /// Makes everything written so far durable, and gives the replies that are true now.
    pub fn sync(&mut self) -> Vec<Reply> {
        if let Some(id) = self.newest_write.take() {
            let _timer = self.counters.sync_seconds.start_timer();
            self.wal.sync().unwrap_or_else(|error| disk::exit_after_failed_write("WAL", &error));
            self.acceptor.step(Event::Persisted(id));
        }
        std::mem::take(&mut self.replies)
    }

    /// Closes the WAL file and gives back the space after the log's end, once the timeline has no
    /// writer.
    pub fn go_idle(&mut self) {
        let log_end = self.acceptor.written_lsn();
        let idle = self.wipe_staged(log_end).and_then(|()| self.wal.go_idle(log_end));
        idle.unwrap_or_else(|error| disk::exit_after_failed_write("WAL", &error));
    }

    /// Notes that WAL is archived up to `resting_lsn`, and gives back the space before
    /// `local_from_lsn`. A crash before the control file is written changes nothing; after that,
    /// the next start gives the space back.
    pub fn rest(&mut self, resting_lsn: Lsn, local_from_lsn: Lsn) -> io::Result<()> {
        assert!(
            local_from_lsn <= self.control.commit_lsn,
            "a start reads from {} on, before {local_from_lsn}",
            self.control.commit_lsn
        );

        self.control.resting_lsn = resting_lsn;
        self.control.give_up_before(local_from_lsn);
        self.control
            .write(&self.dir)
            .unwrap_or_else(|error| disk::exit_after_failed_write("the control file", &error));
        self.local_wal.give_up_before(local_from_lsn)
    }

    /// Continues the log with the segments in `copied`, which come after the segment in which this
    /// log ends. They hold the range `wal`, committed by the leader of `term_start`. This has the
    /// effect of that leader's appends, and returns `false` where those would be refused.
    ///
    /// Writing the control file is the commit point. After a crash before it, the next start finds
    /// the old end, and wipes the new segments. After a crash later on, the next start removes the
    /// old segments.
    pub fn skip_ahead(
        &mut self,
        term_start: TermStart,
        copied: &WalSegments,
        wal: Range<Lsn>,
    ) -> bool {
        let is_later = self.acceptor.written_lsn()
            < self.control.identity.segment_at(self.id, wal.start).start();
        if self.control.history.newest() != term_start
            || self.control.term != term_start.term
            || !is_later
        {
            return false;
        }

        self.go_idle();
        self.control.commit_lsn = wal.end;
        self.control.flush_lsn_min = wal.end;
        self.control.give_up_before(wal.start);
        let written = self
            .local_wal
            .segments()
            .take_over(copied)
            .and_then(|()| self.control.write(&self.dir));
        let written = written.and_then(|()| self.local_wal.give_up_before(wal.start));
        written.unwrap_or_else(|error| disk::exit_after_failed_write("copied WAL", &error));

        self.acceptor = Acceptor::new(
            self.acceptor.peer_state().member,
            self.control.saved_state(wal.end),
            self.acceptor.standing(),
        );
        true
    }

    fn step_with_wal(&mut self, event: Event, wal_start: Lsn, wal: &Bytes) {
        for effect in self.acceptor.step(event) {
            match effect {
                // Which write a reply waits for does not matter: `sync` waits for all of them.
                Effect::Reply { reply, .. } => self.replies.push(reply),
                Effect::Write { id, change } => {
                    self.write(change, wal_start, wal)
                        .unwrap_or_else(|error| disk::exit_after_failed_write("a write", &error));
                    self.newest_write = Some(id);
                }
            }
        }
    }

    /// Carries out one change. WAL is durable after the next sync, everything else at once.
    fn write(&mut self, change: Change, wal_start: Lsn, wal: &Bytes) -> io::Result<()> {
        match change {
            Change::Append { from, to }
                if self.staged.is_some_and(|staged| (staged.start, staged.end) == (from, to)) =>
            {
                self.staged = None;
                Ok(())
            }
            Change::Append { from, to } => {
                self.wipe_staged(from)?;
                let range =
                    from.bytes_since(wal_start) as usize..to.bytes_since(wal_start) as usize;
                self.counters.wal_bytes.inc_by(range.len() as u64);
                self.wal.write(from, &wal[range])
            }
            Change::Truncate { to } => {
                tracing::warn!(
                    timeline = %self.id,
                    %to,
                    "cutting off WAL that was never committed"
                );
                self.staged = None;
                self.wal.sync()?;
                if self.control.flush_lsn_min > to {
                    self.control.flush_lsn_min = to;
                    self.control.write(&self.dir)?;
                }
                self.wal.truncate(to)
            }
            Change::Control { configuration, term, history, commit_lsn } => {
                let flush_lsn_min = self.acceptor.written_lsn();
                // Staged WAL may hold whole records. After a crash they would count as a part of
                // the log, which ended before them when this promise was made.
                if (term, configuration.generation)
                    != (self.control.term, self.control.configuration.generation)
                {
                    self.wipe_staged(flush_lsn_min)?;
                }

                // The promise covers all WAL before it, so that WAL must be durable first.
                self.wal.sync()?;
                self.control = ControlFile {
                    configuration,
                    term,
                    history,
                    commit_lsn,
                    flush_lsn_min,
                    ..self.control.clone()
                };
                self.control.write(&self.dir)
            }
        }
    }

    /// Refuses WAL up to `to` if there is no room for it.
    fn make_room(&mut self, to: Lsn) -> Result<(), Refusal> {
        let log_end = self.acceptor.written_lsn();
        let allocated_to = self.wal.allocated_to(log_end);
        if to
            <= allocated_to
                .unwrap_or_else(|error| disk::exit_after_failed_write("a WAL segment", &error))
        {
            return Ok(());
        }
        self.local_wal.admit(log_end, to)
    }

    fn write_staged(
        &mut self,
        term: Term,
        log_end: Lsn,
        at: Lsn,
        mut wal: Bytes,
    ) -> io::Result<()> {
        let staged_end = match self.staged {
            Some(staged) if (staged.term, staged.start) == (term, log_end) => staged.end,
            _ => {
                self.wipe_staged(log_end)?;
                log_end
            }
        };

        // The beginning of this part may have come over an earlier connection. With a gap before
        // it, the append will not count as complete.
        let known = staged_end.bytes_since(at);
        if at <= staged_end && known < wal.len() as u64 {
            wal.advance(known as usize);
            self.counters.wal_bytes.inc_by(wal.len() as u64);
            self.staged =
                Some(Staged { term, start: log_end, end: Lsn(staged_end.0 + wal.len() as u64) });
            self.wal.write(staged_end, &wal)?;
        }

        if self.wal.unsynced_bytes() >= STAGED_BYTES_MAX { self.wal.sync() } else { Ok(()) }
    }

    /// Wipes out what was staged after the log's end.
    fn wipe_staged(&mut self, log_end: Lsn) -> io::Result<()> {
        if self.staged.take().is_some() { self.wal.truncate(log_end) } else { Ok(()) }
    }

    /// Which part of an append's WAL the state machine would want written if the append were
    /// complete now: from the end of the log on.
    fn wanted_wal(&self, request: &Request) -> Option<(Lsn, Lsn)> {
        let effects = self.acceptor.clone().step(Event::Received(request.clone()));
        effects.into_iter().find_map(|effect| match effect {
            Effect::Write { change: Change::Append { from, to }, .. } => Some((from, to)),
            _ => None,
        })
    }

    /// Whether all WAL that is wanted of this append has been staged.
    fn has_staged(&self, request: &Request) -> bool {
        let Request::Append { term, .. } = request else { return true };
        self.wanted_wal(request)
            .is_none_or(|(start, end)| self.staged == Some(Staged { term: *term, start, end }))
    }
}
