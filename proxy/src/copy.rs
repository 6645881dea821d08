//! Copies the bytes of a session in both directions. **Every query passes here.**
//!
//! Bytes go through a buffer of the thread, with one read and one write. A session has memory of
//! its own only for what the other side has not taken yet, so an idle one costs none.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use wire::client::Stream;
use wire::proxy::Refusal;

use crate::{carrier, messages};

/// Two records of TLS.
const BUFFER_BYTES: usize = 32 << 10;
/// `ReadyForQuery`, without its last byte.
const READY: &[u8] = b"Z\0\0\0\x05";
/// Longest that the last bytes may take to reach a client.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    /// Not on the stack, where each call would have to touch all of its pages.
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER_BYTES].into());
}

/// Ends when bytes may go on, or with the reason to end the session.
pub type Wait = BoxFuture<'static, Result<(), Refusal>>;

/// Sees what a session carries.
pub trait Observer: Sync {
    /// The client has sent `bytes`. They are held until the result has ended, if there is one.
    fn on_request(&self, _bytes: &[u8]) -> Option<Wait> {
        None
    }

    /// Postgres has sent something.
    fn on_answer(&self, _bytes: &[u8]) {}
}

/// For a session that another proxy observes.
impl Observer for () {}

/// One direction of a session.
#[derive(Default)]
struct Direction {
    /// Read and not written yet, from `written` on.
    held: Vec<u8>,
    written: usize,
    wait: Option<Wait>,
    needs_flush: bool,
}

/// Why a direction has ended.
enum End {
    /// Its source has no more.
    Source,
    /// Its destination takes no more.
    Destination,
    Refused(Refusal),
}

impl Direction {
    fn poll(
        &mut self,
        context: &mut Context<'_>,
        space: &mut [u8],
        from: &mut dyn Stream,
        to: &mut dyn Stream,
        observe: impl Fn(&[u8]) -> Option<Wait>,
    ) -> Poll<End> {
        loop {
            if let Some(wait) = &mut self.wait {
                let outcome = ready!(wait.as_mut().poll(context));
                self.wait = None;
                if let Err(refusal) = outcome {
                    return Poll::Ready(End::Refused(refusal));
                }
            }
            if ready!(self.poll_send_held(context, to)).is_err() {
                return Poll::Ready(End::Destination);
            }

            let mut buffer = ReadBuf::new(space);
            let outcome = ready!(Pin::new(&mut *from).poll_read(context, &mut buffer));
            let mut bytes = buffer.filled();
            if outcome.is_err() || bytes.is_empty() {
                return Poll::Ready(End::Source);
            }

            self.wait = observe(bytes);
            if self.wait.is_none()
                && let Poll::Ready(written) = Pin::new(&mut *to).poll_write(context, bytes)
            {
                let Ok(written) = written else { return Poll::Ready(End::Destination) };
                bytes = &bytes[written..];
            }
            (self.held, self.needs_flush) = (bytes.to_vec(), true);
        }
    }

    fn poll_send_held(
        &mut self,
        context: &mut Context<'_>,
        to: &mut dyn Stream,
    ) -> Poll<io::Result<()>> {
        while self.written < self.held.len() {
            match ready!(Pin::new(&mut *to).poll_write(context, &self.held[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        (self.held, self.written) = (Vec::new(), 0);

        if self.needs_flush {
            ready!(Pin::new(to).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

/// Tells the server that no more requests come, and drops its answers until it ends the session.
pub async fn await_end(server: &mut (impl AsyncRead + AsyncWrite + Unpin + ?Sized)) {
    if server.shutdown().await.is_ok() {
        let _ = tokio::io::copy(server, &mut tokio::io::sink()).await;
    }
}

/// Carries a session until Postgres ends it, the client is gone, or `end` comes with the reason.
pub async fn carry(
    client: &mut dyn Stream,
    server: &mut dyn Stream,
    observer: &impl Observer,
    end: impl Future<Output = Refusal>,
) {
    let mut requests = Some(Direction::default());
    let mut answers = Direction::default();
    let mut end = pin!(end);
    let mut has_polled_end = false;
    let is_ready = AtomicBool::new(true);
    let mut step = |context: &mut Context<'_>, space: &mut [u8]| {
        let on_answer = |bytes: &[u8]| {
            observer.on_answer(bytes);
            is_ready.store(bytes[..bytes.len() - 1].ends_with(READY), Ordering::Relaxed);
            None
        };
        if answers.poll(context, space, server, client, on_answer).is_ready() {
            return Poll::Ready(None);
        }

        if let Some(direction) = &mut requests {
            let on_request = |bytes: &[u8]| observer.on_request(bytes);
            match direction.poll(context, space, client, server, on_request) {
                Poll::Ready(End::Refused(refusal)) => return Poll::Ready(Some(refusal)),
                // Postgres may still have something to say, such as why it ends the session.
                Poll::Ready(End::Source | End::Destination) => {
                    let _ = Pin::new(&mut *server).poll_shutdown(context);
                    requests = None;
                }
                Poll::Pending => {}
            }
        }
        // Polling `end` takes two locks.
        if carrier::is_turn_for_socket() && has_polled_end {
            return Poll::Pending;
        }
        has_polled_end = true;
        end.as_mut().poll(context).map(Some)
    };
    let refusal = poll_fn(|context| BUFFER.with_borrow_mut(|space| step(context, space))).await;

    let goodbye = async {
        // An error in the middle of an answer would be taken for data.
        let is_between_answers = answers.held.is_empty() && is_ready.load(Ordering::Relaxed);
        if is_between_answers && let Some(refusal) = refusal {
            client.write_all(&messages::fatal(&refusal)).await?;
        }
        client.shutdown().await
    };
    let _ = tokio::time::timeout(GOODBYE_TIMEOUT, goodbye).await;
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    /// Holds each request for a moment, and refuses one that begins with zero.
    struct Slow;

    impl Observer for Slow {
        fn on_request(&self, bytes: &[u8]) -> Option<Wait> {
            let outcome = if bytes[0] == 0 { Err(Refusal::new("XX000", "no")) } else { Ok(()) };
            Some(tokio::task::yield_now().map(|()| outcome).boxed())
        }
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_order_through_small_buffers_also_after_the_client_has_ended() {
        let (mut client, mut near) = duplex(1000);
        let (mut far, server) = duplex(7);
        let sent = Vec::from_iter((1..=255).cycle().take(100_000));
        let echo = async {
            let (mut reader, mut writer) = tokio::io::split(server);
            tokio::io::copy(&mut reader, &mut writer).await.unwrap();
        };
        let talk = async {
            let (mut reader, mut writer) = tokio::io::split(&mut client);
            let mut received = Vec::new();
            let writing = async { writer.write_all(&sent).await.and(writer.shutdown().await) };
            tokio::try_join!(writing, reader.read_to_end(&mut received)).unwrap();
            received
        };

        let (received, ..) = tokio::join!(talk, echo, carry(&mut near, &mut far, &Slow, pending()));
        assert!(received == sent);
    }

    #[tokio::test]
    async fn a_refused_request_never_reaches_postgres_and_the_client_is_told() {
        let (mut client, mut near) = duplex(100);
        let (mut far, mut server) = duplex(100);
        client.write_all(&[0, 1]).await.unwrap();
        carry(&mut near, &mut far, &Slow, pending()).await;
        drop(far);

        assert_eq!(client.read_u8().await.unwrap(), b'E');
        assert!(server.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn no_error_is_put_into_half_a_row() {
        let (mut client, mut near) = duplex(100);
        let (mut far, mut server) = duplex(100);
        server.write_all(b"d\0\0\0\x20half").await.unwrap();
        carry(&mut near, &mut far, &(), async { Refusal::new("XX000", "no") }).await;

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received.ends_with(b"half"));
    }
}
