//! Takes a number in the object store every minute, for as long as the safekeeper runs (`docs/rfcs/0005-registration.md`).
//!
//! If somebody else has taken it, another copy of this disk is in use, and the safekeeper ends. How numbers are taken is in
//! `storage::registration`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consensus::{Event, Standing};
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::storage::registration::{RENEWAL_INTERVAL, Registration, Verdict};
use crate::timelines::Timelines;

/// Pause until the object store is asked again, if it could not say at the start whether this disk is in its newest state.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// What it is called among [problems](wire::problems).
const PROBLEM: &str = "not-registered";

/// Takes numbers until `shutdown`. `verdict` is what the object store said at the start. An error ends the safekeeper: another copy of its
/// disk is in use.
pub async fn run(
    timelines: Arc<Timelines>,
    registration: Registration,
    mut verdict: Verdict,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    report(&timelines.context, &verdict);
    loop {
        let pause = if matches!(verdict, Verdict::Unknown(_)) { RETRY_INTERVAL } else { RENEWAL_INTERVAL };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(pause) => {}
        }
        let latest = match &verdict {
            Verdict::Unknown(_) => registration.check().await?,
            _ => registration.renew().await.unwrap_or_else(|error| Verdict::Unknown(error.to_string())),
        };
        if let Verdict::Stranger { newest } = &latest {
            timelines.stop_all();
            anyhow::bail!(
                "this disk is no longer the newest of safekeeper {}, or another copy of it is running: number {newest} has been taken. The next start makes it a member without a vote, which 'varve safekeeper replace' admits",
                timelines.member().node_id
            );
        }
        // Any other verdict stays. What the store has confirmed remains true while it is away; and a store that was outdated at the start
        // can confirm only later starts.
        if matches!(verdict, Verdict::Unknown(_)) {
            verdict = latest.clone();
        }
        report(&timelines.context, if matches!(verdict, Verdict::StoreOutdated(_)) { &verdict } else { &latest });
        if verdict == Verdict::Newest {
            tokio::task::block_in_place(|| mark_as_listed(&timelines));
        }
    }
}

/// Tells people if the object store does not confirm that this disk is in its newest state.
fn report(context: &Context, verdict: &Verdict) {
    let (Verdict::StoreOutdated(reason) | Verdict::Unknown(reason)) = verdict else {
        return context.problems.clear(PROBLEM, "");
    };
    let consequence = if context.is_listed.load(Ordering::Acquire) {
        "commits go on; a safekeeper that is restarted now votes only together with all others"
    } else {
        "until a compute has started, its vote counts only together with those of all other safekeepers"
    };
    let message = format!("the object store cannot tell whether this disk is the newest ({reason}): {consequence}");
    if context.problems.set(PROBLEM, "", message.as_str()) {
        tracing::warn!("{message}");
    }
}

/// Lets every timeline know that the object store has confirmed the disk. Blocks on the disk.
fn mark_as_listed(timelines: &Timelines) {
    timelines.context.is_listed.store(true, Ordering::Release);
    for timeline in timelines.open_timelines(|timeline| timeline.published().peer_state.standing == Standing::Unknown) {
        // A stopped one has no vote.
        let _ = timeline.step(Event::RegistrationConfirmed);
    }
}
