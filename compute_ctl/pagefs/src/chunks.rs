//! The chunks of one file, in little memory.

use std::ops::Range;

use crate::chunk::{Chunk, ChunkNumber};
use crate::vectors;

/// Chunks in the order of their numbers. A file has at most 4,096, so a vector is quick enough, and
/// a tree would take twice the memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chunks(Vec<Chunk>);

impl Chunks {
    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Chunk> {
        self.0.iter()
    }

    /// Those with these numbers.
    pub fn range(&self, numbers: Range<ChunkNumber>) -> &[Chunk] {
        &self.0[self.indexes(numbers)]
    }

    /// The same, for changes that neither take nor free space.
    pub fn range_mut(&mut self, numbers: Range<ChunkNumber>) -> &mut [Chunk] {
        let indexes = self.indexes(numbers);
        &mut self.0[indexes]
    }

    /// One of them.
    pub fn get(&self, number: ChunkNumber) -> Option<&Chunk> {
        self.find(number).ok().map(|index| &self.0[index])
    }

    /// Changes one, which may be new. It is forgotten if it is then empty.
    pub fn change<T>(&mut self, number: ChunkNumber, change: impl FnOnce(&mut Chunk) -> T) -> T {
        let change = |chunk: &mut Chunk| {
            let result = change(chunk);
            chunk.changes.shrink();
            result
        };
        match self.find(number) {
            Ok(index) => {
                let result = change(&mut self.0[index]);
                if self.0[index].is_empty() {
                    self.0.remove(index);
                    vectors::shrink(&mut self.0);
                }
                result
            }
            Err(index) => {
                let mut chunk = Chunk::new(number);
                let result = change(&mut chunk);
                if !chunk.is_empty() {
                    vectors::reserve_one(&mut self.0);
                    self.0.insert(index, chunk);
                }
                result
            }
        }
    }

    fn find(&self, number: ChunkNumber) -> Result<usize, usize> {
        self.0.binary_search_by_key(&number, |chunk| chunk.number)
    }

    fn indexes(&self, numbers: Range<ChunkNumber>) -> Range<usize> {
        let index = |number| self.0.partition_point(|chunk| chunk.number < number);
        index(numbers.start)..index(numbers.end.max(numbers.start))
    }
}
