//! Chooses the entries that stand for a file in its manifest, while the file is written.

use crate::key_lsn::KeyLsn;
use crate::layer_meta::Sample;

/// Samples of one file. Each stands for 6 percent of it, and takes some 70 bytes of a manifest.
const SAMPLES: u64 = 16;
/// At this many candidates, every second one is dropped. Enough to follow blocks that compress a
/// hundred times better than others.
const CANDIDATES_MAX: usize = 4096;

/// Sees all entries of one file, in their order.
pub struct Sampler {
    /// Number `n` is the entry that holds byte `n * stride` of all entries.
    candidates: Vec<Sample>,
    stride: u64,
    /// Bytes of the entries so far, before compression.
    plain_bytes: u64,
    /// The beginning and the end of each block: bytes before and after compression.
    borders: Vec<(u64, u64)>,
}

impl Sampler {
    /// For a new file.
    pub fn new() -> Sampler {
        Sampler { candidates: Vec::new(), stride: 16, plain_bytes: 0, borders: vec![(0, 0)] }
    }

    /// Notes an entry that has `bytes` before compression.
    pub fn add_entry(&mut self, key_lsn: KeyLsn, is_whole: bool, bytes: usize) {
        if is_whole {
            let earlier = self.candidates.iter_mut().rev();
            for replaced in earlier.take_while(|other| {
                other.until.is_none() && other.key_lsn.key_bytes() == key_lsn.key_bytes()
            }) {
                replaced.until = Some(key_lsn.lsn());
            }
        }

        self.plain_bytes += bytes as u64;
        while self.candidates.len() as u64 * self.stride < self.plain_bytes {
            self.candidates.push(Sample { key_lsn, until: None });
            if self.candidates.len() == CANDIDATES_MAX {
                self.candidates = self.candidates.iter().step_by(2).copied().collect();
                self.stride *= 2;
            }
        }
    }

    /// Notes that the entries so far take `stored_bytes` in the file.
    pub fn end_block(&mut self, stored_bytes: u64) {
        self.borders.push((self.plain_bytes, stored_bytes));
    }

    /// Entries at equal distances in the file, which must have a block.
    pub fn samples(&self) -> Vec<Sample> {
        let (_, stored_bytes) = self.borders[self.borders.len() - 1];
        let sample = |number: u64| {
            let stored = stored_bytes * (2 * number + 1) / (2 * SAMPLES);
            let block_end = self.borders.partition_point(|(_, border)| *border <= stored);
            let start = self.borders[block_end - 1];
            let end = self.borders[block_end];
            let plain = start.0 + (end.0 - start.0) * (stored - start.1) / (end.1 - start.1);
            self.candidates[(plain / self.stride) as usize]
        };
        (0..SAMPLES).map(sample).collect()
    }
}
