//! Physical replication slots at the safekeepers: names with a position, from which on a timeline's archive is not trimmed.
//!
//! They are in the object store so that all safekeepers have the same, and so that the pageserver sees them.
//!
//! # Crash story
//! A slot exists exactly while the object with its bare name does. A new position is put before the old one is deleted, and the lowest
//! counts, so a crash keeps too much WAL until the slot moves again. Positions of a slot that does not exist mean nothing, and are deleted
//! before the name is used again.

use std::collections::BTreeMap;

use bucket::Put;
use bytes::Bytes;
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;

/// The objects of one name.
#[derive(Default)]
struct Objects {
    exists: bool,
    positions: Vec<Lsn>,
}

impl Archive {
    fn slot_key(&self, id: TimelineId, name: &str) -> String {
        format!("{}slots/{name}", self.folder(id))
    }

    fn position_key(&self, id: TimelineId, name: &str, lsn: Lsn) -> String {
        format!("{}.{:016X}", self.slot_key(id, name), lsn.0)
    }

    async fn slot_objects(&self, id: TimelineId) -> Result<BTreeMap<String, Objects>, ArchiveError> {
        let prefix = self.slot_key(id, "");
        let mut slots: BTreeMap<String, Objects> = BTreeMap::new();
        for key in self.bucket.list(&prefix, usize::MAX).await? {
            let Some(name) = key.strip_prefix(&prefix) else { continue };
            match name.split_once('.') {
                None => slots.entry(name.into()).or_default().exists = true,
                Some((name, lsn)) => slots.entry(name.into()).or_default().positions.extend(u64::from_str_radix(lsn, 16).map(Lsn)),
            }
        }
        Ok(slots)
    }

    async fn delete_positions(&self, id: TimelineId, name: &str, positions: &[Lsn]) -> Result<(), ArchiveError> {
        let keys: Vec<String> = positions.iter().map(|lsn| self.position_key(id, name, *lsn)).collect();
        Ok(self.bucket.delete_all(&keys).await?)
    }

    /// A timeline's slots, each with the oldest WAL that it needs; `None` if it needs none yet.
    pub async fn slots(&self, id: TimelineId) -> Result<BTreeMap<String, Option<Lsn>>, ArchiveError> {
        let existing = self.slot_objects(id).await?.into_iter().filter(|(_, objects)| objects.exists);
        Ok(existing.map(|(name, objects)| (name, objects.positions.into_iter().min())).collect())
    }

    /// Creates a slot without a position. Returns `false` if it exists already. A `name` has only letters, digits and underscores.
    pub async fn create_slot(&self, id: TimelineId, name: &str) -> Result<bool, ArchiveError> {
        let objects = self.slot_objects(id).await?.remove(name).unwrap_or_default();
        if objects.exists {
            return Ok(false);
        }
        self.delete_positions(id, name, &objects.positions).await?;
        Ok(self.bucket.put_if_absent(&self.slot_key(id, name), Bytes::new()).await? == Put::Created)
    }

    /// Sets a slot's position, forwards or back. Returns `false` if there is no such slot.
    pub async fn move_slot(&self, id: TimelineId, name: &str, lsn: Lsn) -> Result<bool, ArchiveError> {
        let mut objects = self.slot_objects(id).await?.remove(name).unwrap_or_default();
        if !objects.exists {
            return Ok(false);
        }
        if objects.positions != [lsn] {
            self.bucket.put_if_absent(&self.position_key(id, name, lsn), Bytes::new()).await?;
            objects.positions.retain(|position| *position != lsn);
            self.delete_positions(id, name, &objects.positions).await?;
        }
        Ok(true)
    }

    /// Drops a slot. Returns `false` if there is none.
    pub async fn drop_slot(&self, id: TimelineId, name: &str) -> Result<bool, ArchiveError> {
        let objects = self.slot_objects(id).await?.remove(name).unwrap_or_default();
        if objects.exists {
            self.bucket.delete(&self.slot_key(id, name)).await?;
        }
        self.delete_positions(id, name, &objects.positions).await?;
        Ok(objects.exists)
    }
}

#[cfg(test)]
mod tests {
    use types::TenantId;

    use super::*;

    #[tokio::test]
    async fn a_slot_keeps_its_lowest_position_and_leaves_none_to_its_successor() {
        let (dir, id) = (tempfile::tempdir().unwrap(), TimelineId([2; 16]));
        let archive = Archive::new(bucket::open(dir.path().to_str().unwrap()).await.unwrap(), TenantId([1; 16]));
        let position = async |name: &str| archive.slots(id).await.unwrap().get(name).copied();
        let leave_behind = async |lsn| archive.bucket.put_if_absent(&archive.position_key(id, "a", Lsn(lsn)), Bytes::new()).await.unwrap();

        assert!(!archive.move_slot(id, "a", Lsn(8)).await.unwrap());
        assert!(archive.create_slot(id, "a").await.unwrap() && archive.create_slot(id, "a_b").await.unwrap());
        assert!(!archive.create_slot(id, "a").await.unwrap());
        assert!(archive.move_slot(id, "a", Lsn(80)).await.unwrap());
        assert_eq!((position("a").await, position("a_b").await), (Some(Some(Lsn(80))), Some(None)));

        // A safekeeper died in the middle of a move.
        leave_behind(96).await;
        assert_eq!(position("a").await, Some(Some(Lsn(80))));
        archive.move_slot(id, "a", Lsn(96)).await.unwrap();
        assert_eq!(position("a").await, Some(Some(Lsn(96))));

        // Another safekeeper moved the slot while it was dropped.
        assert!(archive.drop_slot(id, "a").await.unwrap());
        leave_behind(160).await;
        assert_eq!(position("a").await, None);
        archive.create_slot(id, "a").await.unwrap();
        assert_eq!(position("a").await, Some(None));
    }
}
