//! The status of one timeline, as the management API gives it to people and the control plane.

use types::TimelineId;
use wire::pageserver::{Positions, State, TimelineStatus};

use crate::timeline::{StopReason, Timeline};

/// The status of a timeline that is not open; `trouble` says why, if something is wrong.
pub fn attaching_status(timeline_id: TimelineId, trouble: Option<String>) -> TimelineStatus {
    TimelineStatus {
        timeline_id,
        state: State::Attaching,
        pg_timeline_id: None,
        positions: None,
        safekeeper: None,
        trouble,
        upload_trouble: None,
        unreadable: None,
    }
}

/// The status of an open timeline.
pub fn status_of(timeline: &Timeline) -> TimelineStatus {
    let stop_reason = timeline.stop_reason();
    let receiver = timeline.receiver_status();
    let lsns = timeline.store.lsns();
    let state = match stop_reason.as_deref() {
        None => State::Active,
        Some(StopReason::Quarantined(_)) => State::Quarantined,
        Some(StopReason::Stuck(_)) => State::Stuck,
        Some(StopReason::Moved(_)) => State::Moved,
    };

    TimelineStatus {
        timeline_id: timeline.id,
        state,
        pg_timeline_id: Some(timeline.attributes.pg_timeline_id),
        positions: Some(Positions {
            ingest_lsn: timeline.ingest_lsn(),
            disk_consistent_lsn: lsns.disk_consistent_lsn,
            remote_consistent_lsn: timeline.uploaded_lsn(),
        }),
        safekeeper: receiver.safekeeper,
        trouble: stop_reason
            .map(|reason| reason.message().to_owned())
            .or(receiver.trouble.map(|why| why.text)),
        upload_trouble: timeline.store.upload_trouble().map(|why| why.text),
        unreadable: timeline.unreadable_pages(),
    }
}
