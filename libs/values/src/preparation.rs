//! What a compute is given to prepare a new branch.

use serde::{Deserialize, Serialize};

/// A role's password as `pg_authid` has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPassword {
    /// The column `rolpassword`.
    pub verifier: String,
    /// When it expires, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_until: Option<i64>,
    /// Only somebody with a superuser's rights can have chosen it. Any other password is never
    /// given to a role that has rights which the project's owner lacks.
    #[serde(default)]
    pub is_trusted: bool,
}

/// A step of a branch's preparation that consists of SQL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlStep {
    /// One transaction a line. A superuser runs them in each database, perhaps more than once.
    pub sql: String,
    /// The sentence that says in the data that this step is done.
    pub mark: String,
    /// Completes the sentence "The branch does not start, because …".
    pub failure: String,
}
