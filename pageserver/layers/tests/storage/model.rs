//! Random histories against the simplest model there is: a copy of everything after each change.
//!
//! The store holds one file that grows, shrinks and is dropped, and some notes that come and go as
//! prepared transactions do. Partitions and layers are so small that the file's size and its pages
//! are merged apart from each other.
//!
//! Beside every page, the model checks the bounds on space and on the depth of ancestry: see
//! [`World::check_bounds`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::maybe_done;
use layers::{Origin, Storage, StorageConfig, StorageError, Timeline, Value};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestRunner};
use types::{Key, Lsn, TimelineId};

use crate::support::{
    Append, DISTRUSTED, FaultyBucket, SIZE, Size, config, delta, id, noise, note, page, read_size,
    settle, try_read,
};

const BLOCKS: u32 = 6;
const NOTES: u32 = 3;
const START: Lsn = Lsn(100);
/// Bytes of a large page: much more than a layer's index and the keys of its entries.
const LARGE: usize = 3000;
/// Bytes that a timeline may keep for nothing: indexes, sizes and notes.
const OVERHEAD: usize = 1600;
/// With merges of this size, a partition holds several pages, and all whole pages are large: as
/// outside of tests.
const ROOMY_MERGE: u64 = 4 << 20;
/// With merges of this size, most keys have partitions of their own.
const TIGHT_MERGE: u64 = 128 << 10;

/// Most steps concern the current timeline. A percentage is a position in its history.
#[derive(Clone, Debug)]
enum Step {
    /// Deltas of pages (one may come up several times), as one batch. The file grows as needed.
    Put(Vec<u32>),
    /// A whole page.
    Whole(u32),
    /// Large whole pages.
    Load(BTreeSet<u32>),
    /// Whole pages at one position, first those that are put ahead. The process may die between the
    /// two, and do all of it again.
    Ahead {
        first: BTreeSet<u32>,
        dies: bool,
    },
    /// The file shrinks to this many blocks, or is dropped.
    Shrink(Option<u32>),
    /// A note comes or goes.
    Note(u32),
    Flush,
    /// Time for the background work.
    Rest,
    /// All timelines that can are closed.
    Sleep,
    /// The process dies. The next one ingests what storage says is missing. If it was of the first
    /// release, what it stored for the page [`DISTRUSTED`] does not count.
    Crash {
        lose_local_files: bool,
        first_release: bool,
    },
    /// A new timeline. If it is a restore, the old one is deleted and the new one is the current
    /// one.
    Branch {
        percent: u64,
        is_restore: bool,
    },
    /// Another timeline becomes the current one.
    Switch(usize),
    /// Another timeline is deleted, whether or not it has branches.
    Delete(usize),
    /// Advances the cutoff.
    Forget {
        percent: u64,
    },
    /// All timelines release all history, and the process dies at this put of the work that
    /// follows.
    Interrupt(u32),
    /// All timelines release all history, and the work that follows ends.
    Expire,
    /// Reads everything.
    Read {
        percent: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let recent = || prop_oneof![0..=100_u64, 80..=100_u64, Just(100)];
    prop_oneof![
        6 => proptest::collection::vec(0..BLOCKS, 1..40).prop_map(Step::Put),
        4 => (0..BLOCKS, 1..5_usize).prop_map(|(block, count)| Step::Put(vec![block; count])),
        2 => (0..BLOCKS).prop_map(Step::Whole),
        3 => proptest::collection::btree_set(0..BLOCKS, 1..6).prop_map(Step::Load),
        1 => (proptest::collection::btree_set(0..BLOCKS - 1, 0..5), any::<bool>())
            .prop_map(|(first, dies)| Step::Ahead { first, dies }),
        4 => proptest::option::of(0..BLOCKS).prop_map(Step::Shrink),
        4 => (0..NOTES).prop_map(Step::Note),
        6 => Just(Step::Flush),
        4 => Just(Step::Rest),
        1 => Just(Step::Sleep),
        2 => (any::<bool>(), proptest::bool::weighted(0.1)).prop_map(
            |(lose_local_files, first_release)| Step::Crash { lose_local_files, first_release }
        ),
        4 => (recent(), any::<bool>())
            .prop_map(|(percent, is_restore)| Step::Branch { percent, is_restore }),
        2 => (0..8_usize).prop_map(Step::Switch),
        2 => (0..8_usize).prop_map(Step::Delete),
        5 => recent().prop_map(|percent| Step::Forget { percent }),
        2 => (1..12_u32).prop_map(Step::Interrupt),
        1 => Just(Step::Expire),
        4 => recent().prop_map(|percent| Step::Read { percent }),
    ]
}

fn merge_bytes() -> impl Strategy<Value = u64> {
    prop_oneof![Just(TIGHT_MERGE), Just(ROOMY_MERGE)]
}

type Entry = (Key, Lsn, Value);

/// Everything at one moment.
#[derive(Clone, Default)]
struct Truth {
    /// For each page what was written to it since it was last whole; `None` if there is no file.
    file: Option<Vec<Vec<(Lsn, Value)>>>,
    notes: BTreeSet<Key>,
}

#[derive(Clone)]
struct Batch {
    end: Lsn,
    entries: Vec<Entry>,
    after: Truth,
}

/// The WAL of one timeline: what a safekeeper would send again.
#[derive(Clone)]
struct Wal {
    batches: Vec<Batch>,
    /// Nothing before this is promised.
    cutoff: Lsn,
    /// Versions of the distrusted page count only after this.
    trusted: Lsn,
    /// Deleted for its users.
    is_hidden: bool,
}

impl Wal {
    /// The batch at about `percent` of the history.
    fn at(&self, percent: u64) -> &Batch {
        &self.batches[(self.batches.len() - 1) * percent as usize / 100]
    }
}

struct World {
    merge_bytes: u64,
    dir: tempfile::TempDir,
    bucket: Arc<FaultyBucket>,
    storage: Arc<Storage>,
    wals: BTreeMap<TimelineId, Wal>,
    current: TimelineId,
    timelines_made: u8,
}

async fn open(
    dir: &tempfile::TempDir,
    bucket: &Arc<FaultyBucket>,
    merge_bytes: u64,
) -> Arc<Storage> {
    let config = StorageConfig { merge_bytes, cache_bytes: 0, disk_bytes: 0, ..config(dir.path()) };
    Storage::open(config, bucket.clone(), Arc::new(Append)).await.unwrap()
}

fn small(block: u32, lsn: u64) -> Entry {
    (page(block), Lsn(lsn), Value::Whole(format!("whole {lsn} of {block},").into_bytes().into()))
}

fn large(block: u32, lsn: u64) -> Entry {
    let text: Vec<u8> =
        noise(lsn << 8 | u64::from(block), LARGE).iter().map(|byte| byte % 128).collect();
    (page(block), Lsn(lsn), Value::Whole(text.into()))
}

async fn notes(timeline: &Timeline, at: Lsn) -> Result<BTreeSet<Key>, StorageError> {
    let notes = timeline.scan(note(0), note(NOTES), at, usize::MAX).await?;
    Ok(notes
        .into_iter()
        .filter(|(_, version)| !version.value.bytes().is_empty())
        .map(|(key, _)| key)
        .collect())
}

impl World {
    async fn new(merge_bytes: u64) -> World {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Arc::new(FaultyBucket::default());
        let storage = open(&dir, &bucket, merge_bytes).await;
        storage.create(id(1), Origin::Root { lsn: START }, serde_json::Value::Null).await.unwrap();

        let batches = vec![Batch { end: START, entries: Vec::new(), after: Truth::default() }];
        let wal = Wal { batches, cutoff: Lsn::INVALID, trusted: Lsn::INVALID, is_hidden: false };
        World {
            merge_bytes,
            dir,
            bucket,
            storage,
            wals: BTreeMap::from([(id(1), wal)]),
            current: id(1),
            timelines_made: 1,
        }
    }

    async fn timeline(&self) -> Arc<Timeline> {
        self.storage.open_timeline(self.current).await.unwrap()
    }

    fn wal(&mut self) -> &mut Wal {
        self.wals.get_mut(&self.current).unwrap()
    }

    fn whole(&self, block: u32, lsn: u64) -> Entry {
        if self.merge_bytes == ROOMY_MERGE { large(block, lsn) } else { small(block, lsn) }
    }

    fn visible(&self) -> Vec<TimelineId> {
        self.wals.iter().filter(|(_, wal)| !wal.is_hidden).map(|(id, _)| *id).collect()
    }

    /// The batch that writes these pages. As ingest does, it takes the old size from storage, which
    /// may have forgotten a dropped file.
    async fn writing(&mut self, pages: Vec<Entry>) -> Batch {
        let Batch { mut end, mut after, .. } = self.wal().at(100).clone();
        let mut size = read_size(&*self.timeline().await, end).await.unwrap();
        let mut sizes = BTreeMap::new();

        let file = after.file.get_or_insert_default();
        for (key, lsn, value) in &pages {
            if file.len() <= key.block as usize {
                file.resize(key.block as usize + 1, Vec::new());
                size.blocks = Some(key.block + 1);
                sizes.insert(*lsn, (SIZE, *lsn, size.encode()));
            }
            let written = &mut file[key.block as usize];
            if value.is_whole() {
                written.clear();
            }
            written.push((*lsn, value.clone()));
            end = *lsn;
        }

        Batch { end, entries: pages.into_iter().chain(sizes.into_values()).collect(), after }
    }

    async fn put(&mut self, batch: Batch) {
        self.timeline().await.put(batch.end, batch.entries.clone()).await.unwrap();
        self.wal().batches.push(batch);
    }

    async fn put_ahead(&mut self, first: BTreeSet<u32>, lsn: u64, dies: bool) {
        let batch = self
            .writing(
                first.iter().chain([&(BLOCKS - 1)]).map(|block| self.whole(*block, lsn)).collect(),
            )
            .await;
        let (ahead, last) = batch.entries.split_at(first.len());
        self.timeline().await.put_ahead(batch.end, ahead.to_vec()).await.unwrap();
        self.check(100).await;

        if dies {
            tokio::time::sleep(Duration::from_secs(100)).await;
            self.crash(false, false).await;
            self.check(100).await;
            self.timeline().await.put_ahead(batch.end, ahead.to_vec()).await.unwrap();
        }

        self.timeline().await.put(batch.end, last.to_vec()).await.unwrap();
        self.wal().batches.push(batch);
    }

    async fn shrink(&mut self, blocks: Option<u32>) {
        let Batch { end: last, mut after, .. } = self.wal().at(100).clone();
        let mut size: Size = read_size(&*self.timeline().await, last).await.unwrap();
        if blocks < size.blocks {
            size.shrink(blocks, last);
            after.file =
                after.file.zip(blocks).map(|(file, blocks)| file[..blocks as usize].to_vec());
            let end = Lsn(last.0 + 1);
            self.put(Batch { end, entries: vec![(SIZE, end, size.encode())], after }).await;
        }
    }

    /// The process dies, and another one reads the WAL again from where storage ends.
    async fn crash(&mut self, lose_local_files: bool, first_release: bool) {
        let dir = if lose_local_files {
            Some(std::mem::replace(&mut self.dir, tempfile::tempdir().unwrap()))
        } else {
            None
        };
        self.storage = open(&self.dir, &self.bucket, self.merge_bytes).await;
        drop(dir);

        if first_release {
            for id in self.wals.keys() {
                self.bucket.land_next_manifest(*id, |head| {
                    head["distrusted_until"] = Lsn::MAX.to_string().into()
                });
            }
        }

        for (id, wal) in &mut self.wals {
            let timeline = self.storage.open_timeline(*id).await.unwrap();
            let from = timeline.lsns().ingest_lsn;
            assert!(
                wal.batches.iter().any(|batch| batch.end == from),
                "not the end of a put: {from}"
            );
            assert_eq!(timeline.is_hidden(), wal.is_hidden);

            if !wal.is_hidden {
                read_size(&timeline, from).await.expect("ingest reads where it goes on");
                for batch in wal.batches.iter().filter(|batch| batch.end > from) {
                    timeline.put(batch.end, batch.entries.clone()).await.unwrap();
                }
            }

            assert!(timeline.is_distrusted() || !first_release);
            // Also if the process died before it had recorded from where it trusts.
            if timeline.is_distrusted() {
                wal.trusted = wal.at(100).end;
                timeline.trust_after(wal.trusted);
            }
        }
    }

    async fn branch(&mut self, percent: u64, is_restore: bool) {
        self.timelines_made += 1;
        let child = id(self.timelines_made);
        let mut wal = self.wal().clone();
        let lsn = wal.at(percent).end;

        match self
            .storage
            .create(
                child,
                Origin::Branch { ancestor: self.current, lsn },
                serde_json::json!({ "n": 1 }),
            )
            .await
        {
            Err(StorageError::Expired { .. }) if lsn < wal.cutoff => return,
            created => drop(created.unwrap()),
        }

        wal.batches.retain(|batch| batch.end <= lsn);
        // Before its beginning a branch sees what its ancestors still have.
        wal.cutoff = lsn;
        wal.trusted = wal.trusted.min(lsn);
        self.wals.insert(child, wal);

        if is_restore {
            let old = std::mem::replace(&mut self.current, child);
            self.delete(old).await;
        }
    }

    async fn delete(&mut self, id: TimelineId) {
        self.storage.open_timeline(id).await.unwrap().hide().await.unwrap();
        self.wals.get_mut(&id).unwrap().is_hidden = true;
        self.delete_hidden().await;
    }

    /// Deletes all hidden timelines that storage lets go.
    async fn delete_hidden(&mut self) {
        for id in self
            .wals
            .iter()
            .rev()
            .filter(|(_, wal)| wal.is_hidden)
            .map(|(id, _)| *id)
            .collect::<Vec<_>>()
        {
            match self.storage.delete(id).await {
                Err(StorageError::Conflict(_)) => {}
                outcome => outcome.map(|()| drop(self.wals.remove(&id))).unwrap(),
            }
        }
    }

    /// Advances the cutoff while a slow scan right before the new cutoff is in progress.
    async fn forget(&mut self, percent: u64) {
        let timeline = self.timeline().await;
        let cutoff = self.wal().at(percent).end.max(self.wal().cutoff);
        let before = self.wal().at(percent * 3 / 4).clone();

        self.bucket.delay_ms.store(3000, Relaxed);
        let mut scan = Box::pin(maybe_done(notes(&timeline, before.end)));
        let _ = futures::poll!(&mut scan);
        self.bucket.delay_ms.store(0, Relaxed);
        self.wal().cutoff = self.storage.advance_cutoff(&timeline, cutoff).await.unwrap();

        // Time passes for hidden timelines, too.
        for (id, _) in self.wals.iter().filter(|(_, wal)| wal.is_hidden) {
            self.storage
                .advance_cutoff(&self.storage.open_timeline(*id).await.unwrap(), cutoff)
                .await
                .unwrap();
        }

        scan.as_mut().await;
        match scan.as_mut().take_output().unwrap() {
            Err(StorageError::Expired { .. }) if before.end < self.wal().cutoff => {}
            found => assert_eq!(found.unwrap(), before.after.notes, "notes at {}", before.end),
        }
    }

    /// All timelines, children before their ancestors.
    async fn timelines(&self) -> Vec<Arc<Timeline>> {
        let mut timelines = Vec::new();
        for id in self.wals.keys().rev() {
            timelines.push(self.storage.open_timeline(*id).await.unwrap());
        }
        timelines
    }

    /// Moves each cutoff to the end of its timeline, as the pageserver does when the retention
    /// period has passed. `before` runs when all is uploaded.
    async fn forget_all(&mut self, before: impl FnOnce(&FaultyBucket)) {
        let timelines = self.timelines().await;
        for timeline in &timelines {
            timeline.flush().await.unwrap();
        }

        before(&self.bucket);
        for timeline in &timelines {
            let wal = self.wals.get_mut(&timeline.id()).unwrap();
            let end = if wal.is_hidden {
                timeline.highest_pin().unwrap_or_default()
            } else {
                wal.at(100).end
            };
            wal.cutoff = wal.cutoff.max(end);
            let outcome = self.storage.advance_cutoff(timeline, end).await;
            assert!(outcome.is_ok() || self.bucket.is_unreachable.load(Relaxed), "{outcome:?}");
        }
    }

    async fn interrupt(&mut self, puts: u32) {
        let cutoffs = self.wals.len() as u32;
        self.forget_all(|bucket| bucket.puts_until_outage.store(cutoffs / 2 + puts, Relaxed)).await;
        tokio::time::sleep(Duration::from_secs(5)).await;

        self.bucket.puts_until_outage.store(0, Relaxed);
        self.bucket.is_unreachable.store(false, Relaxed);
        self.crash(false, false).await;
        self.check_all([100]).await;
    }

    /// Releases all history, and deletes the hidden timelines that this frees.
    async fn expire(&mut self) {
        loop {
            let count = self.wals.len();
            self.forget_all(|_| ()).await;
            settle(&self.timelines().await).await;
            self.delete_hidden().await;
            if self.wals.len() == count {
                break;
            }
        }

        self.check_all([100]).await;
        self.check_bounds().await;
    }

    /// Without history, space and depth depend on the present of the branches alone, however many
    /// timelines there have been.
    async fn check_bounds(&self) {
        let timelines = self.timelines().await;
        let describe = |timeline: &Arc<Timeline>| {
            let base = timeline.ancestor().map(|(ancestor, lsn)| (ancestor.id().0[0], lsn));
            (timeline.id().0[0], timeline.is_hidden(), base, timeline.stats().layer_bytes)
        };
        let described: Vec<_> = timelines.iter().map(describe).collect();

        let visible = self.visible();
        let versions = visible
            .iter()
            .flat_map(|id| self.wals[id].at(100).after.file.iter().flatten().flatten());
        // A delta brings its key and LSN along.
        let readable: usize = versions.map(|(_, value)| value.bytes().len() + 20).sum();
        let stored: usize = self.bucket.sizes("/layers/").iter().sum();
        // The estimates of garbage take pages to be of one size, and much smaller than a partition.
        if self.merge_bytes == ROOMY_MERGE || (readable == 0 && timelines.len() == 1) {
            // A quarter of a partition may be garbage, and a pin may hold a third more than its
            // timeline needs. Together that is 16/9 of what can be read, and both shares are
            // estimated from samples.
            //
            // No pin moves for less than a 2048th of a merge. A partition that ends inside the
            // history of a key keeps one version of it.
            let slack = OVERHEAD + self.merge_bytes as usize / 2048;
            assert!(
                stored <= 2 * readable + slack * timelines.len(),
                "{stored} bytes for {readable} in {described:?}"
            );
        }

        // Fewer hidden timelines than branches can have several children. Between those, each is at
        // least four times as large as its child.
        for timeline in timelines.iter().filter(|timeline| timeline.is_hidden()) {
            let lineage = std::iter::successors(Some(timeline.clone()), |timeline| {
                Some(timeline.ancestor()?.0)
            });
            let in_a_row = lineage
                .take_while(|timeline| timeline.is_hidden() && timeline.pins().len() == 1)
                .count();
            assert!(
                in_a_row <= 3,
                "{in_a_row} hidden timelines in a row have one child each in {described:?}"
            );
        }
    }

    /// One branch after the other drops its file. Then all but the oldest are deleted. Almost
    /// nothing may be left.
    async fn clear(&mut self) {
        let visible = self.visible();
        for id in &visible {
            self.current = *id;
            self.shrink(None).await;
            self.expire().await;
        }

        self.current = visible[0];
        for other in visible[1..].iter().rev() {
            self.delete(*other).await;
        }
        self.expire().await;
        assert_eq!(self.wals.len(), 1);
    }

    /// Checks every branch at these positions.
    async fn check_all(&mut self, percents: impl IntoIterator<Item = u64> + Clone) {
        let current = self.current;
        for id in self.visible() {
            self.current = id;
            for percent in percents.clone() {
                self.check(percent).await;
            }
        }
        self.current = current;
    }

    /// Checks everything at a position. Where history is no longer retained, storage may say so
    /// instead.
    async fn check(&self, percent: u64) {
        let timeline = self.timeline().await;
        let wal = &self.wals[&self.current];
        let Batch { end: at, after, .. } = wal.at(percent);

        let compare = async {
            assert_eq!(
                read_size(&timeline, *at).await?.blocks,
                after.file.as_ref().map(|file| file.len() as u32),
                "size at {at}"
            );
            for (block, written) in (0..).zip(after.file.iter().flatten()) {
                let counting =
                    written.iter().filter(|(lsn, _)| block != DISTRUSTED || *lsn > wal.trusted);
                let expected: String =
                    counting.map(|(_, value)| String::from_utf8_lossy(value.bytes())).collect();
                assert_eq!(
                    String::from_utf8_lossy(&try_read(&timeline, block, *at).await?),
                    expected,
                    "block {block} at {at}"
                );
            }
            assert_eq!(notes(&timeline, *at).await?, after.notes, "notes at {at}");
            Ok(())
        };

        match compare.await {
            Err(StorageError::Expired { .. }) if *at < wal.cutoff => {}
            outcome => outcome.unwrap(),
        }
    }

    async fn take(&mut self, step: Step, failing_percent: u32) {
        let lsn = self.wal().at(100).end.0 + 1;
        let visible = self.visible();
        match step {
            Step::Put(blocks) => {
                let batch = self
                    .writing(
                        blocks.iter().zip(lsn..).map(|(block, lsn)| delta(*block, lsn)).collect(),
                    )
                    .await;
                self.put(batch).await;
            }
            Step::Whole(block) => {
                let batch = self.writing(vec![self.whole(block, lsn)]).await;
                self.put(batch).await;
            }
            Step::Load(blocks) => {
                let batch =
                    self.writing(blocks.into_iter().map(|block| large(block, lsn)).collect()).await;
                self.put(batch).await;
            }
            Step::Ahead { first, dies } => self.put_ahead(first, lsn, dies).await,
            Step::Shrink(blocks) => self.shrink(blocks).await,
            Step::Note(number) => {
                let mut after = self.wal().at(100).after.clone();
                let is_present =
                    !after.notes.remove(&note(number)) && after.notes.insert(note(number));
                let value = Value::Whole(if is_present { "note" } else { "" }.into());
                self.put(Batch {
                    end: Lsn(lsn),
                    entries: vec![(note(number), Lsn(lsn), value)],
                    after,
                })
                .await;
            }
            Step::Flush => {
                let timeline = self.timeline().await;
                timeline.flush().await.unwrap();
                assert_eq!(timeline.lsns().remote_consistent_lsn, Lsn(lsn - 1));
            }
            Step::Rest => {
                // Only background work meets the failures: the other steps report them to their
                // caller, and must succeed here.
                self.bucket.failing_percent.store(failing_percent, Relaxed);
                tokio::time::sleep(Duration::from_secs(5)).await;
                self.bucket.failing_percent.store(0, Relaxed);
            }
            Step::Sleep => {
                for id in self.wals.keys().rev() {
                    self.storage.sleep(*id).await;
                }
            }
            Step::Crash { lose_local_files, first_release } => {
                self.crash(lose_local_files, first_release).await
            }
            Step::Branch { percent, is_restore } => self.branch(percent, is_restore).await,
            Step::Switch(number) => self.current = visible[number % visible.len()],
            Step::Delete(number) if visible[number % visible.len()] == self.current => {}
            Step::Delete(number) => self.delete(visible[number % visible.len()]).await,
            Step::Forget { percent } => self.forget(percent).await,
            Step::Interrupt(puts) => self.interrupt(puts).await,
            Step::Expire => self.expire().await,
            Step::Read { percent } => self.check(percent).await,
        }
    }
}

fn run(steps: Vec<Step>, merge_bytes: u64, failing_percent: u32) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut world = World::new(merge_bytes).await;
        world.bucket.is_uneven.store(failing_percent > 0, Relaxed);

        for step in steps {
            world.take(step, failing_percent).await;
            world.check(100).await;
        }

        let timelines = world.timelines().await;
        for timeline in &timelines {
            timeline.flush().await.unwrap();
        }
        settle(&timelines).await;

        world.check_all((0..=100).step_by(5)).await;
        world.expire().await;
        world.clear().await;
    });
}

/// The slack of [`World::check_bounds`] would hide a small leak in a short history. In this one,
/// two bytes for each step exceed it.
#[test]
fn space_does_not_grow_with_the_number_of_steps() {
    const ROUNDS: usize = 50;
    const STEPS: usize = 40;
    let mut runner = TestRunner::deterministic();
    let mut steps = Vec::new();
    for _ in 0..ROUNDS {
        steps.extend((0..STEPS).map(|_| step().new_tree(&mut runner).unwrap().current()));
        steps.extend([Step::Delete(1), Step::Expire]);
    }
    run(steps, ROOMY_MERGE, 0);
}

proptest! {
    // For a longer search set `PROPTEST_CASES`.
    #![proptest_config(ProptestConfig {
        cases: 128,
        max_shrink_iters: 400,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_page_at_every_position(
        steps in proptest::collection::vec(step(), 1..150),
        merge_bytes in merge_bytes(),
    ) {
        run(steps, merge_bytes, 0);
    }

    #[test]
    fn also_on_a_failing_object_store(
        steps in proptest::collection::vec(step(), 1..150),
        merge_bytes in merge_bytes(),
    ) {
        run(steps, merge_bytes, 30);
    }
}
