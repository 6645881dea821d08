//! Finds schemas that were swapped during a dump (hazard H-I19).
//!
//! `ALTER SCHEMA … RENAME` waits for no lock on a table. `pg_dump` then reads whichever table has
//! the name, and gets that one's rows, or none.

use std::collections::{BTreeMap, BTreeSet};

use wire::client::Client;

use crate::connection::rows;

/// Each table and sequence, with the oid of its schema and the version of that one's row.
const TABLES: &str = "\
SELECT nspname, n.oid, n.xmin, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'S') AND relpersistence <> 't' AND c.oid >= 16384";

#[derive(Default)]
struct Schema {
    oid: String,
    /// It changes with each rename, and also with each `GRANT`.
    version: String,
    tables: BTreeSet<String>,
}

/// The schemas that have tables at one moment, by their names.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, Schema>);

/// What has happened to the schemas from which rows are copied.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Swaps {
    /// The names of these lead to others.
    pub replaced: Vec<String>,
    /// These have had a `GRANT`, or were swapped and back, each with the schema beside it.
    pub suspected: Vec<[String; 2]>,
    /// These have had a `GRANT`, unless they were swapped for one that was made and dropped since.
    pub possible: Vec<String>,
}

impl Schemas {
    /// Asks the source.
    pub async fn read(client: &mut Client) -> anyhow::Result<Schemas> {
        Ok(Schemas::of(rows(client, TABLES).await?))
    }

    fn of(rows: Vec<[String; 4]>) -> Schemas {
        let mut all: BTreeMap<String, Schema> = BTreeMap::new();
        for [name, oid, version, table] in rows {
            let schema = all.entry(name).or_default();
            (schema.oid, schema.version) = (oid, version);
            schema.tables.insert(table);
        }
        Schemas(all)
    }

    /// Those that `other` lacks, or has in another version.
    fn changed(&self, other: &Schemas) -> Vec<(&String, &Schema)> {
        let is_same =
            |name, own: &Schema| other.0.get(name).is_some_and(|it| it.version == own.version);
        self.0.iter().filter(|(name, own)| !is_same(*name, own)).collect()
    }

    /// Compares the schemas in which a table `is_copied` with those of `now`. One that is gone was
    /// dropped after the dump had released its tables, or the dump has failed.
    pub fn find_swaps(&self, now: &Schemas, is_copied: impl Fn(&str, &str) -> bool) -> Swaps {
        let changed = self.changed(now);
        // The other schema of a swap was renamed too.
        let partners = [changed.clone(), now.changed(self)].concat();
        let mut swaps = Swaps::default();
        for (name, own) in changed {
            let copied = Vec::from_iter(own.tables.iter().filter(|table| is_copied(name, table)));
            let Some(present) = now.0.get(name).filter(|_present| !copied.is_empty()) else {
                continue;
            };
            let is_partner = |(other, its): &&(&String, &Schema)| {
                *other != name && copied.iter().any(|table| its.tables.contains(*table))
            };
            match partners.iter().find(is_partner) {
                _ if present.oid != own.oid => swaps.replaced.push(name.clone()),
                Some((other, _)) => swaps.suspected.push([name.clone(), String::clone(other)]),
                None => swaps.possible.push(name.clone()),
            }
        }
        swaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a schema's name, oid, version and table, in one letter each.
    fn schemas(words: &str) -> Schemas {
        let row = |word: &str| std::array::from_fn(|index| word[index..=index].to_owned());
        Schemas::of(words.split(' ').map(row).collect())
    }

    #[test]
    fn a_swap_is_told_from_a_grant_by_its_other_schema() {
        let found = |now| {
            let before = schemas("a11t b21t c31u");
            let swaps = before.find_swaps(&schemas(now), |schema, _| schema != "b");
            [swaps.replaced, swaps.suspected.concat(), swaps.possible].map(|names| names.concat())
        };
        assert_eq!(found("a11t b42t"), ["", "", ""], "neither has copied rows");
        assert_eq!(found("a12t b21t c32u"), ["", "", "ac"], "grants");
        assert_eq!(found("a42t b21t c31u"), ["a", "", ""], "it is replaced");
        for (undone, pair) in
            [("a12t b22t c31u", "ab"), ("a12t c31u", "ab"), ("a12t b21t c31u d42t", "ad")]
        {
            assert_eq!(found(undone), ["", pair, ""], "{undone}");
        }
    }
}
