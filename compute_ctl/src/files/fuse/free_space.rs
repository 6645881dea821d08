//! Finds the pages of free space maps that have changed since they were last logged.

use std::collections::BTreeMap;
use std::io;

use pagefs::Inode;
use types::{BlockNumber, FileTag, Fork};

use super::files::Files;

/// Before this, a page has its header and the slot at which the next search begins. Those change
/// when it is logged or searched.
const CONTENT_AT: usize = 28;

/// The checksum of each written page, as it was when it was last logged.
#[derive(Default)]
pub struct LoggedMaps(BTreeMap<Inode, BTreeMap<BlockNumber, u32>>);

/// A segment of a free space map with pages that the WAL lacks.
pub struct ChangedMap {
    /// Its file.
    pub file: FileTag,
    inode: Inode,
    /// The checksum of each such page.
    sums: BTreeMap<BlockNumber, u32>,
}

impl ChangedMap {
    /// Those pages, in order.
    pub fn blocks(&self) -> Vec<BlockNumber> {
        self.sums.keys().copied().collect()
    }
}

impl LoggedMaps {
    /// Reads all written pages, and forgets deleted files. Blocks on the disk.
    pub(super) fn changes(&mut self, files: &Files) -> io::Result<Vec<ChangedMap>> {
        let mut before = std::mem::take(&mut self.0);
        let mut changes = Vec::new();
        for (inode, file) in files.on_disk() {
            let Some(origin) = file.relation().filter(|origin| origin.file.fork == Fork::Fsm)
            else {
                continue;
            };
            let logged = before.remove(&inode).unwrap_or_default();
            let mut sums = BTreeMap::new();
            file.visit_written(|block, page| {
                let block = origin.segment * pagefs::BLOCKS_PER_SEGMENT + block;
                let sum = crc32c::crc32c(&page[CONTENT_AT..]);
                if logged.get(&block) != Some(&sum) {
                    sums.insert(block, sum);
                }
            })?;
            self.0.insert(inode, logged);
            if !sums.is_empty() {
                changes.push(ChangedMap { file: origin.file, inode, sums });
            }
        }
        Ok(changes)
    }

    /// Notes that the WAL has these pages now.
    pub fn note(&mut self, map: &ChangedMap) {
        self.0.entry(map.inode).or_default().extend(&map.sums);
    }
}
