//! Writes at the end of a timeline's log. [`WalAppender::sync`] is the fdatasync that makes a
//! commit durable on this safekeeper.
//!
//! A segment is a hole when it is made, and is filled with zeros a little ahead of the WAL. So the
//! fdatasync of a commit has no metadata to write, and an idle branch takes next to no space
//! (hazard H-D27). `wal_segments` deals with what a crash leaves after the end of the log.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use types::Lsn;

use crate::storage::disk;
use crate::storage::wal_segments::WalSegments;

/// How far ahead of the WAL files are filled with zeros: about one commit in a thousand has to do
/// that.
const ZERO_AHEAD_BYTES: u64 = 1 << 20;
/// With this much WAL between two syncs, taking new space costs less than writing zeros first,
/// which the disk would have to store as well.
const BULK_BYTES: usize = 128 << 10;

/// The only writer of a timeline's segments. It holds a file open from the first
/// [`WalAppender::write`] until [`WalAppender::go_idle`].
#[derive(Debug)]
pub struct WalAppender {
    segments: WalSegments,
    open: Option<OpenSegment>,
    /// Whether the last sync had so much WAL that nothing is filled with zeros ahead.
    is_bulk: bool,
}

#[derive(Debug)]
struct OpenSegment {
    number: u64,
    file: File,
    /// Up to here the file has its space: it holds WAL or zeros, and no holes.
    allocated_to: Lsn,
    /// Bytes written since the last sync.
    unsynced_bytes: usize,
}

impl WalAppender {
    /// Writes to `segments`, after whose log there must be only zeros and holes:
    /// [`WalSegments::recover`] ensures that.
    pub fn new(segments: WalSegments) -> WalAppender {
        WalAppender { segments, open: None, is_bulk: false }
    }

    /// How far the log, which ends at `log_end`, can grow without taking new space on the disk.
    pub fn allocated_to(&mut self, log_end: Lsn) -> io::Result<Lsn> {
        let number = self.segments.identity().segment_number(log_end);
        let is_open = self.open.as_ref().is_some_and(|open| open.number == number);
        if !is_open && !self.segments.path(number).exists() {
            return Ok(log_end);
        }

        Ok(self.open_segment(number, log_end)?.allocated_to.max(log_end))
    }

    /// Writes WAL at the end of the log, which is `at`. It is durable after [`WalAppender::sync`].
    pub fn write(&mut self, mut at: Lsn, mut wal: &[u8]) -> io::Result<()> {
        while !wal.is_empty() {
            let number = self.segments.identity().segment_number(at);
            let segment_start = self.segments.identity().segment_start(number);
            let segment_end = self.segments.identity().segment_start(number + 1);
            let (piece, remaining) =
                wal.split_at(wal.len().min(segment_end.bytes_since(at) as usize));
            let piece_end = Lsn(at.0 + piece.len() as u64);

            let zeros_ahead = if self.is_bulk { 0 } else { ZERO_AHEAD_BYTES };
            let open = self.open_segment(number, at)?;
            if piece_end > open.allocated_to {
                let zeros_end = Lsn((piece_end.0 + zeros_ahead).min(segment_end.0));
                disk::write_zeros(
                    &open.file,
                    piece_end.bytes_since(segment_start),
                    zeros_end.bytes_since(segment_start),
                )?;
                open.allocated_to = zeros_end;
            }

            open.file.write_all_at(piece, at.bytes_since(segment_start))?;
            open.unsynced_bytes += piece.len();
            at = piece_end;
            wal = remaining;
        }
        Ok(())
    }

    fn open_segment(&mut self, number: u64, log_end: Lsn) -> io::Result<&mut OpenSegment> {
        if self.open.as_ref().is_none_or(|open| open.number != number) {
            self.sync()?;
            let file = self.segments.open_or_create(number)?;
            // A start, a truncation and going idle all leave a hole after the log's end.
            self.open =
                Some(OpenSegment { number, file, allocated_to: log_end, unsynced_bytes: 0 });
        }
        self.open.as_mut().ok_or_else(|| unreachable!("opened above"))
    }

    /// Bytes written that are not durable yet.
    pub fn unsynced_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.unsynced_bytes)
    }

    /// Makes everything written durable.
    pub fn sync(&mut self) -> io::Result<()> {
        let Some(open) = self.open.as_mut().filter(|open| open.unsynced_bytes > 0) else {
            return Ok(());
        };

        open.file.sync_data()?;
        self.is_bulk = open.unsynced_bytes >= BULK_BYTES;
        open.unsynced_bytes = 0;
        Ok(())
    }

    /// Cuts the log off at `log_end`, durably.
    pub fn truncate(&mut self, log_end: Lsn) -> io::Result<()> {
        self.close()?;
        self.segments.wipe_after(log_end)
    }

    /// Closes the file once the timeline has no writer. Also gives back the space after the end of
    /// the log, which the next start would otherwise have to read.
    pub fn go_idle(&mut self, log_end: Lsn) -> io::Result<()> {
        if let Some(open) = self.open.as_ref().filter(|open| open.allocated_to > log_end) {
            let segment_start = self.segments.identity().segment_start(open.number);
            disk::punch_hole(
                &open.file,
                log_end.bytes_since(segment_start),
                open.allocated_to.bytes_since(segment_start),
            )?;
        }
        self.close()
    }

    fn close(&mut self) -> io::Result<()> {
        self.sync()?;
        self.open = None;
        Ok(())
    }
}
