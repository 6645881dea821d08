//! The steps that a world consists of. The model checker tries all of them, the simulation draws
//! them, and a failing run is a list of them.

/// One step of the world.
#[expect(missing_docs, reason = "each variant's text speaks of its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A compute connects, or connects again, to a node.
    Connect { compute: usize, node: usize },
    /// A compute asks for votes.
    Campaign { compute: usize },
    /// A leader writes a record.
    Extend { compute: usize },
    /// A leader tells its followers what is committed.
    Announce { compute: usize },
    /// A message arrives. If `again`, it stays in flight and will arrive once more.
    Deliver { message: usize, again: bool },
    /// A message gets lost.
    Lose { message: usize },
    /// A node's oldest writes reach the disk, and the node hears of it.
    Settle { node: usize, writes: usize },
    /// A node crashes and starts again. Of its oldest write `kept` records reached the disk.
    Crash { node: usize, kept: u64 },
    /// A node comes back with an empty disk.
    Wipe { node: usize },
    /// A snapshot of a node's disk is made.
    TakeSnapshot { node: usize },
    /// A node comes back with the snapshot in place of its disk.
    RestoreSnapshot { node: usize },
    /// The pageserver applies what is committed.
    Ingest,
    /// The current states of all members are recorded, to be delivered late.
    RecordPeerStates,
    /// A node hears the states of the others: their current states, or if `late`, the recorded
    /// ones.
    Gossip { node: usize, late: bool },
    /// An operator decides that the node `joining` shall replace the member with the number
    /// `leaving`. A node with an emptied disk may replace itself.
    Replace { leaving: usize, joining: usize },
    /// A new member copies the timeline.
    Join { node: usize, donor: usize },
    /// A node is told of the newest configuration.
    Tell { node: usize },
    /// The new members shall go on alone, if they can.
    HandOver,
    /// The change is taken back: the old members go on alone.
    TakeBack,
    /// The control plane restarts, and has forgotten what members told it.
    RestartControlPlane,
    /// A node that is no member any more deletes the timeline.
    Retire { node: usize },
}
