//! The codes of all errors that the management APIs return. Programs rely on them, so none is ever
//! renamed.

macro_rules! error_codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal $(=> $hint:expr)?,)*) => {
        /// The kind of an error of a management API.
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

            /// What to do about such an error. There is no hint where the message names a mistake
            /// in the request, and for errors that only Varve's own processes get.
            pub const fn hint(self) -> Option<&'static str> {
                match self {
                    $($(ErrorCode::$name => Some($hint),)?)*
                    _ => None,
                }
            }
        }
    };
}

const AGAIN: &str = "try again in a moment";
const CHECK_FIRST: &str = "check what has changed, and repeat the request if it is still right";
const EARLIER: &str = "choose an earlier moment";
const LATER: &str = "choose a later moment, within the retention period";
const OTHER_NAME: &str = "choose another name";
const ROUTES: &str = "/v1/openapi.json describes all requests";
const STATUS: &str = "'varve status' shows what is wrong";

error_codes! {
    /// The token is missing, invalid or expired, or does not cover this request.
    Authentication = "authentication" => "use a key or a token that covers this request",
    /// The branch's history has no commit with this name.
    CommitNotFound = "commit_not_found" => "'varve commits --branch BRANCH' lists them",
    /// A commit cannot be reverted with certainty, and nothing was changed.
    UndoRefused = "undo_refused",
    /// No commit can be named at which the answer to a query has changed.
    BisectRefused = "bisect_refused",
    /// An API key has this name already, or there are too many.
    ApiKeyExists = "api_key_exists" => "choose another name, or revoke a key",
    /// An API key cannot have this name or this scope.
    ApiKeyInvalid = "api_key_invalid",
    /// There is no such API key.
    ApiKeyNotFound = "api_key_not_found" => "'varve api-key list' shows all",
    /// The cluster has no certificate authority yet, or this node lacks its key.
    AuthorityMissing = "authority_missing" => STATUS,
    /// The node that is in control cannot be reached.
    ControlUnreachable = "control_unreachable" => CHECK_FIRST,
    /// The branch holds a source's WAL, so it cannot be changed.
    BranchFollowed = "branch_followed" => "work on a branch of it, or run 'varve promote'",
    /// The source cannot be imported, or the project was not imported.
    ImportRefused = "import_refused",
    /// No operation has this id, or it has ended long ago.
    OperationNotFound = "operation_not_found" => "'varve operation list' shows all",
    /// Another operation is in the way.
    OperationUnderWay = "operation_under_way" => "wait for the other operation, or cancel it",
    /// The import has not ended yet.
    ImportUnfinished = "import_unfinished" => "'varve import --project PROJECT' tells more",
    /// The source may have commits that Varve lacks.
    SourceAhead = "source_ahead" => "stop the source cleanly, or give --force",
    /// A refresh would replace a `main` that is protected, promoted or was written to.
    MainHasWork = "main_has_work" => "give --keep-as",
    /// The data is older than the request allows.
    DataTooOld = "data_too_old" => "'varve refresh' makes a new copy",
    /// That cannot be a domain.
    DomainInvalid = "domain_invalid",
    /// The endpoint was stopped on purpose, so no client starts it.
    EndpointStopped = "endpoint_stopped" => "'varve endpoint start BRANCH' starts it",
    /// Postgres would not let this role into this database.
    LoginRefused = "login_refused",
    /// Postgres has refused a change of a role or a database.
    PostgresRefused = "postgres_refused",
    /// A role or a database cannot have this name.
    NameInvalid = "name_invalid" => OTHER_NAME,
    /// There is no such role.
    RoleNotFound = "role_not_found" => "'varve role list --branch BRANCH' shows all",
    /// The role has rights that only an administrator gives, or is the project's owner.
    RoleProtected = "role_protected",
    /// Varve has not generated the role's present password, or no node has the key to it.
    PasswordUnknown = "password_unknown",
    /// There is no such database.
    DatabaseNotFound = "database_not_found" => "'varve database list --branch BRANCH' shows all",
    /// There is no such endpoint.
    EndpointNotFound = "endpoint_not_found" => "'varve endpoint list --project PROJECT' shows all",
    /// The branch has an endpoint of this kind already.
    EndpointExists = "endpoint_exists",
    /// The request asks for something that Neon has and Varve has not.
    Unsupported = "unsupported",
    /// The branch was restored, replaced or started during the request.
    BranchChanged = "branch_changed" => CHECK_FIRST,
    /// A branch has this name already.
    BranchExists = "branch_exists" => OTHER_NAME,
    /// Other branches were made from this one.
    BranchHasChildren = "branch_has_children" => "delete its children first",
    /// The branch has no parent to be reset to.
    BranchHasNoParent = "branch_has_no_parent",
    /// The branch exists only for one query of the past.
    BranchIsEphemeral = "branch_is_ephemeral",
    /// The branch `main` cannot be deleted or renamed.
    BranchIsMain = "branch_is_main",
    /// A branch cannot have this name.
    BranchNameInvalid = "branch_name_invalid" => OTHER_NAME,
    /// Only an ephemeral branch can be renewed.
    BranchNotEphemeral = "branch_not_ephemeral",
    /// There is no such snapshot.
    SnapshotNotFound = "snapshot_not_found" => "'varve snapshot list --project PROJECT' shows all",
    /// The cluster has no store for backups.
    BackupsOff = "backups_off" => "'varve backup set' names one",
    /// The store of the backups cannot be used, or has the backups of another cluster or key.
    BackupStore = "backup_store",
    /// There is no such branch.
    BranchNotFound = "branch_not_found" => "'varve branch list --project PROJECT' shows all",
    /// The branch is protected against the loss of its data.
    BranchProtected = "branch_protected"
        => "'varve branch set BRANCH --protected=false' lifts that",
    /// The pageserver cannot answer yet.
    Busy = "busy" => AGAIN,
    /// Other control planes keep changing the catalog.
    CatalogContended = "catalog_contended" => AGAIN,
    /// Another control plane has just bootstrapped the cluster.
    CatalogExists = "catalog_exists",
    /// That cannot be the name or the value of a setting of Postgres.
    SettingInvalid = "setting_invalid",
    /// In this cluster the quorum changes with its nodes.
    ClusterHasNodes = "cluster_has_nodes" => "add or remove nodes with 'varve node'",
    /// The request contradicts what the pageserver has stored.
    Conflict = "conflict",
    /// The data directory cannot be imported.
    DataDirectoryRefused = "data_directory_refused",
    /// The safekeeper's disk has no room for this.
    DiskFull = "disk_full" => STATUS,
    /// The safekeeper that was to supply a copy did not supply it.
    Donor = "donor",
    /// The length of time is out of range.
    DurationInvalid = "duration_invalid",
    /// The endpoint did not start.
    EndpointStartFailed = "endpoint_start_failed" => STATUS,
    /// The endpoint still runs its branch script. The same request waits again.
    ScriptRunning = "script_running" => AGAIN,
    /// The endpoint's branch script has failed.
    ScriptFailed = "script_failed" => "correct the script with 'varve project script'",
    /// The endpoint did not stop in time.
    EndpointStopFailed = "endpoint_stop_failed" => STATUS,
    /// A newer writer has taken over.
    Fenced = "fenced",
    /// The text does not name a relation's file.
    FileInvalid = "file_invalid",
    /// The server has failed.
    Internal = "internal" => "search the logs for the request's id",
    /// The pageserver cannot make sense of the request.
    Invalid = "invalid",
    /// The quorum in the request cannot be used.
    InvalidMembership = "invalid_membership",
    /// The requested part of the WAL is not a valid range.
    InvalidPart = "invalid_part",
    /// The description of the timeline cannot be used.
    InvalidTimeline = "invalid_timeline",
    /// The LSN lies before the timeline's start.
    LsnBeforeStart = "lsn_before_start" => LATER,
    /// The LSN lies before the retention period.
    LsnExpired = "lsn_expired" => LATER,
    /// The LSN lies after the end of the WAL.
    LsnInFuture = "lsn_in_future" => EARLIER,
    /// The WAL at this LSN is not committed yet.
    LsnNotCommitted = "lsn_not_committed" => AGAIN,
    /// The path does not take this HTTP method.
    MethodNotAllowed = "method_not_allowed" => ROUTES,
    /// The time has not come yet.
    MomentInFuture = "moment_in_future" => EARLIER,
    /// The text is neither an LSN nor a time.
    MomentInvalid = "moment_invalid",
    /// The time lies before the branch's history.
    MomentTooEarly = "moment_too_early" => LATER,
    /// The safekeeper has no WAL archive.
    NoArchive = "no_archive",
    /// The compute cannot hand over its pages.
    NoHandover = "no_handover",
    /// No node can run the endpoint now.
    NoNode = "no_node" => STATUS,
    /// All ports for endpoints are taken.
    NoPort = "no_port" => "delete some branches",
    /// Too few safekeepers answer.
    NoQuorum = "no_quorum" => STATUS,
    /// A node runs a version that cannot do this.
    NodeOutdated = "node_outdated" => "upgrade or remove that node",
    /// The safekeeper is not a member of this quorum.
    NotAMember = "not_a_member",
    /// The WAL is not in the archive.
    NotArchived = "not_archived",
    /// The node that answers reaches no such node.
    NodeNotFound = "node_not_found" => "'varve status' shows all nodes",
    /// The pageserver has no such timeline, relation or block.
    NotFound = "not_found",
    /// The cluster has not been bootstrapped yet.
    NotInitialised = "not_initialised" => STATUS,
    /// The object store cannot be used.
    ObjectStore = "object_store" => STATUS,
    /// The object store has an older catalog than was seen before.
    ObjectStoreOlder = "object_store_older" => STATUS,
    /// The request was decided on an outdated catalog.
    OldCatalog = "old_catalog",
    /// The request names an outdated quorum.
    OldQuorum = "old_quorum",
    /// The API has no such path.
    PathNotFound = "path_not_found" => ROUTES,
    /// No node has the major of Postgres that is needed.
    PostgresMissing = "postgres_missing" => "install that major of PostgreSQL",
    /// The project is deleted, and can still be recovered.
    ProjectDeleted = "project_deleted" => "'varve project recover PROJECT' brings it back",
    /// A project has this name already, perhaps a deleted one.
    ProjectExists = "project_exists" => OTHER_NAME,
    /// A project cannot have this name or this setting.
    ProjectInvalid = "project_invalid",
    /// That is not possible in the project `default`.
    ProjectIsFirst = "project_is_first",
    /// Only a deleted project can be recovered.
    ProjectNotDeleted = "project_not_deleted",
    /// There is no such project.
    ProjectNotFound = "project_not_found" => "'varve project list' shows all",
    /// The quorum has changed during the request.
    QuorumChanged = "quorum_changed" => AGAIN,
    /// These members would not make a valid quorum.
    QuorumInvalid = "quorum_invalid",
    /// A majority of the safekeepers' disks is lost.
    QuorumLost = "quorum_lost" => STATUS,
    /// The quorum is intact, so there is nothing to recover.
    QuorumNotLost = "quorum_not_lost",
    /// The request's path, query or body cannot be read.
    RequestMalformed = "request_malformed" => ROUTES,
    /// The request's body did not arrive in time.
    RequestTimeout = "request_timeout" => AGAIN,
    /// The safekeeper's disk is a member already.
    SafekeeperIsMember = "safekeeper_is_member",
    /// There is no such safekeeper.
    SafekeeperNotFound = "safekeeper_not_found" => "'varve safekeeper list' shows all",
    /// A change of the quorum is under way.
    SafekeepersChanging = "safekeepers_changing" => AGAIN,
    /// A safekeeper or the pageserver has refused; the message is its own.
    Storage = "storage" => STATUS,
    /// A safekeeper or the pageserver does not answer.
    StorageUnreachable = "storage_unreachable" => STATUS,
    /// The time lies before the history that the pageserver keeps.
    TimeBeforeHistory = "time_before_history" => LATER,
    /// The time lies after the pageserver's present.
    TimeInFuture = "time_in_future" => EARLIER,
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
    TimelineQuarantined = "timeline_quarantined" => STATUS,
    /// The safekeeper has stopped this timeline.
    TimelineStopped = "timeline_stopped" => STATUS,
    /// Another request has removed tombstones meanwhile.
    TombstonesChanged = "tombstones_changed",
    /// The quorum would have too few members.
    TooFewSafekeepers = "too_few_safekeepers" => "add a safekeeper first",
    /// The project has all the branches that it may have.
    TooManyBranches = "too_many_branches" => "delete a branch, or raise the project's limit",
    /// The safekeeper does not know the one that is to supply a copy.
    UnknownDonor = "unknown_donor",
    /// Stored data cannot be read.
    Unreadable = "unreadable" => STATUS,
    /// The safekeeper lacks WAL that this request needs.
    WalBehind = "wal_behind",
}
