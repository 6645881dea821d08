//! Fetches WAL from before Postgres's start, for logical replication slots that are behind.
//!
//! The segment in which Postgres continues writing is completed before the start, since Postgres
//! reads the last page from there. Earlier segments are fetched while it runs, oldest first, and
//! are renamed into place when complete. If a slot's consumer needs one too early, it gets an error
//! from Postgres and tries again.

use std::fs::OpenOptions;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use pgformat::segment;
use tokio::time::{Instant, sleep};
use types::{Lsn, PgTimelineId, TimelineId};
use wire::auth::read_token;
use wire::client::Client;
use wire::nodes::Nodes;
use wire::problems::{ProblemCode, Problems};
use wire::replication::FromSender;
use wire::sockets::Sockets;
use wire::task::spawn_blocking;

use crate::Config;
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::Owner;

/// Silence after which another safekeeper is asked. One that reads from the archive may need a
/// while for a segment.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// How long a start waits for the segments before the last one.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long a start retries fetching the last segment, without which all slots are lost for good.
/// The safekeepers may be starting as well.
const LOSS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before all safekeepers are asked again.
const DELAY: Duration = Duration::from_secs(1);

/// No safekeeper provides the WAL that replication slots need.
#[derive(Debug, thiserror::Error)]
#[error("no safekeeper can send the WAL from {from} on, which it needs: {errors}")]
pub struct Missing {
    from: Lsn,
    /// What each safekeeper answered.
    errors: String,
}

/// The local disk is at fault, and another safekeeper would not help.
#[derive(Debug, thiserror::Error)]
#[error("cannot write old WAL")]
struct CannotWrite;

/// Puts all of `wal` into the `pg_wal` of the Postgres that is about to start at its end. After
/// [`TIMEOUT`], fetching continues in the background. Fails with [`Missing`] if no slot can
/// continue.
pub async fn give(
    config: &Config,
    local: &LocalDir,
    wal: Range<Lsn>,
    segment_size: u32,
    problems: &Problems,
) -> anyhow::Result<()> {
    let old_wal = OldWal {
        nodes: Nodes::open(&config.safekeepers_file)?,
        sockets: config.sockets(),
        token: read_token(&config.token_file)?,
        timeline_id: config.timeline_id,
        pg_timeline_id: config.pg_timeline_id,
        segment_size,
        directory: local.join("wal"),
        owner: local.owner(),
    };

    old_wal.complete_segment(wal.end).await?;
    let problems = problems.clone();
    let fetching = wire::task::spawn(async move {
        if let Err(error) = old_wal.fetch_older_segments(wal.start, wal.end).await {
            let message = format!(
                "replication slots that are behind cannot continue: {error:#}. Restart the \
                 endpoint to try again"
            );
            tracing::error!("{message}");
            problems.set(ProblemCode::OldWalMissing, "", message);
        }
    });
    // After the timeout the task continues in the background.
    let _ = tokio::time::timeout(TIMEOUT, fetching).await;
    Ok(())
}

/// Where WAL comes from and goes to.
struct OldWal {
    nodes: Nodes,
    sockets: Sockets,
    token: String,
    timeline_id: TimelineId,
    pg_timeline_id: PgTimelineId,
    segment_size: u32,
    directory: PathBuf,
    owner: Owner,
}

impl OldWal {
    fn path(&self, segment_number: u64) -> PathBuf {
        self.directory.join(segment::file_name(
            self.pg_timeline_id,
            segment_number,
            self.segment_size,
        ))
    }

    /// Writes the WAL before `end` into the segment of `end`, which exists.
    async fn complete_segment(&self, end: Lsn) -> anyhow::Result<()> {
        let number = end.segment_number(self.segment_size);
        let deadline = Instant::now() + LOSS_TIMEOUT;
        loop {
            match self
                .fetch(segment::start(number, self.segment_size), end, &self.path(number))
                .await
            {
                Err(error) if error.is::<Missing>() && Instant::now() < deadline => {
                    sleep(DELAY).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Fetches the segments from the one with `from` up to, but excluding, the one with `end`.
    async fn fetch_older_segments(&self, from: Lsn, end: Lsn) -> anyhow::Result<()> {
        let partial = self.directory.join("varve.partial");
        for number in from.segment_number(self.segment_size)..end.segment_number(self.segment_size)
        {
            let start = segment::start(number, self.segment_size);
            let end = segment::start(number + 1, self.segment_size);
            self.fetch(start, end, &partial).await?;
            std::fs::rename(&partial, self.path(number))?;
        }
        Ok(())
    }

    /// Writes `from..to`, which is in one segment, to its offset in the file at `path`. Asks one
    /// safekeeper after the other.
    async fn fetch(&self, from: Lsn, to: Lsn, path: &Path) -> anyhow::Result<()> {
        let mut errors = Vec::new();
        for node in self.nodes.all() {
            match self.fetch_from(&node.listen_pg, from, to, path).await {
                Ok(()) => return Ok(()),
                Err(error) if error.is::<CannotWrite>() => return Err(error),
                Err(error) => errors.push(format!("safekeeper {}: {error:#}", node.node_id)),
            }
        }
        Err(Missing { from, errors: errors.join("; ") }.into())
    }

    async fn fetch_from(
        &self,
        address: &str,
        from: Lsn,
        to: Lsn,
        path: &Path,
    ) -> anyhow::Result<()> {
        let options = format!("timeline_id={}", self.timeline_id);
        let parameters =
            [("user", "compute"), ("replication", "true"), ("options", options.as_str())];
        let connect = async {
            let client =
                Client::connect(&self.sockets.role_address(address), &parameters, &self.token)
                    .await?;
            client.copy_both(&format!("START_REPLICATION PHYSICAL {from}")).await
        };

        let (mut reader, _writer) = tokio::time::timeout(SILENCE_MAX, connect).await??;
        let mut position = from;
        while position < to {
            let message = tokio::time::timeout(SILENCE_MAX, reader.next())
                .await??
                .context("the stream ended")?;
            let FromSender::Wal { start: at, mut wal, .. } = FromSender::decode(message)? else {
                continue;
            };
            if at != position {
                bail!("it sent WAL from {at} instead of {position}");
            }

            wal.truncate(usize::try_from(to.bytes_since(at)).unwrap_or(usize::MAX));
            position = Lsn(at.0 + wal.len() as u64);

            let path = path.to_owned();
            let offset = u64::from(at.segment_offset(self.segment_size));
            let owner = self.owner;
            let write = move || {
                let file = OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .mode(0o600)
                    .open(path)?;
                file.write_all_at(&wal, offset)
            };
            // Postgres may run already, and a program that it has started can put a link here.
            spawn_blocking(move || owner.impersonate(write)).await?.context(CannotWrite)?;
        }
        Ok(())
    }
}
