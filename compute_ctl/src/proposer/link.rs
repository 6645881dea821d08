//! One connection to a safekeeper. Each member of the quorum has one for the protocol; others are
//! made to fetch WAL for a member that lags.
//!
//! Messages that a safekeeper does not accept at once are queued here, so that a slow safekeeper
//! does not delay the others. The state machine bounds the length of that queue.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensus::{Member, Request};
use futures::FutureExt as _;
use pgformat::wal::StreamDecoder;
use tokio::time::Instant;
use types::{Lsn, Term, TimelineId};
use wire::client::{Client, CopyReader, CopyWriter};
use wire::frame::WireError;
use wire::proposer::{FEEDBACK_PARAMETER, FromSafekeeper, STANDING_PARAMETER, ToSafekeeper};
use wire::sockets::Sockets;

use super::spill::{Piece, Spill};
use super::window::{Window, last_record};

/// Longest that connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// WAL that is asked of a donor in one request.
const DONATION_BYTES: u32 = 2 << 20;
/// Longest that such a request may take. Without a limit, a donor whose host vanished would keep
/// the lagging member from catching up for ever.
const DONATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Most WAL that is copied to a socket in one go: commits wait meanwhile.
const PART_BYTES: usize = 512 << 10;
/// Appends are joined up to this length, and only shorter ones are held back. The syncs of small
/// appends are the expensive ones.
const SMALL_BYTES: u64 = 64 << 10;

/// What is needed to connect to any safekeeper.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// How safekeepers are reached.
    pub sockets: Sockets,
    /// The timeline whose WAL is written or read.
    pub timeline_id: TimelineId,
    /// File with the token that gives the right to do so.
    pub token_file: PathBuf,
    /// Names this compute in the safekeepers' logs.
    pub name: String,
    /// Directory for fetched WAL that is too much for memory.
    pub spill_dir: PathBuf,
}

/// A message that was not copied to the socket yet, or not all of it.
struct Queued {
    /// `None` once the message's first part was copied.
    request: Option<Request>,
    /// The message's WAL, as far as it was not copied yet.
    wal: VecDeque<Piece>,
}

/// A connection on which the safekeeper has said who it is, and which is ready for `wire::proposer`
/// messages.
pub struct Link {
    /// The safekeeper and its disk.
    pub member: Member,
    /// Bytes in a WAL segment of the timeline, as the safekeeper says.
    pub wal_segment_size: u32,
    /// Messages from the safekeeper.
    pub reader: CopyReader,
    writer: CopyWriter,
    queue: VecDeque<Queued>,
    /// Since when the safekeeper has owed an answer or, while it takes a large record, a sign of
    /// life.
    pub unanswered_since: Option<Instant>,
    /// How far it has said that it has the WAL.
    pub flush_lsn: Lsn,
    /// A small append waits for more WAL, since others make up the majority.
    pub is_held_back: bool,
    /// WAL that was fetched from a donor for this safekeeper, and where it begins.
    pub fetched: Option<(Lsn, Vec<Piece>)>,
}

fn protocol_error(what: impl Into<String>) -> WireError {
    WireError::Protocol(what.into())
}

/// Joins two consecutive appends into one, if the result is still small.
fn join(first: &Request, second: &Request) -> Option<Request> {
    let Request::Append { generation, term, from, to: middle, .. } = *first else { return None };
    let Request::Append { to, commit_lsn, .. } = *second else { return None };
    let follows = *second == Request::Append { generation, term, from: middle, to, commit_lsn };
    (follows && to.bytes_since(from) <= SMALL_BYTES).then_some(Request::Append {
        generation,
        term,
        from,
        to,
        commit_lsn,
    })
}

async fn receive(reader: &mut CopyReader) -> Result<FromSafekeeper, WireError> {
    let message = reader
        .next()
        .await?
        .ok_or_else(|| protocol_error("the safekeeper closed the connection"))?;
    FromSafekeeper::decode(message).map_err(|error| protocol_error(error.to_string()))
}

async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T, WireError>>,
) -> Result<T, WireError> {
    tokio::time::timeout(timeout, work)
        .await
        .unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
}

impl Link {
    /// Connects to the safekeeper at `address`.
    pub async fn connect(address: &str, credentials: &Credentials) -> Result<Link, WireError> {
        within(CONNECT_TIMEOUT, Link::start(address, credentials)).await
    }

    async fn start(address: &str, credentials: &Credentials) -> Result<Link, WireError> {
        let options = format!("timeline_id={}", credentials.timeline_id);
        let parameters = [
            ("user", "compute"),
            ("replication", "true"),
            ("application_name", credentials.name.as_str()),
            ("options", options.as_str()),
            (STANDING_PARAMETER, "on"),
            (FEEDBACK_PARAMETER, "on"),
        ];

        let client = Client::connect(
            &credentials.sockets.role_address(address),
            &parameters,
            &wire::auth::read_token(&credentials.token_file)?,
        )
        .await?;

        let (mut reader, writer) = client.copy_both("START_PROPOSER").await?;
        match receive(&mut reader).await? {
            FromSafekeeper::Hello { member, wal_segment_size }
                if pgformat::segment::is_valid_size(wal_segment_size) =>
            {
                Ok(Link {
                    member,
                    wal_segment_size,
                    reader,
                    writer,
                    queue: VecDeque::new(),
                    unanswered_since: None,
                    flush_lsn: Lsn::INVALID,
                    is_held_back: false,
                    fetched: None,
                })
            }
            other => Err(protocol_error(format!("{other:?} instead of a greeting"))),
        }
    }

    /// Whether the safekeeper has owed an answer for longer than `time`.
    pub fn is_silent(&self, now: Instant, time: Duration) -> bool {
        self.unanswered_since.is_some_and(|since| now > since + time)
    }

    /// Queues a message. `wal` is the whole WAL of an append, and nothing for other requests.
    pub fn send(&mut self, request: Request, wal: impl Iterator<Item = Piece>) {
        self.unanswered_since.get_or_insert_with(Instant::now);
        if let Some(Queued { request: Some(last), wal: last_wal }) = self.queue.back_mut()
            && let Some(both) = join(last, &request)
        {
            *last = both;
            return last_wal.extend(wal);
        }

        self.queue.push_back(Queued { request: Some(request), wal: wal.collect() });
    }

    /// Whether all that is queued may wait.
    fn holds_back(&self) -> bool {
        let is_small = |queued: &Queued| {
            matches!(
                queued.request,
                Some(Request::Append { from, to, .. }) if to.bytes_since(from) < SMALL_BYTES
            )
        };
        self.is_held_back && self.queue.len() == 1 && self.queue.iter().all(is_small)
    }

    /// Gives queued messages to the writer until about [`PART_BYTES`] wait there.
    fn fill_buffer(&mut self) -> io::Result<()> {
        while self.writer.queued() < PART_BYTES
            && !self.holds_back()
            && let Some(Queued { request, wal }) = self.queue.front_mut()
        {
            let mut part = Vec::new();
            let mut room = PART_BYTES;
            while room > 0
                && let Some(piece) = wal.front_mut()
            {
                let bytes = piece.take(room)?;
                room -= bytes.len();
                part.push(bytes);
                if piece.len() == 0 {
                    wal.pop_front();
                }
            }

            let message = match request.take() {
                Some(request) => ToSafekeeper::Request { request, wal: Bytes::new() },
                None => ToSafekeeper::Part(Bytes::new()),
            };
            self.writer.put_with_tail(b'd', |out| message.encode(out), part);

            if wal.is_empty() {
                self.queue.pop_front();
            }
        }
        Ok(())
    }

    /// Sends what the socket takes at once. A failure shows again in [`Link::poll_send`].
    pub fn send_now(&mut self) {
        if self.fill_buffer().is_ok() && self.writer.queued() > 0 {
            let _ = self.writer.flush().now_or_never();
        }
    }

    /// Continues sending, a part at a time, so that a lagging safekeeper does not delay the others.
    /// Ready only when sending fails.
    pub fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if let Err(error) = self.fill_buffer() {
            return Poll::Ready(error);
        }
        if self.writer.queued() == 0 {
            return Poll::Pending;
        }

        match pin!(self.writer.flush()).poll(context) {
            Poll::Ready(Err(error)) => return Poll::Ready(error),
            Poll::Ready(Ok(())) if !self.queue.is_empty() => context.waker().wake_by_ref(),
            _ => {}
        }
        Poll::Pending
    }
}

/// Reads WAL from `from` on until it has at least one whole record, and returns the whole ones with
/// the position where they end.
///
/// The safekeeper at `address` is a donor: its log is the same as this compute's up to `end`.
pub async fn fetch(
    address: &str,
    credentials: &Credentials,
    term: Term,
    from: Lsn,
    end: Lsn,
) -> Result<(Lsn, Vec<Piece>), WireError> {
    let mut link = Link::connect(address, credentials).await?;
    let mut decoder = StreamDecoder::boundaries(from, link.wal_segment_size);
    let mut window = Window::new(from, Spill::new(credentials.spill_dir.clone()));

    while window.end() == from {
        let at = decoder.position();
        let len = u32::try_from(end.bytes_since(at)).unwrap_or(u32::MAX).min(DONATION_BYTES);
        let mut body = BytesMut::new();
        ToSafekeeper::Read { term, from: at, len }.encode(&mut body);
        link.writer.copy_data(&body);
        link.writer.flush().await?;

        let piece = loop {
            match within(DONATION_TIMEOUT, receive(&mut link.reader)).await? {
                // No more than was asked for: past `end` the donor's log may differ.
                FromSafekeeper::Wal { from, wal }
                    if from == at && (1..=len as usize).contains(&wal.len()) =>
                {
                    break wal;
                }
                FromSafekeeper::Reply(consensus::Reply::Greeting { .. })
                | FromSafekeeper::Replicas(_)
                | FromSafekeeper::Feedback(_) => {}
                other => return Err(protocol_error(format!("{other:?} instead of WAL"))),
            }
        };

        let last = last_record(&mut decoder, at, piece.clone())
            .map_err(|error| protocol_error(error.to_string()))?;
        window.push(piece, last.map(|record| record.end));
    }

    Ok((window.end(), window.slices(from, window.end()).collect()))
}
