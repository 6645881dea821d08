//! Stands between the clients of one endpoint and its compute: they wait here while it starts or
//! goes to sleep, and wake it from here (hazard H-N23).

use std::sync::Arc;

use catalog::placement::SeenEndpoint;
use planner::host::endpoint::Admission;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::proxy::Wake;

use crate::processes::ProcessRecord;

/// The gate of one placement. Clones share it.
#[derive(Clone)]
pub struct Gate {
    /// The placement.
    pub endpoint: Arc<SeenEndpoint>,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    admission: Admission,
    /// The compute, while the gate is open.
    record: Option<Arc<ProcessRecord>>,
    /// A client has come since the gate was last open.
    is_wanted: bool,
    /// When a client or a command has last shown that it wants to use the endpoint.
    used_at: Option<Instant>,
    kept_awake_by: Vec<String>,
}

/// What a client finds at a gate.
pub enum Entry {
    /// The compute accepts connections. The flag says whether this client has woken it.
    Open(Arc<ProcessRecord>, bool),
    /// It sleeps, and was not to be woken.
    Asleep,
    /// It cannot start, for this reason.
    Failed(String),
    /// It is not on this node any more.
    Gone,
}

impl Gate {
    /// For an endpoint that is about to start.
    pub fn new(endpoint: SeenEndpoint) -> Gate {
        Gate { endpoint: Arc::new(endpoint), state: watch::Sender::default() }
    }

    /// Tells the endpoint of a client. Returns whether that wakes it; `None` if it stays asleep.
    fn knock(&self, wake: Wake) -> Option<bool> {
        let mut outcome = Some(false);
        self.state.send_if_modified(|state| {
            if wake == Wake::ForLogin {
                state.used_at = Some(Instant::now());
            }
            if state.admission == Admission::Open || state.is_wanted {
                return false;
            }
            state.is_wanted = wake != Wake::No;
            if state.admission == Admission::Wake {
                outcome = state.is_wanted.then_some(true);
            }
            state.is_wanted
        });
        outcome
    }

    /// For a client of the proxy, or a command: waits until the compute accepts connections.
    pub async fn enter(&self, wake: Wake) -> Entry {
        let mut changes = self.state.subscribe();
        let mut has_woken = false;
        loop {
            let Some(wakes) = self.knock(wake) else { return Entry::Asleep };
            has_woken |= wakes;
            match &*changes.borrow_and_update() {
                State { record: Some(record), .. } => {
                    return Entry::Open(record.clone(), has_woken);
                }
                State { admission: Admission::Refuse(reason), .. } => {
                    return Entry::Failed(reason.clone());
                }
                State { admission: Admission::Gone, .. } => return Entry::Gone,
                _ => {}
            }
            // The sender is our own.
            let _ = changes.changed().await;
        }
    }

    /// For a client of the endpoint's own port: whether it may follow its route now. Nothing here
    /// sees whether it logs in, so it counts as use.
    pub fn admits(&self) -> bool {
        self.knock(Wake::ForLogin);
        !self.is_closed()
    }

    /// Whether the endpoint sleeps, or is about to.
    pub fn is_closed(&self) -> bool {
        self.state.borrow().admission == Admission::Wake
    }

    /// See `State::used_at`.
    pub fn used_at(&self) -> Option<Instant> {
        self.state.borrow().used_at
    }

    /// Holds all further clients, unless one has come since the gate was `used_at`.
    pub fn close_unless_used_since(&self, used_at: Option<Instant>) -> bool {
        self.state.send_if_modified(|state| {
            let is_unused = state.used_at == used_at;
            if is_unused {
                (state.admission, state.record, state.used_at) = (Admission::Wake, None, None);
            }
            is_unused
        })
    }

    /// Whether a client waits at the gate.
    pub fn is_wanted(&self) -> bool {
        self.state.borrow().is_wanted
    }

    /// Returns once one does.
    pub async fn wanted(&self) {
        // The sender is our own.
        let _ = self.state.subscribe().wait_for(|state| state.is_wanted).await;
    }

    /// Says what happens to clients from now on. An open gate leads to the compute of `record`.
    pub fn set(&self, admission: Admission, record: Option<ProcessRecord>) {
        self.state.send_modify(|state| {
            state.is_wanted &= matches!(admission, Admission::Hold | Admission::Wake);
            state.admission = admission;
            state.record = record.map(Arc::new);
        });
    }

    /// The work that the last look has found.
    pub fn kept_awake_by(&self) -> Vec<String> {
        self.state.borrow().kept_awake_by.clone()
    }

    /// Sets that.
    pub fn set_kept_awake_by(&self, reasons: Vec<String>) {
        self.state.send_modify(|state| state.kept_awake_by = reasons);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use catalog::roles::{EndpointKind, Role};
    use futures::FutureExt as _;
    use types::TimelineId;

    use super::*;

    fn record() -> ProcessRecord {
        ProcessRecord::own("endpoint-main", Role::Compute, "", "", Path::new("/"))
    }

    fn open_gate() -> Gate {
        let timeline_id = TimelineId([1; 16]);
        let kind = EndpointKind::Primary;
        let gate =
            Gate::new(SeenEndpoint { branch: "main".into(), timeline_id, kind, placed_at: 1 });
        gate.set(Admission::Open, Some(record()));
        gate
    }

    #[test]
    fn a_login_between_the_look_and_the_stop_keeps_the_gate_open_and_a_stranger_does_not() {
        for (wake, closes) in [(Wake::ForLogin, false), (Wake::Briefly, true)] {
            let gate = open_gate();
            let seen = gate.used_at();
            assert!(matches!(gate.enter(wake).now_or_never(), Some(Entry::Open(_, false))));
            assert_eq!(gate.close_unless_used_since(seen), closes);
        }
    }

    #[test]
    fn clients_of_a_closed_gate_wait_for_the_next_start_and_the_first_one_has_woken_it() {
        let gate = open_gate();
        assert!(gate.close_unless_used_since(None));
        assert!(matches!(gate.enter(Wake::No).now_or_never(), Some(Entry::Asleep)));
        assert!(!gate.is_wanted());

        let mut waiting = [Wake::Briefly, Wake::No].map(|wake| Box::pin(gate.enter(wake)));
        assert!(waiting.iter_mut().all(|client| client.now_or_never().is_none()));
        assert!(gate.is_wanted() && !gate.admits());

        gate.set(Admission::Open, Some(record()));
        let entries = waiting.map(|client| client.now_or_never());
        assert!(matches!(entries, [Some(Entry::Open(_, true)), Some(Entry::Open(_, false))]));
    }
}
