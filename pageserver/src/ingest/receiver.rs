//! Receives a timeline's committed WAL from a safekeeper, for as long as the timeline is following.
//! The ingester makes it readable.
//!
//! One task per timeline. While no WAL comes it waits on its socket; a reader that waits for WAL
//! makes it look for a safekeeper that has more. Safekeepers are interchangeable: after any trouble
//! another one is taken, and the stream resumes from the end of what storage has.
//!
//! Histories are never mixed (hazard H-D15). WAL is ingested only if its first record names the
//! last ingested one as its predecessor, and if the safekeeper names the same term for the WAL
//! before it. Otherwise the timeline is put into quarantine, and an operator decides.
//!
//! A crash at any moment is harmless: storage takes WAL up to some record or not at all, and the
//! next start continues from there.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use layers::StorageError;
use tokio::time::{Instant, timeout};
use types::{Backoff, HasCause as _, Lsn, Message, NodeId};
use wire::client::{CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::nodes::Node;
use wire::replication::{FromSender, StandbyStatus};

use crate::error::ReadError;
use crate::ingest::ingester::{Failure, Ingester};
use crate::rules::source::{self, Failures, Leave, Offer};
use crate::shared::context::Context;
use crate::shared::safekeepers::{ANSWER_TIMEOUT, AskError, Candidate};
use crate::timeline::resume_point::ResumePoint;
use crate::timeline::{ReceiverStatus, StopReason, Timeline, waiters};

/// A safekeeper that has nothing to send sends a keepalive every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// One that has more WAL may have to fetch it from the archive first.
const SILENCE_MAX_IF_MORE: Duration = Duration::from_secs(30);
/// Delays between attempts that bring no WAL. A reader that waits for WAL cuts them short.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
/// A stream that has brought no WAL for this long may come from a safekeeper that has lost its
/// leader: then a waiting reader ends it.
const QUIET_AFTER: Duration = Duration::from_millis(400);
/// The same if the safekeeper has more WAL to send. One message may take seconds on a slow link.
const QUIET_AFTER_IF_MORE: Duration = Duration::from_secs(4);
/// The safekeepers are compared this often while another one may be better than the stream's.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// They are also compared when a reader has waited this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// Most WAL that is ingested at a time: what a safekeeper sends in a few milliseconds. More only
/// delays readers.
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Why a stream has ended.
enum StreamEnd {
    /// Try again. If a safekeeper is named, it is to blame: prefer another one.
    Retry { safekeeper: Option<NodeId>, message: Message },
    /// Do not try again.
    Stop(StopReason),
}

impl StreamEnd {
    fn retry(message: impl Into<Message>) -> StreamEnd {
        StreamEnd::Retry { safekeeper: None, message: message.into() }
    }
}

impl From<WireError> for StreamEnd {
    fn from(error: WireError) -> StreamEnd {
        StreamEnd::retry(error.to_string())
    }
}

/// Starts the task of `timeline`. A defect that makes it panic ends this timeline's ingest and
/// nothing else.
pub fn start(context: Arc<Context>, timeline: Arc<Timeline>) {
    let task = wire::task::spawn(run(context.clone(), timeline.clone()));
    context.tasks.spawn(async move {
        if let Err(error) = task.await {
            timeline.stop_ingest(StopReason::Stuck(format!(
                "the WAL receiver failed: {error}. This is a defect: please report it"
            )));
        }
    });
}

async fn run(context: Arc<Context>, timeline: Arc<Timeline>) {
    while timeline.stop_reason().is_none() {
        tokio::select! {
            biased;
            () = timeline.closing.cancelled() => return,
            () = following_becomes(&timeline, true) => {}
        }

        let _receiving = timeline.receiving.lock().await;
        // Boxed, so that a timeline which does not follow takes little memory.
        Box::pin(follow(&context, &timeline)).await;
        timeline.set_receiver_status(ReceiverStatus::default());
    }
}

async fn following_becomes(timeline: &Timeline, wanted: bool) {
    // This fails only if the sender is gone, and the timeline owns the sender.
    let _ = timeline.following.subscribe().wait_for(|is_following| *is_following == wanted).await;
}

/// Receives one stream after the other, until the timeline stops following, is closed, or its
/// ingest stops for good.
async fn follow(context: &Context, timeline: &Arc<Timeline>) {
    let mut backoff = RETRY_BACKOFF;
    let mut failures = Failures::default();
    while *timeline.following.borrow() {
        let ingest_lsn_before = timeline.ingest_lsn();
        let end = tokio::select! {
            () = timeline.closing.cancelled() => return,
            end = receive(context, timeline, &failures) => end,
        };

        match end {
            // Storage has refused the WAL that came after the timeline was hidden.
            _ if timeline.store.is_hidden() => return timeline.set_following(false),
            Err(StreamEnd::Stop(reason)) => return timeline.stop_ingest(reason),
            Err(StreamEnd::Retry { safekeeper, message }) => {
                tracing::info!(timeline = %timeline.id, reason = %message, "WAL stream ended");
                if let Some(failed) = safekeeper {
                    failures.note(failed, timeline.ingest_lsn());
                }
                timeline.set_receiver_status(ReceiverStatus {
                    safekeeper: None,
                    trouble: Some(message),
                });
            }
            Ok(()) => {}
        }

        if timeline.ingest_lsn() > ingest_lsn_before {
            backoff.reset();
        }
        tokio::select! {
            () = timeline.closing.cancelled() => return,
            () = following_becomes(timeline, false) => return,
            () = timeline.wal_wanted.notified() => {}
            () = tokio::time::sleep(backoff.next_delay()) => {}
        }
    }
}

/// Ingests the WAL of one safekeeper until it ends the stream, fails, or a reader waits for WAL
/// that it does not have.
async fn receive(
    context: &Context,
    timeline: &Arc<Timeline>,
    failures: &Failures,
) -> Result<(), StreamEnd> {
    let storage_failed =
        |error: ReadError| StreamEnd::retry(error.explain(format!("storage: {error}")));
    let from = timeline.ingest_lsn();
    let resume_point = ResumePoint::load(timeline, from).await.map_err(storage_failed)?;

    let Candidate { node, status, client } =
        choose_safekeeper(context, timeline, from, failures).await?;
    timeline.learn_term(status.newest_term());
    resume_point
        .check_history(from, &status.history)
        .map_err(|message| StreamEnd::Stop(StopReason::Quarantined(message)))?;

    let ingester = Ingester::load(timeline.clone(), from, resume_point, status.history)
        .await
        .map_err(storage_failed)?;

    let command = format!(
        "START_REPLICATION PHYSICAL {from} TIMELINE {}",
        timeline.attributes.pg_timeline_id
    );
    let blame = |end| match end {
        StreamEnd::Retry { message, .. } => {
            StreamEnd::Retry { safekeeper: Some(node.node_id), message }
        }
        stop => stop,
    };
    let is_late =
        |_| StreamEnd::retry(format!("safekeeper {} does not begin to send WAL", node.node_id));
    let begun = timeout(ANSWER_TIMEOUT, client.copy_both(&command)).await.map_err(is_late);
    let (reader, writer) = begun.and_then(|begun| Ok(begun?)).map_err(blame)?;
    timeline.set_receiver_status(ReceiverStatus { safekeeper: Some(node.node_id), trouble: None });

    let mut stream = WalStream {
        context,
        timeline,
        reader,
        writer,
        ingester: Some(ingester),
        acknowledged: Default::default(),
    };
    stream.follow(another_is_better(context, timeline, &node, failures)).await.map_err(blame)
}

/// The best safekeeper that has at least all that was ingested.
async fn choose_safekeeper(
    context: &Context,
    timeline: &Timeline,
    from: Lsn,
    failures: &Failures,
) -> Result<Candidate, StreamEnd> {
    let mut candidates: Vec<Candidate> = Vec::new();
    let mut troubles: Vec<String> = Vec::new();

    // Different timelines prefer different safekeepers, so that the work is spread.
    let mut answers = context.safekeepers.ask_all(timeline.id).await;
    let preferred = usize::from(timeline.id.0[0]) % answers.len().max(1);
    answers.rotate_left(preferred);

    for answer in answers {
        match answer {
            Ok(candidate) => {
                troubles.push(format!(
                    "safekeeper {} has committed WAL only up to {}",
                    candidate.node.node_id, candidate.status.commit_lsn
                ));
                candidates.push(candidate);
            }
            Err((node, AskError::NoTimeline)) => {
                troubles.push(format!("safekeeper {} does not have the timeline", node.node_id))
            }
            Err((node, error)) => troubles.push(format!("safekeeper {}: {error}", node.node_id)),
        }
    }

    let awaited_lsn = timeline.waiters.first_after(from).unwrap_or_default();
    match source::choose(&offers(context, &candidates, failures, from), from, awaited_lsn) {
        Some(index) => Ok(candidates.swap_remove(index)),
        None => Err(StreamEnd::retry(troubles.join("; "))),
    }
}

fn offers(
    context: &Context,
    candidates: &[Candidate],
    failures: &Failures,
    from: Lsn,
) -> Vec<Offer> {
    let offer = |Candidate { node, status, .. }: &Candidate| Offer {
        commit_lsn: status.commit_lsn,
        is_local: context.safekeepers.is_local(node),
        failures: failures.count(node.node_id, from),
    };
    candidates.iter().map(offer).collect()
}

/// Returns how the stream from `current` ends, once it should be left. Other hosts are only asked
/// while a reader waits, or when the safekeeper on this host could take over.
async fn another_is_better(
    context: &Context,
    timeline: &Timeline,
    current: &Node,
    failures: &Failures,
) -> Result<(), StreamEnd> {
    let safekeepers = &context.safekeepers;
    let node_id = current.node_id;
    let local_can_send = async |from| {
        let local = safekeepers.ask_local(timeline.id).await;
        local.is_some_and(|Candidate { node, status, .. }| {
            status.commit_lsn >= from && failures.count(node.node_id, from) == 0
        })
    };

    let mut awaited = timeline.waiters.subscribe();
    loop {
        if awaited.borrow_and_update().is_empty() {
            let _ = timeout(COMPARISON_INTERVAL - OVERDUE_AFTER, awaited.changed()).await;
        }
        let waiting = awaited.borrow().clone();
        tokio::time::sleep(OVERDUE_AFTER).await;
        let from = timeline.ingest_lsn();
        let overdue = waiters::first_after(&waiting, from).unwrap_or_default();
        if from >= overdue && (safekeepers.is_local(current) || !local_can_send(from).await) {
            continue;
        }

        let answers = Vec::from_iter(safekeepers.ask_all(timeline.id).await.into_iter().flatten());
        let index = answers.iter().position(|answer| answer.node.node_id == node_id);
        let offers = offers(context, &answers, failures, from);
        match index.and_then(|index| source::leave(&offers, index, from, overdue)) {
            Some(Leave::ItLags) => {
                return Err(StreamEnd::retry(format!(
                    "safekeeper {node_id} lags behind the others"
                )));
            }
            Some(Leave::ForLocal) => {
                tracing::info!(timeline = %timeline.id, "changing to the safekeeper on this host");
                return Ok(());
            }
            None => {}
        }
    }
}

/// A connection over which a safekeeper sends WAL.
struct WalStream<'a> {
    context: &'a Context,
    timeline: &'a Arc<Timeline>,
    reader: CopyReader,
    writer: CopyWriter,
    /// Always there, except while a thread works with it.
    ingester: Option<Ingester>,
    /// `ingest_lsn` and `remote_consistent_lsn` as the safekeeper was told last.
    acknowledged: (Lsn, Lsn),
}

/// Messages that have arrived together.
#[derive(Default)]
struct Batch {
    /// WAL, each piece with the LSN of its first byte.
    pieces: Vec<(Lsn, Bytes)>,
    wal_bytes: usize,
    /// The safekeeper has said that more WAL follows.
    has_more: bool,
    /// The safekeeper wants to hear how far ingest has come.
    wants_reply: bool,
}

impl WalStream<'_> {
    /// Ingests until the stream ends, or until there is a `better` one.
    async fn follow(
        &mut self,
        better: impl Future<Output = Result<(), StreamEnd>>,
    ) -> Result<(), StreamEnd> {
        let mut better = std::pin::pin!(better);
        let mut last_wal_at = Instant::now();
        let mut quiet_after = QUIET_AFTER;
        let mut silence_max = SILENCE_MAX_IF_MORE;
        let mut awaited = self.timeline.waiters.subscribe();
        loop {
            let message = tokio::select! {
                message = timeout(silence_max, self.reader.next()) => {
                    message.map_err(|_| {
                        StreamEnd::retry(format!(
                            "the safekeeper was silent for {} seconds",
                            silence_max.as_secs()
                        ))
                    })??
                }
                () = following_becomes(self.timeline, false) => return Ok(()),
                end = &mut better => return end,
                Ok(()) = awaited.changed() => {
                    self.acknowledge(true).await?;
                    continue;
                }
                // While WAL is coming, no other safekeeper would serve the waiting reader faster.
                () = self.timeline.wal_wanted.notified() => {
                    if last_wal_at.elapsed() < quiet_after { continue } else { return Ok(()) }
                }
            };

            let Some(message) = message else { return Ok(()) };
            let batch = self.gather(message)?;
            if !batch.pieces.is_empty() {
                quiet_after = if batch.has_more { QUIET_AFTER_IF_MORE } else { QUIET_AFTER };
                self.ingest(batch.pieces).await?;
                // A wait for the object store is no silence of the safekeeper.
                last_wal_at = Instant::now();
                self.context.metrics.wal_bytes.inc_by(batch.wal_bytes as u64);
            }
            let has_all = self.timeline.ingest_lsn() >= self.timeline.commit_lsn();
            silence_max = if has_all { SILENCE_MAX } else { SILENCE_MAX_IF_MORE };

            self.acknowledge(batch.wants_reply).await?;
        }
    }

    /// Takes `first` and what has arrived behind it, up to [`BATCH_BYTES_MAX`].
    fn gather(&mut self, first: Bytes) -> Result<Batch, WireError> {
        let mut batch = Batch::default();
        let mut next = Some(first);
        while let Some(message) = next.take() {
            match FromSender::decode(message)? {
                FromSender::Wal { start, end_lsn, wal } => {
                    self.timeline.learn_commit_lsn(end_lsn);
                    batch.wal_bytes += wal.len();
                    batch.has_more = start.0 + (wal.len() as u64) < end_lsn.0;
                    batch.pieces.push((start, wal));
                }
                FromSender::Keepalive { end_lsn, reply } => {
                    self.timeline.learn_commit_lsn(end_lsn);
                    batch.wants_reply |= reply;
                }
            }

            if batch.wal_bytes < BATCH_BYTES_MAX
                && let Some(arrived) = self.reader.next().now_or_never()
            {
                // `None` is the end of the stream. The next round finds it again.
                next = arrived?;
            }
        }
        Ok(batch)
    }

    /// Makes the records that `pieces` complete readable. Records before a failure are kept.
    async fn ingest(&mut self, pieces: Vec<(Lsn, Bytes)>) -> Result<(), StreamEnd> {
        let is_behind = pieces.last().is_some_and(|(start, wal)| {
            start.0 + (wal.len() as u64) < self.timeline.commit_lsn().0
        });

        let _turn = self.timeline.store.share().ingest_turn().await;
        let mut ingester = self
            .ingester
            .take()
            .unwrap_or_else(|| unreachable!("it was put back after the last batch"));
        let mut work = wire::task::spawn_blocking(move || {
            let outcome = ingester.feed(pieces);
            (ingester, outcome)
        });

        // The next batch arrives meanwhile.
        let ended = tokio::select! {
            ended = &mut work => ended,
            () = self.reader.read_ahead(if is_behind { BATCH_BYTES_MAX } else { 0 }) => work.await,
        };
        let (ingester, outcome) = ended.map_err(|error| {
            StreamEnd::Stop(StopReason::Stuck(format!(
                "WAL after {} breaks ingest: {error}. This is a defect: please report it",
                self.timeline.ingest_lsn()
            )))
        })?;
        self.ingester = Some(ingester);

        match outcome {
            Ok(record_count) => {
                self.context.metrics.wal_records.inc_by(record_count);
                Ok(())
            }
            Err(Failure::Diverged(message)) => {
                Err(StreamEnd::Stop(StopReason::Quarantined(message)))
            }
            Err(Failure::Unsupported(message)) => Err(StreamEnd::Stop(StopReason::Stuck(message))),
            Err(Failure::Storage(error @ StorageError::Fenced { .. })) => {
                Err(StreamEnd::Stop(StopReason::Moved(error.to_string())))
            }
            Err(Failure::Storage(error @ StorageError::Invalid(_))) => Err(StreamEnd::Stop(
                StopReason::Stuck(format!("{error}. This is a defect: please report it")),
            )),
            Err(Failure::Storage(error)) => Err(StreamEnd::retry(error.to_message())),
            Err(Failure::Temporary(message)) => Err(StreamEnd::retry(message)),
        }
    }

    /// Sends a standby status update: what is ingested counts as written, what is in the object
    /// store as flushed. Nothing counts as applied, or commits would take the pageserver for a
    /// replica. Sends the same LSNs twice only if `is_due`.
    async fn acknowledge(&mut self, is_due: bool) -> Result<(), StreamEnd> {
        let ingest_lsn = self.timeline.ingest_lsn();
        let remote_consistent_lsn = self.timeline.store.lsns().remote_consistent_lsn;
        if !is_due && self.acknowledged == (ingest_lsn, remote_consistent_lsn) {
            return Ok(());
        }

        self.acknowledged = (ingest_lsn, remote_consistent_lsn);
        // A safekeeper gathers WAL for a while before it sends it, unless it is asked for an
        // answer.
        let reply = self.timeline.waiters.first_after(ingest_lsn).is_some();
        let status = StandbyStatus {
            written_lsn: ingest_lsn,
            flushed_lsn: remote_consistent_lsn,
            applied_lsn: Lsn::INVALID,
            reply,
        };

        self.writer.put(b'd', |out| status.encode(out));
        Ok(self.writer.flush().await.map_err(WireError::from)?)
    }
}
