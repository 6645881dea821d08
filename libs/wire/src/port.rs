//! Finds free ports for listeners whose address is written into a configuration before they listen.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::TcpListener;

use parking_lot::Mutex;

/// Many well-known services listen below this.
const PORT_MIN: u16 = 10_240;
/// Where Linux begins to hand out ports to outgoing connections, unless it was told otherwise.
const EPHEMERAL_MIN: u16 = 32_768;
/// How many of the ports that it has given out a process remembers.
const RECENT_MAX: usize = 500;

/// A port stays free until its listener has started, so the next call could find it too.
static RECENT: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
/// See [`avoid`].
static AVOIDED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Ports on loopback on which nothing listens now, and that this process has not given out lately.
///
/// They lie below those that the kernel gives to outgoing connections (`ip_local_port_range`). A
/// port from `bind(0)` would be one of the latter, and some client's connection could have taken it
/// when the listener starts again.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let range =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let ephemeral_min = range
        .split_whitespace()
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(EPHEMERAL_MIN);
    let end = if ephemeral_min > PORT_MIN + 1000 { ephemeral_min } else { u16::MAX };

    let mut ports = Vec::new();
    let mut recent = RECENT.lock();
    for _ in 0..1000 + 10 * count {
        if ports.len() == count {
            let excess = recent.len().saturating_sub(RECENT_MAX);
            recent.drain(..excess);
            return Ok(ports);
        }

        let port = rand::random_range(PORT_MIN..end);
        let is_known = recent.contains(&port) || AVOIDED.lock().contains(&port);
        if !is_known && TcpListener::bind(("127.0.0.1", port)).is_ok() {
            ports.push(port);
            recent.push_back(port);
        }
    }

    Err(io::Error::new(io::ErrorKind::AddrInUse, "no free ports on loopback"))
}

/// Keeps [`free_ports`] from giving out a `port` that was chosen in another way. Returns `false` if
/// it has done so lately, or if the port is to be avoided.
pub fn claim(port: u16) -> bool {
    let mut recent = RECENT.lock();
    let is_new = !recent.contains(&port) && !AVOIDED.lock().contains(&port);
    if is_new && port >= PORT_MIN {
        recent.push_back(port);
    }
    is_new
}

/// Keeps this process from ever giving out these `ports`. They seem free, but belong to a cluster
/// or an endpoint that is stopped.
pub fn avoid(ports: impl IntoIterator<Item = u16>) {
    AVOIDED.lock().extend(ports);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `cargo test` runs them in one process, where each would push the others' ports out of
    /// [`RECENT`].
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

    #[test]
    fn ports_are_free() {
        let _alone = ONE_AT_A_TIME.lock();
        for port in free_ports(20).unwrap() {
            TcpListener::bind(("127.0.0.1", port)).unwrap();
        }
    }

    #[test]
    fn a_port_is_either_claimed_or_given_out() {
        let _alone = ONE_AT_A_TIME.lock();
        assert!(!claim(free_ports(1).unwrap()[0]));
        let claimed = Vec::from_iter((20_000..20_200).filter(|port| claim(*port)));
        assert!(claimed.len() > 100 && !claim(claimed[0]));
        assert!(free_ports(200).unwrap().iter().all(|port| !claimed.contains(port)));
    }

    #[test]
    fn avoided_ports_are_neither_given_out_nor_claimed() {
        let _alone = ONE_AT_A_TIME.lock();
        let avoided = 21_000..24_000;
        avoid(avoided.clone());
        assert!(!claim(avoided.start));
        assert!((0..1000).all(|_| !avoided.contains(&free_ports(1).unwrap()[0])));
    }

    #[test]
    fn no_port_comes_again_soon_although_nothing_listens_yet() {
        let _alone = ONE_AT_A_TIME.lock();
        let ports: Vec<u16> = (0..1000).flat_map(|_| free_ports(2).unwrap()).collect();
        assert!(ports.windows(400).all(|some| !some[1..].contains(&some[0])));
    }
}
