//! What no ordinary workload shows: WAL of older releases, forged records, crashes at the wrong
//! moment.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod clock_steps;
#[path = "../store/mod.rs"]
mod store;
mod uncommitted_files;

use bytes::Bytes;
use pgformat::control::{CheckPoint, Settings};
use pgformat::encode::NewRecord;
use pgformat::records::{clog, dbase, heap, heap2, multixact, replorigin, rmgr, smgr, xact, xlog};
use pgformat::wal::{BlockImage, BlockRef, Record};
use pgformat::{Page, page};
use redo::visibility_map as vm;
use store::Store;
use types::{BLOCK_SIZE, FileTag, Fork, Key, Lsn, Major, PgTimelineId, SlruKind};

const HEAP: FileTag = FileTag::new(1663, 5, 16384, Fork::Main);
const VM: FileTag = HEAP.with_fork(Fork::Vm);

/// A control file with what is checked and a few counters.
fn control_file() -> Vec<u8> {
    let mut file = vec![0; BLOCK_SIZE];
    let mut put = |at: usize, number: u32| file[at..at + 4].copy_from_slice(&number.to_le_bytes());
    let sizes = [(204, 8), (216, 8192), (220, 131_072), (224, 8192), (228, 16 << 20)];
    let counters = [
        (8, 1700),
        (12, 202_406_281),
        (16, 1),
        (64, 800),
        (72, 20_000),
        (76, 1),
        (84, 730),
        (92, 1),
    ];

    sizes.into_iter().chain(counters).for_each(|(at, number)| put(at, number));
    let checksum = crc32c::crc32c(&file[..288]);
    file[288..292].copy_from_slice(&checksum.to_le_bytes());
    file
}

fn store(files: Vec<(FileTag, Vec<u8>)>) -> Store {
    Store::import(vec![("global/pg_control".into(), control_file())], files, Lsn(0x100_0100))
}

fn record(rmid: u8, info: u8, main: &[u8]) -> Record {
    let main = Bytes::copy_from_slice(main);
    Record {
        major: Major::V17,
        xid: 0,
        info,
        rmid,
        prev: Lsn::INVALID,
        main,
        blocks: Vec::new(),
        origin: None,
        toplevel_xid: None,
    }
}

fn with_block(mut record: Record, file: FileTag, block: u32) -> Record {
    let id = record.blocks.len() as u8;
    record.blocks.push(BlockRef {
        id,
        file,
        block,
        will_init: false,
        data: Bytes::new(),
        image: None,
    });
    record
}

/// Ingests a record after the last one.
fn apply(store: &mut Store, record: &Record) -> Vec<Key> {
    let start = store.end;
    store.apply(start, Lsn(start.0 + 64), record).unwrap()
}

fn numbers(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn truncate(blocks: u32) -> Record {
    record(rmgr::SMGR, smgr::TRUNCATE, &numbers(&[blocks, HEAP.spc, HEAP.db, HEAP.rel, 7]))
}

/// A visibility map page with all bits set.
fn full_map() -> Vec<u8> {
    let mut map = vec![0xFF; BLOCK_SIZE];
    map[..page::HEADER_SIZE].fill(0);
    map[14] = 0x20;
    map
}

fn visibility(store: &Store, heap_block: u32) -> u8 {
    vm::get(&store.read(VM, vm::map_block(heap_block)).unwrap(), heap_block)
}

/// H-P2, H-D9: no row from before a truncation comes back, and a forged block number costs nothing.
#[test]
fn growing_again_shows_zeros_and_never_walks_over_blocks() {
    let mut store = store(vec![(HEAP, vec![7; 100 * BLOCK_SIZE])]);
    apply(&mut store, &truncate(50));
    assert_eq!(store.blocks(HEAP), Some(50));

    let keys = apply(&mut store, &with_block(record(rmgr::GENERIC, 0, &[]), HEAP, 0xFFFF_FFFD));
    assert_eq!(keys.len(), 2, "one page and one size");
    assert_eq!(store.blocks(HEAP), Some(0xFFFF_FFFE));
    assert_eq!((store.read(HEAP, 49).unwrap()[0], store.read(HEAP, 60).unwrap()[0]), (7, 0));

    let invalid = with_block(record(rmgr::GENERIC, 0, &[]), HEAP, u32::MAX);
    assert!(store.apply(store.end, Lsn(store.end.0 + 64), &invalid).is_err());
}

/// H-P3: the map's last page loses its tail although no record names it.
#[test]
fn truncation_clears_the_tail_of_the_map() {
    let mut store = store(vec![(HEAP, vec![7; 10 * BLOCK_SIZE]), (VM, full_map())]);
    apply(&mut store, &truncate(6));
    assert_eq!((store.blocks(VM), visibility(&store, 5), visibility(&store, 6)), (Some(1), 3, 0));

    apply(&mut store, &truncate(0));
    assert_eq!((store.blocks(HEAP), store.blocks(VM)), (Some(0), Some(0)));
}

/// Before 17.11 heap records did not name the map's page: a flag had to do.
#[test]
fn old_heap_records_clear_the_map_by_a_flag() {
    let mut store = store(vec![(VM, full_map())]);
    let change = |kind, flags_at: usize, flags: u8, block| {
        let mut main = vec![0; 16];
        main[flags_at] = flags;
        with_block(record(rmgr::HEAP, kind, &main), HEAP, block)
    };

    apply(&mut store, &change(heap::INSERT, 2, 1, 1));
    apply(&mut store, &change(heap::DELETE, 7, 1, 2));
    apply(&mut store, &with_block(change(heap::UPDATE, 7, 3, 3), HEAP, 4));
    apply(&mut store, &change(heap::LOCK, 7, 1, 5));
    apply(&mut store, &change(heap::INSERT, 2, 0, 6));
    assert_eq!([0, 1, 2, 3, 4, 5, 6].map(|block| visibility(&store, block)), [3, 0, 0, 0, 0, 1, 3]);

    // A new record names the page; redo does the rest.
    let keys = apply(&mut store, &with_block(change(heap::INSERT, 2, 1, 7), VM, 0));
    assert_eq!(keys.iter().filter(|key| key.file() == Some(VM)).count(), 1);
}

/// An update clears the bits of both heap pages, mostly on one page of the map, with one record.
/// Releases before 17.11 name neither.
#[test]
fn an_update_clears_the_bits_of_both_pages() {
    let far = vm::HEAP_BLOCKS_PER_PAGE;
    let mut store = store(vec![(VM, [full_map(), full_map()].concat())]);
    let update = |new, old| {
        let record = record(rmgr::HEAP, heap::UPDATE, &[0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0]);
        with_block(with_block(record, HEAP, new), HEAP, old)
    };

    apply(&mut store, &update(3, 4));
    apply(&mut store, &update(6, far + 6));
    assert_eq!(
        [2, 3, 4, 5, 6, 7, far + 5, far + 6].map(|block| visibility(&store, block)),
        [3, 0, 0, 3, 0, 3, 3, 0]
    );
}

/// `REPLICA IDENTITY FULL` puts the old row after a record's own data: up to a gigabyte that no
/// page needs.
#[test]
fn old_rows_for_logical_decoding_are_not_stored() {
    let mut store = store(vec![(HEAP, vec![7; 2 * BLOCK_SIZE])]);
    for kind in [heap::DELETE, heap::UPDATE, heap::HOT_UPDATE] {
        apply(&mut store, &with_block(record(rmgr::HEAP, kind, &vec![0; 100_000]), HEAP, 1));
        assert!(store.stored_bytes(HEAP, 1) < 50, "{kind}");
    }
}

fn commit(time: i64) -> Record {
    Record { xid: 801, ..record(rmgr::XACT, xact::COMMIT, &time.to_le_bytes()) }
}

/// `DROP DATABASE` removes the files before it commits: a moment before that commit must still have
/// them.
#[test]
fn a_moment_is_right_after_the_last_commit() {
    let mut store = store(Vec::new());
    let mut take = |record: &Record| {
        apply(&mut store, record);
        store.end
    };
    let ends = [100, 90, 300, 250].map(|time| {
        let end = take(&commit(time));
        take(&record(rmgr::DBASE, dbase::DROP, &numbers(&[16385, 1, 1663])));
        take(&Record { xid: 802, ..record(rmgr::XACT, xact::ABORT, &999_i64.to_le_bytes()) });
        end
    });

    let at = |time: i64| store.boundary_before(946_684_800_000_000 + time);
    assert_eq!([at(100), at(299)], [Some(ends[1]); 2], "a commit with an earlier time came later");
    assert_eq!((at(300), store.last_commit()), (None, Some(ends[3])));

    let mut done = message("varve-epilogue:done", b"");
    done.xid = 0;
    apply(&mut store, &done);
    assert_eq!(store.last_commit(), Some(store.end), "a clean stop leaves nothing half done");
}

/// H-P1, H-P20e: with checksums or `wal_log_hints` the heap page gets the record's LSN, and only
/// then.
#[test]
fn visible_moves_the_heap_page_only_if_hints_are_logged() {
    let mut heap_page = [0; BLOCK_SIZE];
    redo::page::init(&mut heap_page, 0);
    let mut store = store(vec![(HEAP, heap_page.to_vec())]);
    let visible = with_block(
        with_block(record(rmgr::HEAP2, heap2::VISIBLE, &[0, 0, 0, 0, 3]), VM, 0),
        HEAP,
        0,
    );

    apply(&mut store, &visible);
    let lsn = |store: &Store| page::lsn(&store.read(HEAP, 0).unwrap());
    assert_eq!((lsn(&store), visibility(&store, 0)), (Lsn::INVALID, 3));

    let settings = Settings { wal_log_hints: true, ..Settings::default() };
    apply(&mut store, &record(rmgr::XLOG, xlog::PARAMETER_CHANGE, &settings.encode()));
    apply(&mut store, &visible);
    assert_eq!(lsn(&store), store.end);
}

/// Pages of an extension's own resource manager cannot be read, and are never guessed. All others
/// can.
#[test]
fn custom_resource_managers_make_their_pages_unreadable() {
    let mut store = store(vec![(HEAP, vec![7; 2 * BLOCK_SIZE])]);
    apply(&mut store, &with_block(record(130, 0, &[]), HEAP, 1));
    assert_eq!(store.read(HEAP, 0).unwrap()[0], 7);
    assert!(
        store
            .read(HEAP, 1)
            .unwrap_err()
            .ends_with("unsupported WAL record custom_rmgr_130/00 at 0/1000100")
    );
}

fn message(prefix: &str, content: &[u8]) -> Record {
    Record::decode(NewRecord::message(prefix, content).encode(Lsn(8)).unwrap().into(), Major::V17)
        .unwrap()
}

fn checkpoint() -> Record {
    record(
        rmgr::XLOG,
        xlog::CHECKPOINT_SHUTDOWN,
        &CheckPoint { next_xid: 900, ..CheckPoint::default() }.encode(Major::V17),
    )
}

/// H-D5, H-D35: an epilogue counts only if it is complete and cannot have been written with SQL,
/// and only for known paths.
#[test]
fn only_a_complete_epilogue_replaces_files() {
    let mut store = store(Vec::new());
    let file = |store: &Store| store.small_files().remove("postgresql.auto.conf");

    apply(&mut store, &message("varve-file:postgresql.auto.conf", b"one"));
    assert_eq!(file(&store), None);
    apply(&mut store, &message("varve-epilogue:done", b""));
    assert_eq!(file(&store).unwrap(), b"one");

    // This compute dies in its epilogue; the next one begins with a checkpoint and has nothing to
    // say about the file.
    apply(&mut store, &message("varve-file:postgresql.auto.conf", b"two"));
    apply(&mut store, &checkpoint());
    apply(&mut store, &message("varve-epilogue:done", b""));
    assert_eq!(file(&store).unwrap(), b"one");

    let mut by_sql = message("varve-file:postgresql.auto.conf", b"evil");
    by_sql.main = [&5_u32.to_le_bytes(), &by_sql.main[4..]].concat().into();
    apply(&mut store, &by_sql);
    for path in ["../../etc/passwd", "pg_hba.conf", "PG_VERSION"] {
        apply(&mut store, &message(&format!("varve-file:{path}"), b"evil"));
    }
    apply(&mut store, &message("varve-epilogue:done", b""));
    assert!(store.small_files().values().all(|content| content != b"evil"));
}

/// H-P12: Postgres makes and deletes `pg_commit_ts` without WAL when the setting changes.
#[test]
fn commit_timestamps_begin_and_end_with_their_setting() {
    let mut store = store(Vec::new());
    let set = |on| {
        record(
            rmgr::XLOG,
            xlog::PARAMETER_CHANGE,
            &Settings { track_commit_timestamp: on, ..Settings::default() }.encode(),
        )
    };
    let segment = FileTag::slru(SlruKind::CommitTs, 0);

    apply(&mut store, &set(true));
    let counters = store.control_file().check_point;
    assert_eq!((store.blocks(segment), counters.oldest_commit_ts_xid), (Some(1), 800));

    apply(&mut store, &set(false));
    assert_eq!(
        (store.blocks(segment), store.control_file().check_point.oldest_commit_ts_xid),
        (None, 0)
    );
}

/// Older releases create the next page of offsets only with its first multixact, after we had to
/// write to it.
#[test]
fn an_offsets_page_made_early_is_not_wiped() {
    let offsets = FileTag::slru(SlruKind::MultiOffsets, 0);
    let mut store = store(vec![(offsets, vec![0; BLOCK_SIZE])]);
    apply(
        &mut store,
        &record(rmgr::MULTIXACT, multixact::CREATE_ID, &numbers(&[2047, 10, 2, 801, 0, 802, 5])),
    );

    let next = |store: &Store| store.read(offsets, 1).unwrap()[..4].to_vec();
    assert_eq!(next(&store), 12_u32.to_le_bytes());

    apply(&mut store, &record(rmgr::MULTIXACT, multixact::ZERO_OFF_PAGE, &1_i64.to_le_bytes()));
    assert_eq!(next(&store), 12_u32.to_le_bytes(), "the first entry must survive");

    let counters = store.control_file().check_point;
    assert_eq!((counters.next_multi, counters.next_multi_offset), (2048, 12));
    assert!(counters.next_xid > 802, "members are transactions too");
}

/// H-P24, H-D23: clocks step back. "As of T" ends before the first transaction, in the order of
/// WAL, that ended later than T.
#[test]
fn a_time_means_the_first_later_commit_in_the_order_of_wal() {
    let mut store = store(Vec::new());
    let epoch = 946_684_800_000_000;
    let mut wal = Vec::new();
    for time in [10_i64, 3_000_100, 3_000_200, 3_000_150, 9_000_000, 20, 9_000_001] {
        let commit = Record { xid: 801, ..record(rmgr::XACT, xact::COMMIT, &time.to_le_bytes()) };
        let start = store.end;
        apply(&mut store, &commit);
        wal.push((start, store.end, commit));
    }

    let start = |index: usize| Some(wal[index].0);
    let late =
        [(3_000_199, start(2)), (3_000_200, start(4)), (9_000_000, start(6)), (9_000_001, None)];
    let expected = [(0, start(0)), (10, start(1)), (3_000_060, start(1)), (3_000_100, start(2))];
    for (time, boundary) in expected.into_iter().chain(late) {
        assert_eq!(store.boundary_before(epoch + time), boundary, "as of {time}");
    }

    // Wherever ingest starts again, it knows the highest time so far.
    for (at, ..) in &wal {
        assert_eq!(store.differences_after_reload(&wal, *at), []);
    }
}

/// H-P6b: a subscriber must not apply transactions twice.
#[test]
fn replication_progress_is_kept() {
    let mut store = store(Vec::new());
    // A commit with xinfo HAS_ORIGIN: time, flags, remote LSN, remote time.
    let main = [
        &5_i64.to_le_bytes()[..],
        &(1_u32 << 5).to_le_bytes(),
        &77_u64.to_le_bytes(),
        &4_i64.to_le_bytes(),
    ]
    .concat();
    let commit =
        Record { xid: 801, origin: Some(3), ..record(rmgr::XACT, xact::COMMIT | 0x80, &main) };

    apply(&mut store, &commit);
    let file = store.small_files().remove("pg_logical/replorigin_checkpoint").unwrap();
    assert_eq!(file[4..20], [3, 0, 0, 0, 0, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(
        keyspace::import(Major::V17, "pg_logical/replorigin_checkpoint", &file).unwrap().len(),
        1
    );

    apply(&mut store, &record(rmgr::REPLORIGIN, replorigin::DROP, &[3, 0]));
    assert!(!store.small_files().contains_key("pg_logical/replorigin_checkpoint"));
}

/// A next xid that is too low loses data; one on a missing page of `pg_xact` keeps Postgres from
/// starting.
#[test]
fn next_xid_survives_the_end_of_the_numbers() {
    let mut store = store(Vec::new());
    let next = |store: &Store| store.control_file().check_point.next_xid;

    for (seen, expected) in [
        (799, 800),
        (800, 896),
        (895, 896),
        (32_760, 32_768),
        (0x7FFF_FFF0, 0x8000_0000),
        (u32::MAX - 5, 0x1_0000_0003),
    ] {
        apply(&mut store, &Record { xid: seen, ..record(rmgr::XLOG, xlog::NOOP, &[]) });
        assert_eq!(next(&store), expected, "after {seen}");
    }

    apply(&mut store, &Record { xid: 5, ..record(rmgr::XLOG, xlog::NOOP, &[]) });
    assert_eq!(next(&store), 0x1_0000_0080);
}

/// H-P51: a standby stops at a commit whose page of `pg_commit_ts` no record has created. So after
/// a crash the next transaction is on a page that exists, or the first one of its page.
#[test]
fn next_xid_skips_no_page_of_commit_times() {
    let mut store = store(Vec::new());
    let settings = Settings { track_commit_timestamp: true, ..Settings::default() };
    apply(&mut store, &record(rmgr::XLOG, xlog::PARAMETER_CHANGE, &settings.encode()));

    for xid in 800..5000 {
        apply(&mut store, &Record { xid, ..record(rmgr::XLOG, xlog::NOOP, &[]) });
        let next = store.control_file().check_point.next_xid as u32;
        assert!(next > xid && (next - 1) / 819 == xid / 819, "{next} after {xid}");
    }
}

/// Postgres answers "unknown" for transactions before these counters, and looks for the files of
/// all others.
#[test]
fn the_oldest_transactions_move_with_truncations_and_checkpoints() {
    let mut store = store(Vec::new());
    let settings = Settings { track_commit_timestamp: true, ..Settings::default() };
    apply(&mut store, &record(rmgr::XLOG, xlog::PARAMETER_CHANGE, &settings.encode()));
    apply(&mut store, &record(rmgr::CLOG, clog::TRUNCATE, &numbers(&[32, 0, 1_050_000, 5])));
    let counters = store.control_file().check_point;
    assert_eq!((counters.oldest_xid, counters.oldest_xid_db), (1_050_000, 5));

    let online = CheckPoint { oldest_xid: 730, oldest_commit_ts_xid: 900, ..counters };
    apply(&mut store, &record(rmgr::XLOG, xlog::CHECKPOINT_ONLINE, &online.encode(Major::V17)));
    let counters = store.control_file().check_point;
    assert_eq!((counters.oldest_xid, counters.oldest_commit_ts_xid), (1_050_000, 900));
}

/// H-I13: a promoted standby writes no shutdown checkpoint.
#[test]
fn the_timeline_of_a_promoted_standby_is_taken_from_its_wal() {
    let mut store = store(Vec::new());
    apply(&mut store, &record(rmgr::XLOG, xlog::END_OF_RECOVERY, &numbers(&[0, 0, 2, 1, 1, 0])));
    let counters = store.control_file().check_point;
    assert_eq!(counters.timeline, PgTimelineId(2));

    let online = CheckPoint { timeline: PgTimelineId(3), ..counters };
    apply(&mut store, &record(rmgr::XLOG, xlog::CHECKPOINT_ONLINE, &online.encode(Major::V17)));
    assert_eq!(store.control_file().check_point.timeline, PgTimelineId(3));
}

/// H-P20g: what a newer Postgres writes is named, not skipped.
#[test]
fn unknown_records_of_the_system_stop_ingest() {
    let mut store = store(Vec::new());
    let error =
        store.apply(Lsn(0x200_0000), Lsn(0x200_0040), &record(rmgr::SMGR, 0x40, &[])).unwrap_err();
    assert_eq!(
        error.to_string(),
        "unsupported WAL record Storage/40 at 0/2000000: it was written by a newer PostgreSQL"
    );
}

proptest::proptest! {
    /// Forged records are errors, not panics, whatever they hold.
    #[test]
    fn hostile_records_never_panic(rmid in 0..24u8, info: u8, mut main: Vec<u8>, small: bool) {
        if small {
            // Counts and sizes that look real.
            main.iter_mut().skip(1).step_by(2).for_each(|byte| *byte = 0);
        }

        let mut store = store(vec![(VM, full_map())]);
        let forged = with_block(record(rmid, info, &main), HEAP, 1);
        let _ = store.apply(store.end, Lsn(store.end.0 + 64), &forged);
        let _: Result<Box<Page>, String> = store.read(HEAP, 1);
    }
}

/// A copied sequence is logged with numbers in hand, which it then gives out without a record.
/// Snapshots say how many, until the next record about the sequence.
#[test]
fn sequences_with_numbers_in_hand_are_listed() {
    let mut store = store(Vec::new());
    let logged = |file: FileTag, log_cnt: i64| {
        let tuple = [&[0; 24][..], &7_i64.to_le_bytes(), &log_cnt.to_le_bytes(), &[1]].concat();
        let mut record = with_block(
            record(rmgr::SEQ, 0, &[&numbers(&[file.spc, file.db, file.rel])[..], &tuple].concat()),
            file,
            0,
        );
        record.blocks[0].will_init = true;
        record
    };
    let listed = |store: &Store| {
        store
            .small_files()
            .remove(keyspace::SEQUENCES_PATH)
            .map(|content| String::from_utf8(content).unwrap())
    };
    let other = FileTag { rel: 16390, ..HEAP };

    apply(&mut store, &logged(HEAP, 0));
    assert_eq!(listed(&store), None);

    apply(&mut store, &logged(HEAP, 32));
    apply(&mut store, &logged(other, 5));
    apply(&mut store, &logged(other.with_fork(Fork::Init), 9));
    assert_eq!(listed(&store).unwrap(), "1663 5 16384 32\n1663 5 16390 5\n");

    apply(&mut store, &logged(HEAP, 0));
    assert_eq!(listed(&store).unwrap(), "1663 5 16390 5\n");

    apply(&mut store, &record(rmgr::DBASE, dbase::CREATE_FILE_COPY, &numbers(&[6, 1663, 5, 1663])));
    apply(&mut store, &record(rmgr::DBASE, dbase::DROP, &numbers(&[5, 1, 1663])));
    assert_eq!(listed(&store).unwrap(), "1663 6 16390 5\n");

    let mut content = [0_u8; BLOCK_SIZE];
    let tuple = 8128_u16;
    for (at, number) in [
        (12_usize, 28),
        (14, tuple),
        (16, 8184),
        (24, tuple | 0x8000),
        (8128 + 32, 9),
        (8128 + 40, 1),
        (8184, 0x1717),
    ] {
        content[at..at + 2].copy_from_slice(&number.to_le_bytes());
    }
    let image = |kind| {
        let mut record = with_block(record(rmgr::XLOG, kind, &[]), FileTag { db: 6, ..other }, 0);
        record.blocks[0].image = Some(BlockImage::of(&content));
        record
    };

    apply(&mut store, &image(xlog::FPI_FOR_HINT));
    assert_eq!(listed(&store).unwrap(), "1663 6 16390 9\n", "somebody is at work");
    apply(&mut store, &image(xlog::FPI));
    assert_eq!(listed(&store), None, "a clean stop");
}
