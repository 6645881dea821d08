//! What Postgres reads before it can answer its first query. Fetched one after another, when it
//! asks, these pages would cost some sixty round trips. Fetched together while it starts, they
//! delay no client.
//!
//! This is only a guess: a catalog that was rewritten has another number, and is fetched when it is
//! read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use types::{BlockNumber, FileTag, Fork, Oid};

/// Catalogs and their indexes by the numbers that initdb gives them, in the order in which a first
/// connection and a first query read them (as seen on stock 17). `pg_proc` is missing on purpose:
/// large, and only a few of its pages are read.
#[rustfmt::skip]
const CATALOGS: &[Oid] = &[
    // Shared: pg_database, pg_authid, pg_db_role_setting, pg_auth_members, pg_tablespace.
    1262, 1260, 2671, 2672, 2676, 2677, 2964, 2965, 2694, 2695, 1213, 2697,
    // The relation cache: pg_class, pg_attribute, pg_index, pg_am, pg_opclass, pg_amproc, pg_type.
    1259, 1249, 2610, 2601, 2616, 2603, 2687, 2655, 2662, 2659, 2679, 2703, 1247,
    // Names, functions, operators, statistics.
    2684, 2615, 2663, 2691, 2690, 2650, 2600, 2689, 2617, 2688, 2678,
    3379, 2654, 2602, 2653, 2696, 2656, 2604, 2660, 2661, 2605,
];

/// Pages of one file that are fetched: a whole `pg_attribute` of a small database.
const BLOCKS_MAX: BlockNumber = 64;
/// In how many databases catalogs are fetched: the youngest. It is not known yet to which one the
/// first client will connect.
const DATABASES_MAX: usize = 3;
/// `template1` and `template0`: read only by CREATE DATABASE.
const TEMPLATES: [Oid; 2] = [1, 4];

/// What to fetch of `files`, which come with their sizes, while Postgres starts. The most urgent
/// comes first.
pub fn needed_first(files: &[(FileTag, BlockNumber)]) -> Vec<(FileTag, Range<BlockNumber>)> {
    let mut slrus: BTreeMap<Oid, (FileTag, BlockNumber)> = BTreeMap::new();
    let mut databases = BTreeSet::new();
    let mut catalogs = Vec::new();
    for (file, blocks) in files.iter().filter(|(_, blocks)| *blocks > 0) {
        if file.spc == 0 {
            // Transactions go on at the end of the newest segment.
            let newest = slrus.entry(file.db).or_insert((*file, *blocks));
            *newest = (*newest).max((*file, *blocks));
        } else if file.fork == Fork::Main
            && !TEMPLATES.contains(&file.db)
            && let Some(rank) = CATALOGS.iter().position(|catalog| *catalog == file.rel)
        {
            databases.insert(file.db);
            catalogs.push((rank, *file, 0..(*blocks).min(BLOCKS_MAX)));
        }
    }

    let youngest: BTreeSet<Oid> =
        databases.into_iter().rev().take(DATABASES_MAX).chain([0]).collect();
    catalogs.retain(|(_, file, _)| youngest.contains(&file.db));
    catalogs.sort_by_key(|(rank, file, _)| (*rank, *file));

    let slrus = slrus.into_values().map(|(file, blocks)| (file, blocks - 1..blocks));
    slrus.chain(catalogs.into_iter().map(|(_, file, blocks)| (file, blocks))).collect()
}

#[cfg(test)]
mod tests {
    use types::SlruKind;

    use super::*;

    #[test]
    fn catalogs_of_young_databases_and_the_ends_of_slrus() {
        let catalog =
            |db, rel| FileTag::new(if db == 0 { 1664 } else { 1663 }, db, rel, Fork::Main);
        let mut files = vec![
            (FileTag::slru(SlruKind::Xact, 0), 32),
            (FileTag::slru(SlruKind::Xact, 1), 5),
            (FileTag::slru(SlruKind::CommitTs, 0), 0),
            (catalog(0, 1262), 1),
            (catalog(5, 16384), 9),
        ];
        files.extend([1, 4, 5, 16390, 16400, 16410].map(|db| (catalog(db, 1249), 100)));
        files.push((catalog(16410, 1249).with_fork(Fork::Vm), 1));

        let expected = [
            (FileTag::slru(SlruKind::Xact, 1), 4..5),
            (catalog(0, 1262), 0..1),
            (catalog(16390, 1249), 0..64),
            (catalog(16400, 1249), 0..64),
            (catalog(16410, 1249), 0..64),
        ];
        assert_eq!(needed_first(&files), expected);
    }
}
