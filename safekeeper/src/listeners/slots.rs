//! Physical replication slots, for stock standbys and `pg_receivewal` (hazard H-P53).
//!
//! A slot is kept in the WAL archive (`libs/archive/src/retention/slots.rs`), so a client finds it
//! at every safekeeper, and the pageserver does not trim the WAL that it needs. Commands for slots
//! need the object store. A stream does not: its slot then stays behind and keeps more WAL.

use std::sync::Arc;
use std::time::Duration;

use archive::{Archive, ArchiveError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use types::Lsn;
use wire::frame::WireError;
use wire::problems::ProblemCode;
use wire::server::{ColumnType, Server};

use crate::listeners::replication_command::SlotCommand;
use crate::timeline::Timeline;
use crate::timeline::readers::SlotClaim;

/// Most slots of one timeline, ten times Postgres's default. With their positions they fit into one
/// answer of the object store.
const SLOTS_MAX: usize = 100;
/// Longest that a command waits for the object store.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that the start of a stream waits to learn whether its slot exists.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Shortest time between two moves of a slot while its reader streams.
const MOVE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest backoff while a slot is missing or cannot be moved. A standby may name a missing slot
/// for years.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Why a command failed, as Postgres would say it.
pub struct SlotError {
    /// An SQLSTATE.
    pub code: &'static str,
    /// The message for the user.
    pub message: String,
}

impl SlotError {
    fn in_use(name: &str) -> SlotError {
        SlotError {
            code: "55006",
            message: format!(
                "replication slot \"{name}\" is active: another client streams with it"
            ),
        }
    }

    fn store(cause: impl std::fmt::Display) -> SlotError {
        SlotError {
            code: "58030",
            message: format!(
                "replication slots are kept in the object store, which failed: {cause}"
            ),
        }
    }
}

impl From<ArchiveError> for SlotError {
    fn from(error: ArchiveError) -> SlotError {
        SlotError::store(error)
    }
}

async fn archive_of(timeline: &Timeline) -> Result<&Archive, SlotError> {
    let Some(archive) = &timeline.context().archive else {
        return Err(SlotError {
            code: "0A000",
            message: "replication slots need an object store, and this safekeeper has none".into(),
        });
    };
    Ok(archive.open().await?)
}

async fn within_timeout<T>(
    work: impl Future<Output = Result<T, SlotError>>,
) -> Result<T, SlotError> {
    timeout(COMMAND_TIMEOUT, work)
        .await
        .unwrap_or_else(|_| Err(SlotError::store("it does not answer")))
}

/// Carries out a command, and answers it.
pub async fn answer<S>(
    server: &mut Server<S>,
    timeline: &Timeline,
    command: SlotCommand,
) -> Result<(), WireError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    use ColumnType::{Int8, Text};
    let error = match command {
        SlotCommand::Create { name, reserves_wal } => {
            match within_timeout(create(timeline, &name, reserves_wal)).await {
                Ok(()) => {
                    let columns = [
                        ("slot_name", Text),
                        ("consistent_point", Text),
                        ("snapshot_name", Text),
                        ("output_plugin", Text),
                    ];
                    let row = vec![Some(name), Some(Lsn::INVALID.to_string()), None, None];
                    return server.rows(&columns, &[row], "CREATE_REPLICATION_SLOT").await;
                }
                Err(error) => error,
            }
        }
        SlotCommand::Read { name } => match within_timeout(read(timeline, &name)).await {
            Ok(row) => {
                let columns = [("slot_type", Text), ("restart_lsn", Text), ("restart_tli", Int8)];
                return server.rows(&columns, &[row], "READ_REPLICATION_SLOT").await;
            }
            Err(error) => error,
        },
        SlotCommand::Drop { name, waits } => {
            if waits {
                timeline.readers.wait_for_slot(&name).await;
            }
            match within_timeout(drop_slot(timeline, &name)).await {
                Ok(()) => return server.complete("DROP_REPLICATION_SLOT").await,
                Err(error) => error,
            }
        }
    };

    server.error(error.code, &error.message).await
}

async fn create(timeline: &Timeline, name: &str, reserves_wal: bool) -> Result<(), SlotError> {
    let archive = archive_of(timeline).await?;
    let slots = archive.slots(timeline.id).await?;
    if slots.len() >= SLOTS_MAX && !slots.contains_key(name) {
        return Err(SlotError {
            code: "53400",
            message: format!("this branch has {SLOTS_MAX} replication slots already: drop one"),
        });
    }

    if !archive.create_slot(timeline.id, name).await? {
        return Err(SlotError {
            code: "42710",
            message: format!("replication slot \"{name}\" already exists"),
        });
    }

    if reserves_wal {
        archive
            .move_slot(timeline.id, name, timeline.commit_lsn().max(timeline.identity.start_lsn))
            .await?;
    }
    Ok(())
}

/// The slot's type, position and Postgres timeline. All are null if there is no such slot.
async fn read(timeline: &Timeline, name: &str) -> Result<Vec<Option<String>>, SlotError> {
    let slot = archive_of(timeline).await?.slots(timeline.id).await?.remove(name);
    let restart_lsn = slot.flatten();
    Ok(vec![
        slot.map(|_| "physical".into()),
        restart_lsn.map(|lsn| lsn.to_string()),
        restart_lsn.map(|_| timeline.identity.pg_timeline_id.to_string()),
    ])
}

async fn drop_slot(timeline: &Timeline, name: &str) -> Result<(), SlotError> {
    let _claim = timeline.readers.claim_slot(name).ok_or_else(|| SlotError::in_use(name))?;
    if !archive_of(timeline).await?.drop_slot(timeline.id, name).await? {
        return Err(SlotError {
            code: "42704",
            message: format!("replication slot \"{name}\" does not exist"),
        });
    }
    Ok(())
}

/// A slot with which a reader streams. It follows the reader from segment to segment, which is how
/// WAL is trimmed.
pub struct ActiveSlot {
    timeline: Arc<Timeline>,
    /// Where the slot is to be.
    position: watch::Sender<Lsn>,
    /// What the reader must be told: that its slot does not exist.
    pub warning: Option<String>,
    _claim: SlotClaim,
}

impl ActiveSlot {
    /// For a reader that streams from `lsn` on.
    ///
    /// Unlike Postgres, this lets a reader stream with a slot that does not exist, and warns it:
    /// earlier versions ignored the name, and their standbys must go on.
    pub async fn begin(
        timeline: &Arc<Timeline>,
        name: String,
        lsn: Lsn,
    ) -> Result<ActiveSlot, SlotError> {
        let claim = timeline.readers.claim_slot(&name).ok_or_else(|| SlotError::in_use(&name))?;

        let (position, positions) =
            watch::channel(lsn.min(timeline.commit_lsn().max(timeline.identity.start_lsn)));
        let (first_outcome, warning) = oneshot::channel();
        wire::task::spawn(follow(timeline.clone(), name, positions, first_outcome));

        let warning = timeout(START_TIMEOUT, warning).await.ok().and_then(Result::ok).flatten();
        Ok(ActiveSlot { timeline: timeline.clone(), position, warning, _claim: claim })
    }

    /// The reader has the WAL before `lsn` on its disk.
    pub fn has_flushed(&self, lsn: Lsn) {
        let identity = &self.timeline.identity;
        let lsn = lsn.min(self.timeline.commit_lsn());
        if identity.segment_number(lsn) > identity.segment_number(*self.position.borrow()) {
            self.position.send_replace(lsn);
        }
    }
}

/// Stores each of `positions`, and ends after one attempt at the last. `first_outcome` gets the
/// warning of the first attempt, if any.
async fn follow(
    timeline: Arc<Timeline>,
    name: String,
    mut positions: watch::Receiver<Lsn>,
    first_outcome: oneshot::Sender<Option<String>>,
) {
    let problems = &timeline.context().problems;
    // Other timelines may have slots with the same name.
    let subject = format!("{}/{name}", timeline.id);
    let missing = format!(
        "replication slot \"{name}\" does not exist at the safekeepers of timeline {}, so no WAL \
         is kept for the reader that names it: create it there with 'pg_receivewal --create-slot \
         --slot {name}'",
        timeline.id
    );

    let mut first_outcome = Some(first_outcome);
    let mut backoff = None;
    loop {
        let is_last = positions.has_changed().is_err();
        let lsn = *positions.borrow_and_update();
        let moved = within_timeout(async {
            Ok(archive_of(&timeline).await?.move_slot(timeline.id, &name, lsn).await?)
        })
        .await;

        match &moved {
            Ok(true) => problems.clear(ProblemCode::SlotMissing, &subject),
            Ok(false) => _ = problems.set(ProblemCode::SlotMissing, &subject, &missing),
            Err(error) => {
                tracing::warn!(
                    timeline = %timeline.id,
                    slot = name,
                    "cannot move a slot: {}",
                    error.message
                )
            }
        }

        if let Some(first_outcome) = first_outcome.take() {
            // The stream may have started without waiting.
            let _ = first_outcome.send(matches!(moved, Ok(false)).then(|| missing.clone()));
        }

        if is_last {
            return problems.clear(ProblemCode::SlotMissing, &subject);
        }

        backoff = if matches!(moved, Ok(true)) { None } else { Some(next_backoff(backoff)) };
        wait_for_next_move(&mut positions, backoff).await;
    }
}

fn next_backoff(last: Option<Duration>) -> Duration {
    last.map_or(MOVE_INTERVAL, |last| (last * 2).min(RETRY_INTERVAL_MAX))
}

/// Waits for a new position. After a move that has failed or found no slot, it waits for `backoff`
/// at most: the slot may be created meanwhile. The end of the stream cuts the wait short.
async fn wait_for_next_move(positions: &mut watch::Receiver<Lsn>, backoff: Option<Duration>) {
    let mut ending = positions.clone();
    tokio::select! {
        () = sleep(MOVE_INTERVAL) => {}
        _ = ending.wait_for(|_| false) => {}
    }

    match backoff {
        Some(backoff) => {
            _ = timeout(backoff.saturating_sub(MOVE_INTERVAL), positions.changed()).await
        }
        None => _ = positions.changed().await,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_reader_with_a_missing_slot_makes_few_requests() {
        let (position, mut positions) = watch::channel(Lsn(1));
        let started = Instant::now();
        let mut backoff = None;
        let mut attempts = 0;

        while started.elapsed() < Duration::from_secs(3600) {
            backoff = Some(next_backoff(backoff));
            wait_for_next_move(&mut positions, backoff).await;
            attempts += 1;
        }
        assert!(attempts <= 12, "{attempts} attempts in an hour");

        let moved_at = Instant::now();
        position.send_replace(Lsn(2));
        wait_for_next_move(&mut positions, backoff).await;
        assert_eq!(
            moved_at.elapsed(),
            MOVE_INTERVAL,
            "a new position does not wait for the backoff"
        );
    }
}
