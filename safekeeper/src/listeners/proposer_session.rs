//! One proposer's connection: takes WAL and votes from a compute, and answers when they are on
//! disk.
//!
//! Each connection has a thread of its own, with its own tokio runtime for its own socket. So a
//! commit passes through no other thread, and a thread that waits for the disk keeps no other
//! connection waiting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{Event, Refusal, Reply, Request, Standing};
use futures::FutureExt as _;
use tokio::io::WriteHalf;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use types::{Generation, Lsn, Term};
use wire::frame::{MessageWriter, WireError};
use wire::listener::{DetachedSocket, Socket};
use wire::proposer::{
    FEEDBACK_PARAMETER, FromSafekeeper, STANDING_PARAMETER, ToSafekeeper, WAL_PART_LEN_MAX,
};
use wire::server::{ClientMessage, CopyReader, Server, Startup};

use crate::timeline::{Stopped, Timeline, wal_len};

/// Most requests that are written and synced together. With this many, the sync is less than a
/// tenth of the work for each.
const GROUP_LEN_MAX: usize = 1024;
/// A group with this much WAL is full. One connection does not hold much more in memory.
const GROUP_BYTES_MAX: usize = WAL_PART_LEN_MAX;
/// While a large record arrives, the proposer gets an answer at least this often, so that it does
/// not take this safekeeper for dead.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// An append whose WAL comes in several messages.
struct PartialAppend {
    request: Request,
    /// Where the next part begins.
    next_lsn: Lsn,
    /// The append has been refused, so the parts that still come are ignored.
    is_refused: bool,
}

/// Messages that have arrived together, and are handled with one sync.
#[derive(Default)]
struct Group {
    /// Requests with all of their WAL.
    requests: Vec<(Request, Bytes)>,
    /// After those, a part of [`Session::partial`].
    part: Option<Bytes>,
}

struct Session {
    timeline: Arc<Timeline>,
    /// The safekeeper's main runtime, for reading old WAL that may have to come from the object
    /// store.
    main_runtime: Handle,
    reader: CopyReader<Socket>,
    writer: MessageWriter<WriteHalf<Socket>>,
    partial: Option<PartialAppend>,
    /// When the last answer was sent.
    answered_at: Instant,
    /// The highest term that this proposer has named, or was told of.
    term: Term,
    /// The quorum's generation that this proposer was told of.
    generation: Generation,
    /// Whether the proposer understands a member's standing: proposers of the first release do not.
    knows_standing: bool,
    /// Whether the proposer understands the feedback of standbys.
    knows_feedback: bool,
}

fn stopped(stopped: Stopped) -> WireError {
    WireError::Protocol(stopped.to_string())
}

/// Serves a proposer until it leaves, or until the returned future is dropped. `sessions` tracks
/// the session until it no longer touches any file.
pub async fn serve(
    timeline: Arc<Timeline>,
    server: Server<Socket>,
    sessions: &TaskTracker,
    startup: &Startup,
) -> Result<(), WireError> {
    let knows_standing = startup.parameter(STANDING_PARAMETER).is_some();
    let knows_feedback = startup.parameter(FEEDBACK_PARAMETER).is_some();

    // A tokio socket belongs to one runtime. Detached, it can move to the new thread's runtime.
    let (stream, buffered) = server.into_parts();
    let stream = DetachedSocket::new(stream)?;

    let main_runtime = Handle::current();
    let session_token = sessions.token();
    let stop = CancellationToken::new();
    let _stop_when_dropped = stop.clone().drop_guard();
    let (outcome_sender, outcome) = oneshot::channel();

    std::thread::Builder::new().name("proposer".into()).spawn(move || {
        let serve = async {
            let (reader, writer) =
                Server::from_parts(stream.attach()?, buffered).copy_both().await?;
            let mut session = Session {
                timeline: timeline.clone(),
                main_runtime,
                reader,
                writer,
                partial: None,
                answered_at: Instant::now(),
                term: Term(0),
                generation: Generation::default(),
                knows_standing,
                knows_feedback,
            };

            let outcome = tokio::select! {
                outcome = session.run() => outcome,
                () = stop.cancelled() => Ok(()),
            };

            // A proposer that only fetched WAL for another member was no leader. A real leader may
            // be connected, and its files must stay open.
            if session.term > Term(0) {
                timeline.go_idle();
            }
            outcome
        };

        let runtime = Builder::new_current_thread().enable_all().build();
        let outcome = runtime.map_err(WireError::Io).and_then(|runtime| runtime.block_on(serve));
        drop(session_token);
        // If the future was dropped, the receiver is gone.
        let _ = outcome_sender.send(outcome);
    })?;

    outcome.await.unwrap_or_else(|_| {
        Err(WireError::Protocol("its thread failed: this is a defect, please report it".into()))
    })
}

impl Session {
    async fn run(&mut self) -> Result<(), WireError> {
        let member = self.timeline.published().peer_state.member;
        self.send(&FromSafekeeper::Hello {
            member,
            wal_segment_size: self.timeline.identity.wal_segment_size,
        });
        let mut replies = self.timeline.step(Event::Connected).map_err(stopped)?;

        let mut published = self.timeline.subscribe();
        self.generation = published.borrow().peer_state.generation;
        let mut replicas = self.timeline.readers.replicas();
        if !replicas.borrow().is_empty() {
            replicas.mark_changed();
        }
        let mut feedbacks = self.timeline.readers.feedbacks();
        feedbacks.mark_changed();

        loop {
            if feedbacks.has_changed().unwrap_or(false) {
                let all = feedbacks.borrow_and_update().at(tokio::time::Instant::now());
                if self.knows_feedback && !all.is_empty() {
                    self.send(&FromSafekeeper::Feedback(all));
                }
            }
            if replicas.has_changed().unwrap_or(false) {
                let all = replicas.borrow_and_update().values().cloned().collect();
                self.send(&FromSafekeeper::Replicas(all));
            }

            self.send_replies(std::mem::take(&mut replies));
            self.writer.flush().await?;
            self.timeline.wake_subscribers();

            let first = tokio::select! {
                biased;
                message = self.reader.next() => message?,
                Ok(()) = replicas.changed() => {
                    replicas.mark_changed();
                    continue;
                }
                Ok(()) = feedbacks.changed() => {
                    feedbacks.mark_changed();
                    continue;
                }
                changed = published.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let (term, generation) = {
                        let published = published.borrow_and_update();
                        (published.term, published.peer_state.generation)
                    };
                    replies = self.unasked_replies(term, generation)?;
                    continue;
                }
            };

            let Some(Group { requests, part }) = self.gather(first).await? else { return Ok(()) };
            if !requests.is_empty() {
                replies = self.timeline.handle(requests).map_err(stopped)?;
            }
            if let Some(wal) = part {
                replies.extend(self.take_part(wal).map_err(stopped)?);
            }
        }
    }

    /// Puts a message into the buffer, which the next flush sends.
    fn send(&mut self, message: &FromSafekeeper) {
        self.writer.put(b'd', |out| message.encode(out));
    }

    fn send_replies(&mut self, replies: Vec<Reply>) {
        if !replies.is_empty() {
            self.answered_at = Instant::now();
        }

        for mut reply in replies {
            if let Reply::Greeting { state, .. } | Reply::Vote { state, .. } = &mut reply
                && !self.knows_standing
            {
                state.standing = Standing::InStep;
            }
            self.send(&FromSafekeeper::Reply(reply));
        }
    }

    /// What the proposer must hear although it has not asked, now that the timeline has this term
    /// and generation.
    fn unasked_replies(
        &mut self,
        term: Term,
        generation: Generation,
    ) -> Result<Vec<Reply>, WireError> {
        // A greeting tells the proposer of the new members.
        if std::mem::replace(&mut self.generation, generation) != generation {
            return self.timeline.step(Event::Connected).map_err(stopped);
        }

        // A deposed leader should not have to write first to learn that it was deposed.
        if self.term > Term(0) && term > self.term {
            self.term = term;
            return Ok(vec![Reply::Refused(Refusal::StaleTerm { term })]);
        }

        Ok(vec![])
    }

    /// The requests in `first` and in everything that has already arrived after it; `None` if the
    /// proposer is gone.
    async fn gather(&mut self, first: Option<ClientMessage>) -> Result<Option<Group>, WireError> {
        let mut group = Group::default();
        let mut group_bytes = 0;
        let mut message = first;

        loop {
            let body = match message {
                Some(ClientMessage::CopyData(body)) => body,
                Some(ClientMessage::Query(_)) => {
                    return Err(WireError::Protocol("a query during START_PROPOSER".into()));
                }
                // What came before the end of the connection is still carried out.
                None
                | Some(
                    ClientMessage::CopyDone | ClientMessage::CopyFail(_) | ClientMessage::Terminate,
                ) => {
                    return Ok((!group.requests.is_empty()).then_some(group));
                }
            };

            match (
                ToSafekeeper::decode(body)
                    .map_err(|error| WireError::Protocol(error.to_string()))?,
                &self.partial,
            ) {
                (ToSafekeeper::Request { request, wal }, None) => {
                    let (Request::Vote { term, .. }
                    | Request::Elected { term, .. }
                    | Request::Append { term, .. }) = &request;
                    self.term = self.term.max(*term);
                    if let Request::Append { from, .. } = &request
                        && wal.len() < wal_len(&request)
                    {
                        self.partial =
                            Some(PartialAppend { next_lsn: *from, request, is_refused: false });
                        group.part = Some(wal);
                        return Ok(Some(group));
                    }
                    group_bytes += wal.len();
                    group.requests.push((request, wal));
                }
                (ToSafekeeper::Part(wal), Some(_)) => {
                    group.part = Some(wal);
                    return Ok(Some(group));
                }
                (ToSafekeeper::Read { term, from, len }, None) => {
                    self.send_wal(term, from, len).await?
                }
                _ => return Err(WireError::Protocol("a part of WAL where none belongs".into())),
            }

            if group.requests.len() >= GROUP_LEN_MAX || group_bytes >= GROUP_BYTES_MAX {
                return Ok(Some(group));
            }
            message = match self.reader.next().now_or_never() {
                Some(next) => next?,
                None => return Ok(Some(group)),
            };
        }
    }

    /// Writes the next part of a large append, and carries the append out when it is complete.
    fn take_part(&mut self, wal: Bytes) -> Result<Vec<Reply>, Stopped> {
        let Some(partial) = &mut self.partial else { unreachable!("a part belongs to an append") };
        let Request::Append { generation, term, from, to, commit_lsn } = partial.request else {
            unreachable!("only appends have WAL")
        };

        let part_lsn = partial.next_lsn;
        partial.next_lsn = Lsn(part_lsn.0 + wal.len() as u64);
        let is_last = partial.next_lsn >= to;
        let request = partial.request.clone();

        if !partial.is_refused
            && let Err(refusal) = self.timeline.stage(&request, part_lsn, wal)?
        {
            partial.is_refused = true;
            if is_last {
                self.partial = None;
            }
            return Ok(vec![Reply::Refused(refusal)]);
        }

        if is_last {
            let is_refused = self.partial.take().is_some_and(|partial| partial.is_refused);
            return if is_refused {
                Ok(vec![])
            } else {
                self.timeline.handle(vec![(request, Bytes::new())])
            };
        }

        if self.answered_at.elapsed() < HEARTBEAT_INTERVAL {
            return Ok(vec![]);
        }

        // The answer to an empty append says that this safekeeper is alive, and whether its leader
        // is still the newest.
        self.timeline.handle(vec![(
            Request::Append { generation, term, from, to: from, commit_lsn },
            Bytes::new(),
        )])
    }

    /// Gives WAL to the leader of `term`, for a member that lacks it. While that term is the
    /// highest promised, the log here cannot change under it.
    async fn send_wal(&mut self, term: Term, from: Lsn, len: u32) -> Result<(), WireError> {
        let start_lsn = self.timeline.identity.start_lsn;
        let flush_lsn = self.timeline.published().peer_state.flush_lsn;
        let len = (len as usize).min(flush_lsn.bytes_since(from) as usize).min(WAL_PART_LEN_MAX);
        if from < start_lsn || len == 0 {
            return Err(WireError::Protocol(format!(
                "WAL from {from} on was asked for, and this member has {start_lsn} to {flush_lsn}"
            )));
        }

        let timeline = self.timeline.clone();
        let read = self
            .main_runtime
            .spawn_blocking(move || timeline.read_for_leader(term, from, len))
            .await;
        match read.map_err(std::io::Error::other)?? {
            Some(wal) => self.send(&FromSafekeeper::Wal { from, wal }),
            None => self.send(&FromSafekeeper::Reply(Reply::Refused(Refusal::StaleTerm {
                term: self.timeline.published().term,
            }))),
        }
        Ok(())
    }
}
