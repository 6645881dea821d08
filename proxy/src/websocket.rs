//! Makes a WebSocket look like a plain connection: the payloads of its binary messages are one
//! stream of bytes.
//!
//! Libraries hand over whole messages, and a driver sends a statement of any size as one. Here the
//! bytes pass as they come, so a client takes a fixed amount of memory (hazard H-V11).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use wire::client::Stream;

use crate::parsers::websocket::{BINARY, CLOSE, Header, PING, PONG, put_frame};

/// The longest payload that is sent.
const FRAME_BYTES_MAX: usize = 32 << 10;
/// The status of a normal end.
const NORMAL_CLOSURE: [u8; 2] = 1000_u16.to_be_bytes();

/// The server's side of a WebSocket. One task must do both its reading and its writing.
pub struct WebSocket<S> {
    stream: BufReader<S>,
    /// The frame that is being read. Its length and its mask are those of what is left.
    frame: Option<Header>,
    /// What has come of the next header, or of a control frame's payload.
    gathered: Vec<u8>,
    /// Whole frames, or the rest of one.
    unsent: Vec<u8>,
    has_ended: bool,
    has_sent_close: bool,
}

impl<S: Stream> WebSocket<S> {
    /// For a connection on which the handshake is over.
    pub fn new(stream: S) -> WebSocket<S> {
        WebSocket {
            stream: BufReader::new(stream),
            frame: None,
            gathered: Vec::new(),
            unsent: Vec::new(),
            has_ended: false,
            has_sent_close: false,
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.unsent.drain(..written)),
            }
        }
        self.unsent = Vec::new();
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn end_frame(&mut self, opcode: u8) {
        let payload = std::mem::take(&mut self.gathered);
        // A client that pings and does not read gets fewer answers.
        if opcode == PING && self.unsent.len() < 2 * FRAME_BYTES_MAX && !self.has_sent_close {
            put_frame(&mut self.unsent, PONG, &payload);
        }
        (self.frame, self.has_ended) = (None, opcode == CLOSE);
    }
}

impl<S: Stream> AsyncRead for WebSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.remaining();
        while !this.has_ended && buffer.remaining() == before && before > 0 {
            if let Some(Header { opcode, len: 0, .. }) = this.frame {
                this.end_frame(opcode);
                continue;
            }
            // Nothing else may be about to send a pong.
            let _ = this.poll_send(context)?;

            let bytes = ready!(Pin::new(&mut this.stream).poll_fill_buf(context))?;
            let mut used = 1;
            match (&mut this.frame, bytes) {
                (_, []) => (this.has_ended, used) = (true, 0),
                (None, [byte, ..]) => {
                    this.gathered.push(*byte);
                    let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
                    this.frame = Header::parse(&this.gathered).map_err(invalid)?;
                    if this.frame.is_some() {
                        this.gathered.clear();
                    }
                }
                (Some(frame), _) => {
                    used = frame.len.min(bytes.len().min(before) as u64) as usize;
                    let masks = frame.mask.into_iter().cycle();
                    let plain = bytes[..used].iter().zip(masks).map(|(byte, mask)| byte ^ mask);
                    if frame.opcode == BINARY {
                        let space = buffer.initialize_unfilled_to(used);
                        space.iter_mut().zip(plain).for_each(|(place, byte)| *place = byte);
                        buffer.advance(used);
                    } else {
                        this.gathered.extend(plain);
                    }
                    frame.len -= used as u64;
                    frame.mask.rotate_left(used % 4);
                }
            }
            Pin::new(&mut this.stream).consume(used);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for WebSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(context))?;
        let len = bytes.len().min(FRAME_BYTES_MAX);
        put_frame(&mut self.unsent, BINARY, &bytes[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.has_sent_close, true) {
            put_frame(&mut self.unsent, CLOSE, &NORMAL_CLOSURE);
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = match payload.len() {
            len @ ..126 => vec![first, 0x80 | len as u8],
            len => [&[first, 0xff][..], &(len as u64).to_be_bytes()].concat(),
        };
        frame.extend(b"mask");
        frame.extend(payload.iter().zip(b"mask".iter().cycle()).map(|(byte, mask)| byte ^ mask));
        frame
    }

    #[tokio::test]
    async fn fragments_with_a_ping_between_them_arrive_whole_however_they_are_cut() {
        let long = Vec::from_iter((0..70_000).map(|at: u32| at as u8));
        let frames = [(0x02, &b"abc"[..]), (0x89, b"hi"), (0x00, b""), (0x80, &long), (0x88, b"")];
        let sent = frames.map(|(first, payload)| masked(first, payload)).concat();
        for piece in [1, 7, 1 << 20] {
            let (mut client, server) = duplex(piece.max(4));
            let mut server = WebSocket::new(server);
            let mut received = Vec::new();
            tokio::try_join!(client.write_all(&sent), server.read_to_end(&mut received)).unwrap();
            assert!(received == [b"abc", &long[..]].concat());
            assert_eq!(client.read_u32().await.unwrap().to_be_bytes(), *b"\x8a\x02hi");
        }
    }

    #[tokio::test]
    async fn text_and_frames_without_a_mask_are_errors() {
        for sent in [masked(0x81, b"text"), b"\x82\x01x".to_vec(), masked(0x09, b"")] {
            let (mut client, server) = duplex(100);
            client.write_all(&sent).await.unwrap();
            let error = WebSocket::new(server).read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
