//! Makes a timeline from a base backup of any size, which arrives in parts and may break off
//! (hazard H-I15).
//!
//! A key has one value at an LSN, and a file that is sent again may have changed. So each body of
//! parts is stored at an LSN of its own, far below the timeline's start, where nobody reads. The
//! sizes of all files follow at the start itself, and make the pages visible.
//!
//! # Crash story
//! A body is stored together with the list of the files that it begins or completes, and a crash
//! loses only the newest bodies. What is left therefore tells what has to be sent again, and a
//! sender whose bodies were lost is refused, since it names the wrong number. The manifest says
//! "unfinished" until the object store has the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use keyspace::FileSize;
use layers::{Origin, Value};
use pgformat::control::{ControlFile, DbState};
use serde::{Deserialize, Serialize};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Key, Lsn, Term, TimelineId};
use wire::http::{ApiError, ErrorCode};
use wire::import::{BODY_BYTES, BackupEnd, FilePart, NewBackup, StoredBackup};

use crate::error::{ReadError, change_failed};
use crate::rules::retention::Retention;
use crate::shared::context::Context;
use crate::timeline::Attributes;
use crate::timeline::resume_point::{RESUME_POINT, ResumePoint};

/// The timeline's origin. The body with the number `n` is stored `n` bytes later.
const ORIGIN: Lsn = Lsn(8);
/// The keys of [`Note`]s: `block` is the number of the body.
const NOTES: Key = Key { db: 1, ..RESUME_POINT };

/// No more pages with a wrong checksum are remembered.
const SUSPECTS_MAX: usize = 10_000;

/// What is stored beside the content of a body, and at the end.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Note {
    /// The files that the body completes, with their lengths.
    files: Vec<(String, u64)>,
    /// The file that the body begins and does not complete.
    begun: Option<String>,
    /// Pages with a wrong checksum, each by its file and its block.
    suspects: Vec<(String, BlockNumber)>,
    /// At the end: see [`BackupEnd::consistent_lsn`].
    consistent_lsn: Option<Lsn>,
}

type Versions = Vec<(Key, Value)>;

/// A timeline that is made from a base backup. Only one task may use it at a time.
pub struct Backup {
    store: Arc<layers::Timeline>,
    attributes: Attributes,
    start_lsn: Lsn,
}

fn refused(message: impl ToString) -> ApiError {
    ApiError::bad_request(ErrorCode::DataDirectoryRefused, message.to_string())
}

fn note_at(number: u64, note: &Note) -> (Key, Value) {
    let json = serde_json::to_vec(note).unwrap_or_default();
    (Key { block: number as u32, ..NOTES }, Value::Whole(json.into()))
}

impl Backup {
    /// Makes the timeline, unless an earlier call has.
    pub async fn begin(
        context: &Context,
        id: TimelineId,
        new: NewBackup,
    ) -> Result<Backup, ApiError> {
        let files_checksum = new.files_checksum;
        let attributes = Attributes {
            pg_timeline_id: new.pg_timeline_id,
            system_id: new.system_id,
            wal_segment_size: new.wal_segment_size,
            postgres_version: new.postgres_version,
            data_checksums: new.data_checksums,
            prev_record_lsn: new.start.prev_record_lsn,
            unfinished: true,
            backup_start_lsn: Some(new.start.lsn),
            files_checksum,
        };
        let json = attributes.to_json(&Retention::default());
        let store = context.storage.create(id, Origin::Root { lsn: ORIGIN }, json).await;
        let backup = Backup::of(store.map_err(change_failed)?)?;
        if backup.attributes.files_checksum.zip(files_checksum).is_some_and(|(old, new)| old != new)
        {
            return Err(refused("the files, or their times, have changed since the import began"));
        }
        if (Attributes { unfinished: true, files_checksum, ..backup.attributes }) != attributes {
            let message = format!("timeline {id} exists already and began elsewhere");
            return Err(ApiError::conflict(ErrorCode::TimelineExists, message));
        }
        Ok(backup)
    }

    /// A timeline that [`Backup::begin`] has made.
    pub fn of(store: Arc<layers::Timeline>) -> Result<Backup, ApiError> {
        let attributes = Attributes::of(&store)?;
        let start_lsn =
            attributes.backup_start_lsn.ok_or_else(|| refused("it has no base backup"))?;
        Ok(Backup { store, attributes, start_lsn })
    }

    fn last_lsn(&self) -> Lsn {
        self.store.lsns().ingest_lsn
    }

    async fn notes(&self) -> Result<Vec<(Key, Note)>, ApiError> {
        let found =
            self.store.scan(NOTES, Key { rel: 1, ..NOTES }, self.last_lsn(), usize::MAX).await;
        let parse = |(key, json): (Key, Bytes)| match serde_json::from_slice(&json) {
            Ok(note) => Ok((key, note)),
            Err(error) => {
                Err(ApiError::internal(format!("a note of the import is damaged: {error}")))
            }
        };
        let content = |(key, version): (Key, layers::Version)| match version.value {
            Value::Whole(json) if !json.is_empty() => Some((key, json)),
            _ => None,
        };
        found.map_err(ReadError::from)?.into_iter().filter_map(content).map(parse).collect()
    }

    /// What need not be sent again.
    pub async fn stored(&self) -> Result<StoredBackup, ApiError> {
        let mut stored =
            StoredBackup { bodies: self.last_lsn().bytes_since(ORIGIN), ..Default::default() };
        let mut begun = BTreeSet::new();
        for (_, note) in self.notes().await? {
            begun.extend(note.begun);
            for (path, _) in note.files {
                begun.remove(&path);
                stored.files.push(path);
            }
            stored.consistent_lsn = stored.consistent_lsn.max(note.consistent_lsn);
        }
        for path in begun {
            stored.partial_files.insert(path.clone(), self.bytes_of(&path).await?);
        }
        if stored.consistent_lsn.is_some() {
            self.finish().await?;
        }
        Ok(stored)
    }

    /// Where the last stored page of a file ends. Pages arrive in order, so those that are missing
    /// before it are zeros.
    ///
    /// A note in each body could tell this too. But its key is far from those of the pages, so all
    /// layers would overlap, and would have to be merged.
    async fn bytes_of(&self, path: &str) -> Result<u64, ReadError> {
        let Some((file, segment)) = pagefs::parse(path) else { return Ok(0) };
        let first = segment * pagefs::BLOCKS_PER_SEGMENT;
        let mut low = first;
        let mut high = first.saturating_add(pagefs::BLOCKS_PER_SEGMENT);
        while low < high {
            let middle = low.midpoint(high);
            let from = Key::page(file, middle);
            let to = Key::page(file, high);
            match self.store.scan(from, to, self.last_lsn(), 1).await?.first() {
                Some((key, _)) => low = key.block + 1,
                None => high = middle,
            }
        }
        Ok(u64::from(low - first) * BLOCK_SIZE as u64)
    }

    /// The pages that had a wrong checksum when they were copied.
    pub async fn suspects(&self) -> Result<Vec<(FileTag, BlockNumber)>, ApiError> {
        let all = self.notes().await?.into_iter().flat_map(|(_, note)| note.suspects);
        Ok(all.filter_map(|(file, block)| Some((file.parse().ok()?, block))).collect())
    }

    fn check_turn(&self, bodies: u64) -> Result<(), ApiError> {
        let last = self.last_lsn();
        if last.bytes_since(ORIGIN) != bodies || last.0 + 1 >= self.start_lsn.0 {
            let message =
                "another import is sending this backup too, or the pageserver has restarted";
            return Err(ApiError::conflict(ErrorCode::TimelineExists, message));
        }
        Ok(())
    }

    async fn put(&self, lsn: Lsn, versions: Versions, buffer_bytes: usize) -> Result<(), ApiError> {
        let batch = versions.into_iter().map(|(key, value)| (key, lsn, value)).collect();
        self.store.put_in_bulk(lsn, batch, buffer_bytes).await.map_err(change_failed)
    }

    /// Stores the parts in `body`, which follows this many `bodies`.
    pub async fn add(&self, bodies: u64, mut body: Bytes) -> Result<(), ApiError> {
        self.check_turn(bodies)?;
        let attributes = self.attributes;
        let start_lsn = self.start_lsn;
        // A short body lies in a buffer of the usual size too.
        let buffer_bytes = body.len().max(BODY_BYTES);
        let reading = wire::task::spawn_blocking(move || {
            let mut versions = Versions::new();
            let mut note = Note::default();
            while !body.is_empty() {
                let part = FilePart::decode(&mut body).map_err(refused)?;
                add_part(&part, attributes, start_lsn, (&mut versions, &mut note))?;
                let end = part.offset.saturating_add(part.bytes.len() as u64);
                if part.is_last {
                    note.begun = None;
                    note.files.push((part.path, end));
                } else if part.offset == 0 {
                    note.begun = Some(part.path);
                }
            }
            versions.extend((note != Note::default()).then(|| note_at(bodies, &note)));
            Ok::<_, ApiError>(versions)
        });
        let versions = reading.await.map_err(|error| ApiError::internal(error.to_string()))??;
        self.put(Lsn(ORIGIN.0 + bodies + 1), versions, buffer_bytes).await
    }

    /// Makes all whole files visible, and returns once the object store has them.
    pub async fn end(&self, end: &BackupEnd) -> Result<(), ApiError> {
        self.check_turn(end.bodies)?;
        let control = hex::decode(&end.control_file).map_err(refused)?;
        let mut control = ControlFile::decode(&control).map_err(refused)?;
        if control.system_id != self.attributes.system_id
            || control.data_checksums() != self.attributes.data_checksums
        {
            return Err(refused("the source was replaced, or its checksums were switched"));
        }

        // Its counters may be later than the start, and are not later than the end.
        control.state = DbState::ShutDown;
        let small = keyspace::import(control.major, "global/pg_control", &control.encode()[..]);
        let mut versions = small.map_err(refused)?;
        let mut files = Vec::new();
        let mut begun = Vec::new();
        let mut last = Note { consistent_lsn: Some(end.consistent_lsn), ..Note::default() };
        for (key, note) in self.notes().await? {
            versions.push((key, Value::Whole(Bytes::new())));
            files.extend(note.files);
            begun.extend(note.begun);
            last.suspects.extend(note.suspects);
            last.suspects.truncate(SUSPECTS_MAX);
        }

        for (file, blocks) in sizes(&files, &begun) {
            let size = match blocks {
                Some(blocks) => FileSize::cut_off(blocks, self.start_lsn),
                None => FileSize::removed(self.start_lsn),
            };
            versions.push((Key::size(file), Value::Whole(size.encode())));
        }
        let resume_point =
            ResumePoint { prev_record_lsn: self.attributes.prev_record_lsn, term: Term(0) };
        versions.push((RESUME_POINT, Value::Whole(resume_point.encode())));
        versions.push(note_at(end.bodies, &last));
        self.put(self.start_lsn, versions, 0).await?;
        self.finish().await
    }

    async fn finish(&self) -> Result<(), ApiError> {
        if !self.attributes.unfinished {
            return Ok(());
        }
        self.store.flush().await.map_err(change_failed)?;
        let attributes = Attributes { unfinished: false, files_checksum: None, ..self.attributes };
        self.store
            .set_attributes(attributes.to_json(&Retention::default()))
            .await
            .map_err(change_failed)
    }
}

/// Half a page is dropped, and one with a wrong checksum cannot be read until the WAL brings an
/// image of it (hazard H-I16).
fn add_part(
    part: &FilePart,
    attributes: Attributes,
    start_lsn: Lsn,
    (versions, note): (&mut Versions, &mut Note),
) -> Result<(), ApiError> {
    let FilePart { path, offset, bytes, .. } = part;
    let Some((file, segment)) = pagefs::parse(path) else {
        // The backup has met a database that was being made. Its WAL has the file.
        if bytes.is_empty() && path.split('/').count() > 2 {
            return Ok(());
        }
        let kept = keyspace::import(attributes.postgres_version, path, bytes);
        versions.extend(kept.map_err(refused)?);
        return Ok(());
    };

    let segment_bytes = u64::from(pagefs::BLOCKS_PER_SEGMENT) * BLOCK_SIZE as u64;
    if !offset.is_multiple_of(BLOCK_SIZE as u64)
        || offset.saturating_add(bytes.len() as u64) > segment_bytes
    {
        return Err(refused(format!("{path} has bytes where no page lies")));
    }

    let first =
        (segment * pagefs::BLOCKS_PER_SEGMENT).saturating_add((offset / BLOCK_SIZE as u64) as u32);
    let has_checksums = attributes.data_checksums && file.as_slru().is_none();
    for (page, block) in bytes.as_chunks::<BLOCK_SIZE>().0.iter().zip(first..=u32::MAX) {
        let is_damaged = has_checksums && !pgformat::checksum::is_right(page, block);
        // Postgres takes a damaged page of a map for zeros, and those need no storage.
        if *page == [0; BLOCK_SIZE] || (is_damaged && matches!(file.fork, Fork::Fsm | Fork::Vm)) {
            continue;
        }
        let value = if is_damaged {
            note.suspects.push((file.to_string(), block));
            keyspace::unreadable_import(start_lsn)
        } else {
            Value::Whole(bytes.slice_ref(page))
        };
        versions.push((Key::page(file, block), value));
    }
    Ok(())
}

/// The number of blocks of each file, given the lengths of its segments. A file ends with its first
/// short segment. An unlogged relation has its init fork, and an empty main fork (hazard H-P15).
///
/// `None` for a file that was dropped before its first segment was whole. The drop in the WAL finds
/// no such file, so nothing else would ever free its pages.
fn sizes(files: &[(String, u64)], begun: &[String]) -> BTreeMap<FileTag, Option<u32>> {
    let segments = files.iter().filter_map(|(path, len)| Some((pagefs::parse(path)?, *len)));
    let mut sizes =
        BTreeMap::from_iter(begun.iter().filter_map(|path| Some((pagefs::parse(path)?.0, None))));
    for ((file, segment), len) in BTreeMap::from_iter(segments) {
        let before = segment * pagefs::BLOCKS_PER_SEGMENT;
        let blocks = (len / BLOCK_SIZE as u64) as u32;
        let size = sizes.entry(file).or_default();
        if size.unwrap_or(0) == before {
            *size = Some(before.saturating_add(blocks));
        }
    }

    for init in Vec::from_iter(sizes.keys().copied().filter(|file| file.fork == Fork::Init)) {
        sizes.insert(init.with_fork(Fork::Main), Some(0));
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_ends_with_its_first_short_segment() {
        let blocks = |files: &[(&str, u64)]| {
            let files =
                Vec::from_iter(files.iter().map(|(name, len)| (format!("base/1/{name}"), *len)));
            Vec::from_iter(sizes(&files, &[]).into_values().flatten())
        };
        assert_eq!(blocks(&[("7.1", 0), ("7", 8192 + 4096), ("7.2", 0)]), [1]);
        assert_eq!(blocks(&[("7.1", 8192), ("7", 1 << 30)]), [pagefs::BLOCKS_PER_SEGMENT + 1]);
        assert_eq!(blocks(&[("7.1", 8192), ("PG_VERSION", 3)]), [0; 0]);
        assert_eq!(blocks(&[("7_init", 8192)]), [0, 1]);
    }

    #[test]
    fn a_file_without_a_whole_first_segment_counts_as_removed() {
        let whole = [("base/1/7".into(), 8192), ("base/1/8.1".into(), 8192)];
        let begun = ["base/1/7", "base/1/7.1", "base/1/9"].map(String::from);
        assert_eq!(Vec::from_iter(sizes(&whole, &begun).into_values()), [Some(1), None, None]);
    }
}
