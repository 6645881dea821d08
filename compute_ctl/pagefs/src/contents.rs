//! Where each byte of one file is: on local disk, or only in the pageserver.
//!
//! ```text
//!  remote --- fetched, written or cut off --> local
//! ```
//! Local bytes are what the local file holds, where a hole counts as zeros. So a page that was cut
//! off and came back is local as well: it is a hole.
//!
//! A write may split a page, since the kernel writes back 4 KiB at a time (hazard H-P13). Bytes are
//! counted, not pages: the written half is no longer remote, and a page that arrives later fills
//! only the other half.

use std::ops::Range;

use types::{BLOCK_SIZE, BlockNumber};

use crate::ranges::RangeSet;

const BLOCK: u64 = BLOCK_SIZE as u64;

/// Bytes that must be read in order before reading ahead begins: a few pages in a row may be a
/// coincidence.
const RUN_MIN: u64 = 64 << 10;
/// Reading ahead goes as far ahead as has been read in order, within these bounds. 16 MiB hide 2 ms
/// of latency at 1 GB/s with room to spare.
const AHEAD_MIN: u64 = 1 << 20;
const AHEAD_MAX: u64 = 16 << 20;
/// A smaller file is fetched whole when it is first read: one round trip instead of two or three.
const SMALL_MAX: u64 = 16 * BLOCK;
/// The kernel has several reads of this size under way at once, and they may come in any order.
const DISORDER_MAX: u64 = 4 << 20;

/// What has to happen before a range can be read from the local file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Nothing.
    Local,
    /// Another request is fetching what is missing: plan again when something has arrived or
    /// failed.
    Wait,
    /// These blocks must be fetched. From now on they count as being fetched: [`Contents::arrived`]
    /// or [`Contents::give_up`] must follow.
    Fetch(Vec<BlockNumber>),
}

/// The size of a file, and where its bytes are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    size: u64,
    /// Bytes that only the pageserver has.
    remote: RangeSet,
    /// Blocks that are being fetched, as whole blocks.
    fetching: RangeSet,
    has_changed: bool,
    run: Run,
}

/// The bytes that were read in order lately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Run {
    start: u64,
    end: u64,
    /// Up to here, reading ahead was proposed.
    ahead: u64,
}

impl Contents {
    /// A file whose `blocks` pages only the pageserver has.
    pub fn remote(blocks: BlockNumber) -> Contents {
        let size = u64::from(blocks) * BLOCK;
        let mut remote = RangeSet::default();
        remote.insert(0..size);
        Contents { size, remote, ..Contents::default() }
    }

    /// A file of `size` bytes that another mount has handed over. All of it is local, but for the
    /// ranges in `remote`.
    pub fn handed_over(size: u64, remote: &[Range<u64>]) -> Contents {
        let mut contents = Contents { size, ..Contents::default() };
        remote.iter().for_each(|range| contents.remote.insert(range.clone()));
        contents
    }

    /// Hands the local file over to another mount: no page that still arrives goes into it. Returns
    /// the ranges that it lacks.
    pub fn hand_over(&mut self) -> Vec<Range<u64>> {
        std::mem::take(&mut self.remote).overlap(0..u64::MAX).collect()
    }

    /// Size in bytes, as far as the kernel has told.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Whether anything was written, cut off or added since the start.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Whether all of `range` can be read from the local file.
    pub fn is_local(&self, range: Range<u64>) -> bool {
        !self.remote.intersects(range)
    }

    /// The blocks of which some byte within `range` is remote.
    pub fn missing(&self, range: Range<u64>) -> Vec<BlockNumber> {
        let mut blocks: Vec<BlockNumber> = Vec::new();
        for part in self.remote.overlap(range) {
            // Two parts may lie in the same block.
            let first =
                blocks.last().map_or(0, |last| u64::from(*last) + 1).max(part.start / BLOCK);
            blocks.extend((first..part.end.div_ceil(BLOCK)).map(|block| block as BlockNumber));
        }
        blocks
    }

    /// Says what to fetch before `range` can be read from the local file.
    pub fn plan(&mut self, range: Range<u64>) -> Plan {
        let missing = self.missing(range);
        let is_missing = !missing.is_empty();
        let blocks: Vec<BlockNumber> = missing
            .into_iter()
            .filter(|block| !self.fetching.intersects(bytes_of((*block).into())))
            .collect();
        for block in &blocks {
            self.fetching.insert(bytes_of((*block).into()));
        }

        match (blocks.is_empty(), is_missing) {
            (false, _) => Plan::Fetch(blocks),
            (true, true) => Plan::Wait,
            (true, false) => Plan::Local,
        }
    }

    /// Which parts of freshly fetched pages go into the local file, as
    /// `(offset in the pages laid end to end, bytes of the file)`. What was written or cut off
    /// while they were being fetched is not among them. The file must not change until
    /// [`Contents::arrived`].
    pub fn wanted(&self, blocks: &[BlockNumber]) -> Vec<(u64, Range<u64>)> {
        let mut wanted: Vec<(u64, Range<u64>)> = Vec::new();
        for (index, block) in blocks.iter().enumerate() {
            let page = bytes_of((*block).into());
            for part in self.remote.overlap(page.clone()) {
                let from = index as u64 * BLOCK + (part.start - page.start);
                match wanted.last_mut() {
                    Some((start, last))
                        if last.end == part.start && *start + (last.end - last.start) == from =>
                    {
                        last.end = part.end
                    }
                    _ => wanted.push((from, part)),
                }
            }
        }
        wanted
    }

    /// The wanted parts of `blocks` are in the local file.
    pub fn arrived(&mut self, blocks: &[BlockNumber]) {
        for block in blocks {
            self.remote.remove(bytes_of((*block).into()));
        }
        self.give_up(blocks);
    }

    /// `blocks` are no longer being fetched.
    pub fn give_up(&mut self, blocks: &[BlockNumber]) {
        for block in blocks {
            self.fetching.remove(bytes_of((*block).into()));
        }
    }

    /// `range` was written into the local file.
    pub fn written(&mut self, range: Range<u64>) {
        self.size = self.size.max(range.end);
        self.remote.remove(range);
        self.has_changed = true;
    }

    /// The file now has `size` bytes. What was past them is gone for good: should the file grow
    /// again, it has zeros there.
    pub fn resized(&mut self, size: u64) {
        self.remote.remove(size..u64::MAX);
        self.size = size;
        self.has_changed = true;
    }

    /// Notes that `range` is being read, and returns what is worth fetching ahead of its reader.
    pub fn read_ahead(&mut self, range: Range<u64>) -> Option<Range<u64>> {
        if self.remote.is_empty() {
            return None;
        }

        let run = &mut self.run;
        if self.size <= SMALL_MAX {
            let is_first = run.ahead == 0;
            run.ahead = self.size;
            return is_first.then_some(0..self.size);
        }

        let near = run.end.saturating_sub(DISORDER_MAX)..=run.end.saturating_add(DISORDER_MAX);
        let is_large = range.end - range.start >= RUN_MIN;
        if range.start == run.end || is_large && run.end > 0 && near.contains(&range.start) {
            run.end = run.end.max(range.end);
        } else {
            *run = Run { start: range.start, end: range.end, ahead: range.end };
        }
        let length = run.end - run.start;
        if length < RUN_MIN {
            return None;
        }

        let window = length.clamp(AHEAD_MIN, AHEAD_MAX);
        let ahead = run.ahead.max(run.end)..(run.end + window).min(self.size);
        // Propose in large pieces, not a page at a time.
        let is_worthwhile = ahead.start < ahead.end
            && (ahead.end - ahead.start >= window / 2 || ahead.end == self.size);
        if !is_worthwhile {
            return None;
        }

        run.ahead = ahead.end;
        self.remote.intersects(ahead.clone()).then_some(ahead)
    }
}

fn bytes_of(block: u64) -> Range<u64> {
    block * BLOCK..(block + 1) * BLOCK
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BLOCKS: u32 = 6;
    const SIZE_MAX: u64 = 8 * BLOCK;

    /// The pageserver's page: every byte tells where it is from.
    fn remote_byte(at: u64) -> u8 {
        (at % 251) as u8 | 0x80
    }

    #[derive(Clone, Debug)]
    enum Step {
        Write(u64, u64, u8),
        Resize(u64),
        /// Asks for what a read needs.
        Ask(u64, u64),
        /// Lets the oldest or newest request arrive, or fail.
        Arrive(bool),
        Fail(bool),
        Read(u64, u64),
    }

    /// Positions of any alignment, with a bias towards edges of pages and halves.
    fn position() -> impl Strategy<Value = u64> {
        prop_oneof![0..SIZE_MAX, (0..SIZE_MAX / 4096).prop_map(|half| half * 4096)]
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (position(), 1..2 * BLOCK, 1..0x80u8)
                .prop_map(|(at, len, byte)| Step::Write(at, len, byte)),
            position().prop_map(Step::Resize),
            (position(), 1..SIZE_MAX).prop_map(|(at, len)| Step::Ask(at, len)),
            any::<bool>().prop_map(Step::Arrive),
            any::<bool>().prop_map(Step::Fail),
            (position(), 1..SIZE_MAX).prop_map(|(at, len)| Step::Read(at, len)),
        ]
    }

    /// The local file and the requests on their way, as a driver has them.
    struct Driver {
        contents: Contents,
        file: Vec<u8>,
        requests: Vec<Vec<BlockNumber>>,
    }

    impl Driver {
        fn ask(&mut self, range: Range<u64>) -> Plan {
            let plan = self.contents.plan(range);
            if let Plan::Fetch(blocks) = &plan {
                assert!(
                    blocks.iter().all(|block| !self
                        .requests
                        .iter()
                        .flatten()
                        .any(|other| other == block)),
                    "fetched twice at once"
                );
                self.requests.push(blocks.clone());
            }
            plan
        }

        fn take(&mut self, newest: bool) -> Option<Vec<BlockNumber>> {
            if newest {
                self.requests.pop()
            } else {
                (!self.requests.is_empty()).then(|| self.requests.remove(0))
            }
        }

        fn arrive(&mut self, newest: bool) {
            let Some(blocks) = self.take(newest) else { return };
            let pages: Vec<u8> = blocks
                .iter()
                .flat_map(|block| bytes_of((*block).into()).map(remote_byte))
                .collect();

            for (from, part) in self.contents.wanted(&blocks) {
                let len = (part.end - part.start) as usize;
                self.file[part.start as usize..part.end as usize]
                    .copy_from_slice(&pages[from as usize..from as usize + len]);
            }
            self.contents.arrived(&blocks);
        }

        fn read(&mut self, range: Range<u64>) -> &[u8] {
            while self.ask(range.clone()) != Plan::Local {
                self.arrive(true);
            }
            &self.file[range.start as usize..range.end as usize]
        }
    }

    proptest! {
        /// Hazards H-P13 and H-P2: whatever order writes, truncations and late pages come in, a
        /// reader sees a plain file.
        #[test]
        fn behaves_as_a_plain_file(steps in prop::collection::vec(step(), 1..60)) {
            let size = u64::from(BLOCKS) * BLOCK;
            let capacity = (SIZE_MAX + 2 * BLOCK) as usize;
            let mut driver = Driver {
                contents: Contents::remote(BLOCKS),
                file: vec![0; capacity],
                requests: Vec::new(),
            };
            let mut model: Vec<u8> = (0..size).map(remote_byte).collect();

            for step in steps.into_iter().chain([Step::Read(0, SIZE_MAX)]) {
                match step {
                    Step::Write(at, len, byte) => {
                        let (from, to) = (at as usize, (at + len) as usize);
                        model.resize(model.len().max(to), 0);
                        model[from..to].fill(byte);
                        driver.file[from..to].fill(byte);
                        driver.contents.written(at..at + len);
                    }
                    Step::Resize(size) => {
                        model.resize(size as usize, 0);
                        driver.file[size as usize..].fill(0);
                        driver.contents.resized(size);
                    }
                    Step::Ask(at, len) => drop(driver.ask(at..at + len)),
                    Step::Arrive(newest) => driver.arrive(newest),
                    Step::Fail(newest) => {
                        if let Some(blocks) = driver.take(newest) {
                            driver.contents.give_up(&blocks);
                        }
                    }
                    Step::Read(at, len) => {
                        let end = (at + len).min(model.len() as u64);
                        if at < end {
                            let expected = &model[at as usize..end as usize];
                            prop_assert_eq!(driver.read(at..end), expected);
                        }
                    }
                }
                prop_assert_eq!(driver.contents.size(), model.len() as u64);
            }
        }
    }

    #[test]
    fn a_late_page_fills_only_the_half_that_was_not_written() {
        let mut contents = Contents::remote(2);
        assert_eq!(contents.plan(0..2 * BLOCK), Plan::Fetch(vec![0, 1]));
        assert_eq!(contents.plan(0..BLOCK), Plan::Wait);

        contents.written(4096..BLOCK);
        assert_eq!(contents.wanted(&[0, 1]), [(0, 0..4096), (BLOCK, BLOCK..2 * BLOCK)]);
        contents.arrived(&[0, 1]);
        assert_eq!(contents.plan(0..2 * BLOCK), Plan::Local);
    }

    #[test]
    fn reading_in_order_is_met_ahead() {
        let mut contents = Contents::remote(10_000);
        let ahead: Vec<_> =
            (0..1000).filter_map(|block| contents.read_ahead(bytes_of(block))).collect();

        assert!(
            ahead.windows(2).all(|pair| pair[0].end == pair[1].start),
            "no gap, nothing twice: {ahead:?}"
        );
        let (first, last) = (ahead.first().unwrap(), ahead.last().unwrap());
        assert!(first.start <= RUN_MIN && last.end >= 1000 * BLOCK + 4 * AHEAD_MIN, "{ahead:?}");
        assert!(ahead.len() < 40, "{} proposals", ahead.len());
    }

    #[test]
    fn large_reads_in_disorder_are_in_order() {
        let mut contents = Contents::remote(10_000);
        let starts = [0u64, 2, 1, 3, 5, 4, 7, 6];
        let ahead: Vec<_> =
            starts.iter().filter_map(|at| contents.read_ahead(at << 20..(at + 1) << 20)).collect();
        assert!(ahead.last().unwrap().end >= 12 << 20, "{ahead:?}");
        assert!(ahead.windows(2).all(|pair| pair[0].end <= pair[1].start), "{ahead:?}");
    }

    #[test]
    fn a_small_file_is_fetched_whole_at_once() {
        let mut contents = Contents::remote(7);
        assert_eq!(contents.read_ahead(bytes_of(5)), Some(0..7 * BLOCK));
        assert_eq!(contents.read_ahead(bytes_of(2)), None);
    }

    #[test]
    fn scattered_reads_are_not_met_ahead() {
        let mut contents = Contents::remote(10_000);
        assert!(
            (0..1000).all(|step| contents.read_ahead(bytes_of(step * 7919 % 10_000)).is_none())
        );
    }

    #[test]
    fn a_page_that_arrives_after_a_handover_does_not_touch_the_new_owners_file() {
        let mut old = Contents::remote(3);
        old.written(0..BLOCK);
        assert_eq!(old.plan(BLOCK..2 * BLOCK), Plan::Fetch(vec![1]));
        let new = Contents::handed_over(old.size(), &old.hand_over());
        assert_eq!((old.wanted(&[1]), new.missing(0..3 * BLOCK)), (vec![], vec![1, 2]));
    }
}
