//! Sorts the objects in a cluster's folder by what they are for, so that each byte is counted once.
//! No IO.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::TimelineId;

/// Folders of small objects that are not counted for any branch.
const OTHER_FOLDERS: [&str; 14] = [
    "age",
    "agenda",
    "audit",
    "format",
    "masking",
    "nodes",
    "pageservers",
    "repairs",
    "roster",
    "scratch",
    "scrub",
    "usage",
    "usage-history",
    "working-sets",
];

/// The objects of one timeline, as the object store lists them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StoredBytes {
    /// The sum of the others.
    pub total_bytes: u64,
    /// Its layers: with those that a merge has replaced and that wait for deletion, without those
    /// that are not uploaded yet.
    pub layer_bytes: u64,
    /// Its archived WAL.
    pub wal_bytes: u64,
    /// Its manifests.
    pub manifest_bytes: u64,
    /// Its logical replication slots, and what `ALTER SYSTEM` has set.
    pub slot_bytes: u64,
}

/// All objects in the cluster's folder of the object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterBytes {
    /// The sum of the others.
    pub total_bytes: u64,
    /// The `stored.total_bytes` of all entries of this answer.
    pub branch_bytes: u64,
    /// All further projects.
    #[serde(default)]
    pub project_bytes: u64,
    /// The catalog.
    pub catalog_bytes: u64,
    /// The roster, the registrations of disks, and other small objects of the cluster.
    pub other_bytes: u64,
    /// Deleted branches that nothing needs, and whose deletion is under way.
    pub deleting_bytes: u64,
    /// What belongs to no branch: tombstones of deleted ones, and objects that Varve does not know.
    pub unowned_bytes: u64,
}

/// The bytes of the objects that were added.
#[derive(Debug, Default)]
pub struct Usage {
    timelines: BTreeMap<TimelineId, StoredBytes>,
    /// What lies in no timeline's folders.
    rest: ClusterBytes,
}

impl Usage {
    /// Counts an object. `path` is its key below the cluster's folder.
    pub fn add(&mut self, path: &str, bytes: u64) {
        self.rest.total_bytes += bytes;
        let parts: Vec<&str> = path.split('/').collect();
        let id = parts.get(1).and_then(|id| id.parse::<TimelineId>().ok());
        match (parts.as_slice(), id) {
            (["timelines", _, "layers", _], Some(id)) => {
                self.add_to(id, bytes).layer_bytes += bytes
            }
            (["timelines", _, "manifests", _], Some(id)) => {
                self.add_to(id, bytes).manifest_bytes += bytes
            }
            (["wal", _, _, ..], Some(id)) => self.add_to(id, bytes).wal_bytes += bytes,
            (["slots", _, _], Some(id)) => self.add_to(id, bytes).slot_bytes += bytes,
            (["catalog", _], _) => self.rest.catalog_bytes += bytes,
            ([folder, _, ..], _) if OTHER_FOLDERS.contains(folder) => {
                self.rest.other_bytes += bytes
            }
            _ => self.rest.unowned_bytes += bytes,
        }
    }

    /// Adds to a timeline's total, and returns its parts.
    fn add_to(&mut self, id: TimelineId, bytes: u64) -> &mut StoredBytes {
        let stored = self.timelines.entry(id).or_default();
        stored.total_bytes += bytes;
        stored
    }

    /// What one timeline has.
    pub fn of_timeline(&self, id: TimelineId) -> StoredBytes {
        self.timelines.get(&id).copied().unwrap_or_default()
    }

    /// The sums. `is_shown` says whether a timeline has an entry of its own, and `has_data` whether
    /// the catalog counts on its data.
    pub fn of_cluster(
        &self,
        is_shown: impl Fn(TimelineId) -> bool,
        is_of_other_project: impl Fn(TimelineId) -> bool,
        has_data: impl Fn(TimelineId) -> bool,
    ) -> ClusterBytes {
        let mut cluster = self.rest;
        for (id, stored) in &self.timelines {
            if is_shown(*id) {
                cluster.branch_bytes += stored.total_bytes;
            } else if is_of_other_project(*id) {
                cluster.project_bytes += stored.total_bytes;
            } else if has_data(*id) {
                cluster.deleting_bytes += stored.total_bytes;
            } else {
                cluster.unowned_bytes += stored.total_bytes;
            }
        }

        cluster
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_object_is_counted_once() {
        let [shown, deleting, forgotten] = [1, 2, 3].map(|byte| TimelineId([byte; 16]));
        let paths = [
            format!("timelines/{shown}/layers/a"),
            format!("wal/{shown}/segments/a"),
            format!("timelines/{shown}/manifests/a"),
            format!("slots/{shown}/a"),
            "catalog/a".into(),
            "nodes/safekeeper-1/a".into(),
            format!("wal/{deleting}/pieces/a"),
            format!("timelines/{forgotten}/manifests/a"),
            format!("timelines/{shown}/notes.txt"),
            "wal/no-id/a".into(),
            "catalog".into(),
        ];
        let mut usage = Usage::default();
        for (index, path) in paths.iter().enumerate() {
            usage.add(path, 1 << index);
        }

        assert_eq!(
            usage.of_timeline(shown),
            StoredBytes {
                total_bytes: 15,
                layer_bytes: 1,
                wal_bytes: 2,
                manifest_bytes: 4,
                slot_bytes: 8
            }
        );
        let expected = ClusterBytes {
            total_bytes: 2047,
            branch_bytes: 15,
            project_bytes: 0,
            catalog_bytes: 16,
            other_bytes: 32,
            deleting_bytes: 64,
            unowned_bytes: 128 + 256 + 512 + 1024,
        };
        assert_eq!(usage.of_cluster(|id| id == shown, |_| false, |id| id != forgotten), expected);
    }
}
