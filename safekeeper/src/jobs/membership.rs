//! Applies a change of a timeline's quorum (`docs/internals/rfcs/0002-membership.md`). A new member
//! first copies the timeline from another member, the donor.
//!
//! The new member copies only committed WAL. If it held the uncommitted end of a log, it would seem
//! to have acknowledged that WAL. A leader sends the rest.
//!
//! # Crash story
//! WAL is copied first, then the control file is written, then the mark that this disk belongs to
//! the quorum. After a crash without the control file, the next start removes the files. With it,
//! the copy is whole, and the next start finishes the rest: see `storage::data_dir`. Either way the
//! request can be repeated.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use axum::http::StatusCode;
use consensus::{Configuration, Event, History, Log};
use pgformat::segment;
use serde::{Deserialize, Serialize};
use types::{Lsn, NodeId, Term, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Applied;
use wire::safekeeper::Membership;

use crate::jobs::peers::Peers;
use crate::storage::control_file::{ControlFile, Identity};
use crate::storage::wal_segments::WalSegments;
use crate::timeline::Timeline;
use crate::timelines::{Timelines, on_disk, step_on_disk};

/// What a donor says of a timeline before its WAL is copied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// What never changes about the timeline.
    pub identity: Identity,
    /// Highest term that the donor has promised.
    pub term: Term,
    /// Which leader wrote which part of the donor's log.
    pub history: History,
    /// How far WAL can be copied.
    pub commit_lsn: Lsn,
    /// Where to begin, a segment's start: everything before is in the archive, has expired, or was
    /// never written.
    pub wal_lsn: Lsn,
    /// If this is after `wal_lsn`, the copy begins here instead: see
    /// [`ControlFile::local_from_lsn`].
    #[serde(default)]
    pub local_from_lsn: Lsn,
}

impl Snapshot {
    /// The current state of `timeline`.
    pub fn of(timeline: &Timeline) -> io::Result<Snapshot> {
        // These two are read before `commit_lsn`, so that they cannot be beyond it.
        let wal_lsn = timeline.first_local_lsn()?.max(timeline.archived().lsn);
        let local_from_lsn = timeline.local_from_lsn();
        let published = timeline.published();
        Ok(Snapshot {
            identity: timeline.identity.clone(),
            term: published.term,
            history: published.history,
            commit_lsn: published.peer_state.commit_lsn,
            wal_lsn,
            local_from_lsn,
        })
    }

    /// Asks `donor` for its snapshot of the timeline `id`.
    pub async fn fetch(peers: &Peers, donor: NodeId, id: TimelineId) -> Result<Snapshot, ApiError> {
        let snapshot = peers.get(donor, id, "snapshot").await?;
        let snapshot: Snapshot =
            serde_json::from_slice(&snapshot).map_err(|error| malformed(donor, &error))?;

        let segment_size = snapshot.identity.wal_segment_size;
        if !segment::is_valid_size(segment_size)
            || snapshot.wal_lsn.segment_offset(segment_size) != 0
            || snapshot.wal().start > snapshot.commit_lsn
        {
            return Err(malformed(donor, &"positions that fit no segment"));
        }

        Ok(snapshot)
    }

    /// The WAL that is to be copied.
    pub fn wal(&self) -> Range<Lsn> {
        self.wal_lsn.max(self.local_from_lsn)..self.commit_lsn
    }

    /// Copies that WAL into `segments`, durably.
    pub async fn copy_wal(
        &self,
        peers: &Peers,
        donor: NodeId,
        id: TimelineId,
        segments: &WalSegments,
    ) -> Result<(), ApiError> {
        let mut at = self.wal().start;
        while at < self.commit_lsn {
            let next_segment = self.identity.segment_start(self.identity.segment_number(at) + 1);
            let end = next_segment.min(self.commit_lsn);
            let wal = peers.get(donor, id, &format!("wal?from={at}&to={end}")).await?;
            if wal.len() as u64 != end.bytes_since(at) {
                return Err(malformed(
                    donor,
                    &format!("{} bytes of WAL from {at} to {end}", wal.len()),
                ));
            }

            let segments = segments.clone();
            write_copy(move || segments.write_copy(at, &wal)).await?;
            at = end;
        }

        Ok(())
    }
}

fn malformed(donor: NodeId, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::internal(format!("safekeeper {donor} sent an invalid response: {error}"))
}

/// Applies a decided configuration. If the timeline is not here, it is copied from the donor
/// first. Repeating it changes nothing.
pub async fn reconfigure(
    timelines: &Arc<Timelines>,
    peers: &Peers,
    id: TimelineId,
    new: Membership,
) -> Result<Arc<Timeline>, ApiError> {
    let invalid = |error: consensus::ConfigurationError| {
        ApiError::bad_request(ErrorCode::InvalidMembership, error.to_string())
    };
    let configuration = new.configuration.checked().map_err(invalid)?;
    let member = timelines.member();
    if !configuration.contains(member) {
        let message = format!(
            "safekeeper {} is disk {} now, which is not a member of this quorum",
            member.node_id, member.incarnation
        );
        return Err(ApiError::conflict(ErrorCode::NotAMember, message));
    }
    timelines.refuse_old_quorum(id, &configuration)?;

    let _copying = timelines.lock_for_copy(id).await;
    if let Some(applied) = new.applied
        && timelines
            .get(id)
            .is_ok_and(|timeline| needs_new_copy(&timeline, &configuration, applied))
    {
        if new.donor.is_none() {
            let message = format!(
                "safekeeper {} needs a new copy of timeline {id}, but no donor was named",
                member.node_id
            );
            return Err(ApiError::not_found(ErrorCode::WalBehind, message));
        }
        let timelines = timelines.clone();
        on_disk(move || timelines.retire(id)).await?;
    }

    let timeline = match (timelines.get(id), new.donor) {
        (Err(error), Some(donor)) if error.status == StatusCode::NOT_FOUND => {
            copy(timelines, peers, id, donor, configuration.clone(), new.term).await?
        }
        (found, _) => found?,
    };
    step_on_disk(&timeline, Event::Reconfigure { configuration, term: new.term }).await?;
    Ok(timeline)
}

/// After the loss of a quorum: whether a log from before `configuration` lacks WAL that the
/// recovery has kept.
fn needs_new_copy(timeline: &Timeline, configuration: &Configuration, applied: Applied) -> bool {
    let published = timeline.published();
    let own = published.peer_state;
    let log = Log { history: published.history, end: own.flush_lsn };
    own.generation < configuration.generation && !log.contains(applied.into())
}

/// Copies a timeline's committed WAL from `donor`, and takes the timeline into use.
async fn copy(
    timelines: &Arc<Timelines>,
    peers: &Peers,
    id: TimelineId,
    donor: NodeId,
    configuration: Configuration,
    term: Term,
) -> Result<Arc<Timeline>, ApiError> {
    let snapshot = Snapshot::fetch(peers, donor, id).await?;

    // Segments of an earlier attempt would be taken for the log's beginning.
    let unused = timelines.clone();
    write_copy(move || unused.remove_unused_files(id)).await?;

    let dir = timelines.timeline_dir(id);
    let segments = WalSegments::new(&dir, &snapshot.identity);
    snapshot.copy_wal(peers, donor, id, &segments).await?;

    // A timeline that begins with a segment and has no WAL yet: there was nothing to copy, but its
    // first segment has to exist.
    let is_new =
        snapshot.wal_lsn == snapshot.commit_lsn && snapshot.identity.start_lsn >= snapshot.wal_lsn;
    let mut control = ControlFile {
        version: 1,
        identity: snapshot.identity,
        configuration,
        term: term.max(snapshot.term),
        history: snapshot.history,
        commit_lsn: snapshot.commit_lsn,
        flush_lsn_min: snapshot.commit_lsn,
        resting_lsn: Lsn::INVALID,
        local_from_lsn: Lsn::INVALID,
    };
    control.give_up_before(snapshot.local_from_lsn);

    let timelines = timelines.clone();
    let adopted = write_copy(move || {
        std::fs::create_dir_all(&dir)?;
        if is_new {
            segments.create_first()?;
        }
        control.write(&dir)?;
        timelines.adopt(id)
    });
    let timeline = adopted.await?;

    tracing::info!(
        timeline = %id,
        donor = %donor,
        commit_lsn = %timeline.commit_lsn(),
        "joined the quorum"
    );
    Ok(timeline)
}

/// Does a step of copying that blocks on the disk.
pub async fn write_copy<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    on_disk(move || {
        work().map_err(|error| ApiError::internal(format!("cannot copy a timeline: {error}")))
    })
    .await
}
