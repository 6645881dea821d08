//! Finds out, for some of the versions that a timeline's pin holds, whether the timeline needs them
//! and what else holds them.
//!
//! The answers decide only *whether* the timeline inherits, never what is copied or dropped.

use std::sync::Arc;

use types::Lsn;

use super::plan::{Held, Probe};
use crate::StorageError;
use crate::backoff::retry;
use crate::compaction::plan::sorted_samples;
use crate::key_lsn::KeyLsn;
use crate::manifest::Origin;
use crate::retention::EVERYTHING;
use crate::timeline::Timeline;

/// Ancestors that are examined. Those further down are reached when the nearer ones have been
/// left.
pub const ANCESTORS_MAX: usize = 8;
/// Versions that are probed in each ancestor.
const PROBES: u64 = 64;

/// An ancestor, and who reads it.
struct Readers {
    timeline: Arc<Timeline>,
    /// Where the child's history enters it.
    point: Lsn,
    /// The pins of others than the child and the timelines in between, in order.
    other_pins: Vec<Lsn>,
    /// Those of them to which the child's pin could move.
    earlier_pins: Vec<Lsn>,
    /// The first and the last position of its retention period, if that is of use to others.
    window: Option<(Lsn, Lsn)>,
}

impl Timeline {
    /// What this timeline's pin holds in each ancestor, beginning with the nearest. Its first
    /// reader is at `reader`.
    pub(super) async fn estimate_held(&self, reader: Lsn) -> Result<Vec<Held>, StorageError> {
        let lineage = self.readers_of_ancestors();
        let mut found = Vec::new();

        for (level, ancestor) in lineage.iter().enumerate() {
            for (key_lsn, bytes) in ancestor.key_lsns() {
                let is_needed = sees(self, key_lsn, reader).await?;
                if is_needed || sees(&lineage[0].timeline, key_lsn, lineage[0].point).await? {
                    found.push((
                        level,
                        key_lsn,
                        Probe { lsn: key_lsn.lsn(), bytes, is_needed, holders: None },
                    ));
                }
            }
        }

        // If the timeline needs every version, no move frees anything, so holders need not be
        // counted.
        let has_unneeded = found.iter().any(|(_, _, probe)| !probe.is_needed);
        let mut held: Vec<Held> = lineage
            .iter()
            .map(|ancestor| Held { earlier_pins: ancestor.earlier_pins.clone(), probes: vec![] })
            .collect();

        for (level, key_lsn, mut probe) in found {
            if has_unneeded {
                probe.holders = count_holders(&lineage[..=level], key_lsn).await?;
            }
            held[level].probes.push(probe);
        }
        Ok(held)
    }

    fn readers_of_ancestors(&self) -> Vec<Readers> {
        let mut lineage: Vec<Readers> = Vec::new();
        let mut on_the_way = vec![self.id()];
        let mut next = self.ancestor();
        while lineage.len() < ANCESTORS_MAX
            && let Some((timeline, point)) = next
        {
            let state = timeline.state();
            let others =
                state.pins.by_child().iter().filter(|(child, _)| !on_the_way.contains(child));
            let mut other_pins: Vec<Lsn> = others.map(|(_, lsn)| *lsn).collect();
            other_pins.sort_unstable();

            // A root has versions at its first position; a branch has none there.
            let is_own =
                |lsn: Lsn| matches!(state.base, Origin::Root { .. }) || lsn > state.base.lsn();
            let mut earlier_pins: Vec<Lsn> =
                other_pins.iter().copied().filter(|pin| *pin < point && is_own(*pin)).collect();
            earlier_pins.dedup();

            let end = if state.hidden {
                other_pins.last().copied().unwrap_or_default()
            } else {
                Lsn::MAX
            };
            let window = (state.gc_cutoff < end).then_some((state.gc_cutoff, end));
            next = state.ancestor.clone().map(|below| (below, point.min(state.base.lsn())));
            drop(state);

            on_the_way.push(timeline.id());
            lineage.push(Readers { timeline, point, other_pins, earlier_pins, window });
        }
        lineage
    }
}

impl Readers {
    /// Versions up to the point at about equal distances, each with the bytes that it stands for.
    fn key_lsns(&self) -> Vec<(KeyLsn, u64)> {
        let tree = self.timeline.files().tree.clone();
        let mut samples = sorted_samples(&tree, tree.runs_in(&KeyLsn::ALL));
        samples.retain(|(key_lsn, _)| key_lsn.lsn() <= self.point);
        let distance = samples.iter().map(|(_, bytes)| bytes).sum::<u64>() / PROBES;

        let mut key_lsns = Vec::new();
        let mut passed = 0;
        for (key_lsn, bytes) in samples {
            passed += bytes;
            if passed >= distance {
                key_lsns.push((key_lsn, std::mem::take(&mut passed)));
            }
        }
        key_lsns
    }

    /// Whether a version that is seen at the point can be seen inside the retention period, too.
    async fn retention_holds(&self, key_lsn: KeyLsn) -> Result<bool, StorageError> {
        match self.window {
            Some((start, end)) if key_lsn.lsn() <= end => {
                Ok(start <= self.point || sees(&self.timeline, key_lsn, start).await?)
            }
            _ => Ok(false),
        }
    }

    /// How many of the other pins hold a version that is seen at the point. It is seen from its own
    /// LSN until it is replaced.
    async fn other_holders(&self, key_lsn: KeyLsn) -> Result<u64, StorageError> {
        let first = self.other_pins.partition_point(|pin| *pin < key_lsn.lsn());
        let mut unknown =
            self.other_pins.partition_point(|pin| *pin <= self.point)..self.other_pins.len();
        while !unknown.is_empty() {
            let middle = unknown.start.midpoint(unknown.end);
            if sees(&self.timeline, key_lsn, self.other_pins[middle]).await? {
                unknown.start = middle + 1;
            } else {
                unknown.end = middle;
            }
        }
        Ok((unknown.start - first) as u64)
    }
}

/// Computes [`Probe::holders`] for a version in the last timeline of `lineage`.
async fn count_holders(lineage: &[Readers], key_lsn: KeyLsn) -> Result<Option<u64>, StorageError> {
    let mut holders = 1;
    for ancestor in lineage {
        if ancestor.retention_holds(key_lsn).await? {
            return Ok(None);
        }
        holders += ancestor.other_holders(key_lsn).await?;
    }
    Ok(Some(holders))
}

/// Whether a reader at `at` sees a version. Where damage or a pin that has just gone hides the
/// answer, it counts as seen.
async fn sees(timeline: &Timeline, key_lsn: KeyLsn, at: Lsn) -> Result<bool, StorageError> {
    // After a restart an ancestor may not have read its WAL up to all its pins yet.
    if at > timeline.lsns().ingest_lsn {
        return Ok(true);
    }
    match retry(|| timeline.is_seen(key_lsn, at, &EVERYTHING)).await {
        Err(StorageError::Corrupt(_) | StorageError::Expired { .. }) => Ok(true),
        answer => answer,
    }
}
