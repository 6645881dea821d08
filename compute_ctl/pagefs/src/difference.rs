//! Compares a page that Postgres wrote with the pageserver's version, so that only the difference
//! has to stay on the local disk.
//!
//! The two differ in what WAL leaves out: hint bits, command ids, bytes in the free space of the
//! page. `docs/internals/rfcs/0009-local-disk.md` explains why a comparison is exact whenever it is
//! made.
//!
//! ```text
//! differences  difference ... | CRC-32C of all before u32
//! difference   block u32 | lsn u64 | CRC-32C of the written page u32 | length u16
//!              | LZ4 of (the written page XOR the pageserver's | columns)
//! ```
//! What WAL leaves out of each row's header is moved from the page to the *columns*. Rows have any
//! length, so in the page those bytes follow no pattern, and would hardly compress.
//!
//! Numbers are little-endian. These bytes do not outlive the compute.

use std::collections::BTreeMap;

use pgformat::{Cursor, Page, Short, page};
use types::{BLOCK_SIZE, BlockNumber, Lsn};

/// A page with a lower LSN than the pageserver's is evicted only if their difference is no longer
/// than this.
const SMALL_BYTES: usize = 512;
/// Lower LSNs are no positions in the WAL: index builds use them until they log their pages.
const FIRST_LSN: Lsn = Lsn(1 << 20);
/// The LSN of a page that a GiST build has made (`GistBuildLSN`, access/gist.h). Before Postgres
/// 17, a sorted build writes each page before it logs it, so the file keeps this LSN for good.
const GIST_BUILD_LSN: Lsn = Lsn(1);
/// What the special space of a sequence's page contains (`SEQ_MAGIC`, commands/sequence.c).
const SEQUENCE_MAGIC: u32 = 0x1717;

/// Where the header of a row has its command id, and its flags with the hint bits.
const COMMAND_ID_AT: usize = 8;
const FLAGS_AT: usize = 18;
/// `MaxHeapTuplesPerPage` (access/htup_details.h).
const ROWS_MAX: usize = 291;

/// Local bytes that do not match their checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it does not match its checksum")]
pub struct Damaged;

impl From<Short> for Damaged {
    fn from(_: Short) -> Damaged {
        Damaged
    }
}

/// Whether this is the page of a sequence.
pub fn is_sequence(content: &Page) -> bool {
    // The special space of a sequence has nothing but its magic number.
    page::special(content) == BLOCK_SIZE - 8
        && page::u32_at(content, BLOCK_SIZE - 8) == SEQUENCE_MAGIC
}

/// What a written page says by itself about its eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidate {
    /// It is all zeros, as a hole in the local file is.
    Zeros,
    /// It can be compared once the pageserver has ingested the WAL up to here.
    Logged(Lsn),
    /// It has to stay for now.
    Stays,
}

impl Candidate {
    /// Looks at a page of the main fork of a logged relation. The pageserver gets the WAL up to
    /// `commit_lsn` without any further step of Postgres (hazard H-S27).
    ///
    /// A page of a GiST build does not say where its WAL is. But the build logs each block once, so
    /// any version that the pageserver has is the final one. That does not hold if the file
    /// `was_truncated`: the version may then be from before the truncation (hazard H-S24).
    pub fn of(written: &Page, commit_lsn: Lsn, was_truncated: bool) -> Candidate {
        let lsn = page::lsn(written);
        if *written == [0; BLOCK_SIZE] {
            Candidate::Zeros
        } else if (FIRST_LSN..=commit_lsn).contains(&lsn) && !is_sequence(written) {
            Candidate::Logged(lsn)
        } else if lsn == GIST_BUILD_LSN && !was_truncated {
            Candidate::Logged(commit_lsn)
        } else {
            // A sequence's log runs ahead of its page, so its difference could never be forgotten.
            Candidate::Stays
        }
    }
}

/// How a written page can be evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It becomes a hole, and stays local.
    Zeros,
    /// The pageserver has the same bytes.
    Same,
    /// The pageserver has the same bytes but for this.
    Differs(Difference),
}

impl Verdict {
    /// Compares a `written` page with the one that is `stored` as of `lsn`. Returns `None` if the
    /// page has to stay, because it differs by more than WAL leaves out.
    pub fn of(written: &Page, stored: &Page, lsn: Lsn) -> Option<Verdict> {
        if written == stored {
            return Some(Verdict::Same);
        }

        let packed = pack(written, stored);
        // With data checksums, Postgres logs that it sets hint bits, in a record that changes no
        // page and moves the LSN only of its own copy. So the written page may have the higher LSN.
        // The pageserver has read all WAL up to there, and has found no later version.
        let is_same_version = (page::lsn(stored)..=lsn).contains(&page::lsn(written));
        (is_same_version || packed.len() <= SMALL_BYTES)
            .then(|| Verdict::Differs(Difference { lsn, sum: crc32c::crc32c(written), packed }))
    }
}

/// Turns the pageserver's version of a page into the one that Postgres wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The LSN as of which the pageserver's version was read.
    lsn: Lsn,
    /// The checksum of the written page.
    sum: u32,
    packed: Vec<u8>,
}

impl Difference {
    /// The written page, if `stored` is still the version that it was compared with.
    pub fn apply(&self, stored: &Page) -> Option<Page> {
        unpack(&self.packed, stored).filter(|written| crc32c::crc32c(written) == self.sum)
    }

    /// The LSN as of which the pageserver has the version that this applies to.
    pub const fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// The page that the kernel gets if that version has expired, given the `stored` one, whose
    /// last change was at `version`.
    ///
    /// A change after the comparison means that Postgres has a newer page in its buffers, and that
    /// only the kernel reads this one (hazard H-S25). That does not follow if the first half was
    /// written since: the evicted second half may have been the newer page's.
    pub fn substitute(
        &self,
        stored: &Page,
        version: Lsn,
        has_first_half: bool,
    ) -> Result<Page, Damaged> {
        let is_replaced = version > self.lsn && !has_first_half;
        self.apply(stored).or(is_replaced.then_some(*stored)).ok_or(Damaged)
    }
}

/// Where the rows of a table's page begin. Any other page may have some too, by chance: that costs
/// space, and the difference stays exact.
fn rows(stored: &Page) -> Vec<usize> {
    let count = if page::special(stored) == BLOCK_SIZE { page::item_count(stored) } else { 0 };
    let pointers =
        (0..count.min(ROWS_MAX)).map(|at| page::u32_at(stored, page::HEADER_SIZE + 4 * at));
    // 15 bits of offset, and two that are 1 for a pointer to a row (storage/itemid.h).
    let starts = pointers.filter(|pointer| pointer >> 15 & 3 == 1).map(|pointer| pointer & 0x7FFF);
    starts.map(|start| start as usize).filter(|start| start + FLAGS_AT + 4 <= BLOCK_SIZE).collect()
}

fn pack(written: &Page, stored: &Page) -> Vec<u8> {
    let mut bits = *written;
    xor(&mut bits, stored);
    let mut take = |at: usize| {
        let value = page::u32_at(&bits, at);
        bits[at..at + 4].fill(0);
        value
    };

    let mut columns = Vec::new();
    let mut last_id = 0;
    for row in rows(stored) {
        // Rows that were inserted one by one have rising ids.
        let id = take(row + COMMAND_ID_AT);
        columns.extend(id.wrapping_sub(std::mem::replace(&mut last_id, id)).to_le_bytes());
        columns.extend(take(row + FLAGS_AT).to_le_bytes());
    }
    lz4_flex::block::compress(&[&bits[..], &columns].concat())
}

fn unpack(packed: &[u8], stored: &Page) -> Option<Page> {
    let mut all = [0; BLOCK_SIZE + 8 * ROWS_MAX];
    lz4_flex::block::decompress_into(packed, &mut all).ok()?;
    let (written, columns) = all.split_first_chunk_mut::<BLOCK_SIZE>()?;
    // If rows overlap, `pack` has taken each byte once, and zeros after that.
    let mut put = |at: usize, value: u32| {
        written[at..].iter_mut().zip(value.to_le_bytes()).for_each(|(byte, bits)| *byte |= bits);
    };

    let mut columns = Cursor::new(columns);
    let mut id = 0_u32;
    for row in rows(stored) {
        id = id.wrapping_add(columns.u32().ok()?);
        put(row + COMMAND_ID_AT, id);
        put(row + FLAGS_AT, columns.u32().ok()?);
    }
    xor(written, stored);
    Some(*written)
}

fn xor(page: &mut Page, other: &Page) {
    page.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}

/// The kept differences of some blocks of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Differences(pub BTreeMap<BlockNumber, Difference>);

impl Differences {
    /// The bytes that are stored; none if there is no difference.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (block, Difference { lsn, sum, packed }) in &self.0 {
            out.extend(block.to_le_bytes());
            out.extend(lsn.0.to_le_bytes());
            out.extend(sum.to_le_bytes());
            out.extend((packed.len() as u16).to_le_bytes());
            out.extend(packed);
        }
        if out.is_empty() { out } else { with_checksum(out) }
    }

    /// Reads what [`Differences::encode`] has made.
    pub fn decode(bytes: &[u8]) -> Result<Differences, Damaged> {
        let mut all = Differences::default();
        let mut fields = Cursor::new(if bytes.is_empty() { bytes } else { checked(bytes)? });
        while !fields.rest().is_empty() {
            let block = fields.u32()?;
            let lsn = Lsn(fields.u64()?);
            let sum = fields.u32()?;
            let len = fields.u16()?;
            all.0.insert(block, Difference { lsn, sum, packed: fields.take(len.into())?.to_vec() });
        }
        Ok(all)
    }
}

/// `bytes`, followed by their checksum.
pub fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// The bytes that [`with_checksum`] was given.
pub fn checked(bytes: &[u8]) -> Result<&[u8], Damaged> {
    let (body, sum) = bytes.split_last_chunk().ok_or(Damaged)?;
    if crc32c::crc32c(body) == u32::from_le_bytes(*sum) { Ok(body) } else { Err(Damaged) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LSN: Lsn = Lsn(1 << 24);

    /// A page that does not compress.
    fn page_at(lsn: Lsn) -> Page {
        let noise = |at: u64| (at * at).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56;
        let mut content = std::array::from_fn(|at| noise(lsn.0 + at as u64) as u8);
        page::set_lsn(&mut content, lsn);
        content
    }

    /// Hazards H-S24 and H-S25.
    #[test]
    fn only_pages_whose_wal_is_committed_are_compared() {
        assert_eq!(Candidate::of(&page_at(LSN), LSN, false), Candidate::Logged(LSN));
        assert_eq!(Candidate::of(&page_at(Lsn(LSN.0 + 8)), LSN, false), Candidate::Stays);
        assert_eq!(Candidate::of(&page_at(Lsn(0)), LSN, false), Candidate::Stays, "a GIN build");
        assert_eq!(Candidate::of(&[0; BLOCK_SIZE], LSN, false), Candidate::Zeros);

        let mut sequence = page_at(LSN);
        sequence[16..18].copy_from_slice(&(BLOCK_SIZE as u16 - 8).to_le_bytes());
        sequence[BLOCK_SIZE - 8..][..4].copy_from_slice(&SEQUENCE_MAGIC.to_le_bytes());
        assert_eq!(Candidate::of(&sequence, LSN, false), Candidate::Stays);

        assert_eq!(Verdict::of(&page_at(LSN), &page_at(Lsn(2 * LSN.0)), LSN), None);
    }

    /// `stored` at another LSN, with a hint bit in each of many rows of unequal length.
    fn hinted(stored: &Page, lsn: Lsn) -> Page {
        let mut written = *stored;
        page::set_lsn(&mut written, lsn);
        (0..250).for_each(|row| written[100 + 32 * row + usize::from(stored[row] % 24)] ^= 1);
        written
    }

    #[test]
    fn a_page_whose_lsn_only_a_hint_has_moved_is_evicted_and_comes_back_exactly() {
        let stored = page_at(LSN);
        let later = Lsn(2 * LSN.0);
        let written = hinted(&stored, later);
        let Some(Verdict::Differs(difference)) = Verdict::of(&written, &stored, later) else {
            panic!("it stays")
        };
        assert!(difference.packed.len() > SMALL_BYTES);
        assert_eq!(difference.apply(&stored), Some(written));

        assert_eq!(Verdict::of(&written, &stored, LSN), None, "its WAL was not read");
        assert_eq!(Verdict::of(&stored, &written, later), None, "Postgres has a newer one");
    }

    /// A page of a table with rows at these offsets.
    fn with_rows(starts: &[u32]) -> Page {
        let mut content = page_at(LSN);
        content[12..14].copy_from_slice(&(24 + 4 * starts.len() as u16).to_le_bytes());
        content[16..18].copy_from_slice(&(BLOCK_SIZE as u16).to_le_bytes());
        for (pointer, start) in content[24..].as_chunks_mut().0.iter_mut().zip(starts) {
            *pointer = (start | 1 << 15).to_le_bytes();
        }
        content
    }

    #[test]
    fn rows_of_unequal_length_that_were_inserted_one_by_one_leave_little() {
        let starts = Vec::from_iter((0..150).map(|row| 8100 - 48 * row - 8 * (row * row % 7 % 3)));
        let stored = with_rows(&starts);
        let mut written = stored;
        for (start, id) in starts.iter().map(|start| *start as usize).zip(70_000_u32..) {
            let id = id ^ page::u32_at(&stored, start + COMMAND_ID_AT);
            written[start + COMMAND_ID_AT..][..4].copy_from_slice(&id.to_le_bytes());
            written[start + 21] ^= 1;
        }
        let packed = pack(&written, &stored);
        assert!(packed.len() < BLOCK_SIZE / 100, "{} bytes", packed.len());
        assert_eq!(unpack(&packed, &stored), Some(written));
    }

    proptest::proptest! {
        #[test]
        fn a_difference_is_exact_wherever_the_rows_lie(
            starts in proptest::collection::vec(7800..8300_u32, 0..400),
            seed: u32,
        ) {
            let stored = with_rows(&starts);
            let written = page_at(Lsn(seed.into()));
            assert_eq!(unpack(&pack(&written, &stored), &stored), Some(written));
        }
    }

    /// Hazard H-S24.
    #[test]
    fn a_page_that_a_gist_build_wrote_before_it_logged_it_is_evicted() {
        let stored = page_at(LSN);
        let mut written = stored;
        page::set_lsn(&mut written, GIST_BUILD_LSN);
        assert_eq!(Candidate::of(&written, LSN, false), Candidate::Logged(LSN));
        assert_eq!(Candidate::of(&written, LSN, true), Candidate::Stays);

        let Some(Verdict::Differs(difference)) = Verdict::of(&written, &stored, LSN) else {
            panic!("it stays")
        };
        assert_eq!(difference.apply(&stored), Some(written));
        assert_eq!(Verdict::of(&page_at(GIST_BUILD_LSN), &stored, LSN), None, "other content");

        let mut contents = crate::Contents::handed_over(2 * BLOCK_SIZE as u64, &[]);
        assert!(!contents.begin_comparison(0).unwrap().was_truncated);
        contents.resized(BLOCK_SIZE as u64, 0);
        assert!(contents.begin_comparison(0).unwrap().was_truncated);
    }

    /// Hazard H-S25.
    #[test]
    fn a_difference_is_applied_only_to_its_own_version() {
        let stored = page_at(LSN);
        let newer = page_at(Lsn(2 * LSN.0));
        let mut written = stored;
        written[5000] ^= 1;
        let Some(Verdict::Differs(difference)) = Verdict::of(&written, &stored, LSN) else {
            panic!("a hint bit is a difference")
        };

        assert_eq!((difference.apply(&stored), difference.apply(&newer)), (Some(written), None));
        assert_eq!(difference.substitute(&newer, Lsn(2 * LSN.0), false), Ok(newer));
        assert_eq!(difference.substitute(&newer, Lsn(2 * LSN.0), true), Err(Damaged));
        assert_eq!(difference.substitute(&newer, LSN, false), Err(Damaged));

        let all = Differences([(7, difference)].into());
        let bytes = all.encode();
        assert_eq!(Differences::decode(&bytes), Ok(all));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 4;
            assert_eq!(Differences::decode(&damaged), Err(Damaged));
        }
    }
}
