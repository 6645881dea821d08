//! A connection between two processes, whatever carries it.

use std::fs::OpenOptions;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustix::net::{Shutdown, shutdown};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::task::AbortOnDropHandle;

use crate::tls::TlsStream;

/// What is read at once below TLS, which by itself would ask for 4 KiB at a time.
pub(crate) const CIPHERTEXT_BYTES: usize = 128 << 10;

/// Any byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Connects to the socket at `path`, and refuses a symbolic link there. The user who runs the
/// server could replace the socket with a link to another user's server that trusts us as well.
pub async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    let socket =
        OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)?;
    UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await
}

/// What carries a [`Socket`].
pub enum Transport {
    /// TCP, in clear text.
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
    /// TLS with a role on another host.
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

/// An open connection.
pub struct Socket {
    /// What carries it.
    pub transport: Transport,
    pub(crate) route: Option<RouteGuard>,
}

/// Shuts a socket down when the node closes the connection over which it has passed that socket.
/// Dropping this closes that connection in turn.
pub(crate) struct RouteGuard {
    /// A duplicate of the socket. The task has no strong reference, so that it is closed at once.
    _socket: Arc<OwnedFd>,
    _task: AbortOnDropHandle<()>,
}

impl RouteGuard {
    pub(crate) fn new(socket: impl AsFd, mut node: UnixStream) -> io::Result<RouteGuard> {
        let socket = Arc::new(socket.as_fd().try_clone_to_owned()?);
        let weak = Arc::downgrade(&socket);
        let task = tokio::spawn(async move {
            // The node sends nothing more, so this returns at the end of the connection.
            let _ = node.read_u8().await;
            if let Some(socket) = weak.upgrade() {
                let _ = shutdown(&socket, Shutdown::Both);
            }
        });
        Ok(RouteGuard { _socket: socket, _task: AbortOnDropHandle::new(task) })
    }
}

impl From<Transport> for Socket {
    fn from(transport: Transport) -> Socket {
        Socket { transport, route: None }
    }
}

impl AsFd for Transport {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Transport::Tcp(tcp) => tcp.as_fd(),
            Transport::Unix(unix) => unix.as_fd(),
            Transport::Tls(tls) => tls.get_ref().0.get_ref().as_fd(),
        }
    }
}

impl Socket {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut dyn Stream> {
        Pin::new(match &mut self.get_mut().transport {
            Transport::Tcp(tcp) => tcp,
            Transport::Unix(unix) => unix,
            Transport::Tls(tls) => &mut **tls,
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.stream().poll_read(context, buffer) {
            // Roles close connections without TLS's goodbye. Their messages have lengths, so one
            // that is cut off is noticed all the same.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            other => other,
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}
