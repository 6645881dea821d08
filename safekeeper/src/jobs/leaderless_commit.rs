//! Finds out what is committed while no proposer announces it.
//!
//! A compute that is killed right after a commit leaves WAL that a majority has, although no
//! safekeeper knows that it is committed. The state machine can conclude it from the states of all
//! members (hazard H-D18). This job asks the other members for their states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::{Event, PeerState, Standing};
use futures::StreamExt as _;
use tokio_util::sync::CancellationToken;
use types::TimelineId;
use wire::safekeeper::TimelineState;

use crate::jobs::peers::Peers;
use crate::timeline::Timeline;
use crate::timelines::Timelines;

/// How often timelines are polled. A leader announces commits far sooner, so a timeline that has
/// not moved in this time has no leader.
const INTERVAL: Duration = Duration::from_millis(100);
/// Longest delay between two questions about one timeline. A member that comes back asks at once by
/// itself.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// After this time no message of a dead leader is in flight any more. What all members together
/// cannot decide by then, only the next leader can.
const SETTLED: Duration = Duration::from_secs(10);
/// Timelines that are asked about at a time, each over a connection to every other member.
const QUESTIONS_MAX: usize = 64;

/// A timeline whose end is not known to be committed.
struct Undecided {
    state: PeerState,
    /// Since when it has been in that state.
    since: Instant,
    /// When the others are asked next.
    due: Instant,
}

/// Looks for WAL that is not known to be committed, and asks the other members about it, until
/// `shutdown`.
pub async fn run(timelines: Arc<Timelines>, peers: Peers, shutdown: CancellationToken) {
    let mut undecided: BTreeMap<TimelineId, Undecided> = BTreeMap::new();
    while shutdown.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let now = Instant::now();
        let mut before = std::mem::take(&mut undecided);
        let mut questions = Vec::new();

        for timeline in timelines.open_timelines(Timeline::is_undecided) {
            let id = timeline.id;
            let state = timeline.published().peer_state;
            let unmoved = before.remove(&id).filter(|known| known.state == state);
            let mut known = unmoved.unwrap_or(Undecided { state, since: now, due: now + INTERVAL });
            if known.due <= now {
                let peers = &peers;
                let age = now - known.since;
                known.due = now + (age / 4).min(DELAY_MAX);
                questions.push(async move {
                    if learn_commit_lsn(peers, &timeline).await && age >= SETTLED {
                        timeline.set_undecidable(state);
                    }
                });
            }
            undecided.insert(id, known);
        }

        shutdown
            .run_until_cancelled(
                futures::stream::iter(questions).buffer_unordered(QUESTIONS_MAX).count(),
            )
            .await;
    }
}

/// Asks all other members for their state of the timeline, and lets the state machine conclude what
/// is committed. Returns whether the answers of all members counted.
pub async fn learn_commit_lsn(peers: &Peers, timeline: &Timeline) -> bool {
    let Ok(states) =
        peers.states(timeline.id).await.inspect_err(|error| tracing::error!("{error}"))
    else {
        return false;
    };
    let states: Vec<PeerState> = states.iter().map(TimelineState::peer_state).collect();
    let own = timeline.published().peer_state;

    // A stopped timeline has nothing to learn.
    if timeline.step(Event::Peers(states.clone())).is_ok() && timeline.commit_lsn() > own.commit_lsn
    {
        // A leader that is busy may also announce its commits this late.
        tracing::debug!(
            timeline = %timeline.id,
            "the other members show that WAL is committed up to {}",
            timeline.commit_lsn()
        );
    }

    let counts = |state: &&PeerState| {
        state.generation == own.generation && state.standing > Standing::Unknown
    };
    let has_answered =
        |member| states.iter().chain([&own]).filter(counts).any(|state| state.member == member);
    timeline
        .configuration()
        .is_ok_and(|configuration| configuration.voters().into_iter().all(has_answered))
}
