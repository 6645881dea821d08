//! One timeline's WAL in segment files, named and laid out as Postgres's own: `pg_waldump` reads
//! them.
//!
//! Everything here but reading is durable when it returns, and can be repeated after a crash in the
//! middle. Segments disappear in an order that never leaves a gap in the log. New WAL is written by
//! `wal_appender`.
//!
//! # Crash story
//! After a crash, anything that was ever written may lie after the end of the log: torn records,
//! or whole ones of a leader that lost an election. [`WalSegments::recover`] finds the end, and
//! erases the rest. That becomes durable when the segment is next opened for writing, so that a
//! start need not sync a file for each idle timeline; a crash before then leaves the same end to be
//! found again. [`WalSegments::wipe_after`] erases durably before a new leader's WAL is written. So
//! no later scan can take old records for a part of the log (hazard H-D4).
//!
//! A process that is killed between a write and its sync leaves whole records that only the kernel
//! has. The next process reports them as flushed, so [`WalSegments::recover`] syncs what it finds
//! (hazard H-D80).

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use pgformat::wal::{PAGE_SIZE, StreamDecoder, WalError};
use pgformat::{boot, segment};
use types::Lsn;
use wire::durable_file;

use crate::storage::control_file::Identity;
use crate::storage::disk;

/// Most bytes read at a time.
const READ_BYTES_MAX: usize = 1 << 20;
/// Size of the first read after the WAL that is known to be committed. It is small because an idle
/// timeline has nothing there, and a start checks every timeline.
const FIRST_READ_BYTES: usize = 8 << 10;

/// The segment files in one directory. Holds none of them open.
#[derive(Clone, Debug)]
pub struct WalSegments {
    dir: PathBuf,
    identity: Identity,
    /// Nothing before this position is read here. Clones share it.
    local_from_lsn: Arc<AtomicU64>,
}

impl WalSegments {
    /// The files of the timeline `identity` in `dir`.
    pub fn new(dir: &Path, identity: &Identity) -> WalSegments {
        WalSegments { dir: dir.into(), identity: identity.clone(), local_from_lsn: Arc::default() }
    }

    /// What never changes about the timeline.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Where the segment with this number is, or would be.
    pub fn path(&self, number: u64) -> PathBuf {
        self.dir.join(self.identity.segment_name(number))
    }

    /// Numbers of the segments that are here, ascending.
    pub fn numbers(&self) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let parsed = name
                .to_str()
                .and_then(|name| segment::parse_file_name(name, self.identity.wal_segment_size));
            numbers.extend(
                parsed
                    .filter(|(timeline, _)| *timeline == self.identity.pg_timeline_id)
                    .map(|(_, number)| number),
            );
        }

        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Makes the first segment of a new timeline. The part before `start_lsn` belongs to the
    /// ancestor, or was never written: made-up page headers say so, and stock readers skip it.
    pub fn create_first(&self) -> io::Result<()> {
        for piece in boot::segment_pieces(self.identity.wal(), self.identity.start_lsn, &[]) {
            let path = self.path(piece.segment);
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .open(path)?;
            file.set_len(u64::from(self.identity.wal_segment_size))?;
            file.write_all_at(&piece.bytes, u64::from(piece.offset))?;
            file.sync_all()?;
        }
        durable_file::sync_dir(&self.dir)
    }

    /// Opens a segment for reading and writing. A new one is a single hole. It gets its name once
    /// it has its length, since the next start could not read a shorter one. A crash before that
    /// leaves a `.new` file, which is no segment.
    pub fn open_or_create(&self, number: u64) -> io::Result<File> {
        let path = self.path(number);
        match OpenOptions::new().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let unfinished = path.with_extension("new");
                let file = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o600)
                    .open(&unfinished)?;

                file.set_len(u64::from(self.identity.wal_segment_size))?;
                fs::rename(&unfinished, &path)?;
                durable_file::sync_dir(&self.dir)?;
                Ok(file)
            }
            // What `recover` has erased must be gone for good before new WAL lies in front of it.
            opened => opened.and_then(|file| file.sync_data().map(|()| file)),
        }
    }

    /// Offsets in the segment's file of `len` bytes from `at` on, or of fewer if the segment ends
    /// before.
    pub fn range_in_file(&self, at: Lsn, len: usize) -> Range<usize> {
        let offset = at.segment_offset(self.identity.wal_segment_size) as usize;
        offset..offset.saturating_add(len).min(self.identity.wal_segment_size as usize)
    }

    /// At most `len` bytes from `at` on, ending with the segment at the latest. Does not know where
    /// the log ends: callers stop at `commit_lsn` or `flush_lsn`.
    pub fn read(&self, at: Lsn, len: usize) -> io::Result<Bytes> {
        let file = File::open(self.path(self.identity.segment_number(at)))?;
        let range = self.range_in_file(at, len);
        let mut wal = vec![0; range.len()];
        file.read_exact_at(&mut wal, range.start as u64)?;

        // Checked after reading, because the hole may have been made meanwhile.
        if at < self.local_from_lsn() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("WAL at {at} has left this disk"),
            ));
        }
        Ok(wal.into())
    }

    /// Finds the end of the log after a start, makes the log durable, and wipes what lies after
    /// it. The log is durable at least up to the record boundary `known_end`.
    pub fn recover(&self, known_end: Lsn) -> io::Result<Lsn> {
        self.recover_with(known_end, |path| File::open(path)?.sync_data())
    }

    /// As [`WalSegments::recover`]. `sync` makes a segment's file durable; tests watch it.
    pub(super) fn recover_with(
        &self,
        known_end: Lsn,
        mut sync: impl FnMut(&Path) -> io::Result<()>,
    ) -> io::Result<Lsn> {
        let log_end = self.find_end(known_end)?;
        self.erase_after(log_end)?;

        if log_end > known_end {
            for number in self.identity.segment_number(known_end)
                ..=self.identity.segment_number(Lsn(log_end.0 - 1))
            {
                sync(&self.path(number))?;
            }
        }
        Ok(log_end)
    }

    /// The end of the last whole record that follows `known_end` without a gap.
    fn find_end(&self, known_end: Lsn) -> io::Result<Lsn> {
        let mut decoder = StreamDecoder::checked(known_end, self.identity.wal_segment_size);
        let mut log_end = known_end;
        let mut read_to = known_end;
        let mut len = FIRST_READ_BYTES;

        loop {
            match decoder.next() {
                Ok(Some(record)) => log_end = record.end,
                Ok(None) => {
                    let wal = match self.read(read_to, len) {
                        Ok(wal) => wal,
                        Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                        Err(error) => return Err(error),
                    };
                    let at = read_to;
                    read_to.0 += wal.len() as u64;
                    len = (4 * len).min(READ_BYTES_MAX);
                    decoder.feed_bytes(at, wal).map_err(io::Error::other)?;
                }
                Err(WalError::Zeros { .. }) => break,
                Err(error) => {
                    tracing::info!(end = %log_end, "the log ends here: {error}");
                    break;
                }
            }
        }

        Ok(log_end)
    }

    /// Leaves nothing but zeros after `end`.
    pub fn wipe_after(&self, end: Lsn) -> io::Result<()> {
        self.erase_after(end)?.map_or(Ok(()), |file| file.sync_data())
    }

    /// As [`WalSegments::wipe_after`], but returns the last segment, if there is one, without
    /// syncing it.
    fn erase_after(&self, end: Lsn) -> io::Result<Option<File>> {
        let last = self.identity.segment_number(end);
        let later: Vec<u64> =
            self.numbers()?.into_iter().rev().filter(|number| *number > last).collect();
        self.remove(&later)?;

        let segment_size = self.identity.wal_segment_size;
        let file = match OpenOptions::new().read(true).write(true).open(self.path(last)) {
            // The log ends with its segment, and the next one has not been made yet.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && end.segment_offset(segment_size) == 0 =>
            {
                return Ok(None);
            }
            other => other?,
        };

        disk::erase(&file, u64::from(end.segment_offset(segment_size)), u64::from(segment_size))?;
        Ok(Some(file))
    }

    /// Writes a part of one segment that was copied from elsewhere. The rest of the segment is a
    /// hole, and so are pages of zeros, such as those before the start of a branch (hazard H-D27).
    pub fn write_copy(&self, at: Lsn, wal: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        let path = self.path(self.identity.segment_number(at));
        let file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.set_len(u64::from(self.identity.wal_segment_size))?;

        let offsets =
            (u64::from(at.segment_offset(self.identity.wal_segment_size))..).step_by(PAGE_SIZE);
        for (page, offset) in
            wal.chunks(PAGE_SIZE).zip(offsets).filter(|(page, _)| **page != [0; PAGE_SIZE])
        {
            file.write_all_at(page, offset)?;
        }

        file.sync_all()?;
        durable_file::sync_dir(&self.dir)
    }

    /// Deletes the segments that end at or before `lsn`.
    pub fn remove_before(&self, lsn: Lsn) -> io::Result<()> {
        let first_kept = self.identity.segment_number(lsn);
        let old: Vec<u64> =
            self.numbers()?.into_iter().filter(|number| *number < first_kept).collect();
        self.remove(&old)
    }

    /// Gives back the space of all WAL before `lsn`, a page's start. The control file must say so
    /// first, and each start repeats it.
    pub fn give_up_before(&self, lsn: Lsn) -> io::Result<()> {
        if self.local_from_lsn.fetch_max(lsn.0, Ordering::SeqCst) >= lsn.0 {
            return Ok(());
        }

        self.remove_before(lsn)?;

        let file =
            match OpenOptions::new().write(true).open(self.path(self.identity.segment_number(lsn)))
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                other => other?,
            };
        let offset = u64::from(lsn.segment_offset(self.identity.wal_segment_size));
        disk::punch_hole(&file, 0, offset)
    }

    /// The highest position that [`WalSegments::give_up_before`] was given.
    pub fn local_from_lsn(&self) -> Lsn {
        Lsn(self.local_from_lsn.load(Ordering::SeqCst))
    }

    /// Moves all segments of `others` into this directory.
    pub fn take_over(&self, others: &WalSegments) -> io::Result<()> {
        for number in others.numbers()? {
            fs::rename(others.path(number), self.path(number))?;
        }
        durable_file::sync_dir(&self.dir)
    }

    /// Deletes all segments.
    pub fn remove_all(&self) -> io::Result<()> {
        self.remove(&self.numbers()?)
    }

    /// Deletes these segments in this order.
    fn remove(&self, numbers: &[u64]) -> io::Result<()> {
        for number in numbers {
            fs::remove_file(self.path(*number))?;
        }
        if numbers.is_empty() { Ok(()) } else { durable_file::sync_dir(&self.dir) }
    }
}
