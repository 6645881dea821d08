//! The progress of the scrub, kept in the object store so that neither a restart nor a failover
//! loses it.
//!
//! ```text
//! FOLDER/scrub/NUMBER     JSON; 16 hexadecimal digits, and the highest number counts
//! ```
//! `FOLDER` is the pageserver's own. A crash loses what was checked since the last save, which is
//! checked again. A crash between storing a new object and deleting the older ones leaves those to
//! the next save.

use std::sync::Arc;

use bucket::{Bucket, BucketError};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell};
use wire::scrub::Scrub;

use crate::rules::scrub::Progress;

/// What the scrub shares with the management API.
pub struct ScrubState {
    bucket: Arc<dyn Bucket>,
    folder: String,
    progress: OnceCell<Mutex<Progress>>,
    /// Tells the job that a new scrub has replaced the one that it works on.
    pub has_begun: Notify,
}

impl ScrubState {
    /// Reads nothing yet.
    pub fn new(bucket: Arc<dyn Bucket>, own_folder: &str) -> ScrubState {
        let folder = format!("{own_folder}scrub/");
        ScrubState { bucket, folder, progress: OnceCell::new(), has_begun: Notify::new() }
    }

    /// The progress. The first call reads it from the object store.
    pub async fn progress(&self) -> Result<&Mutex<Progress>, BucketError> {
        let load = async || {
            let Some(newest) = self.saved().await?.pop() else { return Ok(Mutex::default()) };
            // If it is damaged, the next scrub is due earlier, and finds everything again.
            let progress = serde_json::from_slice(&self.bucket.get(&newest).await?);
            Ok(Mutex::new(progress.unwrap_or_default()))
        };
        self.progress.get_or_try_init(load).await
    }

    /// Begins a scrub at full speed, unless one is under way.
    pub async fn request(&self) -> Result<Scrub, BucketError> {
        let mut progress = self.progress().await?.lock();
        if !(progress.scrub.is_running && progress.scrub.is_requested) {
            progress.begin(true);
            self.has_begun.notify_one();
        }
        Ok(progress.scrub.clone())
    }

    /// Makes `progress` durable.
    pub async fn save(&self, progress: &Progress) -> Result<(), BucketError> {
        let older = self.saved().await?;
        let number = |key: &String| u64::from_str_radix(key.strip_prefix(&self.folder)?, 16).ok();
        let next = older.iter().filter_map(number).max().map_or(0, |last| last.saturating_add(1));
        let json = serde_json::to_vec(progress)
            .unwrap_or_else(|error| unreachable!("progress is plain data: {error}"));

        self.bucket.put_if_absent(&format!("{}{next:016x}", self.folder), json.into()).await?;
        self.bucket.delete_all(&older).await
    }

    async fn saved(&self) -> Result<Vec<String>, BucketError> {
        self.bucket.list(&self.folder, usize::MAX).await
    }

    /// Its figures, in Prometheus's text format; nothing until the progress is read.
    pub fn metrics(&self) -> String {
        let Some(progress) = self.progress.get() else { return String::new() };
        let scrub = &progress.lock().scrub;
        let gauges = [
            ("damaged_objects", "Objects that are damaged", scrub.damaged.len() as u64),
            ("bytes", "Bytes that the newest scrub has read", scrub.bytes),
            ("finished_seconds", "When a scrub was last completed", scrub.finished_at.unwrap_or(0)),
        ];
        let text = gauges.map(|(name, help, value)| {
            types::metrics::single(&format!("varve_pageserver_scrub_{name}"), help, value)
        });
        text.concat()
    }
}
