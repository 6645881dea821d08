//! One replication connection to the local Postgres, as a standby has it: WAL comes in,
//! acknowledgements go out.

use std::future::pending;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use types::Lsn;
use wire::client::{Address, Client, CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::replication::{HotStandbyFeedback, StandbyStatus};

use super::ProposerError;

/// Name of the slot that keeps Postgres from recycling WAL that the quorum does not have.
pub const SLOT: &str = "varve";

/// Asks the proposer to stream from a Postgres: see [`Leader::stream`](super::Leader::stream).
#[derive(Debug)]
pub struct StreamRequest {
    /// Where Postgres listens.
    pub address: Address,
    /// A role with the right to replicate.
    pub user: String,
    /// The connection's `options`. With these, a stopping Postgres must wait for this standby for
    /// as long as it takes.
    pub options: String,
    /// The name in Postgres's `synchronous_standby_names`.
    pub standby_name: String,
    /// Cancelled when Postgres has been asked to stop, or has ended.
    pub stopping: CancellationToken,
    /// Gets the end of the log when everything that Postgres wrote is committed, or the reason why
    /// that will not happen. Dropping its receiver ends the streaming.
    pub done: oneshot::Sender<Result<Lsn, ProposerError>>,
}

/// A connection on which Postgres streams.
pub struct Source {
    reader: CopyReader,
    writer: CopyWriter,
}

impl Source {
    /// Connects and starts streaming at `from`, which must be where Postgres's WAL begins or a
    /// position that the slot has kept.
    pub async fn connect(
        address: &Address,
        user: &str,
        options: &str,
        standby_name: &str,
        from: Lsn,
    ) -> Result<Source, WireError> {
        // No time-out: when the machine has slept, or its clock was set, Postgres would think that
        // this standby had fallen silent. If it really does, because this process has died,
        // Postgres is killed as well.
        let parameters = [
            ("user", user),
            ("replication", "true"),
            ("options", options),
            ("application_name", standby_name),
            ("wal_sender_timeout", "0"),
        ];
        let mut client = Client::connect(address, &parameters, "").await?;

        match client.query(&format!("CREATE_REPLICATION_SLOT {SLOT} PHYSICAL RESERVE_WAL")).await {
            // `duplicate_object`: an earlier connection made it.
            Err(WireError::Server { code, .. }) if code == "42710" => {}
            other => drop(other?),
        }

        let (reader, writer) =
            client.copy_both(&format!("START_REPLICATION SLOT {SLOT} PHYSICAL {from}")).await?;
        Ok(Source { reader, writer })
    }

    /// Queues a standby's status: commits up to `commit_lsn` may return to their clients, those
    /// with `synchronous_commit = remote_apply` up to `apply_lsn`.
    pub fn acknowledge(&mut self, received_lsn: Lsn, commit_lsn: Lsn, apply_lsn: Lsn) {
        let status = StandbyStatus {
            written_lsn: received_lsn,
            flushed_lsn: commit_lsn,
            applied_lsn: apply_lsn,
            reply: false,
        };
        self.writer.put(b'd', |out| status.encode(out));
    }

    /// Queues the feedback of all standbys, which Postgres keeps in the slot.
    pub fn hold_rows(&mut self, feedback: HotStandbyFeedback) {
        self.writer.put(b'd', |out| feedback.encode(out));
    }

    /// Sends what is queued. Cancel-safe.
    pub async fn flush(&mut self) -> Result<(), WireError> {
        if self.writer.queued() > 0 {
            self.writer.flush().await?;
        }
        Ok(())
    }

    /// Sends what is queued, then waits for Postgres's next message; see
    /// [`wire::replication::FromSender`]. Without `may_read` it only sends. Cancel-safe.
    pub async fn next(&mut self, may_read: bool) -> Result<Option<Bytes>, WireError> {
        self.flush().await?;
        if may_read { self.reader.next().await } else { pending().await }
    }
}
