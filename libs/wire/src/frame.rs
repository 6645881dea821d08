//! Framing of the Postgres protocol: one type byte, a big-endian length that counts itself, a body.
//!
//! Source: PostgreSQL documentation, "Frontend/Backend Protocol", Message Formats.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Longest message body that is accepted. A WAL chunk has 128 KiB and a batch of pages at most 16
/// MiB. Only a base snapshot needs more.
pub const MESSAGE_LEN_MAX: usize = 256 << 20;
/// A message's type and length.
const HEADER_LEN: usize = 5;
/// Bytes that are read at once, unless a message needs more.
const READ_SIZE: usize = 64 << 10;
/// Room to reserve beyond the missing bytes. A read that fills the buffer is followed by another
/// one, which mostly finds nothing.
const READ_SPARE: usize = 16 << 10;
/// Pieces in one write: more pages than the buffer of a socket takes.
const PIECES_AT_ONCE: usize = 64;
/// Longest start-up packet, as in Postgres (`MAX_STARTUP_PACKET_LENGTH`).
pub const STARTUP_LEN_MAX: usize = 10_000;

/// Why a connection cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The socket failed or was closed in the middle of a message.
    #[error("connection: {0}")]
    Io(io::Error),
    /// The peer sent something that the protocol does not allow here.
    #[error("protocol violation: {0}")]
    Protocol(String),
    /// The peer answered with an error.
    #[error("{message} (SQLSTATE {code})")]
    Server {
        /// Five characters, see the appendix "PostgreSQL Error Codes".
        code: String,
        /// The primary message.
        message: String,
        /// The secondary message, which may quote rows.
        detail: Option<String>,
        /// The character of the query at which the error is, counted from 1.
        position: Option<usize>,
    },
    /// The token is missing, damaged, expired or for something else.
    #[error("authentication: {0}")]
    Auth(crate::auth::AuthError),
}

// `#[from]` would make these a source too, and a chain of errors would then print them twice.
impl From<io::Error> for WireError {
    fn from(error: io::Error) -> WireError {
        WireError::Io(error)
    }
}

impl From<crate::auth::AuthError> for WireError {
    fn from(error: crate::auth::AuthError) -> WireError {
        WireError::Auth(error)
    }
}

impl WireError {
    pub(crate) fn protocol(what: impl Into<String>) -> WireError {
        WireError::Protocol(what.into())
    }
}

/// One message as it appears on the wire, without its length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The type byte.
    pub tag: u8,
    /// Everything after the length.
    pub body: Bytes,
}

/// The bytes that the first message in `buffer` takes, once its header is there.
pub(crate) fn frame_len(buffer: &[u8], len_max: usize) -> Result<Option<usize>, WireError> {
    let Some([tag, len @ ..]) = buffer.first_chunk::<HEADER_LEN>() else { return Ok(None) };
    let len = u32::from_be_bytes(*len) as usize;
    if !(4..=len_max).contains(&len) {
        let message = format!("message '{}' of {len} bytes", tag.escape_ascii());
        return Err(WireError::Protocol(message));
    }
    Ok(Some(1 + len))
}

/// Takes the first message off `buffer`. `len` is its [`frame_len`].
pub(crate) fn take_message(buffer: &mut BytesMut, len: usize) -> Message {
    let mut frame = buffer.split_to(len);
    let tag = frame[0];
    frame.advance(HEADER_LEN);
    Message { tag, body: frame.freeze() }
}

/// Reads messages from one direction of a connection.
#[derive(Debug)]
pub struct MessageReader<R> {
    stream: R,
    buffer: BytesMut,
    len_max: usize,
}

impl<R> MessageReader<R> {
    pub(crate) fn into_parts(self) -> (R, BytesMut) {
        (self.stream, self.buffer)
    }
}

impl<R: AsyncRead + Unpin> MessageReader<R> {
    /// Reads from `stream`, of which nothing has been read ahead.
    pub fn new(stream: R) -> Self {
        MessageReader {
            stream,
            buffer: BytesMut::with_capacity(READ_SIZE),
            len_max: MESSAGE_LEN_MAX,
        }
    }

    /// As [`MessageReader::new`], for a peer that has not authenticated: it gets memory for short
    /// messages only.
    pub(crate) fn unauthenticated(stream: R) -> Self {
        MessageReader { stream, buffer: BytesMut::new(), len_max: STARTUP_LEN_MAX }
    }

    /// The peer has authenticated: from now on it may send messages of any length.
    pub(crate) fn allow_long_messages(&mut self) {
        let early = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(READ_SIZE));
        self.buffer.extend_from_slice(&early);
        self.len_max = MESSAGE_LEN_MAX;
    }

    /// Lets one read take up to `len` bytes, if that many have arrived.
    pub(crate) fn reserve(&mut self, len: usize) {
        self.buffer.reserve(len);
    }

    /// Reads until `len` bytes are in the buffer. Returns false if the peer closed the connection
    /// before the first of them.
    async fn fill(&mut self, len: usize) -> io::Result<bool> {
        while self.buffer.len() < len {
            let missing = len - self.buffer.len();
            // Grow with what has arrived, not with what the peer announced.
            let spare = if self.len_max == MESSAGE_LEN_MAX { READ_SPARE } else { 0 };
            self.buffer.reserve(missing.min(1 << 20) + spare);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                if self.buffer.is_empty() {
                    return Ok(false);
                }
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "closed in the middle of a message",
                ));
            }
        }
        Ok(true)
    }

    /// Buffers about `len` bytes for later calls of [`MessageReader::next`]. If the connection ends
    /// meanwhile, those calls report it. Cancel-safe.
    pub async fn read_ahead(&mut self, len: usize) {
        let _ = self.fill(len).await;
    }

    /// The next message; `None` if the peer closed the connection between two messages.
    /// Cancel-safe: a dropped call loses nothing.
    pub async fn next(&mut self) -> Result<Option<Message>, WireError> {
        loop {
            let len = frame_len(&self.buffer, self.len_max)?;
            if let Some(len) = len.filter(|len| *len <= self.buffer.len()) {
                return Ok(Some(take_message(&mut self.buffer, len)));
            }
            if !self.fill(len.unwrap_or(HEADER_LEN)).await? {
                return Ok(None);
            }
        }
    }

    /// The untyped first packet of a connection, without its length.
    pub(crate) async fn startup_packet(&mut self) -> Result<Option<Bytes>, WireError> {
        if !self.fill(4).await? {
            return Ok(None);
        }

        let len =
            u32::from_be_bytes([self.buffer[0], self.buffer[1], self.buffer[2], self.buffer[3]])
                as usize;
        if !(8..=STARTUP_LEN_MAX).contains(&len) {
            return Err(WireError::protocol(format!("start-up packet of {len} bytes")));
        }

        self.fill(len).await?;
        let mut packet = self.buffer.split_to(len);
        packet.advance(4);
        Ok(Some(packet.freeze()))
    }
}

/// Collects messages and sends them together.
#[derive(Debug)]
pub struct MessageWriter<W> {
    stream: W,
    /// What goes out before `buffer`, and is sent from where it is.
    pieces: VecDeque<Bytes>,
    /// The sum of their lengths.
    pieces_len: usize,
    buffer: BytesMut,
    /// The stream has taken everything, and may still hold some of it back, as TLS does.
    is_flushing: bool,
}

impl<W> MessageWriter<W> {
    /// The stream. What is queued is dropped.
    pub(crate) fn into_stream(self) -> W {
        self.stream
    }
}

impl<W: AsyncWrite + Unpin> MessageWriter<W> {
    /// Writes to `stream`.
    pub fn new(stream: W) -> Self {
        let buffer = BytesMut::with_capacity(16 << 10);
        MessageWriter { stream, pieces: VecDeque::new(), pieces_len: 0, buffer, is_flushing: false }
    }

    /// Queues a message whose body `fill` writes.
    pub fn put(&mut self, tag: u8, fill: impl FnOnce(&mut BytesMut)) {
        put_message(&mut self.buffer, tag, fill);
    }

    /// As [`MessageWriter::put`], for a body that ends with `tail`. That is not copied.
    pub fn put_with_tail(&mut self, tag: u8, fill: impl FnOnce(&mut BytesMut), tail: Vec<Bytes>) {
        let start = self.buffer.len() + 1;
        self.put(tag, fill);
        let tail_len: usize = tail.iter().map(Bytes::len).sum();
        let len = (self.buffer.len() - start + tail_len) as u32;
        self.buffer[start..start + 4].copy_from_slice(&len.to_be_bytes());

        self.pieces_len += self.buffer.len() + tail_len;
        self.pieces.push_back(self.buffer.split().freeze());
        self.pieces.extend(tail.into_iter().filter(|piece| !piece.is_empty()));
    }

    /// Queues a CopyData message.
    pub fn copy_data(&mut self, body: &[u8]) {
        self.put(b'd', |out| out.put_slice(body));
    }

    /// Queues raw bytes that are not a typed message.
    pub(crate) fn put_raw(&mut self, bytes: &[u8]) {
        self.buffer.put_slice(bytes);
    }

    /// Bytes queued and not sent yet. It is zero only if no flush is needed.
    pub fn queued(&self) -> usize {
        (self.pieces_len + self.buffer.len()).max(self.is_flushing.into())
    }

    /// Sends what is queued. If the call is dropped in the middle, the rest goes out with the next
    /// flush.
    pub async fn flush(&mut self) -> io::Result<()> {
        while !self.pieces.is_empty() {
            let pieces = self.pieces.iter().take(PIECES_AT_ONCE);
            let slices: Vec<IoSlice<'_>> = pieces.map(|piece| IoSlice::new(piece)).collect();
            let mut sent = self.stream.write_vectored(&slices).await?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }

            self.pieces_len -= sent;
            while let Some(piece) = self.pieces.pop_front_if(|piece| piece.len() <= sent) {
                sent -= piece.len();
            }
            self.pieces.iter_mut().take(1).for_each(|piece| piece.advance(sent));
        }

        while !self.buffer.is_empty() {
            if self.stream.write_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }

        self.is_flushing = true;
        self.stream.flush().await?;
        self.is_flushing = false;
        Ok(())
    }
}

/// Appends one message whose body `fill` writes.
pub fn put_message(buffer: &mut BytesMut, tag: u8, fill: impl FnOnce(&mut BytesMut)) {
    buffer.put_u8(tag);
    let start = buffer.len();
    buffer.put_u32(0);
    fill(buffer);

    let len = buffer.len() - start;
    assert!(
        len <= MESSAGE_LEN_MAX,
        "message '{}' of {len} bytes is over the protocol's limit",
        tag.escape_ascii()
    );
    buffer[start..start + 4].copy_from_slice(&(len as u32).to_be_bytes());
}

/// Takes a zero-terminated string off the front of `body`.
pub fn take_string(body: &mut Bytes) -> Result<String, WireError> {
    let end = body
        .iter()
        .position(|byte| *byte == 0)
        .ok_or_else(|| WireError::protocol("a string without its end"))?;
    let text = String::from_utf8(body.split_to(end).to_vec())
        .map_err(|_| WireError::protocol("a string that is not UTF-8"))?;
    body.advance(1);
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tail_arrives_in_its_place_however_little_each_write_takes() {
        let (near, far) = tokio::io::duplex(7);
        let mut writer = MessageWriter::new(near);
        let mut reader = MessageReader::new(far);
        writer.copy_data(b"first");
        writer.put_with_tail(
            b'd',
            |out| out.put_u8(b'<'),
            ["a long tail", "", ">"].map(Bytes::from).into(),
        );
        writer.copy_data(b"last");
        assert_eq!(writer.queued(), 3 * 5 + 5 + 13 + 4);

        let reading = async {
            for expected in ["first", "<a long tail>", "last"] {
                assert_eq!(reader.next().await.unwrap().unwrap().body, expected);
            }
        };
        tokio::join!(writer.flush(), reading).0.unwrap();
        assert_eq!(writer.queued(), 0);
    }

    #[tokio::test]
    async fn messages_survive_any_split() {
        let mut bytes = BytesMut::new();
        put_message(&mut bytes, b'Q', |out| out.put_slice(b"SELECT 1\0"));
        put_message(&mut bytes, b'X', |_| ());

        for cut in 0..bytes.len() {
            let (mut near, far) = tokio::io::duplex(64);
            let bytes = bytes.clone();
            tokio::spawn(async move {
                near.write_all(&bytes[..cut]).await.unwrap();
                tokio::task::yield_now().await;
                near.write_all(&bytes[cut..]).await.unwrap();
            });

            let mut reader = MessageReader::new(far);
            assert_eq!(
                reader.next().await.unwrap().unwrap(),
                Message { tag: b'Q', body: Bytes::from_static(b"SELECT 1\0") }
            );
            assert_eq!(reader.next().await.unwrap().unwrap().tag, b'X');
            assert!(reader.next().await.unwrap().is_none());
        }
    }

    #[tokio::test]
    async fn absurd_lengths_are_refused_before_anything_is_allocated() {
        for frame in [&b"Q\xff\xff\xff\xff"[..], b"Q\0\0\0\x03", b"Q\x7f\0\0\0rest"] {
            std::assert_matches!(
                MessageReader::new(frame).next().await,
                Err(WireError::Protocol(_))
            );
        }

        std::assert_matches!(
            MessageReader::new(&b"Q\0\0\0\x09abc"[..]).next().await,
            Err(WireError::Io(_))
        );
    }

    #[test]
    fn a_cause_that_is_in_the_message_is_not_also_a_source() {
        let error = WireError::from(io::Error::other("cut"));
        assert_eq!(error.to_string(), "connection: cut");
        assert!(std::error::Error::source(&error).is_none());
    }
}
