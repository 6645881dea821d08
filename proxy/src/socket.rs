//! A connection that wakes the proxy only when there is something to read, and that moves from
//! tokio to a [carrier] when it is first used there.
//!
//! Tokio's own sockets also ask the kernel to report room for writing. A Unix socket reports that
//! each time Postgres has read a statement, which would wake the proxy three times for a query and
//! not twice.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

use crate::carrier::{self, Sockets};

/// One task must do both its reading and its writing, and it never leaves a carrier.
pub struct Socket {
    watcher: Watcher,
    /// From the first write that had to wait, the kernel reports room too.
    reports_room: bool,
}

/// Who gets the socket's events.
enum Watcher {
    Tokio(AsyncFd<OwnedFd>),
    Carrier(OwnedFd),
    /// The socket could not be registered again, and is closed.
    Nobody,
}

fn register(socket: OwnedFd, interest: Interest) -> io::Result<Watcher> {
    // SAFETY: the result owns the descriptor, and nothing here closes or replaces it.
    Ok(Watcher::Tokio(unsafe { AsyncFd::register_with_interest(socket, interest) }?))
}

/// Reads once, and returns whether the socket is empty now. `Pending` if it was empty before.
fn receive(socket: &OwnedFd, buffer: &mut ReadBuf<'_>) -> (Poll<io::Result<()>>, bool) {
    match net::recv(socket, buffer.initialize_unfilled(), RecvFlags::empty()) {
        Err(Errno::AGAIN) => (Poll::Pending, true),
        Err(error) => (Poll::Ready(Err(error.into())), false),
        Ok((len, _)) => {
            let has_left_space = (1..buffer.remaining()).contains(&len);
            buffer.advance(len);
            (Poll::Ready(Ok(())), has_left_space)
        }
    }
}

impl Socket {
    /// Takes over a connected socket that does not block.
    pub fn new(socket: OwnedFd) -> io::Result<Socket> {
        Ok(Socket { watcher: register(socket, Interest::READABLE)?, reports_room: false })
    }

    fn descriptor(&self) -> io::Result<&OwnedFd> {
        match &self.watcher {
            Watcher::Tokio(socket) => Ok(socket.get_ref()),
            Watcher::Carrier(socket) => Ok(socket),
            Watcher::Nobody => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Takes the socket from tokio, if that has it.
    fn leave_tokio(&mut self) -> Option<OwnedFd> {
        let Watcher::Tokio(_) = self.watcher else { return None };
        match std::mem::replace(&mut self.watcher, Watcher::Nobody) {
            Watcher::Tokio(socket) => Some(socket.into_inner()),
            _ => None,
        }
    }

    fn move_to(&mut self, carrier: &mut Sockets) -> io::Result<&OwnedFd> {
        if let Some(socket) = self.leave_tokio() {
            carrier.watch(&socket)?;
            (self.watcher, self.reports_room) = (Watcher::Carrier(socket), false);
        }
        self.descriptor()
    }

    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        send: impl Fn(&OwnedFd) -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            match send(self.descriptor()?) {
                Err(Errno::AGAIN) => ready!(self.poll_room(context))?,
                outcome => return Poll::Ready(Ok(outcome?)),
            }
        }
    }

    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let on_carrier = carrier::with_sockets(|carrier| {
            self.move_to(carrier)?;
            if !std::mem::replace(&mut self.reports_room, true) {
                carrier.watch_room(self.descriptor()?)?;
            }
            Poll::Pending
        });
        if let Some(outcome) = on_carrier {
            return outcome;
        }

        if !std::mem::replace(&mut self.reports_room, true)
            && let Some(socket) = self.leave_tokio()
        {
            self.watcher = register(socket, Interest::READABLE | Interest::WRITABLE)?;
            // The new registration does not know that the task also waits to read.
            context.waker().wake_by_ref();
        }
        ready!(self.on_tokio()?.poll_write_ready(context))?.clear_ready();
        Poll::Ready(Ok(()))
    }

    fn on_tokio(&self) -> io::Result<&AsyncFd<OwnedFd>> {
        match &self.watcher {
            Watcher::Tokio(socket) => Ok(socket),
            _ => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let on_carrier = carrier::with_sockets(|carrier| {
            let socket = self.move_to(carrier)?;
            if !carrier.may_read(socket, context) {
                return Poll::Pending;
            }
            let (outcome, is_empty) = receive(socket, buffer);
            if is_empty {
                carrier.note_empty(socket);
            }
            outcome
        });
        if let Some(outcome) = on_carrier {
            return outcome;
        }

        loop {
            let mut readiness = ready!(self.on_tokio()?.poll_read_ready(context))?;
            let (outcome, is_empty) = receive(readiness.get_inner(), buffer);
            if is_empty {
                readiness.clear_ready();
            }
            if outcome.is_ready() {
                return outcome;
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(context, |socket| net::send(socket, bytes, SendFlags::NOSIGNAL))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_send(context, |socket| match parts {
            [only] => net::send(socket, only, SendFlags::NOSIGNAL),
            _ => net::sendmsg(
                socket,
                parts,
                &mut SendAncillaryBuffer::default(),
                SendFlags::NOSIGNAL,
            ),
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(net::shutdown(self.descriptor()?, Shutdown::Write)?))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;
    use tokio::sync::oneshot;

    use super::*;
    use crate::carrier::Carriers;

    fn pair() -> (Socket, UnixStream) {
        let (own, other) = UnixStream::pair().unwrap();
        (Socket::new(own.into_std().unwrap().into()).unwrap(), other)
    }

    async fn run_on<T: Send + 'static>(
        carriers: &Carriers,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (done, outcome) = oneshot::channel();
        carriers.spawn(async move { drop(done.send(work.await)) });
        tokio::time::timeout(Duration::from_secs(60), outcome).await.unwrap().ok()
    }

    /// Sends more than the kernel holds, while it reads the same back.
    async fn hear_echo(own: &mut Socket) {
        let sent = Vec::from_iter((0..4 << 20).map(|at: u32| (at % 251) as u8));
        let (mut reader, mut writer) = tokio::io::split(own);
        let mut received = vec![0; sent.len()];
        tokio::try_join!(reader.read_exact(&mut received), writer.write_all(&sent)).unwrap();
        assert!(received == sent);
    }

    #[tokio::test]
    async fn bytes_pass_in_both_directions_at_once_before_and_after_the_move_to_a_carrier() {
        let (mut own, other) = pair();
        tokio::spawn(async move {
            let (mut reader, mut writer) = other.into_split();
            tokio::io::copy(&mut reader, &mut writer).await
        });

        hear_echo(&mut own).await;
        let carriers = Carriers::start(1).unwrap();
        assert!(run_on(&carriers, async move { hear_echo(&mut own).await }).await.is_some());
    }

    #[tokio::test]
    async fn an_end_that_comes_together_with_the_last_bytes_is_seen() {
        let (mut own, other) = pair();
        let reading = async move {
            let mut received = vec![0; 100];
            assert!(futures::poll!(Box::pin(own.read(&mut received))).is_pending());
            // The carrier is busy here, so it gets one event for both.
            rustix::io::write(&other, b"last").unwrap();
            drop(other);
            (own.read(&mut received).await.unwrap(), own.read(&mut received).await.unwrap())
        };
        assert_eq!(run_on(&Carriers::start(1).unwrap(), reading).await, Some((4, 0)));
    }

    #[tokio::test]
    async fn neither_a_flood_nor_a_panic_holds_up_the_other_sessions_of_a_carrier() {
        let (mut own, other) = pair();
        let carriers = Carriers::start(1).unwrap();
        carriers.spawn(async move {
            rustix::io::write(&other, b"always one more").unwrap();
            while own.read_u8().await.is_ok() {
                rustix::io::write(&other, b".").unwrap();
            }
        });

        assert_eq!(run_on(&carriers, async { panic!("on purpose") }).await, None::<()>);
        let sleeping = async { tokio::time::sleep(Duration::from_millis(5)).await };
        assert_eq!(run_on(&carriers, sleeping).await, Some(()));
        carriers.end();
    }
}
