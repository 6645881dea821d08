//! Compares the rows of two moments, or those before and after a commit.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::{join, try_join};
use types::{FileTag, Lsn};
use wire::client::{Answer, Client};
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Moment};
use crate::commits::{Names, no_table};
use crate::log::{Log, is_unreadable};
use crate::output::Output;
use crate::pure::event::{CommitInfo, Counts, Event};
use crate::pure::history::{CommitName, History};
use crate::pure::pairs::{Changed, Numbers, Pair, Portion, Side};
use crate::pure::relations::{Relation, Relations};
use crate::pure::rows::{self, Change, Merge};
use crate::pure::scanner::{Commit, Step, Work};
use crate::view::{Reader, View, failed, no_database};

/// So little WAL is read even if the tables are smaller.
const LITTLE_WAL_BYTES: u64 = 256 << 20;
/// That a table is read whole is worth a note from this size on.
const NOTED_BLOCKS_MIN: u64 = 128;
/// The most relations that are named as left out.
const NAMES_MAX: usize = 10;

/// Which rows are wanted.
pub struct Selection {
    /// Their database.
    pub database: String,
    /// Only those of this table.
    pub table: Option<String>,
    /// Only their numbers.
    pub stat: bool,
}

/// A request for the rows that differ between two moments.
pub struct Diff {
    /// The old side, and the new.
    pub sides: [Moment; 2],
    /// Which rows.
    pub selection: Selection,
    /// Read all tables whole, and no WAL.
    pub full: bool,
}

/// A request for the rows of a commit.
pub struct Show {
    /// The full name of a branch that has it in its history.
    pub branch: String,
    /// Its name.
    pub commit: CommitName,
    /// Which rows.
    pub selection: Selection,
}

/// One database at two moments, the old one first. It may be missing at one of them.
pub struct Sides<'a> {
    pub views: [View<'a>; 2],
    pub readers: [Option<Reader>; 2],
    output: &'a Output,
}

impl<'a> Sides<'a> {
    async fn open(
        cluster: &'a dyn Cluster,
        [old, new]: &[Moment; 2],
        database: &str,
        output: &'a Output,
    ) -> Result<Sides<'a>, ApiError> {
        output.begin("starting Postgres at both moments");
        let open = async |moment| {
            let view = View::open(cluster, moment).await?;
            view.reader(database).await.map(|reader| (view, reader))
        };
        // A view that is given up while it is made would stay until its lease ends.
        let (old, new) = join(open(old), open(new)).await;
        let [old, new] = [old?, new?];
        if old.1.is_none() && new.1.is_none() {
            return Err(no_database(database));
        }
        Ok(Sides { views: [old.0, new.0], readers: [old.1, new.1], output })
    }

    /// Those of both sides.
    pub fn relations(&self) -> impl DoubleEndedIterator<Item = &Relations> + Clone {
        self.readers.iter().flatten().map(|reader| &reader.relations)
    }

    /// The tables that are `wanted` on either side.
    pub async fn pairs(
        &mut self,
        numbers: Numbers,
        wanted: impl Fn(&Relation) -> bool,
    ) -> Result<Vec<Pair>, ApiError> {
        self.output.begin("reading the system catalogs");
        let roots = self
            .relations()
            .flat_map(|own| own.tables(&wanted).into_iter().map(|one| own.root(one)));
        let (oids, names): (BTreeSet<_>, BTreeSet<_>) =
            roots.map(|one| (one.oid, one.name.clone())).unzip();
        let is_wanted = |own: &Relation| {
            names.contains(&own.name) || (numbers == Numbers::Shared && oids.contains(&own.oid))
        };
        let tables = async |reader: &mut Option<Reader>| match reader {
            Some(reader) => reader.tables(is_wanted).await,
            None => Ok(vec![]),
        };
        let [old, new] = &mut self.readers;
        let (old, new) = try_join(tables(old), tables(new)).await?;
        Ok(Pair::all(old, new, numbers))
    }

    /// Begins to compare the rows of a table. Without `changed`, all are read.
    pub async fn rows(
        &mut self,
        pair: &Pair,
        changed: Option<&Changed>,
    ) -> Result<Rows<'_>, ApiError> {
        let name = pair.info().name().to_owned();
        self.output.begin(format!("comparing {name}"));
        let mut clients = [None, None];
        let mut reasons = BTreeSet::new();
        for ((side, reader), client) in
            [Side::Old, Side::New].into_iter().zip(&mut self.readers).zip(&mut clients)
        {
            let portions = pair.portions(side, changed);
            let leaves = pair.side(side).into_iter().flat_map(|table| &table.leaves);
            for ((leaf, details), portion) in leaves.zip(&portions) {
                if let (Portion::Whole(why), Some(_)) = (portion, changed)
                    && details.blocks >= NOTED_BLOCKS_MIN
                {
                    reasons.insert(format!("{} is read whole, since {why}", leaf.name));
                }
            }
            if let Some((Reader { client: own, .. }, query)) =
                reader.as_mut().zip(pair.query(side, &portions))
            {
                // Index builds and other queries of the catalogs need sequential scans.
                let is_whole = portions.iter().any(|own| matches!(own, Portion::Whole(_)));
                own.send(&format!("SET LOCAL enable_seqscan = {is_whole}; {query}"))
                    .await
                    .map_err(failed)?;
                *client = Some(own);
            }
        }
        reasons.into_iter().for_each(|reason| self.output.note(reason));
        Ok(Rows { name, clients, heads: [None, None], merge: Merge::default() })
    }

    /// Names what has rows that are not compared, as far as it is `wanted` (hazard H-R11).
    pub fn note_left_out(&self, wanted: impl Fn(&Relation) -> bool) {
        let all = self.relations().flat_map(Relations::all).filter(|own| wanted(own));
        let all = BTreeSet::from_iter(
            all.filter_map(|own| Some(format!("the {} {}", own.left_out_as()?, own.name))),
        );
        let more = all.len().saturating_sub(NAMES_MAX);
        let mut names = Vec::from_iter(all.into_iter().take(NAMES_MAX));
        names.extend((more > 0).then(|| format!("{more} more")));
        if !names.is_empty() {
            self.output.note(format!("left out: {}", names.join(", ")));
        }
    }

    /// Fails if a table was named, and neither side has it.
    fn check(&self, Selection { table, database, .. }: &Selection) -> Result<(), ApiError> {
        let Some(table) = table else { return Ok(()) };
        for relations in self.relations() {
            let is_meant = |own: &&Relation| own.is_called(table) && "rpfm".contains(own.kind);
            let Some(own) = relations.all().filter(is_meant).min_by_key(|own| own.parent) else {
                continue;
            };
            let root = &relations.root(own).name;
            let message =
                format!("'{table}' is a partition, whose rows count as those of {root}: name that");
            return own
                .parent
                .map_or(Ok(()), |_| Err(ApiError::bad_request(ErrorCode::Invalid, message)));
        }
        Err(no_table(table, database))
    }

    /// Sends what differs in these tables.
    async fn send(
        &mut self,
        pairs: &[Pair],
        changed: Option<&Changed>,
        stat: bool,
    ) -> Result<(), ApiError> {
        let output = self.output;
        for pair in pairs {
            let info = pair.info();
            let mut counts = Counts { table: info.name().into(), ..Counts::default() };
            let mut rows = self.rows(pair, changed).await?;
            let mut change = rows.next().await?;
            if change.is_none() && info.remarks.is_empty() {
                continue;
            }
            output.push(&Event::Table(info));
            while let Some(Change { old, new, .. }) = change {
                *match (&old, &new) {
                    (None, _) => &mut counts.inserted,
                    (_, None) => &mut counts.deleted,
                    _ => &mut counts.updated,
                } += 1;
                if !stat {
                    let [old, new] = [old, new].map(|line| line.as_deref().map(rows::values));
                    output.send(&Event::Row { old, new }).await?;
                }
                change = rows.next().await?;
            }
            output.send(&Event::Counts(counts)).await?;
        }
        Ok(())
    }
}

/// The rows of one table that differ.
pub struct Rows<'a> {
    name: String,
    /// Those that have further lines.
    clients: [Option<&'a mut Client>; 2],
    heads: [Option<Bytes>; 2],
    merge: Merge,
}

impl Rows<'_> {
    pub async fn next(&mut self) -> Result<Option<Change>, ApiError> {
        loop {
            for (head, source) in self.heads.iter_mut().zip(&mut self.clients) {
                while head.is_none()
                    && let Some(client) = source
                {
                    match client.answer().await.map_err(failed) {
                        Ok(Answer::CopyData(line)) => *head = Some(line),
                        Ok(Answer::Ready) => *source = None,
                        Ok(_) => {}
                        Err(error) => {
                            let message = format!("{} cannot be read: {error}", self.name);
                            return Err(ApiError { message, ..error });
                        }
                    }
                }
            }
            let [old, new] = &mut self.heads;
            if old.is_none() && new.is_none() {
                return Ok(None);
            } else if let Some(change) = self.merge.step(old, new) {
                return Ok(Some(change));
            }
        }
    }
}

impl Selection {
    fn has(&self, table: &Relation) -> bool {
        self.table.as_ref().is_none_or(|text| table.is_called(text))
    }
}

impl Diff {
    pub(crate) async fn run(&self, cluster: &dyn Cluster, output: &Output) -> Result<(), ApiError> {
        let selection = &self.selection;
        let mut sides = Sides::open(cluster, &self.sides, &selection.database, output).await?;
        sides.check(selection)?;
        // The views' own WAL counts too, in case that their starts have changed rows.
        let [old, new] = sides.views.each_ref().map(|view| cluster.history(&view.name));
        let histories: [History; 2] = try_join(old, new).await?.into();
        let fork = histories[0].fork(&histories[1]);
        let is_one_history = histories.iter().any(|own| Some(own.branch_point()) == fork);
        let numbers = if is_one_history { Numbers::Shared } else { Numbers::Apart };
        let pairs = sides.pairs(numbers, |table| selection.has(table)).await?;

        let mut changed = None;
        if !self.full {
            match read_changes(cluster, &histories, fork, &pairs, output).await? {
                Ok(found) => changed = Some(found),
                Err(why) => output.note(format!("all tables are read whole, since {why}")),
            }
        }
        sides.note_left_out(|own| selection.has(own));
        sides.send(&pairs, changed.as_ref(), selection.stat).await
    }
}

/// What was written on both sides since their `fork`, or why the WAL is no help (hazard H-R13).
async fn read_changes(
    cluster: &dyn Cluster,
    histories: &[History; 2],
    fork: Option<Lsn>,
    pairs: &[Pair],
    output: &Output,
) -> Result<Result<Changed, String>, ApiError> {
    let Some(fork) = fork else { return Ok(Err("the two have no past in common".into())) };
    let tables = pairs.iter().flat_map(|pair| pair.old.iter().chain(&pair.new));
    let blocks: u64 = tables.flat_map(|table| &table.leaves).map(|(_, own)| own.blocks).sum();
    let wal_bytes: u64 = histories.iter().map(|own| own.end.0 - fork.0).sum();
    if wal_bytes > LITTLE_WAL_BYTES.max(blocks * types::BLOCK_SIZE as u64) {
        return Ok(Err("they are smaller than the WAL in between".into()));
    }

    let reading = async {
        let mut changed = Changed::default();
        for history in histories {
            let mut log = Log::new(cluster, history, fork..history.end, output);
            while let Some(step) = log.next().await? {
                let (work, is_whole) = match &step {
                    Step::Commit(commit) => log.work(commit).await?,
                    _ => (Work::default(), true),
                };
                if !is_whole {
                    return Ok(Err("a transaction began in WAL that has expired".into()));
                }
                changed.add(&step, work);
            }
        }
        Ok(Ok(changed))
    };
    match reading.await {
        Err(error) if is_unreadable(&error) => {
            Ok(Err(format!("the WAL in between cannot be used ({error})")))
        }
        outcome => outcome,
    }
}

/// One commit, with the database before and after it.
pub struct Across<'a> {
    pub commit: Commit,
    pub work: Work,
    pub info: CommitInfo,
    pub history: History,
    pub sides: Sides<'a>,
}

/// The error for a name that no commit of a branch has.
pub fn no_commit(name: CommitName, branch: &str) -> ApiError {
    let message = format!(
        "the history of '{branch}' has no commit {name}: 'varve commits --branch {branch}' lists \
         them"
    );
    ApiError::not_found(ErrorCode::CommitNotFound, message)
}

impl<'a> Across<'a> {
    pub async fn open(
        cluster: &'a dyn Cluster,
        branch: &str,
        name: CommitName,
        database: &str,
        output: &'a Output,
    ) -> Result<Across<'a>, ApiError> {
        let history = cluster.history(branch).await?;
        if !history.covers(name) {
            return Err(no_commit(name, branch));
        }
        let mut log = Log::new(cluster, &history, name.lsn..history.end, output);
        let commit = log.first_commit().await?.ok_or_else(|| no_commit(name, branch))?;
        // Views of the named branch are masked if that is (hazard H-R5).
        let moments = [commit.start, commit.end].map(|lsn| Moment::at_lsn(branch, lsn));
        let opening = Sides::open(cluster, &moments, database, output);
        let (sides, work) = join(opening, log.work(&commit)).await;
        let sides = sides?;
        let (work, is_whole) = work?;
        drop(log);

        let mut all = sides.relations().rev();
        let mut names = Names::new(all.next().ok_or_else(|| no_database(database))?, None);
        all.for_each(|relations| names.learn(relations));
        if !work.files.is_empty() && !work.files.iter().any(|(file, _)| names.is_own(*file)) {
            let message = format!(
                "that commit is of another database than '{database}': name it with --database"
            );
            return Err(ApiError::bad_request(ErrorCode::Invalid, message));
        }
        let info = names.describe(name, &commit, &work, is_whole);
        Ok(Across { commit, work, info, history, sides })
    }

    /// The files that it has written, made or dropped.
    pub fn files(&self) -> impl Iterator<Item = FileTag> {
        self.work.files.iter().map(|(file, _)| *file).chain(self.commit.dropped.iter().copied())
    }

    /// The tables that it may have changed, as far as they are `wanted`. Names the others.
    pub async fn pairs(
        &mut self,
        wanted: impl Fn(&Relation) -> bool,
    ) -> Result<Vec<Pair>, ApiError> {
        let roots = self.sides.relations().flat_map(|all| {
            self.files().filter_map(|file| Some(all.root(all.with_file(file)?).oid))
        });
        let roots = BTreeSet::from_iter(roots);
        // Writes to those leave no trace in the WAL.
        self.sides
            .note_left_out(|own| wanted(own) && (own.kind != 'm' || roots.contains(&own.oid)));
        let is_anywhere = self.info.writes_catalogs || self.info.is_partial;
        self.sides
            .pairs(Numbers::Shared, |own| wanted(own) && (is_anywhere || roots.contains(&own.oid)))
            .await
    }

    /// Its blocks.
    pub fn changed(&self) -> Changed {
        let mut changed = Changed::default();
        changed.add(&Step::Commit(self.commit.clone()), self.work.clone());
        changed
    }
}

impl Show {
    pub(crate) async fn run(&self, cluster: &dyn Cluster, output: &Output) -> Result<(), ApiError> {
        let Show { branch, commit, selection } = self;
        let mut across =
            Across::open(cluster, branch, *commit, &selection.database, output).await?;
        across.sides.check(selection)?;
        output.push(&Event::Commit(across.info.clone()));
        if across.info.is_partial {
            output.note("all tables are read whole, since it began in WAL that has expired");
        }
        if across.info.writes_large_objects {
            output.note("left out: the large objects that it has written");
        }
        let pairs = across.pairs(|table| selection.has(table)).await?;
        let changed = (!across.info.is_partial).then(|| across.changed());
        across.sides.send(&pairs, changed.as_ref(), selection.stat).await
    }
}
