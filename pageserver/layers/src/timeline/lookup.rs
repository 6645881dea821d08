//! Searches a timeline for versions: in memory, then in files from the newest run to
//! the oldest, then in the ancestor as of the branch point.
//!
//! A search waits for the object store once, however many runs it needs. Its first pass asks for
//! each part that is not cached, and goes on without it. If there was such a part, a second pass
//! waits for the answers in the order of the runs, and ends at the first whole value. So neither
//! the order of the answers matters, nor what becomes of older ones (hazard H-S31).
//!
//! Whether a position is still kept is checked under the lock under which the files are taken.
//! Those files stay for as long as the read needs them, even if the cutoff advances meanwhile.

use std::future::pending;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, TryStreamExt};
use tokio::time::Instant;
use types::{Key, Lsn, Priority};

use super::Timeline;
use super::state::State;
use crate::key_lsn::KeyLsn;
use crate::layer::{Wait, awaited};
use crate::parts::extents::Worth;
use crate::parts::fetcher::Need;
use crate::parts::reader::Reader;
use crate::search::{Scan, Search};
use crate::{StorageError, Version};

/// How long a branch waits for its ancestor to read WAL up to the branch point again after a
/// restart.
const ANCESTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time a scan goes on with the blocks that it has: it may not need the others.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(500);
/// This many keys in a row count as a part of a table scan.
const SCAN_KEYS_MIN: usize = 16;
/// Keys are in a row if their blocks are at most this far apart. A scan leaves out local pages.
const SCAN_STEP_MAX: u32 = 4;

/// On whose behalf a search runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// A reader, which is refused at LSNs that are no longer retained.
    Reader,
    /// The timeline's own background work, which knows what has been dropped so far.
    Owner,
}

/// Where a search continues, and as of which LSN.
type Below = Option<(Arc<Timeline>, Lsn)>;

impl Timeline {
    /// For each `(key, floor)` its versions with `floor < lsn <= at`, from the newest whole one on.
    pub(crate) async fn search(
        &self,
        keys: &[(Key, Lsn)],
        at: Lsn,
        lookup: Lookup,
        reader: &Reader,
    ) -> Result<Vec<Vec<Version>>, StorageError> {
        let pass = |wait| self.search_once(keys, at, lookup, reader, wait);
        let mut found = pass(Wait::Never).await;
        let mut waited = Duration::ZERO;
        if let Ok(None) = found {
            let began = Instant::now();
            // The first pass could not ask for the blocks behind an index that was missing.
            let asking = async {
                if reader.has_fetched_index() {
                    let _ = pass(Wait::ForIndexes).await;
                }
                pending().await
            };
            let reading = async {
                // Blocks that were unpacked early would only take memory until the last ones come.
                if keys.len() >= SCAN_KEYS_MIN && reader.priority() != Priority::Query {
                    let _ = tokio::time::timeout(ARRIVAL_TIMEOUT, reader.arrived()).await;
                }
                pass(Wait::Always).await
            };
            found = tokio::select! {
                found = reading => found,
                never = asking => never,
            };
            waited = began.elapsed();
        }
        reader.end_search(self.context.parts(), waited);
        found.map(awaited)
    }

    /// One pass through the timeline and its ancestors; `None` if it has skipped a part.
    fn search_once<'a>(
        &'a self,
        keys: &'a [(Key, Lsn)],
        at: Lsn,
        lookup: Lookup,
        reader: &'a Reader,
        wait: Wait,
    ) -> BoxFuture<'a, Result<Option<Vec<Vec<Version>>>, StorageError>> {
        async move {
            let mut searches =
                Vec::from_iter(keys.iter().map(|(key, floor)| Search::new(*key, *floor)));
            let searching = async {
                let mut below = self.search_here(&mut searches, at, lookup, reader, wait).await?;
                while let Some((ancestor, at)) =
                    below.filter(|(_, at)| searches.iter().any(|search| search.continues(*at)))
                {
                    if searches.iter().any(Search::has_skipped) && ancestor.lsns().ingest_lsn < at {
                        break;
                    }
                    ancestor.wait_for_lsn(at).await?;
                    below = ancestor
                        .search_here(&mut searches, at, Lookup::Reader, reader, wait)
                        .await?;
                }
                Ok(())
            };
            let outcome = searching.await;
            // An error may lie below a whole value in a part that was skipped.
            if searches.iter().any(Search::has_skipped) {
                return Ok(None);
            }
            outcome.map(|()| Some(searches.into_iter().map(Search::into_versions).collect()))
        }
        .boxed()
    }

    /// As [`Timeline::search`], for background work on one key.
    pub(crate) async fn search_one(
        &self,
        key: Key,
        floor: Lsn,
        at: Lsn,
    ) -> Result<Vec<Version>, StorageError> {
        self.wait_for_lsn(at).await?;
        let reader = Reader::new(Priority::Background);
        Ok(self.search(&[(key, floor)], at, Lookup::Owner, &reader).await?.remove(0))
    }

    /// The same, without waiting for the object store. Returns `None` if something has to be
    /// fetched, and has that cached for the next attempt.
    pub(crate) async fn search_cached(
        &self,
        key: Key,
        floor: Lsn,
        at: Lsn,
    ) -> Result<Option<Vec<Version>>, StorageError> {
        self.wait_for_lsn(at).await?;
        let reader =
            Reader::with(Need { priority: Priority::Background, worth: Some(Worth::Reused) });
        let found =
            self.search_once(&[(key, floor)], at, Lookup::Owner, &reader, Wait::Never).await?;
        Ok(found.and_then(|mut found| found.pop()))
    }

    async fn search_here(
        &self,
        searches: &mut [Search],
        at: Lsn,
        lookup: Lookup,
        reader: &Reader,
        wait: Wait,
    ) -> Result<Below, StorageError> {
        let (files, below) = {
            let state = self.state();
            if lookup == Lookup::Reader {
                state.check_kept(at)?;
            }
            searches
                .iter_mut()
                .filter(|search| !search.is_done())
                .for_each(|search| self.search_memory(&state, search, at));
            (state.files.clone(), below(&state, at))
        };

        let follows = |one: &Search, next: &Search| {
            next.key == Key { block: next.key.block, ..one.key }
                && (1..=SCAN_STEP_MAX).contains(&next.key.block.saturating_sub(one.key.block))
        };
        let reads = FuturesUnordered::new();
        for run in searches.chunk_by_mut(follows) {
            if run.len() >= SCAN_KEYS_MIN {
                reads.push(Either::Left(Box::pin(files.search_in_order(run, at, reader, wait))));
            } else {
                let unfinished = run.iter_mut().filter(|search| search.continues(at));
                unfinished.for_each(|search| {
                    reads.push(Either::Right(files.search(search, at, reader, wait)))
                });
            }
        }
        reads.try_collect::<()>().await?;
        Ok(below)
    }

    fn search_memory(&self, state: &State, search: &mut Search, at: Lsn) {
        if state.distrusted_until > search.floor
            && self.context.materialize.is_distrusted(&search.key)
        {
            // This also keeps out the versions of ancestors, which are older still.
            search.floor = state.distrusted_until;
        }

        for layer in state.memory_layers() {
            if !search.is_done() {
                layer.search(search, at);
            }
        }
    }

    /// The newest whole version up to `at` of the first `limit` keys in a range that have one, here
    /// or in an ancestor. It may be distrusted.
    pub(crate) async fn newest_whole(
        &self,
        from: Bound<Key>,
        to: Key,
        at: Lsn,
        limit: usize,
    ) -> Result<Vec<(Key, Version)>, StorageError> {
        let start = match from {
            Bound::Included(key) => KeyLsn::new(&key, Lsn::INVALID),
            Bound::Excluded(key) => KeyLsn::new(&key, Lsn::MAX).next(),
            Bound::Unbounded => KeyLsn::MIN,
        };
        let mut scan =
            Scan { span: start..KeyLsn::new(&to, Lsn::INVALID), limit, found: Vec::new() };

        let mut below = self.scan_here(&mut scan, from, to, at).await?;
        while let Some((ancestor, at)) = below {
            ancestor.wait_for_lsn(at).await?;
            below = ancestor.scan_here(&mut scan, from, to, at).await?;
        }
        Ok(scan.found)
    }

    async fn scan_here(
        &self,
        scan: &mut Scan,
        from: Bound<Key>,
        to: Key,
        at: Lsn,
    ) -> Result<Below, StorageError> {
        let (files, below) = {
            let state = self.state();
            state.check_kept(at)?;
            state
                .memory_layers()
                .for_each(|layer| scan.add(layer.scan(from, to, at).take(scan.limit)));
            (state.files.clone(), below(&state, at))
        };

        files.scan(scan, at).await?;
        Ok(below)
    }

    /// After a restart an ancestor may have to read WAL again before it knows everything that its
    /// branches depend on.
    async fn wait_for_lsn(&self, lsn: Lsn) -> Result<(), StorageError> {
        let reached = self.wait_for(self.arrivals.subscribe(), |state| match &state.halted {
            Some(error) => Some(Err(error.clone())),
            None => (state.lsns.ingest_lsn >= lsn).then_some(Ok(())),
        });
        let too_late = |_| {
            StorageError::Unavailable(
                format!(
                    "timeline {} has not read its WAL up to {lsn} yet, where a branch begins",
                    self.id
                )
                .into(),
            )
        };
        tokio::time::timeout(ANCESTOR_TIMEOUT, reached).await.map_err(too_late)?
    }
}

fn below(state: &State, at: Lsn) -> Below {
    state.ancestor.clone().map(|ancestor| (ancestor, at.min(state.base.lsn())))
}
