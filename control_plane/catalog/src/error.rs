//! Why the catalog refuses a change, in the words that users get.

use values::{ErrorCode, Refusal, RefusalKind};

use crate::{branch_name, project};

/// Why a change of the catalog is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatalogError {
    /// No branch has that name.
    #[error(
        "there is no branch '{0}': 'varve branch list{option}' shows all",
        option = project_option(.0)
    )]
    NoBranch(String),
    /// No branch has that name, but a project does.
    #[error("there is no branch '{0}'. The first branch of the project '{0}' is '{0}:main'")]
    ProjectAsBranch(String),
    /// The project has no snapshot with this name.
    #[error(
        "there is no snapshot '{name}': 'varve snapshot list{option}' shows all",
        name = branch_name::short(.0).trim_start_matches(branch_name::SNAPSHOT_SIGN),
        option = project_option(.0)
    )]
    NoSnapshot(String),
    /// The name is taken.
    #[error("there is a snapshot '{0}' already")]
    SnapshotExists(String),
    /// A project's limit on branches also counts for its snapshots.
    #[error(
        "the project may have {0} snapshots, as many as branches: delete one, or raise \
         --max-branches"
    )]
    TooManySnapshots(u64),
    /// A snapshot was taken for a branch.
    #[error(
        "'{0}' is a snapshot, which never changes: 'varve psql --at {short}' reads it, 'varve \
         branch create NAME --at {short}' makes a branch of it, and 'varve snapshot' deletes it",
        short = branch_name::short(.0)
    )]
    IsSnapshot(String),
    /// The name is taken.
    #[error("there is a branch '{0}' already")]
    BranchExists(String),
    /// The name breaks the rule for branch names.
    #[error("'{0}' cannot be a branch's name: {rule}", rule = branch_name::RULE)]
    BadName(String),
    /// The same for a snapshot.
    #[error("'{0}' cannot be a snapshot's name: {rule}", rule = branch_name::RULE)]
    BadSnapshotName(String),
    /// `main` cannot be deleted. Without it, `varve up` could never start the cluster again.
    #[error(
        "the branch 'main' stays for as long as the cluster. For a fresh start beside it, make \
         another branch with 'varve branch create'. On one machine, 'varve down --delete' deletes \
         the whole cluster"
    )]
    MainStays,
    /// Clients of Neon's API would get `main` in its place.
    #[error("'{0}' is the default branch in Neon's API, and stays until another one is that")]
    DefaultStays(String),
    /// A concurrent request changed the branch first.
    #[error(
        "another client has restored, replaced or started the branch '{0}' meanwhile: check the \
         branch, and repeat the command if it is still right"
    )]
    Changed(String),
    /// See [`Catalog::is_recovering`](crate::Catalog::is_recovering).
    #[error("a recovery of the safekeepers was interrupted: repeat 'varve safekeeper recover'")]
    RecoveryInterrupted,
    /// The recovery of the branch with this name is due.
    #[error("'{0}' is not recovered yet: 'varve status' shows what it or a parent waits for")]
    Recovering(String),
    /// The branch with this name [was left behind](crate::branch::Recovery::LeftBehind).
    #[error(
        "'{0}' waits for a recovery: when the safekeepers changed, too few had its newest WAL. \
         'varve safekeeper recover' continues it"
    )]
    LeftBehind(String),
    /// No operation has this id.
    #[error("there is no operation '{0}': 'varve operation list' shows all")]
    NoOperation(String),
    /// An operation is making this project or directory.
    #[error(
        "another operation ({kind}) is working on '{subject}': run 'varve operation wait {id}' or \
         'varve operation cancel {id}'"
    )]
    InOperation {
        /// The id of the operation.
        id: String,
        /// What it does.
        kind: String,
        /// What it makes.
        subject: String,
    },
    /// The project with this name is on its way to another pageserver.
    #[error("the project '{0}' is moving to another pageserver: try again when that has ended")]
    Moving(String),
    /// The project with this name cannot move, for this reason.
    #[error("the project '{0}' cannot move, because {1}")]
    CannotMove(String, String),
    /// Every port belongs to an endpoint.
    #[error("all ports for endpoints belong to branches: delete some")]
    NoPort,
    /// Other branches were made from it.
    #[error(
        "the branch '{name}' has children: delete {} first, or delete it alone with \
         keep_children=true",
        children.join(", ")
    )]
    HasChildren {
        /// The name of the branch.
        name: String,
        /// The names of those branches.
        children: Vec<String>,
    },
    /// The branch is protected.
    #[error(
        "the branch '{0}' is protected against the loss of its data: 'varve branch set {0} \
         --protected=false' lifts that. It can be restored only with --keep-as"
    )]
    Protected(String),
    /// A project cannot be deleted while it has this protected branch.
    #[error(
        "the project stays, because its branch '{0}' is protected: 'varve branch set {0} \
         --protected=false' lifts that"
    )]
    ProtectedInProject(String),
    /// The new name of a branch begins with another project.
    #[error(
        "'{0}' is a name in another project, and a branch cannot leave its own: copy its data with \
         pg_dump"
    )]
    OtherProject(String),
    /// The project has all the branches that it may have.
    #[error(
        "the project '{project}' has reached its limit of branches, {limit}: delete one, or raise \
         the limit with 'varve project set {project} --max-branches'"
    )]
    TooManyBranches {
        /// The name of the project.
        project: String,
        /// Its limit.
        limit: u64,
    },
    /// The `main` of this further project cannot be deleted or renamed.
    #[error("the branch 'main' stays, with this name, for as long as the project '{0}'")]
    ProjectMainStays(String),
    /// No project has that name.
    #[error("there is no project '{0}': 'varve project list' shows all")]
    NoProject(String),
    /// The project can still be recovered.
    #[error("the project '{0}' is deleted: 'varve project recover {0}' brings it back")]
    ProjectDeleted(String),
    /// It can no longer be recovered.
    #[error("the project '{0}' is deleted for good, and its data is being removed")]
    ProjectPurged(String),
    /// Only a deleted project can be recovered or purged.
    #[error("the project '{0}' is not deleted")]
    ProjectNotDeleted(String),
    /// The name is taken.
    #[error("there is a project '{0}' already")]
    ProjectExists(String),
    /// The name belongs to a project whose data is still there.
    #[error(
        "a deleted project still has the name '{0}': 'varve project recover {0}' brings it back, \
         and 'varve project delete {0} --now' deletes its data and frees the name"
    )]
    NameOfDeletedProject(String),
    /// The name breaks the rule for project names.
    #[error("'{0}' cannot be a project's name: {rule}", rule = project::NAME_RULE)]
    BadProjectName(String),
    /// The name belongs to a project whose data is being deleted.
    #[error(
        "the name '{0}' is free once the data of the deleted project is gone. That needs all \
         safekeepers and the pageserver: 'varve status' shows what it waits for"
    )]
    NameOfPurgedProject(String),
    /// The `main` of this project follows its source.
    #[error(
        "the branch 'main' of '{0}' follows its source, and cannot be changed. Work on a branch of \
         it, or end following with 'varve promote --project {0}'"
    )]
    Followed(String),
    /// The import of this project is under way, or has failed.
    #[error(
        "'{0}' lacks data, because its import is under way or has failed: 'varve import --project \
         {0}' tells more"
    )]
    Importing(String),
    /// A project cannot get a new copy of its source.
    #[error("'{project}' cannot be refreshed: {reason}")]
    NoRefresh {
        /// The project.
        project: String,
        /// Why, and what to do.
        reason: String,
    },
    /// A refresh would destroy what people have done on a project's `main`.
    #[error(
        "a refresh replaces the branch 'main' of '{project}', which {reason}. Give the command \
         --keep-as NAME to keep its present state as another branch"
    )]
    MainHasWork {
        /// The project.
        project: String,
        /// What shows that.
        reason: String,
    },
    /// The command that restores a dump is not the project's last.
    #[error(
        "another command has taken over the import into '{0}': 'varve import --project {0}' tells \
         whether it has to be repeated"
    )]
    ImportTakenOver(String),
    /// The change is possible only in further projects.
    #[error(
        "the project 'default' cannot be deleted, and needs no list of extensions, since its owner \
         is a superuser"
    )]
    FirstProject,
}

/// What a command needs to reach the project of the branch `name`.
fn project_option(name: &str) -> String {
    let project = branch_name::prefix(name).map(|(project, _)| format!(" --project {project}"));
    project.unwrap_or_default()
}

impl CatalogError {
    /// See [`CatalogError::MainHasWork`].
    pub fn has_work(project: &str, reason: impl Into<String>) -> CatalogError {
        CatalogError::MainHasWork { project: project.into(), reason: reason.into() }
    }
}

impl Refusal for CatalogError {
    fn classify(&self) -> (RefusalKind, ErrorCode) {
        use {CatalogError as Error, ErrorCode as Code};
        let conflict = |code| (RefusalKind::Conflict, code);
        let not_found = |code| (RefusalKind::NotFound, code);
        let bad_request = |code| (RefusalKind::BadRequest, code);
        match self {
            Error::NoBranch(_) | Error::ProjectAsBranch(_) => not_found(Code::BranchNotFound),
            Error::NoSnapshot(_) => not_found(Code::SnapshotNotFound),
            Error::IsSnapshot(_) | Error::SnapshotExists(_) | Error::TooManySnapshots(_) => {
                conflict(Code::Conflict)
            }
            Error::BranchExists(_) => conflict(Code::BranchExists),
            Error::BadName(_) | Error::BadSnapshotName(_) | Error::OtherProject(_) => {
                bad_request(Code::BranchNameInvalid)
            }
            Error::Changed(_) => conflict(Code::BranchChanged),
            Error::MainStays | Error::ProjectMainStays(_) | Error::DefaultStays(_) => {
                conflict(Code::BranchIsMain)
            }
            Error::RecoveryInterrupted | Error::Recovering(_) | Error::LeftBehind(_) => {
                conflict(Code::QuorumLost)
            }
            Error::NoOperation(_) => not_found(Code::OperationNotFound),
            Error::InOperation { .. } | Error::Moving(_) => conflict(Code::OperationUnderWay),
            Error::CannotMove(..) => conflict(Code::Conflict),
            Error::NoPort => conflict(Code::NoPort),
            Error::HasChildren { .. } => conflict(Code::BranchHasChildren),
            Error::Protected(_) | Error::ProtectedInProject(_) => conflict(Code::BranchProtected),
            Error::TooManyBranches { .. } => conflict(Code::TooManyBranches),
            Error::NoProject(_) | Error::ProjectPurged(_) => not_found(Code::ProjectNotFound),
            Error::ProjectDeleted(_) => not_found(Code::ProjectDeleted),
            Error::ProjectNotDeleted(_) => conflict(Code::ProjectNotDeleted),
            Error::ProjectExists(_)
            | Error::NameOfDeletedProject(_)
            | Error::NameOfPurgedProject(_) => conflict(Code::ProjectExists),
            Error::BadProjectName(_) => bad_request(Code::ProjectInvalid),
            Error::Followed(_) => conflict(Code::BranchFollowed),
            Error::Importing(_) => conflict(Code::ImportUnfinished),
            Error::ImportTakenOver(_) | Error::NoRefresh { .. } => conflict(Code::ImportRefused),
            Error::MainHasWork { .. } => conflict(Code::MainHasWork),
            Error::FirstProject => conflict(Code::ProjectIsFirst),
        }
    }
}
