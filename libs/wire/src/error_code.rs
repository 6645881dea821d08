//! The codes of all errors that the management APIs return. Programs rely on them, so none is ever
//! renamed.

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal,)*) => {
        /// The kind of an [`ApiError`](crate::http::ApiError).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
        }

        impl ErrorCode {
            /// The code as an answer's JSON has it.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(ErrorCode::$name => $code,)*
                }
            }
        }
    };
}

error_codes! {
    /// The token is missing, invalid or expired, or does not cover this request.
    Authentication = "authentication",
    /// An API key has this name already, or there are too many.
    ApiKeyExists = "api_key_exists",
    /// An API key cannot have this name or this scope.
    ApiKeyInvalid = "api_key_invalid",
    /// There is no such API key.
    ApiKeyNotFound = "api_key_not_found",
    /// The cluster has no certificate authority yet, or this node lacks its key.
    AuthorityMissing = "authority_missing",
    /// The node that is in control cannot be reached.
    ControlUnreachable = "control_unreachable",
    /// The branch holds a source's WAL, so it cannot be changed.
    BranchFollowed = "branch_followed",
    /// The source cannot be imported, or the project was not imported.
    ImportRefused = "import_refused",
    /// No operation has this id, or it has ended long ago.
    OperationNotFound = "operation_not_found",
    /// Another operation is in the way.
    OperationUnderWay = "operation_under_way",
    /// The import has not ended yet.
    ImportUnfinished = "import_unfinished",
    /// The source may have commits that Varve lacks.
    SourceAhead = "source_ahead",
    /// That cannot be a domain.
    DomainInvalid = "domain_invalid",
    /// The endpoint was stopped on purpose, so no client starts it.
    EndpointStopped = "endpoint_stopped",
    /// Postgres would not let this role into this database.
    LoginRefused = "login_refused",
    /// Postgres has refused a change of a role or a database.
    PostgresRefused = "postgres_refused",
    /// A role or a database cannot have this name.
    NameInvalid = "name_invalid",
    /// There is no such role.
    RoleNotFound = "role_not_found",
    /// The role has rights that only an administrator gives, or is the project's owner.
    RoleProtected = "role_protected",
    /// Varve has not generated the role's present password, or no node has the key to it.
    PasswordUnknown = "password_unknown",
    /// There is no such database.
    DatabaseNotFound = "database_not_found",
    /// There is no such endpoint.
    EndpointNotFound = "endpoint_not_found",
    /// The branch has an endpoint of this kind already.
    EndpointExists = "endpoint_exists",
    /// The request asks for something that Neon has and Varve has not.
    Unsupported = "unsupported",
    /// The branch was restored, replaced or started during the request.
    BranchChanged = "branch_changed",
    /// A branch has this name already.
    BranchExists = "branch_exists",
    /// Other branches were made from this one.
    BranchHasChildren = "branch_has_children",
    /// The branch has no parent to be reset to.
    BranchHasNoParent = "branch_has_no_parent",
    /// The branch exists only for one query of the past.
    BranchIsEphemeral = "branch_is_ephemeral",
    /// The branch `main` cannot be deleted or renamed.
    BranchIsMain = "branch_is_main",
    /// A branch cannot have this name.
    BranchNameInvalid = "branch_name_invalid",
    /// Only an ephemeral branch can be renewed.
    BranchNotEphemeral = "branch_not_ephemeral",
    /// There is no such branch.
    BranchNotFound = "branch_not_found",
    /// The branch is protected against the loss of its data.
    BranchProtected = "branch_protected",
    /// The pageserver cannot answer yet.
    Busy = "busy",
    /// Other control planes keep changing the catalog.
    CatalogContended = "catalog_contended",
    /// Another control plane has just bootstrapped the cluster.
    CatalogExists = "catalog_exists",
    /// That cannot be the name or the value of a setting of Postgres.
    SettingInvalid = "setting_invalid",
    /// In this cluster the quorum changes with its nodes.
    ClusterHasNodes = "cluster_has_nodes",
    /// The request contradicts what the pageserver has stored.
    Conflict = "conflict",
    /// The data directory cannot be imported.
    DataDirectoryRefused = "data_directory_refused",
    /// The safekeeper's disk has no room for this.
    DiskFull = "disk_full",
    /// The safekeeper that was to supply a copy did not supply it.
    Donor = "donor",
    /// The length of time is out of range.
    DurationInvalid = "duration_invalid",
    /// The endpoint did not start.
    EndpointStartFailed = "endpoint_start_failed",
    /// The endpoint still runs its branch script. The same request waits again.
    ScriptRunning = "script_running",
    /// The endpoint's branch script has failed.
    ScriptFailed = "script_failed",
    /// The endpoint did not stop in time.
    EndpointStopFailed = "endpoint_stop_failed",
    /// A newer writer has taken over.
    Fenced = "fenced",
    /// The text does not name a relation's file.
    FileInvalid = "file_invalid",
    /// The server has failed.
    Internal = "internal",
    /// The pageserver cannot make sense of the request.
    Invalid = "invalid",
    /// The quorum in the request cannot be used.
    InvalidMembership = "invalid_membership",
    /// The requested part of the WAL is not a valid range.
    InvalidPart = "invalid_part",
    /// The description of the timeline cannot be used.
    InvalidTimeline = "invalid_timeline",
    /// The LSN lies before the timeline's start.
    LsnBeforeStart = "lsn_before_start",
    /// The LSN lies before the retention period.
    LsnExpired = "lsn_expired",
    /// The LSN lies after the end of the WAL.
    LsnInFuture = "lsn_in_future",
    /// The WAL at this LSN is not committed yet.
    LsnNotCommitted = "lsn_not_committed",
    /// The path does not take this HTTP method.
    MethodNotAllowed = "method_not_allowed",
    /// The time has not come yet.
    MomentInFuture = "moment_in_future",
    /// The text is neither an LSN nor a time.
    MomentInvalid = "moment_invalid",
    /// The time lies before the branch's history.
    MomentTooEarly = "moment_too_early",
    /// The safekeeper has no WAL archive.
    NoArchive = "no_archive",
    /// The compute cannot hand over its pages.
    NoHandover = "no_handover",
    /// No node can run the endpoint now.
    NoNode = "no_node",
    /// All ports for endpoints are taken.
    NoPort = "no_port",
    /// Too few safekeepers answer.
    NoQuorum = "no_quorum",
    /// A node runs a version that cannot do this.
    NodeOutdated = "node_outdated",
    /// The safekeeper is not a member of this quorum.
    NotAMember = "not_a_member",
    /// The WAL is not in the archive.
    NotArchived = "not_archived",
    /// The node that answers reaches no such node.
    NodeNotFound = "node_not_found",
    /// The pageserver has no such timeline, relation or block.
    NotFound = "not_found",
    /// The cluster has not been bootstrapped yet.
    NotInitialised = "not_initialised",
    /// The object store cannot be used.
    ObjectStore = "object_store",
    /// The object store has an older catalog than was seen before.
    ObjectStoreOlder = "object_store_older",
    /// The request was decided on an outdated catalog.
    OldCatalog = "old_catalog",
    /// The request names an outdated quorum.
    OldQuorum = "old_quorum",
    /// The API has no such path.
    PathNotFound = "path_not_found",
    /// No node has the major of Postgres that is needed.
    PostgresMissing = "postgres_missing",
    /// The project is deleted, and can still be recovered.
    ProjectDeleted = "project_deleted",
    /// A project has this name already, perhaps a deleted one.
    ProjectExists = "project_exists",
    /// A project cannot have this name or this setting.
    ProjectInvalid = "project_invalid",
    /// That is not possible in the project `default`.
    ProjectIsFirst = "project_is_first",
    /// Only a deleted project can be recovered.
    ProjectNotDeleted = "project_not_deleted",
    /// There is no such project.
    ProjectNotFound = "project_not_found",
    /// The quorum has changed during the request.
    QuorumChanged = "quorum_changed",
    /// These members would not make a valid quorum.
    QuorumInvalid = "quorum_invalid",
    /// A majority of the safekeepers' disks is lost.
    QuorumLost = "quorum_lost",
    /// The quorum is intact, so there is nothing to recover.
    QuorumNotLost = "quorum_not_lost",
    /// The request's path, query or body cannot be read.
    RequestMalformed = "request_malformed",
    /// The request's body did not arrive in time.
    RequestTimeout = "request_timeout",
    /// The safekeeper's disk is a member already.
    SafekeeperIsMember = "safekeeper_is_member",
    /// There is no such safekeeper.
    SafekeeperNotFound = "safekeeper_not_found",
    /// A change of the quorum is under way.
    SafekeepersChanging = "safekeepers_changing",
    /// A safekeeper or the pageserver has refused; the message is its own.
    Storage = "storage",
    /// A safekeeper or the pageserver does not answer.
    StorageUnreachable = "storage_unreachable",
    /// The time lies before the history that the pageserver keeps.
    TimeBeforeHistory = "time_before_history",
    /// The time lies after the pageserver's present.
    TimeInFuture = "time_in_future",
    /// The timeline has been deleted.
    TimelineDeleted = "timeline_deleted",
    /// The timeline exists with another beginning.
    TimelineDiffers = "timeline_differs",
    /// The timeline has no WAL yet.
    TimelineEmpty = "timeline_empty",
    /// The timeline exists already.
    TimelineExists = "timeline_exists",
    /// The safekeeper has no such timeline.
    TimelineNotFound = "timeline_not_found",
    /// The safekeeper's files of this timeline are damaged.
    TimelineQuarantined = "timeline_quarantined",
    /// The safekeeper has stopped this timeline.
    TimelineStopped = "timeline_stopped",
    /// Another request has removed tombstones meanwhile.
    TombstonesChanged = "tombstones_changed",
    /// The quorum would have too few members.
    TooFewSafekeepers = "too_few_safekeepers",
    /// The project has all the branches that it may have.
    TooManyBranches = "too_many_branches",
    /// The safekeeper does not know the one that is to supply a copy.
    UnknownDonor = "unknown_donor",
    /// Stored data cannot be read.
    Unreadable = "unreadable",
    /// The safekeeper lacks WAL that this request needs.
    WalBehind = "wal_behind",
}
