//! Answers the requests of one compute: pages, snapshots, and what it leaves for the next compute.
//!
//! The path of a request for pages, which [`crate::listeners::page_service`] has let in:
//! 1. [`serve`] takes all requests that have arrived. While they are answered, the next ones gather
//!    in the socket
//! 2. [`Session::begin`] checks them. Those that can be answered at once become a batch, or one
//!    each if the object store is remote; those that must wait for WAL continue alone
//!    ([`answer_late`])
//! 3. [`answer_batch`] lets [`crate::rules::interval`] choose as few LSNs as possible, since
//!    storage is searched once for each
//! 4. [`answer_at`] reads the pages ([`Timeline::pages`])
//!
//! A request that waits holds up no other: it has no thread and no memory for pages meanwhile
//! (hazard H-D21). All of a connection's work lives in one task and ends with it.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bucket::BucketError;
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::{OptionFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt as _};
use layers::Reader;
use tokio::io::{AsyncRead, AsyncWrite, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use types::{BLOCK_SIZE, BlockNumber, FileTag, Lsn, Priority, Term};
use wire::frame::{MessageWriter, WireError};
use wire::pages::{PRIORITY_PARAMETER, Request, RequestBody, Response, ResponseBody, Versions};
use wire::scratch::ScratchRequest;
use wire::server::{ClientMessage, CopyReader, Startup};

use crate::error::ReadError;
use crate::rules::interval::{Interval, group_by_lsn};
use crate::rules::leases::Lease;
use crate::shared::context::Context;
use crate::timeline::Timeline;
use crate::timeline::reading::priority_of;

/// Most requests that are answered together. FUSE sends at most 256 at a time; more would only
/// delay the first.
const BATCH_REQUESTS_MAX: usize = 256;
/// A batch accepts no further request once it asks for this many pages, so that they are sent while
/// the processor's cache has them.
const BATCH_PAGES_MAX: usize = 128;
/// Batches of one connection that are answered at the same time. Each of FUSE's reads may be one,
/// and wait for the object store.
const BATCHES_MAX: usize = 512;
/// Requests of one connection that wait for something; more are told to come back. Four times what
/// a compute keeps outstanding.
const WAITING_MAX: usize = 1024;
/// Those of them that bring files to keep. These can be large.
const WAITING_WITH_FILES_MAX: usize = 4;
/// Answers wait in memory until the peer takes them; above this, nothing new is read from it.
/// Pages that are built far ahead would leave the processor's cache before they are sent.
const UNSENT_BYTES_MAX: usize = 128 << 10;

/// Pages that one connection may have in memory, from their lookup until they are sent: 64 MiB.
/// Work beyond that waits and holds nothing.
const PAGES_MAX: usize = 8192;
/// A snapshot counts as this many pages: it lists every file.
const SNAPSHOT_PAGES: usize = 1024;

/// The files of replication slots, while they are read for a compute that is about to ask for them.
pub type EarlySlots = Option<AbortOnDropHandle<Result<Bytes, BucketError>>>;

/// Serves `reader` until the peer is gone, or the timeline is closed here.
pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    context: Arc<Context>,
    timeline: Arc<Timeline>,
    startup: &Startup,
    early_slots: EarlySlots,
    mut reader: CopyReader<S>,
    mut writer: MessageWriter<WriteHalf<S>>,
) -> Result<(), WireError> {
    let claims = &startup.claims;
    let closing = timeline.closing.clone();
    let lease = timeline.leases.take_for_compute(claims.sub.clone());
    // After a crash the next start must check for this compute's WAL, and wait for its lease. No
    // read waits for that note, and if it fails, upkeep repeats it.
    let shared = context.clone();
    let id = timeline.id;
    let mut noting = pin!(shared.agenda.begin_work(id).fuse());

    let mut session = Session {
        context,
        timeline,
        lease,
        can_write: claims.can_write(),
        priority: startup.parameter(PRIORITY_PARAMETER).and_then(Priority::named),
        early_slots,
        page_memory: Arc::new(Semaphore::new(PAGES_MAX)),
        unsent: Vec::new(),
        running: FuturesUnordered::new(),
        batches: 0,
        waiting: 0,
        waiting_with_files: 0,
    };

    loop {
        if writer.queued() < UNSENT_BYTES_MAX {
            session.unsent.clear();
        }

        // Work that is closest to completion has priority.
        tokio::select! {
            biased;
            () = closing.cancelled() => return Ok(()),
            sent = writer.flush(), if writer.queued() > 0 => sent?,
            Some(finished) = session.running.next() => {
                queue(&mut writer, session.finish(finished));
                // What else has finished by now goes out in the same packet.
                while writer.queued() < UNSENT_BYTES_MAX
                    && let Some(Some(finished)) = session.running.next().now_or_never()
                {
                    queue(&mut writer, session.finish(finished));
                }
                if session.priority > Some(Priority::Query) {
                    // Queries need this thread too.
                    tokio::task::yield_now().await;
                }
            }
            message = reader.next(),
                if session.batches < BATCHES_MAX && writer.queued() < UNSENT_BYTES_MAX =>
            {
                let Some(requests) = gather(&mut reader, message?)? else { return Ok(()) };
                queue(&mut writer, session.begin(requests));
            }
            _ = &mut noting => {}
        }
    }
}

/// The request in `first`, and those that have arrived behind it; `None` if the peer has ended the
/// stream.
fn gather<S: AsyncRead + AsyncWrite + Unpin>(
    reader: &mut CopyReader<S>,
    first: Option<ClientMessage>,
) -> Result<Option<Vec<Request>>, WireError> {
    let Some(first) = decode(first)? else { return Ok(None) };
    let mut page_count = first.body.pages();
    let mut requests = vec![first];

    while requests.len() < BATCH_REQUESTS_MAX
        && page_count < BATCH_PAGES_MAX
        && let Some(message) = reader.next().now_or_never()
    {
        let Some(request) = decode(message?)? else { return Ok(None) };
        page_count += request.body.pages();
        requests.push(request);
    }
    Ok(Some(requests))
}

/// The request in a message; `None` if the peer has ended the stream.
fn decode(message: Option<ClientMessage>) -> Result<Option<Request>, WireError> {
    match message {
        Some(ClientMessage::CopyData(body)) => {
            Request::decode(body).map(Some).map_err(|error| WireError::Protocol(error.to_string()))
        }
        None | Some(ClientMessage::CopyDone | ClientMessage::Terminate) => Ok(None),
        Some(ClientMessage::CopyFail(reason)) => {
            Err(WireError::Protocol(format!("the client aborted: {reason}")))
        }
        Some(ClientMessage::Query(_)) => {
            Err(WireError::Protocol("a query inside of a page stream".into()))
        }
    }
}

fn queue<S: AsyncWrite + Unpin>(writer: &mut MessageWriter<S>, answers: Vec<Answer>) {
    for answer in answers {
        match answer {
            Answer::Delayed(notice, answer) => queue(writer, vec![Answer::Other(notice), *answer]),
            Answer::Pages { id, lsn, pages } => {
                let head = Response { id, body: ResponseBody::Pages { lsn, pages: Bytes::new() } };
                writer.put_with_tail(b'd', |out| head.encode(out), pages);
            }
            Answer::Other(response) => writer.put(b'd', |out| response.encode(out)),
        }
    }
}

/// A [`Response`] that is to be sent. Pages are sent from where they were unpacked or built.
enum Answer {
    Pages {
        id: u64,
        lsn: Lsn,
        pages: Vec<Bytes>,
    },
    Other(Response),
    /// A [`ResponseBody::Waited`], and then the answer.
    Delayed(Response, Box<Answer>),
}

impl Answer {
    /// Adds how long `reader` has waited for the object store, if the peer has named a `priority`.
    fn after(self, reader: &Reader, priority: Option<Priority>) -> Answer {
        match self {
            Answer::Pages { id, .. } | Answer::Other(Response { id, .. })
                if priority.is_some() && !reader.waited().is_zero() =>
            {
                Answer::Delayed(
                    Response { id, body: ResponseBody::Waited(reader.waited()) },
                    Box::new(self),
                )
            }
            _ => self,
        }
    }
}

fn refusal(id: u64, error: ReadError) -> Answer {
    Answer::Other(Response {
        id,
        body: ResponseBody::Error { reason: error.reason, message: error.message },
    })
}

/// A request for pages that has passed all checks.
struct PageRequest {
    id: u64,
    interval: Interval,
    file: FileTag,
    blocks: Vec<BlockNumber>,
}

/// A request that may have to wait.
struct LateRequest {
    id: u64,
    term: Term,
    interval: Interval,
    body: RequestBody,
    early_slots: EarlySlots,
}

/// A share of the connection's [`PAGES_MAX`] pages; `None` for answers without pages.
type PageMemory = Option<OwnedSemaphorePermit>;

/// Answers that can be sent, with the memory that they take.
enum Finished {
    Batch(Vec<Answer>, PageMemory),
    /// A request that had to wait for something.
    Single {
        answer: Answer,
        memory: PageMemory,
        has_files: bool,
    },
}

const fn has_files(body: &RequestBody) -> bool {
    matches!(
        body,
        RequestBody::KeepSlots(_)
            | RequestBody::KeepWorkingSet(_)
            | RequestBody::Scratch(ScratchRequest::Put { .. } | ScratchRequest::Sweep { .. })
    )
}

/// What one connection is doing.
struct Session {
    context: Arc<Context>,
    timeline: Arc<Timeline>,
    /// Follows the `read_lsn` of the requests.
    lease: Lease,
    /// The peer's token is that of the timeline's compute.
    can_write: bool,
    /// `None` for computes of earlier versions, and other readers.
    priority: Option<Priority>,
    /// For the first request for a snapshot.
    early_slots: EarlySlots,
    /// One permit for each of [`PAGES_MAX`] pages.
    page_memory: Arc<Semaphore>,
    /// The memory of answers that may not have been sent yet.
    unsent: Vec<PageMemory>,
    running: FuturesUnordered<Pin<Box<dyn Future<Output = Finished> + Send>>>,
    /// How many of `running` are batches.
    batches: usize,
    /// How many of `running` are single requests.
    waiting: usize,
    /// How many of those bring files.
    waiting_with_files: usize,
}

impl Session {
    fn finish(&mut self, finished: Finished) -> Vec<Answer> {
        let (responses, memory) = match finished {
            Finished::Batch(responses, memory) => {
                self.batches -= 1;
                (responses, memory)
            }
            Finished::Single { answer, memory, has_files } => {
                self.waiting -= 1;
                self.waiting_with_files -= usize::from(has_files);
                (vec![answer], memory)
            }
        };
        self.unsent.push(memory);
        responses
    }

    /// Starts to answer `requests`, and returns the answers that need no work.
    fn begin(&mut self, requests: Vec<Request>) -> Vec<Answer> {
        let mut answers = Vec::new();
        let mut batch = Vec::new();
        let newest_term = self.timeline.newest_term();
        let ingest_lsn = self.timeline.ingest_lsn();
        let oldest_read =
            requests.iter().map(|request| request.read_lsn).fold(ingest_lsn, Lsn::min);
        let lease = Arc::new(self.timeline.leases.take(oldest_read));

        for Request { id, term, not_modified_since, read_lsn, body } in requests {
            let Some(interval) = Interval::new(not_modified_since, read_lsn) else {
                let message =
                    format!("not_modified_since {not_modified_since} is after read_lsn {read_lsn}");
                answers.push(refusal(id, ReadError::invalid(message)));
                continue;
            };

            // Any other term is one that safekeepers have to be asked about. Zero is a reader that
            // is no compute.
            let is_term_known = term == Term(0) || term == newest_term;
            self.lease.move_to(read_lsn);
            match body {
                RequestBody::GetPages { blocks, .. } if blocks.is_empty() => {
                    if self.can_write && term > Term(0) && term >= newest_term {
                        self.timeline.slots_lsn.send_replace(not_modified_since);
                    }
                    // A primary that comes back reads at the end of the log, which is always kept.
                    self.lease.set_lingering(term == Term(0));
                    answers.push(Answer::Pages { id, lsn: read_lsn, pages: Vec::new() });
                }
                RequestBody::GetPages { file, blocks }
                    if is_term_known && interval.is_answerable(ingest_lsn) =>
                {
                    batch.push(PageRequest { id, interval, file, blocks });
                }
                body => match self.check_waiting(term, &body) {
                    Ok(()) => self.begin_single(id, term, interval, body, lease.clone()),
                    Err(error) => answers.push(refusal(id, error)),
                },
            }
        }

        if !self.context.bucket.is_local() {
            // A hit must not wait for a miss (hazard H-S33).
            batch.into_iter().for_each(|request| self.begin_batch(vec![request], lease.clone()));
        } else if !batch.is_empty() {
            self.begin_batch(batch, lease);
        }
        answers
    }

    /// Refuses a request that may have to wait if too many of this connection do already, or if it
    /// may not keep files.
    fn check_waiting(&self, term: Term, body: &RequestBody) -> Result<(), ReadError> {
        let is_for_writer = has_files(body) || matches!(body, RequestBody::Scratch(_));
        if is_for_writer && (!self.can_write || term == Term(0)) {
            return Err(ReadError::invalid("only the timeline's compute may have files kept"));
        }
        if self.waiting >= WAITING_MAX
            || (has_files(body) && self.waiting_with_files >= WAITING_WITH_FILES_MAX)
        {
            return Err(ReadError::busy("too many requests of this connection wait"));
        }
        Ok(())
    }

    fn begin_single(
        &mut self,
        id: u64,
        term: Term,
        interval: Interval,
        body: RequestBody,
        lease: Arc<Lease>,
    ) {
        let has_files = has_files(&body);
        self.waiting += 1;
        self.waiting_with_files += usize::from(has_files);
        let context = self.context.clone();
        let timeline = self.timeline.clone();
        let page_memory = self.page_memory.clone();
        let priority = self.priority;
        let early_slots = self.early_slots.take_if(|_| body == RequestBody::GetSnapshot);

        self.running.push(Box::pin(async move {
            let _lease = lease;
            let request = LateRequest { id, term, interval, body, early_slots };
            let answer = answer_late(&context, &timeline, priority, request, page_memory).await;
            let (answer, memory) = answer.unwrap_or_else(|error| (refusal(id, error), None));
            Finished::Single { answer, memory, has_files }
        }));
    }

    fn begin_batch(&mut self, requests: Vec<PageRequest>, lease: Arc<Lease>) {
        self.batches += 1;
        let context = self.context.clone();
        let timeline = self.timeline.clone();
        let page_memory = self.page_memory.clone();
        let priority = self.priority;

        self.running.push(Box::pin(async move {
            let _lease = lease;
            let memory =
                reserve(page_memory, requests.iter().map(|request| request.blocks.len()).sum())
                    .await;
            Finished::Batch(answer_batch(&context, &timeline, priority, requests).await, memory)
        }));
    }
}

/// Waits until `pages` more pages may be in memory.
async fn reserve(page_memory: Arc<Semaphore>, pages: usize) -> PageMemory {
    // The semaphore is never closed.
    page_memory.acquire_many_owned(pages.min(PAGES_MAX) as u32).await.ok()
}

/// Answers a request that may have to wait: for WAL, or for the safekeepers to confirm its term.
async fn answer_late(
    context: &Context,
    timeline: &Timeline,
    priority: Option<Priority>,
    LateRequest { id, term, interval, body, early_slots }: LateRequest,
    page_memory: Arc<Semaphore>,
) -> Result<(Answer, PageMemory), ReadError> {
    let without_pages = |body| Ok((Answer::Other(Response { id, body }), None));
    let pages = body.pages();
    match body {
        RequestBody::Scratch(request) => {
            timeline.check_term(term, &context.safekeepers).await?;
            let memory = reserve(page_memory, pages).await;
            let body =
                ResponseBody::Scratch(context.scratch.answer(timeline.id, term, request).await?);
            return Ok((Answer::Other(Response { id, body }), memory));
        }
        RequestBody::KeepSlots(files) => {
            let _turn = timeline.keeping_slots.lock().await;
            timeline.check_term(term, &context.safekeepers).await?;
            context.replication_slots.keep(timeline.id, term, files).await?;
            return without_pages(ResponseBody::Kept);
        }
        RequestBody::KeepWorkingSet(list) => {
            timeline.check_term(term, &context.safekeepers).await?;
            context.working_sets.keep(timeline.id, term, list).await?;
            return without_pages(ResponseBody::Kept);
        }
        RequestBody::GetWorkingSet => {
            return without_pages(ResponseBody::WorkingSet(working_set(context, timeline).await?));
        }
        _ => {}
    }

    timeline.check_readable()?;
    timeline.check_term(term, &context.safekeepers).await?;
    match timeline.wait_for(interval.not_modified_since()).await {
        // A start should fail with the reason. A running query waits, since a repair may come.
        Err(error) if body == RequestBody::GetSnapshot && timeline.is_held_up_by_damage() => {
            return Err(ReadError::unreadable(error.message));
        }
        waited => waited?,
    }

    let memory =
        reserve(page_memory, if body == RequestBody::GetSnapshot { SNAPSHOT_PAGES } else { pages })
            .await;

    let lsn = interval.newest(timeline.ingest_lsn());
    let response = match body {
        RequestBody::KeepSlots(_)
        | RequestBody::KeepWorkingSet(_)
        | RequestBody::GetWorkingSet
        | RequestBody::Scratch(_) => {
            unreachable!("answered above")
        }
        RequestBody::GetVersions { file, blocks } => {
            let reader = Reader::new(Priority::Background);
            let body =
                ResponseBody::Versions(versions(timeline, &reader, file, &blocks, lsn).await?);
            Answer::Other(Response { id, body }).after(&reader, priority)
        }
        RequestBody::GetSnapshot => {
            let mut snapshot = timeline.snapshot(lsn, &context.safekeepers).await?;
            // Only a compute needs the replication slots.
            if term > Term(0) {
                snapshot.slots = match OptionFuture::from(early_slots).await {
                    Some(Ok(Ok(slots))) => slots,
                    _ => context.replication_slots.for_start(timeline.id).await?,
                };
            }
            Answer::Other(Response { id, body: ResponseBody::Snapshot(Box::new(snapshot)) })
        }
        RequestBody::GetPages { file, blocks } => {
            let request = PageRequest { id, interval, file, blocks };
            answer_at(context, timeline, priority, lsn, &[&request]).await?.remove(0)
        }
    };
    Ok((response, memory))
}

/// The working set of a timeline, or of its nearest ancestor that has one.
async fn working_set(context: &Context, timeline: &Timeline) -> Result<Bytes, ReadError> {
    let mut store = timeline.store.clone();
    loop {
        let list = context.working_sets.newest(store.id()).await?;
        match store.ancestor() {
            Some((ancestor, _)) if list.is_empty() => store = ancestor,
            _ => return Ok(list),
        }
    }
}

/// Pages with the LSNs of their last changes. They bypass the cache, since the compute is about to
/// evict them.
async fn versions(
    timeline: &Timeline,
    reader: &Reader,
    file: FileTag,
    blocks: &[BlockNumber],
    lsn: Lsn,
) -> Result<Versions, ReadError> {
    let wanted: Vec<(FileTag, BlockNumber)> = blocks.iter().map(|block| (file, *block)).collect();
    let mut changed_at = Vec::with_capacity(wanted.len());
    let mut pages = BytesMut::with_capacity(wanted.len() * BLOCK_SIZE);

    for found in timeline.pages_with_lsns(reader, &wanted, lsn, None).await? {
        changed_at.push(found.as_ref().ok().map(|(lsn, _)| *lsn).filter(|lsn| lsn.is_valid()));
        match found {
            Ok((_, page)) => pages.put_slice(&page),
            Err(_) => pages.put_bytes(0, BLOCK_SIZE),
        }
    }
    Ok(Versions { lsn, changed_at, pages: pages.freeze() })
}

/// Answers requests that need no more WAL than is ingested.
async fn answer_batch(
    context: &Context,
    timeline: &Timeline,
    priority: Option<Priority>,
    requests: Vec<PageRequest>,
) -> Vec<Answer> {
    let _timer = context.metrics.batch_seconds.start_timer();
    let intervals: Vec<Interval> = requests.iter().map(|request| request.interval).collect();
    let answers =
        group_by_lsn(&intervals, timeline.ingest_lsn()).into_iter().map(async |(lsn, members)| {
            let members: Vec<&PageRequest> =
                members.into_iter().map(|index| &requests[index]).collect();
            match answer_at(context, timeline, priority, lsn, &members).await {
                Ok(responses) => responses,
                // One damaged layer must not fail the others' reads.
                Err(_) if members.len() > 1 => {
                    join_all(members.iter().map(async |member| {
                        match answer_at(context, timeline, priority, lsn, &[member]).await {
                            Ok(mut responses) => responses.remove(0),
                            Err(error) => refusal(member.id, error),
                        }
                    }))
                    .await
                }
                Err(error) => {
                    members.iter().map(|member| refusal(member.id, error.clone())).collect()
                }
            }
        });
    join_all(answers).await.into_iter().flatten().collect()
}

/// One response for each of `requests`, as of `lsn`. An error is storage's, and says nothing about
/// any single request.
async fn answer_at(
    context: &Context,
    timeline: &Timeline,
    priority: Option<Priority>,
    lsn: Lsn,
    requests: &[&PageRequest],
) -> Result<Vec<Answer>, ReadError> {
    timeline.check_readable()?;

    let wanted: Vec<(FileTag, BlockNumber)> = requests
        .iter()
        .flat_map(|request| request.blocks.iter().map(|block| (request.file, *block)))
        .collect();
    let reader = Reader::new(priority.unwrap_or(priority_of(wanted.len())));
    let pages = timeline.pages_with_lsns(&reader, &wanted, lsn, Some(&context.page_cache)).await?;
    let mut pages = pages.into_iter().map(|page| page.map(|(_, page)| page));
    context.metrics.pages_sent.inc_by(wanted.len() as u64);

    let answer = |request: &&PageRequest| {
        // In two steps: with an error among them, the rest must still be taken, or the next request
        // would get it.
        let own: Vec<Result<Bytes, ReadError>> =
            pages.by_ref().take(request.blocks.len()).collect();
        match own.into_iter().collect::<Result<Vec<Bytes>, ReadError>>() {
            Ok(pages) => Answer::Pages { id: request.id, lsn, pages }.after(&reader, priority),
            Err(error) => refusal(request.id, error),
        }
    };
    Ok(requests.iter().map(answer).collect())
}
