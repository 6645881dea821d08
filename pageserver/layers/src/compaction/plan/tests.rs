//! The real planner on the real tree, with layers that consist of nothing but their descriptions.

use std::sync::Arc;

use types::{Key, KeyKind};

use super::*;
use crate::layer_meta::LayerMeta;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const FLUSH: u64 = 96 * MIB;
const FILE: u64 = 128 * MIB;
/// Keys are the numbers below this.
const KEYS: u64 = 1 << 31;

fn key_lsn(key: u64) -> KeyLsn {
    KeyLsn::new(&Key { kind: KeyKind::Page, block: key as u32, ..Key::MIN }, Lsn::INVALID)
}

fn key(key_lsn: KeyLsn) -> u64 {
    key_lsn.key().map_or(KEYS, |key| u64::from(key.block))
}

/// A timeline whose files have their bytes evenly spread over their keys.
#[derive(Default)]
struct Simulation {
    tree: Tree,
    files: u64,
    written: u64,
    largest_merge: u64,
    deepest: usize,
    /// The most bytes that were written after one flush. Ingest is slowed down if it is faster than
    /// that work.
    largest_backlog: u64,
}

impl Simulation {
    fn write(&mut self, keys: Range<u64>, bytes: u64) -> Run {
        self.written += bytes;
        let files = bytes.div_ceil(FILE);
        let at = |sixteenths: u64| keys.start + (keys.end - keys.start) * sixteenths / (16 * files);
        let layer = |file: u64| LayerMeta {
            name: LayerName { epoch: 1, number: self.files + file },
            size: bytes / files,
            index_offset: 0,
            more_indexes: Vec::new(),
            first: key_lsn(at(16 * file)),
            last: KeyLsn::new(&key_lsn(at(16 * file + 16) - 1).key().unwrap(), Lsn::MAX),
            min_lsn: Lsn(1),
            max_lsn: Lsn(1),
            samples: (16 * file..16 * file + 16)
                .map(|n| Sample { key_lsn: key_lsn(at(n).midpoint(at(n + 1))), until: None })
                .collect(),
        };

        let layers: Vec<_> = (0..files).map(layer).map(Arc::new).collect();
        self.files += files;
        self.tree.add(layers)
    }

    /// The keys that `runs` have in `span`, and their true bytes there.
    fn content(&self, runs: &[Run], span: &Span) -> (Range<u64>, u64) {
        let mut start = KEYS;
        let mut end = 0;
        let mut bytes = 0;
        for (slice, part) in runs.iter().flat_map(|run| crate::tree::slices_in(run, span.clone())) {
            let layer = &self.tree.layers[&slice.layer];
            bytes += layer.size * (key(part.end) - key(part.start))
                / (key(layer.last) + 1 - key(layer.first));
            (start, end) = (start.min(key(part.start)), end.max(key(part.end)));
        }
        (start..end, bytes)
    }

    fn merge(&mut self, merge: &Merge) {
        let inputs: Vec<Run> = merge.inputs(&self.tree).into_iter().cloned().collect();
        self.largest_merge = self.largest_merge.max(self.content(&inputs, &KeyLsn::ALL).1);

        let borders = [vec![KeyLsn::MIN], merge.borders(&self.tree), vec![KeyLsn::END]].concat();
        let mut output = Run::new();
        for border in borders.windows(2) {
            let (keys, bytes) = self.content(&inputs, &(border[0]..border[1]));
            output.extend(self.write(keys, bytes));
        }
        merge.apply(&mut self.tree, output, Lsn::INVALID);
    }

    /// Does all that the planner asks for in a timeline of `bytes`.
    fn settle(&mut self, bytes: u64) {
        let written_before = self.written;
        loop {
            self.deepest = self.deepest.max(self.tree.depth());
            let planner = Planner {
                tree: &self.tree,
                sent: self.tree.shared.len(),
                sizes: Sizes::new(2 * GIB, bytes),
                unreadable: &[],
            };

            if let Some(reshape) = planner.reshape() {
                reshape.apply(&mut self.tree);
                continue;
            }

            let merges = planner.for_depth();
            if merges.is_empty() {
                self.largest_backlog = self.largest_backlog.max(self.written - written_before);
                return;
            }
            merges.iter().for_each(|merge| self.merge(merge));
            if matches!(merges[0], Merge::Cut(_)) {
                self.tree.sweep();
            }
        }
    }
}

/// Grows a timeline to 1 TB; `keys` says which keys each flush has. Prints the figures of
/// `docs/performance.md`.
fn grow(name: &str, keys: impl Fn(u64) -> Range<u64>) {
    let flushes = 1_000_000_000_000 / FLUSH;
    let mut simulation = Simulation::default();
    for flush in 0..flushes {
        let run = simulation.write(keys(flush), FLUSH);
        simulation.tree.shared.push(SharedRun { start: Lsn(flush), end: Lsn(flush + 1), run });
        simulation.settle((flush + 1) * FLUSH);
    }

    simulation.tree.sweep();
    let Simulation { tree, written, largest_merge, deepest, largest_backlog, .. } = simulation;
    tree.check().unwrap();
    let per_byte = |bytes: u64| bytes as f64 / (flushes * FLUSH) as f64;

    println!(
        "{name}: {deepest} layers a read, {:.2} bytes written and {:.2} stored a byte, largest \
         merge {} MiB, {} cells, {} files",
        per_byte(written),
        per_byte(tree.bytes()),
        largest_merge / MIB,
        tree.partitions.len(),
        tree.layers.len()
    );
    println!("{name}: at most {} GiB written between two cuts", largest_backlog / GIB);

    assert!(largest_backlog <= 24 * GIB, "H-S64: the cells fall due together");
    assert!(deepest <= 11 && per_byte(written) <= 8.0 && largest_merge <= 2 * GIB);
    assert!(
        (0.999..1.25).contains(&per_byte(tree.bytes())),
        "nothing is lost, and little is there twice"
    );
}

#[test]
fn a_terabyte_of_scattered_keys_stays_within_the_bounds() {
    grow("scattered", |_| 0..KEYS);
}

#[test]
fn a_terabyte_of_rising_keys_stays_within_the_bounds() {
    grow("rising", |flush| flush * 100_000..(flush + 1) * 100_000);
}

#[test]
fn large_runs_of_format_1_are_merged_in_pieces() {
    let mut simulation = Simulation::default();
    let runs =
        [64, 64, 64, 16, 16, 16, 4, 4, 4, 1, 1, 1].map(|gib| simulation.write(0..KEYS, gib * GIB));
    simulation.tree.partitions.insert(KeyLsn::MIN, runs.to_vec());
    simulation.settle(255 * GIB);
    assert!(simulation.tree.depth() <= PARTITION_RUNS_MAX && simulation.largest_merge <= 2 * GIB);
}

#[test]
fn small_runs_leave_large_ones_alone() {
    assert_eq!(runs_to_keep(&[1, 1, 1, 1, 1], 4), 0);
    assert_eq!(runs_to_keep(&[5, 1, 1, 1, 1], 4), 1);
    assert_eq!(runs_to_keep(&[5, 4, 3, 2, 1], 4), 0);
    assert_eq!(runs_to_keep(&[9000, 800, 70, 6, 1], 4), 3);
}
