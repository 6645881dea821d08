//! One connection to the pageserver. It carries many questions at once and reconnects whenever it
//! breaks.
//!
//! Each question is a request of its own, so that a hit does not wait for a miss. A question that
//! was in flight when the connection broke gets no answer, and its sender asks again.
//!
//! The connection is also the compute's lease on history, and keeps its timeline awake. It reports
//! the LSN at which the compute reads even while there are no questions.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use types::{BLOCK_SIZE, Backoff, BlockNumber, FileTag, Fork, Lsn, Priority, Term, TimelineId};
use wire::client::{Address, Client, CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::pages::{
    PRIORITY_PARAMETER, Reason, Request, RequestBody, Response, ResponseBody, Snapshot, Versions,
};
use wire::problems::{ProblemCode, Problems};
use wire::scratch::ScratchRequest;

/// A connection on which a question has waited this long is taken for dead.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Delay before reconnecting. It doubles up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_millis(5);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// Questions that may wait to be sent on one connection: as many as FUSE's `max_background`. More
/// wait at their senders.
const QUEUE_MAX: usize = 256;
/// How often to check whether the lease can advance.
pub const LEASE_INTERVAL: Duration = Duration::from_secs(1);
/// For how long after a wait for the object store more such waits are expected.
const STORE_DELAY_PERIOD: Duration = Duration::from_secs(10);

/// The pageserver, and the state that all connections to it share.
pub struct Destination {
    address: Address,
    /// Read again for each connection, so that a token can be replaced while a compute runs.
    token_file: PathBuf,
    timeline_id: TimelineId,
    term: watch::Receiver<Term>,
    commit_lsn: watch::Receiver<Lsn>,
    /// The oldest WAL needed by slots that the pageserver does not know of.
    pub slots_lsn: watch::Sender<Option<Lsn>>,
    last_error: Mutex<String>,
    /// Since when there is no connection.
    lost_at: Mutex<Option<Instant>>,
    problems: Problems,
    /// How long queries and scans have waited for their pages.
    pub answer_times: Mutex<AnswerTimes>,
    /// When the pageserver has last waited for the object store, and for how long.
    store_delay: Mutex<Option<(Instant, Duration)>>,
}

/// The time from questions to their answers, added up.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnswerTimes {
    /// All of it.
    pub all: Duration,
    /// The part that the pageserver has waited for the object store.
    pub store: Duration,
}

impl AnswerTimes {
    /// The object store's share of the time of the answers that came after `earlier`.
    pub fn store_share_since(self, earlier: AnswerTimes) -> f64 {
        (self.store - earlier.store)
            .div_duration_f64((self.all - earlier.all).max(Duration::from_nanos(1)))
    }
}

/// What a compute can ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Pages of one file.
    Pages {
        /// The file.
        file: FileTag,
        /// Numbers of the pages.
        blocks: Vec<BlockNumber>,
        /// They have not changed after this LSN.
        not_modified_since: Lsn,
        /// Decides which connection carries the question.
        priority: Priority,
    },
    /// Everything but the pages.
    Snapshot {
        /// As of exactly this LSN.
        at: Lsn,
        /// With the files of replication slots.
        needs_slots: bool,
    },
    /// Store these files of replication slots.
    KeepSlots(Bytes),
    /// As [`Question::Pages`], with the LSN of each page's last change.
    Versions {
        /// The file.
        file: FileTag,
        /// Numbers of the pages.
        blocks: Vec<BlockNumber>,
        /// They must include all changes up to this LSN.
        not_modified_since: Lsn,
    },
    /// One page as of exactly `at`. The answer is that to [`Question::Versions`].
    PastPage {
        /// The file.
        file: FileTag,
        /// Number of the page.
        block: BlockNumber,
        /// The position.
        at: Lsn,
    },
    /// Store this working set.
    KeepWorkingSet(Bytes),
    /// The working set that was stored last.
    WorkingSet,
    /// Something about scratch objects.
    Scratch(ScratchRequest),
}

/// What comes back. Pages always fit their question.
pub enum Answer {
    /// The pages that were asked for, laid end to end.
    Pages(Bytes),
    /// The snapshot.
    Snapshot(Box<Snapshot>),
    /// The files are kept.
    Kept,
    /// Pages with their versions.
    Versions(Versions),
    /// The working set.
    WorkingSet(Bytes),
    /// What a [`ScratchRequest`] says.
    Scratch(Bytes),
    /// The pageserver refused the request.
    Refused {
        /// What follows from that.
        reason: Reason,
        /// Why, for people.
        message: String,
    },
}

struct Call {
    question: Question,
    answer: oneshot::Sender<Answer>,
}

/// One request that is under way.
struct Sent {
    at: Instant,
    /// How many pages the answer must have; zero if it is no [`Answer::Pages`].
    pages: usize,
    /// What the pageserver has said of its wait for the object store.
    store_wait: Duration,
    answer: oneshot::Sender<Answer>,
}

/// The requests that are under way on one connection, by id.
type Pending = Mutex<BTreeMap<u64, Sent>>;

/// A handle to the task that runs one connection. The task ends when the handle is dropped.
pub struct Connection(mpsc::Sender<Call>);

impl Connection {
    /// Starts to connect and returns at once. Call it inside a tokio runtime.
    pub fn start(pageserver: Arc<Destination>, priority: Priority) -> Connection {
        let (sender, calls) = mpsc::channel(QUEUE_MAX);
        wire::task::spawn(serve(pageserver, priority, calls));
        Connection(sender)
    }

    /// Asks once. `None`: the connection broke, so ask again.
    pub async fn ask(&self, question: Question) -> Option<Answer> {
        let (sender, answer) = oneshot::channel();
        self.0.send(Call { question, answer: sender }).await.ok()?;
        answer.await.ok()
    }
}

impl fmt::Display for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Question::Snapshot { at, .. } => write!(f, "the snapshot at {at}"),
            Question::KeepSlots(_) => write!(f, "keeping replication slots"),
            Question::KeepWorkingSet(_) => write!(f, "keeping the working set"),
            Question::WorkingSet => write!(f, "the working set"),
            Question::Scratch(_) => write!(f, "a request for scratch objects"),
            Question::PastPage { file, block, at } => write!(f, "block {block} of {file} at {at}"),
            Question::Pages { file, blocks, .. } | Question::Versions { file, blocks, .. } => {
                match blocks[..] {
                    [block] => write!(f, "block {block} of {file}"),
                    [first, .., last] => {
                        write!(f, "{} blocks from {first} to {last} of {file}", blocks.len())
                    }
                    [] => write!(f, "no blocks of {file}"),
                }
            }
        }
    }
}

impl Destination {
    /// Describes the pageserver at `address`, without connecting. `term` and `commit_lsn` follow
    /// this compute's current values.
    pub fn new(
        address: Address,
        token_file: PathBuf,
        timeline_id: TimelineId,
        term: watch::Receiver<Term>,
        commit_lsn: watch::Receiver<Lsn>,
        problems: Problems,
    ) -> Arc<Destination> {
        let last_error = Mutex::new("none".into());
        let slots_lsn = watch::Sender::new(None);
        Arc::new(Destination {
            address,
            token_file,
            timeline_id,
            term,
            commit_lsn,
            slots_lsn,
            last_error,
            lost_at: Mutex::new(None),
            answer_times: Mutex::default(),
            store_delay: Mutex::default(),
            problems,
        })
    }

    /// The term in which this compute writes.
    pub fn term(&self) -> Term {
        *self.term.borrow()
    }

    /// The newest LSN as of which this compute may read.
    pub fn read_lsn(&self) -> Lsn {
        *self.commit_lsn.borrow()
    }

    /// The last error, for messages about questions that were never answered.
    pub fn last_error(&self) -> String {
        self.last_error.lock().clone()
    }

    /// Notes an error for [`Destination::last_error`].
    pub fn set_last_error(&self, error: String) {
        *self.last_error.lock() = error;
    }

    /// The last wait for the object store; zero if there has been none lately.
    pub fn store_delay(&self) -> Duration {
        let recent = self.store_delay.lock().filter(|(at, _)| at.elapsed() < STORE_DELAY_PERIOD);
        recent.map_or(Duration::ZERO, |(_, delay)| delay)
    }

    /// How long there has been no connection.
    pub fn unreachable_for(&self) -> Duration {
        self.lost_at().map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn lost_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.lost_at.lock()
    }

    async fn connect(&self, priority: Priority) -> Result<(CopyReader, CopyWriter), WireError> {
        let token = wire::auth::read_token(&self.token_file)?;
        let options = format!("timeline_id={}", self.timeline_id);
        let parameters = [
            ("user", "varve"),
            ("application_name", "compute_ctl"),
            ("options", options.as_str()),
            (PRIORITY_PARAMETER, priority.name()),
        ];
        let client = Client::connect(&self.address, &parameters, &token).await?;
        client.copy_both(&format!("pagestream {}", self.timeline_id)).await
    }
}

/// Keeps the connection open until its handle is dropped.
async fn serve(pageserver: Arc<Destination>, priority: Priority, mut calls: mpsc::Receiver<Call>) {
    let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
    while !calls.is_closed() {
        let ended = match timeout(SILENCE_MAX, pageserver.connect(priority)).await {
            Ok(Ok((reader, writer))) => {
                backoff.reset();
                *pageserver.lost_at() = None;
                pageserver.problems.clear(ProblemCode::PageserverAway, "");
                let pending = Pending::default();
                // When this ends, the callers still in `pending` see their channels close and ask
                // again.
                tokio::select! {
                    ended = send_calls(&pageserver, writer, &mut calls, &pending) => ended,
                    ended = receive_answers(&pageserver, priority, reader, &pending) => ended,
                }
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(WireError::Protocol(format!("{} does not answer", pageserver.address))),
        };

        let Err(error) = ended else { return };
        tracing::warn!(
            pageserver = %pageserver.address,
            %error,
            "page stream lost, connecting again"
        );
        pageserver.set_last_error(error.to_string());
        if pageserver.lost_at().get_or_insert_with(Instant::now).elapsed() > DELAY_MAX {
            let message = format!(
                "pages that are not on local disk cannot be read: no connection to the pageserver \
                 at {}: {error}",
                pageserver.address
            );
            pageserver.problems.set(ProblemCode::PageserverAway, "", message);
        }

        sleep(backoff.next_delay()).await;
    }
}

/// Sends questions, all queued ones together. Returns `Ok` when the connection's handle is dropped.
async fn send_calls(
    pageserver: &Destination,
    mut writer: CopyWriter,
    calls: &mut mpsc::Receiver<Call>,
    pending: &Pending,
) -> Result<(), WireError> {
    let mut id = 0;
    let mut new_calls = Vec::new();
    let mut lease_ticks = interval(LEASE_INTERVAL);
    lease_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lease = None;

    loop {
        tokio::select! {
            count = calls.recv_many(&mut new_calls, QUEUE_MAX) => {
                if count == 0 {
                    return Ok(());
                }
                new_calls.retain(|call| !call.answer.is_closed());
            }
            _ = lease_ticks.tick() => {
                let read_lsn = pageserver.read_lsn();
                let slots_lsn = *pageserver.slots_lsn.borrow();
                if lease.replace((read_lsn, slots_lsn)) == Some((read_lsn, slots_lsn)) {
                    continue;
                }
                let question = lease_question(slots_lsn.unwrap_or_default().min(read_lsn));
                new_calls.push(Call { question, answer: oneshot::channel().0 });
            }
        }

        for Call { question, answer } in new_calls.drain(..) {
            let pages =
                if let Question::Pages { blocks, .. } = &question { blocks.len() } else { 0 };
            id += 1;
            // Read before the request is encoded: while the commit LSN is borrowed, the proposer
            // waits.
            let term = pageserver.term();
            let commit_lsn = pageserver.read_lsn();
            let encode =
                |question, out: &mut BytesMut| request(id, question, term, commit_lsn).encode(out);
            match question {
                // It ends its request, and is too large to be copied into a buffer that stays.
                Question::KeepWorkingSet(list) => {
                    let head = Question::KeepWorkingSet(Bytes::new());
                    writer.put_with_tail(b'd', |out| encode(head, out), vec![list]);
                }
                _ => writer.put(b'd', |out| encode(question, out)),
            }
            pending
                .lock()
                .insert(id, Sent { at: Instant::now(), pages, store_wait: Duration::ZERO, answer });
        }

        writer.flush().await?;
    }
}

/// Asks for nothing, and so only moves the lease (see [`wire::pages`]).
fn lease_question(slots_lsn: Lsn) -> Question {
    Question::Pages {
        file: FileTag::new(0, 0, 0, Fork::Main),
        blocks: Vec::new(),
        not_modified_since: slots_lsn,
        priority: Priority::Background,
    }
}

/// A question as the pageserver gets it, with the interval of LSNs in which the answer is right.
fn request(id: u64, question: Question, term: Term, commit_lsn: Lsn) -> Request {
    // Slots are sent only to a reader that names a term.
    let term =
        if let Question::Snapshot { needs_slots: false, .. } = question { Term(0) } else { term };
    let (not_modified_since, read_lsn, body) = match question {
        Question::Snapshot { at, .. } => (at, at, RequestBody::GetSnapshot),
        Question::KeepSlots(files) => (Lsn::INVALID, commit_lsn, RequestBody::KeepSlots(files)),
        Question::Pages { file, blocks, not_modified_since, .. } => (
            not_modified_since,
            commit_lsn.max(not_modified_since),
            RequestBody::GetPages { file, blocks },
        ),
        Question::Versions { file, blocks, not_modified_since } => (
            not_modified_since,
            commit_lsn.max(not_modified_since),
            RequestBody::GetVersions { file, blocks },
        ),
        Question::PastPage { file, block, at } => {
            (at, at, RequestBody::GetVersions { file, blocks: vec![block] })
        }
        Question::KeepWorkingSet(list) => {
            (Lsn::INVALID, commit_lsn, RequestBody::KeepWorkingSet(list))
        }
        Question::WorkingSet => (Lsn::INVALID, commit_lsn, RequestBody::GetWorkingSet),
        Question::Scratch(request) => (Lsn::INVALID, commit_lsn, RequestBody::Scratch(request)),
    };
    Request { id, term, not_modified_since, read_lsn, body }
}

async fn receive_answers(
    pageserver: &Destination,
    priority: Priority,
    mut reader: CopyReader,
    pending: &Pending,
) -> Result<(), WireError> {
    loop {
        let message = match timeout(SILENCE_MAX, reader.next()).await {
            Ok(message) => message?.ok_or_else(|| {
                WireError::Protocol("the pageserver ended the page stream".into())
            })?,
            Err(_) => {
                let pending = pending.lock();
                if pending.values().any(|sent| sent.at.elapsed() >= SILENCE_MAX) {
                    return Err(WireError::Protocol(
                        "the pageserver has stopped responding".into(),
                    ));
                }
                continue;
            }
        };

        let response =
            Response::decode(message).map_err(|error| WireError::Protocol(error.to_string()))?;
        let sent = pending.lock().remove(&response.id);
        let sent = sent.ok_or_else(|| {
            WireError::Protocol(format!("an answer to {}, which was not requested", response.id))
        })?;
        if let ResponseBody::Waited(store_wait) = response.body {
            *pageserver.store_delay.lock() = Some((Instant::now(), store_wait));
            pending.lock().insert(response.id, Sent { store_wait, ..sent });
            continue;
        }
        if sent.pages > 0 && priority != Priority::Background {
            let time = sent.at.elapsed();
            let mut times = pageserver.answer_times.lock();
            times.all += time;
            times.store += sent.store_wait.min(time);
        }
        deliver(sent, response.body)?;
    }
}

/// Hands an answer to its caller, which may have given up since.
fn deliver(sent: Sent, body: ResponseBody) -> Result<(), WireError> {
    let answer = match body {
        _ if sent.answer.is_closed() => return Ok(()),
        ResponseBody::Pages { pages, .. }
            if sent.pages > 0 && pages.len() == sent.pages * BLOCK_SIZE =>
        {
            Answer::Pages(pages)
        }
        ResponseBody::Snapshot(snapshot) if sent.pages == 0 => Answer::Snapshot(snapshot),
        ResponseBody::Kept if sent.pages == 0 => Answer::Kept,
        ResponseBody::Versions(versions) if sent.pages == 0 => Answer::Versions(versions),
        ResponseBody::WorkingSet(list) if sent.pages == 0 => Answer::WorkingSet(list),
        ResponseBody::Scratch(bytes) if sent.pages == 0 => Answer::Scratch(bytes),
        ResponseBody::Error { reason, message } => Answer::Refused { reason, message },
        _ => return Err(WireError::Protocol("a response that does not match its request".into())),
    };
    let _ = sent.answer.send(answer);
    Ok(())
}
