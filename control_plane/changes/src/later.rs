//! Finds out what later work has done to the rows of a commit. The WAL says where their versions
//! are, and two views say what keys they had and have.

use std::collections::BTreeMap;

use types::{FileTag, Lsn, Xid};
use wire::client::Row;
use wire::http::ApiError;

use crate::cluster::{Cluster, Moment};
use crate::diff::Across;
use crate::log::{Log, damaged};
use crate::output::Output;
use crate::pure::lineage::{self, Lineage, Place};
use crate::pure::part::key_of;
use crate::pure::relations::Table;
use crate::pure::script::{Fate, Fates};
use crate::view::{Reader, View, failed};

/// The most places of rows that are followed. They take about 500 MB.
const PLACES_MAX: usize = 8_000_000;
/// One query reads so many rows.
const BATCH_ROWS: usize = 10_000;

/// The work on a branch after a commit.
pub struct Later<'a> {
    cluster: &'a dyn Cluster,
    branch: &'a str,
    /// It lacks the files with too many writes.
    lineages: BTreeMap<FileTag, Lineage>,
    /// The WAL has been read up to here.
    end: Lsn,
}

impl<'a> Later<'a> {
    pub fn new(cluster: &'a dyn Cluster, branch: &'a str, across: &Across<'_>) -> Later<'a> {
        let files = across.work.files.iter();
        let lineages = files.map(|(file, writes)| (*file, Lineage::of(&writes.blocks))).collect();
        Later { cluster, branch, lineages, end: across.commit.end }
    }

    /// Follows the rows through the WAL that the branch has now.
    pub async fn read(&mut self, output: &Output) -> Result<(), ApiError> {
        let Later { cluster, branch, lineages, end } = self;
        let history = cluster.history(branch).await?;
        let mut log = Log::new(*cluster, &history, *end..history.end, output);
        while log.receive().await? {
            while let Some(raw) = log.next_record()? {
                lineage::read(lineages, raw, history.major).map_err(damaged)?;
            }
            if lineages.values().map(Lineage::count).sum::<usize>() > PLACES_MAX {
                let largest = lineages.values().map(Lineage::count).max();
                lineages.retain(|_, own| Some(own.count()) < largest);
            }
        }
        *end = history.end.max(*end);
        Ok(())
    }

    /// A reader of a `database` as it is at the end of what has been read.
    pub async fn present(&self, database: &str) -> Result<Option<Reader>, ApiError> {
        let view = View::open(self.cluster, &Moment::at_lsn(self.branch, self.end)).await?;
        view.reader(database).await
    }

    /// For a `table` with a key.
    pub async fn fates(
        &mut self,
        table: &Table,
        across: &mut Across<'_>,
        present: Option<&mut Reader>,
    ) -> Result<Fates, ApiError> {
        const REWRITTEN: &str = "it was rewritten after this commit";
        let (Some(after), Some(present)) = (&mut across.sides.readers[1], present) else {
            return Ok(Err(REWRITTEN));
        };
        let xids = Vec::from_iter(across.commit.xids.iter().map(Xid::to_string)).join(",");
        let is_written = format!("t.xmin = ANY ('{{{xids}}}')");
        let has_written = |file: &FileTag| across.work.files.iter().any(|(own, _)| own == file);
        let mut fates = Vec::new();

        for (leaf, _) in &table.leaves {
            let Some(file) = leaf.file().filter(has_written) else { continue };
            let Some(name) = present.relations.with_file(file).map(|own| own.name.clone()) else {
                return Ok(Err(REWRITTEN));
            };
            let Some(lineage) = self.lineages.remove(&file) else {
                return Ok(Err("later work has written too many of its rows"));
            };
            let has_rows_of_undo = lineage.has_rows_of_undo;
            for rows in Vec::from_iter(lineage.traces()).chunks(BATCH_ROWS) {
                let origins = rows.iter().map(|(origin, _)| origin);
                let mut then = keys(after, (table, &leaf.name), origins, &is_written).await?;
                let rows =
                    rows.iter().filter_map(|(own, all)| Some((then.remove(&tid(own))?, all)));
                let rows = Vec::from_iter(rows);
                let versions = rows.iter().flat_map(|(_, trace)| &trace.versions);
                let now = keys(present, (table, &name), versions, "true").await?;
                for ((key, _), trace) in rows {
                    let fate = match trace.versions.iter().find_map(|place| now.get(&tid(place))) {
                        None if trace.is_in_other_partition => Fate::Moved { by: trace.xid },
                        None if has_rows_of_undo => Fate::DeletedBeforeUndo,
                        None => Fate::Deleted,
                        Some((other, _)) if *other != key => Fate::Moved { by: trace.xid },
                        Some((_, xmin)) => Fate::Kept { xmin: *xmin },
                    };
                    fates.push((key, fate));
                }
            }
        }
        Ok(Ok(fates))
    }
}

fn tid((block, number): &Place) -> String {
    format!("({block},{number})")
}

/// The keys and the `xmin` of the visible rows at these `places` of a `leaf` that meet a
/// `condition`, by [`tid`].
async fn keys<'p>(
    reader: &mut Reader,
    (table, leaf): (&Table, &str),
    places: impl Iterator<Item = &'p Place>,
    condition: &str,
) -> Result<BTreeMap<String, (String, Xid)>, ApiError> {
    let places = Vec::from_iter(places.map(|place| format!("\"{}\"", tid(place)))).join(",");
    let query = format!(
        "SELECT t.ctid, {}, t.xmin FROM ONLY {leaf} t
         WHERE t.ctid = ANY ('{{{places}}}') AND {condition}",
        key_of(table, "t")
    );
    let rows = reader.client.query(&query).await.map_err(failed)?;
    let read = |row: Row| {
        let mut values = row.into_iter().flatten();
        Some((values.next()?, (values.next()?, values.next()?.parse().ok()?)))
    };
    Option::from_iter(rows.into_iter().map(read))
        .ok_or_else(|| ApiError::internal("a view has given a row without its place"))
}
