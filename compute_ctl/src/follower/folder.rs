//! Imports a data directory or a base backup, in the process of the command that can read it.
//!
//! # After a crash
//! The same command goes on where the quorum's log ends, and leaves out what the pageserver has.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::future::LocalBoxFuture;
use import::Fatal;
use import::folder::Folder;
use import::records::Records;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use types::Lsn;
use wire::import::{Finding, NewBackup, Progress};
use wire::safekeeper::Boundary;
use wire::task::spawn_blocking;

use super::bodies::Item;
use super::destination::Destination;
use super::{PARTS_AHEAD, RETRY_DELAY};
use crate::endpoint::status::Board;
use crate::{Config, proposer};

/// How long a server may be away at the import's end.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often [`await_deletion`] asks.
const DELETION_INTERVAL: Duration = Duration::from_secs(5);

/// Fills the timeline of `config` from `folder`. The control plane listens at `api`. `progress`
/// gets the bytes that are done, and whether an earlier run has stored some.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn import_folder<'a>(
    config: &'a Config,
    api: &'a str,
    folder: Arc<Folder>,
    progress: watch::Sender<Progress>,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    Box::pin(async move {
        let outcome = run(config, Destination::new(config, api), folder.clone(), progress).await;
        // A start of Postgres explains other errors too, such as a file that has gone.
        outcome.map_err(|error| folder.check_unused().err().unwrap_or(error))
    })
}

async fn run(
    config: &Config,
    destination: Destination<'_>,
    folder: Arc<Folder>,
    progress: watch::Sender<Progress>,
) -> anyhow::Result<()> {
    let start = destination.tell(Finding::Start(folder.start)).await?;
    ensure!(
        start == folder.start,
        Fatal("it has begun with other files, or Postgres has run in them since".into())
    );
    let backup = NewBackup {
        start,
        pg_timeline_id: folder.timeline,
        system_id: folder.control.system_id,
        wal_segment_size: folder.control.segment_size(),
        postgres_version: folder.control.major,
        data_checksums: folder.control.data_checksums(),
        files_checksum: Some(folder.files_checksum()),
    };

    // This refuses other files, before their WAL is appended.
    let stored = destination.begin(&backup).await?;
    // Once it has all files, the pageserver remembers only where their WAL ends.
    ensure!(
        stored.consistent_lsn.is_none_or(|lsn| lsn == folder.end_lsn),
        Fatal("the WAL files have changed since the import began".into())
    );
    progress.send_modify(|own| {
        let has_all = stored.consistent_lsn.is_some();
        own.is_resumed = has_all || !stored.files.is_empty() || !stored.partial_files.is_empty();
        own.copied_bytes = if has_all { own.total_bytes } else { 0 };
    });
    tokio::select! {
        appended = append_wal(config, &folder, stored.consistent_lsn.is_none()) => appended?,
        error = await_deletion(&destination, start) => return Err(error),
    }
    let end_lsn = folder.end_lsn;
    if stored.consistent_lsn.is_none() {
        let done = BTreeSet::from_iter(stored.files.clone());
        let (sender, items) = mpsc::channel(PARTS_AHEAD);
        let reading = spawn_blocking(move || read_files(&folder, &done, &sender, &progress));
        let (stored, read) = tokio::join!(destination.store(stored, items), reading);
        read?.and(stored)?;
    }
    finish(&destination, end_lsn).await
}

/// An election would wait for ever for a timeline that the safekeepers have deleted.
async fn await_deletion(destination: &Destination<'_>, start: Boundary) -> anyhow::Error {
    loop {
        sleep(DELETION_INTERVAL).await;
        if let Err(error) = destination.tell(Finding::Start(start)).await
            && error.is::<Fatal>()
        {
            return error;
        }
    }
}

/// Outlasts a restart of the pageserver or the control plane, since an upgrade cannot resume.
async fn finish(destination: &Destination<'_>, end_lsn: Lsn) -> anyhow::Result<()> {
    let mut failed_at = None;
    loop {
        let Err(error) = destination.finish(end_lsn).await else { return Ok(()) };
        let is_late = failed_at.get_or_insert_with(Instant::now).elapsed() > RETURN_TIMEOUT;
        let may_pass = error.is::<reqwest::Error>()
            || error.downcast_ref().is_some_and(reqwest::StatusCode::is_server_error);
        if is_late || !may_pass {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn append_wal(config: &Config, folder: &Folder, is_importing: bool) -> anyhow::Result<()> {
    let leader = proposer::elect_for(config, &Board::new(config), is_importing).await?;
    let mut at = leader.end_lsn();
    let control = &folder.control;
    let mut records = Records::new(at, None, control.major, control.segment_size());
    // Without a label, nothing has changed while the files were read.
    let consistent_lsn = Some(if folder.is_backup { folder.end_lsn } else { Lsn::INVALID });
    while at < folder.end_lsn {
        let mut wal = folder.wal(at)?;
        wal.truncate(folder.end_lsn.bytes_since(at) as usize);
        ensure!(!wal.is_empty(), "the WAL at {at} has gone");
        let len = wal.len() as u64;
        records.feed(at, wal, consistent_lsn)?;
        at.0 += len;
        if let Some((start, whole)) = records.take() {
            leader.append(start, whole).await?;
        }
    }
    Ok(())
}

/// Ends early without an error if the receiver does, since that knows why.
fn read_files(
    folder: &Folder,
    done: &BTreeSet<String>,
    sender: &mpsc::Sender<Item>,
    progress: &watch::Sender<Progress>,
) -> anyhow::Result<()> {
    let advance = |bytes| progress.send_modify(|own| own.copied_bytes += bytes);
    let send = |item| sender.blocking_send(item).is_ok();
    if !folder.tablespaces().map(Item::Part).all(send) {
        return Ok(());
    }
    for (path, len) in folder.files() {
        if sender.is_closed() {
            return Ok(());
        }
        if done.contains(path) {
            folder.pass_over(path)?;
            advance(len);
            continue;
        }
        for part in folder.parts(path, len)? {
            let part = part?;
            advance(part.bytes.len() as u64);
            if !send(Item::Part(part)) {
                return Ok(());
            }
        }
    }
    folder.check_unused()?;
    send(Item::End(folder.end_lsn));
    Ok(())
}
