//! Reads a data directory of stock Postgres: checks that it can be imported, and turns its files
//! into versions of keys.
//!
//! It knows no timeline and no storage.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use keyspace::FileSize;
use layers::Value;
use pgformat::control::{ControlFile, DbState};
use pgformat::segment;
use pgformat::wal::StreamDecoder;
use tokio::sync::mpsc;
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Key, Lsn};
use wire::http::{ApiError, ErrorCode};
use wire::pageserver::Imported;

use crate::timeline::Attributes;
use crate::timelines::spool::Spool;

/// Bytes of values in one part of the content. Few, so that the next part reuses its memory.
const PART_BYTES: usize = 1 << 20;
/// How much of a file is read at a time.
const READ_BYTES: u64 = 1 << 20;
/// No small file that is kept comes near this size. Others (logs) may be of any size and are
/// skipped.
const SMALL_FILE_MAX: u64 = 64 << 20;
/// Directories whose content does not outlive a restart of Postgres, or is read in other ways.
const SKIPPED_DIRECTORIES: [&str; 9] = [
    "pg_wal",
    "pg_subtrans",
    "pg_notify",
    "pg_serial",
    "pg_snapshots",
    "pg_dynshmem",
    "pg_stat_tmp",
    "pg_replslot",
    "log",
];

/// Why a data directory cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    /// A file cannot be read.
    #[error("the archive cannot be read: {0}")]
    Io(#[from] io::Error),
    /// What is wrong with it, and what to do.
    #[error("{0}")]
    Refused(String),
}

impl From<DataDirectoryError> for ApiError {
    fn from(error: DataDirectoryError) -> ApiError {
        ApiError::bad_request(ErrorCode::DataDirectoryRefused, error.to_string())
    }
}

/// A part of a data directory's content.
pub type Part = Vec<(Key, Value)>;

/// Finds out what the directory is, and refuses what would not come back as it was.
pub fn inspect(files: &Spool) -> Result<(Imported, Attributes), DataDirectoryError> {
    let refuse = |message: String| Err(DataDirectoryError::Refused(message));
    let control = files.read("global/pg_control", 0, READ_BYTES).map_err(|error| {
        DataDirectoryError::Refused(format!(
            "this is not a data directory: global/pg_control: {error}"
        ))
    })?;
    let control = ControlFile::decode(&control)
        .map_err(|error| DataDirectoryError::Refused(error.to_string()))?;

    if control.state != DbState::ShutDown {
        return refuse(format!(
            "Postgres was not stopped cleanly ({:?}): start it, then stop it with 'pg_ctl stop -m \
             fast'",
            control.state
        ));
    }
    if files.has_tablespaces {
        return refuse(
            "tablespaces cannot be imported: move their tables to pg_default first".into(),
        );
    }

    let (prev_record_lsn, lsn) = last_record(files, &control)?;
    let system_id = control.system_id;
    let wal_segment_size = control.segment_size();
    let postgres_version = control.major;
    let data_checksums = control.data_checksums();
    let imported = Imported { lsn, prev_record_lsn, system_id, wal_segment_size, postgres_version };
    let pg_timeline_id = control.check_point.timeline;
    Ok((
        imported,
        Attributes {
            pg_timeline_id,
            system_id,
            wal_segment_size,
            postgres_version,
            data_checksums,
            prev_record_lsn,
            unfinished: false,
            backup_start_lsn: None,
            files_checksum: None,
        },
    ))
}

/// Start and end of the shutdown checkpoint, which is the last record.
fn last_record(files: &Spool, control: &ControlFile) -> Result<(Lsn, Lsn), DataDirectoryError> {
    let start = control.check_point_lsn;
    let segment_size = control.segment_size();
    let damaged = |reason: String| {
        DataDirectoryError::Refused(format!("the last checkpoint at {start}: {reason}"))
    };

    let mut decoder = StreamDecoder::new(start, segment_size).of(control.major);
    loop {
        let at = decoder.position();
        let timeline = control.check_point.timeline;
        let name = segment::file_name(timeline, at.segment_number(segment_size), segment_size);
        let bytes = files
            .read(&format!("pg_wal/{name}"), at.segment_offset(segment_size).into(), READ_BYTES)
            .map_err(|error| damaged(format!("pg_wal/{name}: {error}")))?;
        if bytes.is_empty() {
            return Err(damaged(format!("pg_wal/{name} ends before it")));
        }

        decoder.feed(at, &bytes).map_err(|error| damaged(error.to_string()))?;
        match decoder.next().map_err(|error| damaged(error.to_string()))? {
            Some(record) if record.start == start => return Ok((record.start, record.end)),
            Some(record) => {
                return Err(damaged(format!("a record starts at {} instead", record.start)));
            }
            None => {}
        }
    }
}

/// A segment of a file of pages (relation fork or SLRU). They sort by file, then by segment.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PageSegment {
    file: FileTag,
    /// Its number: Postgres splits relations at 1 GiB.
    number: u32,
    path: String,
    len: u64,
}

/// Sends everything in the directory that is kept, in parts of about 1 MiB. Blocks until each is
/// taken.
pub fn read_content(
    files: &Spool,
    attributes: Attributes,
    parts: &mpsc::Sender<Part>,
) -> Result<(), DataDirectoryError> {
    let mut writer = PartWriter { parts, part: Vec::new(), bytes: 0 };
    let mut segments = Vec::new();
    for (path, len) in files.list() {
        if path.split_once('/').is_some_and(|(top, _)| SKIPPED_DIRECTORIES.contains(&top)) {
            continue;
        }
        if let Some((file, number)) = pagefs::parse(path) {
            segments.push(PageSegment { file, number, path: path.into(), len });
        } else if len <= SMALL_FILE_MAX {
            let kept =
                keyspace::import(attributes.postgres_version, path, &files.read(path, 0, len)?);
            for (key, value) in
                kept.map_err(|error| DataDirectoryError::Refused(format!("{path}: {error}")))?
            {
                let Value::Whole(value) = value else {
                    unreachable!("small files are stored whole")
                };
                writer.push(key, value)?;
            }
        }
    }

    segments.sort_unstable();
    read_pages(files, &segments, attributes.data_checksums, &mut writer)?;
    writer.send()
}

fn read_pages(
    files: &Spool,
    segments: &[PageSegment],
    has_checksums: bool,
    writer: &mut PartWriter<'_>,
) -> Result<(), DataDirectoryError> {
    // Unlogged relations are emptied by every start: their main fork begins as a copy of the init
    // fork (hazard H-P15).
    let init_forks = segments.iter().filter(|segment| segment.file.fork == Fork::Init);
    let unlogged: BTreeSet<FileTag> =
        init_forks.map(|segment| segment.file.with_fork(Fork::Main)).collect();

    for (index, segment @ PageSegment { file, number, .. }) in segments.iter().enumerate() {
        let is_emptied = file.fork != Fork::Init && unlogged.contains(&file.with_fork(Fork::Main));
        let mut blocks = number * pagefs::BLOCKS_PER_SEGMENT;
        if !is_emptied {
            blocks +=
                read_segment(files, segment, has_checksums && file.as_slru().is_none(), writer)?;
        }

        let is_last_of_file = segments.get(index + 1).is_none_or(|next| next.file != *file);
        if is_last_of_file && (!is_emptied || file.fork == Fork::Main) {
            writer.push(
                Key::size(*file),
                FileSize::new(if is_emptied { 0 } else { blocks }).encode(),
            )?;
        }
    }
    Ok(())
}

/// Sends the pages of one segment, and returns how many it has. Pages of zeros are left out:
/// storage needs none.
fn read_segment(
    files: &Spool,
    PageSegment { file, number, path, len }: &PageSegment,
    has_checksums: bool,
    writer: &mut PartWriter<'_>,
) -> Result<BlockNumber, DataDirectoryError> {
    let blocks = BlockNumber::try_from(len / BLOCK_SIZE as u64).unwrap_or(BlockNumber::MAX);
    if !len.is_multiple_of(BLOCK_SIZE as u64) || blocks > pagefs::BLOCKS_PER_SEGMENT {
        return Err(DataDirectoryError::Refused(format!(
            "{path} has {len} bytes, which no file of whole pages has"
        )));
    }

    let mut numbers = number * pagefs::BLOCKS_PER_SEGMENT..;
    for offset in (0..*len).step_by(READ_BYTES as usize) {
        let pages = Bytes::from(files.read(path, offset, READ_BYTES)?);
        for (page, block) in pages.as_chunks::<BLOCK_SIZE>().0.iter().zip(&mut numbers) {
            // Readers get each page with a new checksum, so damage that is let in here would never
            // show. Postgres treats a damaged page of the free space map or visibility map as
            // zeros.
            if has_checksums && !pgformat::checksum::is_right(page, block) {
                if matches!(file.fork, Fork::Fsm | Fork::Vm) {
                    continue;
                }
                return Err(DataDirectoryError::Refused(format!(
                    "block {block} in {path} has a wrong checksum: it is damaged"
                )));
            }

            if *page == [0; BLOCK_SIZE] {
                // Its neighbours keep it in memory.
                writer.bytes += BLOCK_SIZE;
            } else {
                writer.push(Key::page(*file, block), pages.slice_ref(page))?;
            }
        }
    }
    Ok(blocks)
}

/// Gathers values until they make a part of [`PART_BYTES`].
struct PartWriter<'a> {
    parts: &'a mpsc::Sender<Part>,
    part: Part,
    bytes: usize,
}

impl PartWriter<'_> {
    fn push(&mut self, key: Key, value: Bytes) -> Result<(), DataDirectoryError> {
        self.bytes += value.len();
        self.part.push((key, Value::Whole(value)));
        if self.bytes >= PART_BYTES { self.send() } else { Ok(()) }
    }

    fn send(&mut self) -> Result<(), DataDirectoryError> {
        self.bytes = 0;
        let sent = self.parts.blocking_send(std::mem::take(&mut self.part));
        sent.map_err(|_| DataDirectoryError::Refused("storage failed".into()))
    }
}
