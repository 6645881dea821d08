//! Reverts a commit, or prints the SQL that does.
//!
//! # Crash story
//! The script is one transaction of the branch's Postgres, so it has either happened or not. If the
//! answer to its `COMMIT` is lost, the caller is told so, and nothing is repeated (hazard H-R9).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join;
use serde::Deserialize;
use tokio::time::timeout;
use types::{Lsn, Major, Oid, Xid};
use wire::client::{Client, Row};
use wire::frame::WireError;
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Login};
use crate::diff::Across;
use crate::later::Later;
use crate::log::Log;
use crate::output::Output;
use crate::pure::event::{Counts, Event, TableWrites};
use crate::pure::history::CommitName;
use crate::pure::pairs::Pair;
use crate::pure::part::Merge;
use crate::pure::relations::{Meaning, Table};
use crate::pure::rows::{self, Change};
use crate::pure::scanner::Step;
use crate::pure::script::{Keys, RESULT, Script, Sequence, Target};
use crate::view::{failed, log_in};

/// SQLSTATE of a lock that was not granted in time.
const LOCK_TIMEOUT: &str = "55P03";
const DEADLOCK: &str = "40P01";
const NOT_ALLOWED: &str = "42501";
/// That of `RAISE`. The script's own errors say all that is needed.
const RAISED: &str = "P0001";
/// Those of a value, a column and a table that are no longer known, as after a label of an enum was
/// renamed. Loading the rows fails so before the script can compare the schemas (hazard H-R8).
const MISFITS: [&str; 3] = ["22P02", "42703", "42P01"];
/// The class of the errors for violated constraints.
const VIOLATION: &str = "23";
/// Longest that a merge lets other writers wait for a view of the present.
const VIEW_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that an undo looks for the name of its own commit, or of those that are in its way.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);

/// A request to revert a commit.
pub struct Undo {
    /// The full name of the branch that is to be changed.
    pub branch: String,
    /// The commit, which is in its history.
    pub commit: CommitName,
    /// Its database.
    pub database: String,
    /// Whether rows that were written since get back the columns that still have its value.
    pub merge: Merge,
    /// Even if a table has got other columns or new files since.
    pub force: bool,
    /// Who runs the script. Without that, it is only printed.
    pub apply: Option<Login>,
}

fn refusal(message: String) -> ApiError {
    ApiError::conflict(ErrorCode::UndoRefused, message)
}

/// The `DETAIL` of the script's error for conflicts.
#[derive(Default, Deserialize)]
struct Conflicts {
    /// Those that have written the present versions of the rows.
    transactions: BTreeSet<Xid>,
}

/// Where the statements go.
enum Sink<'a> {
    Printed(&'a Output),
    /// A session, and the conflicts that it has reported.
    Applied(Client, Conflicts),
}

impl Sink<'_> {
    async fn run(&mut self, sql: String) -> Result<Vec<Row>, ApiError> {
        let outcome = match self {
            _ if sql.is_empty() => return Ok(vec![]),
            Sink::Printed(output) => return output.send(&Event::Sql(sql)).await.map(|()| vec![]),
            Sink::Applied(client, conflicts) => client.query(&sql).await.inspect_err(|error| {
                if let WireError::Server { detail: Some(detail), .. } = error {
                    *conflicts = serde_json::from_str(detail).unwrap_or_default();
                }
            }),
        };
        outcome.map_err(|error| match error {
            WireError::Server { code, message, detail, .. } => refusal(match &code[..] {
                RAISED => message,
                LOCK_TIMEOUT => "nothing was changed, since other transactions keep these tables \
                                 locked, or what their foreign keys need in others: 'varve top' \
                                 shows them. End them, or pause the writers"
                    .into(),
                DEADLOCK => "nothing was changed, since the undo and another transaction have \
                             waited for each other: repeat it"
                    .into(),
                NOT_ALLOWED => format!(
                    "nothing was changed, since the undo's role lacks a right: {message}. Grant \
                     that, or name another role with --role"
                ),
                code if MISFITS.contains(&code) => format!(
                    "nothing was changed, since the schema no longer fits the rows of that commit: \
                     {message}. Change that back, or copy what you need from a branch before it"
                ),
                code if code.starts_with(VIOLATION) => format!(
                    "nothing was changed, since the old rows do not fit later work: {message}. \
                     {} Change or undo that first",
                    detail.unwrap_or_default().replace(char::is_control, " ")
                ),
                _ => format!("nothing was changed, since Postgres has refused: {message}"),
            }),
            error => {
                let error = failed(error);
                ApiError { message: format!("nothing was changed: {error}"), ..error }
            }
        })
    }

    /// The id of the transaction, if the script is applied.
    async fn xid(&mut self) -> Result<Option<Xid>, ApiError> {
        let Sink::Applied(..) = self else { return Ok(None) };
        let rows =
            self.run("SELECT pg_catalog.xid(pg_catalog.pg_current_xact_id())".into()).await?;
        Ok(rows.into_iter().flatten().flatten().find_map(|text| text.parse().ok()))
    }

    async fn commit(mut self) -> Result<(), ApiError> {
        let Sink::Applied(client, _) = &mut self else {
            return self.run("COMMIT;\n".into()).await.map(drop);
        };
        client.query("COMMIT").await.map(drop).map_err(|error| {
            let message = format!(
                "the undo may or may not have committed, and 'varve commits' shows which: {error}"
            );
            ApiError::unavailable(ErrorCode::EndpointStartFailed, message)
        })
    }
}

impl Undo {
    pub(crate) async fn run(&self, cluster: &dyn Cluster, output: &Output) -> Result<(), ApiError> {
        let Undo { branch, commit, database, .. } = self;
        let mut across = Across::open(cluster, branch, *commit, database, output).await?;
        let pairs = across.pairs(|_| true).await?;
        self.check(cluster, &mut across, &pairs).await?;
        let sequences = restarted_sequences(&mut across).await?;
        let mut script = Script::new(self.target(&mut across).await?);
        let mut sink = match &self.apply {
            Some(login) => {
                // The commit's name is looked up on the safekeepers.
                let settings = [
                    ("statement_timeout", "0"),
                    ("client_encoding", "UTF8"),
                    ("synchronous_commit", "on"),
                ];
                let client = log_in(cluster, branch, login, database, &settings).await?;
                Sink::Applied(client, Conflicts::default())
            }
            None => Sink::Printed(output),
        };

        self.load_rows(&mut across, &pairs, &mut script, &mut sink).await?;
        if script.is_empty() {
            return Err(refusal(format!("{commit} has changed no row of a table in '{database}'")));
        }
        if self.merge == Merge::ByWal {
            self.load_fates(cluster, &mut across, &mut script, &mut sink, output).await?;
        }

        output.begin("writing the rows, while other writers of these tables wait");
        let result = match sink.run(script.finish(&sequences) + RESULT).await {
            Ok(result) => result,
            Err(error) => {
                let since = across.commit.end;
                return Err(self.name_conflicts(cluster, error, sink, since, output).await);
            }
        };
        let xid = sink.xid().await?;
        sink.commit().await?;
        result.iter().for_each(|row| output.push(&Event::Counts(counts(row))));
        // The undo has happened, so nothing may fail any more.
        let own = self.find_commits(cluster, xid.into_iter().collect(), across.history.end, output);
        for name in own.await {
            output.push(&Event::Applied { commit: name.to_string() });
        }
        Ok(())
    }

    /// Writes the part of the `script` that loads the rows of all tables.
    async fn load_rows(
        &self,
        across: &mut Across<'_>,
        pairs: &[Pair],
        script: &mut Script,
        sink: &mut Sink<'_>,
    ) -> Result<(), ApiError> {
        let changed = across.changed();
        for (pair, table) in pairs.iter().filter_map(|pair| Some((pair, pair.new.as_ref()?))) {
            let written = written_leaves(across, table);
            if written.is_empty() {
                continue;
            }
            // Without a key, a row comes back only after all that are equal have been counted.
            let must_count = table.details.key.is_empty() && has_lost_rows(across, table);
            let mut rows = across.sides.rows(pair, (!must_count).then_some(&changed)).await?;
            let mut written = Some(written);
            while let Some(Change { old, new, equal }) = rows.next().await? {
                let head = written.take().map(|leaves| script.add_table(table, leaves));
                let sides = [old, new].map(|line| line.as_deref().map(rows::values));
                sink.run(head.unwrap_or_default() + &script.add_row(sides, equal)).await?;
            }
            if written.is_none() {
                self.weigh_writes(across, table, script).await?;
            }
        }
        Ok(())
    }

    /// Writes the part of the `script` that says what later work has done to those rows. The script
    /// refuses a row that is written after that, so an undo that is applied locks the tables before
    /// it reads the end of the WAL.
    async fn load_fates(
        &self,
        cluster: &dyn Cluster,
        across: &mut Across<'_>,
        script: &mut Script,
        sink: &mut Sink<'_>,
        output: &Output,
    ) -> Result<(), ApiError> {
        let tables = script.keyed_tables();
        if tables.is_empty() {
            return Ok(());
        }
        let mut later = Later::new(cluster, &self.branch, across);
        later.read(output).await?;

        let mut present = if let Sink::Applied(..) = sink {
            output.begin("locking the tables");
            sink.run(script.lock_early()).await?;
            let opening = async {
                cluster.flush_wal(&self.branch).await?;
                later.read(output).await?;
                output.begin("looking at later work, while other writers of these tables wait");
                later.present(&self.database).await
            };
            timeout(VIEW_TIMEOUT, opening).await.map_err(|_| {
                let message = format!(
                    "nothing was changed, since the newest rows could not be read within {} s, \
                     and other writers were waiting: 'varve status' shows what lags behind",
                    VIEW_TIMEOUT.as_secs()
                );
                ApiError::unavailable(ErrorCode::Busy, message)
            })??
        } else {
            output.begin("looking at later work");
            later.present(&self.database).await?
        };
        for (number, table) in tables {
            let fates = later.fates(&table, across, present.as_mut()).await?;
            for statement in script.add_fates(number, fates) {
                sink.run(statement).await?;
            }
        }
        Ok(())
    }

    /// Tells the `script` what the WAL says of its last `table`, and its rows do not.
    async fn weigh_writes(
        &self,
        across: &mut Across<'_>,
        table: &Table,
        script: &mut Script,
    ) -> Result<(), ApiError> {
        let writes = writes_of(across, table).cloned().unwrap_or_default();
        let files = BTreeSet::from_iter(table.leaves.iter().filter_map(|(own, _)| own.file()));
        let mut written = across.work.files.iter().filter(|(file, _)| files.contains(file));
        let may_change_keys = written.any(|(_, own)| own.may_change_keys);
        let may_lack_rows = script.may_lack_rows(writes.inserts + writes.updates);

        // Counting reads the whole table, and without --merge the keys only decide on an advice.
        let mut count = None;
        if may_lack_rows || (may_change_keys && self.merge == Merge::ByWal) {
            // A query of the root would evaluate the expressions of its partition key.
            let leaves =
                table.leaves.iter().map(|(own, _)| format!("SELECT xmin FROM ONLY {}", own.name));
            let source = format!("({}) t", Vec::from_iter(leaves).join(" UNION ALL "));
            count = count_written(across, &source, "true").await?;
        }
        if may_lack_rows {
            script.expect_written(count);
        }
        let rows = count.map_or(writes.updates, i64::unsigned_abs);
        script.note_writes(
            &writes,
            if may_change_keys { Keys::InDoubt { rows } } else { Keys::Kept },
        );
        Ok(())
    }

    /// Adds to the script's `error` the commits that have last written the rows of its conflicts.
    async fn name_conflicts(
        &self,
        cluster: &dyn Cluster,
        mut error: ApiError,
        sink: Sink<'_>,
        since: Lsn,
        output: &Output,
    ) -> ApiError {
        let Sink::Applied(client, Conflicts { transactions }) = sink else { return error };
        drop(client);
        let names = self.find_commits(cluster, transactions, since, output);
        let names = Vec::from_iter(names.await.iter().rev().map(ToString::to_string));
        if !names.is_empty() {
            error.message += "\nLater commits that have written such rows, the newest first: ";
            error.message += &names.join(", ");
        }
        error
    }

    /// The commits of these transactions and subtransactions, as far as they are found in time.
    async fn find_commits(
        &self,
        cluster: &dyn Cluster,
        mut xids: BTreeSet<Xid>,
        since: Lsn,
        output: &Output,
    ) -> Vec<CommitName> {
        let mut names = Vec::new();
        if xids.is_empty() {
            return names;
        }
        let finding = async {
            let history = cluster.history(&self.branch).await?;
            let mut log = Log::new(cluster, &history, since..history.end, output);
            while !xids.is_empty()
                && let Some(step) = log.next().await?
            {
                let Step::Commit(commit) = step else { continue };
                if commit.xids.iter().filter(|xid| xids.remove(xid)).count() > 0 {
                    names.push(log.name_of(&commit));
                }
                log.skip(&commit);
            }
            Ok::<(), ApiError>(())
        };
        // The names are only a help, so a failure is ignored.
        drop(timeout(NAME_TIMEOUT, finding).await);
        names
    }

    async fn target(&self, across: &mut Across<'_>) -> Result<Target, ApiError> {
        let Across { sides, info, commit, history, .. } = across;
        let mut system_id = None;
        let mut database = 0;
        if let Some(reader) = &mut sides.readers[1] {
            system_id = reader.number("SELECT system_identifier FROM pg_control_system()").await?;
            database = reader.relations.database();
        }
        Ok(Target {
            title: format!("the commit {} of {} on '{}'", info.commit, info.time, self.branch),
            later_commits: format!(
                "varve commits --branch {} --database {:?} --since {}",
                self.branch, self.database, info.lsn
            ),
            xids: commit.xids.clone(),
            system_id: system_id.unwrap_or_default(),
            timeline: history.stretches.last().map(|own| own.pg_timeline_id).unwrap_or_default(),
            database,
            merge: self.merge,
            force: self.force,
        })
    }

    /// Refuses a commit that has done more than change rows (hazards H-R8, H-R11 and H-R13).
    async fn check(
        &self,
        cluster: &dyn Cluster,
        across: &mut Across<'_>,
        pairs: &[Pair],
    ) -> Result<(), ApiError> {
        let Undo { branch, commit, database, .. } = self;
        let before = format!("varve branch create rescue --from {branch} --at \"before {commit}\"");
        let by_hand = format!(
            "'varve show {commit} --branch {branch}' shows its rows, and '{before}' makes a branch \
             from before it"
        );
        let dropped =
            pairs.iter().filter(|pair| pair.new.is_none()).filter_map(|pair| pair.old.as_ref());
        let dropped = Vec::from_iter(dropped.map(|table| table.relation.name.as_str()));

        if across.info.is_partial {
            Err(refusal(format!(
                "{commit} began in WAL that has expired, so its writes are not known. {by_hand}"
            )))
        } else if across.info.writes_large_objects {
            Err(refusal(format!(
                "{commit} has written large objects, which an undo cannot bring back. {by_hand}"
            )))
        } else if !dropped.is_empty() {
            Err(refusal(format!(
                "{commit} has dropped {}, and an undo brings back only rows. These commands copy \
                 it from the past:\n{}",
                dropped.join(", "),
                rescue(self, &dropped, across.history.major)
            )))
        } else if let Some(partition) = partition_without_wal(across) {
            Err(refusal(format!(
                "{commit} may have moved rows to or from {partition}, whose writes are not \
                 known. {by_hand}"
            )))
        } else if across.info.writes_catalogs && has_ddl(cluster, across, pairs, database).await? {
            Err(refusal(format!(
                "{commit} has changed the schema, and an undo reverts only rows. {by_hand}"
            )))
        } else {
            Ok(())
        }
    }
}

fn in_shell(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a commit that has written system catalogs has left more behind than a `TRUNCATE` does.
/// Temporary tables leave nothing, and neither does an undo.
async fn has_ddl(
    cluster: &dyn Cluster,
    across: &mut Across<'_>,
    pairs: &[Pair],
    database: &str,
) -> Result<bool, ApiError> {
    let written = across
        .sides
        .relations()
        .flat_map(|all| across.files().filter_map(|file| all.with_file(file)));
    let catalogs = Vec::from_iter(written.filter(|own| own.meaning() == Meaning::Catalog));
    let is_shared = catalogs
        .iter()
        .any(|own| own.file().is_some_and(|file| file.db == 0) && own.bare_name != "pg_shdepend");
    // The dumps lack the indexes and statistics with expressions.
    let has_statistics = catalogs.iter().any(|own| own.bare_name == "pg_statistic_ext");
    let names = across
        .sides
        .relations()
        .map(|all| Vec::from_iter(all.all().map(|own| (own.oid, &own.name))));
    let has_other_relations = BTreeSet::from_iter(names).len() > 1;
    // A rewrite may keep the type of a column, and still change what its values mean.
    let lasting = "attrelid IN (SELECT oid FROM pg_class WHERE relpersistence <> 't')";
    let is_rewrite = across.info.tables.iter().any(|table| table.replaced)
        && count_written(across, "pg_attribute", lasting).await? != Some(0);
    let shapes = |table: &Option<Table>| {
        let leaves = table.iter().flat_map(|table| &table.leaves);
        Vec::from_iter(leaves.map(|(leaf, details)| {
            (leaf.oid, details.columns.iter().map(|own| own.number).collect::<Vec<_>>())
        }))
    };
    if is_shared
        || has_statistics
        || has_other_relations
        || is_rewrite
        || pairs.iter().any(|pair| shapes(&pair.old) != shapes(&pair.new))
    {
        return Ok(true);
    }
    let [old, new] =
        across.sides.views.each_ref().map(|view| cluster.dump_schema(&view.name, database));
    try_join(old, new).await.map(|(old, new)| old != new)
}

/// The leaves of `table` whose rows the commit may have changed.
fn written_leaves(across: &Across<'_>, table: &Table) -> BTreeSet<Oid> {
    let written = across
        .sides
        .relations()
        .flat_map(|all| across.files().filter_map(|file| all.with_file(file)));
    let written = BTreeSet::from_iter(written.map(|own| own.oid));
    table.leaves.iter().map(|(own, _)| own.oid).filter(|oid| written.contains(oid)).collect()
}

fn has_lost_rows(across: &Across<'_>, table: &Table) -> bool {
    writes_of(across, table).is_none_or(|own| own.updates + own.deletes > 0 || own.replaced)
}

fn writes_of<'a>(across: &'a Across<'_>, table: &Table) -> Option<&'a TableWrites> {
    across.info.tables.iter().find(|own| own.table == table.relation.name)
}

/// How many rows of a `source` that meet a `condition` are as the commit has written them.
async fn count_written(
    across: &mut Across<'_>,
    source: &str,
    condition: &str,
) -> Result<Option<i64>, ApiError> {
    let Some(after) = &mut across.sides.readers[1] else { return Ok(None) };
    let xids = Vec::from_iter(across.commit.xids.iter().map(ToString::to_string)).join(",");
    let written = format!("xmin = ANY ('{{{xids}}}')");
    after.number(&format!("SELECT count(*) FROM {source} WHERE {written} AND {condition}")).await
}

/// A partition whose writes leave no trace in the WAL, of a table that the commit has written. Rows
/// may have moved there.
fn partition_without_wal(across: &Across<'_>) -> Option<String> {
    let all = across.sides.relations().next_back()?;
    let is_written = |name: &String| across.info.tables.iter().any(|own| own.table == *name);
    let mut partitions =
        all.all().filter(|own| own.parent.is_some() && is_written(&all.root(own).name));
    partitions.find_map(|own| Some(format!("the {} {}", own.left_out_as()?, own.name)))
}

/// The commands that copy tables from before a commit.
fn rescue(undo: &Undo, tables: &[&str], major: Major) -> String {
    let Undo { branch, commit, database, .. } = undo;
    let option = if major < Major::V16 { "-t" } else { "--table-and-children" };
    let tables =
        String::from_iter(tables.iter().map(|name| format!(" {option} {}", in_shell(name))));
    let past = branch.rsplit_once(':').map_or("rescue".into(), |own| format!("{}:rescue", own.0));
    let database = in_shell(database);
    let source = format!("\"$(varve connection-string {past} --database {database})\"");
    format!(
        "  varve branch create {past} --from {branch} --at \"before {commit}\"
  pg_dump{tables} -d {source} | varve psql {branch} -d {database}
  varve branch delete {past}"
    )
}

/// The sequences that `TRUNCATE … RESTART IDENTITY` has set back (hazard H-R11).
async fn restarted_sequences(across: &mut Across<'_>) -> Result<Vec<Sequence>, ApiError> {
    let Some(before) = &mut across.sides.readers[0] else { return Ok(vec![]) };
    let dropped = across.commit.dropped.iter().filter_map(|file| before.relations.with_file(*file));
    let names = Vec::from_iter(dropped.filter(|own| own.kind == 'S').map(|own| own.name.clone()));
    let mut sequences = Vec::new();
    for name in names {
        let value =
            before.number(&format!("SELECT last_value FROM {name} WHERE is_called")).await?;
        sequences.extend(value.map(|value| Sequence { name, value }));
    }
    Ok(sequences)
}

/// A row of the script's result.
fn counts(row: &Row) -> Counts {
    let text = |at: usize| row.get(at).cloned().flatten().unwrap_or_default();
    let [inserted, updated, deleted, kept] = [1, 2, 3, 4].map(|at| text(at).parse().unwrap_or(0));
    let first_kept = serde_json::from_str(&text(5)).unwrap_or_default();
    Counts { table: text(0), inserted, updated, deleted, kept, first_kept }
}
