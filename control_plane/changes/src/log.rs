//! Reads the commits of a branch from its WAL, along its ancestors.

use std::collections::VecDeque;
use std::ops::Range;

use pgformat::wal::{RawRecord, StreamDecoder, WalError};
use types::{Lsn, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Fetching};
use crate::output::Output;
use crate::pure::history::{CommitName, History};
use crate::pure::scanner::{self, Commit, OPEN_MAX, Scanner, Step, Work};

/// WAL is fetched in pieces of this size, or in segments if those are smaller.
const PIECE_BYTES: u64 = 16 << 20;
/// No segment is smaller.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// Pieces that are fetched ahead of their use.
const PIECES_AHEAD: usize = 2;

/// Whether an error says that WAL has expired, is lost or cannot be understood. Asking again would
/// not help, unlike when a safekeeper is away.
pub fn is_unreadable(error: &ApiError) -> bool {
    error.status.as_u16() != 503 && error.code != ErrorCode::Conflict
}

/// The error for WAL that cannot be decoded.
pub fn damaged(error: WalError) -> ApiError {
    ApiError::conflict(ErrorCode::Unreadable, format!("the WAL cannot be read: {error}"))
}

/// Whether a commit record begins where a `name` says, which the `history` covers. `read` fetches
/// WAL within one segment.
pub async fn is_commit<F: Future<Output = Result<Vec<u8>, ApiError>>>(
    history: &History,
    name: CommitName,
    read: impl Fn(TimelineId, Range<Lsn>) -> F,
) -> Result<bool, ApiError> {
    let mut decoder = StreamDecoder::checked(name.lsn, history.segment_size);
    loop {
        let start = decoder.position();
        let Some((stretch, part)) = history.part_at(start) else { return Ok(false) };
        let end = Lsn((start.0 + 1).next_multiple_of(SEGMENT_BYTES_MIN)).min(part.end);
        let wal = read(stretch.timeline_id, start..end).await?;
        match decoder.feed_bytes(start, wal.into()).and_then(|()| decoder.next()) {
            Ok(None) => {}
            Ok(Some(raw)) => return Ok(raw.start == name.lsn && scanner::is_commit(&raw)),
            Err(_) => return Ok(false),
        }
    }
}

/// The records of a range. It ends at a record boundary, and begins at one or with a segment.
struct Records<'a> {
    cluster: &'a dyn Cluster,
    history: &'a History,
    /// What has not been asked for yet.
    rest: Range<Lsn>,
    fetching: VecDeque<(Lsn, Fetching)>,
    decoder: StreamDecoder,
}

impl<'a> Records<'a> {
    fn new(
        cluster: &'a dyn Cluster,
        history: &'a History,
        decoder: StreamDecoder,
        end: Lsn,
    ) -> Self {
        let rest = decoder.position()..end;
        let decoder = decoder.of(history.major);
        let mut records = Records { cluster, history, rest, fetching: VecDeque::new(), decoder };
        records.fetch_ahead();
        records
    }

    fn fetch_ahead(&mut self) {
        let size = PIECE_BYTES.min(self.history.segment_size.into());
        while self.fetching.len() < PIECES_AHEAD
            && !self.rest.is_empty()
            && let Some((stretch, part)) = self.history.part_at(self.rest.start)
        {
            let start = self.rest.start;
            let end = Lsn((start.0 / size + 1) * size).min(part.end).min(self.rest.end);
            self.fetching.push_back((start, self.cluster.wal(stretch.timeline_id, start..end)));
            self.rest.start = end;
        }
    }

    /// The next of those that have arrived.
    fn next(&mut self) -> Result<Option<RawRecord>, ApiError> {
        self.decoder.next().map_err(damaged)
    }

    /// Waits for the next piece. Returns `false` at the end.
    async fn receive(&mut self) -> Result<bool, ApiError> {
        let Some((start, fetching)) = self.fetching.pop_front() else {
            let lost = format!("the timeline that had the WAL at {} is deleted", self.rest.start);
            let lost = ApiError::conflict(ErrorCode::LsnExpired, lost);
            return if self.rest.is_empty() { Ok(false) } else { Err(lost) };
        };
        let wal = fetching.await?;
        self.fetch_ahead();
        self.decoder.feed_bytes(start, wal.into()).map_err(damaged)?;
        Ok(true)
    }
}

/// A reader of a range of WAL that begins and ends at record boundaries.
pub struct Log<'a> {
    records: Records<'a>,
    scanner: Scanner,
    range: Range<Lsn>,
    /// The scanner has seen all records from here on; `None` if no earlier ones can be read.
    scanned_from: Option<Lsn>,
    output: &'a Output,
}

impl<'a> Log<'a> {
    /// Begins to fetch at once.
    pub fn new(
        cluster: &'a dyn Cluster,
        history: &'a History,
        range: Range<Lsn>,
        output: &'a Output,
    ) -> Log<'a> {
        let decoder = StreamDecoder::new(range.start, history.segment_size);
        Log {
            records: Records::new(cluster, history, decoder, range.end),
            scanner: Scanner::new(history.major),
            scanned_from: Some(range.start),
            range,
            output,
        }
    }

    /// The name of one of its commits.
    pub fn name_of(&self, commit: &Commit) -> CommitName {
        let part = self.records.history.part_at(commit.start);
        let timeline = part.map(|(own, _)| own.pg_timeline_id).unwrap_or_default();
        CommitName { timeline, lsn: commit.start }
    }

    /// The next step. For a commit, the caller must ask for its [work](Log::work) or
    /// [skip](Log::skip) it.
    pub async fn next(&mut self) -> Result<Option<Step>, ApiError> {
        loop {
            if let Some(step) = self.scanner.scan(&mut self.records.decoder).map_err(damaged)? {
                return Ok(Some(step));
            }
            check_size(&self.scanner)?;
            if !self.receive().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for more WAL. Returns `false` at the end.
    pub async fn receive(&mut self) -> Result<bool, ApiError> {
        let Range { start, end } = self.range;
        self.output.begin("reading the WAL");
        self.output
            .advance(self.records.decoder.position().0 - start.0, end.0.saturating_sub(start.0));
        self.records.receive().await
    }

    /// The next record of what has been received, for a caller that wants no steps.
    pub fn next_record(&mut self) -> Result<Option<RawRecord>, ApiError> {
        self.records.next()
    }

    /// The commit whose record is the first of the range, if that is one.
    pub async fn first_commit(&mut self) -> Result<Option<Commit>, ApiError> {
        loop {
            match self.records.decoder.next() {
                Ok(Some(raw)) if raw.start == self.range.start => {
                    let step = self.scanner.step(raw).map_err(damaged)?;
                    return Ok(if let Some(Step::Commit(own)) = step { Some(own) } else { None });
                }
                Ok(None) if self.records.receive().await? => {}
                _ => return Ok(None),
            }
        }
    }

    /// Forgets what a commit has written.
    pub fn skip(&mut self, commit: &Commit) {
        self.scanner.take(commit);
    }

    /// What a commit has written, and whether that is certain to be all.
    pub async fn work(&mut self, commit: &Commit) -> Result<(Work, bool), ApiError> {
        while !self.scanner.knows(commit.xids[0])
            && let Some(end) = self.scanned_from
        {
            self.scanned_from = match self.scan_before(end).await {
                Err(error) if is_unreadable(&error) => None,
                outcome => outcome?,
            };
        }
        Ok((self.scanner.take(commit), self.scanner.knows(commit.xids[0])))
    }

    /// Adds a segment before `end` to what the scanner has seen, or more if one record fills that.
    /// Returns where the first of those records begins.
    async fn scan_before(&mut self, end: Lsn) -> Result<Option<Lsn>, ApiError> {
        let Records { cluster, history, .. } = self.records;
        let size = history.segment_size;
        let mut start = end;
        self.output.begin("reading earlier WAL, for a transaction that was open for long");
        while let Some((_, part)) = history.part_at(Lsn(start.0.saturating_sub(1))) {
            start = Lsn((start.0 - 1) / u64::from(size) * u64::from(size)).max(part.start);
            let is_boundary = start == part.start;
            let decoder = if is_boundary { StreamDecoder::new } else { StreamDecoder::from_page };
            let mut records = Records::new(cluster, history, decoder(start, size), end);
            let mut earlier = Scanner::new(history.major);
            let mut first = is_boundary.then_some(start);
            while records.receive().await? {
                while let Some(raw) = records.next()? {
                    first.get_or_insert(raw.start);
                    if let Some(Step::Commit(ended)) = earlier.step(raw).map_err(damaged)? {
                        earlier.take(&ended);
                    }
                }
            }
            if first.is_some() {
                self.scanner.prepend(earlier);
                check_size(&self.scanner)?;
                return Ok(first);
            }
        }
        if start == end && history.begins_idle {
            self.scanner.note_idle_beginning();
        }
        Ok(None)
    }
}

fn check_size(scanner: &Scanner) -> Result<(), ApiError> {
    if scanner.open_count() <= OPEN_MAX {
        return Ok(());
    }
    let message = format!(
        "a transaction there has more than {OPEN_MAX} subtransactions: 'varve branch diff --rows \
         --full' compares the moments before and after it"
    );
    Err(ApiError::conflict(ErrorCode::Unsupported, message))
}
