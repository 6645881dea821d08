//! One timeline on this safekeeper: requests go in, and what others may know of it comes out.
//!
//! The thread that brings a request also writes it to the disk: no queue and no other thread lies
//! between a commit and its fdatasync, which is in [`durable_acceptor`]. Readers never wait for a
//! writer: they see what was published after the last sync.
//!
//! [`local_wal`] decides when the disk has no room for more WAL; [`readers`] keeps WAL on this disk
//! for the clients that stream it.

mod durable_acceptor;
pub mod lease;
mod local_wal;
pub mod readers;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{
    Acceptor, Configuration, Event, History, PeerState, Refusal, Reply, Request, Standing,
    TermStart,
};
use tokio::sync::watch;
use types::{Generation, Lsn, Term, TimelineId};
use wire::safekeeper::{Boundary, TimelineState};

use crate::context::Context;
use crate::storage::control_file::{ControlFile, Identity};
use crate::storage::record_boundary;
use crate::storage::wal_reader::WalReader;
use crate::storage::wal_segments::WalSegments;

use durable_acceptor::DurableAcceptor;
pub use durable_acceptor::wal_len;
use lease::LeaderLease;
use local_wal::LocalWal;
use readers::Readers;

/// What others may know of a timeline. All of it is on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Highest term promised.
    pub term: Term,
    /// Which leader wrote which part of the log.
    pub history: History,
    /// What other members are told.
    pub peer_state: PeerState,
}

impl Published {
    fn of(acceptor: &Acceptor) -> Published {
        let saved = acceptor.saved();
        Published {
            term: saved.term,
            history: saved.history.clone(),
            peer_state: acceptor.peer_state(),
        }
    }
}

/// The timeline accepts no requests any more. Either it was deleted, or a bug left memory and disk
/// in doubt, and only a restart can tell what holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the timeline has been deleted, or needs a restart of the safekeeper")]
pub struct Stopped;

/// How far WAL is in the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Archived {
    /// All WAL before this position, a segment's start, is there or has expired; zero if that is
    /// not known yet.
    pub lsn: Lsn,
    /// See [`ControlFile::resting_lsn`].
    pub resting_lsn: Lsn,
    /// Why archiving does not get further, if something is wrong.
    pub trouble: Option<String>,
}

/// A timeline in use.
pub struct Timeline {
    /// Its id.
    pub id: TimelineId,
    /// What never changes about it.
    pub identity: Identity,
    /// The clients that stream its WAL from here.
    pub readers: Arc<Readers>,
    /// What it has promised its leader.
    pub lease: LeaderLease,
    context: Context,
    local_wal: Arc<LocalWal>,
    archived: parking_lot::Mutex<Archived>,
    /// Locked while a request is written and synced.
    /// The standard lock: a panic in the middle of a step poisons it, which stops the timeline.
    acceptor: Mutex<DurableAcceptor>,
    /// Changes only under the lock of `acceptor`.
    is_stopped: AtomicBool,
    published: watch::Sender<Published>,
    /// The term and the generation in `published`, for those that no commit should wake.
    leadership: watch::Sender<(Term, Generation)>,
    /// Whether something has changed that subscribers wait for, and they have not been woken yet.
    must_wake_subscribers: AtomicBool,
    /// Whether a leader has shown its history and sent nothing since. The leader may be looking for
    /// WAL that has expired everywhere.
    waits_for_leader: AtomicBool,
    /// The state in which no member could tell whether the end of the log is committed. Only the
    /// next leader can.
    undecidable: parking_lot::Mutex<Option<PeerState>>,
    /// The committed end of the log that [`Timeline::last_record_of`] has found last.
    known_end: parking_lot::Mutex<Option<Boundary>>,
    /// When the timeline was last requested.
    used_at: parking_lot::Mutex<Instant>,
}

impl Timeline {
    /// Makes a timeline's directory. After a crash in the middle it can be repeated: without the
    /// control file, which is written last, there is no timeline.
    pub fn create(dir: &Path, control: &ControlFile) -> io::Result<()> {
        std::fs::create_dir_all(dir)?;
        WalSegments::new(dir, &control.identity).create_first()?;
        control.write(dir)
    }

    /// Opens a timeline's directory. An error says what is damaged or lost.
    pub fn open(id: TimelineId, dir: &Path, context: &Context) -> io::Result<Timeline> {
        Timeline::reopen(id, dir, context, Standing::Unknown)
    }

    /// Opens a timeline that this process had open before, with the `standing` that it had then.
    pub fn reopen(
        id: TimelineId,
        dir: &Path,
        context: &Context,
        standing: Standing,
    ) -> io::Result<Timeline> {
        let acceptor = DurableAcceptor::open(id, dir, context, standing.max(context.standing()))?;
        let ControlFile { identity, resting_lsn, .. } = acceptor.control_file();
        let archived = Archived {
            lsn: identity.segment_at(id, *resting_lsn).start(),
            resting_lsn: *resting_lsn,
            trouble: None,
        };
        let published = Published::of(acceptor.acceptor());
        Ok(Timeline {
            id,
            identity: identity.clone(),
            readers: Arc::default(),
            lease: LeaderLease::new(
                published.term,
                acceptor.acceptor().saved().configuration.clone(),
            ),
            context: context.clone(),
            local_wal: acceptor.local_wal().clone(),
            archived: parking_lot::Mutex::new(archived),
            leadership: watch::Sender::new((published.term, published.peer_state.generation)),
            published: watch::Sender::new(published),
            acceptor: Mutex::new(acceptor),
            is_stopped: AtomicBool::new(false),
            must_wake_subscribers: AtomicBool::new(false),
            waits_for_leader: AtomicBool::new(false),
            undecidable: parking_lot::Mutex::new(None),
            known_end: parking_lot::Mutex::new(None),
            used_at: parking_lot::Mutex::new(Instant::now()),
        })
    }

    /// The safekeeper that it belongs to.
    pub const fn context(&self) -> &Context {
        &self.context
    }

    fn lock(&self) -> Result<MutexGuard<'_, DurableAcceptor>, Stopped> {
        // The lock is poisoned after a panic in the middle of a step: memory and disk may disagree.
        let acceptor = self.acceptor.lock().map_err(|_| Stopped)?;
        if self.is_stopped.load(Ordering::Relaxed) { Err(Stopped) } else { Ok(acceptor) }
    }

    /// Refuses all requests from now on, because the files are about to be removed. Waits for a
    /// request that is being written.
    pub fn stop(&self) {
        if let Ok(_acceptor) = self.lock() {
            self.is_stopped.store(true, Ordering::Relaxed);
        }
    }

    /// Carries out requests of one proposer, each with its WAL, or with less if the rest was
    /// [staged](Timeline::stage). Returns the answers when everything is on disk, and blocks until
    /// then. Call [`Timeline::wake_subscribers`] once the answers have left.
    pub fn handle(&self, requests: Vec<(Request, Bytes)>) -> Result<Vec<Reply>, Stopped> {
        let mut acceptor = self.lock()?;
        for (request, wal) in requests {
            self.waits_for_leader
                .store(matches!(request, Request::Elected { .. }), Ordering::Relaxed);
            acceptor.handle(request, &wal);
        }

        let replies = acceptor.sync();
        self.publish(acceptor.acceptor());
        Ok(replies)
    }

    /// Takes the part of an append's WAL that begins at `at`, before the rest has arrived. The
    /// inner error says that there is no room for it. Blocks on the disk.
    pub fn stage(
        &self,
        request: &Request,
        at: Lsn,
        wal: Bytes,
    ) -> Result<Result<(), Refusal>, Stopped> {
        Ok(self.lock()?.stage(request, at, wal))
    }

    /// Lets the state machine see an event that brings no WAL, and returns its answers. Blocks on
    /// the disk.
    pub fn step(&self, event: Event) -> Result<Vec<Reply>, Stopped> {
        let mut acceptor = self.lock()?;
        acceptor.step(event);
        let replies = acceptor.sync();
        self.publish(acceptor.acceptor());
        self.wake_subscribers();
        Ok(replies)
    }

    /// Saves what is known to be committed, closes the WAL file and gives back the space ahead of
    /// the WAL. The timeline stays in use.
    pub fn go_idle(&self) {
        // The files of a stopped timeline are left to the code that stopped it.
        if self.step(Event::Checkpoint).is_ok()
            && let Ok(mut acceptor) = self.lock()
        {
            acceptor.go_idle();
        }
    }

    /// Shows others what is on disk now. Does not wake subscribers. A new term or quorum first
    /// waits for the end of the lease.
    fn publish(&self, acceptor: &Acceptor) {
        let saved = acceptor.saved();
        let peer_state = acceptor.peer_state();
        let leadership = (saved.term, peer_state.generation);
        if *self.leadership.borrow() != leadership {
            self.lease.hand_over(saved.term, saved.configuration.clone());
        }

        self.published.send_if_modified(|published| {
            // No subscriber waits for `flush_lsn`: it grows with every write, and says nothing
            // about the quorum.
            let without_flush_lsn =
                |state: PeerState| PeerState { flush_lsn: Lsn::INVALID, ..state };
            let old = (published.term, without_flush_lsn(published.peer_state));
            if old != (saved.term, without_flush_lsn(peer_state)) {
                self.must_wake_subscribers.store(true, Ordering::Relaxed);
            }

            published.term = saved.term;
            published.peer_state = peer_state;
            // A term has one leader, and a leader one log: the rest of the history cannot differ if
            // its newest term does not.
            if published.history.newest() != saved.history.newest() {
                published.history = saved.history.clone();
            }
            false
        });

        self.leadership.send_if_modified(|old| std::mem::replace(old, leadership) != leadership);
    }

    /// Wakes subscribers if something has changed that they wait for. This is separate from
    /// [`Timeline::handle`] so that it does not delay the answers.
    pub fn wake_subscribers(&self) {
        if self.must_wake_subscribers.swap(false, Ordering::Relaxed) {
            self.published.send_modify(|_| ());
        }
    }

    /// What others may know. The receiver is woken by a new term, leader, generation or commit.
    pub fn subscribe(&self) -> watch::Receiver<Published> {
        self.published.subscribe()
    }

    /// The highest term promised and the quorum's generation, now and whenever one changes.
    pub fn leadership(&self) -> watch::Receiver<(Term, Generation)> {
        self.leadership.subscribe()
    }

    /// What others may know now.
    pub fn published(&self) -> Published {
        self.published.borrow().clone()
    }

    /// How far readers may read.
    pub fn commit_lsn(&self) -> Lsn {
        self.published.borrow().peer_state.commit_lsn
    }

    /// Whether there is WAL here that is not known to be committed.
    pub fn has_uncommitted_wal(&self) -> bool {
        let state = self.published.borrow().peer_state;
        state.commit_lsn < state.flush_lsn
    }

    /// Whether there is WAL that is not known to be committed, and the other members may know more
    /// about it.
    pub fn is_undecided(&self) -> bool {
        let state = self.published.borrow().peer_state;
        state.commit_lsn < state.flush_lsn && *self.undecidable.lock() != Some(state)
    }

    /// Notes that asking the others is of no use for as long as this member stays in `state`.
    pub fn set_undecidable(&self, state: PeerState) {
        *self.undecidable.lock() = Some(state);
    }

    /// Whether a leader has shown its history since the last call, and sent nothing after it.
    pub fn take_waits_for_leader(&self) -> bool {
        self.waits_for_leader.swap(false, Ordering::Relaxed)
    }

    /// Whether nothing is left to archive, or to delete from this disk.
    pub fn is_resting(&self) -> bool {
        self.context.archive.is_none()
            || self.commit_lsn() <= self.lock_archived().resting_lsn.max(self.identity.start_lsn)
    }

    /// Notes that the timeline has been requested, which keeps it awake.
    pub fn touch(&self) {
        *self.used_at.lock() = Instant::now();
    }

    /// Whether no job has work here, and the timeline has not been requested for the time `unused`.
    /// A stopped timeline may never sleep: waking would undo the stop.
    pub fn may_sleep(&self, unused: Duration) -> bool {
        let is_stopped = self.is_stopped.load(Ordering::Relaxed) || self.acceptor.is_poisoned();
        let used_at = *self.used_at.lock();
        !is_stopped && used_at.elapsed() >= unused && self.is_resting() && !self.is_undecided()
    }

    /// What `GET /v1/timelines/{id}` says of it.
    pub fn state(&self) -> TimelineState {
        let published = self.published();
        let state = published.peer_state;
        let archived = self.archived();
        TimelineState {
            timeline_id: self.id,
            node_id: state.member.node_id,
            incarnation: state.member.incarnation,
            generation: state.generation,
            pg_timeline_id: self.identity.pg_timeline_id,
            term: published.term,
            last_log_term: state.last_log_term,
            history_term: state.history_term,
            start_lsn: self.identity.start_lsn,
            flush_lsn: state.flush_lsn,
            commit_lsn: state.commit_lsn,
            archived_lsn: archived.lsn,
            archive_trouble: archived.trouble,
            refusing: self.refusal().map(|refusal| refusal.to_string()),
            standing: state.standing,
            last_record_lsn: None,
        }
    }

    /// Where the last record of the log begins that `state` describes; `None` if that cannot be
    /// read, or if a leader may have replaced it since. Blocks on the disk.
    pub fn last_record_of(&self, state: &PeerState) -> Option<Lsn> {
        let found = record_boundary::find(&self.reader(), &self.identity, state.flush_lsn).ok()?;
        if state.flush_lsn <= state.commit_lsn {
            *self.known_end.lock() = Some(found);
        } else if self.lock().ok()?.acceptor().peer_state().history_term != state.history_term {
            // As in `read_for_leader`. Only a leader that shows its history cuts a log.
            return None;
        }
        (found.lsn == state.flush_lsn).then_some(found.prev_record_lsn)
    }

    /// The same without the disk, if it was found before.
    pub fn known_last_record_of(&self, state: &PeerState) -> Option<Lsn> {
        self.known_end
            .lock()
            .filter(|end| end.lsn == state.flush_lsn)
            .map(|end| end.prev_record_lsn)
    }

    /// The quorum that this member belongs to.
    pub fn configuration(&self) -> Result<Configuration, Stopped> {
        Ok(self.lock()?.acceptor().saved().configuration.clone())
    }

    /// Why new WAL would be refused now.
    pub fn refusal(&self) -> Option<Refusal> {
        let log_end = self.published.borrow().peer_state.flush_lsn;
        self.local_wal.may_grow(log_end).err()
    }

    /// Reads WAL, also what has left this disk. The caller stops at a position that it took from
    /// [`Timeline::published`].
    pub fn reader(&self) -> WalReader {
        WalReader::new(self.id, self.local_wal.segments().clone(), self.context.archive.clone())
    }

    /// Reads WAL for the leader of `term`, whose log is the same as this one up to there; `None` if
    /// a higher term has been promised, so that this log may have changed.
    ///
    /// The term is looked up *after* reading, under the lock that a truncation holds: if it has not
    /// changed by then, no truncation had started before.
    pub fn read_for_leader(&self, term: Term, from: Lsn, len: usize) -> io::Result<Option<Bytes>> {
        let wal = self.reader().read(from, len)?;
        let promised = self.lock().map_err(io::Error::other)?.acceptor().term();
        Ok((promised == term).then_some(wal))
    }

    /// How far WAL is in the archive, as far as this member knows.
    pub fn archived(&self) -> Archived {
        self.lock_archived().clone()
    }

    /// Notes that all WAL before `lsn`, a segment's start, is in the archive.
    pub fn set_archived(&self, lsn: Lsn) {
        self.lock_archived().lsn = lsn;
    }

    /// Notes why archiving does not go on, or that it does.
    pub fn set_archive_trouble(&self, trouble: Option<String>) {
        self.lock_archived().trouble = trouble;
    }

    fn lock_archived(&self) -> parking_lot::MutexGuard<'_, Archived> {
        self.archived.lock()
    }

    /// Start of the oldest segment that is on this disk.
    pub fn first_local_lsn(&self) -> io::Result<Lsn> {
        self.local_wal.first_lsn(self.commit_lsn())
    }

    /// See [`ControlFile::local_from_lsn`].
    pub fn local_from_lsn(&self) -> Lsn {
        self.local_wal.segments().local_from_lsn()
    }

    /// From where on WAL is worth keeping here: the last `keep_bytes` of committed WAL, and what
    /// connected readers still need. If `keep_bytes` is zero, readers do not count: they can get it
    /// from the archive.
    pub fn kept_from(&self, keep_bytes: u64) -> Lsn {
        let needed_from = match self.readers.slowest() {
            Some(slowest) if keep_bytes > 0 => slowest,
            _ => Lsn::MAX,
        };
        Lsn(self.commit_lsn().0.saturating_sub(keep_bytes)).min(needed_from)
    }

    /// See [`DurableAcceptor::rest`]. Blocks on the disk.
    pub fn rest(&self, resting_lsn: Lsn, local_from_lsn: Lsn) -> io::Result<()> {
        self.step(Event::Checkpoint).map_err(io::Error::other)?;
        self.lock().map_err(io::Error::other)?.rest(resting_lsn, local_from_lsn)?;
        self.lock_archived().resting_lsn = resting_lsn;
        Ok(())
    }

    /// See [`DurableAcceptor::skip_ahead`]. Blocks on the disk.
    pub fn skip_ahead(
        &self,
        term_start: TermStart,
        copied: &WalSegments,
        wal: Range<Lsn>,
    ) -> Result<bool, Stopped> {
        let mut acceptor = self.lock()?;
        let is_done = acceptor.skip_ahead(term_start, copied, wal);
        self.publish(acceptor.acceptor());
        self.wake_subscribers();
        Ok(is_done)
    }

    /// Deletes local segments that end at or before `limit`. Returns the start of the oldest one
    /// that is left.
    pub fn trim(&self, limit: Lsn) -> io::Result<Lsn> {
        let first_lsn = self.first_local_lsn()?;
        let has_whole_segment = first_lsn.0 + u64::from(self.identity.wal_segment_size) <= limit.0;
        // A start searches for the end of the log from the control file's `commit_lsn` on. So that
        // position is saved first, and limits what is deleted.
        if !has_whole_segment || self.step(Event::Checkpoint).is_err() {
            return Ok(first_lsn);
        }

        let saved_commit_lsn =
            self.lock().map(|acceptor| acceptor.control_file().commit_lsn).unwrap_or_default();
        self.local_wal.remove_before(limit.min(saved_commit_lsn))?;
        self.first_local_lsn()
    }
}

#[cfg(test)]
mod tests;
