//! Direct connections between roles: the nodes make the connection, and then give it to the roles.
//!
//! ```text
//! compute ◄─ ADDRESS.route ─ its node ── TCP ──► the other node ─ ADDRESS.handover ─► safekeeper
//!    └─────────────────────── the same TCP connection, with TLS of their own ────────────┘
//! ```
//! 1. The calling role connects to a socket file of its node, which is named after the address that
//!    it wants.
//! 2. The nodes show each other their keys (`libs/relay`). The other node connects to a socket file
//!    of the role that is called, and that role names the key which it has made at its start.
//! 3. That key travels to the caller. Each node passes its end of the TCP connection to its role
//!    (`SCM_RIGHTS`), and the roles begin TLS on it. So no role holds a key of its node.
//!
//! If both roles are on one host, the caller is passed a Unix socket. If the other side is of an
//! earlier version, the node says so, and relays.
//!
//! Both roles keep their connection to the node open. A node closes it when the route has changed
//! or the other host is lost, and its role then shuts the passed socket down (hazard H-N19).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest};
use tokio::net::{TcpStream, UnixStream};

use crate::proxy::Destination;
use crate::socket::{CIPHERTEXT_BYTES, RouteGuard, Socket, Transport, connect_unix};
use crate::tls::{self, Identity, PublicKey};

/// The first byte that a node sends to a role, which says how the connection goes on.
const RELAYED: u8 = b'+';
/// This byte carries a Unix socket.
const LOCAL: u8 = b'.';
/// This byte carries a TCP connection. To a caller, the other role's key follows.
const REMOTE: u8 = b'>';

/// Which end of direct connections a listener has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// It is a node's, and roles ask it for connections.
    Route,
    /// It is a role's, and its node brings it connections.
    Handover,
}

/// A connection to a listener's socket files.
pub enum Reached {
    /// To the one for direct connections.
    Direct(UnixStream),
    /// To the usual one, since the listener has no other.
    Plain(UnixStream),
}

impl Side {
    /// The socket file for direct connections that lies beside a listener's `usual` one.
    pub(crate) fn file(self, usual: &Path) -> PathBuf {
        usual.with_added_extension(match self {
            Side::Route => "route",
            Side::Handover => "handover",
        })
    }

    /// Connects to the listener whose socket file is `usual`.
    pub async fn reach(self, usual: &Path) -> io::Result<Reached> {
        let direct = self.file(usual);
        if let Ok(stream) = connect_unix(&direct).await {
            return Ok(Reached::Direct(stream));
        }

        // A listener that has just started has made both files since, the usual one last.
        let plain = connect_unix(usual).await?;
        Ok(connect_unix(&direct).await.map_or(Reached::Plain(plain), Reached::Direct))
    }
}

/// The socket file in the same folder that `file` is a link to, or else `file` itself.
pub(crate) fn follow_link(file: &Path) -> PathBuf {
    let target = std::fs::read_link(file).unwrap_or_default();
    target.file_name().map_or(file.to_owned(), |name| file.with_file_name(name))
}

/// For a role: connects to the role at the socket file `usual`, or to the one that a node leads to
/// from there. The file may be a link to another in the cluster's private folder.
pub(crate) async fn connect(usual: &Path) -> io::Result<Socket> {
    let mut node = match Side::Route.reach(&follow_link(usual)).await? {
        Reached::Direct(node) => node,
        Reached::Plain(stream) => return Ok(Transport::Unix(stream).into()),
    };

    match receive(&node).await? {
        (RELAYED, None) => Ok(Transport::Unix(node).into()),
        (LOCAL, Some(socket)) => {
            let route = Some(RouteGuard::new(&socket, node)?);
            Ok(Socket { transport: Transport::Unix(UnixStream::from_std(socket.into())?), route })
        }
        (REMOTE, Some(socket)) => {
            let key = read_key(&mut node).await?;
            let route = Some(RouteGuard::new(&socket, node)?);
            let stream = tls::connect_anonymously(buffered(socket)?, key).await?;
            Ok(Socket { transport: Transport::Tls(Box::new(stream)), route })
        }
        _ => Err(no_socket()),
    }
}

/// For a role: takes over the connection that its `node` brings, and notes its address in `caller`.
pub(crate) async fn accept(
    mut node: UnixStream,
    identity: &Identity,
    caller: &OnceLock<SocketAddr>,
) -> io::Result<Socket> {
    node.write_all(&encode_key(identity.public_key())).await?;
    let (REMOTE, Some(socket)) = receive(&node).await? else { return Err(no_socket()) };

    let route = Some(RouteGuard::new(&socket, node)?);
    let socket = buffered(socket)?;
    // This fails for a caller that has left already, as the handshake will.
    if let Ok(address) = socket.get_ref().peer_addr() {
        caller.get_or_init(|| address);
    }
    let stream = identity.accept_anonymous(socket).await?;
    Ok(Socket { transport: Transport::Tls(Box::new(stream)), route })
}

fn buffered(socket: OwnedFd) -> io::Result<BufReader<TcpStream>> {
    Ok(BufReader::with_capacity(CIPHERTEXT_BYTES, TcpStream::from_std(socket.into())?))
}

/// The kernel drops a passed descriptor if the receiver may open no more.
fn no_socket() -> io::Error {
    io::Error::other("the node's socket has not arrived: is this process out of file descriptors?")
}

/// For a node: tells a calling `role` that this connection itself leads to the service.
pub async fn announce_relay(role: &mut Socket) -> io::Result<()> {
    role.write_u8(RELAYED).await
}

/// For a node: gives a calling `role` a connection to a role on this host.
pub async fn pass_local(role: &UnixStream, socket: UnixStream) -> io::Result<()> {
    send(role, LOCAL, socket.as_fd()).await
}

/// For a node: gives `role` a connection to another host. A role that has called needs the `key`
/// of the other one.
pub async fn pass_remote(
    role: &mut UnixStream,
    socket: TcpStream,
    key: Option<&PublicKey>,
) -> io::Result<()> {
    send(role, REMOTE, socket.as_fd()).await?;
    role.write_all(&key.map(encode_key).unwrap_or_default()).await
}

/// For a node: returns once the proxy at the socket file `path` has reached `destination`. The
/// client then follows by [`pass_remote`].
pub async fn announce_client(path: &Path, destination: &Destination) -> io::Result<UnixStream> {
    let mut proxy = connect_unix(path).await?;
    let json = serde_json::to_vec(destination)?;
    let len = u8::try_from(json.len()).map_err(io::Error::other)?;
    proxy.write_all(&[&[len], &json[..]].concat()).await?;
    proxy.read_u8().await?;
    Ok(proxy)
}

/// For a proxy: reads what [`announce_client`] has sent.
pub async fn read_destination(node: &mut UnixStream) -> io::Result<Destination> {
    let mut json = vec![0; node.read_u8().await?.into()];
    node.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

/// For a proxy that has reached that destination: takes the client's connection.
pub async fn take_client(node: &mut UnixStream) -> io::Result<OwnedFd> {
    node.write_u8(REMOTE).await?;
    receive(node).await?.1.ok_or_else(no_socket)
}

/// A key as [`read_key`] reads it: its text, after a byte with its length.
pub fn encode_key(key: &PublicKey) -> Vec<u8> {
    [&[key.0.len() as u8], key.0.as_bytes()].concat()
}

/// Reads a key, and nothing after it.
pub async fn read_key(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<PublicKey> {
    let mut text = vec![0; stream.read_u8().await?.into()];
    stream.read_exact(&mut text).await?;
    String::from_utf8(text).map(PublicKey).map_err(io::Error::other)
}

async fn send(stream: &UnixStream, byte: u8, socket: BorrowedFd<'_>) -> io::Result<()> {
    let sending = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let sockets = [socket];
        control.push(SendAncillaryMessage::ScmRights(&sockets));
        sendmsg(stream, &[IoSlice::new(&[byte])], &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    };
    stream.async_io(Interest::WRITABLE, sending).await
}

/// One byte, and the descriptor that it carries.
async fn receive(stream: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let receiving = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let buffers = &mut [IoSliceMut::new(&mut byte)];
        if recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
            let message = "this node does not reach it";
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, message));
        }

        let socket = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
            _ => None,
        });
        Ok((byte[0], socket))
    };
    stream.async_io(Interest::READABLE, receiving).await
}
