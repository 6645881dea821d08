//! One replication connection to a source: checks that its WAL continues ours, and passes it to the
//! quorum.
//!
//! The source hears how far we have received, and never that anything is flushed. So its commits do
//! not wait for us, and its shutdown only until we have read all (hazard H-I3).

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::{Bytes, BytesMut};
use import::Fatal;
use import::connection::{self, Host};
use import::course::{self, Course, Identity};
use import::overlap::{Overlap, Reach};
use import::records::Records;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use types::Lsn;
use wire::client::{CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::import::Finding;
use wire::replication::{FromSender, StandbyStatus};

use super::{Follower, Work};
use crate::proposer::Leader;

/// Messages of the source that may wait for the quorum. Each has 128 KiB at most, or one record.
const WAITING_MAX: usize = 128;
/// When they have waited this long, the connection is closed.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
const NO_QUORUM: &str = "the safekeepers do not take the source's WAL";
/// A source that has not been called for this long after its stop may have run again (hazard H-I9).
const UNWATCHED_MAX: Duration = Duration::from_secs(2);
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
    /// The source has said that it has sent all.
    is_at_end: bool,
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
        let (reader, writer) = match started.context("the source does not answer")? {
            // The feature is not supported: that is what an endpoint of Varve says.
            Err(WireError::Server { code, message, .. }) if code == "0A000" => {
                bail!(Fatal(format!("{message}. Copy this source with --dump")))
            }
            started => started?,
        };
        Ok(Receiver {
            reader,
            writer,
            received_lsn: from,
            asked_at: Instant::now(),
            is_at_end: false,
        })
    }

    /// Frees its place on the source.
    pub async fn close(self) {
        connection::close_stream(self.reader, self.writer).await;
    }

    async fn send_status(&mut self, reply: bool) -> anyhow::Result<()> {
        let flushed_lsn = Lsn::INVALID;
        let applied_lsn = Lsn::INVALID;
        let status =
            StandbyStatus { written_lsn: self.received_lsn, flushed_lsn, applied_lsn, reply };
        self.writer.put(b'd', |out| status.encode(out));
        Ok(timeout(SILENCE_MAX, self.writer.flush()).await??)
    }

    /// The next WAL and where it begins; `None` if the source has ended the stream. It is empty if
    /// the source has only shown that it is there.
    pub async fn next(&mut self, follower: &Follower<'_>) -> anyhow::Result<Option<(Lsn, Bytes)>> {
        let began = Instant::now();
        let message = loop {
            if self.asked_at.elapsed() >= ASK_INTERVAL {
                ensure!(began.elapsed() < SILENCE_MAX, "the source has fallen silent");
                self.asked_at = Instant::now();
                self.send_status(true).await?;
            }
            if let Ok(message) = timeout_at(self.asked_at + ASK_INTERVAL, self.reader.next()).await
            {
                break message?;
            }
        };

        let at = self.received_lsn;
        let (end_lsn, wal) = match message.map(FromSender::decode).transpose()? {
            None => return Ok(None),
            Some(FromSender::Keepalive { end_lsn, reply }) => {
                if reply {
                    self.send_status(false).await?;
                }
                (end_lsn, Bytes::new())
            }
            Some(FromSender::Wal { start, end_lsn, wal }) => {
                ensure!(start == at, "the source has sent WAL out of order");
                (end_lsn, wal)
            }
        };
        self.received_lsn.0 += wal.len() as u64;
        self.is_at_end = end_lsn <= self.received_lsn;
        follower.note_source(end_lsn);
        Ok(Some((at, wal)))
    }
}

/// Follows the source until the connection ends. The end of our log must be the same there.
pub async fn follow(follower: &Follower<'_>, leader: &Leader, reach: Reach) -> anyhow::Result<()> {
    let config = follower.config;
    let backup = follower.backup.get();
    let Host { client, identity: theirs, .. } = follower.choose_host().await?;
    let end = leader.end_lsn();
    let ours = Identity {
        system_id: backup.system_id,
        timeline: config.pg_timeline_id,
        flush_lsn: end,
        history: config.ancestors.clone(),
    };
    match course::decide(&ours, follower.consistent_lsn.get(), &theirs) {
        Course::Stream => {}
        Course::Wait => {
            bail!("the source's WAL ends at {}, before ours at {end}", theirs.flush_lsn)
        }
        Course::End(reason) => bail!(Fatal(reason)),
        Course::Switch { lsn, next } => {
            compare(follower, client, read_overlap(follower, lsn, reach).await?.0).await?;
            follower.destination.tell(Finding::Failover { lsn, next }).await?;
            // The node stops this process, and starts one for the new timeline.
            return std::future::pending().await;
        }
    }

    let (overlap, prev_record_lsn) = read_overlap(follower, end, reach).await?;
    let receiver = Receiver::start(follower, client, overlap.start()).await?;
    let records =
        Records::new(end, prev_record_lsn, backup.postgres_version, backup.wal_segment_size);
    let (sender, waiting) = mpsc::channel(WAITING_MAX);
    let mut committing = pin!(commit(leader, waiting));
    let received = tokio::select! {
        received = receive(follower, receiver, overlap, records, sender) => received,
        failure = &mut committing => return failure,
    };

    // What has been received is committed, however the connection has ended.
    if let Ok(committed) = timeout(UNWATCHED_MAX, &mut committing).await {
        return committed.and(received);
    }
    follower.has_seen_end.set(false);
    follower.note_trouble(Work::Wal, &anyhow!(NO_QUORUM));
    committing.await.and(received)
}

/// What is compared of our log up to `end`, and where its last record starts if that is known.
async fn read_overlap(
    follower: &Follower<'_>,
    end: Lsn,
    reach: Reach,
) -> anyhow::Result<(Overlap, Option<Lsn>)> {
    let start = follower.backup.get().start;
    let size = follower.backup.get().wal_segment_size;
    if end <= start.lsn {
        return Ok((Overlap::none(end), Some(start.prev_record_lsn)));
    }

    let boundary = follower.destination.boundary(end).await?;
    let mut overlap = Overlap::none(end);
    if let Some(boundary) = boundary {
        let range = reach.range(start.lsn, boundary, size);
        let wal = follower.destination.wal(range.start, range.end, size).await?;
        overlap = Overlap::new(&wal, range.end, boundary, size);
    }
    if overlap.is_done() {
        tracing::warn!("the WAL before {end} is gone here or on the source, and is not compared");
    }
    Ok((overlap, boundary.map(|boundary| boundary.prev_record_lsn)))
}

/// Fails unless the source has the WAL of `overlap`.
async fn compare(
    follower: &Follower<'_>,
    client: wire::client::Client,
    mut overlap: Overlap,
) -> anyhow::Result<()> {
    if overlap.is_done() {
        return Ok(());
    }
    let mut receiver = Receiver::start(follower, client, overlap.start()).await?;
    while !overlap.is_done() {
        let (at, wal) = receiver.next(follower).await?.context("the source has ended its WAL")?;
        overlap.pass(at, wal)?;
    }
    Ok(())
}

async fn receive(
    follower: &Follower<'_>,
    mut receiver: Receiver,
    mut overlap: Overlap,
    mut records: Records,
    sender: mpsc::Sender<(Lsn, Bytes)>,
) -> anyhow::Result<()> {
    while let Some((at, wal)) = receiver.next(follower).await? {
        let (at, wal) = overlap.pass(at, wal)?;
        let mut fed = Ok(());
        if !wal.is_empty() {
            fed = records.feed(at, wal, follower.consistent_lsn.get());
        }

        if fed.is_ok() {
            follower.incomplete.replace(records.incomplete());
        }

        let whole = records.take();
        let is_sound = fed.is_ok() && overlap.is_done() && (whole.is_some() || receiver.is_at_end);
        follower.has_seen_end.set(is_sound && receiver.is_at_end);
        if let Some(whole) = whole {
            let sent = timeout(QUORUM_TIMEOUT, sender.send(whole)).await;
            sent.context(NO_QUORUM)??;
        }
        if is_sound {
            follower.note_sound();
        }
        fed?;
    }
    Ok(())
}

/// Appends all that waits at once, since each append waits for the quorum.
async fn commit(leader: &Leader, mut waiting: mpsc::Receiver<(Lsn, Bytes)>) -> anyhow::Result<()> {
    let mut pieces = Vec::new();
    while waiting.recv_many(&mut pieces, WAITING_MAX).await > 0 {
        let at = pieces[0].0;
        let mut wal = BytesMut::new();
        pieces.drain(..).for_each(|(_, piece)| wal.extend_from_slice(&piece));
        leader.append(at, wal.freeze()).await?;
    }
    Ok(())
}
