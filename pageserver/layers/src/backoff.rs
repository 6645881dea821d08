//! Retries failed work with backoff.

use std::time::Duration;

use types::Backoff;

use crate::StorageError;

/// Attempts of [`retry`]: they take some ten seconds.
const ATTEMPTS: usize = 8;
/// The backoff for work that has failed for a transient reason.
pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// Retries a read after a transient failure. A merge makes a thousand requests, and must not start
/// over because one of them failed.
pub async fn retry<T, F: Future<Output = Result<T, StorageError>>>(
    mut read: impl FnMut() -> F,
) -> Result<T, StorageError> {
    let mut backoff = BACKOFF;
    for _ in 1..ATTEMPTS {
        match read().await {
            Err(StorageError::Unavailable(_)) => {}
            outcome => return outcome,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
    read().await
}
