//! Keeps the note from which commands learn that a stop has lost unlogged tables.
//!
//! A compute that is killed cannot say so. The note is therefore written as soon as there are such
//! tables, and removed once they are sealed. A stop that fails only adds its reason. The next start
//! leaves the note until Postgres runs, since that start may fail or be given up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::compute::Compute;
use crate::endpoint::notes::Notes;
use crate::files::fuse::Mounted;
use crate::files::seal::Sealed;

/// The interval between two checks for unlogged tables.
const INTERVAL: Duration = Duration::from_secs(1);

/// The mount, if a clean stop would keep its unlogged tables.
fn sealing_mount(compute: &Compute) -> Option<&Mounted> {
    if compute.config.seal_dir.is_some() { compute.mount.as_ref() } else { None }
}

/// Gives a start that has no unlogged tables to take over the reason from the note.
pub fn explain_loss(notes: &Notes, sealed: &mut Sealed) {
    match (notes.unlogged_loss_reason(), &mut sealed.unlogged) {
        (Some(why), Err(reason)) => {
            *reason = format!("its last stop on this host was not clean: {why}");
        }
        // A compute died between its seal and the removal of the note, or the other way round.
        (Some(_), Ok(_)) => notes.forget_unlogged_loss(),
        (None, _) => {}
    }
}

/// Writes or removes the note whenever that is due, until the future is dropped.
pub async fn keep_noting(compute: &Compute) {
    let mut is_noted = None;
    loop {
        let is_due = sealing_mount(compute).is_some_and(Mounted::may_have_unlogged);
        compute.board.has_unlogged.store(is_due, Ordering::Relaxed);
        if is_noted.replace(is_due) != Some(is_due) {
            let notes = Notes::of(&compute.config);
            // Not on another thread: a write that outlasted this future could follow the seal.
            if is_due {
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
