//! Makes the versions that a damaged layer has lost again, by ingesting archived WAL a second time.
//!
//! The replay begins at an LSN that can still be read. It is certain to give all lost versions in
//! two cases, and is refused in all others:
//! - The whole layer is newer than that LSN.
//! - Only pages are lost that did not exist at that LSN, and no branch begins before it. Older
//!   versions of such pages are from before a truncation or a drop, and no reader sees them.
//!
//! Nothing is changed until all versions are there: see [`layers::Timeline::replace`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use archive::Segment;
use bytes::Bytes;
use foldhash::HashSet;
use keyspace::{ClusterState, FileCopy, FileSize, Ingest, View, ViewError};
use layers::{Loss, StoredLayer, Value};
use pgformat::wal::{Record, StreamDecoder};
use tokio::runtime::Handle;
use types::{FileTag, HasCause as _, Key, KeyKind, Lsn};

use crate::shared::context::Context;
use crate::shared::safekeepers::term_before;
use crate::timeline::Timeline;
use crate::timeline::resume_point::{RESUME_POINT, ResumePoint};

/// The most memory for versions that are made again: more than a layer has that was never merged.
const BYTES_MAX: usize = 256 << 20;
/// What a version takes in memory besides its value.
const ENTRY_BYTES: usize = size_of::<(Key, Lsn, Value)>();
/// How long the replay waits for WAL that safekeepers have not archived yet.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces a damaged `layer` of `timeline`. The error says why the WAL does not allow that.
pub async fn repair(
    context: &Arc<Context>,
    timeline: Arc<Timeline>,
    layer: &StoredLayer,
) -> anyhow::Result<()> {
    // Keeps history and WAL from expiring meanwhile.
    let _lease = timeline.leases.take(Lsn::INVALID);
    let loss = timeline.store.loss(layer).await?;
    let from = beginning(&timeline, &loss).await?;

    let mut replay = Replay {
        context: context.clone(),
        timeline: timeline.clone(),
        runtime: Handle::current(),
        from,
        small_values: RefCell::default(),
        changed_files: HashSet::default(),
        loss,
        versions: Vec::new(),
        bytes: 0,
    };
    let replaying = wire::task::spawn_blocking(move || replay.run().map(|()| replay));
    let Replay { loss, versions, .. } = replaying.await??;
    Ok(timeline.store.replace(&loss, versions).await?)
}

/// The end of a record from which on the WAL gives all versions that are lost.
async fn beginning(timeline: &Timeline, loss: &Loss) -> anyhow::Result<Lsn> {
    let store = &timeline.store;
    let oldest = store.gc_cutoff().max(timeline.first_lsn());
    let first = *loss.lsns().start();
    if oldest < first {
        let before = timeline.newest_value(RESUME_POINT, Lsn(first.0 - 1)).await?;
        return Ok(before.map_or(oldest, |(lsn, _)| lsn.max(oldest)));
    }

    const TOO_OLD: &str = "what it has lost may be older than the retained WAL";
    let has_only_pages = !loss.touches(Key::MIN..=Key { kind: KeyKind::Page, ..Key::MIN });
    ensure!(has_only_pages && store.pins().values().all(|pin| *pin >= oldest), TOO_OLD);
    for (file, blocks) in timeline.files(oldest).await? {
        let pages = |last| Key::page(file, 0)..=Key::page(file, last);
        ensure!(!blocks.checked_sub(1).is_some_and(|last| loss.touches(pages(last))), TOO_OLD);
    }
    Ok(oldest)
}

/// One pass over the WAL. As a [`View`] it shows the timeline as of the current record.
struct Replay {
    context: Arc<Context>,
    timeline: Arc<Timeline>,
    runtime: Handle,
    /// Where the pass begins. Storage is read only there, since later versions may be lost.
    from: Lsn,
    /// The sizes and other small values that the records so far have changed, or have asked for.
    small_values: RefCell<BTreeMap<Key, Bytes>>,
    /// The files that the records so far have changed.
    changed_files: HashSet<FileTag>,
    loss: Loss,
    /// The lost versions that were made so far.
    versions: Vec<(Key, Lsn, Value)>,
    /// The memory that they take.
    bytes: usize,
}

impl Replay {
    /// Replays all records up to the last LSN of the loss. This call blocks.
    fn run(&mut self) -> anyhow::Result<()> {
        let attributes = self.timeline.attributes;
        let major = attributes.postgres_version;
        let size = attributes.wal_segment_size;
        let mut decoder = StreamDecoder::new(self.from, size).of(major);
        let mut ingest = Ingest::new(ClusterState::load(self)?);
        let resumes_at = self.timeline.store.lsns().remote_consistent_lsn;

        let mut fed = self.from;
        let mut reached = self.from;
        let mut made = Vec::new();
        while reached < *self.loss.lsns().end() {
            let Some(raw) = decoder.next()? else {
                let wal = self.read_wal(fed)?;
                let end = Lsn(fed.0 + wal.len() as u64);
                decoder.feed_bytes(std::mem::replace(&mut fed, end), wal)?;
                continue;
            };

            let start = raw.start;
            let end = raw.end;
            let record = Record::decode(raw.bytes, major)?;
            for copy in ingest.apply(start, end, &record, self, &mut made)? {
                self.copy(&copy, reached, end)?;
            }
            // Of the resume points, only the one at the end of the uploaded layers is needed.
            if end == resumes_at && self.loss.contains(&RESUME_POINT, end) {
                made.push((RESUME_POINT, end, self.resume_point(start, end)?));
            }
            made.drain(..).try_for_each(|(key, lsn, value)| self.add(key, lsn, &value))?;
            reached = end;
        }
        Ok(())
    }

    /// The archived WAL from `lsn` to the end of its segment, or to its own end. Not empty.
    fn read_wal(&self, lsn: Lsn) -> anyhow::Result<Bytes> {
        let size = self.timeline.attributes.wal_segment_size;
        let segment = Segment {
            timeline_id: self.timeline.id,
            pg_timeline_id: self.timeline.attributes.pg_timeline_id,
            number: lsn.0 / u64::from(size),
            size,
        };

        let offset = (lsn.0 - segment.start().0) as usize;
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        while Instant::now() < deadline {
            let reading = self.context.archive.read_past(segment, offset);
            let read = self.runtime.block_on(self.timeline.closing.run_until_cancelled(reading));
            match read.context("the timeline is being closed")? {
                Ok(wal) if offset < wal.len() => return Ok(wal.slice(offset..)),
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
        bail!("the archive lacks the WAL from {lsn} on")
    }

    fn add(&mut self, key: Key, lsn: Lsn, value: &Value) -> anyhow::Result<()> {
        // Copied, because a value shares its memory with others.
        let bytes = || Bytes::copy_from_slice(value.bytes());
        if matches!(key.kind, KeyKind::Meta | KeyKind::Size) {
            self.small_values.get_mut().insert(key, bytes());
        }

        if matches!(key.kind, KeyKind::Size | KeyKind::Page) {
            self.changed_files.extend(key.file());
        }

        // An earlier version has ingested commits without taking their files off this list. A file
        // that is missing from the list is only kept.
        if self.loss.contains(&key, lsn) && !keyspace::lists_uncommitted_file(&key, value.bytes()) {
            self.bytes += ENTRY_BYTES + value.bytes().len();
            ensure!(self.bytes <= BYTES_MAX, "more than {} MiB are lost", BYTES_MAX >> 20);
            let value =
                if value.is_whole() { Value::Whole(bytes()) } else { Value::Delta(bytes()) };
            self.versions.push((key, lsn, value));
        }
        Ok(())
    }

    /// Adds the lost pages of a file that the record which ends at `end` copies. The record before
    /// it ends at `before`.
    fn copy(&mut self, copy: &FileCopy, before: Lsn, end: Lsn) -> anyhow::Result<()> {
        // Later versions of the source may lie in the damaged layer.
        let at = if self.changed_files.contains(&copy.from) { before } else { self.from };
        self.changed_files.insert(copy.to);
        for block in 0..copy.blocks {
            let key = Key::page(copy.to, block);
            if self.loss.contains(&key, end) {
                let wanted = [(copy.from, block)];
                let reading =
                    self.timeline.block_on(&self.runtime, self.timeline.pages(&wanted, at, None));
                let page = reading.and_then(|mut pages| pages.remove(0)).with_context(|| {
                    format!("it has a copy of {}, which cannot be read as of {at}", copy.from)
                })?;
                self.add(key, end, &Value::Whole(page))?;
            }
        }
        Ok(())
    }

    /// The resume point after the record in `[start, end)`. Only safekeepers know its term.
    fn resume_point(&self, start: Lsn, end: Lsn) -> anyhow::Result<Value> {
        let answers = self.runtime.block_on(self.context.safekeepers.ask_all(self.timeline.id));
        let mut statuses = answers.into_iter().flatten().map(|candidate| candidate.status);
        let status = statuses
            .find(|status| status.commit_lsn >= end)
            .context("no safekeeper answers that has all of its WAL")?;
        let term = term_before(&status.history, end);
        Ok(Value::Whole(ResumePoint { prev_record_lsn: start, term }.encode()))
    }
}

impl View for Replay {
    fn size(&self, file: FileTag) -> Result<Option<FileSize>, ViewError> {
        let key = Key::size(file);
        if !self.small_values.borrow().contains_key(&key) {
            let stored =
                self.timeline.block_on(&self.runtime, self.timeline.newest_value(key, self.from));
            let stored = stored.map_err(|error| ViewError(error.to_message()))?;
            self.small_values.borrow_mut().extend(stored.map(|(_, value)| (key, value)));
        }

        let damaged = || ViewError(format!("the stored size of {file} is damaged").into());
        let values = self.small_values.borrow();
        values.get(&key).map(|value| FileSize::decode(value).ok_or_else(damaged)).transpose()
    }

    fn scan(&self, from: Key, to: Key) -> Result<Vec<(Key, Bytes)>, ViewError> {
        let stored = self.timeline.block_on(&self.runtime, self.timeline.scan(from, to, self.from));
        let mut all = BTreeMap::from_iter(stored.map_err(|error| ViewError(error.to_message()))?);
        let changed = self.small_values.borrow();
        all.extend(changed.range(from..to).map(|(key, value)| (*key, value.clone())));
        Ok(all.into_iter().collect())
    }
}
