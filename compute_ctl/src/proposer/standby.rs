//! The synchronous standby that Postgres sees: takes its WAL, and acknowledges what a majority of
//! the safekeepers has on disk.
//!
//! Before Postgres starts and after it has stopped, compute_ctl itself writes WAL here: the boot
//! record and the epilogue. Each writer waits here until the driver reports its WAL as committed.
//! This file knows nothing of the safekeepers.
//!
//! Connections to Postgres may break at any time. WAL is then read again from the end of the last
//! whole record that was received.

use std::future::pending;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use pgformat::wal::StreamDecoder;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use types::{Lsn, NodeId};
use wire::frame::WireError;
use wire::problems::{ProblemCode, Problems};
use wire::proposer::{Feedback, Replica};
use wire::replication::{FromSender, HotStandbyFeedback};

use super::background::Background;
use super::feedback::Horizons;
use super::postgres::{Source, StreamRequest};
use super::replicas::Replicas;
use super::spill::Spill;
use super::window::{UNCOMMITTED_BYTES_MAX, Window, last_record};
use super::{Config, ProposerError};
use crate::endpoint::backpressure::Backpressure;

/// In how many heartbeats the last acknowledgement is repeated on a new connection: Postgres
/// ignores it until its walsender has noticed that this standby has caught up
/// (`SyncRepReleaseWaiters`, syncrep.c).
const REPEATS: u32 = 10;
/// How long a stopping Postgres waits for a quorum that makes no progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before reconnecting to Postgres after the connection broke.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The same after an attempt that failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// SQLSTATE with which Postgres says that a segment of its WAL is missing.
const UNDEFINED_FILE: &str = "58P01";

/// What happens on Postgres's side.
pub enum FromPostgres {
    /// A message, the end of the stream, or the loss of the connection.
    Message(Result<Option<Bytes>, WireError>),
    /// The caller that asked for the stream has dropped its future.
    Abandoned,
}

/// Streaming from one Postgres, over as many connections as it takes.
struct Stream {
    request: StreamRequest,
    /// `None` while connecting.
    source: Option<Source>,
    /// Finds the ends of records.
    decoder: StreamDecoder,
    /// Postgres has sent everything.
    is_complete: bool,
    /// When a stop without progress is cut short.
    give_up_at: Option<Instant>,
    /// Heartbeats that are still to repeat the last acknowledgement.
    repeats: u32,
    /// The feedback that Postgres was sent last on this connection.
    feedback: Option<HotStandbyFeedback>,
}

/// The writing side of the proposer: receives WAL, keeps it in the window, and reports commits.
pub struct Standby {
    background: Background,
    problems: Problems,
    backpressure: Arc<Backpressure>,
    has_connected: watch::Sender<bool>,
    spill_dir: PathBuf,
    /// The newest WAL, with the end of the log.
    window: Window,
    commit_lsn: Lsn,
    replicas: Replicas,
    horizons: Horizons,
    /// The apply LSN of the replicas, as last reported to Postgres.
    apply_lsn: Lsn,
    wal_segment_size: u32,
    stream: Option<Stream>,
    /// Pending appends of compute_ctl's own WAL: the end of each, and the channel for its outcome.
    appends: Vec<(Lsn, oneshot::Sender<Result<Lsn, ProposerError>>)>,
    log_end: watch::Sender<(Lsn, Lsn)>,
}

impl Standby {
    /// `log_end` will always hold where the log ends, and where its last record starts if that came
    /// through here.
    pub fn new(
        config: &Config,
        background: Background,
        log_end: watch::Sender<(Lsn, Lsn)>,
    ) -> Standby {
        Standby {
            background,
            problems: config.problems.clone(),
            backpressure: config.backpressure.clone(),
            has_connected: config.has_connected.clone(),
            spill_dir: config.spill_dir.clone(),
            window: Window::new(Lsn::INVALID, Spill::new(config.spill_dir.clone())),
            commit_lsn: Lsn::INVALID,
            replicas: Replicas::default(),
            horizons: Horizons::default(),
            apply_lsn: Lsn::INVALID,
            wal_segment_size: 0,
            stream: None,
            appends: Vec::new(),
            log_end,
        }
    }

    /// Bytes in a WAL segment of the timeline. Must be known before the first write.
    pub fn set_wal_segment_size(&mut self, wal_segment_size: u32) {
        self.wal_segment_size = wal_segment_size;
    }

    /// Starts on a log that was just taken over. Writing continues at its end, `end_lsn`.
    pub fn begin(&mut self, end_lsn: Lsn) {
        self.window = Window::new(end_lsn, Spill::new(self.spill_dir.clone()));
        self.log_end.send_replace((end_lsn, Lsn::INVALID));
    }

    /// The newest WAL, for the safekeepers.
    pub fn window(&self) -> &Window {
        &self.window
    }

    /// The next thing that happens on Postgres's side. While too much is uncommitted nothing is
    /// read. Cancel-safe.
    pub async fn next(&mut self) -> FromPostgres {
        let may_read = self.window.end().bytes_since(self.commit_lsn) < UNCOMMITTED_BYTES_MAX;
        let Some(Stream { source, request, .. }) = &mut self.stream else { return pending().await };

        let message = async {
            match source {
                Some(source) => source.next(may_read).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            message = message => FromPostgres::Message(message),
            () = request.done.closed() => FromPostgres::Abandoned,
        }
    }

    /// Sends Postgres what its socket takes at once; `next` goes on with the rest.
    pub fn send_now(&mut self) {
        if let Some(source) = self.stream.as_mut().and_then(|stream| stream.source.as_mut()) {
            // A failure shows again in `next`.
            let _ = source.flush().now_or_never();
        }
    }

    /// Starts to stream, as [`Leader::stream`](super::Leader::stream) asks.
    pub fn start_stream(&mut self, request: StreamRequest) {
        if self.stream.is_some() {
            let _ = request
                .done
                .send(Err(ProposerError::Postgres("another Postgres is streaming".into())));
            return;
        }

        let decoder = StreamDecoder::checked(self.window.end(), self.wal_segment_size);
        self.stream = Some(Stream {
            request,
            source: None,
            decoder,
            is_complete: false,
            give_up_at: None,
            repeats: 0,
            feedback: None,
        });
        self.connect(Duration::ZERO);
    }

    fn connect(&self, delay: Duration) {
        if let Some(stream) = &self.stream {
            self.background.connect_postgres(&stream.request, self.window.end(), delay);
        }
    }

    /// The outcome of an attempt to connect to Postgres.
    pub fn on_connected(&mut self, outcome: Result<Source, WireError>) {
        let Some(stream) = &mut self.stream else { return };
        match outcome {
            Ok(source) => {
                self.problems.clear(ProblemCode::PostgresStream, "");
                self.has_connected.send_replace(true);
                stream.source = Some(source);
                stream.repeats = REPEATS;
                stream.feedback = None;
                self.send_feedback();
                // Commits may be waiting for an acknowledgement that was lost with the last
                // connection.
                self.acknowledge();
            }
            // A Postgres that was asked to stop accepts no more connections. It stops only once
            // everything that it sent is acknowledged, so nothing is missing. The last connection
            // may still have ended with a reset instead of a clean close, if Postgres had not read
            // the last acknowledgement yet.
            Err(error) if stream.request.stopping.is_cancelled() => {
                tracing::info!("Postgres is gone: {error}");
                stream.is_complete = true;
                self.end_if_committed();
            }
            Err(error) => {
                let message = format!(
                    "commits wait: the WAL cannot be read from Postgres: {error}. Varve keeps \
                     retrying; Postgres's log may say more"
                );
                if self.problems.set(ProblemCode::PostgresStream, "", &message) {
                    tracing::warn!("{message}");
                }
                self.connect(RETRY_DELAY);
            }
        }
    }

    /// Takes what Postgres sent. Returns the log's new end if the log got longer.
    pub fn on_message(&mut self, message: Result<Option<Bytes>, WireError>) -> Option<Lsn> {
        let stream = self.stream.as_mut()?;
        match message.and_then(|message| message.map(FromSender::decode).transpose()) {
            Ok(Some(FromSender::Wal { start, end_lsn, wal })) => {
                let has_all = start.0 + wal.len() as u64 >= end_lsn.0;
                let new_end = self.on_wal(start, wal);
                // A record that Postgres has flushed in part does not wait for the quorum.
                self.backpressure.note_flushed(if has_all { self.window.end() } else { end_lsn });
                return new_end;
            }
            Ok(Some(FromSender::Keepalive { reply, .. })) => {
                if reply {
                    self.acknowledge();
                }
            }
            Ok(None) => {
                stream.is_complete = true;
                stream.source = None;
                self.end_if_committed();
            }
            // No other connection would get this WAL either. No commit in it has been acknowledged.
            Err(WireError::Server { code, message, .. }) if code == UNDEFINED_FILE => {
                self.end_stream(Err(ProposerError::Postgres(format!(
                    "a file of pg_wal was deleted: {message}"
                ))));
            }
            Err(error) => {
                tracing::warn!("the connection to Postgres broke: {error}");
                stream.source = None;
                self.window.drop_partial_record();
                stream.decoder = StreamDecoder::checked(self.window.end(), self.wal_segment_size);
                self.connect(RECONNECT_DELAY);
            }
        }
        None
    }

    /// Takes WAL, which Postgres cuts anywhere. The log gets longer by whole records only.
    ///
    /// Checksums are compared: after a segment was deleted, Postgres may write to one file and send
    /// from another (hazard H-D45).
    fn on_wal(&mut self, at: Lsn, wal: Bytes) -> Option<Lsn> {
        let stream = self.stream.as_mut()?;
        match last_record(&mut stream.decoder, at, wal.clone()) {
            Ok(last) => {
                self.window.push(wal, last.as_ref().map(|record| record.end));
                last.map(|record| self.extend(record))
            }
            Err(error) => {
                // Nothing of this piece has been sent anywhere.
                self.end_stream(Err(ProposerError::InvalidWal(format!(
                    "Postgres sent WAL that cannot be read: {error}"
                ))));
                None
            }
        }
    }

    fn extend(&self, last: Range<Lsn>) -> Lsn {
        self.log_end.send_replace((last.end, last.start));
        last.end
    }

    /// Adds WAL of compute_ctl's own, as [`Leader::append`](super::Leader::append) asks. Returns
    /// the log's new end if the log got longer.
    pub fn append(
        &mut self,
        at: Lsn,
        wal: Bytes,
        done: oneshot::Sender<Result<Lsn, ProposerError>>,
    ) -> Option<Lsn> {
        match self.check_append(at, &wal) {
            Ok(last) => {
                self.appends.push((last.end, done));
                self.window.push(wal, Some(last.end));
                Some(self.extend(last))
            }
            Err(error) => {
                let _ = done.send(Err(error));
                None
            }
        }
    }

    /// Validates WAL that compute_ctl made itself, because a wrong byte would stay in the log for
    /// ever. Returns the LSN range of the last record.
    fn check_append(&self, at: Lsn, wal: &Bytes) -> Result<Range<Lsn>, ProposerError> {
        let end_lsn = self.window.end();
        if self.stream.is_some() || at != end_lsn {
            return Err(ProposerError::InvalidWal(format!(
                "the log ends at {end_lsn}, not at {at}, or Postgres is writing"
            )));
        }

        let mut decoder = StreamDecoder::new(at, self.wal_segment_size);
        let last = last_record(&mut decoder, at, wal.clone())
            .map_err(|error| ProposerError::InvalidWal(error.to_string()))?;
        let last = last.unwrap_or(at..at);

        if last.end == at || last.end != decoder.position() {
            let message = format!(
                "the last whole record ends at {}, the WAL at {}",
                last.end,
                decoder.position()
            );
            return Err(ProposerError::InvalidWal(message));
        }
        Ok(last)
    }

    /// A majority has everything up to `commit_lsn`.
    pub fn on_committed(&mut self, commit_lsn: Lsn) {
        self.commit_lsn = commit_lsn;
        self.window.trim(commit_lsn);
        self.backpressure.note_committed(commit_lsn);

        for (_, done) in self.appends.extract_if(.., |(end, _)| *end <= commit_lsn) {
            let _ = done.send(Ok(commit_lsn));
        }
        if let Some(stream) = &mut self.stream {
            stream.give_up_at = None;
        }

        self.acknowledge();
        self.end_if_committed();
    }

    /// Tells Postgres how far it may let commits return.
    fn acknowledge(&mut self) {
        let received_lsn = self.window.received();
        if let Some(source) = self.stream.as_mut().and_then(|stream| stream.source.as_mut()) {
            self.apply_lsn = self.replicas.apply_lsn(Instant::now(), self.commit_lsn);
            source.acknowledge(received_lsn, self.commit_lsn, self.apply_lsn);
        }
    }

    /// Takes the list of the replicas that stream from one safekeeper.
    pub fn on_replicas(&mut self, safekeeper: NodeId, replicas: Vec<Replica>) {
        self.replicas.update(safekeeper, Instant::now(), replicas);
        self.acknowledge_applied();
    }

    /// Takes the feedback of standbys that stream from one safekeeper.
    pub fn on_feedback(&mut self, feedback: Vec<Feedback>) {
        self.horizons.update(Instant::now(), feedback);
        self.send_feedback();
    }

    /// Tells Postgres which rows standbys need, if that has changed.
    fn send_feedback(&mut self) {
        let oldest = self.horizons.oldest(Instant::now());
        if let Some(Stream { source: Some(source), feedback, .. }) = &mut self.stream
            && feedback.replace(oldest) != Some(oldest)
        {
            source.hold_rows(oldest);
        }
    }

    /// Releases the commits that waited for replicas, if those have advanced.
    fn acknowledge_applied(&mut self) {
        if self.replicas.apply_lsn(Instant::now(), self.commit_lsn) > self.apply_lsn {
            self.acknowledge();
        }
    }

    /// To be called at every heartbeat of a leader. `no_quorum` says why commits wait, if that is
    /// known.
    pub fn on_heartbeat(&mut self, now: Instant, no_quorum: Option<String>) {
        self.cut_short_stop(now, no_quorum);
        self.acknowledge_applied();
        if let Some(stream) = self.stream.as_mut().filter(|stream| stream.repeats > 0) {
            stream.repeats -= 1;
            self.acknowledge();
        }

        self.send_feedback();
        self.replicas.report_stuck(now, self.commit_lsn, &self.problems);
    }

    /// Drops the connection to a stopping Postgres when the quorum makes no progress: Postgres
    /// would wait for ever.
    fn cut_short_stop(&mut self, now: Instant, no_quorum: Option<String>) {
        let Some(stream) =
            self.stream.as_mut().filter(|stream| stream.request.stopping.is_cancelled())
        else {
            return;
        };

        let give_up_at = *stream.give_up_at.get_or_insert(now + STOP_TIMEOUT);
        if now > give_up_at && self.commit_lsn < self.window.received() {
            let reason =
                no_quorum.unwrap_or_else(|| "safekeepers do not confirm the last WAL".into());
            self.end_stream(Err(ProposerError::NoQuorum(reason)));
        }
    }

    fn end_if_committed(&mut self) {
        let end_lsn = self.window.end();
        if self.stream.as_ref().is_some_and(|stream| stream.is_complete)
            && self.commit_lsn >= end_lsn
        {
            self.end_stream(Ok(end_lsn));
        }
    }

    fn end_stream(&mut self, outcome: Result<Lsn, ProposerError>) {
        self.window.drop_partial_record();
        if let Some(stream) = self.stream.take() {
            let _ = stream.request.done.send(outcome);
        }
    }

    /// Ends a stream whose caller no longer waits for it.
    pub fn abandon_stream(&mut self) {
        self.stream = None;
        self.window.drop_partial_record();
    }

    /// Fails all writers with `error`, because nothing will be committed any more.
    pub fn fail(&mut self, error: &ProposerError) {
        for (_, done) in self.appends.drain(..) {
            let _ = done.send(Err(error.clone()));
        }
        self.end_stream(Err(error.clone()));
    }
}
