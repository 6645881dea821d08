//! What readers of a timeline ask for: the versions of keys, and which keys there are.

use std::ops::Bound;
use std::sync::atomic::Ordering::SeqCst;

use types::{Key, Lsn, Priority};

use super::Timeline;
use super::lookup::Lookup;
use super::whole::{SHORT_TIMEOUT, WholeValues};
use crate::parts::reader::Reader;
use crate::retention::EVERYTHING;
use crate::{StorageError, Version};

/// A read that finds more than this many times `deltas_max` deltas in a row stores a whole value.
const CHAIN_MAX: usize = 4;

impl Timeline {
    /// For each `(key, floor)` its versions with `floor < lsn <= at`, oldest first, beginning with
    /// the newest whole one if there is one. Searches ancestors too. `at` must not be above
    /// `ingest_lsn`.
    pub async fn versions(
        &self,
        keys: &[(Key, Lsn)],
        at: Lsn,
    ) -> Result<Vec<Vec<Version>>, StorageError> {
        self.versions_for(&Reader::new(Priority::Query), keys, at).await
    }

    /// The same for a reader that has another priority, or wants to know how long it has waited.
    pub async fn versions_for(
        &self,
        reader: &Reader,
        keys: &[(Key, Lsn)],
        at: Lsn,
    ) -> Result<Vec<Vec<Version>>, StorageError> {
        self.read(at, || self.try_versions(reader, keys, at)).await
    }

    /// Runs a read, and repeats it if it may have failed because it continued in an ancestor that
    /// the timeline left meanwhile.
    async fn read<T, F: Future<Output = Result<T, StorageError>>>(
        &self,
        at: Lsn,
        attempt: impl Fn() -> F,
    ) -> Result<T, StorageError> {
        loop {
            self.state().check_readable(at)?;
            let ancestors_left = self.context.ancestors_left.load(SeqCst);
            let outcome = attempt().await;
            if outcome.is_ok() || self.context.ancestors_left.load(SeqCst) == ancestors_left {
                return outcome;
            }
        }
    }

    async fn try_versions(
        &self,
        reader: &Reader,
        keys: &[(Key, Lsn)],
        at: Lsn,
    ) -> Result<Vec<Vec<Version>>, StorageError> {
        let found = self.search(keys, at, Lookup::Reader, reader).await?;

        for ((key, _), versions) in keys.iter().zip(&found) {
            if let Some(last) = versions.last()
                && versions.len() > CHAIN_MAX * self.context.config.deltas_max
            {
                self.make_whole_in_memory(*key, last.lsn).await;
            }
        }
        Ok(found)
    }

    /// Makes a version whole that is still in the open layer, so that the next reader of a hot page
    /// does not have to apply all those deltas again.
    async fn make_whole_in_memory(&self, key: Key, lsn: Lsn) {
        if !self.state().open.contains(key, lsn) {
            return;
        }

        let mut whole_values = WholeValues::new(self, &EVERYTHING, Some(SHORT_TIMEOUT));
        match whole_values.build(&key, lsn, &[]).await {
            Ok(None) => {}
            Ok(Some(whole)) => self.change(|state| {
                // Meanwhile the layer may have been closed; then writing it shortens the chain.
                if state.open.contains(key, lsn) {
                    state.open.replace(key, lsn, &whole);
                }
            }),
            Err(error) => whole_values.warn(&key, lsn, &error),
        }
    }

    /// The newest whole version at `at` of each key in `from..to`: the first `limit` of them, in
    /// the order of the keys.
    pub async fn scan(
        &self,
        from: Key,
        to: Key,
        at: Lsn,
        limit: usize,
    ) -> Result<Vec<(Key, Version)>, StorageError> {
        self.read(at, || self.try_scan(from, to, at, limit)).await
    }

    async fn try_scan(
        &self,
        from: Key,
        to: Key,
        at: Lsn,
        limit: usize,
    ) -> Result<Vec<(Key, Version)>, StorageError> {
        let mut found = Vec::new();
        let mut from = Bound::Included(from);
        while found.len() < limit {
            let wanted = limit - found.len();
            let step = self.newest_whole(from, to, at, wanted).await?;
            let last = if step.len() == wanted { step.last().map(|(key, _)| *key) } else { None };

            for (key, version) in step {
                if !self.context.materialize.is_distrusted(&key) {
                    found.push((key, version));
                    continue;
                }
                // Only a search knows from which LSN on each timeline trusts this key.
                let oldest = self
                    .try_versions(&Reader::new(Priority::Query), &[(key, Lsn::INVALID)], at)
                    .await?
                    .into_iter()
                    .flatten()
                    .next();
                found.extend(
                    oldest.filter(|version| version.value.is_whole()).map(|whole| (key, whole)),
                );
            }

            let Some(last) = last else { break };
            from = Bound::Excluded(last);
        }
        Ok(found)
    }
}
