//! A connection to Postgres that wakes the proxy only when there is something to read.
//!
//! Tokio also asks the kernel to report room for writing. A Unix socket reports that each time
//! Postgres has read a statement, which would wake the proxy three times for a query and not twice.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendFlags, Shutdown};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

/// One task must do both its reading and its writing.
pub struct ServerSocket {
    /// Absent if it could not be registered again.
    socket: Option<AsyncFd<OwnedFd>>,
    /// From the first write that had to wait, the kernel reports room too.
    reports_room: bool,
}

fn register(socket: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the result owns the descriptor, and nothing here closes or replaces it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

impl ServerSocket {
    /// Takes over a connected socket that does not block.
    pub fn new(socket: OwnedFd) -> io::Result<ServerSocket> {
        Ok(ServerSocket {
            socket: Some(register(socket, Interest::READABLE)?),
            reports_room: false,
        })
    }

    fn socket(&self) -> io::Result<&AsyncFd<OwnedFd>> {
        self.socket.as_ref().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for ServerSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = self.socket()?;
        loop {
            let mut readiness = ready!(socket.poll_read_ready(context))?;
            match net::recv(socket, buffer.initialize_unfilled(), RecvFlags::empty()) {
                Err(Errno::AGAIN) => readiness.clear_ready(),
                outcome => {
                    let (len, _) = outcome?;
                    // A read that leaves space has emptied the socket.
                    if (1..buffer.remaining()).contains(&len) {
                        readiness.clear_ready();
                    }
                    buffer.advance(len);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl AsyncWrite for ServerSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            match net::send(self.socket()?, bytes, SendFlags::NOSIGNAL) {
                Err(Errno::AGAIN) => {}
                outcome => return Poll::Ready(Ok(outcome?)),
            }

            if !std::mem::replace(&mut self.reports_room, true) {
                let socket = self.socket.take().map(AsyncFd::into_inner);
                let both = Interest::READABLE | Interest::WRITABLE;
                self.socket = socket.map(|socket| register(socket, both)).transpose()?;
                // The new registration does not know that the task also waits to read.
                context.waker().wake_by_ref();
            }
            ready!(self.socket()?.poll_write_ready(context))?.clear_ready();
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(net::shutdown(self.socket()?, Shutdown::Write)?))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn more_than_the_kernel_holds_passes_in_both_directions_at_once() {
        let (own, other) = UnixStream::pair().unwrap();
        let own = ServerSocket::new(own.into_std().unwrap().into()).unwrap();
        tokio::spawn(async move {
            let (mut reader, mut writer) = other.into_split();
            tokio::io::copy(&mut reader, &mut writer).await
        });

        let sent = Vec::from_iter((0..8 << 20).map(|at: u32| (at % 251) as u8));
        let ((mut reader, mut writer), mut received) = (tokio::io::split(own), Vec::new());
        let sending = async {
            writer.write_all(&sent).await?;
            writer.shutdown().await
        };
        tokio::try_join!(reader.read_to_end(&mut received), sending).unwrap();
        assert!(received == sent);
    }
}
