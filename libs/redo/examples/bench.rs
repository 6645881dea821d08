//! How long redo takes: `cargo run --release -p redo --example bench`. Each record is decoded from
//! the compact form, as the pageserver does.

#![expect(
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a benchmark needs a clock, and fails by panicking"
)]

use std::hint::black_box;
use std::time::Instant;

use bytes::Bytes;
use pgformat::records::{INIT_PAGE, btree, heap, heap2, rmgr};
use pgformat::wal::{BlockRef, Record};
use pgformat::{Page, page};
use types::{BLOCK_SIZE, FileTag, Fork, Lsn, Major};

const FILE: FileTag = FileTag::new(1663, 5, 16384, Fork::Main);
/// Tuples or index entries that a page holds in these runs.
const ITEMS: u16 = 100;

fn stored((rmid, info): (u8, u8), main: &[u8], data: &[u8]) -> Bytes {
    let data = Bytes::copy_from_slice(data);
    let block = BlockRef {
        id: 0,
        file: FILE,
        block: 0,
        will_init: info & INIT_PAGE != 0,
        data,
        image: None,
    };

    let main = Bytes::copy_from_slice(main);
    let record = Record {
        major: Major::V17,
        xid: 700,
        info,
        rmid,
        prev: Lsn::INVALID,
        main,
        blocks: vec![block],
        origin: None,
        toplevel_xid: None,
    };
    record.encode_for_block(0).unwrap()
}

/// Insertions into a heap page, which is pruned when it is full.
fn heap_history(records: usize) -> Vec<Bytes> {
    let tuple = [&[2, 0, 2, 8, 24, 0][..], &[42; 40]].concat();
    let insert = |number: u16, init| {
        stored((rmgr::HEAP, heap::INSERT | init), &[number as u8, 0, 0], &tuple)
    };

    let unused: Vec<u8> = [ITEMS].into_iter().chain(1..=ITEMS).flat_map(u16::to_le_bytes).collect();
    let prune = stored((rmgr::HEAP2, heap2::PRUNE_ON_ACCESS), &[0, 0x84], &unused);
    let cycle: Vec<Bytes> = (1..=ITEMS).map(|number| insert(number, 0)).chain([prune]).collect();

    [insert(1, INIT_PAGE)]
        .into_iter()
        .chain(cycle.iter().skip(1).chain(cycle.iter().cycle()).take(records - 1).cloned())
        .collect()
}

/// An empty B-tree leaf, and insertions in front of its items.
fn btree_history() -> (Page, Vec<Bytes>) {
    let mut leaf = [0; BLOCK_SIZE];
    redo::page::init(&mut leaf, 16);
    leaf[BLOCK_SIZE - 4] = 1;
    let insert = stored(
        (rmgr::BTREE, btree::INSERT_LEAF),
        &[1, 0],
        &[0, 0, 0, 0, 1, 0, 16, 0, 42, 0, 0, 0, 0, 0, 0, 0],
    );
    (leaf, vec![insert; ITEMS.into()])
}

fn measure(name: &str, base: &Page, history: &[Bytes]) {
    let rounds = 200_000 / history.len();
    let start = Instant::now();

    for _ in 0..rounds {
        let mut page = *base;
        for (index, stored) in history.iter().enumerate() {
            let (record, id) = Record::decode_stored(stored, Major::V17, FILE, 0).unwrap();
            redo::apply(&record, id, Lsn(index as u64 + 1), &mut page).unwrap();
        }
        assert_eq!(page::lsn(black_box(&page)), Lsn(history.len() as u64));
    }

    let nanoseconds = start.elapsed().as_nanos() as f64 / rounds as f64;
    println!(
        "{name:32}{:>8.0} ns a record{:>10.1} us a page",
        nanoseconds / history.len() as f64,
        nanoseconds / 1000.0
    );
}

fn main() {
    let empty = [0; BLOCK_SIZE];
    for records in [10, 100, 1000] {
        measure(&format!("heap page, {records} records"), &empty, &heap_history(records));
    }

    let (leaf, history) = btree_history();
    measure("B-tree leaf, 100 insertions", &leaf, &history);
}
