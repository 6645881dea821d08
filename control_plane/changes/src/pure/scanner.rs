//! Finds the commits in WAL, each with what its transaction has written.
//!
//! A transaction may have written long before the position at which reading begins (hazard H-R1).
//! Postgres logs now and then which id comes next. A scanner that has read such a record has seen
//! all writes of that id and of the later ones. For earlier ones it needs the scanner of the WAL
//! before its own.

use std::collections::BTreeMap;

use pgformat::control::CheckPoint;
use pgformat::records::{
    INFO_MASK, INIT_PAGE, XACT_MASK, dbase, heap, heap2, rmgr, smgr, standby, xact, xlog,
};
use pgformat::transaction::End;
use pgformat::wal::{RawRecord, Record, StreamDecoder, WalError};
use pgformat::{Cursor, Short};
use types::{BlockNumber, FileTag, Fork, Lsn, Major, Oid, Xid};

use super::blocks::Blocks;

/// `XLH_DELETE_IS_SUPER`: the row is that of an `INSERT … ON CONFLICT` which has met a conflict.
const DELETE_IS_SUPER: u8 = 1 << 3;
/// `XLHL_KEYS_UPDATED`: the update has changed a unique column, or its row was locked `FOR UPDATE`.
const KEYS_UPDATED: u8 = 1 << 4;
/// The most transactions and subtransactions that may be open at once. They take about 500 MB.
pub const OPEN_MAX: usize = 2_000_000;

/// What was written to one file. A row that was written thrice counts thrice (hazard H-R16).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    pub inserts: u64,
    pub updates: u64,
    pub deletes: u64,
    /// Whether one of the updates may have given its row another key.
    pub may_change_keys: bool,
    pub blocks: Blocks,
}

/// What a transaction has done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// The main forks that it has written, in their order. Those that it has made are among them.
    pub files: Vec<(FileTag, Writes)>,
}

impl Work {
    fn of(&mut self, file: FileTag) -> &mut Writes {
        let found = self.files.binary_search_by_key(&file, |(own, _)| *own);
        let index = found.unwrap_or_else(|index| {
            // Most subtransactions write one file, and there may be millions.
            if self.files.is_empty() {
                self.files.reserve_exact(1);
            }
            self.files.insert(index, (file, Writes::default()));
            index
        });
        &mut self.files[index].1
    }

    fn add(&mut self, other: Work) {
        if self.files.is_empty() {
            *self = other;
            return;
        }
        for (file, writes) in other.files {
            let own = self.of(file);
            own.inserts += writes.inserts;
            own.updates += writes.updates;
            own.deletes += writes.deletes;
            own.may_change_keys |= writes.may_change_keys;
            own.blocks.extend(writes.blocks);
        }
    }
}

/// A commit record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// Where it begins.
    pub start: Lsn,
    /// The boundary after it.
    pub end: Lsn,
    /// In microseconds since 2000.
    pub time: i64,
    /// The transaction, and then its subtransactions that were not rolled back.
    pub xids: Vec<Xid>,
    /// The files that it deletes.
    pub dropped: Vec<FileTag>,
}

/// What a record means for the rows of tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A transaction has committed.
    Commit(Commit),
    /// A file was made. The same number may have meant another table before, or on another branch.
    Created(FileTag),
    /// The same for all files of a database.
    Copied(Oid),
    /// A page was replaced outside of any transaction, as `pg_surgery` does.
    Replaced(FileTag, BlockNumber),
}

/// Whether a record is that of a commit.
pub fn is_commit(raw: &RawRecord) -> bool {
    let (manager, info) = raw.kind();
    manager == rmgr::XACT && matches!(info & XACT_MASK, xact::COMMIT | xact::COMMIT_PREPARED)
}

/// Whether an update of this `kind` may have given its row another key.
pub fn may_change_key(update: &Record, kind: u8) -> Result<bool, Short> {
    Ok(kind != heap::HOT_UPDATE && update.main.get(6).ok_or(Short)? & KEYS_UPDATED != 0)
}

/// Whether the id `one` is older than `other`. Ids wrap around.
fn precedes(one: Xid, other: Xid) -> bool {
    (one.wrapping_sub(other) as i32) < 0
}

/// Which transactions a scanner has seen all writes of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    None,
    From(Xid),
    All,
}

/// Reads records in their order.
#[derive(Debug)]
pub struct Scanner {
    major: Major,
    open: BTreeMap<Xid, Work>,
    seen: Seen,
}

impl Scanner {
    /// One that has read nothing.
    pub fn new(major: Major) -> Scanner {
        Scanner { major, open: BTreeMap::new(), seen: Seen::None }
    }

    /// Notes that no transaction was open where it began.
    pub fn note_idle_beginning(&mut self) {
        self.seen = Seen::All;
    }

    /// Whether it has seen all that this transaction has written.
    pub fn knows(&self, xid: Xid) -> bool {
        match self.seen {
            Seen::None => false,
            Seen::From(first) => !precedes(xid, first),
            Seen::All => true,
        }
    }

    /// The transactions and subtransactions whose writes it holds.
    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Adds what the scanner of the WAL right before its own has found.
    pub fn prepend(&mut self, earlier: Scanner) {
        for (xid, work) in earlier.open {
            self.open.entry(xid).or_default().add(work);
        }
        if earlier.seen != Seen::None {
            self.seen = earlier.seen;
        }
    }

    /// Hands out what it has seen of a commit's writes, and forgets them.
    pub fn take(&mut self, commit: &Commit) -> Work {
        let mut all = Work::default();
        commit.xids.iter().filter_map(|xid| self.open.remove(xid)).for_each(|work| all.add(work));
        all
    }

    /// Reads the records that `decoder` has, up to the first that is a [step](Scanner::step).
    pub fn scan(&mut self, decoder: &mut StreamDecoder) -> Result<Option<Step>, WalError> {
        while let Some(raw) = decoder.next()? {
            if let Some(step) = self.step(raw)? {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// Reads the next record. The caller must [take](Scanner::take) each commit.
    pub fn step(&mut self, raw: RawRecord) -> Result<Option<Step>, WalError> {
        let (manager, info) = raw.kind();
        let kind = match manager {
            rmgr::HEAP | rmgr::HEAP2 => info & INFO_MASK & !INIT_PAGE,
            rmgr::XACT => info & XACT_MASK,
            _ => info & INFO_MASK,
        };
        let RawRecord { start, end, bytes } = raw;
        let major = self.major;
        let record = move || Record::decode(bytes, major);

        match (manager, kind) {
            (rmgr::HEAP, heap::INSERT | heap::UPDATE | heap::HOT_UPDATE | heap::DELETE)
            | (rmgr::HEAP2, heap2::MULTI_INSERT) => self.write(&record()?, kind)?,
            (rmgr::XACT, xact::COMMIT | xact::COMMIT_PREPARED) => {
                let record = record()?;
                let own = End::decode(&record)?;
                let xids = own.xids().collect();
                let commit = Commit { start, end, time: own.time, xids, dropped: own.relations };
                return Ok(Some(Step::Commit(commit)));
            }
            (rmgr::XACT, xact::ABORT | xact::ABORT_PREPARED) => {
                End::decode(&record()?)?.xids().for_each(|xid| _ = self.open.remove(&xid));
            }
            (rmgr::STANDBY, standby::RUNNING_XACTS) => {
                let record = record()?;
                let mut fields = Cursor::new(record.main.get(12..).ok_or(Short)?);
                self.note_next(fields.u32()?);
                // A crash ends transactions without a record.
                let oldest = fields.u32()?;
                self.open.retain(|xid, _| !precedes(*xid, oldest));
            }
            (rmgr::XLOG, xlog::CHECKPOINT_SHUTDOWN) => {
                self.note_next(CheckPoint::decode(&record()?.main, major)?.next_xid as Xid);
            }
            (rmgr::XLOG, xlog::FPI) => {
                // Tables get such images one at a time, except in files that are new.
                let block = record()?.blocks.into_iter().find(|own| own.file.fork == Fork::Main);
                return Ok(block.map(|own| Step::Replaced(own.file, own.block)));
            }
            (rmgr::SMGR, smgr::CREATE) => return self.create(&record()?),
            (rmgr::DBASE, dbase::CREATE_FILE_COPY | dbase::CREATE_WAL_LOG) => {
                return Ok(Some(Step::Copied(Cursor::new(&record()?.main).u32()?)));
            }
            _ => {}
        }
        Ok(None)
    }

    fn note_next(&mut self, next: Xid) {
        self.seen = match self.seen {
            Seen::None => Seen::From(next),
            // No transaction lasts for half of all ids, but the WAL that is read may.
            Seen::From(first) if next.wrapping_sub(first) > 1 << 30 => Seen::All,
            seen => seen,
        };
    }

    fn create(&mut self, record: &Record) -> Result<Option<Step>, WalError> {
        let mut fields = Cursor::new(&record.main);
        let file = FileTag::new(fields.u32()?, fields.u32()?, fields.u32()?, Fork::Main);
        if fields.u32()? != Fork::Main as u32 {
            return Ok(None);
        }
        if record.xid != 0 {
            self.open.entry(record.xid).or_default().of(file);
        }
        Ok(Some(Step::Created(file)))
    }

    fn write(&mut self, record: &Record, kind: u8) -> Result<(), WalError> {
        let file = record.block(0).ok_or(WalError::Malformed("a write without its page"))?.file;
        let writes = self.open.entry(record.xid).or_default().of(file);
        let blocks = record.blocks.iter().filter(|block| block.file == file);
        blocks.for_each(|block| writes.blocks.insert(block.block));

        let field = |offset: usize| record.main.get(offset..).map(Cursor::new).ok_or(Short);
        match (record.rmid, kind) {
            (rmgr::HEAP2, _) => writes.inserts += u64::from(field(2)?.u16()?),
            (_, heap::INSERT) => writes.inserts += 1,
            (_, heap::DELETE) if field(7)?.u8()? & DELETE_IS_SUPER != 0 => {
                writes.inserts = writes.inserts.saturating_sub(1);
            }
            (_, heap::DELETE) => writes.deletes += 1,
            _ => {
                writes.updates += 1;
                writes.may_change_keys |= may_change_key(record, kind)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pgformat::records::XACT_HAS_INFO;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const FILE: FileTag = FileTag::new(1663, 5, 16400, Fork::Main);

    fn words(words: &[u32]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    fn record(xid: Xid, kind: (u8, u8), block: Option<BlockNumber>, main: &[u8]) -> RawRecord {
        let mut body = Vec::new();
        if let Some(block) = block {
            body = words(&[0, FILE.spc, FILE.db, FILE.rel, block]);
        }
        body.extend([&[254], &words(&[main.len() as u32])[..], main].concat());
        let head = words(&[24 + body.len() as u32, xid, 0, 0]);
        let bytes = [&head[..], &[kind.1, kind.0, 0, 0, 0, 0, 0, 0], &body].concat().into();
        RawRecord { start: Lsn(0), end: Lsn(0), bytes }
    }

    fn insert(xid: Xid, block: BlockNumber) -> RawRecord {
        record(xid, (rmgr::HEAP, heap::INSERT | INIT_PAGE), Some(block), &[0; 3])
    }

    /// A prepared transaction has its id in the body.
    fn end(kind: u8, xid: Xid, subxacts: &[Xid]) -> RawRecord {
        let is_prepared = kind == xact::COMMIT_PREPARED;
        let head = [0, 0, if is_prepared { 2 | 16 } else { 2 }, subxacts.len() as u32];
        let main = [&head, subxacts, &[xid][..is_prepared.into()]].concat();
        let own = if is_prepared { 0 } else { xid };
        record(own, (rmgr::XACT, kind | XACT_HAS_INFO), None, &words(&main))
    }

    fn running(next: Xid, oldest: Xid) -> RawRecord {
        record(
            0,
            (rmgr::STANDBY, standby::RUNNING_XACTS),
            None,
            &words(&[0, 0, 0, next, oldest, 0]),
        )
    }

    fn scan(records: &[RawRecord]) -> Scanner {
        let mut scanner = Scanner::new(Major::V17);
        for raw in records {
            if let Some(Step::Commit(commit)) = scanner.step(raw.clone()).unwrap() {
                scanner.take(&commit);
            }
        }
        scanner
    }

    /// Hazard H-R16.
    #[test]
    fn an_insert_that_meets_a_conflict_is_no_write() {
        let delete =
            |flags: u32| record(7, (rmgr::HEAP, heap::DELETE), Some(0), &words(&[7, flags << 24]));
        let several = record(7, (rmgr::HEAP2, heap2::MULTI_INSERT), Some(1), &[0, 0, 9, 0]);
        let mut scanner = scan(&[insert(7, 0), delete(DELETE_IS_SUPER.into()), delete(0), several]);
        let Ok(Some(Step::Commit(commit))) = scanner.step(end(xact::COMMIT, 7, &[])) else {
            panic!()
        };
        let (_, writes) = &scanner.take(&commit).files[0];
        assert_eq!([writes.inserts, writes.updates, writes.deletes], [9, 0, 1]);
    }

    /// Transactions with savepoints that commit, roll back or crash. Each write has a block of its
    /// own. Returns the records, and the blocks of each commit by its place among them.
    fn workload(random: &mut StdRng) -> (Vec<RawRecord>, BTreeMap<usize, Vec<u64>>) {
        let mut next = Xid::MAX - 40;
        let mut open: Vec<Vec<(Xid, Vec<u64>)>> = Vec::new();
        let mut records = vec![running(next, next)];
        let mut commits = BTreeMap::new();
        while records.len() < 300 {
            let index = random.random_range(0..=open.len());
            let choice = random.random_range(0..20);
            if index == open.len() || choice < 2 {
                next = next.wrapping_add(1).max(3);
                open.resize_with(open.len().max(index + 1), Vec::new);
                open[index].push((next, vec![]));
                continue;
            }
            let ids = Vec::from_iter(open[index].iter().map(|(xid, _)| *xid));
            match choice {
                2 => records.push(running(next.wrapping_add(1), open[0][0].0)),
                3 if ids.len() > 1 => {
                    records.extend(open[index].pop().map(|(xid, _)| end(xact::ABORT, xid, &[])));
                }
                4 => drop(open.remove(index)),
                5..10 => {
                    let blocks = open.remove(index).into_iter().flat_map(|(_, blocks)| blocks);
                    commits.insert(records.len(), blocks.collect());
                    let kind = if choice == 5 { xact::COMMIT_PREPARED } else { xact::COMMIT };
                    records.push(end(kind, ids[0], &ids[1..]));
                }
                _ => {
                    let (xid, blocks) = open[index].last_mut().unwrap();
                    blocks.push(records.len() as u64);
                    records.push(insert(*xid, records.len() as u32));
                }
            }
        }
        (records, commits)
    }

    /// Hazard H-R1.
    #[test]
    fn each_commit_has_exactly_its_writes_wherever_the_reading_begins() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let (records, commits) = workload(&mut random);
            let from = random.random_range(0..records.len());
            let mut begin = from;
            let mut scanner = Scanner::new(Major::V17);
            for (place, raw) in records.iter().enumerate().skip(from) {
                let Some(Step::Commit(commit)) = scanner.step(raw.clone()).unwrap() else {
                    continue;
                };
                while !scanner.knows(commit.xids[0]) {
                    assert!(begin > 0, "seed {seed}");
                    let earlier = random.random_range(0..begin);
                    scanner.prepend(scan(&records[earlier..begin]));
                    begin = earlier;
                }
                let files = scanner.take(&commit).files.into_iter();
                let found = files.flat_map(|(_, own)| own.blocks.ranges().unwrap()).flatten();
                let mut expected = commits[&place].clone();
                expected.sort_unstable();
                assert_eq!(Vec::from_iter(found), expected, "seed {seed}");
            }
        }
    }
}
