//! Sets `failover` for every logical replication slot. Without it a slot sends what the quorum does
//! not have yet, and after a crash its consumer would be ahead of the next compute (hazard H-P17).
//!
//! Postgres takes the flag from the client that creates the slot, and alters it only while the slot
//! is unused. Altering it would race with consumers that start using the slot, or drop it, right
//! away. So the flag is set without Postgres's own command:
//! 1. Postgres writes a new slot's state before anyone can read from the slot. pagefs holds that
//!    write (`fuse::kept_files`), and asks here.
//! 2. A module of a few instructions (`module/slot_failover.rs`) is loaded into a connection of
//!    compute_ctl's. It sets the flag in shared memory.
//! 3. The write goes on. The slot has belonged to its owner all the time, and has sent nothing
//!    without protection.
//!
//! If that fails, the slot works all the same, but it outlives clean stops only (`slots`).

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use wire::frame::WireError;
use wire::problems::{ProblemCode, Problems};

use crate::configuration::access::{self, Socket};

/// Where the module is, below PGDATA. Base backups leave out what is in this directory.
pub const MODULE_PATH: &str = "pg_dynshmem/varve_slot_failover.so";
/// The module: a shared library.
pub const MODULE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/slot_failover.so"));

/// Time allowed for protecting one slot. The session that creates the slot waits meanwhile.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after a failure, new slots go unprotected, so that their creators do not each wait
/// for another failure.
const DELAY: Duration = Duration::from_secs(30);

/// Asks for the protection of a slot.
#[derive(Debug)]
pub struct Request {
    /// Its name: lower-case letters, digits and underscores.
    pub slot: String,
    /// Gets whether the slot has `failover` now.
    pub done: oneshot::Sender<bool>,
}

/// Answers `requests` for as long as Postgres runs.
pub async fn run(
    requests: &mut mpsc::Receiver<Request>,
    socket: &Socket,
    superuser: &str,
    problems: &Problems,
) {
    let mut failed_at: Option<Instant> = None;
    // The sender lives as long as the mount.
    while let Some(Request { slot, done }) = requests.recv().await {
        let is_protected = if failed_at.is_some_and(|at| at.elapsed() < DELAY) {
            false
        } else {
            let protecting = tokio::time::timeout(TIMEOUT, protect(&slot, socket, superuser)).await;
            let outcome = protecting
                .unwrap_or_else(|_| Err(WireError::Protocol("postgres does not answer".into())));
            failed_at = outcome.is_err().then(Instant::now);
            outcome.unwrap_or_else(|error| {
                tracing::warn!("the replication slot '{slot}' cannot be protected: {error}");
                false
            })
        };

        if is_protected {
            problems.clear(ProblemCode::SlotUnprotected, &slot);
        } else {
            let message = format!(
                "the replication slot '{slot}' may send what the quorum does not have yet, so it \
                 would be lost in a crash: drop it and create it again with failover = true"
            );
            problems.set(ProblemCode::SlotUnprotected, slot, message);
        }

        // The requester may have given up.
        let _ = done.send(is_protected);
    }
}

async fn protect(slot: &str, socket: &Socket, superuser: &str) -> Result<bool, WireError> {
    let mut client =
        access::connect_for_sql(socket, superuser, &format!("-c varve.slot={slot}")).await?;
    client.query(&format!("LOAD '{MODULE_PATH}'")).await?;

    let query = "SELECT failover FROM pg_catalog.pg_replication_slots WHERE slot_name = \
                 pg_catalog.current_setting('varve.slot')";
    Ok(client.query(query).await? == [[Some("t".to_owned())]])
}
