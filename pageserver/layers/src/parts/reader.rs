//! What one read has asked the object store for, and what it has found in the cache.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use types::Priority;

use super::disk::PartCache;
use super::extents::{FileId, Use, Worth};
use super::fetcher::{Fetch, Fetcher, Need};
use super::object::{Object, aligned};

/// One party that reads layers. It makes one search at a time.
pub struct Reader {
    need: Need,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Holding these lets a search use them, however small the cache is.
    fetches: Vec<Fetch>,
    /// The blocks that a query's search has used.
    used: Vec<(FileId, Range<u64>)>,
    waited: Duration,
    has_fetched_index: bool,
}

impl Reader {
    /// A reader whose requests to the object store have this priority.
    pub fn new(priority: Priority) -> Reader {
        let worth = if priority == Priority::Query { Worth::ReadOnce } else { Worth::Spare };
        Reader::with(Need { priority, worth: Some(worth) })
    }

    pub(crate) fn with(need: Need) -> Reader {
        Reader { need, state: Mutex::default() }
    }

    /// Who waits for it.
    pub const fn priority(&self) -> Priority {
        self.need.priority
    }

    /// How long its searches have waited for the object store.
    pub fn waited(&self) -> Duration {
        self.state.lock().waited
    }

    /// Its own fetch that brings `range`, if it has one.
    pub(crate) fn fetch_of(&self, object: &Object, range: &Range<u64>) -> Option<Fetch> {
        self.state.lock().fetches.iter().find(|fetch| fetch.covers(object, range)).cloned()
    }

    /// Begins to fetch `range`. If that takes a new request, it is for all of `request`.
    pub(crate) fn fetch(
        &self,
        fetcher: &Arc<Fetcher>,
        object: &Arc<Object>,
        range: &Range<u64>,
        request: &Range<u64>,
    ) -> Fetch {
        fetcher.counters.misses.fetch_add(1, Relaxed);
        fetcher
            .counters
            .bulk_misses
            .fetch_add((self.priority() != Priority::Query).into(), Relaxed);
        let is_index = object.indexes.contains(&range.start);
        let worth = if is_index { Some(Worth::Index) } else { self.need.worth };
        let fetch = fetcher.fetch(object, range, request, Need { worth, ..self.need });
        let mut state = self.state.lock();
        state.fetches.push(fetch.clone());
        state.has_fetched_index |= is_index;
        fetch
    }

    /// Waits until all that it has asked for so far has arrived or failed.
    pub(crate) async fn arrived(&self) {
        let fetches = self.state.lock().fetches.clone();
        for mut fetch in fetches {
            let _ = fetch.bytes(&fetch.range.clone()).await;
        }
    }

    /// Whether it has had to ask for an index.
    pub(crate) fn has_fetched_index(&self) -> bool {
        self.state.lock().has_fetched_index
    }

    /// Frees the fetches that are not needed any more.
    pub(crate) fn keep_fetches(&self, is_needed: impl Fn(&Fetch) -> bool) {
        self.state.lock().fetches.retain(is_needed);
    }

    /// Notes that the search has used these blocks.
    pub(crate) fn note_use(&self, object: &Object, range: &Range<u64>) {
        if self.priority() == Priority::Query {
            self.state.lock().used.push((object.file, aligned(range)));
        }
    }

    /// Ends a search. Its blocks count as reused only if all of them were cached: otherwise they
    /// have saved requests, but no waiting.
    pub(crate) fn end_search(&self, cache: &PartCache, waited: Duration) {
        let mut state = self.state.lock();
        state.waited += waited;
        let has_fetched = !std::mem::take(&mut state.fetches).is_empty();
        for (file, range) in state.used.drain(..) {
            if has_fetched {
                cache.extents().raise(file, range, Use { worth: Worth::ReadOnce, at: cache.now() });
            } else {
                cache.extents().reuse(file, range, cache.now());
            }
        }
    }
}
