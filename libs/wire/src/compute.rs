//! What a compute's management API answers. The control plane reads it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::{Generation, Lsn, Term, TimelineId};
use utoipa::ToSchema;
pub use values::{SqlStep, StoredPassword};

use crate::cache::CacheStatus;
use crate::problems::Problem;

/// A replica that is further behind gets no clients of the address that all replicas share.
pub const REPLICA_LAG_MAX: Duration = Duration::from_secs(10);
/// The pooler closes a session after this time without a transaction.
pub const POOLER_IDLE_TIME: Duration = Duration::from_secs(20);

/// The stage of a compute's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Postgres does not accept connections yet.
    Starting,
    /// Postgres accepts connections.
    Running,
    /// Asked to end.
    Stopping,
    /// Finished; the process is exiting.
    Ended,
}

/// One part of a start, and how long it took.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Step {
    /// What was done.
    pub name: String,
    /// Milliseconds since the step before.
    pub millis: u64,
}

/// `GET /v1/status`: one compute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The endpoint's name.
    pub endpoint_id: String,
    /// Which of its starts this is.
    #[schema(value_type = u32)]
    pub generation: Generation,
    /// The branch's WAL history.
    #[schema(value_type = String)]
    pub timeline_id: TimelineId,
    /// The stage of its lifecycle.
    pub state: State,
    /// Why it is not running, or why commits wait.
    pub reason: Option<String>,
    /// The term in which it writes WAL; zero before it was elected.
    #[schema(value_type = u64)]
    pub term: Term,
    /// Its election needs the votes of all safekeepers, because some may have lost commits.
    #[serde(default)]
    pub needs_all_votes: bool,
    /// It cannot commit, because it cannot connect to a majority of the safekeepers.
    #[serde(default)]
    pub is_shut_out: bool,
    /// Its start waits for its branch script, which may take hours.
    #[serde(default)]
    pub runs_script: bool,
    /// The LSN at which it started: all WAL before that was written by other computes.
    #[schema(value_type = String)]
    pub base_lsn: Lsn,
    /// Durable on a majority of safekeepers.
    #[schema(value_type = String)]
    pub commit_lsn: Lsn,
    /// `lazy` or `eager`, once that is known.
    pub hydrate: Option<String>,
    /// Pages that Postgres read and that were not on local disk yet; absent if all of them were
    /// fetched first.
    pub pages_fetched: Option<u64>,
    /// Its pages on the local disk; absent if all of them were fetched first.
    #[serde(default)]
    pub cache: Option<CacheStatus>,
    /// Why this start has emptied the unlogged tables, if there are any and it has.
    #[serde(default)]
    pub unlogged_emptied: Option<String>,
    /// The parts of the start so far, in order.
    pub start: Vec<Step>,
    /// Present if it runs no Postgres, and follows a source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follower: Option<crate::import::Progress>,
    /// Replication slots that the last compute had and this one has not.
    pub lost_slots: Vec<LostSlot>,
    /// Problems that need an operator's attention, each with the next step.
    #[serde(default)]
    pub problems: Vec<Problem>,
}

/// A replication slot that could not be kept, and that its consumer will not find.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostSlot {
    /// Its name.
    pub name: String,
    /// Why it could not be kept.
    pub reason: String,
}

/// Body of `POST /v1/handover`: the last record of the log, a shutdown checkpoint of the primary
/// that asks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct HandoverRequest {
    /// Where it begins.
    #[schema(value_type = String)]
    pub checkpoint_lsn: Lsn,
    /// Where it ends.
    #[schema(value_type = String)]
    pub end_lsn: Lsn,
}

/// The files that a replica has handed over, with their content as of the checkpoint in the
/// request.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Handover {
    /// Files of pages of which the replica had some part.
    pub files: Vec<HandedFile>,
}

/// One file that a replica has handed over.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HandedFile {
    /// Below the data directory.
    pub path: String,
    /// In bytes.
    pub size: u64,
    /// Start and end of each range of bytes that the replica never had.
    pub remote: Vec<[u64; 2]>,
}

/// Body of `POST /v1/login`: who wants to log in through a proxy. Names are the hexadecimal digits
/// of their bytes, since Postgres knows no encoding for them.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LoginRequest {
    /// The role.
    pub role: String,
    /// The database, if the client has proved its password and wants the pooler.
    pub pooled_database: Option<String>,
}

/// How a role logs in now.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LoginAnswer {
    /// Its password as Postgres keeps it; absent if there is no such role, or no valid password.
    pub verifier: Option<String>,
    /// The socket file of the pooler, if that was asked for and runs.
    pub pooler: Option<String>,
    /// Whether this is a replica that is behind its primary by more than [`REPLICA_LAG_MAX`].
    #[serde(default)]
    pub lags: bool,
}

/// Body of `POST /v1/lease`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct LeaseRequest {
    /// Whether another host could start a successor. Otherwise no safekeeper is asked.
    pub asks_quorum: bool,
}

/// `GET /v1/activity`: what would be interrupted or lost if Postgres stopped now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// The process ids of all clients' sessions.
    pub sessions: Vec<i32>,
    /// Each kind of work that goes on, in words.
    pub work: Vec<String>,
}

/// The socket at which the compute with the API `listen_http` answers a proxy that keeps a session
/// for further requests (hazard H-V6).
///
/// The proxy sends one message of Postgres's protocol, with a token and a [`LoginRequest`] in JSON.
/// Each further byte gets a message with the role's oid, a space and its verifier. That message is
/// empty if the role could not log in to the database now.
pub fn login_checks_address(listen_http: &str) -> String {
    format!("logins-{}", listen_http.replace(':', "-"))
}

/// Body of `POST /v1/tasks`: work for a superuser. The answer is a list of rows.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Runs statements one by one, and answers with the rows of the last.
    Sql {
        /// Where; in any database if absent.
        database: Option<String>,
        /// The statements.
        statements: Vec<String>,
    },
    /// Answers with one value: what `pg_dump --schema-only` prints.
    DumpSchema {
        /// Of this database.
        database: String,
    },
}

/// Body of `POST /v1/reload`. The answer names the settings that need a restart.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Reload {
    /// New values for the running Postgres, by name.
    pub settings: BTreeMap<String, String>,
}

/// Body of `POST /v1/warming`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct WarmingRequest {
    /// Whether to begin fetching all pages, unless that is under way.
    pub begin: bool,
}

/// Body of `POST /v1/pooler/close`: which of its sessions the pooler is to close. Its clients stay
/// connected, and no transaction is interrupted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", tag = "sessions")]
pub enum PooledSessions {
    /// The unused ones, because other clients wait for a connection.
    Idle,
    /// All of them, because they have prepared statements for an earlier schema.
    All,
}

/// What an endpoint has done in [`LoadSample::SECONDS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoadSample {
    /// The end of that interval, in seconds since 1970.
    pub time: u64,
    /// The processor time of Postgres, in thousandths of a core.
    pub cpu_millicores: u64,
    /// The WAL that it has committed, in bytes per second.
    pub wal_bytes_per_second: u64,
    /// Its sessions at the end.
    pub sessions: u64,
}

impl LoadSample {
    /// The interval between two samples.
    pub const SECONDS: u64 = 10;
}
