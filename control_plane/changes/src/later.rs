//! Finds the rows of a commit that later work has deleted or given other keys. The WAL says which
//! may have, and two views say what keys they had and have.

use std::collections::{BTreeMap, BTreeSet};

use types::{FileTag, Oid, Xid};
use wire::client::Row;
use wire::http::ApiError;

use crate::cluster::{Cluster, Moment};
use crate::diff::Across;
use crate::log::{Log, damaged};
use crate::output::Output;
use crate::pure::lineage::{self, Lineage, Place};
use crate::pure::relations::Table;
use crate::pure::script::{Departure, Fate, key_of};
use crate::view::{Reader, View, failed};

/// The most places of rows that are followed. They take about 500 MB.
const PLACES_MAX: usize = 8_000_000;
/// One query reads so many rows.
const BATCH_ROWS: usize = 10_000;

/// The work on a branch from a commit until now.
pub struct Later<'a> {
    /// It lacks the files with too many writes.
    lineages: BTreeMap<FileTag, Lineage>,
    _present: View<'a>,
    reader: Option<Reader>,
}

impl<'a> Later<'a> {
    /// Follows the rows of the files that the commit has written.
    pub async fn read(
        cluster: &'a dyn Cluster,
        (branch, database): (&str, &str),
        across: &Across<'_>,
        output: &Output,
    ) -> Result<Later<'a>, ApiError> {
        let history = cluster.history(branch).await?;
        let mut lineages = BTreeMap::from_iter(across.files().map(|own| (own, Lineage::default())));
        let mut log = Log::new(cluster, &history, across.commit.end..history.end, output);
        while log.receive().await? {
            while let Some(raw) = log.next_record()? {
                lineage::read(&mut lineages, raw, history.major).map_err(damaged)?;
            }
            if lineages.values().map(Lineage::count).sum::<usize>() > PLACES_MAX {
                let largest = lineages.values().map(Lineage::count).max();
                lineages.retain(|_, own| Some(own.count()) < largest);
            }
        }

        output.begin("looking for rows that have left their keys");
        let present = View::open(cluster, &Moment::at_lsn(branch, history.end)).await?;
        Ok(Later { lineages, reader: present.reader(database).await?, _present: present })
    }

    /// The rows of a `table` with a key that have left it, among those that the commit has
    /// written. The inner error says why they are not known.
    pub async fn departures(
        &mut self,
        table: &Table,
        across: &mut Across<'_>,
    ) -> Result<Result<Vec<Departure>, &'static str>, ApiError> {
        const REWRITTEN: &str = "it was rewritten after this commit";
        let files = BTreeSet::from_iter(across.files());
        let (Some(after), Some(present)) = (&mut across.sides.readers[1], &mut self.reader) else {
            return Ok(Err(REWRITTEN));
        };
        let xids = Vec::from_iter(across.commit.xids.iter().map(Xid::to_string)).join(",");
        let is_written = format!("t.xmin = ANY ('{{{xids}}}')");
        let mut departures = Vec::new();

        for (leaf, _) in &table.leaves {
            let Some(file) = leaf.file().filter(|file| files.contains(file)) else { continue };
            let Some(name) = present.relations.with_file(file).map(|own| own.name.clone()) else {
                return Ok(Err(REWRITTEN));
            };
            let Some(lineage) = self.lineages.remove(&file) else {
                return Ok(Err("later work has written too many of its rows"));
            };
            let indexes = unique_indexes(after, leaf.oid).await?;
            let traces =
                lineage.traces(indexes.is_subset(&unique_indexes(present, leaf.oid).await?));
            for rows in Vec::from_iter(traces).chunks(BATCH_ROWS) {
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
                        None => Fate::Deleted,
                        Some((other, _)) if *other != key => Fate::Moved { by: trace.xid },
                        Some((_, xmin)) if trace.is_being_written => Fate::Open { xmin: *xmin },
                        Some(_) => continue,
                    };
                    departures.push(Departure { key, fate });
                }
            }
        }
        Ok(Ok(departures))
    }
}

fn tid((block, number): &Place) -> String {
    format!("({block},{number})")
}

/// The ids of the unique indexes of a `table`.
async fn unique_indexes(reader: &mut Reader, table: Oid) -> Result<BTreeSet<Row>, ApiError> {
    let query = format!("SELECT indexrelid FROM pg_index WHERE indrelid = {table} AND indisunique");
    reader.client.query(&query).await.map(BTreeSet::from_iter).map_err(failed)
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
