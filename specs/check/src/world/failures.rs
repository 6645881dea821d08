//! What happens to disks: writes settle, nodes crash, and disks are lost or return to an earlier
//! state.

use consensus::{Change, Event, ProposerEvent, Standing};
use types::{Lsn, NodeId};

use super::{Node, TimelineCopy, World};
use crate::bounds::{Bounds, Mutation};
use crate::disk::Disk;

impl World {
    /// A node's oldest write reaches the disk, and the replies that waited for it are sent.
    pub(super) fn settle(&mut self, node: usize, bounds: &Bounds) {
        let Some(copy) = &mut self.nodes[node].copy else { return };
        let Some((id, change, content)) = copy.writes.pop_front() else { return };
        copy.disk.apply(&change, &content, bounds.mutation);
        copy.acceptor.step(Event::Persisted(id));

        let replies = std::mem::take(&mut copy.held_replies);
        let (free, held): (Vec<_>, Vec<_>) =
            replies.into_iter().partition(|(after, ..)| *after <= id);
        copy.held_replies = held;
        free.into_iter().for_each(|(_, party, reply)| self.answer(node, party, reply, bounds));
    }

    /// A node loses all writes that have not settled, except `kept` records of the oldest, and
    /// starts again.
    pub(super) fn crash(&mut self, node: usize, kept: u64, bounds: &Bounds) {
        self.crashes += 1;
        let Some(mut copy) = self.nodes[node].copy.take() else { return };

        match copy.writes.pop_front() {
            Some((_, Change::Append { from, to }, content)) if kept > 0 => {
                let kept = kept.min(to.bytes_since(from));
                let torn = Change::Append { from, to: Lsn(from.0 + kept) };
                copy.disk.apply(&torn, &content[..kept as usize].to_vec(), bounds.mutation);
            }
            Some((_, change, content)) if kept > 0 => {
                copy.disk.apply(&change, &content, bounds.mutation)
            }
            _ => {}
        }

        copy.disk.recover(bounds.mutation);
        self.restart(node, Some(copy.disk), bounds);
    }

    /// A node comes back with this on its disk.
    fn restart(&mut self, node: usize, disk: Option<Disk>, bounds: &Bounds) {
        let standing = match bounds.mutation {
            Some(Mutation::OldDiskVotes | Mutation::WipedDiskVotes) => Standing::InStep,
            _ if bounds.object_store_answers => Standing::Listed,
            _ => Standing::Unknown,
        };

        let Node { member, copy, .. } = &mut self.nodes[node];
        *copy = disk.map(|disk| TimelineCopy::open(*member, disk, standing));

        for compute in 0..self.computes.len() {
            self.tell_compute(compute, ProposerEvent::Disconnected(NodeId(node as u32)), bounds);
        }
    }

    pub(super) fn wipe(&mut self, node: usize, bounds: &Bounds) {
        self.wipes += 1;
        if bounds.mutation == Some(Mutation::WipedDiskVotes) {
            let empty = self.nodes[node]
                .copy
                .as_ref()
                .map(|copy| Disk::empty(copy.disk.saved.configuration.clone()));
            return self.restart(node, empty, bounds);
        }
        self.become_new_member(node, bounds);
    }

    /// A node comes back as another member, which has no vote and no timeline.
    pub(super) fn become_new_member(&mut self, node: usize, bounds: &Bounds) {
        self.nodes[node].member.incarnation.0[0] += 1;
        self.nodes[node].snapshot = None;
        self.restart(node, None, bounds);
    }

    pub(super) fn take_snapshot(&mut self, node: usize) {
        self.nodes[node].snapshot = self.nodes[node].copy.as_ref().map(|copy| copy.disk.clone());
    }

    /// A node comes back with an earlier state of its disk.
    pub(super) fn restore_snapshot(&mut self, node: usize, bounds: &Bounds) {
        let Node { member, copy: Some(copy), snapshot: Some(snapshot) } = &self.nodes[node] else {
            return;
        };

        let member = *member;
        let mut snapshot = snapshot.clone();
        // So little is missing that the object store may not notice: the disk's last renewal of its
        // registration can be older than the snapshot.
        let is_recent = snapshot.saved.term == copy.disk.saved.term
            && snapshot.saved.configuration == copy.disk.saved.configuration
            && self.applied.lsn == self.committed_lsn();

        self.rollbacks += 1;
        // What the node sent before the restore is no longer delivered.
        self.network.retain(|message| message.member != member);
        self.recorded_peer_states.retain(|state| state.member != member);

        if bounds.object_store_answers
            && !is_recent
            && bounds.mutation != Some(Mutation::OldDiskVotes)
        {
            return self.become_new_member(node, bounds);
        }

        snapshot.recover(bounds.mutation);
        self.restart(node, Some(snapshot), bounds);
    }
}
