//! Searches a timeline for versions: in memory, then in files from the newest run to
//! the oldest, then in the ancestor as of the branch point.
//!
//! Whether a position is still kept is checked under the lock under which the files are taken.
//! Those files stay for as long as the read needs them, even if the cutoff advances meanwhile.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, TryStreamExt};
use types::{Key, Lsn};

use super::Timeline;
use super::state::State;
use crate::key_lsn::KeyLsn;
use crate::search::{Scan, Search};
use crate::{StorageError, Version};

/// How long a branch waits for its ancestor to read WAL up to the branch point again after a
/// restart.
const ANCESTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// This many keys in a row count as a part of a table scan.
const SCAN_KEYS_MIN: usize = 16;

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
    /// Gathers the versions up to `at` that `searches` need.
    pub(crate) fn search<'a>(
        &'a self,
        searches: &'a mut [Search],
        at: Lsn,
        lookup: Lookup,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        async move {
            let mut below = self.search_here(searches, at, lookup).await?;
            while let Some((ancestor, at)) =
                below.filter(|(_, at)| searches.iter().any(|search| search.continues(*at)))
            {
                ancestor.wait_for_lsn(at).await?;
                below = ancestor.search_here(searches, at, Lookup::Reader).await?;
            }
            Ok(())
        }
        .boxed()
    }

    /// For background work: the versions of one key with `floor < lsn <= at`, from the newest whole
    /// one on.
    pub(crate) async fn search_one(
        &self,
        key: Key,
        floor: Lsn,
        at: Lsn,
    ) -> Result<Vec<Version>, StorageError> {
        let mut search = [Search::new(key, floor)];
        self.wait_for_lsn(at).await?;
        self.search(&mut search, at, Lookup::Owner).await?;
        let [search] = search;
        Ok(search.into_versions())
    }

    async fn search_here(
        &self,
        searches: &mut [Search],
        at: Lsn,
        lookup: Lookup,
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
            one.key.block.checked_add(1).is_some_and(|block| next.key == Key { block, ..one.key })
        };
        let reads = FuturesUnordered::new();
        for run in searches.chunk_by_mut(follows) {
            if run.len() >= SCAN_KEYS_MIN {
                reads.push(Either::Left(Box::pin(files.search_in_order(run, at))));
            } else {
                let unfinished = run.iter_mut().filter(|search| search.continues(at));
                unfinished.for_each(|search| reads.push(Either::Right(files.search(search, at))));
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
            StorageError::Unavailable(format!(
                "timeline {} has not read its WAL up to {lsn} yet, where a branch begins",
                self.id
            ))
        };
        tokio::time::timeout(ANCESTOR_TIMEOUT, reached).await.map_err(too_late)?
    }
}

fn below(state: &State, at: Lsn) -> Below {
    state.ancestor.clone().map(|ancestor| (ancestor, at.min(state.base.lsn())))
}
