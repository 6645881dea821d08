//! Follows the rows of a commit through the WAL after it, from each version to the next.
//!
//! `--merge` finds the present rows by their keys. That is wrong for a row that later work has
//! deleted or given another key, since its key may now belong to another row (hazard H-R3).
//!
//! It does not matter here whether a transaction has committed. The version at a place comes from
//! the last record that has put one there, and a view tells whether it is visible.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use pgformat::records::{INFO_MASK, INIT_PAGE, heap, heap2, rmgr};
use pgformat::wal::{LogicalMessage, RawRecord, Record, WalError};
use pgformat::{Cursor, Short};
use types::{BlockNumber, FileTag, Major, Xid};

use super::blocks::Blocks;
use super::scanner::may_change_key;
use super::script::MARK;

/// `XLH_DELETE_IS_PARTITION_MOVE`
const DELETE_IS_MOVE: u8 = 1 << 4;

/// A `ctid`.
pub type Place = (BlockNumber, u16);

/// What has become of the rows in those blocks of one file that the commit has written. A row's
/// *origin* is its place right after the commit.
#[derive(Default)]
pub struct Lineage {
    /// Those blocks in their order, or `None` for all.
    blocks: Option<Vec<Range<u64>>>,
    /// For each place that such a row has had, the origin of the version that is there now. A row
    /// that was inserted later has none, or one at which no row was visible.
    origins: BTreeMap<Place, Option<Place>>,
    /// For the origins of the rows that may have left their keys, the last write that says so.
    doubts: BTreeMap<Place, Doubt>,
    /// The subtransactions in which later undos have written.
    undos: BTreeSet<Xid>,
    /// One of those has inserted rows here. Nothing links such a row to the deleted one that it
    /// brings back.
    pub has_rows_of_undo: bool,
}

/// A write that may take a row from its key.
#[derive(Clone, Copy)]
struct Doubt {
    xid: Xid,
    is_to_other_partition: bool,
}

/// A row that later work has written.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The places of its versions. At most one of those is visible.
    pub versions: Vec<Place>,
    /// If none is, the row has not been deleted, but is in another partition.
    pub is_in_other_partition: bool,
    /// The last transaction that may have taken it from its key, or 0 if the WAL does not tell.
    pub xid: Xid,
}

/// Adds a record to the lineages of these `files`.
pub fn read(
    files: &mut BTreeMap<FileTag, Lineage>,
    raw: RawRecord,
    major: Major,
) -> Result<(), WalError> {
    let (manager, info) = raw.kind();
    let kind = info & INFO_MASK & !INIT_PAGE;
    match (manager, kind) {
        (rmgr::HEAP, heap::INSERT | heap::UPDATE | heap::HOT_UPDATE | heap::DELETE)
        | (rmgr::HEAP2, heap2::MULTI_INSERT) => {
            write(files, &Record::decode(raw.bytes, major)?, kind, info & INIT_PAGE != 0)
        }
        (rmgr::LOGICAL_MESSAGE, _) => {
            let record = Record::decode(raw.bytes, major)?;
            if LogicalMessage::decode(&record.main).is_ok_and(|own| own.prefix == MARK) {
                files.values_mut().for_each(|lineage| _ = lineage.undos.insert(record.xid));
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
        (_, heap::INSERT) => {
            lineage.has_rows_of_undo |= lineage.undos.contains(&record.xid);
            lineage.insert((page.block, number(0)?));
        }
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
    pub fn of(blocks: &Blocks) -> Lineage {
        Lineage { blocks: blocks.ranges(), ..Lineage::default() }
    }

    fn has_block(&self, block: u64) -> bool {
        self.blocks.as_ref().is_none_or(|all| {
            all.get(all.partition_point(|own| own.end <= block))
                .is_some_and(|own| own.start <= block)
        })
    }

    fn insert(&mut self, place: Place) {
        self.origins.entry(place).and_modify(|origin| *origin = None);
    }

    /// An update, or without a `new` place a delete.
    fn change(&mut self, old: Place, new: Option<Place>, doubt: Option<Doubt>) {
        if self.has_block(old.0.into()) {
            self.origins.entry(old).or_insert(Some(old));
        }
        if let Some(origin) = self.origins.get(&old).copied().flatten() {
            self.origins.extend(new.map(|new| (new, Some(origin))));
            self.doubts.extend(doubt.map(|doubt| (origin, doubt)));
        } else if let Some(new) = new {
            self.insert(new);
        }
    }

    /// The entries that it holds in memory.
    pub fn count(&self) -> usize {
        self.origins.len() + self.doubts.len() + self.undos.len()
    }

    /// The rows that later work has written, by their origins.
    pub fn traces(self) -> BTreeMap<Place, Trace> {
        let trace = |Doubt { xid, is_to_other_partition }| Trace {
            versions: vec![],
            is_in_other_partition: is_to_other_partition,
            xid,
        };
        let mut rows =
            BTreeMap::from_iter(self.doubts.into_iter().map(|(at, own)| (at, trace(own))));
        for (place, origin) in self.origins {
            if let Some(origin) = origin {
                rows.entry(origin).or_default().versions.push(place);
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOUBT: Option<Doubt> = Some(Doubt { xid: 7, is_to_other_partition: false });

    fn versions(lineage: Lineage) -> Vec<(Place, Vec<Place>)> {
        Vec::from_iter(lineage.traces().into_iter().map(|(origin, own)| (origin, own.versions)))
    }

    /// Hazard H-R3.
    #[test]
    fn a_row_is_followed_through_its_versions_and_not_into_a_place_that_another_has_taken() {
        let mut lineage = Lineage::of(&Blocks::Many);
        // The first row is only updated. The second may get another key, and is updated again.
        lineage.change((0, 1), Some((0, 7)), None);
        lineage.change((0, 2), Some((1, 1)), DOUBT);
        lineage.change((1, 1), Some((1, 2)), None);
        // The third is deleted. Another row takes its place, and then one of the second's.
        lineage.change((0, 3), None, DOUBT);
        lineage.insert((0, 3));
        lineage.change((0, 3), Some((1, 1)), DOUBT);

        assert_eq!(
            versions(lineage),
            [((0, 1), vec![(0, 1), (0, 7)]), ((0, 2), vec![(0, 2), (1, 2)]), ((0, 3), vec![])]
        );
    }

    #[test]
    fn rows_of_other_blocks_take_no_memory_but_may_take_a_place() {
        let mut lineage = Lineage::of(&Blocks::Listed(vec![5, 2]));
        for block in [0, 3, 4, 6] {
            lineage.change((block, 1), Some((block, 2)), DOUBT);
        }
        assert_eq!(lineage.count(), 0);

        lineage.change((5, 1), Some((9, 1)), None);
        lineage.change((9, 1), Some((9, 2)), None);
        lineage.change((0, 2), Some((9, 1)), None);
        assert_eq!(versions(lineage), [((5, 1), vec![(5, 1), (9, 2)])]);
    }
}
