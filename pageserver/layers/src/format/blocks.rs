//! Neighbouring blocks that were read together. Each is unpacked only when its turn comes, since a
//! merge holds such a read for each of its runs.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Block, BlockRef};
use crate::key_lsn::KeyLsn;

/// Gives the blocks in their order. It ends before a damaged one, so that the next read begins with
/// that block, and reports it.
pub struct Blocks {
    first: Option<Block>,
    later: VecDeque<BlockRef>,
    /// The stored bytes of all of them.
    stored: Bytes,
    /// Where those begin in the file.
    offset: u64,
    /// Where the entries after the last block begin.
    after: KeyLsn,
}

impl Blocks {
    /// Says that a file has no further entries before `after`.
    pub fn none_before(after: KeyLsn) -> Blocks {
        Blocks { first: None, later: VecDeque::new(), stored: Bytes::new(), offset: 0, after }
    }

    /// Fails if the first of the `wanted` blocks is damaged.
    pub fn new(stored: Bytes, wanted: &[BlockRef], after: KeyLsn) -> Result<Blocks, String> {
        let offset = wanted[0].range.start;
        let later = wanted[1..].to_vec().into();
        let blocks = Blocks { first: None, later, stored, offset, after };
        Ok(Blocks { first: Some(blocks.decode(&wanted[0])?), ..blocks })
    }

    fn decode(&self, block: &BlockRef) -> Result<Block, String> {
        let at = |byte: u64| usize::try_from(byte.checked_sub(self.offset)?).ok();
        let stored = || self.stored.get(at(block.range.start)?..at(block.range.end)?);
        Block::decode(stored().ok_or("the index names its blocks out of order")?, block)
    }

    /// The key and LSN at which to continue, once it gives no more blocks.
    pub fn end(&self) -> KeyLsn {
        self.later.front().map_or(self.after, |damaged| damaged.first)
    }
}

impl Iterator for Blocks {
    type Item = Block;

    fn next(&mut self) -> Option<Block> {
        self.first.take().or_else(|| {
            let block = self.decode(self.later.front()?).ok()?;
            self.later.pop_front();
            Some(block)
        })
    }
}
