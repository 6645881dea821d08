//! Follows the rows of a table through the WAL after a commit, from each version to the next.
//!
//! `--merge` finds the present rows by their keys. That is wrong for a row that later work has
//! deleted or given another key, since its key may now belong to another row (hazard H-R3).
//!
//! It does not matter here which transactions have committed. The version at a place comes from the
//! last record that has put one there, and a view tells whether it is visible.

use std::collections::{BTreeMap, BTreeSet};

use pgformat::records::{INFO_MASK, INIT_PAGE, heap, heap2, rmgr};
use pgformat::wal::{RawRecord, Record, WalError};
use pgformat::{Cursor, Short};
use types::{BlockNumber, FileTag, Major};

use super::scanner::may_change_key;

/// A `ctid`.
pub type Place = (BlockNumber, u16);

/// What has become of the rows of one file. A row's *origin* is its place right after the commit.
#[derive(Default)]
pub struct Lineage {
    /// For each place that an update or a delete has named, the origin of the version that is there
    /// now. A row that was inserted later has none, or one at which no row was visible.
    origins: BTreeMap<Place, Option<Place>>,
    /// The origins of the rows that may have left their keys.
    in_doubt: BTreeSet<Place>,
}

/// Adds a record to the lineage of its file, if that is among `files`.
pub fn read(
    files: &mut BTreeMap<FileTag, Lineage>,
    raw: RawRecord,
    major: Major,
) -> Result<(), WalError> {
    let (manager, info) = raw.kind();
    let kind = info & INFO_MASK & !INIT_PAGE;
    if !matches!(
        (manager, kind),
        (rmgr::HEAP, heap::INSERT | heap::UPDATE | heap::HOT_UPDATE | heap::DELETE)
            | (rmgr::HEAP2, heap2::MULTI_INSERT)
    ) {
        return Ok(());
    }
    let record = Record::decode(raw.bytes, major)?;
    let page = record.block(0).ok_or(WalError::Malformed("a write without its page"))?;
    let Some(lineage) = files.get_mut(&page.file) else { return Ok(()) };
    let number = |offset: usize| Cursor::new(record.main.get(offset..).ok_or(Short)?).u16();

    match (manager, kind) {
        // `flags u8, pad | count u16 | offset numbers`, which a new page lacks.
        (rmgr::HEAP2, _) => {
            for index in 0..number(2)? {
                let is_new = info & INIT_PAGE != 0;
                let own = if is_new { index + 1 } else { number(4 + 2 * usize::from(index))? };
                lineage.insert((page.block, own));
            }
        }
        (_, heap::INSERT) => lineage.insert((page.block, number(0)?)),
        (_, heap::DELETE) => lineage.change((page.block, number(4)?), None, true),
        // `xmax u32 | old offset number | flags u16 | xmax u32 | new offset number`
        _ => {
            let old = (record.block(1).unwrap_or(page).block, number(4)?);
            lineage.change(old, Some((page.block, number(12)?)), may_change_key(&record, kind)?);
        }
    }
    Ok(())
}

impl Lineage {
    fn insert(&mut self, place: Place) {
        self.origins.entry(place).and_modify(|origin| *origin = None);
    }

    /// An update, or without a `new` place a delete.
    fn change(&mut self, old: Place, new: Option<Place>, may_leave_key: bool) {
        let origin = *self.origins.entry(old).or_insert(Some(old));
        self.origins.extend(new.map(|new| (new, origin)));
        self.in_doubt.extend(origin.filter(|_| may_leave_key));
    }

    /// The places that it holds in memory.
    pub fn count(&self) -> usize {
        self.origins.len() + self.in_doubt.len()
    }

    /// The origins of the rows that may have left their keys, each with the places of its versions.
    /// At most one of those is visible.
    pub fn rows_in_doubt(self) -> BTreeMap<Place, Vec<Place>> {
        let mut rows = BTreeMap::from_iter(self.in_doubt.into_iter().map(|own| (own, vec![])));
        for (place, origin) in self.origins {
            if let Some(versions) = origin.and_then(|origin| rows.get_mut(&origin)) {
                versions.push(place);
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
        let mut lineage = Lineage::default();
        // The first row is only updated. The second may get another key, and is updated again.
        lineage.change((0, 1), Some((0, 7)), false);
        lineage.change((0, 2), Some((1, 1)), true);
        lineage.change((1, 1), Some((1, 2)), false);
        // The third is deleted. After a vacuum, other rows take its place and one of the second's.
        lineage.change((0, 3), None, true);
        lineage.insert((0, 3));
        lineage.change((0, 3), Some((1, 1)), true);

        let expected = [((0, 2), vec![(0, 2), (1, 2)]), ((0, 3), vec![])];
        assert_eq!(lineage.rows_in_doubt(), BTreeMap::from(expected));
    }
}
