//! Asks the pageserver for pages, until it answers.
//!
//! A question is retried after a lost connection, a restart of the pageserver or the answer "busy",
//! until [`DEADLINE`] has passed. A question about transaction states is retried without limit.
//! Reading changes nothing, so asking twice is harmless. The answer "another compute has taken
//! over" is final.
//!
//! Every question carries the proposer's term and the interval `[not_modified_since, read_lsn]`
//! (see [`wire::pages`]). `read_lsn` is this compute's own commit LSN at the moment of sending, so
//! a compute that has lost an election without noticing never sees its successor's pages (hazards
//! H-P11, H-D6). A replica's is the LSN that it has replayed.
//!
//! This module knows nothing of files, FUSE or the contents of pages. It builds on [`connection`].

mod connection;

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;
use types::{Backoff, BlockNumber, FileTag, Lsn, Priority, Term};
use wire::pages::{BLOCKS_PER_REQUEST_MAX, Reason, Snapshot, Versions};
use wire::problems::Problems;
use wire::scratch::ScratchRequest;

use self::connection::{Answer, Connection, Destination, Question};
pub use self::connection::{AnswerTimes, LEASE_INTERVAL};
use crate::Config;
use crate::endpoint::standstill::sleep_awake;

/// How long one question may take, including retries. A backend that waits for a page cannot be
/// cancelled, so there must be a limit. This one is long enough for a restart of the pageserver.
const DEADLINE: Duration = Duration::from_secs(60);
/// The limit once the pageserver has been unreachable for that long: more waiting would not help.
const DEADLINE_UNREACHABLE: Duration = Duration::from_secs(5);
/// Delay before the first retry. It doubles up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_millis(5);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// A question for more pages than this is one of a scan or a prefetch.
const FEW_PAGES: usize = 16;

/// Why there are no pages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageClientError {
    /// Another compute writes this timeline now. Final: this one has to stop.
    #[error("another compute has taken over this timeline: {0}")]
    Fenced(String),
    /// Garbage collection has passed the position at which this compute reads. Final: it has to
    /// stop.
    #[error(
        "this compute reads at a position that has left the branch's history: {0}. A new start \
         begins at the branch's current end"
    )]
    Expired(String),
    /// The pageserver cannot answer this question, now or later.
    #[error("the pageserver refuses {question}: {message}")]
    Refused {
        /// What was asked.
        question: String,
        /// Why, in terms of what to do.
        reason: Reason,
        /// Why, for people.
        message: String,
    },
    /// No answer in time.
    #[error("the pageserver does not answer for {question}; last error: {last_error}")]
    Unreachable {
        /// What was asked.
        question: String,
        /// The last error of any connection.
        last_error: String,
    },
}

/// Where pages come from.
#[async_trait]
pub trait PageSource: Send + Sync {
    /// The pages with the numbers `blocks` (at most [`BLOCKS_PER_REQUEST_MAX`]) of `file`, in that
    /// order, laid end to end.
    ///
    /// The caller asserts that they have not changed after `not_modified_since`. For a page that
    /// this compute has never had, that is the LSN of the snapshot.
    async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Bytes, PageClientError>;

    /// The same for warming, which all other reads overtake.
    async fn get_pages_ahead(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Bytes, PageClientError> {
        self.get_pages(file, blocks, not_modified_since).await
    }

    /// How long all calls of [`PageSource::get_pages`] have taken.
    fn answer_times(&self) -> AnswerTimes {
        AnswerTimes::default()
    }

    /// How long pages have lately had to wait for the object store.
    fn store_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Stores the files of all replication slots for the next compute; see
    /// `crate::replication::slots`.
    async fn keep_slots(&self, files: Bytes) -> Result<(), PageClientError>;

    /// As [`PageSource::get_pages`], with the LSN of each page's last change. A block that does not
    /// exist is no error. A source that knows no versions has none for any block.
    async fn get_versions(
        &self,
        _file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Versions, PageClientError> {
        let pages = vec![0; blocks.len() * types::BLOCK_SIZE].into();
        Ok(Versions { lsn: not_modified_since, changed_at: vec![None; blocks.len()], pages })
    }

    /// One page as of exactly `at`; `None` if that has left the retention period.
    async fn get_past_page(
        &self,
        _file: FileTag,
        _block: BlockNumber,
        _at: Lsn,
    ) -> Result<Option<Bytes>, PageClientError> {
        Ok(None)
    }

    /// The newest LSN as of which pages may be read. It is zero if the source follows no WAL.
    fn read_lsn(&self) -> Lsn {
        Lsn::INVALID
    }

    /// The term of the primary that asks, or zero.
    fn term(&self) -> Term {
        Term(0)
    }

    /// The answer to a request for scratch objects.
    async fn ask_scratch(&self, request: ScratchRequest) -> Result<Bytes, PageClientError> {
        Err(invalid(&Question::Scratch(request), "it keeps none".into()))
    }
}

/// A pageserver client that retries, over a small pool of connections. Dropping it closes them.
pub struct PageClient {
    pageserver: Arc<Destination>,
    /// For [`FEW_PAGES`], so that those do not wait behind a scan. The pageserver answers each
    /// connection on one core at a time, and on a small machine one gathers larger batches.
    foreground: Pool,
    /// For scans, snapshots and replication slots.
    bulk: Pool,
    /// For comparisons and working sets. No query waits behind those, and a pageserver of an
    /// earlier version ends a connection on which it gets them. Opened when it is first needed.
    background: OnceLock<Connection>,
    /// For warming, so that evictions do not wait behind it.
    warming: OnceLock<Connection>,
    /// For storing and deleting scratch objects, which a pageserver of an earlier version does not
    /// know either.
    scratch: OnceLock<Connection>,
}

/// Connections that questions take in turn.
struct Pool {
    connections: Vec<Connection>,
    questions: AtomicUsize,
}

impl Pool {
    fn start(pageserver: &Arc<Destination>, priority: Priority, count: usize) -> Pool {
        let connections =
            (0..count).map(|_| Connection::start(pageserver.clone(), priority)).collect();
        Pool { connections, questions: AtomicUsize::new(0) }
    }

    fn next(&self) -> &Connection {
        &self.connections[self.questions.fetch_add(1, Ordering::Relaxed) % self.connections.len()]
    }
}

impl PageClient {
    /// Starts to connect and returns at once; errors show with the first question. Call it inside a
    /// tokio runtime.
    pub fn new(
        config: &Config,
        term: watch::Receiver<Term>,
        commit_lsn: watch::Receiver<Lsn>,
        problems: Problems,
    ) -> Arc<PageClient> {
        let address = config.sockets().role_address(&config.pageserver.listen_pg);
        PageClient::start(Destination::new(
            address,
            config.token_file.clone(),
            config.timeline_id,
            term,
            commit_lsn,
            problems,
        ))
    }

    fn start(pageserver: Arc<Destination>) -> Arc<PageClient> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(PageClient {
            foreground: Pool::start(&pageserver, Priority::Query, (cores / 2).clamp(1, 2)),
            bulk: Pool::start(&pageserver, Priority::Scan, 2),
            pageserver,
            background: OnceLock::new(),
            warming: OnceLock::new(),
            scratch: OnceLock::new(),
        })
    }

    /// Everything that a compute needs to start but the pages, as of exactly `at`. It has the files
    /// of replication slots only if `needs_slots` is set.
    pub async fn get_snapshot(
        &self,
        at: Lsn,
        needs_slots: bool,
    ) -> Result<Snapshot, PageClientError> {
        let question = Question::Snapshot { at, needs_slots };
        match self.ask(question.clone()).await? {
            Answer::Snapshot(snapshot) if snapshot.lsn == at => Ok(*snapshot),
            Answer::Snapshot(snapshot) => {
                Err(invalid(&question, format!("it is as of {}", snapshot.lsn)))
            }
            _ => Err(mismatch(&question)),
        }
    }

    /// The working set of the last primary of this branch or of its parent; empty if there is none.
    pub async fn get_working_set(&self) -> Result<Bytes, PageClientError> {
        match self.ask(Question::WorkingSet).await? {
            Answer::WorkingSet(list) => Ok(list),
            _ => Err(mismatch(&Question::WorkingSet)),
        }
    }

    /// Stores the working set for later computes.
    pub async fn keep_working_set(&self, list: Bytes) -> Result<(), PageClientError> {
        self.ask(Question::KeepWorkingSet(list)).await.map(drop)
    }

    async fn ask_for_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
        priority: Priority,
    ) -> Result<Bytes, PageClientError> {
        if blocks.is_empty() {
            return Ok(Bytes::new());
        }

        let question =
            Question::Pages { file, blocks: blocks.to_vec(), not_modified_since, priority };
        if blocks.len() > BLOCKS_PER_REQUEST_MAX {
            return Err(invalid(
                &question,
                format!("{} pages are too many for one request", blocks.len()),
            ));
        }

        match self.ask(question).await? {
            Answer::Pages(pages) => Ok(pages),
            _ => unreachable!("the answer was checked against the question when it came"),
        }
    }

    fn connection_for(&self, question: &Question) -> &Connection {
        let start = || Connection::start(self.pageserver.clone(), Priority::Background);
        match question {
            Question::Versions { .. }
            | Question::PastPage { .. }
            | Question::KeepWorkingSet(_)
            | Question::WorkingSet => self.background.get_or_init(start),
            Question::Pages { priority: Priority::Background, .. } => {
                self.warming.get_or_init(start)
            }
            Question::Pages { priority: Priority::Query, .. } => self.foreground.next(),
            Question::Pages { .. }
            | Question::Snapshot { .. }
            | Question::KeepSlots(_)
            | Question::Scratch(ScratchRequest::Get { .. }) => self.bulk.next(),
            Question::Scratch(_) => self.scratch.get_or_init(start),
        }
    }

    /// Asks the pageserver to retain the WAL from `lsn` on, for replication slots whose files it
    /// does not get.
    pub fn hold_wal(&self, lsn: Option<Lsn>) {
        self.pageserver.slots_lsn.send_replace(lsn);
    }

    /// Returns when `question` has to be given up.
    async fn deadline(&self, question: &Question) {
        // Postgres looks up transaction states at points where it cannot tolerate an error: a
        // failing `COMMIT PREPARED` would bring down the whole server.
        if matches!(question, Question::Pages { file, .. } if file.as_slru().is_some()) {
            return pending().await;
        }
        sleep_awake(
            DEADLINE.saturating_sub(self.pageserver.unreachable_for()).max(DEADLINE_UNREACHABLE),
        )
        .await;
    }

    /// Retries until there is a final answer or the deadline has passed.
    async fn ask(&self, question: Question) -> Result<Answer, PageClientError> {
        let mut deadline = pin!(self.deadline(&question));
        let mut backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        let mut was_expired = false;

        loop {
            let connection = self.connection_for(&question);
            let term = self.pageserver.term();
            let answer = tokio::select! {
                biased;
                answer = connection.ask(question.clone()) => answer,
                () = &mut deadline => {
                    return Err(PageClientError::Unreachable {
                        question: question.to_string(),
                        last_error: self.pageserver.last_error(),
                    });
                }
            };

            match answer {
                // The connection broke.
                None => {}
                Some(Answer::Refused { reason, message }) => match reason {
                    // The successor is this compute itself, after the quorum's members have
                    // changed.
                    Reason::Fenced if self.pageserver.term() > term => continue,
                    Reason::Fenced => return Err(PageClientError::Fenced(message)),
                    Reason::Busy => self.pageserver.set_last_error(message),
                    // The retry carries a fresher commit LSN. If that is too old as well, the
                    // timeline has advanced without this compute. A successor would have been
                    // reported first, by its term.
                    Reason::Expired if was_expired => {
                        return Err(PageClientError::Expired(message));
                    }
                    Reason::Expired => was_expired = true,
                    Reason::NotFound | Reason::Unreadable | Reason::Invalid => {
                        return Err(PageClientError::Refused {
                            question: question.to_string(),
                            reason,
                            message,
                        });
                    }
                },
                Some(answer) => return Ok(answer),
            }

            sleep(backoff.next_delay()).await;
        }
    }
}

fn invalid(question: &Question, message: String) -> PageClientError {
    PageClientError::Refused { question: question.to_string(), reason: Reason::Invalid, message }
}

fn mismatch(question: &Question) -> PageClientError {
    invalid(question, "its answer is to another kind of question".into())
}

#[async_trait]
impl PageSource for PageClient {
    async fn get_pages(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Bytes, PageClientError> {
        let priority = if blocks.len() <= FEW_PAGES { Priority::Query } else { Priority::Scan };
        self.ask_for_pages(file, blocks, not_modified_since, priority).await
    }

    async fn get_pages_ahead(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Bytes, PageClientError> {
        self.ask_for_pages(file, blocks, not_modified_since, Priority::Background).await
    }

    fn answer_times(&self) -> AnswerTimes {
        *self.pageserver.answer_times.lock()
    }

    fn store_delay(&self) -> Duration {
        self.pageserver.store_delay()
    }

    async fn keep_slots(&self, files: Bytes) -> Result<(), PageClientError> {
        self.ask(Question::KeepSlots(files)).await.map(drop)
    }

    async fn get_versions(
        &self,
        file: FileTag,
        blocks: &[BlockNumber],
        not_modified_since: Lsn,
    ) -> Result<Versions, PageClientError> {
        let question = Question::Versions { file, blocks: blocks.to_vec(), not_modified_since };
        match self.ask(question.clone()).await? {
            Answer::Versions(versions) if versions.changed_at.len() == blocks.len() => Ok(versions),
            _ => Err(mismatch(&question)),
        }
    }

    async fn get_past_page(
        &self,
        file: FileTag,
        block: BlockNumber,
        at: Lsn,
    ) -> Result<Option<Bytes>, PageClientError> {
        let question = Question::PastPage { file, block, at };
        match self.ask(question.clone()).await {
            Ok(Answer::Versions(versions)) => Ok(Some(versions.pages)),
            Ok(_) => Err(mismatch(&question)),
            Err(PageClientError::Expired(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn read_lsn(&self) -> Lsn {
        self.pageserver.read_lsn()
    }

    fn term(&self) -> Term {
        self.pageserver.term()
    }

    async fn ask_scratch(&self, request: ScratchRequest) -> Result<Bytes, PageClientError> {
        let question = Question::Scratch(request);
        match self.ask(question.clone()).await? {
            Answer::Scratch(bytes) => Ok(bytes),
            _ => Err(mismatch(&question)),
        }
    }
}

#[cfg(test)]
mod tests;
