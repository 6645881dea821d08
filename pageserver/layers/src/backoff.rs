//! Pauses between attempts of work that fails.

use std::time::Duration;

use crate::StorageError;

/// Attempts of [`retry`]: they take some ten seconds.
const ATTEMPTS: usize = 8;
/// The first pause, and the longest. Each is twice as long as the one before.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The length of the next pause. Make a new one when the work has succeeded.
pub struct Backoff(Duration);

impl Backoff {
    /// Begins with the shortest pause.
    pub const fn new() -> Backoff {
        Backoff(PAUSE.0)
    }

    /// Waits before the next attempt.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.0).await;
        self.0 = (self.0 * 2).min(PAUSE.1);
    }
}

/// Repeats a read after passing trouble. A merge makes a thousand requests, and must not begin anew because one of them failed.
pub async fn retry<T, F: Future<Output = Result<T, StorageError>>>(mut read: impl FnMut() -> F) -> Result<T, StorageError> {
    let mut backoff = Backoff::new();
    for _ in 1..ATTEMPTS {
        match read().await {
            Err(StorageError::Unavailable(_)) => {}
            outcome => return outcome,
        }
        backoff.wait().await;
    }
    read().await
}
