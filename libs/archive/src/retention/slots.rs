//! Physical replication slots at the safekeepers: names with a position, from which on a timeline's
//! archive is not trimmed.
//!
//! They are in the object store so that all safekeepers have the same, and so that the pageserver
//! sees them.
//!
//! # Crash story
//! A slot exists exactly while the object with its bare name does. A new position is put before the
//! old one is deleted, and the lowest counts, so a crash keeps too much WAL until the slot moves
//! again. Positions of a slot that does not exist mean nothing, and are deleted before the name is
//! used again.
//!
//! # Concurrent moves
//! Each position has a serial number, higher than all that its writer has listed, and a move
//! deletes only what it has listed. So a position is deleted only after one with a higher number
//! was put, and a slot that has had a position always has one.

use std::collections::BTreeMap;

use bucket::Put;
use bytes::Bytes;
use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;

/// One stored position of a slot.
#[derive(Clone, Copy)]
struct Position {
    serial: u64,
    lsn: Lsn,
}

impl Position {
    /// From what follows the slot's name in a key.
    fn parse(text: &str) -> Option<Position> {
        let (serial, lsn) = text.split_once('-')?;
        Some(Position {
            serial: u64::from_str_radix(serial, 16).ok()?,
            lsn: Lsn(u64::from_str_radix(lsn, 16).ok()?),
        })
    }
}

/// The objects of one name.
#[derive(Default)]
struct Objects {
    exists: bool,
    positions: Vec<Position>,
}

impl Archive {
    fn slot_key(&self, id: TimelineId, name: &str) -> String {
        format!("{}slots/{name}", self.folder(id))
    }

    fn position_key(&self, id: TimelineId, name: &str, position: Position) -> String {
        format!("{}.{:016X}-{:016X}", self.slot_key(id, name), position.serial, position.lsn.0)
    }

    async fn slot_objects(
        &self,
        id: TimelineId,
    ) -> Result<BTreeMap<String, Objects>, ArchiveError> {
        let prefix = self.slot_key(id, "");
        let mut slots: BTreeMap<String, Objects> = BTreeMap::new();
        for key in self.bucket.list(&prefix, usize::MAX).await? {
            let Some(name) = key.strip_prefix(&prefix) else { continue };
            match name.split_once('.') {
                None => slots.entry(name.into()).or_default().exists = true,
                Some((name, position)) => slots
                    .entry(name.into())
                    .or_default()
                    .positions
                    .extend(Position::parse(position)),
            }
        }
        Ok(slots)
    }

    async fn delete_positions(
        &self,
        id: TimelineId,
        name: &str,
        positions: &[Position],
    ) -> Result<(), ArchiveError> {
        let keys: Vec<String> =
            positions.iter().map(|position| self.position_key(id, name, *position)).collect();
        Ok(self.bucket.delete_all(&keys).await?)
    }

    /// A timeline's slots, each with the oldest WAL that it needs; `None` if it needs none yet.
    pub async fn slots(
        &self,
        id: TimelineId,
    ) -> Result<BTreeMap<String, Option<Lsn>>, ArchiveError> {
        let existing =
            self.slot_objects(id).await?.into_iter().filter(|(_, objects)| objects.exists);
        Ok(existing
            .map(|(name, objects)| {
                (name, objects.positions.iter().map(|position| position.lsn).min())
            })
            .collect())
    }

    /// Creates a slot without a position. Returns `false` if it exists already. A `name` has only
    /// letters, digits and underscores.
    pub async fn create_slot(&self, id: TimelineId, name: &str) -> Result<bool, ArchiveError> {
        let objects = self.slot_objects(id).await?.remove(name).unwrap_or_default();
        if objects.exists {
            return Ok(false);
        }

        self.delete_positions(id, name, &objects.positions).await?;
        Ok(self.bucket.put_if_absent(&self.slot_key(id, name), Bytes::new()).await? == Put::Created)
    }

    /// Sets a slot's position, forwards or back. Returns `false` if there is no such slot.
    pub async fn move_slot(
        &self,
        id: TimelineId,
        name: &str,
        lsn: Lsn,
    ) -> Result<bool, ArchiveError> {
        let objects = self.slot_objects(id).await?.remove(name).unwrap_or_default();
        if objects.exists {
            self.replace_positions(id, name, &objects.positions, lsn).await?;
        }
        Ok(objects.exists)
    }

    async fn replace_positions(
        &self,
        id: TimelineId,
        name: &str,
        listed: &[Position],
        lsn: Lsn,
    ) -> Result<(), ArchiveError> {
        if matches!(listed, [only] if only.lsn == lsn) {
            return Ok(());
        }

        let serial = listed
            .iter()
            .map(|position| position.serial.saturating_add(1))
            .max()
            .unwrap_or_default();
        self.bucket
            .put_if_absent(&self.position_key(id, name, Position { serial, lsn }), Bytes::new())
            .await?;
        self.delete_positions(id, name, listed).await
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
        let dir = tempfile::tempdir().unwrap();
        let id = TimelineId([2; 16]);
        let archive = Archive::new(
            bucket::open(dir.path().to_str().unwrap()).await.unwrap(),
            TenantId([1; 16]),
        );
        let position = async |name: &str| archive.slots(id).await.unwrap().get(name).copied();
        let leave_behind = async |lsn| {
            let key = archive.position_key(id, "a", Position { serial: 7, lsn: Lsn(lsn) });
            archive.bucket.put_if_absent(&key, Bytes::new()).await.unwrap()
        };

        assert!(!archive.move_slot(id, "a", Lsn(8)).await.unwrap());
        assert!(
            archive.create_slot(id, "a").await.unwrap()
                && archive.create_slot(id, "a_b").await.unwrap()
        );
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

    /// A reader has come back at another safekeeper, and begins a little before the last position
    /// that the first one is still storing.
    #[tokio::test]
    async fn concurrent_moves_leave_a_position() {
        let dir = tempfile::tempdir().unwrap();
        let id = TimelineId([2; 16]);
        let archive = Archive::new(
            bucket::open(dir.path().to_str().unwrap()).await.unwrap(),
            TenantId([1; 16]),
        );
        archive.create_slot(id, "a").await.unwrap();

        for round in 0..20 {
            let back = Lsn(100 * round + 80);
            let forwards = Lsn(100 * round + 96);
            archive.move_slot(id, "a", back).await.unwrap();
            // A move that was cut short after its put.
            archive.replace_positions(id, "a", &[], forwards).await.unwrap();

            futures::try_join!(
                archive.move_slot(id, "a", back),
                archive.move_slot(id, "a", forwards)
            )
            .unwrap();
            let position = archive.slots(id).await.unwrap()["a"];
            assert!(
                [Some(back), Some(forwards)].contains(&position),
                "{position:?} in round {round}"
            );
        }
    }
}
