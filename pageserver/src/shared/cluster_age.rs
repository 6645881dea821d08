//! For how many seconds the cluster has run: the one clock by which history grows old (hazard
//! H-S18).
//!
//! ```text
//! FOLDER/age/SECONDS     empty; the highest number counts
//! ```
//! `FOLDER` is the pageserver's own, so each pageserver counts for its timelines.
//!
//! A crash loses the seconds since the last save, so history is kept that much longer. A crash
//! between storing a number and deleting the lower ones leaves those to the next save.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bucket::{Bucket, BucketError};
use bytes::Bytes;

/// The most that one step adds to the age. A longer step means that the machine was suspended, and
/// history could not be read meanwhile.
const STEP_MAX: Duration = Duration::from_secs(5);

/// The time until the next save, in a process that has run for `uptime` and keeps
/// `history_seconds`. Each save takes three requests, so they grow rare; but a process that keeps
/// crashing still makes its cluster older.
pub fn save_interval(history_seconds: u64, uptime: Duration) -> Duration {
    Duration::from_secs((history_seconds / 16).clamp(1, uptime.as_secs().clamp(60, 900)))
}

/// Counts the time for which the cluster has run, and saves it in the object store.
pub struct ClusterAge {
    bucket: Arc<dyn Bucket>,
    folder: String,
    milliseconds: AtomicU64,
}

impl ClusterAge {
    /// Begins at zero, whatever was saved.
    pub fn zero(bucket: Arc<dyn Bucket>, own_folder: &str) -> ClusterAge {
        ClusterAge { bucket, folder: format!("{own_folder}age/"), milliseconds: AtomicU64::new(0) }
    }

    /// Resumes from what was saved last.
    pub async fn load(
        bucket: Arc<dyn Bucket>,
        own_folder: &str,
    ) -> Result<ClusterAge, BucketError> {
        let age = ClusterAge::zero(bucket, own_folder);
        let saved = age.saved().await?.into_iter().max().unwrap_or(0);
        age.milliseconds.store(saved.saturating_mul(1000), Ordering::Relaxed);
        Ok(age)
    }

    async fn saved(&self) -> Result<Vec<u64>, BucketError> {
        let keys = self.bucket.list(&self.folder, usize::MAX).await?;
        Ok(keys.iter().filter_map(|key| key.strip_prefix(&self.folder)?.parse().ok()).collect())
    }

    /// The age in whole seconds.
    pub fn seconds(&self) -> u64 {
        self.milliseconds.load(Ordering::Relaxed) / 1000
    }

    /// Counts the time since the last call, which is to be about a second.
    pub fn advance(&self, elapsed: Duration) {
        self.milliseconds.fetch_add(elapsed.min(STEP_MAX).as_millis() as u64, Ordering::Relaxed);
    }

    /// Makes the age durable.
    pub async fn save(&self) -> Result<(), BucketError> {
        let key = |seconds: u64| format!("{}{seconds}", self.folder);
        let seconds = self.seconds();
        self.bucket.put_if_absent(&key(seconds), Bytes::new()).await?;

        let lower: Vec<String> =
            self.saved().await?.into_iter().filter(|saved| *saved < seconds).map(key).collect();
        self.bucket.delete_all(&lower).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saves_grow_rare_unless_history_is_short() {
        let seconds =
            |history, uptime| save_interval(history, Duration::from_secs(uptime)).as_secs();
        assert_eq!([0, 240, 86_400].map(|uptime| seconds(7 * 86_400, uptime)), [60, 240, 900]);
        assert_eq!([0, 160].map(|history| seconds(history, 86_400)), [1, 10]);
    }

    #[tokio::test]
    async fn only_time_in_which_the_cluster_runs_counts() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let load = async || ClusterAge::load(bucket.clone(), "own/").await.unwrap();

        let age = load().await;
        for elapsed in [4, 365 * 24 * 3600, 2] {
            age.advance(Duration::from_secs(elapsed));
            age.save().await.unwrap();
        }
        age.advance(Duration::from_secs(3));

        assert_eq!((age.seconds(), load().await.seconds()), (14, 11));
        assert_eq!(age.saved().await.unwrap(), [11]);
    }
}
