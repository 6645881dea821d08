//! Tells stock standbys and `pg_receivewal` that their timeline will get no more WAL (hazard
//! H-P90). Varve's own roles are not concerned: they may still need a hidden timeline's WAL.
//!
//! The pageserver marks a hidden timeline in the WAL archive, so a safekeeper that was down or has
//! joined later knows it too. The control plane's call only makes connected readers hear it at
//! once.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use wire::auth::{Claims, Scope};

use crate::timeline::Timeline;
use crate::timeline::readers::Ending;

/// Postgres's `object_not_in_prerequisite_state`.
pub const SQLSTATE: &str = "55000";
/// Longest wait for the object store. Without an answer the timeline counts as not hidden.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a stream checks the archive, in case this safekeeper has missed the call.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Whether the holder of this token may be a stock client.
pub fn is_stock(claims: &Claims) -> bool {
    matches!(claims.scope, Scope::Replica | Scope::Admin)
}

/// What a stock reader is told, if this safekeeper knows that no more WAL will come.
pub fn refusal(timeline: &Timeline) -> Option<String> {
    let id = timeline.id;
    let ending = *timeline.readers.ending().borrow();
    Some(match ending? {
        Ending::NoBranch => format!(
            "timeline {id} gets no more WAL: its branch was restored, reset or deleted. To follow \
             a branch again, take a new base backup and token, and use the timeline_id that \
             'varve branch list --json' shows"
        ),
        Ending::Retired => {
            format!("this safekeeper has left the quorum of timeline {id}: connect to another one")
        }
    })
}

/// Learns from the archive whether the timeline is hidden.
pub async fn check_archive(timeline: &Timeline) {
    let Some(archive) = &timeline.context().archive else { return };
    let is_hidden = async { archive.open().await?.is_hidden(timeline.id).await };
    if let Ok(Ok(true)) = timeout(CHECK_TIMEOUT, is_hidden).await {
        timeline.readers.end(Ending::NoBranch);
    }
}

/// Waits until there is a [`refusal`].
pub async fn await_refusal(timeline: &Timeline) -> String {
    let mut ending = timeline.readers.ending();
    loop {
        if let Some(message) = refusal(timeline) {
            return message;
        }

        let poll = async {
            check_archive(timeline).await;
            sleep(CHECK_INTERVAL).await;
        };
        tokio::select! {
            _ = ending.changed() => {}
            () = poll => {}
        }
    }
}
