//! One mark for all that a cluster has in the object store: the format that a program must know to
//! work there.
//!
//! The mark is the highest number among the names `TENANT/format/NUMBER`; without any, the format
//! is 1. Every role checks the mark when it starts, so an older program stops before it has
//! misunderstood or deleted anything. The mark does not fence a program that is already running:
//! for that, the catalog and the manifests carry formats of their own (hazard H-S6).
//!
//! Marks are never deleted. A crash before one is put leaves the older one, and the next start puts
//! it; putting it twice changes nothing.

use std::time::Duration;

use crate::{Bucket, BucketError};

/// The newest format that this program knows, and the one that it writes.
const FORMAT: u64 = 2;
/// Longest that [`check_if_reachable`] waits.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses the cluster in the folder `tenant` if a newer program has marked it.
pub async fn check(bucket: &dyn Bucket, tenant: &str) -> Result<(), BucketError> {
    refuse_newer(read(bucket, tenant).await?)
}

/// As [`check`], for a role that can work without the object store at `url`. An unreachable store
/// is not an error.
pub async fn check_if_reachable(url: &str, tenant: &str) -> Result<(), BucketError> {
    let reading = async { read(&*crate::open(url).await?, tenant).await };
    match tokio::time::timeout(TIMEOUT, reading).await {
        Ok(Ok(format)) => refuse_newer(format),
        Ok(Err(_)) | Err(_) => Ok(()),
    }
}

/// Marks the cluster in the folder `tenant` with this program's format.
pub async fn mark(bucket: &dyn Bucket, tenant: &str) -> Result<(), BucketError> {
    let text = format!("This folder needs a Varve that knows format {FORMAT}.\n");
    bucket.put_if_absent(&format!("{tenant}/format/{FORMAT}"), text.into()).await.map(drop)
}

async fn read(bucket: &dyn Bucket, tenant: &str) -> Result<u64, BucketError> {
    let folder = format!("{tenant}/format/");
    let marks = bucket.list(&folder, usize::MAX).await?;
    Ok(marks.iter().filter_map(|key| key.strip_prefix(&folder)?.parse().ok()).max().unwrap_or(1))
}

fn refuse_newer(format: u64) -> Result<(), BucketError> {
    if format <= FORMAT {
        return Ok(());
    }
    Err(BucketError::Refused(format!(
        "a newer Varve has written to the object store: its format is {format}, and this program \
         knows up to {FORMAT}. Use the newer one"
    ).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_newer_mark_stops_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let url = dir.path().to_str().unwrap();
        let bucket = crate::open(url).await.unwrap();

        for _ in 0..2 {
            check(&*bucket, "a").await.unwrap();
            mark(&*bucket, "a").await.unwrap();
        }
        assert_eq!(read(&*bucket, "a").await, Ok(2));

        bucket.put_if_absent("a/format/10", "".into()).await.unwrap();
        for outcome in [check(&*bucket, "a").await, check_if_reachable(url, "a").await] {
            assert!(outcome.unwrap_err().to_string().contains("format is 10"));
        }

        check(&*bucket, "another").await.unwrap();
        check_if_reachable(&format!("{url}/a/format/10/no-folder"), "a").await.unwrap();
    }
}
