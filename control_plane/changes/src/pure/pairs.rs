//! Decides which tables and columns of two moments belong together, and which of their blocks have
//! to be read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use types::sql::{identifier, literal};
use types::{FileTag, Oid};

use super::blocks::Blocks;
use super::event::TableInfo;
use super::relations::{Column, Details, Relation, Table};
use super::scanner::{Step, Work};

/// A file is read whole once this part of its blocks was written (hazard H-R14).
const WHOLE_FROM_PART: u64 = 10;
/// So few blocks cost nothing either way.
const FEW_BLOCKS: u64 = 32;

/// What the WAL between two moments says, on both sides of their fork.
#[derive(Clone, Debug, Default)]
pub struct Changed {
    blocks: BTreeMap<FileTag, Blocks>,
    created: BTreeSet<FileTag>,
    copied: BTreeSet<Oid>,
}

impl Changed {
    /// Adds a step, and the `work` of a commit.
    pub fn add(&mut self, step: &Step, work: Work) {
        for (file, writes) in work.files {
            self.blocks.entry(file).or_default().extend(writes.blocks);
        }
        match step {
            Step::Commit(_) => {}
            Step::Created(file) => _ = self.created.insert(*file),
            Step::Copied(database) => _ = self.copied.insert(*database),
            Step::Replaced(file, _) if self.created.contains(file) => {}
            Step::Replaced(file, block) => self.blocks.entry(*file).or_default().insert(*block),
        }
    }
}

/// Whether the numbers of tables and columns mean the same on both sides (hazard H-R7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbers {
    /// One moment is in the past of the other.
    Shared,
    /// Each side may have given them to something else.
    Apart,
}

/// One of the two moments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Old,
    New,
}

/// How much of a table or a partition is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Portion {
    /// These ranges of blocks, which may be none.
    Blocks(Vec<Range<u64>>),
    /// All of it, for this reason.
    Whole(&'static str),
}

/// One table on both sides. It is on one of them at least.
#[derive(Clone, Debug)]
pub struct Pair {
    pub old: Option<Table>,
    pub new: Option<Table>,
    numbers: Numbers,
}

/// For each of `new` the index of its partner among `old`: the one with its name, or else with its
/// number.
fn partners<T, N: Ord>(
    old: &[T],
    new: &[T],
    numbers: Numbers,
    identify: impl Fn(&T) -> (&str, N),
) -> Vec<Option<usize>> {
    let by_name = BTreeMap::from_iter(old.iter().map(|one| identify(one).0).zip(0..));
    let named = Vec::from_iter(new.iter().map(|one| by_name.get(identify(one).0).copied()));
    let mut by_number = BTreeMap::from_iter(old.iter().map(|one| identify(one).1).zip(0..));
    named
        .iter()
        .flatten()
        .for_each(|index: &usize| _ = by_number.remove(&identify(&old[*index]).1));
    if numbers == Numbers::Apart {
        by_number.clear();
    }
    let pairs = new.iter().zip(named);
    pairs.map(|(one, named)| named.or_else(|| by_number.get(&identify(one).1).copied())).collect()
}

impl Pair {
    /// All tables of both sides, in the order of their names.
    pub fn all(old: Vec<Table>, new: Vec<Table>, numbers: Numbers) -> Vec<Pair> {
        let found = partners(&old, &new, numbers, |one| (&one.relation.name, one.relation.oid));
        let mut old = Vec::from_iter(old.into_iter().map(Some));
        let mut pairs = Vec::new();
        for (new, index) in new.into_iter().zip(found) {
            pairs.push(Pair { old: index.and_then(|at| old[at].take()), new: Some(new), numbers });
        }
        let dropped = old.into_iter().flatten();
        pairs.extend(dropped.map(|old| Pair { old: Some(old), new: None, numbers }));
        pairs.sort_by_cached_key(|pair| pair.newest().map(|table| table.relation.name.clone()));
        pairs
    }

    pub fn side(&self, side: Side) -> Option<&Table> {
        if side == Side::Old { self.old.as_ref() } else { self.new.as_ref() }
    }

    fn newest(&self) -> Option<&Table> {
        self.new.as_ref().or(self.old.as_ref())
    }

    /// The columns that are compared, each with what it was on the old side.
    fn columns(&self) -> Vec<(&Column, Option<&Column>)> {
        let [old, new] = [self.old.as_ref(), self.newest()]
            .map(|table| table.map_or(&[][..], |table| &table.details.columns));
        let is_one_table = self.old.as_ref().map(|old| old.relation.oid)
            == self.newest().map(|new| new.relation.oid);
        let numbers = if is_one_table { self.numbers } else { Numbers::Apart };
        let found = partners(old, new, numbers, |one| (&one.name, one.number));
        new.iter().zip(found).map(|(own, index)| (own, index.map(|at| &old[at]))).collect()
    }

    /// The places among those of the columns that identify a row on both sides.
    pub fn key(&self) -> Vec<usize> {
        let columns = self.columns();
        let key_of = |table: &Table, side| {
            let place = |name: &String| {
                columns.iter().position(|(new, old)| {
                    let own = if side == Side::Old { *old } else { Some(*new) };
                    own.is_some_and(|own| own.name == *name)
                })
            };
            Option::<Vec<usize>>::from_iter(table.details.key.iter().map(|key| place(&key.column)))
        };
        let new = self.newest().and_then(|table| key_of(table, Side::New));
        let is_shared = self.old.as_ref().is_none_or(|old| key_of(old, Side::Old) == new);
        new.filter(|_key| is_shared).unwrap_or_default()
    }

    /// What an answer says of it. A new column is reported here, and not in each row (hazard H-R6).
    pub fn info(&self) -> TableInfo {
        let columns = self.columns();
        let name = |table: &Table| table.relation.name.clone();
        let generated = columns.iter().filter(|(own, _)| own.is_generated);
        TableInfo {
            old_name: self.old.as_ref().map(name),
            new_name: self.new.as_ref().map(name),
            columns: columns.iter().map(|(own, _)| own.name.clone()).collect(),
            key: self.key().iter().map(|place| columns[*place].0.name.clone()).collect(),
            generated: generated.map(|(own, _)| own.name.clone()).collect(),
            is_partitioned: self.newest().is_some_and(|table| table.relation.kind == 'p'),
            remarks: self.remarks(&columns),
        }
    }

    fn remarks(&self, columns: &[(&Column, Option<&Column>)]) -> Vec<String> {
        let (old, new) = match (&self.old, &self.new) {
            (Some(old), Some(new)) => (old, new),
            (None, _) => return vec!["the table is new".into()],
            (_, None) => return vec!["the table is gone".into()],
        };
        let mut remarks = Vec::new();
        if old.relation.name != new.relation.name {
            remarks.push(format!("the table was called {}", old.relation.name));
        }
        for (Column { name, type_name, fill, .. }, before) in columns {
            let Some(before) = before else {
                let value = fill.as_ref().map_or("NULL".into(), |text| format!("'{text}'"));
                remarks.push(format!("the column {name} is new, and counts as {value} before"));
                continue;
            };
            if before.name != *name {
                remarks.push(format!("the column {name} was called {}", before.name));
            }
            if before.type_name != *type_name {
                remarks.push(format!(
                    "the column {name} was {}, and is {type_name}",
                    before.type_name
                ));
            }
        }
        let kept = BTreeSet::from_iter(columns.iter().filter_map(|(_, old)| Some((*old)?.number)));
        let gone = old.details.columns.iter().filter(|own| !kept.contains(&own.number));
        remarks.extend(gone.map(|own| format!("the column {} is gone", own.name)));
        remarks
    }

    /// What is read of each leaf of a `side`. Without WAL, that is all.
    pub fn portions(&self, side: Side, changed: Option<&Changed>) -> Vec<Portion> {
        let other = self.side(if side == Side::Old { Side::New } else { Side::Old });
        let others = other.iter().flat_map(|table| &table.leaves);
        let others = BTreeMap::from_iter(others.map(|leaf| (leaf.0.oid, leaf)));
        let leaves = self.side(side).into_iter().flat_map(|table| &table.leaves);
        let of_leaf = |leaf: &(Relation, Details)| match changed {
            Some(changed) => portion(leaf, others.get(&leaf.0.oid).copied(), changed),
            None => Portion::Whole(""),
        };
        leaves.map(of_leaf).collect()
    }

    /// The statement that prints these `portions` of a `side` as [`super::rows`] takes them; `None`
    /// if there is nothing to read.
    ///
    /// Values come from the output functions of their types, since a cast may be the owner's code
    /// (hazard H-R4). They are compared as bytes, so no type needs an equality (hazard H-R10).
    pub fn query(&self, side: Side, portions: &[Portion]) -> Option<String> {
        let columns = self.columns();
        let value = |(new, old): &(&Column, Option<&Column>)| match (side, old) {
            (Side::New, _) => format!("t.{}", identifier(&new.name)),
            (Side::Old, Some(old)) => format!("t.{}", identifier(&old.name)),
            (Side::Old, None) => {
                format!("{}::text", new.fill.as_deref().map_or("NULL".into(), literal))
            }
        };
        let values = Vec::from_iter(columns.iter().map(value));
        let mut key = Vec::from_iter(self.key().into_iter().map(|place| values[place].as_str()));
        if key.is_empty() {
            key = values.iter().map(String::as_str).collect();
        }
        let named =
            String::from_iter(values.iter().zip(1..).map(|(own, at)| format!(", {own} c{at}")));
        let list = format!("convert_to(format('%s', ROW({})), 'UTF8') k{named}", key.join(", "));

        let select = |((leaf, _), portion): (&(Relation, Details), &Portion)| {
            let all = format!("SELECT {list} FROM ONLY {} t", leaf.name);
            let Portion::Blocks(ranges) = portion else { return Some(all) };
            let tids = |bound: fn(&Range<u64>) -> u64| {
                let tid = |range| format!("\"({},0)\"", bound(range).min(u32::MAX.into()));
                Vec::from_iter(ranges.iter().map(tid)).join(",")
            };
            (!ranges.is_empty()).then(|| {
                format!(
                    "SELECT s.* FROM unnest('{{{}}}'::tid[], '{{{}}}'::tid[]) r (low, high), \
                     LATERAL ({all} WHERE t.ctid >= r.low AND t.ctid < r.high OFFSET 0) s",
                    tids(|range| range.start),
                    tids(|range| range.end)
                )
            })
        };
        let selects =
            Vec::from_iter(self.side(side)?.leaves.iter().zip(portions).filter_map(select));
        let names = String::from_iter((1..=columns.len()).map(|at| format!(", c{at}")));
        (!selects.is_empty()).then(|| {
            format!(
                "COPY (SELECT * FROM (SELECT CASE WHEN length(k) > 64 THEN substr(k, 1, 32) || \
                 sha256(k) ELSE k END k{names} FROM ({} OFFSET 0) u) s ORDER BY length(k), k) TO \
                 STDOUT",
                selects.join(" UNION ALL ")
            )
        })
    }
}

/// What is read of a leaf, and so of the one with its id on the `other` side.
fn portion(
    (own, details): &(Relation, Details),
    other: Option<&(Relation, Details)>,
    changed: &Changed,
) -> Portion {
    let (Some(file), Some((other, others_details))) = (own.file(), other) else {
        return Portion::Whole("it is on one side only");
    };
    if other.file() != Some(file) || changed.created.contains(&file) {
        return Portion::Whole("its file is new");
    } else if changed.copied.contains(&file.db) {
        return Portion::Whole("its database was copied");
    } else if !own.is_heap {
        return Portion::Whole("it has another access method");
    } else if details.shape != others_details.shape {
        return Portion::Whole("its columns or their types have changed");
    } else if details.has_names() {
        return Portion::Whole("its values are names of other objects");
    }

    let limit = FEW_BLOCKS.max(details.blocks.max(others_details.blocks) / WHOLE_FROM_PART);
    let is_few =
        |all: &Vec<Range<u64>>| all.iter().map(|one| one.end - one.start).sum::<u64>() < limit;
    let ranges = changed.blocks.get(&file).map_or(Some(vec![]), Blocks::ranges);
    ranges.filter(is_few).map_or(Portion::Whole("many of its blocks were written"), Portion::Blocks)
}

#[cfg(test)]
mod tests {
    use types::Fork;

    use super::*;

    fn table(oid: Oid, name: &str, columns: &[&str]) -> Table {
        let file = Some([1663, 5, oid]);
        let relation =
            Relation { oid, name: name.into(), is_heap: true, file, ..Default::default() };
        let column = |(name, number): (&&str, _)| Column {
            name: (*name).into(),
            number,
            ..Default::default()
        };
        let columns = columns.iter().zip(1..).map(column).collect();
        let details = Details { oid, blocks: 1000, columns, ..Default::default() };
        Table { leaves: vec![(relation.clone(), details.clone())], relation, details }
    }

    fn remarks(old: Table, new: Table, numbers: Numbers) -> Vec<String> {
        let pairs = Pair::all(vec![old], vec![new], numbers);
        pairs.iter().flat_map(|pair| pair.info().remarks).collect()
    }

    /// Hazard H-R7.
    #[test]
    fn a_number_pairs_only_what_one_history_has_renamed() {
        let [cats, dogs] = ["cats", "dogs"].map(|name| table(20000, name, &[name]));
        assert_eq!(
            remarks(cats.clone(), dogs.clone(), Numbers::Shared),
            ["the table was called cats", "the column dogs was called cats"]
        );
        assert_eq!(remarks(cats, dogs, Numbers::Apart), ["the table is gone", "the table is new"]);
    }

    /// Hazards H-R6, H-R7 and H-R14.
    #[test]
    fn only_the_same_file_with_the_same_meaning_is_read_by_its_blocks() {
        let file = FileTag::new(1663, 5, 20000, Fork::Main);
        let read = |change: fn(&mut (Relation, Details)), steps: Vec<Step>| {
            let old = table(20000, "t", &["a"]);
            let mut new = old.clone();
            change(&mut new.leaves[0]);
            let mut changed = Changed::default();
            steps.iter().for_each(|step| changed.add(step, Work::default()));
            let pair = &Pair::all(vec![old], vec![new], Numbers::Shared)[0];
            let [old, new] = [Side::Old, Side::New].map(|side| pair.portions(side, Some(&changed)));
            assert_eq!(old, new, "both sides must read the same");
            matches!(new[0], Portion::Whole(_))
        };
        let written = |count| Vec::from_iter((0..count).map(|block| Step::Replaced(file, block)));

        assert!(!read(|_| {}, written(99)));
        assert!(read(|_| {}, written(100)));
        assert!(read(|_| {}, vec![Step::Created(file)]));
        assert!(read(|_| {}, vec![Step::Copied(5)]));
        assert!(read(|(own, _)| own.file = Some([1663, 5, 1]), vec![]));
        assert!(read(|(own, _)| own.oid += 1, vec![]));
        assert!(read(|(_, own)| own.shape = "other".into(), vec![]));
    }
}
