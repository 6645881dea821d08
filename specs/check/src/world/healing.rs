//! Ends all failures, and checks that the quorum makes progress again.

use consensus::Phase;

use super::{Compute, World};
use crate::action::Action;
use crate::bounds::Bounds;

/// Enough rounds for any world that makes progress at all.
const ROUNDS_MAX: usize = 200;

impl World {
    /// A timeline that the first compute leads, with nothing in flight. Most scenarios become
    /// interesting from here on.
    pub fn with_leader(bounds: &Bounds) -> World {
        let mut world = World::new(bounds);
        world.perform(&Action::Campaign { compute: 0 }, bounds);
        world.calm_down(bounds);
        world
    }

    /// Settles all writes and delivers all messages. This must terminate, since no new requests are
    /// made meanwhile.
    fn calm_down(&mut self, bounds: &Bounds) {
        for _ in 0..10_000 {
            let writing =
                self.copies().find(|(_, copy)| !copy.writes.is_empty()).map(|(node, _)| node);
            if let Some(node) = writing {
                self.perform(&Action::Settle { node, writes: 1 }, bounds);
            } else if !self.network.is_empty() {
                self.perform(&Action::Deliver { message: 0, again: false }, bounds);
            } else {
                return;
            }
        }

        self.note_fault("messages without end");
    }

    /// Ends all failures and demands that a change of members completes, that a new compute can
    /// write, and that every member gets all of its WAL. Returns what is missing, if anything.
    pub fn heal(&mut self, bounds: &Bounds) -> Option<&'static str> {
        // Recovery is impossible without a quorum, or if no disk holds the committed WAL any more.
        let is_somewhere =
            self.copies().any(|(_, copy)| copy.disk.wal.starts_with(&self.committed));
        if !self.has_quorum() || !is_somewhere {
            return None;
        }

        self.computes.push(Compute::new());
        let compute = self.computes.len() - 1;
        let mut written = 0;

        for round in 0..ROUNDS_MAX {
            self.calm_down(bounds);
            self.advance_change(bounds);
            self.calm_down(bounds);

            let core = &self.computes[compute].core;
            let end = core.end_lsn();
            let all_is_committed = core.commit_lsn() == end;
            if core.phase() != Phase::Leader {
                self.perform(&Action::Campaign { compute }, bounds);
            } else if all_is_committed && written < 2 {
                written += 1;
                self.perform(&Action::Extend { compute }, bounds);
            } else if all_is_committed
                && self.is_settled()
                && self.acceptors().all(|acceptor| acceptor.commit_lsn() == end)
            {
                return None;
            } else if round % 5 == 4 {
                (0..self.nodes.len())
                    .for_each(|node| self.perform(&Action::Connect { compute, node }, bounds));
            } else {
                self.perform(&Action::Announce { compute }, bounds);
            }
        }

        Some("no progress after all trouble had ended")
    }
}
