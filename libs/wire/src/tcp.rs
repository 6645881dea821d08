//! Settings of our connections, above all so that a broken network is noticed and repaired soon.

use std::io;
use std::os::fd::AsRawFd;

use tokio::net::{TcpStream, UnixStream};

/// `TCP_RTO_MAX_MS` (linux/tcp.h), since Linux 6.15.
const TCP_RTO_MAX_MS: libc::c_int = 44;
/// Longest delay before a retransmission, in milliseconds: the least that Linux allows.
const RETRANSMISSION_DELAY_MAX: libc::c_int = 1000;
/// The connection ends when the peer has acknowledged nothing for this many milliseconds. By
/// default Linux tries for a quarter of an hour.
const UNACKNOWLEDGED_MAX: libc::c_int = 30_000;

/// Makes a connection send small messages at once, and retransmit lost ones at least every second.
/// By default Linux doubles the retransmission delay each time, so after an outage of ten seconds
/// commits would wait for up to ten more. A host that vanishes silently is noticed half a minute
/// after something was sent to it.
pub fn make_responsive(stream: &TcpStream) -> io::Result<()> {
    send_at_once(stream)?;
    set(stream, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, UNACKNOWLEDGED_MAX)?;
    // Older kernels do not know this option, and keep their default.
    let _ = set(stream, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, RETRANSMISSION_DELAY_MAX);
    Ok(())
}

/// As [`make_responsive`], for a connection that the relay carries for others. Its endpoints may
/// leave it unread for hours, so only keepalive probes can tell that a peer has vanished, after
/// about two minutes. Postgres's own probes end at the relay: without ours, a lost client would
/// keep its locks.
pub fn make_relayed(stream: &TcpStream) -> io::Result<()> {
    send_at_once(stream)?;
    set(stream, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    for (option, value) in
        [(libc::TCP_KEEPIDLE, 60), (libc::TCP_KEEPINTVL, 10), (libc::TCP_KEEPCNT, 6)]
    {
        set(stream, libc::IPPROTO_TCP, option, value)?;
    }

    let _ = set(stream, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, RETRANSMISSION_DELAY_MAX);
    Ok(())
}

fn send_at_once(stream: &TcpStream) -> io::Result<()> {
    if stream.peer_addr()?.ip().is_loopback() {
        send_unpaced(stream);
    }
    stream.set_nodelay(true)
}

/// For a connection within one machine, which has no congestion to control. Where BBR is the
/// default, it would spread a large answer over many small packets, each of which wakes the reader.
/// Every kernel has Reno; if it is not allowed, things are only slower.
pub fn send_unpaced(stream: &impl AsRawFd) {
    let _ = set(stream, libc::IPPROTO_TCP, libc::TCP_CONGESTION, *b"reno");
}

/// Lets a Unix socket take `bytes` before its writer has to wait for the reader. Unlike TCP, it
/// does not grow its buffer by itself. The kernel may allow less, and then things are only slower.
pub fn set_send_buffer(stream: &UnixStream, bytes: libc::c_int) {
    let _ = set(stream, libc::SOL_SOCKET, libc::SO_SNDBUF, bytes);
}

fn set<T>(
    stream: &impl AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: T,
) -> io::Result<()> {
    let value = &raw const value;
    let size = size_of::<T>() as libc::socklen_t;
    // SAFETY: the descriptor is the stream's, and the value of the size that is given.
    let outcome =
        unsafe { libc::setsockopt(stream.as_raw_fd(), level, option, value.cast(), size) };
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
