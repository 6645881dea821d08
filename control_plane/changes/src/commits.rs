//! Lists commits, and gives the files that they have written their names.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use types::{FileTag, Lsn, Oid};
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Moment};
use crate::log::Log;
use crate::output::Output;
use crate::pure::event::{CommitInfo, Event, TableWrites, time_of};
use crate::pure::history::CommitName;
use crate::pure::relations::{Meaning, Relations};
use crate::pure::scanner::{Commit, Step, Work, Writes};
use crate::view::{View, no_database};

/// The id of `pg_type`. A new table inserts there, a renamed one updates, and `TRUNCATE` does
/// neither.
const PG_TYPE: Oid = 1247;

/// Which commits are wanted.
pub struct Commits {
    /// The full name of the branch.
    pub branch: String,
    /// From one record boundary to another.
    pub range: Range<Lsn>,
    /// Only those that have written there.
    pub database: String,
    /// Only those that have written this table.
    pub table: Option<String>,
    /// Only those with so many writes, in that table if one is named.
    pub min_writes: u64,
    /// Only so many, from the beginning.
    pub limit: Option<u64>,
}

/// What is known of a file.
struct Named {
    meaning: Meaning,
    /// The table or the partition.
    oid: Oid,
    /// The table under which it is counted.
    root: Oid,
}

/// The names of files. A table has the name that the first view which knew it has given.
#[derive(Default)]
pub struct Names {
    /// Files that no view has had are among them, since their own transaction has dropped them.
    files: BTreeMap<FileTag, Option<Named>>,
    tables: BTreeMap<Oid, String>,
    /// The tables and partitions that users mean by [`Names::wanted`].
    called: BTreeSet<Oid>,
    wanted: Option<String>,
    /// The tables and partitions that the first view has.
    lasting: BTreeSet<Oid>,
    /// The file that the wanted table has in the first view, unless it has partitions.
    newest_file: Option<FileTag>,
    /// An earlier view has had the same, and no table has got a name since. So no other file is
    /// wanted.
    only_file: Option<FileTag>,
    database: Oid,
}

impl Names {
    /// Begins with the newest moment.
    pub fn new(newest: &Relations, wanted: Option<String>) -> Names {
        let lasting = newest.all().map(|own| own.oid).collect();
        let mut names = Names { wanted, lasting, database: newest.database(), ..Names::default() };
        names.learn(newest);
        names.newest_file = names.file_of_wanted(newest);
        names
    }

    fn file_of_wanted(&self, relations: &Relations) -> Option<FileTag> {
        self.called
            .first()
            .filter(|_oid| self.called.len() == 1)
            .and_then(|oid| relations.get(*oid))?
            .file()
    }

    /// Adds what is known at an earlier moment.
    pub fn learn(&mut self, relations: &Relations) {
        for own in relations.all() {
            let root = relations.root(own);
            self.tables.entry(root.oid).or_insert_with(|| root.name.clone());
            if self.wanted.as_ref().is_some_and(|text| root.is_called(text) || own.is_called(text))
            {
                self.called.insert(own.oid);
            }
            if let Some(file) = own.file() {
                let named = Named { meaning: own.meaning(), oid: own.oid, root: root.oid };
                self.files.entry(file).or_default().get_or_insert(named);
            }
        }
        self.only_file =
            self.newest_file.filter(|own| self.file_of_wanted(relations) == Some(*own));
    }

    /// What `work` has written to `pg_type`, if that may have given a table the wanted name.
    fn writes_to_types<'a>(&self, work: &'a Work) -> Option<&'a Writes> {
        self.wanted.as_ref()?;
        let is_types = |file| self.get(file).is_some_and(|own| own.oid == PG_TYPE);
        work.files.iter().find(|(file, _)| is_types(*file)).map(|(_, writes)| writes)
    }

    /// Whether a file is of this database, or is shared by all.
    pub fn is_own(&self, file: FileTag) -> bool {
        file.db == self.database || file.db == 0
    }

    fn lacks(&self, mut files: impl Iterator<Item = FileTag>) -> bool {
        files.any(|file| self.is_own(file) && !self.files.contains_key(&file))
    }

    fn get(&self, file: FileTag) -> Option<&Named> {
        self.files.get(&file)?.as_ref()
    }

    /// The writes to the wanted table, or to any; `None` if nothing has happened to that.
    fn count(&self, commit: &Commit, work: &Work) -> Option<u64> {
        let is_wanted = |file: FileTag| {
            self.get(file).is_some_and(|own| match self.wanted {
                Some(_) => self.called.contains(&own.oid),
                None => own.meaning != Meaning::Nothing,
            })
        };
        let files = work.files.iter().filter(|(file, _)| is_wanted(*file));
        let has_rows = |file| self.get(file).is_some_and(|own| own.meaning == Meaning::Rows);
        let counts = files.map(|(file, own)| {
            u64::from(has_rows(*file)) * (own.inserts + own.updates + own.deletes)
        });
        let dropped = commit.dropped.iter().filter(|file| is_wanted(**file)).map(|_| 0);
        counts.chain(dropped).reduce(|sum, count| sum + count)
    }

    /// A commit for people.
    pub fn describe(
        &self,
        name: CommitName,
        commit: &Commit,
        work: &Work,
        is_whole: bool,
    ) -> CommitInfo {
        let written =
            work.files.iter().filter_map(|(file, writes)| Some((self.get(*file)?, writes)));
        let has = |meaning| written.clone().any(|(own, _)| own.meaning == meaning);
        let mut tables = BTreeMap::<Oid, TableWrites>::new();
        for (own, writes) in written.clone().filter(|(own, _)| own.meaning == Meaning::Rows) {
            let table = tables.entry(own.root).or_default();
            table.inserts += writes.inserts;
            table.updates += writes.updates;
            table.deletes += writes.deletes;
        }
        let dropped = commit.dropped.iter().filter_map(|file| Some((*file, self.get(*file)?)));
        for (old, own) in dropped.filter(|(_, own)| own.meaning == Meaning::Rows) {
            let is_successor =
                |file: FileTag| file != old && self.get(file).is_some_and(|new| new.oid == own.oid);
            let goes_on = self.lasting.contains(&own.oid)
                || work.files.iter().any(|(file, _)| is_successor(*file));
            let table = tables.entry(own.root).or_default();
            *(if goes_on { &mut table.replaced } else { &mut table.dropped }) = true;
        }

        let named = |(oid, own)| TableWrites {
            table: self.tables.get(&oid).cloned().unwrap_or_default(),
            ..own
        };
        CommitInfo {
            commit: name.to_string(),
            time: time_of(commit.time),
            lsn: commit.end,
            xid: commit.xids[0],
            tables: tables.into_iter().map(named).collect(),
            writes_catalogs: has(Meaning::Catalog),
            writes_large_objects: has(Meaning::LargeObjects),
            is_partial: !is_whole,
        }
    }
}

impl Commits {
    pub(crate) async fn run(&self, cluster: &dyn Cluster, output: &Output) -> Result<(), ApiError> {
        let history = cluster.history(&self.branch).await?;
        let mut log = Log::new(cluster, &history, self.range.clone(), output);
        let newest = self.relations_at(cluster, self.range.end, output).await?;
        let mut names =
            Names::new(&newest.ok_or_else(|| no_database(&self.database))?, self.table.clone());
        let mut listed = 0;
        let mut elsewhere = 0;

        while Some(listed) != self.limit
            && let Some(step) = log.next().await?
        {
            let Step::Commit(commit) = step else { continue };
            let (work, is_whole) = log.work(&commit).await?;
            let all = work.files.iter().map(|(_, own)| own.inserts + own.updates + own.deletes);
            let is_large = all.sum::<u64>() >= self.min_writes;
            let types = names.writes_to_types(&work);
            let gives_names = types.is_some();
            // Each `TRUNCATE` of another table would cost a view.
            let has = |file| work.files.iter().any(|(own, _)| *own == file);
            if !is_whole || (is_large && (gives_names || names.only_file.is_none_or(has))) {
                self.name_files(cluster, &mut names, &commit, &work, output).await?;
            }
            names.only_file.take_if(|_| gives_names);
            if types.is_some_and(|writes| writes.updates > 0) {
                names.learn(
                    &self.relations_at(cluster, commit.end, output).await?.unwrap_or_default(),
                );
            }
            if is_whole && !is_large {
                continue;
            }
            let is_listed =
                names.count(&commit, &work).is_some_and(|count| count >= self.min_writes);
            if is_listed || !is_whole {
                output
                    .send(&Event::Commit(names.describe(
                        log.name_of(&commit),
                        &commit,
                        &work,
                        is_whole,
                    )))
                    .await?;
                listed += 1;
            } else if work.files.iter().any(|(file, _)| !names.is_own(*file) && file.rel >= 16384) {
                elsewhere += 1;
            }
        }

        if let Some(table) = self.table.as_ref().filter(|_table| names.called.is_empty()) {
            return Err(no_table(table, &self.database));
        }
        if elsewhere > 0 {
            output.note(format!(
                "this is the database '{}'. {elsewhere} commits were in others, which --database \
                 names",
                self.database
            ));
        }
        Ok(())
    }

    /// Files that the newest moment lacks get their names from views around the commit (hazard
    /// H-R16).
    async fn name_files(
        &self,
        cluster: &dyn Cluster,
        names: &mut Names,
        commit: &Commit,
        work: &Work,
        output: &Output,
    ) -> Result<(), ApiError> {
        let written = || work.files.iter().map(|(file, _)| *file);
        let made = BTreeSet::from_iter(commit.dropped.first().into_iter().flat_map(|_| written()));
        if names.lacks(commit.dropped.iter().copied()) {
            names.learn(
                &self.relations_at(cluster, commit.start, output).await?.unwrap_or_default(),
            );
        }
        let passing = commit.dropped.iter().filter(|file| made.contains(file));
        passing.for_each(|file| _ = names.files.entry(*file).or_default());
        if names.lacks(written()) {
            names.learn(&self.relations_at(cluster, commit.end, output).await?.unwrap_or_default());
            written().for_each(|file| _ = names.files.entry(file).or_default());
        }
        Ok(())
    }

    /// `None` if the database does not exist there.
    async fn relations_at(
        &self,
        cluster: &dyn Cluster,
        lsn: Lsn,
        output: &Output,
    ) -> Result<Option<Relations>, ApiError> {
        output.begin("looking up the names of tables");
        let view = View::open(cluster, &Moment::at_lsn(&self.branch, lsn)).await?;
        let relations = view.reader(&self.database).await?.map(|reader| reader.relations);
        view.close().await;
        Ok(relations)
    }
}

/// The error for a `--table` that means none.
pub fn no_table(table: &str, database: &str) -> ApiError {
    let message = format!(
        "there is no table '{table}' in the database '{database}'. Its name counts as it is \
         stored, and --database names another database"
    );
    ApiError::not_found(ErrorCode::NotFound, message)
}
