//! A network of this program's own, in which packets can be lost or delayed. All roles talk over its loopback device, and each listens at
//! ports of its own.
//!
//! Packets are told apart by these ports. A role's own requests to others leave from ports that nobody knows. So a role that is cut off can
//! no longer be asked for anything, but still reaches others itself.

use harness::run_network_tool as run;

/// Which way packets get lost.
#[derive(Clone, Copy, Debug)]
pub enum Lost {
    /// What is sent to the ports.
    Requests,
    /// What comes back from there.
    Answers,
    /// Both.
    All,
}

/// Trouble in the network, until it is dropped.
#[must_use]
pub struct Trouble {
    undo: &'static [&'static str],
}

impl Drop for Trouble {
    fn drop(&mut self) {
        if let Err(error) = run(self.undo) {
            eprintln!("the network stays broken: {error}");
        }
    }
}

fn table(name: &str, rules: &str) -> String {
    format!("table inet {name} {{ chain input {{ type filter hook input priority 0; {rules} }}; }}")
}

fn lose(name: &str, ports: &[u16], lost: Lost, which: &str) {
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let rule = |end: &str| format!("tcp {end} {{ {} }} {which} drop;", ports.join(", "));
    let rules = match lost {
        Lost::Requests => rule("dport"),
        Lost::Answers => rule("sport"),
        Lost::All => rule("dport") + &rule("sport"),
    };
    run(&["nft", &table(name, &rules)]).expect("a rule");
}

/// Loses everything on its way to or from `ports`.
pub fn cut(ports: &[u16], lost: Lost) -> Trouble {
    lose("cut", ports, lost, "");
    Trouble { undo: &["nft", "delete table inet cut"] }
}

/// Loses some packets to and from `ports`.
pub fn thin_out(ports: &[u16], percent: u32) -> Trouble {
    lose("loss", ports, Lost::All, &format!("numgen random mod 100 < {percent}"));
    Trouble { undo: &["nft", "delete table inet loss"] }
}

/// Makes all traffic share a slow line, on which packets wait for each other.
pub fn slow_down(megabits: u32) -> Trouble {
    let rate = format!("{megabits}mbit");
    run(&["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", &rate, "burst", "128kb", "latency", "100ms"]).expect("a queue");
    Trouble { undo: &["tc", "qdisc", "del", "dev", "lo", "root"] }
}
