//! Warming: fetches pages ahead of their use, until all are local or the cache is full.
//!
//! No read waits for warming: it fetches its pages itself, even if they are on their way. Warming
//! evicts nothing of this endpoint, and pauses for scans, which need the same processors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pagefs::{Millis, REQUEST_BLOCKS, Segment, WorkingSet};
use tokio::time::{Instant, sleep};
use types::{BLOCK_SIZE, BlockNumber};
use wire::cache::Warming;
use wire::pages::Reason;

use super::files::Files;
use super::mounted_file::{MountedFile, ReadError};
use super::store::Store;
use crate::endpoint::cache::AGE_OF_UNUSED;
use crate::page_client::PageClientError;

/// The most bytes of one request.
const REQUEST_BYTES: u64 = REQUEST_BLOCKS as u64 * BLOCK_SIZE as u64;
/// Requests that are under way at once. The pageserver works on no more for one connection.
const REQUESTS_MAX: u64 = 64;
const REQUESTS_MIN: u64 = 2;
/// When the cache is full, warming waits for this many further shares, but no longer than this.
const SHARE_ROUNDS: u64 = 3;
const SHARE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one run pauses for scans in all.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The first pages of a run are the busiest. Their last use counts as this much later than that of
/// other unread pages, and a millisecond less with each request, so that they are evicted last.
const LEAD_MILLIS: Millis = 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Blocks of one segment, in order.
type Request = (Segment, Vec<BlockNumber>);
type Requests = Box<dyn Iterator<Item = Request> + Send>;

/// Fetches as much of `working_set` as fits.
pub async fn fetch_working_set(files: &Files, store: &Store, working_set: &WorkingSet) {
    // A seal keeps no times of use, so the first eviction could otherwise take the busiest pages.
    for (segment, number, used_at) in working_set.uses(LEAD_MILLIS) {
        tokio::task::consume_budget().await;
        if let Some(file) = files.find_segment(segment) {
            file.contents().note_use(number, used_at);
        }
    }

    // The node leaves a part of its budget to the other caches.
    let requests = working_set.requests(store.cache.first_share / 32 * 31);
    let total_bytes = requests.clone().map(|(_, blocks)| bytes_of(&blocks)).sum();
    let progress = Warming { running: true, total_bytes, ..Warming::default() };
    Run::new(files, store, progress).fetch(&|| Box::new(requests.clone())).await;
}

/// Fetches all pages, as far as they fit. Small relations come first.
pub async fn fetch_branch(files: &Arc<Files>, store: &Store) {
    let shared = files.clone();
    let mut segments =
        wire::task::spawn_blocking(move || shared.segments()).await.unwrap_or_default();
    segments.sort_unstable_by_key(|((_, number), blocks)| (*number, *blocks));

    let total_bytes =
        segments.iter().map(|(_, blocks)| u64::from(*blocks) * BLOCK_SIZE as u64).sum();
    let requests = segments.into_iter().flat_map(|(segment, end)| {
        let starts = (0..end).step_by(REQUEST_BLOCKS as usize);
        starts.map(move |start| (segment, Vec::from_iter(start..end.min(start + REQUEST_BLOCKS))))
    });
    let progress = Warming { running: true, whole_branch: true, total_bytes, ..Warming::default() };
    Run::new(files, store, progress).fetch(&|| Box::new(requests.clone())).await;
}

const fn bytes_of(blocks: &[BlockNumber]) -> u64 {
    (blocks.len() * BLOCK_SIZE) as u64
}

struct Run<'a> {
    files: &'a Files,
    store: &'a Store,
    progress: Warming,
    /// The block from which the pageserver lacks a file. A commit has dropped or truncated it, and
    /// Postgres may not have changed it yet.
    gone: BTreeMap<Segment, BlockNumber>,
}

impl<'a> Run<'a> {
    const fn new(files: &'a Files, store: &'a Store, progress: Warming) -> Run<'a> {
        Run { files, store, progress, gone: BTreeMap::new() }
    }

    async fn fetch(mut self, requests: &(dyn Fn() -> Requests + Sync)) {
        self.count_local(requests()).await;
        if self.progress.remaining_bytes() > 0 {
            self.fetch_missing(requests()).await;
            // Queries have fetched and evicted pages meanwhile.
            self.count_local(requests()).await;
        }
        // Queries may have fetched what was refused here.
        if self.progress.remaining_bytes() == 0 {
            self.progress.error = None;
        }
        self.progress.running = false;
        self.publish();
    }

    async fn count_local(&mut self, mut requests: Requests) {
        self.progress.done_bytes = self.progress.total_bytes;
        while let Some((_, (_, blocks))) = self.next_needed(&mut requests).await {
            self.progress.done_bytes -= bytes_of(&blocks);
        }
    }

    async fn fetch_missing(&mut self, mut requests: Requests) {
        let cache = &self.store.cache;
        let mut running = FuturesUnordered::new();
        let mut next = self.next_needed(&mut requests).await;
        let mut last_answer = (Instant::now(), cache.rounds());
        let mut answers = 0;
        let mut paused = Duration::ZERO;
        let mut used_at = cache.now() - AGE_OF_UNUSED + LEAD_MILLIS;
        while next.is_some() || !running.is_empty() {
            self.publish();
            // The window grows slowly, so that a scan finds little in its way. Half of it is
            // requested at a time, so that the pageserver can join neighbours.
            let window = pagefs::window(self.store.delay()) / REQUEST_BYTES;
            let window = window.min(answers / 2).clamp(REQUESTS_MIN, REQUESTS_MAX);
            let room = cache.room_for_warming() / REQUEST_BYTES;
            let is_paused = self.store.is_scanned() && paused < PAUSE_MAX;
            if running.len() as u64 <= window / 2 && !is_paused {
                while (running.len() as u64) < window.min(room)
                    && let Some((file, (segment, blocks))) = next.take()
                {
                    running.push(
                        async move { (file.warm(&blocks, used_at).await, (segment, blocks)) },
                    );
                    used_at = (cache.now() - AGE_OF_UNUSED).max(used_at.saturating_sub(1));
                    next = self.next_needed(&mut requests).await;
                }
            }

            let Some((outcome, (segment, blocks))) = running.next().await else {
                let (time, rounds) = last_answer;
                if room > 0 {
                    paused += POLL_INTERVAL;
                    answers = 0;
                } else if cache.rounds() >= rounds + SHARE_ROUNDS || time.elapsed() > SHARE_TIMEOUT
                {
                    return;
                }
                sleep(POLL_INTERVAL).await;
                continue;
            };
            last_answer = (Instant::now(), cache.rounds());
            answers += 1;
            match outcome {
                Ok(()) => {
                    self.progress.done_bytes +=
                        bytes_of(&blocks).min(self.progress.remaining_bytes())
                }
                Err(ReadError::Remote(PageClientError::Refused {
                    reason: Reason::NotFound,
                    ..
                })) => {
                    let first = self.gone.entry(segment).or_insert(blocks[0]);
                    *first = blocks[0].min(*first);
                }
                Err(error) => {
                    tracing::debug!(%error, "some pages were not fetched ahead");
                    self.progress.error = Some(error.to_string());
                    // Only a refusal is about these pages alone.
                    if !matches!(error, ReadError::Remote(PageClientError::Refused { .. })) {
                        return;
                    }
                }
            }
        }
    }

    /// The next blocks that are neither local nor on their way.
    async fn next_needed(&self, requests: &mut Requests) -> Option<(Arc<MountedFile>, Request)> {
        for (segment, mut blocks) in requests {
            tokio::task::consume_budget().await;
            let Some(file) = self.files.find_segment(segment) else { continue };
            let contents = file.contents();
            let end = self.gone.get(&segment).copied().unwrap_or(BlockNumber::MAX);
            blocks.retain(|block| *block < end && contents.needs(*block));
            if !blocks.is_empty() {
                return Some((file.clone(), (segment, blocks)));
            }
        }
        None
    }

    /// A user's request for the whole branch may be waiting for this run to end.
    fn publish(&self) {
        let mut shown = self.store.cache.warming.lock();
        match &mut *shown {
            Some(asked) if asked.whole_branch && !self.progress.whole_branch => {
                *asked = Warming { running: true, whole_branch: true, ..self.progress.clone() };
            }
            _ => *shown = Some(self.progress.clone()),
        }
    }
}
