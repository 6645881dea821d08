//! Bounds the memory that requests over HTTP take, in all and for each project (hazard H-V11).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wire::proxy::Refusal;

const BYTES_MAX: usize = 1 << 30;
const BYTES_OF_PROJECT_MAX: usize = 256 << 20;
/// Longest that a request waits for memory, and how often it looks.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A request takes this much without asking. The limit on clients bounds the sum.
const FREE_BYTES: usize = 64 << 10;

/// What each project has taken.
#[derive(Clone, Default)]
pub struct Budget(Arc<Mutex<HashMap<String, usize>>>);

/// What one request has taken, until this is dropped.
pub struct Grant {
    budget: Budget,
    project: String,
    bytes: usize,
}

impl Budget {
    /// For a request that has taken nothing yet.
    pub fn grant(&self, project: &str) -> Grant {
        Grant { budget: self.clone(), project: project.into(), bytes: 0 }
    }
}

impl Grant {
    /// Lets the request have `bytes` in all.
    pub fn cover(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.cover_leaving(bytes, 0)
    }

    /// The same for a request that has not begun, and so can wait for others to end. It leaves
    /// memory for their answers.
    pub async fn await_cover(&mut self, bytes: usize) -> Result<(), Refusal> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            match self.cover_leaving(bytes, BYTES_OF_PROJECT_MAX / 2) {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    fn cover_leaving(&mut self, bytes: usize, spare: usize) -> Result<(), Refusal> {
        if bytes <= self.bytes.max(FREE_BYTES) {
            return Ok(());
        }
        let mut taken = self.budget.0.lock();
        let more = bytes - self.bytes;
        let own = taken.get(&self.project).copied().unwrap_or_default() + more;
        if own + spare > BYTES_OF_PROJECT_MAX
            || taken.values().sum::<usize>() + more + spare > BYTES_MAX
        {
            let message = "the proxy has no memory for this request now: too many are large";
            return Err(Refusal::new("53200", message).with_hint("Use WebSocket or plain Postgres"));
        }
        taken.insert(self.project.clone(), own);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let mut taken = self.budget.0.lock();
            taken.entry(self.project.clone()).and_modify(|own| *own -= self.bytes);
            taken.retain(|_, own| *own > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_project_cannot_take_what_the_others_need() {
        let budget = Budget::default();
        let mut hog = budget.grant("hog");
        hog.cover(BYTES_OF_PROJECT_MAX).unwrap();
        assert!(budget.grant("hog").cover(FREE_BYTES + 1).is_err());
        assert!(budget.grant("hog").cover(FREE_BYTES).is_ok());
        assert!(budget.grant("other").cover(BYTES_OF_PROJECT_MAX).is_ok());
        drop(hog);
        assert!(budget.0.lock().is_empty());
    }
}
