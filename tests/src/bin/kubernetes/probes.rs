//! Sends a container's three probes at their periods, and says what follows from the answers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::api::{items, number, text};
use crate::container::Container;

/// What the kubelet has to do about a container.
#[derive(Clone, Copy, PartialEq)]
pub enum Health {
    /// Keep it out of the Services.
    Unready,
    /// Let clients in.
    Ready,
    /// Stop it, since the probe with this key has failed too often.
    Dead(&'static str),
}

struct Probe {
    /// Its key in the container's object.
    key: &'static str,
    due_at: Instant,
    has_passed: bool,
    /// How often it has failed since it last passed.
    failures: u64,
}

/// The probes of one run of a container.
pub struct Probes<'a> {
    container: &'a Container,
    address: &'a str,
    all: [Probe; 3],
}

impl Probes<'_> {
    /// For a `container` that has just started. `None` if it has no probes.
    pub fn new<'a>(container: &'a Container, address: &'a str) -> Option<Probes<'a>> {
        let all = ["startupProbe", "livenessProbe", "readinessProbe"].map(|key| Probe {
            key,
            due_at: Instant::now(),
            has_passed: false,
            failures: 0,
        });
        let has_probes = all.iter().any(|probe| container.spec[probe.key].is_object());
        has_probes.then_some(Probes { container, address, all })
    }

    /// Sends those that are due. The others begin when the startup probe has passed.
    pub fn poll(&mut self) -> Health {
        let container = self.container;
        let address = self.address;
        let [startup, liveness, readiness] = &mut self.all;
        let vital = if startup.has_passed { liveness } else { &mut *startup };
        if !vital.holds(container, address) {
            return Health::Dead(vital.key);
        }
        if startup.has_passed && readiness.holds(container, address) && readiness.has_passed {
            return Health::Ready;
        }
        Health::Unready
    }
}

impl Probe {
    /// Sends it if it is due. Returns whether it has failed less often than it may.
    fn holds(&mut self, container: &Container, address: &str) -> bool {
        let spec = &container.spec[self.key];
        if self.due_at <= Instant::now() {
            self.due_at = Instant::now() + Duration::from_secs(number(&spec["periodSeconds"]));
            let passes = self.passes(container, address);
            self.has_passed |= passes;
            self.failures = if passes { 0 } else { self.failures + 1 };
        }
        self.failures < number(&spec["failureThreshold"])
    }

    /// No policy applies to a probe, so it is sent from the pod's own network.
    fn passes(&self, container: &Container, address: &str) -> bool {
        let spec = &container.spec[self.key];
        let get = &spec["httpGet"];
        let port = items(&container.spec["ports"]).iter().find(|port| port["name"] == get["port"]);
        let address = format!("{address}:{}", port.expect("a named port")["containerPort"]);
        let ask = || {
            let mut stream = TcpStream::connect(&address)?;
            stream.set_read_timeout(Some(Duration::from_secs(number(&spec["timeoutSeconds"]))))?;
            write!(stream, "GET {} HTTP/1.1\r\nhost: pod\r\n\r\n", text(&get["path"]))?;
            let mut answer = [0; 12];
            stream.read_exact(&mut answer).map(|()| answer == *b"HTTP/1.1 200")
        };
        container.network.within(ask).unwrap_or(false)
    }
}
