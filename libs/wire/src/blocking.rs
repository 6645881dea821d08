//! A server's connection during CopyBoth, for a plain thread that waits in `recv`. A message then
//! costs one system call, and passes no scheduler but the kernel's.

use std::io::{self, BufRead as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};
use tokio_rustls::rustls::Connection;

use crate::frame::{MESSAGE_LEN_MAX, WireError, frame_len, put_message, take_message};
use crate::server::{ClientMessage, CopyReader, Server, decode};
use crate::socket::{RouteGuard, Socket, Transport};
use crate::tls::TlsStream;

/// The least room for one read: a whole message of a bulk load.
const READ_BYTES_MIN: usize = 64 << 10;
/// The most room that is made for one read. Memory grows with what has arrived, and not with what
/// the peer announces.
const READ_BYTES_MAX: usize = 1 << 20;

/// What both directions share.
struct Shared {
    socket: OwnedFd,
    /// Never locked during a system call.
    tls: Option<Mutex<Connection>>,
    _route: Option<RouteGuard>,
}

/// The receiving half.
pub struct Reader {
    shared: Arc<Shared>,
    /// Messages that have arrived. The last one may be incomplete.
    buffer: BytesMut,
    /// What has arrived for TLS to decrypt.
    ciphertext: BytesMut,
}

/// The sending half.
pub struct Writer {
    shared: Arc<Shared>,
    buffer: BytesMut,
    ciphertext: Vec<u8>,
}

/// Shuts the connection down when it is dropped, which ends all calls that wait for it.
pub struct Closer(Arc<Shared>);

impl Drop for Closer {
    fn drop(&mut self) {
        let _ = shutdown(&self.0.socket, Shutdown::Both);
    }
}

/// As [`Server::copy_both`], for a thread without a runtime.
pub async fn copy_both(server: Server<Socket>) -> Result<(Reader, Writer), WireError> {
    let (CopyReader(reader), writer) = server.copy_both().await?;
    let (reader, unread) = reader.into_parts();
    Ok(split(reader.unsplit(writer.into_stream()), unread)?)
}

/// Takes `socket` out of its runtime. `unread` has been read from it already.
fn split(socket: Socket, unread: BytesMut) -> io::Result<(Reader, Writer)> {
    let duplicate = socket.transport.as_fd().try_clone_to_owned()?;
    let (ciphertext, tls) = match socket.transport {
        Transport::Tcp(_) | Transport::Unix(_) => (BytesMut::new(), None),
        Transport::Tls(tls) => {
            let TlsStream::Server(tls) = *tls else { unreachable!("a server has accepted it") };
            let (stream, mut tls) = tls.into_inner();
            tls.set_buffer_limit(None);
            (stream.buffer().into(), Some(Mutex::new(tls.into())))
        }
    };
    rustix::io::ioctl_fionbio(&duplicate, false)?;

    let shared = Arc::new(Shared { socket: duplicate, tls, _route: socket.route });
    let mut reader = Reader { shared: shared.clone(), buffer: unread, ciphertext };
    reader.decrypt()?;
    Ok((reader, Writer { shared, buffer: BytesMut::new(), ciphertext: Vec::new() }))
}

impl Reader {
    /// What ends this connection from another thread.
    pub fn closer(&self) -> Closer {
        Closer(self.shared.clone())
    }

    /// Waits for the next message; `None` if the client is gone.
    pub fn wait(&mut self) -> Result<Option<ClientMessage>, WireError> {
        loop {
            if let Some(message) = self.buffered()? {
                return Ok(Some(message));
            }
            if self.receive(RecvFlags::empty())? > 0 {
                continue;
            }
            if self.buffer.is_empty() {
                return Ok(None);
            }
            let message = "closed in the middle of a message";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message).into());
        }
    }

    /// The next message if it has arrived already. The socket is asked only for the rest of a
    /// message that has begun: otherwise the last read has most likely emptied it. A failure of the
    /// socket is left to [`Reader::wait`].
    pub fn arrived(&mut self) -> Result<Option<ClientMessage>, WireError> {
        loop {
            let message = self.buffered()?;
            if message.is_some() || self.buffer.is_empty() {
                return Ok(message);
            }
            match self.receive(RecvFlags::DONTWAIT) {
                Ok(1..) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Err(error.into());
                }
                Ok(0) | Err(_) => return Ok(None),
            }
        }
    }

    fn buffered(&mut self) -> Result<Option<ClientMessage>, WireError> {
        match frame_len(&self.buffer, MESSAGE_LEN_MAX)? {
            Some(len) if len <= self.buffer.len() => {
                decode(take_message(&mut self.buffer, len)).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Reads once. Returns the number of bytes, which is zero at the end of the connection.
    fn receive(&mut self, flags: RecvFlags) -> io::Result<usize> {
        let len = frame_len(&self.buffer, MESSAGE_LEN_MAX).ok().flatten().unwrap_or(0);
        let room = len.saturating_sub(self.buffer.len()).min(READ_BYTES_MAX) + READ_BYTES_MIN;
        self.buffer.reserve(room);
        let target =
            if self.shared.tls.is_some() { &mut self.ciphertext } else { &mut self.buffer };
        target.reserve(room);

        let count = loop {
            match recv(&self.shared.socket, target.spare_capacity_mut(), flags) {
                Err(Errno::INTR) => {}
                received => break received?.0.0.len(),
            }
        };
        // SAFETY: the kernel has written this many bytes of the spare capacity.
        unsafe { target.set_len(target.len() + count) };

        self.decrypt()?;
        Ok(count)
    }

    /// Moves all whole records of `ciphertext` to `buffer`.
    fn decrypt(&mut self) -> io::Result<()> {
        let Some(tls) = &self.shared.tls else { return Ok(()) };
        let mut tls = tls.lock();
        let mut ciphertext = &self.ciphertext[..];
        loop {
            tls.process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            let mut plaintext = tls.reader();
            while let Ok(bytes @ [_, ..]) = plaintext.fill_buf() {
                self.buffer.extend_from_slice(bytes);
                let len = bytes.len();
                plaintext.consume(len);
            }
            // After the client's goodbye, TLS takes nothing more.
            if ciphertext.is_empty() || tls.read_tls(&mut ciphertext)? == 0 {
                break;
            }
        }
        self.ciphertext.clear();
        Ok(())
    }
}

impl Writer {
    /// Queues a CopyData message whose body `fill` writes.
    pub fn put(&mut self, fill: impl FnOnce(&mut BytesMut)) {
        put_message(&mut self.buffer, b'd', fill);
    }

    /// Sends what is queued.
    pub fn flush(&mut self) -> io::Result<()> {
        let Some(tls) = &self.shared.tls else {
            send_all(&self.shared.socket, &self.buffer)?;
            self.buffer.advance(self.buffer.len());
            return Ok(());
        };

        self.ciphertext.clear();
        {
            let mut tls = tls.lock();
            tls.writer().write_all(&self.buffer.split())?;
            while tls.wants_write() {
                tls.write_tls(&mut self.ciphertext)?;
            }
        }
        send_all(&self.shared.socket, &self.ciphertext)
    }
}

fn send_all(socket: &OwnedFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        bytes.advance(retry_on_intr(|| send(socket, bytes, SendFlags::NOSIGNAL))?);
    }
    Ok(())
}
