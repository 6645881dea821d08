//! One proposer's connection: takes WAL and votes from a compute, and answers when they are on
//! disk.
//!
//! Each connection has a plain thread of its own, which waits in `recv`. So a commit passes through
//! no other thread. A second thread sends what the proposer must hear although it has not asked.
//! Neither belongs to a shared pool, so a slow disk or a proposer that does not read keeps no other
//! connection waiting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{Event, Refusal, Reply, Request, Standing};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use types::{Generation, Lsn, Term};
use wire::blocking::{self, Reader, Writer};
use wire::frame::WireError;
use wire::proposer::{
    FEEDBACK_PARAMETER, FromSafekeeper, STANDING_PARAMETER, ToSafekeeper, WAL_PART_LEN_MAX,
};
use wire::server::{ClientMessage, Server, Startup};
use wire::socket::Socket;

use super::throttle::Throttle;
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
    /// The proposer has ended the stream after them.
    is_last: bool,
}

/// The state of a connection. It stays locked from a step of the state machine until the answers
/// are sent, so that they leave in the order in which they were given.
struct Session {
    timeline: Arc<Timeline>,
    writer: Writer,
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
    _tracked: TaskTrackerToken,
}

/// What the proposer has not asked for.
enum News {
    /// The timeline has another term, or its quorum another generation.
    Leadership,
    Message(FromSafekeeper),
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
    let (mut reader, writer) = blocking::copy_both(server).await?;
    let _close_when_dropped = reader.closer();
    let (_, generation) = *timeline.leadership().borrow();
    let session = Arc::new(Mutex::new(Session {
        timeline,
        generation,
        writer,
        partial: None,
        answered_at: Instant::now(),
        term: Term(0),
        knows_standing: startup.parameter(STANDING_PARAMETER).is_some(),
        knows_feedback: startup.parameter(FEEDBACK_PARAMETER).is_some(),
        _tracked: sessions.token(),
    }));
    in_thread("proposer", &session, |session| session.lock().greet()).await?;

    let ended = CancellationToken::new();
    let _end_when_dropped = ended.clone().drop_guard();
    let answers = in_thread("proposer", &session, move |session| answer_all(session, &mut reader));
    let news = in_thread("proposer-news", &session, move |session| tell_all(session, &ended));
    tokio::select! {
        outcome = answers => outcome,
        outcome = news => outcome,
    }
}

/// Does `work` on a new thread, which may wait for the disk and for the proposer.
async fn in_thread(
    name: &str,
    session: &Arc<Mutex<Session>>,
    work: impl FnOnce(&Mutex<Session>) -> Result<(), WireError> + Send + 'static,
) -> Result<(), WireError> {
    let runtime = Handle::current();
    let session = session.clone();
    let (outcome_sender, outcome) = oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        // Old WAL may have to come from the object store.
        let _entered = runtime.enter();
        // If the future was dropped, the receiver is gone.
        let _ = outcome_sender.send(work(&session));
    })?;

    outcome.await.unwrap_or_else(|_| {
        Err(WireError::Protocol("its thread failed: this is a defect, please report it".into()))
    })
}

/// Answers requests until the proposer leaves.
fn answer_all(session: &Mutex<Session>, reader: &mut Reader) -> Result<(), WireError> {
    let mut throttle = Throttle::new(session.lock().timeline.clone());
    let mut answering = || {
        while let Some(first) = reader.wait()? {
            let began = Instant::now();
            let Some(new_bytes) = session.lock().answer(first, reader)? else { break };
            throttle.pause_after(new_bytes, began);
        }
        Ok(())
    };
    let outcome = answering();

    // A proposer that only fetched WAL for another member was no leader. A real leader may be
    // connected, and its files must stay open.
    let session = session.lock();
    if session.term > Term(0) {
        session.timeline.go_idle();
    }
    outcome
}

/// Sends the timeline's news until the session has `ended`.
fn tell_all(session: &Mutex<Session>, ended: &CancellationToken) -> Result<(), WireError> {
    let timeline = session.lock().timeline.clone();
    let mut leadership = timeline.leadership();
    leadership.mark_changed();
    let mut replicas = timeline.readers.replicas();
    if !replicas.borrow().is_empty() {
        replicas.mark_changed();
    }
    let mut feedbacks = timeline.readers.feedbacks();
    feedbacks.mark_changed();

    // The senders live as long as the timeline.
    let mut next = async || {
        tokio::select! {
            _ = leadership.changed() => News::Leadership,
            _ = replicas.changed() => {
                let all = replicas.borrow_and_update().values().cloned().collect();
                News::Message(FromSafekeeper::Replicas(all))
            }
            _ = feedbacks.changed() => {
                let all = feedbacks.borrow_and_update().at(tokio::time::Instant::now());
                News::Message(FromSafekeeper::Feedback(all))
            }
        }
    };
    while let Some(news) = Handle::current().block_on(ended.run_until_cancelled(next())) {
        session.lock().tell(news)?;
    }
    Ok(())
}

impl Session {
    fn greet(&mut self) -> Result<(), WireError> {
        self.send(&FromSafekeeper::Hello {
            member: self.timeline.published().peer_state.member,
            wal_segment_size: self.timeline.identity.wal_segment_size,
        });
        let replies = self.timeline.step(Event::Connected).map_err(stopped)?;
        self.send_replies(replies);
        Ok(self.writer.flush()?)
    }

    /// Answers `first` and what has arrived with it. Returns how many bytes of WAL they had that
    /// was not committed yet, or `None` if the proposer has ended the stream.
    fn answer(
        &mut self,
        first: ClientMessage,
        reader: &mut Reader,
    ) -> Result<Option<u64>, WireError> {
        let Group { requests, part, is_last } = self.gather(first, reader)?;
        // A member that catches up must not be slowed down.
        let is_new = |request: &Request| match request {
            Request::Append { to, commit_lsn, .. } => to > commit_lsn,
            _ => false,
        };
        let partial = self.partial.as_ref().map(|partial| &partial.request).zip(part.as_ref());
        let all = requests.iter().map(|(request, wal)| (request, wal)).chain(partial);
        let new_bytes =
            all.filter(|(request, _)| is_new(request)).map(|(_, wal)| wal.len() as u64).sum();

        if !requests.is_empty() {
            let replies = self.timeline.handle(requests).map_err(stopped)?;
            self.send_replies(replies);
        }
        if let Some(wal) = part {
            let replies = self.take_part(wal).map_err(stopped)?;
            self.send_replies(replies);
        }

        let sent = self.writer.flush();
        self.timeline.wake_subscribers();
        Ok(sent.map(|()| (!is_last).then_some(new_bytes))?)
    }

    fn tell(&mut self, news: News) -> Result<(), WireError> {
        match news {
            News::Leadership => {
                let (term, generation) = *self.timeline.leadership().borrow();
                let replies = self.unasked_replies(term, generation)?;
                self.send_replies(replies);
            }
            News::Message(FromSafekeeper::Feedback(all))
                if all.is_empty() || !self.knows_feedback => {}
            News::Message(message) => self.send(&message),
        }
        Ok(self.writer.flush()?)
    }

    /// Puts a message into the buffer, which the next flush sends.
    fn send(&mut self, message: &FromSafekeeper) {
        self.writer.put(|out| message.encode(out));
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

    /// The requests in `first` and in everything that has already arrived after it.
    fn gather(&mut self, first: ClientMessage, reader: &mut Reader) -> Result<Group, WireError> {
        let mut group = Group::default();
        let mut group_bytes = 0;
        let mut message = first;

        loop {
            let body = match message {
                ClientMessage::CopyData(body) => body,
                ClientMessage::Query(_) => {
                    return Err(WireError::Protocol("a query during START_PROPOSER".into()));
                }
                ClientMessage::CopyDone | ClientMessage::CopyFail(_) | ClientMessage::Terminate => {
                    return Ok(Group { is_last: true, ..group });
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
                        return Ok(group);
                    }
                    group_bytes += wal.len();
                    group.requests.push((request, wal));
                }
                (ToSafekeeper::Part(wal), Some(_)) => {
                    group.part = Some(wal);
                    return Ok(group);
                }
                (ToSafekeeper::Read { term, from, len }, None) => {
                    // The answer stays in memory until the group ends.
                    self.send_wal(term, from, len)?;
                    return Ok(group);
                }
                _ => return Err(WireError::Protocol("a part of WAL where none belongs".into())),
            }

            if group.requests.len() >= GROUP_LEN_MAX || group_bytes >= GROUP_BYTES_MAX {
                return Ok(group);
            }
            message = match reader.arrived()? {
                Some(next) => next,
                None => return Ok(group),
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
    fn send_wal(&mut self, term: Term, from: Lsn, len: u32) -> Result<(), WireError> {
        let start_lsn = self.timeline.identity.start_lsn;
        let flush_lsn = self.timeline.published().peer_state.flush_lsn;
        let len = (len as usize).min(flush_lsn.bytes_since(from) as usize).min(WAL_PART_LEN_MAX);
        if from < start_lsn || len == 0 {
            return Err(WireError::Protocol(format!(
                "WAL from {from} on was asked for, and this member has {start_lsn} to {flush_lsn}"
            )));
        }

        match self.timeline.read_for_leader(term, from, len)? {
            Some(wal) => self.send(&FromSafekeeper::Wal { from, wal }),
            None => self.send(&FromSafekeeper::Reply(Reply::Refused(Refusal::StaleTerm {
                term: self.timeline.published().term,
            }))),
        }
        Ok(())
    }
}
