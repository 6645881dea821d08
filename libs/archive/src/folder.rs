//! A timeline's folder as a whole: where it is, who wrote its WAL, and its deletion.

use std::sync::Arc;

use bucket::{Bucket, BucketError};
use bytes::Bytes;
use types::{Lsn, TenantId, Term, TimelineId};

use crate::error::ArchiveError;

/// How many objects are listed and deleted at a time, so that a large archive does not fill the
/// memory.
const DELETE_STEP: usize = 20_000;

/// The archived WAL of all timelines of one tenant.
#[derive(Clone)]
pub struct Archive {
    pub(crate) bucket: Arc<dyn Bucket>,
    tenant_id: TenantId,
}

impl Archive {
    /// The archive of a tenant in `bucket`.
    pub fn new(bucket: Arc<dyn Bucket>, tenant_id: TenantId) -> Archive {
        Archive { bucket, tenant_id }
    }

    /// Beginning of the keys of all of a timeline's objects.
    pub(crate) fn folder(&self, id: TimelineId) -> String {
        format!("{}/wal/{id}/", self.tenant_id)
    }

    /// Notes that the leader of `term` wrote the WAL from `start_lsn` on, before any of that is
    /// archived. Repeating it changes nothing.
    pub async fn put_term(
        &self,
        id: TimelineId,
        term: Term,
        start_lsn: Lsn,
    ) -> Result<(), ArchiveError> {
        let key = format!("{}terms/{:016X}.{:016X}", self.folder(id), term.0, start_lsn.0);
        self.bucket.put_if_absent(&key, Bytes::new()).await?;
        Ok(())
    }

    /// Which terms' leaders wrote the archived WAL, and from where on, oldest first. Empty if only
    /// the first release archived it, which did not note them.
    pub async fn terms(&self, id: TimelineId) -> Result<Vec<(Term, Lsn)>, ArchiveError> {
        let prefix = format!("{}terms/", self.folder(id));
        let parse = |key: &String| {
            let (term, start) = key.strip_prefix(&prefix)?.split_once('.')?;
            Some((
                Term(u64::from_str_radix(term, 16).ok()?),
                Lsn(u64::from_str_radix(start, 16).ok()?),
            ))
        };
        Ok(self.bucket.list(&prefix, usize::MAX).await?.iter().filter_map(parse).collect())
    }

    fn hidden_key(&self, id: TimelineId) -> String {
        format!("{}marks/hidden", self.folder(id))
    }

    /// Notes that a timeline belongs to no branch any more, and stays only for its descendants.
    /// Repeating it changes nothing.
    pub async fn hide(&self, id: TimelineId) -> Result<(), ArchiveError> {
        self.bucket.put_if_absent(&self.hidden_key(id), Bytes::new()).await?;
        Ok(())
    }

    /// Whether [`Archive::hide`] was called for this timeline.
    pub async fn is_hidden(&self, id: TimelineId) -> Result<bool, ArchiveError> {
        match self.bucket.get(&self.hidden_key(id)).await {
            Ok(_) => Ok(true),
            Err(BucketError::NotFound(_)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes everything of a timeline. Repeating it is harmless, and removes what an interrupted
    /// call has left.
    pub async fn delete(&self, id: TimelineId) -> Result<(), ArchiveError> {
        loop {
            let keys = self.bucket.list(&self.folder(id), DELETE_STEP).await?;
            if keys.is_empty() {
                return Ok(());
            }
            self.bucket.delete_all(&keys).await?;
        }
    }
}
