//! Brings back a member that was unreachable for longer than the branch's retention period (hazard
//! H-S40).
//!
//! A leader sends a member the WAL that follows the member's log. If that WAL has expired, the
//! leader cannot send it, and reconnects again and again. The member then copies the newest
//! committed WAL from another member that follows the same leader, and its log goes on there. It
//! keeps its promises and its history. To the protocol this is an append by that leader, which
//! leaves out bytes that will never be asked for.
//!
//! # Crash story
//! The copy is made in a folder of its own, which is no part of the log, and which the next attempt
//! empties. For the step that makes it a part of the log, see `timeline::durable_acceptor`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use tokio_util::sync::CancellationToken;
use types::TimelineId;
use wire::http::{ApiError, ErrorCode};
use wire::problems::ProblemCode;

use crate::jobs::membership::{Snapshot, write_copy};
use crate::jobs::peers::Peers;
use crate::storage::wal_archive::WalArchive;
use crate::storage::wal_segments::WalSegments;
use crate::timeline::Timeline;
use crate::timelines::Timelines;

/// How often timelines are polled. A leader that finds no WAL for this member comes back every
/// two seconds.
const INTERVAL: Duration = Duration::from_millis(500);
/// The problem is cleared if the failure has not recurred in this time: no leader is waiting any
/// more.
const PROBLEM_LIFETIME: Duration = Duration::from_secs(10);
/// Where the copy is made, in the timeline's directory.
const FOLDER: &str = "ahead";

/// Polls for timelines whose leader sends nothing, until `shutdown`.
pub async fn run(
    timelines: Arc<Timelines>,
    archive: Arc<WalArchive>,
    peers: Peers,
    shutdown: CancellationToken,
) {
    let problems = &timelines.context.problems;
    let mut failed_at: BTreeMap<TimelineId, Instant> = BTreeMap::new();

    let work = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            for timeline in timelines.open_timelines(Timeline::take_waits_for_leader) {
                let id = timeline.id;
                let flush_lsn = timeline.published().peer_state.flush_lsn;
                // Other jobs report an object store that does not answer. The leader will
                // reconnect, which causes another attempt.
                let begin_lsn = async { archive.open().await?.begin_lsn(id).await };
                if begin_lsn.await.is_ok_and(|begin_lsn| flush_lsn < begin_lsn)
                    && let Err(error) = skip(&timelines, &peers, timeline).await
                {
                    let message = format!(
                        "the WAL that it lacks from {flush_lsn} on has expired, and it cannot \
                         copy newer WAL: {}. Check that the safekeepers can reach each other and \
                         have free space",
                        error.message
                    );
                    if problems.set(ProblemCode::MemberBehind, id.to_string(), message.as_str()) {
                        tracing::warn!(timeline = %id, "{message}");
                    }
                    failed_at.insert(id, Instant::now());
                }
            }

            for (id, _) in failed_at.extract_if(.., |_, at| at.elapsed() > PROBLEM_LIFETIME) {
                problems.clear(ProblemCode::MemberBehind, &id.to_string());
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Continues the timeline's log at the position of another member's log. Does nothing if that
/// member still has the WAL that follows this log.
async fn skip(
    timelines: &Timelines,
    peers: &Peers,
    timeline: Arc<Timeline>,
) -> Result<(), ApiError> {
    let _copying = timelines.lock_for_copy(timeline.id).await;
    let id = timeline.id;
    let own = timeline.published().peer_state;

    let others = peers.states(id).await.map_err(|error| ApiError::internal(error.to_string()))?;
    let followers = others.iter().filter(|other| {
        (other.generation, other.history_term) == (own.generation, own.history_term)
    });
    let donor = followers.max_by_key(|other| other.commit_lsn);
    let donor = donor
        .ok_or_else(|| {
            ApiError::unavailable(
                ErrorCode::Donor,
                "no member that follows the same compute answers",
            )
        })?
        .node_id;

    let snapshot = Snapshot::fetch(peers, donor, id).await?;
    if snapshot.wal_lsn <= own.flush_lsn {
        return Ok(());
    }

    let dir = timelines.timeline_dir(id).join(FOLDER);
    let copied = WalSegments::new(&dir, &timeline.identity);
    let emptied = dir.clone();
    write_copy(move || remove_folder(&emptied).and_then(|()| fs::create_dir(emptied))).await?;
    if snapshot.commit_lsn.bytes_since(snapshot.wal_lsn)
        > timelines.disk_free_bytes().saturating_sub(timelines.context.disk_reserve_bytes)
    {
        return Err(ApiError::unavailable(ErrorCode::DiskFull, "its disk is too full"));
    }

    let outcome = snapshot.copy_wal(peers, donor, id, &copied).await;
    let is_copied = outcome.is_ok();
    let finish = write_copy(move || {
        if is_copied
            && timeline.skip_ahead(snapshot.history.newest(), &copied, snapshot.wal()) == Ok(true)
        {
            tracing::info!(
                timeline = %id,
                %donor,
                "WAL from {} on has expired: continuing at {}",
                own.flush_lsn,
                snapshot.commit_lsn
            );
        }
        remove_folder(&dir)
    });
    outcome.and(finish.await)
}

fn remove_folder(dir: &Path) -> io::Result<()> {
    fs::remove_dir_all(dir)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
