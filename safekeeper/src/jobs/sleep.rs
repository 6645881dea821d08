//! Closes timelines that are not in use, so that thousands of idle branches cost the other jobs
//! nothing. `timelines` wakes them again.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::timelines::Timelines;

/// How long a timeline stays awake after a request. Waking takes a few reads, so this only has to
/// span requests that belong together.
const UNUSED: Duration = Duration::from_secs(2);

/// Puts timelines to sleep until `shutdown`.
pub async fn run(timelines: Arc<Timelines>, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(UNUSED)).await.is_some() {
        tokio::task::block_in_place(|| timelines.put_to_sleep(UNUSED));
    }
}
