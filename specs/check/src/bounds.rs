//! How large a world may get, what may go wrong in it, and which rule it lacks.

/// Position at which every log begins. One record is one unit of LSN.
pub const START: u64 = 1;

/// How large a world may get, and how much may go wrong in it.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Members of the quorum at first.
    pub nodes: usize,
    /// Further nodes, which may join the quorum.
    pub spares: usize,
    /// How often the quorum's members may change.
    pub member_changes: u32,
    /// Whether a change may be taken back. A node that was to join may then be chosen again, with
    /// the copy that it has got meanwhile.
    pub take_backs: bool,
    /// Proposers; each is one start of a compute.
    pub computes: usize,
    /// Highest term that anyone campaigns for.
    pub terms: u64,
    /// Most records in a log.
    pub records: u64,
    /// Crashes of safekeepers.
    pub crashes: u32,
    /// Disks that lose everything.
    pub wipes: u32,
    /// Disks that return to an earlier state of theirs.
    pub rollbacks: u32,
    /// Whether the object store answers when a node starts, so that it can tell that a disk has
    /// returned to an earlier state.
    pub object_store_answers: bool,
    /// Whether members exchange their states.
    pub gossip: bool,
    /// Messages between two parties arrive in order, and a disk settles all of its writes at once,
    /// as in production. This leaves far fewer worlds.
    pub orderly: bool,
    /// The rule that is missing, to see that it is needed.
    pub mutation: Option<Mutation>,
}

impl Bounds {
    /// A quorum with fixed members and room for most kinds of failure. Simulations start from these
    /// bounds.
    pub const SIMULATED: Bounds = Bounds {
        nodes: 3,
        spares: 0,
        member_changes: 0,
        take_backs: false,
        computes: 3,
        terms: 12,
        records: 12,
        crashes: 6,
        wipes: 0,
        rollbacks: 0,
        object_store_answers: true,
        gossip: true,
        orderly: false,
        mutation: None,
    };
}

/// Rules that can be taken away. Each text says what happens then; `docs/internals/hazards.md`
/// explains the hazards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// H-D2: a wiped disk keeps its vote.
    WipedDiskVotes,
    /// H-D3: a vote leaves before its term is on disk.
    VoteBeforeDurable,
    /// H-D3: a vote leaves out WAL that is still on its way to the disk, and will be acknowledged
    /// to the old leader.
    VoteForgetsWritesUnderWay,
    /// H-D4: truncation only moves the log's end, and leaves the bytes after it.
    StaleTailStays,
    /// H-D17: commit positions are believed from members whose logs end in other terms.
    CommitByHearsay,
    /// H-D18: WAL received from a later leader counts as acknowledged to the earlier one.
    AnyCopyCommits,
    /// H-D16: new members decide alone at once, without a time in which old and new decide
    /// together.
    NoJointMajority,
    /// H-D16: new members may vote in terms that were led before they came.
    JoinersForgetTerms,
    /// H-D16: what old members said before they were told of the change counts as if they had said
    /// it after.
    EarlyReportsCount,
    /// H-D16: new members take over without what the old ones have.
    JoinersStayBehind,
    /// H-N1: a disk that returned to an earlier state keeps its vote, as if it had forgotten
    /// nothing.
    OldDiskVotes,
    /// H-N3: what the pageserver has applied is not compared with the elected log.
    NothingCompared,
}
