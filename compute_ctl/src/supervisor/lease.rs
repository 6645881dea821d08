//! Finds out how much history a compute still needs. The page client tells the pageserver, which
//! may garbage-collect the rest.
//!
//! A failed check changes nothing: the pageserver retains more history, and reports a problem if
//! that lasts.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use pgformat::control::ControlFile;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use types::Lsn;
use wire::client::Client;
use wire::task::spawn_blocking;

use crate::configuration::access::{self, Socket};
use crate::endpoint::status::Board;
use crate::page_client::PageClient;
use crate::postgres::local_dir::LocalDir;
use crate::replication::slots::SLOTS_DIRECTORY;

/// How often to poll.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one answer of Postgres, and also the delay before the next attempt. Each attempt
/// that Postgres refuses is a line in its log.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The end of the committed WAL as a safekeeper has last told it; no row without a connection.
const ANNOUNCED: &str =
    "SELECT coalesce(latest_end_lsn, '0/0') FROM pg_stat_wal_receiver WHERE status = 'streaming'";

/// Keeps `read_lsn` at what a replica has replayed (hazard H-S17), until the future is dropped.
///
/// If compute_ctl cannot log in, the last restartpoint is used instead, which is some minutes
/// older.
///
/// This also tells the `board` how far the replica is behind.
pub async fn follow_replay(
    board: &Board,
    read_lsn: &watch::Sender<Lsn>,
    socket: &Socket,
    role: Option<&str>,
    local: &LocalDir,
) {
    let advance = |replayed: Lsn| read_lsn.send_modify(|lsn| *lsn = replayed.max(*lsn));
    *board.current_at.lock() = role.map(|_| Instant::now());
    let mut target: Option<(Lsn, Instant)> = None;
    loop {
        if let Some(role) = role
            && let Ok(Ok(mut client)) =
                timeout(TIMEOUT, access::connect_for_sql(socket, role, "-c log_statement=none"))
                    .await
        {
            while let Some(replayed) = replay_lsn(&mut client).await {
                advance(replayed);
                if let Some((_, at)) = target.take_if(|(lsn, _)| *lsn <= replayed) {
                    *board.current_at.lock() = Some(at);
                }
                if target.is_none() {
                    target =
                        query_lsn(&mut client, ANNOUNCED).await.map(|lsn| (lsn, Instant::now()));
                }
                sleep(INTERVAL).await;
            }
        }

        let path = local.data().join("global/pg_control");
        let owner = local.owner();
        if let Ok(Ok(file)) = spawn_blocking(move || owner.impersonate(|| fs::read(path))).await
            && let Ok(control) = ControlFile::decode(&file)
        {
            advance(control.check_point.redo);
        }

        sleep(TIMEOUT).await;
    }
}

/// How far a replica has replayed; `None` if it does not say.
pub async fn replay_lsn(client: &mut Client) -> Option<Lsn> {
    query_lsn(client, "SELECT pg_catalog.pg_last_wal_replay_lsn()").await
}

async fn query_lsn(client: &mut Client, sql: &str) -> Option<Lsn> {
    let rows = timeout(TIMEOUT, client.query(sql)).await.ok()?.ok()?;
    rows.first()?.first()?.as_deref()?.parse().ok()
}

/// Makes the pageserver retain the WAL that the slots of a primary without FUSE need, until the
/// future is dropped. The pageserver gets the files of such slots only at a clean stop (hazard
/// H-S5).
pub async fn follow_slots(page_client: &PageClient, local: &LocalDir) {
    loop {
        let directory = local.data().join(SLOTS_DIRECTORY);
        let owner = local.owner();
        if let Ok(Ok(lsn)) =
            spawn_blocking(move || owner.impersonate(|| oldest_restart_lsn(&directory))).await
        {
            page_client.hold_wal(lsn);
        }
        sleep(INTERVAL).await;
    }
}

/// The oldest WAL that a logical slot in `directory` needs.
fn oldest_restart_lsn(directory: &Path) -> io::Result<Option<Lsn>> {
    let mut slots = Vec::new();
    for entry in fs::read_dir(directory)? {
        match fs::read(entry?.path().join("state")) {
            // The slot is being created or dropped.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            state => slots.extend(pgformat::slot::decode(&state?).ok()),
        }
    }

    let logical = slots.iter().filter(|slot| slot.database != 0 && !slot.is_invalidated);
    Ok(logical.map(|slot| slot.restart_lsn).filter(|lsn| lsn.is_valid()).min())
}
