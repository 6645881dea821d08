//! Gives a clean stop the time that it needs. Its checkpoint writes all of shared buffers, and its
//! seal reads all unlogged tables, which a kill would lose.

use std::future::pending;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use wire::task::spawn_blocking;

use crate::postgres::local_dir;

/// Postgres has stalled if it makes no progress for this long.
const STALL_TIME: Duration = Duration::from_secs(10);
/// No stop takes longer, whatever its progress: a backend may ignore it, and go on working.
const STOP_TIME_MAX: Duration = Duration::from_secs(30 * 60);
/// The interval at which the compute tells its node that it is still stopping.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns once `time` has passed and the value of `progress` has stopped changing.
pub async fn stalled<T: PartialEq>(time: Duration, progress: impl Fn() -> T) {
    let began = Instant::now();
    sleep(time.saturating_sub(STALL_TIME)).await;
    while began.elapsed() < STOP_TIME_MAX {
        let before = progress();
        sleep(STALL_TIME).await;
        if progress() == before {
            break;
        }
    }
}

/// Keeps the node from killing the compute whose directory is `root`, until the future is dropped.
pub async fn keep_announcing(root: &Path) {
    let began = Instant::now();
    while began.elapsed() < STOP_TIME_MAX {
        sleep(INTERVAL).await;
        let root = root.to_owned();
        // If the disk fails, the node is right to end this process.
        let _ = spawn_blocking(move || local_dir::note_stopping(&root)).await;
    }
    pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stop_is_given_up_when_it_stalls_and_never_goes_on_for_ever() {
        for (works_for, ends_after) in [(0, 40), (29, 40), (95, 110), (u64::MAX, 1800)] {
            let began = Instant::now();
            stalled(Duration::from_secs(40), || began.elapsed().as_secs().min(works_for)).await;
            assert_eq!(began.elapsed().as_secs(), ends_after);
        }
    }
}
