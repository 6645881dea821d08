//! Follows the rows of a table through the WAL after a commit, from each version to the next.
//!
//! `--merge` finds the present rows by their keys. That is wrong for a row that later work has
//! deleted or given another key, since its key may now belong to another row (hazard H-R3).
//!
//! It does not matter here whether a transaction has committed. The version at a place comes from
//! the last record that has put one there, and a view tells whether it is visible.

use std::collections::{BTreeMap, BTreeSet};

use pgformat::records::{INFO_MASK, INIT_PAGE, XACT_MASK, heap, heap2, rmgr, xact};
use pgformat::transaction::End;
use pgformat::wal::{RawRecord, Record, WalError};
use pgformat::{Cursor, Short};
use types::{BlockNumber, FileTag, Major, Xid};

use super::scanner::may_change_key;

/// `XLH_DELETE_IS_PARTITION_MOVE`
const DELETE_IS_MOVE: u8 = 1 << 4;

/// A `ctid`.
pub type Place = (BlockNumber, u16);

/// What has become of the rows of one file. A row's *origin* is its place right after the commit.
#[derive(Default)]
pub struct Lineage {
    /// For each place that an update or a delete has named, the origin of the version that is there
    /// now. A row that was inserted later has none, or one at which no row was visible.
    origins: BTreeMap<Place, Option<Place>>,
    /// For the origins of the rows that may have left their keys, the last write that says so.
    doubts: BTreeMap<Place, Doubt>,
    /// The transactions of such writes that have not ended.
    open: BTreeSet<Xid>,
}

/// A write that may take a row from its key.
#[derive(Clone, Copy)]
struct Doubt {
    xid: Xid,
    is_to_other_partition: bool,
}

/// A row that may have left its key.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The places of its versions. At most one of those is visible.
    pub versions: Vec<Place>,
    /// If none is, the row has not been deleted, but is in another partition.
    pub is_in_other_partition: bool,
    /// The last transaction that may have taken it from its key, or 0 if the WAL does not tell.
    pub xid: Xid,
    /// That one had not ended where the WAL ends.
    pub is_being_written: bool,
}

/// Adds a record to the lineages of these `files`.
pub fn read(
    files: &mut BTreeMap<FileTag, Lineage>,
    raw: RawRecord,
    major: Major,
) -> Result<(), WalError> {
    let (manager, info) = raw.kind();
    let kind = info & if manager == rmgr::XACT { XACT_MASK } else { INFO_MASK & !INIT_PAGE };
    match (manager, kind) {
        (rmgr::HEAP, heap::INSERT | heap::UPDATE | heap::HOT_UPDATE | heap::DELETE)
        | (rmgr::HEAP2, heap2::MULTI_INSERT) => {
            write(files, &Record::decode(raw.bytes, major)?, kind, info & INIT_PAGE != 0)
        }
        (rmgr::XACT, xact::COMMIT | xact::COMMIT_PREPARED | xact::ABORT | xact::ABORT_PREPARED) => {
            let record = Record::decode(raw.bytes, major)?;
            let end = End::decode(&record)?;
            for lineage in files.values_mut() {
                end.xids().for_each(|xid| _ = lineage.open.remove(&xid));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn write(
    files: &mut BTreeMap<FileTag, Lineage>,
    record: &Record,
    kind: u8,
    is_on_new_page: bool,
) -> Result<(), WalError> {
    let page = record.block(0).ok_or(WalError::Malformed("a write without its page"))?;
    let Some(lineage) = files.get_mut(&page.file) else { return Ok(()) };
    let field = |offset: usize| record.main.get(offset..).map(Cursor::new).ok_or(Short);
    let number = |offset| field(offset)?.u16();

    match (record.rmid, kind) {
        // `flags u8, pad | count u16 | offset numbers`, which a new page lacks.
        (rmgr::HEAP2, _) => {
            for index in 0..number(2)? {
                let at = 4 + 2 * usize::from(index);
                lineage.insert((page.block, if is_on_new_page { index + 1 } else { number(at)? }));
            }
        }
        (_, heap::INSERT) => lineage.insert((page.block, number(0)?)),
        // `xmax u32 | offset number | bits u8 | flags u8`
        (_, heap::DELETE) => {
            let is_to_other_partition = field(7)?.u8()? & DELETE_IS_MOVE != 0;
            let doubt = Doubt { xid: record.xid, is_to_other_partition };
            lineage.change((page.block, number(4)?), None, Some(doubt));
        }
        // The same, and then `xmax u32 | new offset number`.
        _ => {
            let old = (record.block(1).unwrap_or(page).block, number(4)?);
            let doubt = Doubt { xid: record.xid, is_to_other_partition: false };
            let doubt = may_change_key(record, kind)?.then_some(doubt);
            lineage.change(old, Some((page.block, number(12)?)), doubt);
        }
    }
    Ok(())
}

impl Lineage {
    fn insert(&mut self, place: Place) {
        self.origins.entry(place).and_modify(|origin| *origin = None);
    }

    /// An update, or without a `new` place a delete.
    fn change(&mut self, old: Place, new: Option<Place>, doubt: Option<Doubt>) {
        let origin = *self.origins.entry(old).or_insert(Some(old));
        self.origins.extend(new.map(|new| (new, origin)));
        if let Some((origin, doubt)) = origin.zip(doubt) {
            self.doubts.insert(origin, doubt);
            self.open.insert(doubt.xid);
        }
    }

    /// The entries that it holds in memory.
    pub fn count(&self) -> usize {
        self.origins.len() + self.doubts.len() + self.open.len()
    }

    /// The rows that may have left their keys, by their origins. An update shows that only while
    /// its table has a unique index on the key, so otherwise all updated rows are among them.
    pub fn traces(self, has_kept_indexes: bool) -> BTreeMap<Place, Trace> {
        let trace = |Doubt { xid, is_to_other_partition }| Trace {
            versions: vec![],
            is_in_other_partition: is_to_other_partition,
            xid,
            is_being_written: self.open.contains(&xid),
        };
        let mut rows =
            BTreeMap::from_iter(self.doubts.into_iter().map(|(at, own)| (at, trace(own))));
        for (place, origin) in self.origins {
            if let Some(origin) = origin
                && (!has_kept_indexes || rows.contains_key(&origin))
            {
                rows.entry(origin).or_default().versions.push(place);
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hazard H-R3.
    #[test]
    fn a_row_is_followed_through_its_versions_and_not_into_a_place_that_another_has_taken() {
        let doubt = |xid| Some(Doubt { xid, is_to_other_partition: false });
        let traces = |has_kept_indexes| {
            let mut lineage = Lineage::default();
            // The first row is only updated. The second may get another key, and is updated again.
            lineage.change((0, 1), Some((0, 7)), None);
            lineage.change((0, 2), Some((1, 1)), doubt(7));
            lineage.change((1, 1), Some((1, 2)), None);
            // The third is deleted. Another row takes its place, and then one of the second's.
            lineage.change((0, 3), None, doubt(8));
            lineage.open.remove(&8);
            lineage.insert((0, 3));
            lineage.change((0, 3), Some((1, 1)), doubt(9));
            let rows = lineage.traces(has_kept_indexes).into_iter();
            Vec::from_iter(rows.map(|(origin, own)| (origin, own.versions, own.is_being_written)))
        };

        assert_eq!(traces(true), [((0, 2), vec![(0, 2), (1, 2)], true), ((0, 3), vec![], false)]);
        assert_eq!(traces(false)[0], ((0, 1), vec![(0, 1), (0, 7)], false));
    }
}
