//! Cuts a source's WAL into whole, checked records, and stops before those after which the pages
//! could not be told any more (hazard H-I8). No IO.

use std::ops::Range;

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use pgformat::control::Settings;
use pgformat::records::{dbase, rmgr, xlog};
use pgformat::wal::{PAGE_SIZE, PageHeader, RawRecord, Record, StreamDecoder, WalError};
use types::{Lsn, Major};
use wire::safekeeper::Boundary;

use crate::Fatal;

/// `WAL_LEVEL_MINIMAL`
pub const MINIMAL: i32 = 0;

/// The end of the record before the one that starts at `start`: a page header in between belongs
/// to neither.
pub fn boundary_before(start: Lsn, segment_size: u32) -> Lsn {
    let page = Lsn(start.0 - start.0 % PAGE_SIZE as u64);
    if start.0 - page.0 == PageHeader::size_at(page, segment_size) as u64 { page } else { start }
}

/// The boundary `lsn`, at which the record `first` starts.
pub fn boundary_at(lsn: Lsn, first: &RawRecord) -> anyhow::Result<Boundary> {
    let prev = first.bytes.get(8..16).and_then(|bytes| bytes.try_into().ok());
    let prev = prev.context("a record without a header")?;
    Ok(Boundary { lsn, prev_record_lsn: Lsn(u64::from_le_bytes(prev)) })
}

/// Whether a record is of this resource manager and this kind.
pub fn is_kind(record: &RawRecord, wanted: (u8, u8)) -> bool {
    let (manager, info) = record.kind();
    (manager, info & 0xf0) == wanted
}

/// WAL that has come, and has not been passed on.
pub struct Records {
    major: Major,
    decoder: StreamDecoder,
    /// Begins at `start`.
    held: BytesMut,
    start: Lsn,
    /// The end of the last record that may be passed on.
    end: Lsn,
}

impl Records {
    /// For WAL from the boundary `start` on. `prev_record_lsn` is checked if it is known.
    pub fn new(
        start: Lsn,
        prev_record_lsn: Option<Lsn>,
        major: Major,
        segment_size: u32,
    ) -> Records {
        let mut decoder = StreamDecoder::new(start, segment_size).of(major);
        if let Some(prev) = prev_record_lsn {
            decoder = decoder.after(prev);
        }
        Records { major, decoder, held: BytesMut::new(), start, end: start }
    }

    /// Takes the next bytes. The base backup ends at `consistent_lsn`, if that is known yet. After
    /// an error, [`Records::take`] still has the records before it.
    pub fn feed(&mut self, at: Lsn, wal: Bytes, consistent_lsn: Option<Lsn>) -> anyhow::Result<()> {
        self.held.extend_from_slice(&wal);
        self.decoder.feed_bytes(at, wal)?;
        while let Some(record) = self.next()? {
            self.check(&record, consistent_lsn)?;
            self.end = record.end;
        }
        Ok(())
    }

    fn next(&mut self) -> anyhow::Result<Option<RawRecord>> {
        self.decoder.next().map_err(|error| match error {
            WalError::Prev { at, .. } => {
                Fatal(format!("the source has other WAL before {at} than it had before")).into()
            }
            error => error.into(),
        })
    }

    fn check(&self, record: &RawRecord, consistent_lsn: Option<Lsn>) -> anyhow::Result<()> {
        let at = record.start;
        if is_kind(record, (rmgr::XLOG, xlog::PARAMETER_CHANGE))
            && Settings::decode(&Record::decode(record.bytes.clone(), self.major)?.main)?.wal_level
                == MINIMAL
        {
            return Err(Fatal(format!(
                "the source has run with wal_level = minimal after {at}, so its WAL lacks changes"
            ))
            .into());
        }
        if is_kind(record, (rmgr::DBASE, dbase::CREATE_FILE_COPY))
            && consistent_lsn.is_none_or(|end| at < end)
        {
            return Err(Fatal(format!(
                "the files of a database were copied at {at}, during the base backup (CREATE \
                 DATABASE with STRATEGY file_copy, or ALTER DATABASE SET TABLESPACE)"
            ))
            .into());
        }
        Ok(())
    }

    /// From the end of the last whole record to the end of what has come.
    pub fn incomplete(&self) -> Range<Lsn> {
        self.end..Lsn(self.start.0 + self.held.len() as u64)
    }

    /// The whole records that have come since the last call, and where they start.
    pub fn take(&mut self) -> Option<(Lsn, Bytes)> {
        let start = std::mem::replace(&mut self.start, self.end);
        let len = self.end.bytes_since(start) as usize;
        (len > 0).then(|| (start, self.held.split_to(len).freeze()))
    }
}
