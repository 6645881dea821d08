//! The epilogue: what a compute writes after Postgres's own last record when it stops cleanly. It
//! has what stock Postgres keeps in files and not in WAL.
//!
//! 1. Statistics and `ALTER SYSTEM`'s settings, as messages that no consumer of logical decoding
//!    sees (hazard H-P21), and a mark that all of them are there.
//! 2. Init forks, from which indexes on unlogged tables begin after each stop, and which some
//!    extensions do not log.
//! 3. Pages of free space maps, which Postgres never logs, and of sequences, whose log runs ahead
//!    of them. Without these, tables would grow although they have free space, and numbers would be
//!    skipped, as after a crash.
//! 4. A shutdown checkpoint, so that the log ends as every stopped cluster's does. It must come
//!    last: a sequence may go on from its page only because its next use is logged again after a
//!    checkpoint (hazard H-D35).
//!
//! # After a crash
//! Everything is appended as one piece. If it ends before the mark, the pageserver forgets the
//! files and keeps those of the stop before. Pages count one by one, and each is right by itself.
//! Losing all of it loses nothing that was committed, so the epilogue is abandoned when it takes
//! too long.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use pagefs::{BLOCKS_PER_SEGMENT, is_sequence};
use pgformat::Page;
use pgformat::boot::shutdown_checkpoint;
use pgformat::control::{ControlFile, DbState};
use pgformat::encode::{NewRecord, WalIdentity, WalWriter};
use pgformat::wal::BlockImage;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn, Major};
use wire::pages::BLOCKS_PER_REQUEST_MAX;
use wire::task::spawn_blocking;

use crate::configuration::settings::AUTO_CONF;
use crate::page_client::PageSource;
use crate::postgres::owner::Owner;
use crate::proposer::Leader;
use crate::replication::slots;

/// Files whose content is kept: those that the pageserver accepts (`keyspace::KEPT_FILES`).
const KEPT_FILES: [&str; 4] =
    [AUTO_CONF, "pg_stat/pgstat.stat", "pg_stat/pg_stat_statements.stat", "autoprewarm.blocks"];
/// Prefix of a message that holds a file; its path follows.
const FILE_PREFIX: &str = "varve-file:";
/// Prefix of the message that marks the files as complete.
const DONE: &str = "varve-epilogue:done";
/// Longer files are left out, as the pageserver would.
const FILE_SIZE_MAX: u64 = 64 << 20;
/// Pages in one epilogue: 64 MiB of WAL at most. Free space maps are hints; those that do not fit
/// are rebuilt by VACUUM.
const PAGES_MAX: usize = 8192;
/// Timeout for the pageserver's pages. It must ingest the last WAL first.
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pages in one record: as many as Postgres itself puts into one (`XLR_MAX_BLOCK_ID` + 1).
const IMAGES_PER_RECORD: usize = 32;

/// A page as a stopped Postgres left it.
type LocalPage = (FileTag, BlockNumber, Box<Page>);

/// What a stopped Postgres has changed.
pub struct Written {
    /// The files of pages.
    pub files: Vec<FileTag>,
    /// The blocks of their free space maps, where those are known. The map of a large table is
    /// larger than all that an epilogue takes, and mostly not local.
    pub map_blocks: BTreeMap<FileTag, Vec<BlockNumber>>,
}

/// Appends the epilogue of the Postgres in `data_dir`, which has stopped cleanly. Returns its
/// control file once the epilogue is committed.
pub async fn write(
    leader: &Leader,
    pages: &Arc<dyn PageSource>,
    data_dir: PathBuf,
    owner: Owner,
    written: Written,
) -> anyhow::Result<ControlFile> {
    let end_lsn = leader.end_lsn();
    let directory = data_dir.clone();
    let (control, files) =
        spawn_blocking(move || owner.impersonate(|| read_small_files(&directory))).await??;
    if control.state != DbState::ShutDown {
        bail!("Postgres did not stop cleanly");
    }
    if leader.last_record_lsn() != control.check_point_lsn {
        bail!(
            "the log does not end with Postgres's last checkpoint: its connection to the quorum \
             broke while it stopped"
        );
    }

    let candidates = collect_pages(data_dir, owner, control.major, written).await?;
    let changed = changed_pages(pages, candidates, end_lsn).await;
    let page_count = changed.len();
    let file_count = files.len();
    let wal = encode(&control, end_lsn, files, changed)?;
    let size = wal.len();
    let end = leader.append(end_lsn, wal.into()).await?;
    tracing::info!(%end, size, pages = page_count, kept = file_count, "epilogue written");
    Ok(control)
}

/// Has the pageserver keep the slots and settings in `data_dir`. That is a plain directory, so
/// their changes went unnoticed while Postgres ran. `has_kept` says that the pageserver keeps some
/// already.
pub async fn keep_slots(
    pages: &Arc<dyn PageSource>,
    data_dir: PathBuf,
    owner: Owner,
    has_kept: bool,
) -> anyhow::Result<()> {
    let collect = move || {
        let list = |directory: &str| {
            let entries = fs::read_dir(data_dir.join(directory)).into_iter().flatten().flatten();
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
        };
        let mut files = slots::stopped(slots::collect(list, |path| read_small(&data_dir, path))?);
        if has_kept && let Some(settings) = read_small(&data_dir, AUTO_CONF)? {
            files.push((AUTO_CONF.into(), settings));
        }
        std::io::Result::Ok(files)
    };
    let files = spawn_blocking(move || owner.impersonate(collect)).await??;

    if has_kept || !files.is_empty() {
        pages.keep_slots(slots::pack(&files)?).await?;
    }
    Ok(())
}

/// The epilogue's WAL from `at` on, after the shutdown checkpoint to which `control` points.
fn encode(
    control: &ControlFile,
    at: Lsn,
    files: Vec<(&str, Bytes)>,
    changed: Vec<LocalPage>,
) -> anyhow::Result<Vec<u8>> {
    let identity = WalIdentity {
        major: control.major,
        system_id: control.system_id,
        timeline: control.check_point.timeline,
        segment_size: control.segment_size(),
    };
    let mut writer = WalWriter::new(identity, at, control.check_point_lsn);

    for (path, content) in files {
        writer.append(&NewRecord::message(&format!("{FILE_PREFIX}{path}"), &content))?;
    }
    writer.append(&NewRecord::message(DONE, b""))?;

    // An init fork goes into one record, so that it is there as a whole or not at all: the next
    // start sees only whether it is empty.
    let (forks, others) =
        changed.split_at(changed.partition_point(|(file, _, _)| file.fork == Fork::Init));
    for part in forks.chunk_by(|a, b| a.0 == b.0).chain(others.chunks(IMAGES_PER_RECORD)) {
        let images = part.iter().map(|(file, block, page)| (*file, *block, BlockImage::of(page)));
        writer.append(&NewRecord::pages(images.collect()))?;
    }

    let end = writer.end();
    let prev = writer.prev();
    let counters = pgformat::control::CheckPoint {
        prev_timeline: identity.timeline,
        ..control.check_point.clone()
    };
    let mut wal = writer.into_bytes();
    wal.extend(shutdown_checkpoint(identity, end, prev, &counters)?.bytes);
    Ok(wal)
}

/// The control file, and those of [`KEPT_FILES`] that exist.
fn read_small_files(data_dir: &Path) -> anyhow::Result<(ControlFile, Vec<(&'static str, Bytes)>)> {
    let control = read_small(data_dir, "global/pg_control")?.context("there is no pg_control")?;
    let mut files = Vec::new();
    for path in KEPT_FILES {
        files.extend(read_small(data_dir, path)?.map(|content| (path, content)));
    }
    Ok((ControlFile::decode(&control)?, files))
}

/// The pages of the `written` files that may have changed, init forks first. Reading a page that is
/// not local waits for the pageserver, and if that is away, the remaining files are left out.
async fn collect_pages(
    data_dir: PathBuf,
    owner: Owner,
    major: Major,
    Written { files: mut written, map_blocks }: Written,
) -> anyhow::Result<Vec<LocalPage>> {
    // Free space maps come last: they are only hints, and often not local as a whole.
    written.retain(|file| matches!(file.fork, Fork::Init | Fork::Main | Fork::Fsm));
    written.sort_by_key(|file| (file.fork != Fork::Init, file.fork == Fork::Fsm));

    let (sender, mut files) = mpsc::channel(64);
    let read_all = move || {
        for file in written {
            let mut pages = Vec::new();
            if file.fork == Fork::Init || !is_unlogged(&data_dir, major, file) {
                read_pages(&data_dir, major, (file, map_blocks.get(&file)), &mut pages)?;
            }
            if sender.blocking_send((file.fork, pages)).is_err() {
                break;
            }
        }
        anyhow::Ok(())
    };
    let reading = spawn_blocking(move || owner.impersonate(read_all));

    let mut all = Vec::new();
    while all.len() < PAGES_MAX {
        match timeout(PAGESERVER_TIMEOUT, files.recv()).await {
            // An init fork that does not fit is left out as a whole.
            Ok(Some((Fork::Init, pages)))
                if pages.len() > IMAGES_PER_RECORD.min(PAGES_MAX - all.len()) => {}
            Ok(Some((_, pages))) => all.extend(pages),
            Ok(None) => return reading.await?.map(|()| all),
            Err(_) => break,
        }
    }
    Ok(all)
}

/// A file that exists and is not too long.
fn read_small(data_dir: &Path, path: &str) -> std::io::Result<Option<Bytes>> {
    let path = data_dir.join(path);
    let is_small =
        fs::metadata(&path).is_ok_and(|file| file.is_file() && file.len() <= FILE_SIZE_MAX);
    is_small.then(|| fs::read(&path).map(Bytes::from)).transpose()
}

fn is_unlogged(data_dir: &Path, major: Major, file: FileTag) -> bool {
    pagefs::path(major, file.with_fork(Fork::Init), 0)
        .is_some_and(|path| data_dir.join(path).exists())
}

/// The pages of a free space map and of an init fork; the page of a sequence; nothing of any other
/// file. If its `changed` blocks are known, only those are read.
fn read_pages(
    data_dir: &Path,
    major: Major,
    (file, changed): (FileTag, Option<&Vec<BlockNumber>>),
    pages: &mut Vec<LocalPage>,
) -> anyhow::Result<()> {
    if file.spc == 0 {
        return Ok(());
    }
    let Some(path) = pagefs::path(major, file, 0) else { return Ok(()) };
    // It may have been dropped since it was written.
    let Ok(opened) = File::open(data_dir.join(&path)) else { return Ok(()) };
    let blocks = opened.metadata()?.size() / BLOCK_SIZE as u64;
    if file.fork == Fork::Main && blocks != 1 {
        return Ok(());
    }

    // A free space map has more than one segment only for tables over 5 TiB.
    let is_wanted = |block: &_| changed.is_none_or(|changed| changed.binary_search(block).is_ok());
    for block in (0..(blocks as BlockNumber).min(BLOCKS_PER_SEGMENT)).filter(is_wanted) {
        let mut content = Box::new([0; BLOCK_SIZE]);
        opened
            .read_exact_at(&mut content[..], u64::from(block) * BLOCK_SIZE as u64)
            .with_context(|| format!("cannot read {path}"))?;
        if file.fork != Fork::Main || is_sequence(&content) {
            pages.push((file, block, content));
        }
    }
    Ok(())
}

/// Those of `candidates` that differ from the pageserver's version. Pages that the pageserver does
/// not send in time count as changed.
async fn changed_pages(
    source: &Arc<dyn PageSource>,
    mut candidates: Vec<LocalPage>,
    at: Lsn,
) -> Vec<LocalPage> {
    candidates.truncate(PAGES_MAX);
    let deadline = Instant::now() + PAGESERVER_TIMEOUT;
    let mut changed = Vec::new();
    let parts: Vec<&[LocalPage]> = candidates
        .chunk_by(|a, b| a.0 == b.0)
        .flat_map(|file| file.chunks(BLOCKS_PER_REQUEST_MAX))
        .collect();

    for part in parts {
        let blocks: Vec<BlockNumber> = part.iter().map(|(_, block, _)| *block).collect();
        let stored = timeout_at(deadline, source.get_pages(part[0].0, &blocks, at))
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default();
        for (index, (file, block, content)) in part.iter().enumerate() {
            let stored = stored.get(index * BLOCK_SIZE..(index + 1) * BLOCK_SIZE);
            // The first 10 bytes, LSN and checksum, are not compared.
            if stored.is_none_or(|stored| stored[10..] != content[10..]) {
                changed.push((*file, *block, content.clone()));
            }
        }
    }
    changed
}

/// Files of pages below `data_dir` that changed after `since`. For a plain directory: a mount knows
/// what was written.
pub fn written_since(data_dir: &Path, since: SystemTime) -> std::io::Result<Vec<FileTag>> {
    let mut written = Vec::new();
    let mut directories =
        vec![PathBuf::from("base"), "global".into(), pagefs::TABLESPACES_DIRECTORY.into()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(data_dir.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                directories.push(path);
            } else if metadata.is_file() && metadata.modified()? > since {
                written.extend(path.to_str().and_then(pagefs::parse).map(|(file, _)| file));
            }
        }
    }

    written.sort_unstable();
    written.dedup();
    Ok(written)
}

#[cfg(test)]
mod tests {
    use pgformat::wal::{LogicalMessage, Record, StreamDecoder};

    use super::*;

    /// H-D35: files, then the mark, then pages, then the checkpoint. H-D5, H-P21: messages that SQL
    /// cannot write and consumers do not see.
    #[test]
    fn the_order_of_an_epilogue() {
        let snapshot = crate::testing::snapshot_of_stock_initdb();
        let control = ControlFile::decode(&snapshot.control_file).unwrap();
        let sequence = (FileTag::new(1663, 5, 16384, Fork::Main), 0, Box::new([7; BLOCK_SIZE]));

        let wal = encode(
            &control,
            snapshot.lsn,
            vec![("postgresql.auto.conf", Bytes::from_static(b"work_mem = '1GB'"))],
            vec![sequence],
        )
        .unwrap();

        let mut decoder = StreamDecoder::new(snapshot.lsn, control.segment_size());
        decoder.feed(snapshot.lsn, &wal).unwrap();
        let mut seen = Vec::new();
        while let Some(raw) = decoder.next().unwrap() {
            let record = Record::decode(raw.bytes, control.major).unwrap();
            let message = if record.rmid == pgformat::records::rmgr::LOGICAL_MESSAGE {
                LogicalMessage::decode(&record.main).ok()
            } else {
                None
            };
            if let Some(message) = &message {
                assert!(message.database == 0 && !message.transactional && record.xid == 0);
            }
            seen.push(message.map_or_else(|| record.name(), |message| message.prefix));
        }

        assert_eq!(
            seen,
            [
                "varve-file:postgresql.auto.conf",
                "varve-epilogue:done",
                "XLOG/FPI",
                "XLOG/CHECKPOINT_SHUTDOWN"
            ]
        );
    }
}
