//! The promise to a leader that no other one gets this member's help for a short time.
//!
//! Terms keep a deposed primary from committing, but not from answering queries with old data. A
//! leader that has the leases of a majority knows that it has no successor yet (hazard H-N19).
//!
//! # Crash story
//! Leases are in memory. Before its first one, a process leaves a mark on its disk. The next start
//! that finds the mark waits for as long as a lease holds, and then removes it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use consensus::Configuration;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use types::Term;
use wire::durable_file;
use wire::safekeeper::LEASE_TIME;

const MARK_FILE: &str = "leases";

/// The lease of one timeline.
pub struct LeaderLease(Mutex<State>);

struct State {
    /// The term and the quorum for which leases are given; absent while they change.
    leadership: Option<(Term, Configuration)>,
    until: Option<Instant>,
}

impl LeaderLease {
    /// For a member that has promised `term` in this quorum.
    pub fn new(term: Term, configuration: Configuration) -> LeaderLease {
        LeaderLease(Mutex::new(State { leadership: Some((term, configuration)), until: None }))
    }

    /// Gives the leader of `term` a lease, unless that is not the newest term. Returns the quorum.
    pub fn grant(&self, term: Term) -> Option<Configuration> {
        let mut state = self.0.lock();
        let (_, configuration) = state.leadership.clone().filter(|(own, _)| *own == term)?;
        state.until = Some(Instant::now() + LEASE_TIME);
        Some(configuration)
    }

    /// Blocks until the last lease has ended, and then gives leases for another term or quorum.
    /// Nobody may learn of either before this returns.
    pub fn hand_over(&self, term: Term, configuration: Configuration) {
        let until = {
            let mut state = self.0.lock();
            state.leadership = None;
            state.until.take()
        };
        until.inspect(|until| std::thread::sleep(until.saturating_duration_since(Instant::now())));
        self.0.lock().leadership = Some((term, configuration));
    }
}

/// Tells the next start that leases may hold.
pub struct LeaseMark {
    dir: PathBuf,
    is_written: OnceCell<()>,
}

impl LeaseMark {
    /// Waits until the leases have ended that the last process in `dir` may have given.
    pub async fn outwait(dir: &Path) -> LeaseMark {
        let file = dir.join(MARK_FILE);
        if file.exists() {
            tokio::time::sleep(LEASE_TIME).await;
            // A mark that stays only delays the next start.
            let _ = std::fs::remove_file(file);
        }
        LeaseMark { dir: dir.into(), is_written: OnceCell::new() }
    }

    /// Must succeed before a lease is given.
    pub async fn write(&self) -> io::Result<()> {
        let write = || async {
            let dir = self.dir.clone();
            wire::task::spawn_blocking(move || durable_file::replace(&dir, MARK_FILE, b"")).await?
        };
        self.is_written.get_or_try_init(write).await.copied()
    }
}

#[cfg(test)]
mod tests {
    use consensus::Member;
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    fn quorum() -> Configuration {
        let member = |id| Member { node_id: NodeId(id), incarnation: Incarnation([1; 16]) };
        Configuration::new(Generation(1), (1..=3).map(member).collect()).unwrap()
    }

    #[test]
    fn a_new_term_waits_for_the_last_lease_and_no_lease_prolongs_that() {
        let lease = LeaderLease::new(Term(1), quorum());
        assert!(lease.grant(Term(2)).is_none());

        let mut asked_at = Instant::now();
        assert!(lease.grant(Term(1)).is_some());
        std::thread::scope(|scope| {
            let voting = scope.spawn(|| lease.hand_over(Term(2), quorum()));
            while !voting.is_finished() {
                let now = Instant::now();
                asked_at = lease.grant(Term(1)).map_or(asked_at, |_| now);
                std::thread::sleep(LEASE_TIME / 50);
            }
        });

        assert!(asked_at.elapsed() >= LEASE_TIME);
        assert!(lease.grant(Term(1)).is_none() && lease.grant(Term(2)).is_some());
    }

    #[tokio::test]
    async fn a_start_waits_for_the_leases_of_the_last_process() {
        let dir = tempfile::tempdir().unwrap();
        LeaseMark::outwait(dir.path()).await.write().await.unwrap();

        let began = Instant::now();
        LeaseMark::outwait(dir.path()).await;
        assert!(began.elapsed() >= LEASE_TIME && !dir.path().join(MARK_FILE).exists());
    }
}
