//! The schema of a database at any moment, and how two differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::branch::Branch;
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use similar::TextDiff;
use tokio::sync::{Mutex, Semaphore};
use wire::compute::Task;
use wire::http::{ApiError, ErrorCode};

use super::tasks::{self, quoted};

/// After this time the comparison no longer looks for the shortest difference.
const DIFF_TIME: Duration = Duration::from_secs(5);
/// The most lines of two schemas together that are compared. Ten thousand tables have a tenth.
const LINES_MAX: usize = 2_000_000;

/// A schema may take hundreds of MiB while it is worked on. So each project works on one at a time,
/// and all together on a few.
static PROJECTS: Mutex<BTreeMap<String, Arc<Mutex<()>>>> = Mutex::const_new(BTreeMap::new());
static TURNS: Semaphore = Semaphore::const_new(4);

/// The users' tables, with their columns and keys, as one value in JSON.
const TABLES: &str = "\
WITH names AS (
    SELECT k.oid, side, json_agg(attname ORDER BY place) AS columns
    FROM pg_constraint k,
         LATERAL (VALUES ('own', conrelid, conkey), ('other', confrelid, confkey))
             AS sides (side, relation, numbers),
         unnest(numbers) WITH ORDINALITY AS one (number, place), pg_attribute
    WHERE attrelid = relation AND attnum = number GROUP BY 1, 2)
SELECT json_strip_nulls(json_build_object('tables', coalesce(json_agg(json_build_object(
    'schema', nspname, 'name', relname,
    'columns', (SELECT coalesce(json_agg(json_build_object('name', attname,
                    'type', format_type(atttypid, atttypmod), 'nullable', NOT attnotnull,
                    'generated', attgenerated <> '' OR attidentity <> '') ORDER BY attnum), '[]')
                FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
    'constraints', (SELECT json_agg(json_build_object('name', conname,
                    'type', CASE contype WHEN 'p' THEN 'primary_key' WHEN 'u' THEN 'unique'
                                         ELSE 'foreign_key' END,
                    'columns', (SELECT columns FROM names WHERE oid = k.oid AND side = 'own'),
                    'referenced_table', (SELECT json_build_object('schema', o.nspname,
                        'table', r.relname, 'columns', columns)
                        FROM pg_class r, pg_namespace o, names
                        WHERE r.oid = confrelid AND o.oid = r.relnamespace
                              AND names.oid = k.oid AND side = 'other')) ORDER BY conname)
                FROM pg_constraint k WHERE conrelid = c.oid AND contype IN ('p', 'u', 'f'))
    ) ORDER BY nspname, relname), '[]')))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND c.oid >= 16384 AND relpersistence <> 't'";

/// A branch, at an LSN or a time, or now.
pub type Version<'a> = (&'a Branch, Option<&'a str>);

/// How two schemas differ.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Diff {
    /// A unified diff of what `pg_dump --schema-only` prints; empty if they are the same.
    pub diff: String,
    /// The one database that was compared.
    #[serde(default)]
    pub database: String,
}

/// The turn lasts until this is dropped.
async fn await_turn((branch, _): Version<'_>) -> impl Send + use<> {
    let own = {
        let mut projects = PROJECTS.lock().await;
        projects.retain(|_, lock| Arc::strong_count(lock) > 1);
        projects.entry(branch.project().into()).or_default().clone()
    };
    (own.lock_owned().await, TURNS.acquire().await)
}

async fn one_value(
    state: &SharedState,
    (branch, at): Version<'_>,
    task: Task,
) -> Result<String, ApiError> {
    let rows = tasks::read(state, branch, at, &task).await?;
    Ok(rows.into_iter().flatten().flatten().next().unwrap_or_default())
}

/// What `pg_dump --schema-only` prints.
pub async fn dump(
    state: &SharedState,
    version: Version<'_>,
    database: &str,
) -> Result<String, ApiError> {
    let _turn = await_turn(version).await;
    one_value(state, version, dumping(database)?).await
}

fn dumping(database: &str) -> Result<Task, ApiError> {
    quoted(database).map(|_| Task::DumpSchema { database: database.into() })
}

/// The tables of a database, as Neon's API describes them.
pub async fn tables(
    state: &SharedState,
    version: Version<'_>,
    database: &str,
) -> Result<serde_json::Value, ApiError> {
    quoted(database)?;
    let _turn = await_turn(version).await;
    let statements = vec!["SET client_encoding = UTF8; SET jit = off".into(), TABLES.into()];
    let text = one_value(state, version, Task::Sql { database: Some(database.into()), statements });
    serde_json::from_str(&text.await?).map_err(|error| ApiError::internal(error.to_string()))
}

/// What turns the schema of `base` into that of `other`. A database that only one of them has is
/// empty in the other.
pub async fn compare(
    state: &SharedState,
    base: Version<'_>,
    other: Version<'_>,
    database: &str,
) -> Result<Diff, ApiError> {
    let is_missing = |error: &ApiError| error.code == ErrorCode::DatabaseNotFound;
    let task = dumping(database)?;
    let turn = await_turn(other).await;
    let dump = |version| Box::pin(one_value(state, version, task.clone()));
    let (old, new) = match tokio::join!(dump(base), dump(other)) {
        (Err(error), Ok(new)) if is_missing(&error) => (String::new(), new),
        (Ok(old), Err(error)) if is_missing(&error) => (old, String::new()),
        (old, new) => (old?, new?),
    };

    let [from, to] = [base, other].map(|(branch, at)| match at {
        Some(at) => format!("{} at {at}", branch.short_name()),
        None => branch.short_name().into(),
    });
    let database = database.to_owned();
    let comparing = blocking::run(move || {
        let _turn = turn;
        Ok(old.lines().chain(new.lines()).nth(LINES_MAX).is_none().then(|| {
            let lines = TextDiff::configure().timeout(DIFF_TIME).diff_lines(&old, &new);
            Diff { diff: lines.unified_diff().header(&from, &to).to_string(), database }
        }))
    });
    comparing.await?.ok_or_else(|| {
        let message = "these schemas have too many lines: compare them with pg_dump and diff";
        ApiError::conflict(ErrorCode::Unsupported, message)
    })
}
