//! How far read replicas have applied the WAL, so that `synchronous_commit = remote_apply` waits
//! for them (hazard H-D31).
//!
//! Each replica streams from one safekeeper, which passes on what the replica reports. A replica
//! that changes to another safekeeper still counts for [`GRACE`], since its clients go on reading.
//! A replica that is disconnected for longer no longer delays commits. If it still runs, it shows
//! stale data, like a stock standby that has lost its primary.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use types::{Lsn, NodeId};
use wire::problems::{ProblemCode, Problems};
use wire::proposer::Replica;

/// Enough for a change of safekeepers: a replica tries the next one after 200 ms, and gives up on
/// one that hangs after 60 s at the latest.
const GRACE: Duration = Duration::from_secs(10);

/// A replica is reported as stuck if it has WAL to apply and applies none for this long. Postgres
/// itself lets a query delay recovery for 30 s at most.
const STANDSTILL: Duration = Duration::from_secs(60);

/// All replicas that safekeepers have reported recently. Names are `USER/APPLICATION_NAME`; a
/// replica's user is its endpoint's name.
#[derive(Debug, Default)]
pub struct Replicas {
    /// By the safekeeper from which they stream.
    connected: BTreeMap<NodeId, Vec<Replica>>,
    /// Replicas that were connected until lately: by name, how far they had applied the WAL, and
    /// until when they count.
    missing: BTreeMap<String, (Lsn, Instant)>,
    /// Replicas that have not applied all that is committed: by name, where they are, and since
    /// when.
    behind: BTreeMap<String, (Lsn, Instant)>,
    /// Endpoints of the replicas that are reported as stuck.
    reported: BTreeSet<String>,
}

impl Replicas {
    /// Takes the list of the replicas that stream from one safekeeper; an empty one if the
    /// safekeeper cannot be reached.
    pub fn update(&mut self, safekeeper: NodeId, now: Instant, replicas: Vec<Replica>) {
        let before = self.connected.insert(safekeeper, replicas).unwrap_or_default();

        let is_connected =
            |name: &str| self.connected.values().flatten().any(|replica| replica.name == name);
        self.missing.retain(|name, _| !is_connected(name));
        let lost = before.into_iter().filter(|replica| !is_connected(&replica.name));
        self.missing.extend(lost.map(|replica| (replica.name, (replica.apply_lsn, now + GRACE))));
    }

    /// How far all of them have applied the WAL; `commit_lsn` if there are none.
    pub fn apply_lsn(&mut self, now: Instant, commit_lsn: Lsn) -> Lsn {
        self.missing.retain(|_, (_, until)| now < *until);
        let connected = self.connected.values().flatten().map(|replica| replica.apply_lsn);
        let missing = self.missing.values().map(|(apply_lsn, _)| *apply_lsn);
        connected.chain(missing).fold(commit_lsn, Lsn::min)
    }

    /// Replicas that have made no progress for [`STANDSTILL`] although more is committed, with how
    /// far they have applied the WAL.
    fn stuck(&mut self, now: Instant, commit_lsn: Lsn) -> Vec<(String, Lsn)> {
        let mut behind = BTreeMap::new();
        for replica in
            self.connected.values().flatten().filter(|replica| replica.apply_lsn < commit_lsn)
        {
            let before = self
                .behind
                .get(&replica.name)
                .filter(|(apply_lsn, _)| *apply_lsn == replica.apply_lsn);
            let since = before.map_or(now, |(_, since)| *since);
            behind.insert(replica.name.clone(), (replica.apply_lsn, since));
        }
        self.behind = behind;

        let stuck = self.behind.iter().filter(|(_, (_, since))| now >= *since + STANDSTILL);
        stuck.map(|(name, (apply_lsn, _))| (name.clone(), *apply_lsn)).collect()
    }

    /// Keeps `problems` up to date with the replicas that make no progress.
    pub fn report_stuck(&mut self, now: Instant, commit_lsn: Lsn, problems: &Problems) {
        let mut recovered = std::mem::take(&mut self.reported);
        for (name, apply_lsn) in self.stuck(now, commit_lsn) {
            let endpoint = name.split('/').next().unwrap_or_default().to_owned();
            problems.set(
                ProblemCode::ReplicaStuck,
                &endpoint,
                format!(
                    "it serves stale data: it has applied WAL up to {apply_lsn}, and {commit_lsn} \
                     is committed. Its log says why; a restart of the replica may help"
                ),
            );
            recovered.remove(&endpoint);
            self.reported.insert(endpoint);
        }

        recovered.iter().for_each(|endpoint| problems.clear(ProblemCode::ReplicaStuck, endpoint));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_replica_counts_even_between_two_safekeepers() {
        let mut replicas = Replicas::default();
        let started = Instant::now();
        let replica = |name: &str, lsn| Replica { name: name.into(), apply_lsn: Lsn(lsn) };

        assert_eq!(replicas.apply_lsn(started, Lsn(100)), Lsn(100));
        replicas.update(NodeId(1), started, vec![replica("a", 70), replica("b", 90)]);
        assert_eq!(replicas.apply_lsn(started, Lsn(100)), Lsn(70));

        // "a" is on its way to another safekeeper, and gets there.
        replicas.update(NodeId(1), started, vec![replica("b", 90)]);
        assert_eq!(replicas.apply_lsn(started, Lsn(100)), Lsn(70));
        replicas.update(NodeId(2), started, vec![replica("a", 80)]);
        assert_eq!(replicas.apply_lsn(started, Lsn(100)), Lsn(80));

        // Its safekeeper dies, and "a" never comes back.
        replicas.update(NodeId(2), started, vec![]);
        assert_eq!(replicas.apply_lsn(started + GRACE / 2, Lsn(100)), Lsn(80));
        assert_eq!(replicas.apply_lsn(started + GRACE, Lsn(100)), Lsn(90));
    }

    #[test]
    fn a_replica_that_stands_still_is_noticed() {
        let mut replicas = Replicas::default();
        let started = Instant::now();
        let mut stuck_after = |seconds: u64, apply_lsn, commit_lsn| {
            let now = started + Duration::from_secs(seconds);
            replicas.update(
                NodeId(1),
                now,
                vec![Replica { name: "a".into(), apply_lsn: Lsn(apply_lsn) }],
            );
            replicas.stuck(now, Lsn(commit_lsn)).len()
        };

        assert_eq!(
            [stuck_after(0, 70, 100), stuck_after(50, 80, 100), stuck_after(100, 80, 110)],
            [0, 0, 0],
            "it is slow, and gets on"
        );
        assert_eq!(stuck_after(110, 80, 110), 1);
        assert_eq!(
            [stuck_after(120, 110, 110), stuck_after(1000, 110, 110), stuck_after(1001, 110, 120)],
            [0, 0, 0],
            "there was nothing to apply"
        );
    }
}
