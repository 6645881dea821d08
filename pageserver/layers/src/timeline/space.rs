//! Says where a timeline's bytes lie, and estimates what they are kept for, by checking who can
//! still see a sample of them.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use types::{Key, Lsn};

use super::Timeline;
use super::whole::WholeValues;
use crate::key_lsn::KeyLsn;
use crate::retention::Retention;
use crate::{Meaning, StorageError};

/// Entries that are probed, at equal distances. Each share is then accurate to a few percent of the
/// total.
const PROBES: u64 = 256;
/// Entries that are probed at the same time.
const PROBES_AT_ONCE: usize = 16;

/// Bytes of a timeline's layers, without its ancestors'. The first number is exact; the others are
/// estimates that add up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// All of them.
    pub stored_bytes: u64,
    /// What its newest state consists of.
    pub present_bytes: u64,
    /// What else can be read from the cutoff on.
    pub history_bytes: u64,
    /// What else its branches see.
    pub branch_bytes: u64,
    /// What no reader can see. Merges free it once there is enough of it in one place.
    pub reclaimable_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Present,
    History,
    Branch,
    None,
}

/// The keys and LSNs between which all entries of one layer lie.
pub struct Extent {
    /// Its name.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// The first and the last of its keys, encoded.
    pub keys: [[u8; Key::LEN]; 2],
    /// The lowest and the highest of its LSNs.
    pub lsns: [Lsn; 2],
    /// Whether it lies in the partitions, and in no shared run.
    pub is_partitioned: bool,
}

impl Timeline {
    /// Its own layers. This reads none of them.
    pub fn extents(&self) -> Vec<Extent> {
        let tree = self.files().tree.clone();
        let slices = tree.shared.iter().flat_map(|shared| &shared.run);
        let shared = BTreeSet::from_iter(slices.map(|slice| slice.layer));
        let extents = tree.layers.values().map(|layer| Extent {
            name: layer.name.to_string(),
            bytes: layer.size,
            keys: [layer.first.key_bytes(), layer.last.key_bytes()],
            lsns: [layer.min_lsn, layer.max_lsn],
            is_partitioned: !shared.contains(&layer.name),
        });
        extents.collect()
    }

    /// What its layers hold. Reads a few hundred entries, however large the timeline is.
    pub async fn space(&self) -> Result<Space, StorageError> {
        let tree = self.files().tree.clone();
        let retention = self.state().retention();
        let stored_bytes = tree.bytes();
        let named_bytes: u64 = tree.slices().map(|slice| slice.bytes).sum();

        let mut probes = Vec::new();
        let mut sum = 0;
        for (sample, bytes) in tree.slices().flat_map(|slice| tree.samples(slice)) {
            sum += bytes;
            probes.resize((sum * PROBES).div_ceil(named_bytes.max(1)) as usize, sample.key_lsn);
        }

        let uses = stream::iter(probes)
            .map(|key_lsn| self.use_of(key_lsn, &retention))
            .buffer_unordered(PROBES_AT_ONCE);
        let uses: Vec<Use> = uses.try_collect().await?;

        let share = |wanted: Use| {
            named_bytes * uses.iter().filter(|found| **found == wanted).count() as u64
                / uses.len().max(1) as u64
        };
        let [present_bytes, history_bytes, branch_bytes] =
            [Use::Present, Use::History, Use::Branch].map(share);
        let reclaimable_bytes =
            stored_bytes.saturating_sub(present_bytes + history_bytes + branch_bytes);
        Ok(Space { stored_bytes, present_bytes, history_bytes, branch_bytes, reclaimable_bytes })
    }

    async fn use_of(&self, key_lsn: KeyLsn, retention: &Retention) -> Result<Use, StorageError> {
        let Some(reader) = retention.first_reader(key_lsn.lsn()) else { return Ok(Use::None) };
        let newest = self.lsns().ingest_lsn.min(retention.ceiling);
        Ok(if self.is_seen(key_lsn, newest, retention).await? {
            if self.is_hidden() { Use::Branch } else { Use::Present }
        } else if key_lsn.lsn() > retention.cutoff {
            Use::History
        } else if self.is_seen(key_lsn, reader, retention).await? {
            if reader < retention.cutoff { Use::Branch } else { Use::History }
        } else {
            Use::None
        })
    }

    /// Whether the state at `at` is built from the version at `key_lsn`.
    pub(crate) async fn is_seen(
        &self,
        key_lsn: KeyLsn,
        at: Lsn,
        retention: &Retention,
    ) -> Result<bool, StorageError> {
        let Some(key) = key_lsn.key() else { return Ok(false) };
        let floor =
            WholeValues::new(self, retention, None).floor(&key, at).await?.unwrap_or(Lsn::INVALID);
        let versions = self.search_one(key, floor, at).await?;

        let found = versions.iter().find(|version| version.lsn == key_lsn.lsn());
        Ok(found.is_some_and(|found| {
            !found.value.is_whole()
                || self.context.materialize.meaning(&key, found.value.bytes()) != Meaning::Event
        }))
    }
}
