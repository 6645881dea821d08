//! What must hold in every world, and the faults that can be put back.

/// What must hold. "At rest" means that no fault has begun or ended, and no command was given, for
/// some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// Two hosts never start a branch's primary with the same generation.
    GenerationHasOneHost,
    /// A port that has led to one branch never leads to another.
    PortsAreNotReused,
    /// Each leader has all acknowledged commits, and a recovery keeps those that a member, the
    /// archive or the pageserver still has.
    CommitsAreKept,
    /// No branch is written whose ancestors have lost the WAL at its branch points.
    BranchesKeepTheirPast,
    /// No timeline is deleted while a branch stands on it.
    NeededDataStays,
    /// A branch stands only on timelines of its own project, and no project is forgotten before its
    /// branches.
    BranchesStayInTheirProject,
    /// No branch, and no deleted project, loses its data before its time has really come.
    NothingExpiresEarly,
    /// A primary that has a successor answers no query for longer than 15 seconds.
    DeposedPrimariesEnd,
    /// Work moves only from a node that has some trouble, or on request. A cut link is trouble only
    /// where it takes the quorum or the pageserver from an endpoint, or the readers from the
    /// pageserver. At its ends, two hosts that are slow in turn may look like such a loss.
    HealthyWorkStays,
    /// An endpoint that is known to sleep is not started by a move.
    SleepersStayAsleep,
    /// No client gets into a primary whose branch is not prepared.
    PreparationComesFirst,
    /// At rest, an endpoint serves if an outage of the store is the only fault, and all nodes have
    /// seen the newest roster and catalog.
    OutagesStopNothing,
    /// Work that moves together is spread evenly.
    MovesSpreadEvenly,
    /// No plan gives a node more endpoints than it takes.
    NodesAreNotOverfilled,
    /// A pageserver leaves a drained node in a cluster without faults only after it has flushed,
    /// or has tried for as long as a drain waits.
    DrainsFlushFirst,
    /// Safekeepers refuse at most two starts of an endpoint in a row.
    FencedStartsEnd,
    /// A new epoch of the catalog, which leaves objects for ever, begins only when another node
    /// takes control or runs a command.
    CatalogStaysSmall,
    /// A worker cannot change an operation that has moved to another node.
    OperationsHaveOneWorker,
    /// Unless a project is moving, its pageserver has all its timelines.
    TimelinesAreWithTheirProject,
    /// A restore succeeds in a cluster without faults.
    RestoresSucceed,
    /// At rest, at most one node is in control, but for three seconds in all.
    OneController,
    /// At rest, some node is in control if an able majority has one that could be.
    SomeController,
    /// At rest, the node in control has the right time if one that could be has.
    ControllerHasRightClock,
    /// At rest, all endpoints serve within 25 seconds, if a majority, able hosts and the store can
    /// reach each other. It may take a minute where endpoints have to find out which hosts are
    /// broken, and an endpoint does without an extension while it avoids the hosts that have it.
    /// Where some able host is full, endpoints may wait for room.
    EndpointsServe,
    /// At rest, a node that takes clients can lead them to their endpoint.
    ClientsAreNotTrapped,
    /// Once all faults have ended, every operation ends, and nothing is left to do.
    PlanRunsOut,
}

/// A way in which a control plane can go wrong. Most of them were faults of an earlier version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The move of a project ends although only some of its timelines were handed over.
    MoveEndsEarly,
    /// A move leaves the generation as it is.
    MoveKeepsGeneration,
    /// A new endpoint gets the lowest free port.
    LowestFreePort,
    /// A deleted parent's timeline goes at once.
    ParentGoesAtOnce,
    /// Expiry goes by the clock alone.
    ClockIsTrusted,
    /// A node without a majority keeps its computes.
    LoneHostKeepsServing,
    /// Time without the object store counts as a failure of the pageserver.
    OutageBlamesPageserver,
    /// Moves that are decided together go by the loads before all of them.
    LoadsAreStale,
    /// Nodes report no capacity.
    CapacityIsUnseen,
    /// A drain stops the pageserver while it flushes.
    DrainDoesNotWait,
    /// A fenced start does not learn the safekeepers' generation.
    GenerationIsNotLearned,
    /// Each start is a put by the endpoint's node.
    HostsWriteCatalog,
    /// Only its own node knows of a restore.
    OperationsAreNotShared,
    /// Nodes pass on no reports.
    ReportsAreNotPassedOn,
    /// Nothing compares the clocks.
    ClocksAreNotCompared,
    /// A disk that hangs goes unnoticed.
    HungDiskIsUnseen,
    /// A host with a full disk takes starts, and their failures are forgotten.
    FullDiskIsUnseen,
    /// The same for a host without the cluster's major.
    MissingMajorIsUnseen,
    /// Nodes report no major but the first project's.
    OtherMajorsAreUnseen,
    /// Nothing compares the extensions.
    MissingExtensionIsUnseen,
    /// The quorum changes even if its new members do not answer, and never goes back.
    QuorumChangesBlindly,
    /// A move waits for a node that cannot read of it.
    MoveWaitsForOldHost,
    /// A node that is cut off takes clients.
    CutOffHostTakesClients,
    /// A node that has left stays on the roster.
    LeaversStay,
    /// Only its own node knows that an endpoint sleeps.
    SleepIsUnseen,
    /// Nothing asks a primary that serves whether it can commit.
    WaitingCommitsAreUnseen,
    /// A read from a slow store runs into its timeout.
    SlowStoreCountsAsAway,
    /// A node that starts has no catalog until it reaches the store.
    NoCopyOfCatalog,
    /// A node does not wait until the catalog says that a branch is prepared.
    ClientsComeBeforeConfirmation,
    /// A recovery goes on from a surviving disk although the archive has more.
    SurvivorIgnoresArchive,
    /// A change of the quorum waits for a timeline with too few intact copies.
    DamageHoldsUpQuorum,
    /// A recovery that fails holds up all later ones.
    RecoveriesWaitInLine,
    /// A branch goes on although its parent resumes before the branch point.
    LostBranchPointsStay,
}

impl Flaw {
    /// Each flaw, with the invariant that it breaks.
    pub const ALL: [(Flaw, Invariant); 32] = [
        (Flaw::MoveKeepsGeneration, Invariant::GenerationHasOneHost),
        (Flaw::LowestFreePort, Invariant::PortsAreNotReused),
        (Flaw::ParentGoesAtOnce, Invariant::NeededDataStays),
        (Flaw::ClockIsTrusted, Invariant::NothingExpiresEarly),
        (Flaw::LoneHostKeepsServing, Invariant::DeposedPrimariesEnd),
        (Flaw::OutageBlamesPageserver, Invariant::HealthyWorkStays),
        (Flaw::LoadsAreStale, Invariant::MovesSpreadEvenly),
        (Flaw::CapacityIsUnseen, Invariant::NodesAreNotOverfilled),
        (Flaw::DrainDoesNotWait, Invariant::DrainsFlushFirst),
        (Flaw::GenerationIsNotLearned, Invariant::FencedStartsEnd),
        (Flaw::HostsWriteCatalog, Invariant::CatalogStaysSmall),
        (Flaw::OperationsAreNotShared, Invariant::RestoresSucceed),
        (Flaw::ReportsAreNotPassedOn, Invariant::OneController),
        (Flaw::ClocksAreNotCompared, Invariant::ControllerHasRightClock),
        (Flaw::HungDiskIsUnseen, Invariant::EndpointsServe),
        (Flaw::FullDiskIsUnseen, Invariant::EndpointsServe),
        (Flaw::MissingMajorIsUnseen, Invariant::EndpointsServe),
        (Flaw::OtherMajorsAreUnseen, Invariant::EndpointsServe),
        (Flaw::MissingExtensionIsUnseen, Invariant::EndpointsServe),
        (Flaw::QuorumChangesBlindly, Invariant::EndpointsServe),
        (Flaw::MoveWaitsForOldHost, Invariant::EndpointsServe),
        (Flaw::CutOffHostTakesClients, Invariant::ClientsAreNotTrapped),
        (Flaw::LeaversStay, Invariant::PlanRunsOut),
        (Flaw::SleepIsUnseen, Invariant::SleepersStayAsleep),
        (Flaw::WaitingCommitsAreUnseen, Invariant::EndpointsServe),
        (Flaw::SlowStoreCountsAsAway, Invariant::SomeController),
        (Flaw::NoCopyOfCatalog, Invariant::OutagesStopNothing),
        (Flaw::ClientsComeBeforeConfirmation, Invariant::PreparationComesFirst),
        (Flaw::SurvivorIgnoresArchive, Invariant::CommitsAreKept),
        (Flaw::DamageHoldsUpQuorum, Invariant::PlanRunsOut),
        (Flaw::RecoveriesWaitInLine, Invariant::EndpointsServe),
        (Flaw::LostBranchPointsStay, Invariant::BranchesKeepTheirPast),
    ];
}

/// An invariant that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which one.
    pub invariant: Invariant,
    /// What was seen.
    pub details: String,
}
