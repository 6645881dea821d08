//! Finds free ports for listeners whose address is written into a configuration before they listen.

use std::io;
use std::net::TcpListener;

/// Many well-known services listen below this.
const PORT_MIN: u16 = 10_240;
/// Where Linux begins to hand out ports to outgoing connections, unless it was told otherwise.
const EPHEMERAL_MIN: u16 = 32_768;

/// Different ports on loopback on which nothing listens now.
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

    let mut listeners: Vec<(u16, TcpListener)> = Vec::new();
    for _ in 0..1000 + 10 * count {
        if listeners.len() == count {
            return Ok(listeners.into_iter().map(|(port, _)| port).collect());
        }
        let port = rand::random_range(PORT_MIN..end);
        // Each stays in use until all are found, so that none comes twice.
        listeners.extend(TcpListener::bind(("127.0.0.1", port)).map(|listener| (port, listener)));
    }

    Err(io::Error::new(io::ErrorKind::AddrInUse, "no free ports on loopback"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_free_and_distinct() {
        let mut ports = free_ports(20).unwrap();
        for port in &ports {
            TcpListener::bind(("127.0.0.1", *port)).unwrap();
        }

        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }
}
