//! One replication connection to a source: checks that its WAL continues ours, and passes it to the
//! quorum.
//!
//! The source hears how far we have received, and never that anything is flushed. So its commits do
//! not wait for us, and its shutdown only until we have read all (hazard H-I3).

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use import::Fatal;
use import::connection::Host;
use import::course::{self, Course, Identity};
use import::records::{self, Records};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use types::Lsn;
use wire::client::{CopyReader, CopyWriter};
use wire::import::Finding;
use wire::replication::{FromSender, StandbyStatus};

use super::Follower;
use crate::proposer::Leader;

/// How much of our WAL is compared with the source's at each connection (hazard H-I5).
pub const COMPARED_BYTES: u64 = 1 << 20;
/// Messages of the source that may wait for the quorum. Each has 128 KiB at most, or one record.
const WAITING_MAX: usize = 128;
/// When they have waited this long, the connection is closed.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the source is asked where its WAL ends.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// A source that has said nothing for this long is taken for lost.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// WAL that is read from a source.
pub struct Receiver {
    reader: CopyReader,
    writer: CopyWriter,
    received_lsn: Lsn,
    asked_at: Instant,
}

impl Receiver {
    /// Asks for the WAL of the follower's timeline, from `from` on.
    pub async fn start(
        follower: &Follower<'_>,
        client: wire::client::Client,
        from: Lsn,
    ) -> anyhow::Result<Receiver> {
        let command = format!(
            "START_REPLICATION PHYSICAL {from} TIMELINE {}",
            follower.config.pg_timeline_id
        );
        let started = timeout(SILENCE_MAX, client.copy_both(&command)).await;
        let (reader, writer) = started.context("the source does not answer")??;
        Ok(Receiver { reader, writer, received_lsn: from, asked_at: Instant::now() })
    }

    async fn send_status(&mut self, reply: bool) -> anyhow::Result<()> {
        let (flushed_lsn, applied_lsn) = (Lsn::INVALID, Lsn::INVALID);
        let status =
            StandbyStatus { written_lsn: self.received_lsn, flushed_lsn, applied_lsn, reply };
        self.writer.put(b'd', |out| status.encode(out));
        Ok(timeout(SILENCE_MAX, self.writer.flush()).await??)
    }

    /// The next WAL and where it begins; `None` if the source has ended the stream.
    pub async fn next(&mut self, follower: &Follower<'_>) -> anyhow::Result<Option<(Lsn, Bytes)>> {
        let mut heard_at = Instant::now();
        loop {
            if self.asked_at.elapsed() >= ASK_INTERVAL {
                ensure!(heard_at.elapsed() < SILENCE_MAX, "the source has fallen silent");
                self.asked_at = Instant::now();
                self.send_status(true).await?;
            }
            let Ok(message) = timeout_at(self.asked_at + ASK_INTERVAL, self.reader.next()).await
            else {
                continue;
            };

            heard_at = Instant::now();
            match message?.map(FromSender::decode).transpose()? {
                None => return Ok(None),
                Some(FromSender::Keepalive { end_lsn, reply }) => {
                    follower.note_source(end_lsn);
                    follower.has_seen_end.set(end_lsn <= self.received_lsn);
                    if reply {
                        self.send_status(false).await?;
                    }
                }
                Some(FromSender::Wal { start, end_lsn, wal }) => {
                    ensure!(start == self.received_lsn, "the source has sent WAL out of order");
                    follower.note_source(end_lsn);
                    self.received_lsn.0 += wal.len() as u64;
                    follower.has_seen_end.set(end_lsn <= self.received_lsn);
                    return Ok(Some((start, wal)));
                }
            }
        }
    }
}

/// Follows the source until the connection ends. The last `compared_bytes` of the log must be the
/// same there.
pub async fn follow(
    follower: &Follower<'_>,
    leader: &Leader,
    compared_bytes: u64,
) -> anyhow::Result<()> {
    let (config, backup) = (follower.config, follower.backup.get());
    let Host { client, identity: theirs, .. } = follower.choose_host().await?;
    follower.has_seen_end.set(false);
    let ours = Identity {
        system_id: backup.system_id,
        timeline: config.pg_timeline_id,
        flush_lsn: leader.end_lsn(),
        history: config.ancestors.clone(),
    };
    match course::decide(&ours, follower.consistent_lsn.get(), &theirs) {
        Course::Stream => {}
        Course::Wait => bail!(
            "the source's WAL ends at {}, before ours at {}",
            theirs.flush_lsn,
            ours.flush_lsn
        ),
        Course::End(reason) => bail!(Fatal(reason)),
        Course::Switch { lsn, next } => {
            follower.destination.tell(Finding::Failover { lsn, next }).await?;
            // The node stops this process, and starts one for the new timeline.
            return std::future::pending().await;
        }
    }

    let end = ours.flush_lsn;
    let from = Lsn(end.0.saturating_sub(compared_bytes)).max(backup.start.lsn);
    let wal = follower.destination.wal(from, end, backup.wal_segment_size).await?;
    let known = records::last_records(Lsn(end.0 - wal.len() as u64), &wal, backup.wal_segment_size);
    let receiver = Receiver::start(follower, client, Lsn(end.0 - known.len() as u64)).await?;

    let prev_record_lsn = (end == backup.start.lsn).then_some(backup.start.prev_record_lsn);
    let records =
        Records::new(end, prev_record_lsn, backup.postgres_version, backup.wal_segment_size);
    let (sender, waiting) = mpsc::channel(WAITING_MAX);
    // What has been received is committed, however the connection ends.
    let (received, committed) =
        tokio::join!(receive(follower, receiver, known, records, sender), commit(leader, waiting));
    committed.and(received)
}

/// The source's WAL begins with what is `known` already.
async fn receive(
    follower: &Follower<'_>,
    mut receiver: Receiver,
    mut known: Bytes,
    mut records: Records,
    sender: mpsc::Sender<(Lsn, Bytes)>,
) -> anyhow::Result<()> {
    while let Some((at, mut wal)) = receiver.next(follower).await? {
        let len = known.len().min(wal.len());
        if known.split_to(len) != wal[..len] {
            bail!(Fatal(format!("the source has other WAL after {at} than it had before")));
        }
        wal.advance(len);
        if !known.is_empty() {
            continue;
        }

        let fed = records.feed(Lsn(at.0 + len as u64), wal, follower.consistent_lsn.get());
        if let Some(whole) = records.take() {
            let sent = timeout(QUORUM_TIMEOUT, sender.send(whole)).await;
            sent.context("the safekeepers do not take the source's WAL")??;
        }
        fed?;
    }
    Ok(())
}

/// Appends all that waits at once, since each append waits for the quorum.
async fn commit(leader: &Leader, mut waiting: mpsc::Receiver<(Lsn, Bytes)>) -> anyhow::Result<()> {
    let mut pieces = Vec::new();
    while waiting.recv_many(&mut pieces, WAITING_MAX).await > 0 {
        let (at, mut wal) = (pieces[0].0, BytesMut::new());
        pieces.drain(..).for_each(|(_, piece)| wal.extend_from_slice(&piece));
        leader.append(at, wal.freeze()).await?;
    }
    Ok(())
}
