//! The lines of an answer. Each is one JSON object with one key.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Lsn, Xid};
use utoipa::ToSchema;

/// The values of a row as Postgres prints them.
pub type Values = Vec<Option<String>>;

/// One line of an answer. The last is `end` or `error`; without either, the answer is cut short.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = ChangeEvent)]
pub enum Event {
    /// Comes once a second.
    Progress {
        /// What is being done, for people.
        doing: String,
        /// While WAL is read: how much is done.
        done_bytes: u64,
        /// How much there is; 0 otherwise.
        total_bytes: u64,
    },
    /// Something that people should know.
    Note(String),
    /// A commit.
    Commit(CommitInfo),
    /// The rows that follow are of this table.
    Table(TableInfo),
    /// A row that differs.
    Row {
        /// Absent if it was inserted.
        #[schema(value_type = Option<Vec<Option<String>>>)]
        old: Option<Values>,
        /// Absent if it was deleted.
        #[schema(value_type = Option<Vec<Option<String>>>)]
        new: Option<Values>,
    },
    /// Follows the rows of a table. After an undo: what that has written.
    Counts(Counts),
    /// The next statements of a script.
    Sql(String),
    /// An undo has committed.
    Applied {
        /// The name of its own commit.
        commit: String,
    },
    /// The commit at which an answer has changed.
    Found(Found),
    /// The work has failed.
    Error {
        /// What the HTTP status would have been.
        status: u16,
        /// As in other errors.
        code: String,
        /// What went wrong, for people.
        message: String,
    },
    /// The answer is whole.
    End {},
}

/// One commit. The WAL has neither its user nor its statements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CommitInfo {
    /// Its name.
    pub commit: String,
    /// When it happened, by the clock of its Postgres.
    #[schema(value_type = String)]
    pub time: Timestamp,
    /// The first position at which it has happened.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// The id of its transaction.
    #[schema(value_type = u32)]
    pub xid: Xid,
    /// What it has done to each table.
    pub tables: Vec<TableWrites>,
    /// Whether it has written system catalogs, as DDL and temporary tables do.
    pub writes_catalogs: bool,
    /// Whether it has written large objects.
    pub writes_large_objects: bool,
    /// It began in WAL that has expired, so it may have written more.
    pub is_partial: bool,
}

/// What a commit has done to a table and its partitions. These are writes, and no rows: a row that
/// was updated thrice counts thrice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TableWrites {
    /// Its name in SQL, with its schema.
    pub table: String,
    /// Rows that a rewrite has copied count too.
    pub inserts: u64,
    /// A row that has moved to another partition counts as a delete and an insert instead.
    pub updates: u64,
    /// `TRUNCATE` counts as none.
    pub deletes: u64,
    /// It has got new files, by `TRUNCATE` or by a rewrite.
    pub replaced: bool,
    /// It was dropped, or one of its partitions.
    pub dropped: bool,
}

/// A table whose rows or columns differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TableInfo {
    /// Its name in SQL on the old side; absent if it is not there.
    pub old_name: Option<String>,
    /// The same on the new side.
    pub new_name: Option<String>,
    /// The columns of its rows: those of the new side, if it is there.
    pub columns: Vec<String>,
    /// Those that identify a row. Without any, an update is a delete and an insert.
    pub key: Vec<String>,
    /// Those that Postgres computes.
    pub generated: Vec<String>,
    /// Whether the rows are those of its partitions.
    pub is_partitioned: bool,
    /// How its columns differ, for people.
    pub remarks: Vec<String>,
}

impl TableInfo {
    /// Its newest name.
    pub fn name(&self) -> &str {
        self.new_name.as_deref().or(self.old_name.as_deref()).unwrap_or_default()
    }
}

/// Rows of one table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RowCounts)]
pub struct Counts {
    /// Its name in SQL.
    pub table: String,
    /// Those that only the new side has.
    pub inserted: u64,
    /// Those whose values differ.
    pub updated: u64,
    /// Those that only the old side has.
    pub deleted: u64,
    /// After an undo that merges: those in which later work has kept some value from being
    /// reverted.
    #[serde(default)]
    pub kept: u64,
    /// The keys of the first 100 of those.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_kept: Vec<String>,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Found {
    /// The commit's name.
    pub commit: String,
    /// When it happened.
    #[schema(value_type = String)]
    pub time: Timestamp,
    /// The answer right before it, which is also that at the beginning.
    pub before: Answer,
    /// The answer right after it.
    pub after: Answer,
}

/// What a query has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = QueryAnswer)]
pub struct Answer {
    /// The first of its rows, sorted.
    #[schema(value_type = Vec<Vec<Option<String>>>)]
    pub rows: Vec<Values>,
    /// How many it has.
    pub count: u64,
    /// The error, if something that it names does not exist.
    pub missing: Option<String>,
}

impl Event {
    /// Reads one line.
    pub fn parse(line: &[u8]) -> Result<Event, serde_json::Error> {
        serde_json::from_slice(line)
    }
}

/// The time of a commit record.
pub fn time_of(micros_since_2000: i64) -> Timestamp {
    Timestamp::from_microsecond(micros_since_2000.saturating_add(946_684_800_000_000))
        .unwrap_or_default()
}
