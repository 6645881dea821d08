//! What a starting compute gets: a data directory as of one LSN, without the content of its files
//! of pages.

use bytes::Bytes;
use types::{Key, KeyKind, Lsn};
use wire::pages::Snapshot;

use crate::error::ReadError;
use crate::shared::safekeepers::Safekeepers;
use crate::timeline::Timeline;
use crate::timeline::resume_point::ResumePoint;

impl Timeline {
    /// The data directory as of exactly `at`. Its replication slots are left empty: they do not
    /// belong to an LSN.
    pub async fn snapshot(
        &self,
        at: Lsn,
        safekeepers: &Safekeepers,
    ) -> Result<Snapshot, ReadError> {
        let prev_record_lsn = self.prev_record_lsn(at, safekeepers).await?;
        let entries = self.scan(Key::MIN, Key { kind: KeyKind::Time, ..Key::MIN }, at).await?;
        let (control_file, small_files) = keyspace::small_files(&entries)
            .map_err(|error| ReadError::unreadable(format!("the snapshot at {at}: {error}")))?;

        Ok(Snapshot {
            lsn: at,
            prev_record_lsn,
            control_file,
            small_files,
            files: self.files(at).await?,
            slots: Bytes::new(),
        })
    }

    /// Start of the record that ends at `at`. Storage knows it only where a batch of WAL ended;
    /// elsewhere safekeepers are asked.
    async fn prev_record_lsn(&self, at: Lsn, safekeepers: &Safekeepers) -> Result<Lsn, ReadError> {
        if let Some(resume_point) = ResumePoint::find(self, at).await? {
            return Ok(resume_point.prev_record_lsn);
        }

        let boundary = safekeepers.record_boundary(self.id, at).await;
        let boundary = boundary.map_err(|error| {
            ReadError::busy(format!("no safekeeper can tell which record ends at {at}: {error}"))
        })?;

        if boundary.lsn != at {
            return Err(ReadError::invalid(format!(
                "no WAL record ends at {at}: the last one before it ends at {}",
                boundary.lsn
            )));
        }
        Ok(boundary.prev_record_lsn)
    }
}
