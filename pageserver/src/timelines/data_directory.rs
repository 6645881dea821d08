//! Reads a data directory of stock Postgres: checks that it can be imported, and turns its files
//! into versions of keys.
//!
//! It knows no timeline and no storage.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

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

/// Bytes of values in one part of the content.
const PART_BYTES: usize = 8 << 20;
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
pub fn inspect(dir: &Path) -> Result<(Imported, Attributes), DataDirectoryError> {
    let refuse = |message: String| Err(DataDirectoryError::Refused(message));
    let control = std::fs::read(dir.join("global/pg_control")).map_err(|error| {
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
    if std::fs::read_dir(dir.join("pg_tblspc")).is_ok_and(|mut entries| entries.next().is_some()) {
        return refuse(
            "tablespaces cannot be imported: move their tables to pg_default first".into(),
        );
    }

    let (prev_record_lsn, lsn) = last_record(dir, &control)?;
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
        },
    ))
}

/// Start and end of the shutdown checkpoint, which is the last record.
fn last_record(dir: &Path, control: &ControlFile) -> Result<(Lsn, Lsn), DataDirectoryError> {
    let start = control.check_point_lsn;
    let segment_size = control.segment_size();
    let damaged = |reason: String| {
        DataDirectoryError::Refused(format!("the last checkpoint at {start}: {reason}"))
    };

    let mut decoder = StreamDecoder::new(start, segment_size).of(control.major);
    let mut number = start.segment_number(segment_size);
    loop {
        let name = segment::file_name(control.check_point.timeline, number, segment_size);
        let bytes = std::fs::read(dir.join("pg_wal").join(&name))
            .map_err(|error| damaged(format!("pg_wal/{name}: {error}")))?;
        let skipped = decoder.position().bytes_since(segment::start(number, segment_size)) as usize;
        let bytes =
            bytes.get(skipped..).ok_or_else(|| damaged(format!("pg_wal/{name} ends before it")))?;

        decoder.feed(decoder.position(), bytes).map_err(|error| damaged(error.to_string()))?;
        match decoder.next().map_err(|error| damaged(error.to_string()))? {
            Some(record) if record.start == start => return Ok((record.start, record.end)),
            Some(record) => {
                return Err(damaged(format!("a record starts at {} instead", record.start)));
            }
            None => number += 1,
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
}

/// Sends everything in the directory that is kept, in parts of about 8 MiB. Blocks until each is
/// taken.
pub fn read_content(
    dir: &Path,
    attributes: Attributes,
    parts: &mpsc::Sender<Part>,
) -> Result<(), DataDirectoryError> {
    let (small_files, mut segments) = list_files(dir)?;
    segments.sort_unstable();

    let mut writer = PartWriter { parts, part: Vec::new(), bytes: 0 };
    for path in small_files {
        if std::fs::metadata(dir.join(&path))?.len() <= SMALL_FILE_MAX {
            let kept = keyspace::import(
                attributes.postgres_version,
                &path,
                &std::fs::read(dir.join(&path))?,
            );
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

    read_pages(dir, &segments, attributes.data_checksums, &mut writer)?;
    writer.send()
}

/// All files below `dir`: paths of those without pages, and the segments of those with pages.
fn list_files(dir: &Path) -> io::Result<(Vec<String>, Vec<PageSegment>)> {
    let mut small_files = Vec::new();
    let mut segments = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(dir.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let file_type = entry.file_type()?;
            if file_type.is_dir()
                && !SKIPPED_DIRECTORIES.iter().any(|skipped| path == Path::new(skipped))
            {
                directories.push(path);
            } else if file_type.is_file() {
                // Postgres gives no file a name that is not UTF-8.
                let Some(path) = path.to_str().map(str::to_owned) else { continue };
                match pagefs::parse(&path) {
                    Some((file, number)) => segments.push(PageSegment { file, number, path }),
                    None => small_files.push(path),
                }
            }
        }
    }
    Ok((small_files, segments))
}

fn read_pages(
    dir: &Path,
    segments: &[PageSegment],
    has_checksums: bool,
    writer: &mut PartWriter<'_>,
) -> Result<(), DataDirectoryError> {
    // Unlogged relations are emptied by every start: their main fork begins as a copy of the init
    // fork (hazard H-P15).
    let init_forks = segments.iter().filter(|segment| segment.file.fork == Fork::Init);
    let unlogged: BTreeSet<FileTag> =
        init_forks.map(|segment| segment.file.with_fork(Fork::Main)).collect();

    for (index, PageSegment { file, number, path }) in segments.iter().enumerate() {
        let is_emptied = file.fork != Fork::Init && unlogged.contains(&file.with_fork(Fork::Main));
        let mut blocks = number * pagefs::BLOCKS_PER_SEGMENT;
        if !is_emptied {
            blocks += read_segment(
                &dir.join(path),
                *file,
                blocks,
                has_checksums && file.as_slru().is_none(),
                writer,
            )?;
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

/// Sends the pages of one segment, whose first one is block `first`, and returns how many it has.
/// Pages of zeros are left out: storage needs none.
fn read_segment(
    path: &Path,
    file: FileTag,
    first: BlockNumber,
    has_checksums: bool,
    writer: &mut PartWriter<'_>,
) -> Result<BlockNumber, DataDirectoryError> {
    let len = std::fs::metadata(path)?.len();
    let blocks = BlockNumber::try_from(len / BLOCK_SIZE as u64).unwrap_or(BlockNumber::MAX);
    if !len.is_multiple_of(BLOCK_SIZE as u64) || blocks > pagefs::BLOCKS_PER_SEGMENT {
        return Err(DataDirectoryError::Refused(format!(
            "{} has {len} bytes, which no file of whole pages has",
            path.display()
        )));
    }

    let mut reader = io::BufReader::with_capacity(1 << 20, File::open(path)?);
    for block in first..first + blocks {
        let mut page = [0; BLOCK_SIZE];
        reader.read_exact(&mut page)?;

        // Readers get each page with a new checksum, so damage that is let in here would never
        // show. Postgres treats a damaged page of the free space map or visibility map as zeros.
        if has_checksums && !pgformat::checksum::is_right(&page, block) {
            if matches!(file.fork, Fork::Fsm | Fork::Vm) {
                continue;
            }
            return Err(DataDirectoryError::Refused(format!(
                "block {block} in {} has a wrong checksum: it is damaged",
                path.display()
            )));
        }

        if page.iter().any(|byte| *byte != 0) {
            writer.push(Key::page(file, block), Bytes::copy_from_slice(&page))?;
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
