//! How long a file of pages is, and which stored pages of it still count.

use bytes::Bytes;
use pgformat::Cursor;
use types::{BlockNumber, Lsn};

/// Existence, size and shrink history of a relation's fork or an SLRU segment.
///
/// A file that shrank and grew again must not show its old pages, although their versions are still
/// stored (hazards H-P2, H-D9). So each truncation leaves a *floor*: from this block on, only
/// versions after this LSN count. It replaces earlier floors at higher blocks, so floors rise in
/// both numbers. A block below the size without a version that counts is all zeros.
///
/// ```text
/// 0 blocks u32, all ones if the file does not exist
/// per floor: 4 from block u32 | 8 LSN u64
/// (little-endian)
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileSize {
    /// Number of pages; `None` if the file does not exist.
    pub blocks: Option<u32>,
    /// First block and LSN of each floor, rising.
    floors: Vec<(BlockNumber, Lsn)>,
}

impl FileSize {
    /// A file that never shrank.
    pub const fn new(blocks: u32) -> FileSize {
        FileSize { blocks: Some(blocks), floors: Vec::new() }
    }

    /// A file that ends after `blocks`, whatever was stored beyond that up to `lsn`.
    pub fn cut_off(blocks: u32, lsn: Lsn) -> FileSize {
        FileSize { blocks: Some(blocks), floors: vec![(blocks, lsn)] }
    }

    /// A file that does not exist, whatever was stored of it up to `lsn`.
    pub fn removed(lsn: Lsn) -> FileSize {
        FileSize { blocks: None, floors: vec![(0, lsn)] }
    }

    /// Versions of `block` count only if their LSN is higher than this.
    pub fn floor(&self, block: BlockNumber) -> Lsn {
        let above = self.floors.partition_point(|(from, _)| *from <= block);
        self.floors[..above].last().map_or(Lsn::INVALID, |(_, lsn)| *lsn)
    }

    /// Grows to at least `blocks`; creates the file if need be. Returns whether anything changed.
    pub(crate) fn extend(&mut self, blocks: u32) -> bool {
        let grows = self.blocks.is_none_or(|old| old < blocks);
        if grows {
            self.blocks = Some(blocks);
        }
        grows
    }

    /// Cuts the file off; `lsn` is at or after every version so far. Returns whether anything
    /// changed.
    pub(crate) fn truncate(&mut self, blocks: u32, lsn: Lsn) -> bool {
        let shrinks = self.blocks.is_some_and(|old| old > blocks);
        if shrinks {
            self.blocks = Some(blocks);
            self.floors.retain(|(from, _)| *from < blocks);
            self.floors.push((blocks, lsn));
        }
        shrinks
    }

    /// Deletes the file; `lsn` is at or after every version so far. Returns whether anything
    /// changed.
    pub(crate) fn remove(&mut self, lsn: Lsn) -> bool {
        let exists = self.blocks.is_some();
        if exists {
            *self = FileSize::removed(lsn);
        }
        exists
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(4 + 12 * self.floors.len());
        out.extend_from_slice(&self.blocks.unwrap_or(u32::MAX).to_le_bytes());
        for (from, lsn) in &self.floors {
            out.extend_from_slice(&from.to_le_bytes());
            out.extend_from_slice(&lsn.0.to_le_bytes());
        }
        out.into()
    }

    /// Reads the stored form; `None` if it is damaged.
    pub fn decode(bytes: &[u8]) -> Option<FileSize> {
        let mut fields = Cursor::new(bytes);
        let blocks = fields.u32().ok()?;

        let mut floors = Vec::with_capacity(fields.rest().len() / 12);
        while !fields.rest().is_empty() {
            floors.push((fields.u32().ok()?, Lsn(fields.u64().ok()?)));
        }

        let rising = floors.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
        rising.then_some(FileSize { blocks: (blocks != u32::MAX).then_some(blocks), floors })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Extend(u32),
        Truncate(u32),
        Remove,
    }

    proptest! {
        /// H-P2, H-D9: after any history, a block's floor lies between the moment it was last lost
        /// and the moment it came (back).
        #[test]
        fn nothing_from_before_a_shrink_counts(
            steps in prop::collection::vec(
                prop_oneof![
                    (1..20u32).prop_map(Step::Extend),
                    (0..20u32).prop_map(Step::Truncate),
                    Just(Step::Remove)
                ],
                1..40
            )
        ) {
            let mut size = FileSize::default();
            let mut lost = [Lsn::INVALID; 20];
            let mut born = [Lsn::INVALID; 20];

            for (index, step) in steps.into_iter().enumerate() {
                let lsn = Lsn(index as u64 + 1);
                let old = size.blocks.unwrap_or(0);
                match step {
                    Step::Extend(blocks) => { size.extend(blocks); }
                    Step::Truncate(blocks) => { size.truncate(blocks, lsn); }
                    Step::Remove => { size.remove(lsn); }
                }

                let new = size.blocks.unwrap_or(0);
                (new..old).for_each(|block| lost[block as usize] = lsn);
                (old..new).for_each(|block| born[block as usize] = lsn);

                for block in 0..20 {
                    prop_assert!(size.floor(block) >= lost[block as usize]);
                    prop_assert!(block >= new || size.floor(block) < born[block as usize]);
                }
                prop_assert_eq!(FileSize::decode(&size.encode()), Some(size.clone()));
            }
        }
    }

    #[test]
    fn damaged_sizes_are_refused() {
        assert_eq!(FileSize::decode(&[1, 0, 0]), None);
        assert_eq!(FileSize::decode(&[1, 0, 0, 0, 5]), None);

        let mut steps = FileSize { blocks: Some(9), floors: vec![(5, Lsn(7)), (3, Lsn(8))] };
        assert_eq!(FileSize::decode(&steps.encode()), None);
        steps.floors.reverse();
        assert_eq!(FileSize::decode(&steps.encode()), None);
    }
}
