//! Renews the safekeeper's registration every minute, for as long as it runs
//! (`docs/internals/rfcs/0005-registration.md`): with a new number if the disk has changed, and
//! otherwise by confirming that its number is still the newest.
//!
//! If another process has registered a newer number, another copy of this disk is in use, and the
//! safekeeper exits. `storage::registration` explains how numbers are registered.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consensus::{Event, Standing};
use tokio_util::sync::CancellationToken;
use types::{Generation, HasCause as _, Lsn, Term, TimelineId};
use wire::problems::ProblemCode;

use crate::context::Context;
use crate::storage::registration::{RENEWAL_INTERVAL, Registration, Verdict};
use crate::timelines::Timelines;

/// Delay until the object store is asked again, if it could not say whether this disk is in its
/// newest state.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// After this many confirmations even an unchanged disk registers a new number, which shows that
/// the store still accepts writes.
const CONFIRMATIONS_MAX: u32 = 59;

/// Differs whenever the disk has got something that it must not forget: WAL, a vote, a
/// configuration, a timeline or the deletion of one.
#[derive(PartialEq, Eq)]
struct DiskState {
    /// Groups of writes that were made durable since the process started.
    syncs: u64,
    /// Covers the changes that `syncs` does not count: timelines that were made, copied or deleted.
    timelines: Vec<(TimelineId, Generation, Term, Lsn)>,
}

impl DiskState {
    fn of(timelines: &Timelines) -> DiskState {
        let syncs = timelines.context.counters.sync_seconds.get_sample_count();
        let mut timelines: Vec<_> = timelines
            .states()
            .into_iter()
            .map(|state| (state.timeline_id, state.generation, state.term, state.flush_lsn))
            .collect();

        timelines.sort_unstable();
        DiskState { syncs, timelines }
    }
}

/// Chooses between a new number and a confirmation.
#[derive(Default)]
struct Renewals {
    /// The disk as it was before the last number was taken; `None` before the first renewal, and
    /// after one that failed.
    registered: Option<DiskState>,
    confirmations: u32,
}

impl Renewals {
    /// `disk` was captured before this call, so a change during the call is seen by the next
    /// renewal.
    async fn renew(&mut self, registration: &Registration, disk: DiskState) -> Verdict {
        let is_unchanged = self.registered.take().is_some_and(|registered| registered == disk);
        let outcome = if is_unchanged && self.confirmations < CONFIRMATIONS_MAX {
            self.confirmations += 1;
            registration.confirm().await
        } else {
            self.confirmations = 0;
            registration.renew().await
        };

        match outcome {
            Ok(verdict) => {
                self.registered = Some(disk);
                verdict
            }
            Err(error) => Verdict::Unknown(error.to_message()),
        }
    }
}

/// Renews the registration until `shutdown`. `verdict` is what the object store said at the start.
/// An error ends the safekeeper: another copy of its disk is in use.
pub async fn run(
    timelines: Arc<Timelines>,
    registration: Registration,
    mut verdict: Verdict,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    report(&timelines.context, &verdict);

    let mut renewals = Renewals::default();
    let mut has_failed = matches!(verdict, Verdict::Unknown(_));
    loop {
        let delay = if has_failed { RETRY_INTERVAL } else { RENEWAL_INTERVAL };
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(delay) => {}
        }

        let latest = match &verdict {
            Verdict::Unknown(_) => registration.check().await?,
            _ => {
                renewals
                    .renew(&registration, tokio::task::block_in_place(|| DiskState::of(&timelines)))
                    .await
            }
        };
        has_failed = matches!(latest, Verdict::Unknown(_));

        if let Verdict::Superseded { newest } = &latest {
            timelines.stop_all();
            anyhow::bail!(
                "this disk is no longer the newest of safekeeper {}, or another copy of it is \
                 running: registration number {newest} has been taken. The next start makes it a \
                 member without a vote, which 'varve safekeeper replace' admits",
                timelines.member().node_id
            );
        }

        // Only an unknown verdict is replaced. What the store has confirmed remains true while the
        // store is unreachable, and a store that was outdated at the start can confirm only later
        // starts.
        if matches!(verdict, Verdict::Unknown(_)) {
            verdict = latest.clone();
        }

        report(
            &timelines.context,
            if matches!(verdict, Verdict::StoreOutdated(_)) { &verdict } else { &latest },
        );
        if verdict == Verdict::Newest {
            tokio::task::block_in_place(|| mark_as_listed(&timelines));
        }
    }
}

/// Reports a problem if the object store does not confirm that this disk is in its newest state.
fn report(context: &Context, verdict: &Verdict) {
    let (Verdict::StoreOutdated(reason) | Verdict::Unknown(reason)) = verdict else {
        return context.problems.clear(ProblemCode::NotRegistered, "");
    };

    let consequence = if context.is_listed.load(Ordering::Acquire) {
        "commits continue; a safekeeper that is restarted now votes only together with all others"
    } else {
        "for each branch, its vote counts only together with those of all other safekeepers until \
         that branch's endpoint has started once"
    };
    let advice = if matches!(verdict, Verdict::StoreOutdated(_)) {
        ". Start each endpoint once, and then restart the safekeepers: with 'varve down' and \
         'varve up' on one machine, or by restarting one node after the other"
    } else {
        ""
    };
    let message = format!(
        "the object store cannot tell whether this disk is the newest ({reason}): \
         {consequence}{advice}"
    );

    if context.problems.set(ProblemCode::NotRegistered, "", reason.explain(message.clone())) {
        tracing::warn!("{message}");
    }
}

/// Lets every timeline know that the object store has confirmed the disk. Blocks on the disk.
fn mark_as_listed(timelines: &Timelines) {
    timelines.context.is_listed.store(true, Ordering::Release);
    for timeline in timelines
        .open_timelines(|timeline| timeline.published().peer_state.standing == Standing::Unknown)
    {
        // A stopped timeline has no vote.
        let _ = timeline.step(Event::RegistrationConfirmed);
    }
}

#[cfg(test)]
mod tests {
    use types::{NodeId, TenantId};

    use super::*;

    /// An outage ends by itself. A store that went back in time confirms only later starts.
    #[test]
    fn only_an_outdated_store_asks_for_restarts() {
        let member =
            consensus::Member { node_id: NodeId(1), incarnation: types::Incarnation([1; 16]) };
        let context = Context::new(member, 0, None).unwrap();
        let advises_restart = |verdict| {
            report(&context, &verdict);
            context.problems.list()[0].message.contains("restart the safekeepers")
        };

        assert!(advises_restart(Verdict::StoreOutdated("it lacks number 7".into())));
        assert!(!advises_restart(Verdict::Unknown("no answer".into())));
    }

    /// Hazard H-N72.
    #[tokio::test]
    async fn each_change_of_the_disk_gets_a_number_and_an_idle_hour_gets_one() {
        let dir = tempfile::tempdir().unwrap();
        let registration = Registration::new(
            dir.path().join("store").to_str(),
            TenantId([1; 16]),
            NodeId(1),
            dir.path(),
        );
        registration.check().await.unwrap();

        let mut renewals = Renewals::default();
        let mut number_after = async |syncs, timelines| {
            assert_eq!(
                renewals.renew(&registration, DiskState { syncs, timelines }).await,
                Verdict::Newest
            );
            registration.newest_number().await.unwrap().unwrap()
        };

        for _ in 0..60 {
            assert_eq!(number_after(0, vec![]).await, 2);
        }
        assert_eq!(number_after(0, vec![]).await, 3);
        assert_eq!(number_after(1, vec![]).await, 4);
        assert_eq!(
            number_after(1, vec![(TimelineId([1; 16]), Generation(1), Term(0), Lsn(8))]).await,
            5
        );
    }
}
