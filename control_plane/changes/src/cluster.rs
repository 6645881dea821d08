//! What this crate asks of the running cluster.

use std::ops::Range;

use async_trait::async_trait;
use futures::future::BoxFuture;
use types::{Lsn, TimelineId};
use wire::client::{Row, Stream};
use wire::http::ApiError;

use crate::pure::history::History;

/// A moment of a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The branch's full name.
    pub branch: String,
    /// As the management API takes it; the present if absent.
    pub at: Option<String>,
}

impl Moment {
    /// The `branch` at a position.
    pub fn at_lsn(branch: &str, lsn: Lsn) -> Moment {
        Moment { branch: branch.into(), at: Some(lsn.to_string()) }
    }
}

/// The role as which a caller's statements run (hazard H-R4).
#[derive(Clone)]
pub struct Login {
    /// Its name.
    pub role: String,
    /// Its password, if that is known.
    pub password: Option<String>,
    /// It is the project's owner, whom the caller's key stands for. Any other role must prove its
    /// password, even where Postgres would not ask Varve for one.
    pub is_owner: bool,
}

/// WAL that is on its way.
pub type Fetching = BoxFuture<'static, Result<Vec<u8>, ApiError>>;

/// Branches and views are called by their full names.
#[async_trait(?Send)]
pub trait Cluster {
    /// Begins to fetch committed WAL that lies within one segment. That goes on by itself, until
    /// the future is dropped.
    fn wal(&self, id: TimelineId, range: Range<Lsn>) -> Fetching;
    /// Where the WAL of a branch is.
    async fn history(&self, branch: &str) -> Result<History, ApiError>;
    /// Returns once the [history](Cluster::history) of a branch has all that its Postgres has
    /// committed, also without `synchronous_commit`.
    async fn flush_wal(&self, branch: &str) -> Result<(), ApiError>;
    /// Makes a view, which lasts until it is deleted.
    async fn make_view(&self, moment: &Moment) -> Result<String, ApiError>;
    /// Deletes a view.
    async fn delete_view(&self, view: &str);
    /// Deletes the views that are left.
    async fn delete_views(&self);
    /// Keeps the views from expiring. Returns only if the work has to be given up.
    async fn attend(&self) -> ApiError;
    /// Runs statements on a view as a superuser, and returns the rows of the last. They must not
    /// touch users' tables.
    async fn administer(
        &self,
        view: &str,
        database: Option<&str>,
        statements: Vec<String>,
    ) -> Result<Vec<Row>, ApiError>;
    /// What `pg_dump --schema-only` prints for a database of a view.
    async fn dump_schema(&self, view: &str, database: &str) -> Result<Vec<Row>, ApiError>;
    /// Connects to the socket of a branch's primary, which is started if needed.
    async fn connect(&self, branch: &str) -> Result<Box<dyn Stream>, ApiError>;
}
