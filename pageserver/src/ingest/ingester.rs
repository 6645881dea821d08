//! Turns received WAL into versions of keys (`keyspace` says which) and gives them to storage, on a
//! thread that may wait.
//!
//! Versions of several records are stored by one `put`, and readers see all of them once it has
//! ended. Each `put` also stores a [`ResumePoint`], which is all that is needed to resume after a
//! crash.
//!
//! To find out what a record changes, `keyspace` reads from storage; [`WriteBuffer`] is its
//! [`View`]. Sizes of files, which nearly every record needs, are kept in memory. Other things, for
//! example the files of a dropped database, are searched in storage, and everything from before the
//! record is put there first.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use keyspace::{ClusterState, FileCopy, FileSize, Ingest, IngestError, View, ViewError};
use layers::{StorageError, Value};
use pgformat::records::{CUSTOM_RMGR_MIN, rmgr, xlog};
use pgformat::wal::{Record, StreamDecoder, WalError};
use tokio::runtime::Handle;
use types::{BlockNumber, FileTag, HasCause, Key, KeyKind, Lsn, Major, Message};
use wire::pages::Reason;

use crate::error::ReadError;
use crate::shared::safekeepers::{TermStart, term_before};
use crate::timeline::resume_point::{RESUME_POINT, ResumePoint};
use crate::timeline::{CopyProgress, Timeline};

/// Pages that are copied at a time: 8 MiB.
const COPIED_BLOCKS: u32 = 1024;
/// Most file sizes in memory: some 10 MiB.
const SIZES_MAX: usize = 100_000;

/// Why ingest cannot continue.
#[derive(Debug)]
pub enum Failure {
    /// The WAL does not continue what was ingested.
    Diverged(String),
    /// A record cannot be applied by this version of Varve.
    Unsupported(String),
    /// Storage did not take what was to be stored.
    Storage(StorageError),
    /// The connection broke, or storage could not be read: another attempt may succeed.
    Temporary(Message),
}

impl From<IngestError> for Failure {
    fn from(error: IngestError) -> Failure {
        match error {
            IngestError::View { error: ViewError(ref why), .. } => {
                Failure::Temporary(why.explain(error.to_string()))
            }
            IngestError::Unsupported { .. } | IngestError::Malformed { .. } => {
                Failure::Unsupported(error.to_string())
            }
        }
    }
}

/// Ingests one stream of WAL.
pub struct Ingester {
    major: Major,
    decoder: StreamDecoder,
    ingest: Ingest,
    buffer: WriteBuffer,
    /// The versions that one record makes. Kept between records to reuse its memory.
    versions: Vec<(Key, Lsn, Value)>,
    /// Whether the first record of this stream has been ingested.
    has_started: bool,
}

impl Ingester {
    /// Ready for the record after `from`, where `resume_point` is. `history` says which term wrote
    /// the WAL that will come; a safekeeper ends the stream before that changes.
    pub async fn load(
        timeline: Arc<Timeline>,
        from: Lsn,
        resume_point: ResumePoint,
        history: Vec<TermStart>,
    ) -> Result<Ingester, ReadError> {
        let major = timeline.attributes.postgres_version;
        let decoder = StreamDecoder::new(from, timeline.attributes.wal_segment_size)
            .of(major)
            .after(resume_point.prev_record_lsn);
        let buffer = WriteBuffer::new(timeline, from, resume_point.prev_record_lsn, history);

        let loading = wire::task::spawn_blocking(move || {
            ClusterState::load(&buffer).map(|state| (state, buffer))
        });
        let (state, buffer) = loading
            .await
            .map_err(|error| ReadError::unreadable(error.to_string()))?
            .map_err(|error| {
                ReadError::unreadable(
                    error.0.explain(format!("the cluster's state at {from}: {error}")),
                )
            })?;

        Ok(Ingester {
            major,
            decoder,
            ingest: Ingest::new(state),
            buffer,
            versions: Vec::new(),
            has_started: false,
        })
    }

    /// Ingests the records that `pieces` of WAL complete, and returns their number. Records before
    /// a failure are stored; after a failure this value must not be used again. This call blocks,
    /// so it needs a thread that may block.
    pub fn feed(&mut self, pieces: Vec<(Lsn, Bytes)>) -> Result<u64, Failure> {
        let mut record_count = 0;
        let outcome = self.ingest_records(pieces, &mut record_count);
        // Without this put the next stream would fail at the same record again, and readers would
        // miss the good WAL before it.
        let stored = self.buffer.put().map_err(Failure::Storage);
        outcome.and(stored).map(|()| record_count)
    }

    fn ingest_records(
        &mut self,
        pieces: Vec<(Lsn, Bytes)>,
        record_count: &mut u64,
    ) -> Result<(), Failure> {
        for (at, bytes) in pieces {
            self.decoder.feed_bytes(at, bytes).map_err(|error| self.decoder_failure(&error))?;
            while let Some(raw) =
                self.decoder.next().map_err(|error| self.decoder_failure(&error))?
            {
                let unsupported = |error: WalError| {
                    Failure::Unsupported(format!("the WAL record at {}: {error}", raw.start))
                };
                let record = Record::decode(raw.bytes, self.major).map_err(unsupported)?;
                self.ingest_record(raw.start, raw.end, &record)?;
                *record_count += 1;
            }
        }
        Ok(())
    }

    fn ingest_record(&mut self, start: Lsn, end: Lsn, record: &Record) -> Result<(), Failure> {
        let timeline = &self.buffer.timeline;
        if record.rmid >= CUSTOM_RMGR_MIN {
            timeline.note_custom_wal(&record.name(), start);
        }

        self.versions.clear();
        let copies = self.ingest.apply(start, end, record, &self.buffer, &mut self.versions)?;
        if !copies.is_empty() {
            self.buffer.copy_files(&copies, start, end)?;
        }

        if record.rmid == rmgr::XLOG && record.kind() == xlog::CHECKPOINT_SHUTDOWN {
            // A compute has ended or begins: none is left that works with visibility maps of the
            // first release.
            timeline.store.trust_after(end);
        }

        self.buffer.append(start, end, &mut self.versions);
        self.has_started = true;
        Ok(())
    }

    /// A first record that does not follow the last ingested one belongs to another history. Any
    /// later record is compared with what this same safekeeper has sent before, so then only the
    /// connection is broken.
    fn decoder_failure(&self, error: &WalError) -> Failure {
        match error {
            WalError::Prev { .. } if !self.has_started => Failure::Diverged(error.to_string()),
            _ => Failure::Temporary(error.to_string().into()),
        }
    }
}

/// Versions that are not stored yet. As a [`View`] it shows storage with everything before the
/// current record in it.
struct WriteBuffer {
    timeline: Arc<Timeline>,
    runtime: Handle,
    history: Vec<TermStart>,
    pending: RefCell<Pending>,
}

struct Pending {
    versions: Vec<(Key, Lsn, Value)>,
    /// End of the last record whose versions are here.
    end: Lsn,
    /// Start of that record.
    prev_record_lsn: Lsn,
    /// Newest sizes, `versions` included; `None` for a file that never existed.
    sizes: HashMap<FileTag, Option<FileSize>>,
    /// Versions were lost in a `put` that failed. Nothing after them may be stored.
    failure: Option<StorageError>,
}

impl WriteBuffer {
    fn new(
        timeline: Arc<Timeline>,
        end: Lsn,
        prev_record_lsn: Lsn,
        history: Vec<TermStart>,
    ) -> WriteBuffer {
        let pending = Pending {
            versions: Vec::new(),
            end,
            prev_record_lsn,
            sizes: HashMap::default(),
            failure: None,
        };
        WriteBuffer {
            timeline,
            runtime: Handle::current(),
            history,
            pending: RefCell::new(pending),
        }
    }

    /// Takes over the versions that the record in `[start, end)` makes.
    fn append(&self, start: Lsn, end: Lsn, versions: &mut Vec<(Key, Lsn, Value)>) {
        let mut pending = self.pending.borrow_mut();
        pending.end = end;
        pending.prev_record_lsn = start;
        for (key, lsn, value) in versions.drain(..) {
            if key.kind == KeyKind::Size
                && let (Some(file), Value::Whole(bytes)) = (key.file(), &value)
            {
                pending.sizes.insert(file, FileSize::decode(bytes));
            }
            pending.versions.push((key, lsn, value));
        }
    }

    /// Stores everything so far, and shows it to readers.
    fn put(&self) -> Result<(), StorageError> {
        let mut pending = self.pending.borrow_mut();
        if let Some(error) = &pending.failure {
            return Err(error.clone());
        }
        let end = pending.end;
        if end == self.timeline.ingest_lsn() {
            return Ok(());
        }

        let resume_point = ResumePoint {
            prev_record_lsn: pending.prev_record_lsn,
            term: term_before(&self.history, end),
        };
        // The next batch will be much like this one.
        let room = pending.versions.len() + pending.versions.len() / 8;
        let mut versions = std::mem::replace(&mut pending.versions, Vec::with_capacity(room));
        versions.push((RESUME_POINT, end, Value::Whole(resume_point.encode())));
        if let Err(error) =
            self.timeline.block_on(&self.runtime, self.timeline.store.put(end, versions))
        {
            pending.failure = Some(error.clone());
            return Err(error);
        }

        self.timeline.set_ingest_lsn(end);
        if self.timeline.copy_progress().is_some_and(|progress| progress.record_end <= end) {
            self.timeline.set_copy_progress(None);
        }
        if pending.sizes.len() > SIZES_MAX {
            pending.sizes.clear();
        }
        Ok(())
    }

    /// Stores the pages that the record in `[start, end)` copies, in pieces of [`COPIED_BLOCKS`].
    /// Readers see them once the record's own versions are put.
    ///
    /// Pieces that were stored stay when a later one fails: the next stream comes to the same
    /// record and continues there. After a crash copying starts over.
    fn copy_files(&self, copies: &[FileCopy], start: Lsn, end: Lsn) -> Result<(), Failure> {
        self.put().map_err(Failure::Storage)?;

        let timeline = &self.timeline;
        let pages_total: u64 = copies.iter().map(|copy| u64::from(copy.blocks)).sum();
        let earlier = timeline.copy_progress().filter(|progress| progress.record_end == end);
        let done_earlier = earlier.map_or(0, |progress| progress.pages_done);
        let mut pages_done = 0;
        for copy in copies {
            for first in (0..copy.blocks).step_by(COPIED_BLOCKS as usize) {
                let blocks = first..first.saturating_add(COPIED_BLOCKS).min(copy.blocks);
                pages_done += blocks.len() as u64;
                if pages_done <= done_earlier {
                    continue;
                }
                if timeline.closing.is_cancelled() {
                    return Err(Failure::Temporary("the timeline is being closed".into()));
                }

                let versions = self.copied_pages(copy, blocks, start, end)?;
                self.timeline
                    .block_on(&self.runtime, timeline.store.put_ahead(end, versions))
                    .map_err(Failure::Storage)?;
                timeline.set_copy_progress(Some(CopyProgress {
                    record_end: end,
                    pages_done,
                    pages_total,
                }));
            }
        }
        Ok(())
    }

    /// The versions for the copies of `blocks`. Pages of zeros need none, and a page that cannot
    /// be read becomes one that cannot be read either.
    fn copied_pages(
        &self,
        copy: &FileCopy,
        blocks: Range<BlockNumber>,
        start: Lsn,
        end: Lsn,
    ) -> Result<Vec<(Key, Lsn, Value)>, Failure> {
        let temporary = |error: ReadError| Failure::Temporary(error.to_message());
        let wanted: Vec<(FileTag, BlockNumber)> =
            blocks.clone().map(|block| (copy.from, block)).collect();
        let reading = self.timeline.pages(&wanted, self.timeline.ingest_lsn(), None);
        let pages = self.timeline.block_on(&self.runtime, reading).map_err(temporary)?;

        let mut versions = Vec::with_capacity(pages.len());
        for (block, page) in blocks.zip(pages) {
            let value = match page {
                Ok(page) if page.iter().all(|byte| *byte == 0) => continue,
                Ok(page) => Value::Whole(page),
                Err(error) if error.reason == Reason::Unreadable => {
                    keyspace::unreadable_copy(start, copy.from, block)
                }
                Err(error) => return Err(temporary(error)),
            };
            versions.push((Key::page(copy.to, block), end, value));
        }
        Ok(versions)
    }
}

fn view_error(error: impl HasCause) -> ViewError {
    ViewError(error.to_message())
}

impl View for WriteBuffer {
    fn size(&self, file: FileTag) -> Result<Option<FileSize>, ViewError> {
        if let Some(size) = self.pending.borrow().sizes.get(&file) {
            return Ok(size.clone());
        }

        let at = self.timeline.ingest_lsn();
        let mut sizes = self
            .timeline
            .block_on(&self.runtime, self.timeline.sizes(&[file], at))
            .map_err(view_error)?;
        let size = sizes.pop().flatten();
        self.pending.borrow_mut().sizes.insert(file, size.clone());
        Ok(size)
    }

    fn scan(&self, from: Key, to: Key) -> Result<Vec<(Key, Bytes)>, ViewError> {
        self.put().map_err(view_error)?;
        self.timeline
            .block_on(&self.runtime, self.timeline.scan(from, to, self.timeline.ingest_lsn()))
            .map_err(view_error)
    }
}
