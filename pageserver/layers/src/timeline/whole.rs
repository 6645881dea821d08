//! Builds whole values from deltas, so that no read has to go through a long chain of them (hazard
//! H-D25).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use types::{Key, Lsn};

use super::Timeline;
use crate::backoff::retry;
use crate::key_lsn::Entry;
use crate::retention::Retention;
use crate::{StorageError, Value, Version};

/// How long older layers may be read while ingest or a reader waits. Ingest needs its memory, also
/// while the object store hangs (hazard H-D21).
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds whole values of a timeline's keys.
pub struct WholeValues<'a> {
    timeline: &'a Timeline,
    retention: &'a Retention,
    /// How much longer reading older layers may take, if that has a limit.
    time_limit: Option<Duration>,
    /// The values of the last guard at pins and at the cutoff. All pages of a file ask for the same
    /// ones.
    guards: BTreeMap<(Key, Lsn), Option<Bytes>>,
}

impl<'a> WholeValues<'a> {
    /// Nothing that `retention` keeps may have been dropped. Reading older layers may take as long
    /// as `time_limit` in all.
    pub const fn new(
        timeline: &'a Timeline,
        retention: &'a Retention,
        time_limit: Option<Duration>,
    ) -> WholeValues<'a> {
        WholeValues { timeline, retention, time_limit, guards: BTreeMap::new() }
    }

    /// The whole value of `key` at `lsn`; `None` if it holds nothing there, or if that is not
    /// certain. `newest` are its newest versions up to then, oldest first; if they do not begin
    /// with a whole value, the timeline is searched.
    pub async fn build(
        &mut self,
        key: &Key,
        lsn: Lsn,
        newest: &[Version],
    ) -> Result<Option<Value>, StorageError> {
        // Not the floor at `lsn`: before the cutoff the guard's version of that time may be gone,
        // and an older one would bring back what was truncated.
        let Some(reader) = self.retention.first_reader(lsn) else { return Ok(None) };
        let Some(floor) = self.floor(key, reader).await? else { return Ok(None) };

        let found;
        let versions: &[Version] = if newest.first().is_some_and(|first| first.value.is_whole()) {
            newest
        } else if lsn <= self.timeline.state().base.lsn() {
            // An inherited version. The ancestor keeps only what is seen at the branch point.
            return Ok(None);
        } else {
            found = self.search(*key, floor, lsn).await?.unwrap_or_default();
            &found
        };

        // Versions at or below the floor were truncated away.
        let counting = &versions[versions.partition_point(|version| version.lsn <= floor)..];
        if counting.is_empty() {
            return Ok(None);
        }

        let whole = self
            .timeline
            .context
            .materialize
            .materialize(key, counting)
            .map_err(StorageError::Corrupt)?;
        // A merge builds thousands in a row, on a thread that readers need, too.
        tokio::task::consume_budget().await;
        Ok(Some(Value::Whole(whole)))
    }

    /// The LSN above which versions of `key` count for a reader at `at`; `None` if its guard has no
    /// value there, so that nothing is known.
    pub async fn floor(&mut self, key: &Key, at: Lsn) -> Result<Option<Lsn>, StorageError> {
        let trusted_after = self.timeline.trusted_after(key);
        let user = &self.timeline.context.materialize;
        let Some(guard) = user.guard(key) else { return Ok(Some(trusted_after)) };

        let Some(guard) = self.guard(guard, at).await? else { return Ok(None) };
        let floor = user.floor(key, &guard).map_err(StorageError::Corrupt)?;
        Ok(Some(floor.unwrap_or(at).max(trusted_after)))
    }

    async fn guard(&mut self, key: Key, at: Lsn) -> Result<Option<Bytes>, StorageError> {
        if let Some(known) = self.guards.get(&(key, at)) {
            return Ok(known.clone());
        }

        let Some(mut versions) = self.search(key, Lsn::INVALID, at).await? else { return Ok(None) };
        let newest = versions.pop().filter(|newest| newest.value.is_whole());
        let value = newest.map(|newest| Bytes::copy_from_slice(newest.value.bytes()));

        if self.guards.first_key_value().is_some_and(|((other, _), _)| *other != key) {
            self.guards.clear();
        }
        if at <= self.retention.cutoff {
            self.guards.insert((key, at), value.clone());
        }
        Ok(value)
    }

    /// With a time limit, this returns `None` instead of waiting for the object store.
    async fn search(
        &mut self,
        key: Key,
        floor: Lsn,
        at: Lsn,
    ) -> Result<Option<Vec<Version>>, StorageError> {
        let timeline = self.timeline;
        let Some(time_limit) = &mut self.time_limit else {
            return retry(|| timeline.search_one(key, floor, at)).await.map(Some);
        };

        let started = Instant::now();
        let read = timeout(*time_limit, timeline.search_cached(key, floor, at)).await;
        *time_limit = time_limit.saturating_sub(started.elapsed());
        read.map_err(|_| StorageError::Unavailable("reading older layers takes too long".into()))?
    }

    /// Logs that a whole value could not be built. Reads continue to use the deltas.
    pub fn warn(&self, key: &Key, lsn: Lsn, error: &StorageError) {
        tracing::warn!(
            timeline = %self.timeline.id,
            ?key,
            %lsn,
            %error,
            "a long chain of changes stays as it is"
        );
    }
}

/// Shortens the chains of deltas in a layer that is being written. It sees all entries of the
/// layer, in their order.
pub struct ChainShortener<'a> {
    whole_values: WholeValues<'a>,
    /// The key of the last entry.
    key: Option<Key>,
    /// Its versions from the newest whole one on, or from where this layer begins.
    chain: Vec<Version>,
    /// The rest of this key's chain stays as it is.
    skips_key: bool,
    /// All other chains of this layer stay as they are.
    has_given_up: bool,
}

impl<'a> ChainShortener<'a> {
    /// For one layer. Reading older layers may take as long as `time_limit` in all; then chains
    /// stay long until a merge sees them.
    pub const fn new(
        timeline: &'a Timeline,
        retention: &'a Retention,
        time_limit: Option<Duration>,
    ) -> ChainShortener<'a> {
        let whole_values = WholeValues::new(timeline, retention, time_limit);
        ChainShortener {
            whole_values,
            key: None,
            chain: Vec::new(),
            skips_key: false,
            has_given_up: false,
        }
    }

    /// Makes the delta whole that follows each `deltas_max` versions of a key, counted from its
    /// newest whole one.
    pub async fn shorten(&mut self, entries: &mut [Entry]) {
        let deltas_max = self.whole_values.timeline.context.config.deltas_max;
        for (key, lsn, value) in entries {
            if self.key != Some(*key) {
                self.key = Some(*key);
                self.skips_key = false;
                self.chain.clear();
            }

            if self.has_given_up || self.skips_key {
                continue;
            }

            if value.is_whole() {
                self.chain.clear();
            }
            self.chain.push(Version { lsn: *lsn, value: value.clone() });
            if self.chain.len() <= deltas_max {
                continue;
            }

            match self.whole_values.build(key, *lsn, &self.chain).await {
                Ok(Some(whole)) => {
                    *value = whole;
                    self.chain.clear();
                    self.chain.push(Version { lsn: *lsn, value: value.clone() });
                }
                Ok(None) => self.skips_key = true,
                Err(error) => {
                    self.whole_values.warn(key, *lsn, &error);
                    self.skips_key = true;
                    self.has_given_up = matches!(error, StorageError::Unavailable(_));
                }
            }
        }
    }
}
