//! The real planner on the real tree, with layers that consist of nothing but their descriptions.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use types::{Key, KeyKind};

use super::*;
use crate::layer_meta::LayerMeta;
use crate::retention::EVERYTHING;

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

    fn merge(&mut self, merge: &Merge, sizes: Sizes) {
        let division = Division::new(merge, &self.tree, sizes);
        self.largest_merge = self.largest_merge.max(self.content(&division.read, &KeyLsn::ALL).1);

        let borders = [&[KeyLsn::MIN], &division.borders[..], &[KeyLsn::END]].concat();
        let mut output = Run::new();
        for border in borders.windows(2) {
            let (keys, bytes) = self.content(&division.read, &(border[0]..border[1]));
            output.extend(self.write(keys, bytes));
        }
        merge.apply(&mut self.tree, &division, output, Lsn::INVALID);
    }

    /// Does all that the planner asks for in a timeline of `bytes`.
    fn settle(&mut self, bytes: u64) {
        let written_before = self.written;
        let sizes = Sizes::new(2 * GIB, bytes);
        loop {
            self.deepest = self.deepest.max(self.tree.depth());
            let planner =
                Planner { tree: &self.tree, sent: self.tree.shared.len(), sizes, unreadable: &[] };

            if let Some(reshape) = planner.reshape() {
                reshape.apply(&mut self.tree);
                continue;
            }

            let merges = planner.for_depth();
            if merges.is_empty() {
                self.largest_backlog = self.largest_backlog.max(self.written - written_before);
                return;
            }
            merges.iter().for_each(|merge| self.merge(merge, sizes));
            if matches!(merges[0], Merge::Cut(_)) {
                self.tree.sweep();
            }
        }
    }
}

/// Grows a timeline to 1 TB; `files` says which keys and how many bytes the files of each flush
/// have. Prints the figures of `docs/internals/measurements.md`.
fn grow(name: &str, written_max: f64, files: impl Fn(u64) -> Vec<(Range<u64>, u64)>) {
    let flushes = 1_000_000_000_000 / FLUSH;
    let mut simulation = Simulation::default();
    for flush in 0..flushes {
        let run = files(flush).into_iter().flat_map(|(keys, bytes)| simulation.write(keys, bytes));
        let run = run.collect();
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
    print_times(name, &tree);

    assert!(largest_backlog <= 24 * GIB, "H-S64: the cells fall due together");
    assert!(deepest <= 11 && per_byte(written) <= written_max && largest_merge <= 2 * GIB);
    assert!(
        (0.999..1.25).contains(&per_byte(tree.bytes())),
        "nothing is lost, and little is there twice"
    );
}

/// Prints how long the background work takes that looks at all layers of a `tree`.
fn print_times(name: &str, tree: &Tree) {
    let time = |what: &str, work: &dyn Fn()| {
        let began = Instant::now();
        work();
        println!("{name}: {what} takes {:.1?}", began.elapsed());
    };
    time("an edit", &|| black_box(tree.clone()).sweep());
    time("sorting all samples", &|| {
        drop(black_box(sorted_samples(tree, tree.runs_in(&KeyLsn::ALL))))
    });

    let sizes = Sizes::new(2 * GIB, tree.bytes());
    let planner = Planner { tree, sent: tree.shared.len(), sizes, unreadable: &[] };
    let survey = Survey { retention: EVERYTHING.clone(), ended: [].into(), rewritten: [].into() };
    time("a plan", &|| {
        black_box((planner.reshape(), planner.for_depth()));
        black_box((planner.for_garbage(&survey), planner.for_reads(|_| 0)));
    });
}

#[test]
fn a_terabyte_of_scattered_keys_stays_within_the_bounds() {
    grow("scattered", 8.1, |_| vec![(0..KEYS, FLUSH)]);
}

#[test]
fn a_terabyte_of_rising_keys_stays_within_the_bounds() {
    grow("rising", 1.1, |flush| vec![(flush * 100_000..(flush + 1) * 100_000, FLUSH)]);
}

#[test]
fn a_terabyte_of_new_pages_between_a_size_and_an_index_is_hardly_rewritten() {
    grow("loaded", 1.5, |flush| {
        let pages = (flush + 1) * 100_000..(flush + 2) * 100_000;
        vec![(0..100_000, MIB), (pages, FLUSH - 4 * MIB), (KEYS / 2..KEYS, 3 * MIB)]
    });
}

#[test]
fn only_large_slices_with_several_keys_that_nothing_overlaps_stay_as_they_are() {
    let mut simulation = Simulation::default();
    let older = [(0..10, FLUSH), (20..30, FLUSH), (40..50, MIB), (60..61, FLUSH)];
    for files in [&older[..], &[(9..12, MIB), (30..40, FLUSH)]] {
        let run = files.iter().flat_map(|(keys, bytes)| simulation.write(keys.clone(), *bytes));
        let run = run.collect();
        simulation.tree.shared.push(SharedRun { start: Lsn(0), end: Lsn(0), run });
    }

    let sizes = Sizes::new(2 * GIB, 100 * GIB);
    let division = Division::new(&Merge::Shared(0..2), &simulation.tree, sizes);
    assert_eq!(division.borders, [key_lsn(20), key_lsn(30)]);
    let read = division.read.iter().flatten().map(|slice| key(slice.span.start));
    assert_eq!(Vec::from_iter(read), [0, 40, 60, 9]);
}

#[test]
fn a_file_that_a_cut_takes_over_does_not_count_as_pruned() {
    let mut simulation = Simulation::default();
    let run = [simulation.write(0..10, FLUSH), simulation.write(10..20, MIB)].concat();
    simulation.tree.shared.push(SharedRun { start: Lsn(0), end: Lsn(1), run });

    let division = Division::new(&Merge::Cut(1), &simulation.tree, Sizes::new(2 * GIB, FLUSH));
    let output = simulation.write(10..20, MIB);
    Merge::Cut(1).apply(&mut simulation.tree, &division, output, Lsn(7));
    let cutoffs = Vec::from_iter(simulation.tree.slices().map(|slice| slice.cutoff));
    assert_eq!(cutoffs, [Lsn::INVALID, Lsn(7)]);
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
