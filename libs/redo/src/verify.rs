//! Compares redo with Postgres itself.
//!
//! With `wal_consistency_checking=all` Postgres logs, beside each change of a page, an image of the
//! page after the change. The verifier rebuilds every page from the records alone and compares.
//! Some of Postgres's own rules for such comparisons ([`pgformat::mask`]) hide too much (hazard
//! H-P18). The verifier compares more where the WAL shows it:
//!
//! * `pd_lsn`: an image shows the value that the previous record left.
//! * Heap tuples: all of `infomask` but true hint bits, so that a lock is not taken for a deletion.
//! * The visibility map: every bit.
//!
//! For a sample of pages it also checks that other ways of rebuilding a version give the same page:
//! from the whole record instead of the compact form that the pageserver stores, and from an
//! earlier image instead of from the start.
//!
//! [`Verifier::compare_with`] compares the pages with those that Postgres's own recovery left, byte
//! by byte.
//!
//! If the WAL does not show a page's initial content, Postgres's first image of the page is taken
//! as the starting point ("adopted"). That image verifies nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pgformat::control::Settings;
use pgformat::records::{rmgr, smgr, xlog};
use pgformat::wal::{BlockRef, PageHeader, Record, StreamDecoder, WalError};
use pgformat::{Cursor, Page, mask, segment};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn};

use crate::bytes::Fields as _;
use crate::page::{self, HEADER_SIZE, ItemState};
use crate::{apply, gist, visibility_map, with_logged_hints};

/// One page in this many is rebuilt in other ways too.
const SAMPLE: u32 = 8;
/// How many differences are described for each record type. All of them are counted.
const DESCRIBED_MAX: u64 = 3;

/// What became of the records of one type. All but `records` count pages.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Records of this type.
    pub records: u64,
    /// Pages compared with Postgres's.
    pub verified: u64,
    /// Pages for which the record holds a full-page image.
    pub images: u64,
    /// Pages taken over from Postgres, since their beginning was not in the WAL.
    pub adopted: u64,
    /// Pages that differ, or could not be rebuilt.
    pub wrong: u64,
    /// The first few differences in words.
    pub described: Vec<String>,
}

/// A page that is being rebuilt.
struct Entry {
    page: Box<Page>,
    /// The same page, rebuilt from an earlier image; only for some pages.
    from_image: Option<Box<Page>>,
    /// Name and end of the last record that changed the page. `None` if the page or its LSN comes
    /// from an image that is only for comparison.
    last_record: Option<(String, Lsn)>,
    /// End of the last record that did not need the page's old content.
    built_lsn: Lsn,
    /// Whether the page came from an image that lacks what Postgres has: `CREATE DATABASE` logs
    /// pages of the visibility map as if they were empty. Recovery goes on without the bits, which
    /// is safe, but the images after later records show them.
    lacks_bits: bool,
}

impl Entry {
    fn new(page: Box<Page>) -> Entry {
        Entry {
            page,
            from_image: None,
            last_record: None,
            built_lsn: Lsn::INVALID,
            lacks_bits: false,
        }
    }
}

/// Rebuilds every page from the WAL alone, and compares it with the images that Postgres logged.
pub struct Verifier {
    decoder: StreamDecoder,
    pages: BTreeMap<(FileTag, BlockNumber), Entry>,
    /// Relations whose creation is in the WAL: pages of theirs that no record has shown yet are
    /// empty.
    created: BTreeSet<FileTag>,
    /// Whether the server has `wal_log_hints` or data checksums.
    log_hints: bool,
    tallies: BTreeMap<String, Tally>,
}

impl Verifier {
    /// Starts at the first byte of a WAL segment.
    pub fn new(start: Lsn, segment_size: u32) -> Verifier {
        let decoder = StreamDecoder::from_page(start, segment_size);
        Verifier {
            decoder,
            pages: BTreeMap::new(),
            created: BTreeSet::new(),
            log_hints: false,
            tallies: BTreeMap::new(),
        }
    }

    /// What was found, by record type.
    pub fn tallies(&self) -> &BTreeMap<String, Tally> {
        &self.tallies
    }

    /// Pages that differ, or could not be rebuilt.
    pub fn wrong(&self) -> u64 {
        self.tallies.values().map(|tally| tally.wrong).sum()
    }

    /// Verifies the records in the next bytes of the WAL. Returns whether more may follow, which is
    /// false at the zeros after the last record.
    pub fn read(&mut self, at: Lsn, bytes: &[u8]) -> Result<bool, WalError> {
        self.decoder.feed(at, bytes)?;
        loop {
            match self.decoder.next() {
                Ok(Some(raw)) => {
                    let major = self
                        .decoder
                        .major()
                        .ok_or(WalError::Malformed("it lies before the first page header"))?;
                    self.verify(Record::decode(raw.bytes, major)?, raw.end);
                }
                Ok(None) => return Ok(true),
                Err(WalError::Zeros { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Compares the rebuilt pages with the files that Postgres's own recovery made from the WAL
    /// since `start`. Only unused bytes and GiST's unused flag are masked. `pd_lsn` is compared,
    /// and so are the bits that no after-image shows. `read` gives a page if the file still has it.
    ///
    /// Pages with content from before `start` are skipped, since they may hold hints that are not
    /// in the WAL. So is the free space map, which recovery maintains without records.
    pub fn compare_with(
        &mut self,
        start: Lsn,
        mut read: impl FnMut(FileTag, BlockNumber) -> Option<Box<Page>>,
    ) {
        let tally = self.tallies.entry("(files after recovery)".into()).or_default();
        for ((file, block), entry) in &self.pages {
            let is_in_wal = start < entry.built_lsn && file.fork != Fork::Fsm;
            if !is_in_wal {
                continue;
            }
            let Some((name, end)) = &entry.last_record else { continue };
            let Some(truth) = read(*file, *block) else { continue };
            let hide =
                |page: &Page| if file.fork == Fork::Main { without_unused(page) } else { *page };
            let ours = hide(&entry.page);
            let truth = hide(&truth);

            if ours == truth {
                tally.verified += 1;
                continue;
            }

            tally.wrong += 1;
            if tally.wrong <= DESCRIBED_MAX {
                let difference = describe(&ours, &truth);
                tally.described.push(format!(
                    "page {block} of {file}, last changed by {name} ending at {end}: {difference}"
                ));
            }
        }
    }

    fn verify(&mut self, mut record: Record, end: Lsn) {
        match (record.rmid, record.kind()) {
            // A storage record that is too short is ignored.
            (rmgr::SMGR, _) => drop(self.change_storage(&record)),
            (rmgr::XLOG, xlog::PARAMETER_CHANGE) => {
                self.log_hints =
                    Settings::decode(&record.main).is_ok_and(|settings| settings.wal_log_hints)
            }
            // No record reports checksums, but this one is written only if hints are logged.
            (rmgr::XLOG, xlog::FPI_FOR_HINT) => self.log_hints = true,
            _ if self.log_hints => record = with_logged_hints(&record).unwrap_or(record),
            _ => {}
        }

        for clear in visibility_map::implied_clears(&record).into_iter().flatten().flatten() {
            if let Some(entry) =
                self.pages.get_mut(&(clear.map, visibility_map::map_block(clear.heap_block)))
            {
                for page in [&mut entry.page].into_iter().chain(&mut entry.from_image) {
                    visibility_map::clear(page, clear.heap_block, clear.bits);
                }
            }
        }

        if record.blocks.is_empty() {
            return;
        }

        let name = record.name();
        self.tallies.entry(name.clone()).or_default().records += 1;
        for block in &record.blocks {
            let result = self.verify_block(&record, block, end, &name);
            let tally = self.tallies.entry(name.clone()).or_default();
            match result {
                Ok(Verdict::Equal) => tally.verified += 1,
                Ok(Verdict::Image) => tally.images += 1,
                Ok(Verdict::Adopted) => tally.adopted += 1,
                Ok(Verdict::NotShown) => {}
                Err(difference) => {
                    tally.wrong += 1;
                    if tally.wrong <= DESCRIBED_MAX {
                        let location = format!(
                            "ending at {end}, block {} = page {} of {}",
                            block.id, block.block, block.file
                        );
                        tally.described.push(format!("{location}: {difference}"));
                    }
                }
            }
        }
    }

    /// Creation: `relation 12 | fork i32`. Truncation: `blocks u32 | relation 12 | flags u32`.
    fn change_storage(&mut self, record: &Record) -> Result<(), pgformat::Short> {
        let mut main = Cursor::new(&record.main);
        let blocks = if record.kind() == smgr::TRUNCATE { main.u32()? } else { 0 };
        let file = FileTag::new(main.u32()?, main.u32()?, main.u32()?, Fork::Main);

        if record.kind() == smgr::CREATE {
            self.created.insert(file);
            return Ok(());
        }

        let flags = main.u32()?;
        let map_blocks = blocks.div_ceil(visibility_map::HEAP_BLOCKS_PER_PAGE);
        if flags & 1 != 0 {
            self.forget((file, blocks)..(file.with_fork(Fork::Fsm), 0));
        }
        if flags & 2 != 0 {
            let file = file.with_fork(Fork::Vm);
            self.forget((file, map_blocks)..(file.with_fork(Fork::Init), 0));
            if let Some(entry) = self.pages.get_mut(&(file, visibility_map::map_block(blocks))) {
                visibility_map::truncate(&mut entry.page, blocks);
                entry.from_image = None;
            }
        }
        Ok(())
    }

    fn forget(&mut self, range: std::ops::Range<(FileTag, BlockNumber)>) {
        let keys: Vec<_> = self.pages.range(range).map(|(key, _)| *key).collect();
        keys.iter().for_each(|key| drop(self.pages.remove(key)));
    }

    /// Rebuilds one page of a record, and compares it with `truth`, Postgres's image of the page
    /// after the record, if there is one.
    fn verify_block(
        &mut self,
        record: &Record,
        block: &BlockRef,
        end: Lsn,
        name: &str,
    ) -> Result<Verdict, String> {
        let key = (block.file, block.block);
        let truth = block
            .image
            .as_ref()
            .filter(|image| !image.apply)
            .map(|image| image.restore())
            .transpose();
        let truth = truth.map_err(|error| error.to_string())?;

        let has_image = block.image.as_ref().is_some_and(|image| image.apply);
        let is_created = self.created.contains(&block.file.with_fork(Fork::Main));
        let is_unknown = self.pages.get(&key).map_or(!is_created, |entry| entry.lacks_bits);
        if is_unknown && !block.will_init && !has_image {
            let Some(page) = truth else { return Ok(Verdict::NotShown) };
            self.pages.insert(key, Entry::new(page));
            return Ok(Verdict::Adopted);
        }

        let entry = self.pages.entry(key).or_insert_with(|| {
            let last_record = is_created.then(|| ("nothing".into(), Lsn::INVALID));
            Entry { last_record, built_lsn: end, ..Entry::new(Box::new([0; BLOCK_SIZE])) }
        });
        let before = entry.page.clone();
        let result = rebuild(record, block, end, entry);
        if block.will_init || has_image {
            entry.built_lsn = end;
            entry.lacks_bits = block.file.fork == Fork::Vm;
        }

        let Some(truth) = truth else {
            // Without an image Postgres counts hint bits as a change, its recovery does not.
            entry.last_record = has_image.then(|| (name.into(), end));
            return result.map(|()| if has_image { Verdict::Image } else { Verdict::NotShown });
        };

        let result = result.and_then(|()| {
            // Zero if Postgres emptied the page itself before it logged that. 1 is what it leaves
            // in a GiST index that it has just built.
            let true_lsn = page::lsn(&truth);
            let our_lsn = page::lsn(&before);
            if true_lsn != our_lsn
                && true_lsn > Lsn(1)
                && let Some((name, end)) = &entry.last_record
            {
                return Err(format!(
                    "before it pd_lsn was {true_lsn}, not {our_lsn} (last changed by {name} \
                     ending at {end})"
                ));
            }
            compare(record.rmid, block, &entry.page, &truth)
        });

        if entry.last_record.is_some() || block.will_init {
            entry.last_record = Some((name.into(), end));
        }
        if result.is_err() {
            // Continue from Postgres's image, so that one mistake is counted only once.
            entry.page = truth.clone();
            entry.last_record = None;
        }

        if block.block.is_multiple_of(SAMPLE) && entry.from_image.is_none() {
            let mut other = truth;
            page::set_lsn(&mut other, page::lsn(&entry.page));
            entry.from_image = Some(other);
        }
        result.map(|()| Verdict::Equal)
    }
}

/// Hides the unused bytes of a page: between line pointers and items, and up to seven after each
/// item. Also hides the flag of GiST that only some minors set.
fn without_unused(page: &Page) -> Page {
    let mut copy = *page;
    gist::hide_tuples_deleted(&mut copy);
    let Ok(bounds) = page::bounds(page) else { return copy };

    copy[bounds.lower..bounds.upper].fill(0);
    for range in
        (1..=page::item_count(page)).filter_map(|number| page::item_range(page, number).ok())
    {
        copy[range.end..range.end.next_multiple_of(8)].fill(0);
    }
    copy
}

/// What became of one page of a record.
enum Verdict {
    /// It equals Postgres's image.
    Equal,
    /// The record holds a full-page image of it.
    Image,
    /// It was taken over from Postgres's image, since its beginning is unknown.
    Adopted,
    /// There was no image to compare with.
    NotShown,
}

/// Brings an entry's page up to date with the compact form of the record, and checks that the other
/// ways of rebuilding it give the same page.
fn rebuild(record: &Record, block: &BlockRef, end: Lsn, entry: &mut Entry) -> Result<(), String> {
    let stored = record.encode_for_block(block.id).ok_or("the record has lost its block")?;
    let (compact, id) = Record::decode_stored(&stored, record.major, block.file, block.block)
        .map_err(|error| error.to_string())?;
    let mut again = (block.block.is_multiple_of(SAMPLE)).then(|| entry.page.clone());
    apply(&compact, id, end, &mut entry.page).map_err(|error| error.to_string())?;

    if let Some(again) = &mut again {
        apply(record, block.id, end, again)
            .map_err(|error| format!("with the whole record: {error}"))?;
        if *again != entry.page {
            return Err(format!(
                "the whole record gives another page: {}",
                describe(again, &entry.page)
            ));
        }
    }

    if let Some(other) = &mut entry.from_image {
        let result = apply(&compact, id, end, other).map_err(|error| error.to_string());
        // A hint record without an image changes nothing. Nor does it name the kind of page, so the
        // hints cannot be masked for a comparison.
        let is_bare_hint = record.rmid == rmgr::XLOG && block.image.is_none();
        let result = result.and_then(|()| {
            if is_bare_hint { Ok(()) } else { compare(record.rmid, block, &entry.page, other) }
        });

        let lsn = page::lsn(other);
        let expected_lsn = page::lsn(&entry.page);
        let difference = result
            .err()
            .or_else(|| (lsn != expected_lsn).then(|| format!("pd_lsn {lsn} and {expected_lsn}")));
        if let Some(difference) = difference {
            entry.from_image = None;
            return Err(format!("rebuilt from an earlier image: {difference}"));
        }
    }
    Ok(())
}

/// Compares two pages after masking what may differ between them.
fn compare(rmid: u8, block: &BlockRef, ours: &Page, truth: &Page) -> Result<(), String> {
    let mut ours = *ours;
    let mut truth = *truth;
    if matches!(rmid, rmgr::HEAP | rmgr::HEAP2) && block.file.fork == Fork::Main {
        compare_infomasks(&ours, &truth)?;
    }

    for page in [&mut ours, &mut truth] {
        let result = match (rmid, block.file.fork) {
            // Images of other resource managers' pages.
            (rmgr::XLOG, _) | (_, Fork::Vm | Fork::Fsm) => {
                mask::lsn_and_checksum(page);
                Ok(())
            }
            _ => mask::mask(rmid, page, block.block),
        };
        result.map_err(|error| error.to_string())?;
    }

    if ours == truth { Ok(()) } else { Err(describe(&ours, &truth)) }
}

/// Compares the bits that say what a tuple's xmax means, which Postgres's own comparison skips.
fn compare_infomasks(ours: &Page, truth: &Page) -> Result<(), String> {
    // Hints about xmin and xmax, and whether a command id stands for two.
    const HINTS: u16 = 0x0F00 | 0x0020;
    for number in 1..=page::item_count(ours).min(page::item_count(truth)) {
        let infomask = |page: &Page| {
            let id = page::item_id(page, number).ok().filter(|id| id.state == ItemState::Normal)?;
            page.u16_at(id.offset + 20).ok().map(|infomask| infomask & !HINTS)
        };
        if let (Some(ours), Some(truth)) = (infomask(ours), infomask(truth))
            && ours != truth
        {
            return Err(format!("item {number} has infomask {ours:#06x}, Postgres {truth:#06x}"));
        }
    }
    Ok(())
}

/// Where two pages differ first, in words, and how many bytes do.
fn describe(ours: &Page, truth: &Page) -> String {
    let different = ours.iter().zip(truth).filter(|(ours, truth)| ours != truth).count();
    let Some(at) = ours.iter().zip(truth).position(|(ours, truth)| ours != truth) else {
        return "nothing differs".into();
    };

    let items = page::item_count(truth);
    let item = (1..=items).find_map(|number| {
        let range = page::item_range(truth, number).ok()?;
        range.contains(&at).then(|| format!("item {number} of {items}, byte {}", at - range.start))
    });
    let special = pgformat::page::special(truth);
    let location = match item {
        _ if at < HEADER_SIZE => "header".into(),
        _ if at < pgformat::page::lower(truth) => {
            format!("line pointer {} of {items}", (at - HEADER_SIZE) / 4 + 1)
        }
        Some(item) => item,
        None if at >= special => format!("special space, byte {}", at - special),
        None => "between the items".into(),
    };

    let hex = |page: &Page| {
        page[at..].iter().take(16).map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    format!(
        "{different} bytes differ, first {at} ({location}): ours {}, Postgres {}",
        hex(ours),
        hex(truth)
    )
}

/// A table of all record types, then the differences in words.
impl fmt::Display for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:32}{:>10}{:>10}{:>10}{:>10}{:>10}",
            "record type", "records", "judged", "images", "adopted", "wrong"
        )?;

        for (name, tally) in &self.tallies {
            let Tally { records, verified, images, adopted, wrong, .. } = tally;
            writeln!(
                f,
                "{name:32}{records:>10}{verified:>10}{images:>10}{adopted:>10}{wrong:>10}"
            )?;
        }

        for (name, tally) in &self.tallies {
            tally.described.iter().try_for_each(|difference| writeln!(f, "{name} {difference}"))?;
        }
        Ok(())
    }
}

/// Start of the WAL segment with this file name and content, and the size of segments; `None` if it
/// holds no WAL of its own, like the files that Postgres prepares in advance.
pub fn segment_start(name: &str, content: &[u8]) -> Option<(Lsn, u32)> {
    let size = content.u32_at(32).ok().filter(|size| segment::is_valid_size(*size))?;
    let start = segment::start(segment::parse_file_name(name, size)?.1, size);
    PageHeader::decode(content, start, size).is_ok().then_some((start, size))
}

#[cfg(test)]
mod tests {
    use ::bytes::Bytes;

    use super::*;

    #[test]
    fn a_lock_is_not_taken_for_a_deletion() {
        // Hazard H-P18: Postgres's own comparison hides what xmax means.
        let mut deleted = Box::new([0; BLOCK_SIZE]);
        page::init(&mut deleted, 0);
        page::add_item(&mut deleted, 1, &[0; 24], page::Place::Free).unwrap();

        let mut locked = deleted.clone();
        let infomask = page::item_range(&locked, 1).unwrap().start + 20;
        locked.put_u16(infomask, 0x0080).unwrap();
        let file = FileTag::new(1663, 5, 16384, Fork::Main);
        let block =
            BlockRef { id: 0, file, block: 0, will_init: false, data: Bytes::new(), image: None };

        assert!(
            compare(rmgr::HEAP, &block, &deleted, &locked)
                .unwrap_err()
                .contains("infomask 0x0000, Postgres 0x0080")
        );

        locked.put_u16(infomask, 0x0900).unwrap();
        assert_eq!(compare(rmgr::HEAP, &block, &deleted, &locked), Ok(()), "hints may differ");

        locked.put(infomask + 3, &[7]).unwrap();
        assert!(
            compare(rmgr::HEAP, &block, &deleted, &locked)
                .unwrap_err()
                .contains("item 1 of 1, byte 23")
        );
    }
}
