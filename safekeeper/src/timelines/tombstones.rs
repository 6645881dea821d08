//! Removes the tombstones of deleted timelines, so that they do not pile up.
//!
//! A tombstone refuses a late request that would create its timeline again, empty, for a compute
//! that was never stopped. A single number can replace any number of tombstones: the version of a
//! catalog that has none of their timelines. A request for one of those timelines was decided on an
//! older catalog, and such requests are refused (hazard H-S59).
//!
//! Crash story: the number is durable before the first tombstone goes. Tombstones that a crash
//! leaves are removed by the next call.

use std::sync::Arc;

use types::TimelineId;
use wire::http::{ApiError, ErrorCode};
use wire::safekeeper::{ForgetTombstones, NewTimeline, Tombstones};

use super::{Entry, Timelines};
use crate::timeline::Timeline;

impl Timelines {
    /// The timelines that this disk remembers as deleted.
    pub fn tombstones(&self) -> Tombstones {
        let catalog_version_min = *self.catalog_version_min.read();
        let entries = self.entries.read();
        let deleted = entries.all.iter().filter(|(_, entry)| matches!(entry, Entry::Deleted));
        Tombstones { timeline_ids: deleted.map(|(id, _)| *id).collect(), catalog_version_min }
    }

    /// Removes tombstones. Ids that have none are ignored. Blocks on the disk.
    pub fn forget(&self, request: &ForgetTombstones) -> Result<(), ApiError> {
        let failed = |error: std::io::Error| {
            ApiError::internal(format!("cannot remove tombstones: {error}"))
        };

        let mut version_min = self.catalog_version_min.write();
        if *version_min != request.replaces {
            return Err(ApiError::conflict(
                ErrorCode::TombstonesChanged,
                "another request has removed tombstones meanwhile: list them again",
            ));
        }
        self.data_dir.set_catalog_version_min(request.catalog_version).map_err(failed)?;
        *version_min = request.catalog_version;
        drop(version_min);

        for id in &request.timeline_ids {
            let _lock = self.lock_for_change(*id);
            if matches!(self.entry(*id), Some(Entry::Deleted)) {
                self.data_dir.forget(*id).map_err(failed)?;
                self.entries.write().all.remove(id);
            }
        }
        Ok(())
    }

    /// As [`Timelines::create`], for a control plane that has the timeline in this version of its
    /// catalog. Earlier versions of Varve name none.
    pub fn create_for_catalog(
        &self,
        id: TimelineId,
        new: NewTimeline,
        catalog_version: Option<u64>,
    ) -> Result<Arc<Timeline>, ApiError> {
        // Held to the end, so that the tombstone cannot go between this check and the check for the
        // tombstone in `create`.
        let version_min = self.catalog_version_min.read();
        if let Some(version) = catalog_version
            && version < *version_min
            && self.entry(id).is_none()
        {
            let message = format!(
                "timeline {id} comes from version {version} of the catalog, and may have been \
                 deleted by version {version_min}: try again"
            );
            return Err(ApiError::conflict(ErrorCode::OldCatalog, message));
        }

        self.create(id, new)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use consensus::Configuration;
    use serde_json::json;
    use types::{Generation, Lsn, Major, PgTimelineId, TenantId, Term};

    use super::*;
    use crate::storage::control_file::CONTROL_FILE;

    fn open(dir: &Path) -> Timelines {
        let config = json!({
            "node_id": 1,
            "tenant_id": TenantId([1; 16]),
            "auth_public_key": "",
            "token_file": "",
            "safekeepers_file": "",
            "data_dir": dir,
            "listen_pg": "",
            "listen_http": "",
            "disk_reserve_bytes": 0,
        });
        Timelines::open_unregistered(&serde_json::from_value(config).unwrap()).unwrap()
    }

    fn create(
        timelines: &Timelines,
        id: TimelineId,
        catalog_version: u64,
    ) -> Result<(), ErrorCode> {
        let new = NewTimeline {
            start_lsn: Lsn(0x100_0100),
            prev_record_lsn: Lsn(0x100_0028),
            system_id: 7,
            pg_timeline_id: PgTimelineId(1),
            wal_segment_size: 1 << 20,
            postgres_version: Major::V17,
            configuration: Configuration::new(Generation(1), vec![timelines.member()]).unwrap(),
            term: Term(0),
            ancestors: vec![],
        };
        timelines
            .create_for_catalog(id, new, Some(catalog_version))
            .map(drop)
            .map_err(|error| error.code)
    }

    #[test]
    fn a_timeline_is_read_at_its_first_request_or_by_the_check_of_all() {
        let dir = tempfile::tempdir().unwrap();
        let [asked, other, damaged] = [1, 2, 3].map(|byte| TimelineId([byte; 16]));
        let timelines = open(dir.path());
        [asked, other, damaged].into_iter().for_each(|id| create(&timelines, id, 5).unwrap());
        let control_file = timelines.timeline_dir(damaged).join(CONTROL_FILE);
        drop(timelines);
        std::fs::write(control_file, "damaged").unwrap();

        let timelines = open(dir.path());
        assert_eq!((timelines.states().len(), timelines.census().0), (0, 3));
        assert_eq!(timelines.awake_states_and(vec![asked]).unwrap().len(), 1);
        assert_eq!(create(&timelines, damaged, 5), Err(ErrorCode::TimelineQuarantined));

        timelines.check_all(|| false).unwrap();
        assert_eq!((timelines.states().len(), timelines.census().0), (2, 2));
    }

    #[test]
    fn a_lack_of_file_descriptors_is_no_damage() {
        use crate::timelines::Entry;
        let check = |code| {
            Entry::checked(TimelineId([1; 16]), Err(std::io::Error::from_raw_os_error(code)))
        };
        assert!(check(libc::EMFILE).is_err());
        assert!(matches!(check(libc::EIO), Ok(Entry::Quarantined(_))));
    }

    /// H-S59
    #[test]
    fn a_late_request_is_refused_with_and_without_a_tombstone() {
        let dir = tempfile::tempdir().unwrap();
        let [deleted, live, new] = [1, 2, 3].map(|byte| TimelineId([byte; 16]));
        let timelines = open(dir.path());
        create(&timelines, deleted, 5).unwrap();
        create(&timelines, live, 5).unwrap();
        timelines.delete(deleted).unwrap();
        assert_eq!(create(&timelines, deleted, 5), Err(ErrorCode::TimelineDeleted));

        let request =
            ForgetTombstones { timeline_ids: vec![deleted, live], catalog_version: 9, replaces: 0 };
        timelines.forget(&request).unwrap();
        let late = ForgetTombstones { catalog_version: 3, ..request };
        assert_eq!(timelines.forget(&late).unwrap_err().code, ErrorCode::TombstonesChanged);
        drop(timelines);

        let timelines = open(dir.path());
        assert_eq!(
            timelines.tombstones(),
            Tombstones { timeline_ids: vec![], catalog_version_min: 9 }
        );
        assert_eq!(create(&timelines, deleted, 5), Err(ErrorCode::OldCatalog));
        assert_eq!((create(&timelines, live, 5), create(&timelines, new, 9)), (Ok(()), Ok(())));
    }
}
