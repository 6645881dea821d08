//! Keeps the note from which commands learn that a stop has lost unlogged tables.
//!
//! A compute that is killed cannot say so. The note is therefore written as soon as there are such
//! tables, and removed once they are sealed. A stop that fails only adds its reason.

use std::future::pending;
use std::time::Duration;

use tokio::time::sleep;

use super::compute::Compute;
use crate::endpoint::notes::Notes;
use crate::files::fuse::Mounted;

/// The interval between two checks for unlogged tables.
const INTERVAL: Duration = Duration::from_secs(1);

/// The mount, if a clean stop would keep its unlogged tables.
fn sealing_mount(compute: &Compute) -> Option<&Mounted> {
    compute.mount.as_ref().filter(|_| compute.config.seal_dir.is_some())
}

/// Writes or removes the note whenever that is due, until the future is dropped.
pub async fn keep_noting(compute: &Compute) {
    let Some(mount) = sealing_mount(compute) else { return pending().await };
    let mut is_noted = false;
    loop {
        if mount.may_have_unlogged() != is_noted {
            is_noted = !is_noted;
            let notes = Notes::of(&compute.config);
            // Not on another thread: a write that outlasted this future could follow the seal.
            if is_noted {
                notes.keep_unlogged_loss("postgres has crashed, or had to be ended at once");
            } else {
                notes.forget_unlogged_loss();
            }
        }
        sleep(INTERVAL).await;
    }
}

/// Logs why a stop is not clean, and notes that if it costs unlogged tables.
pub async fn note_unclean_stop(compute: &Compute, why: &str) {
    tracing::warn!(
        "nothing committed is lost, but the next start is like one after a crash: {why}"
    );

    let notes = Notes::of(&compute.config);
    match sealing_mount(compute) {
        Some(mount) if mount.has_unlogged().await => notes.keep_unlogged_loss(why),
        _ => notes.forget_unlogged_loss(),
    }
}
