//! A cluster with real layers and a real archive, whose commits follow from their LSNs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use archive::{Archive, Segment};
use async_trait::async_trait;
use bytes::Bytes;
use catalog::Catalog;
use catalog::branch::{Branch, Stage};
use jiff::Timestamp;
use layers::{Materialize, Meaning, Origin, Storage, StorageConfig, Timeline, Value, Version};
use parking_lot::Mutex;
use persistence::catalog_store::CatalogStore;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tempfile::TempDir;
use types::{FileTag, Fork, Key, Lsn, TenantId, TimelineId};
use wire::safekeeper::Boundary;

use crate::store::Store;

pub const TENANT: TenantId = TenantId([9; 16]);
const SEGMENT_BYTES: u32 = 1 << 20;
/// Each commit has so much WAL, and writes one of the pages.
const COMMIT_BYTES: u64 = 1 << 17;
const PAGES: u64 = 6;

struct Newest;

impl Materialize for Newest {
    fn guard(&self, _: &Key) -> Option<Key> {
        None
    }

    fn floor(&self, _: &Key, _: &[u8]) -> Result<Option<Lsn>, String> {
        Ok(Some(Lsn::INVALID))
    }

    fn meaning(&self, _: &Key, _: &[u8]) -> Meaning {
        Meaning::State
    }

    fn is_distrusted(&self, _: &Key) -> bool {
        false
    }

    fn materialize(&self, _: &Key, versions: &[Version]) -> Result<Bytes, String> {
        Ok(Bytes::copy_from_slice(versions[versions.len() - 1].value.bytes()))
    }
}

fn page_of(lsn: Lsn) -> Key {
    Key::page(FileTag::new(1663, 5, 16384, Fork::Main), (lsn.0 / COMMIT_BYTES % PAGES) as u32)
}

fn content(id: TimelineId, lsn: Lsn) -> Bytes {
    format!("{id} {lsn}").into()
}

async fn apply(timeline: &Timeline, lsn: Lsn) {
    let version = (page_of(lsn), lsn, Value::Whole(content(timeline.id(), lsn)));
    timeline.put(lsn, vec![version]).await.unwrap();
}

fn segment(branch: &Branch, number: u64) -> Segment {
    let Branch { timeline_id, pg_timeline_id, .. } = *branch;
    Segment { timeline_id, pg_timeline_id, number, size: SEGMENT_BYTES }
}

async fn open(store: &Arc<Store>) -> (Arc<Storage>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let config = StorageConfig {
        layer_bytes: 4 << 10,
        deltas_max: 3,
        small_layers_bytes: 0,
        grace: Duration::ZERO,
        ..StorageConfig::new(dir.path().into(), TENANT)
    };
    (Storage::open(config, store.clone(), Arc::new(Newest)).await.unwrap(), dir)
}

pub struct World {
    pub store: Arc<Store>,
    storage: Arc<Storage>,
    archive: Archive,
    catalog: Mutex<Arc<Catalog>>,
    /// Where each timeline is committed to, and where it is archived to.
    ends: Mutex<BTreeMap<TimelineId, (Lsn, Lsn)>>,
    _dir: TempDir,
}

#[async_trait]
impl backup::Cluster for World {
    async fn catalog(&self) -> anyhow::Result<Arc<Catalog>> {
        Ok(self.now())
    }

    async fn ends(&self, _: Option<&[TimelineId]>) -> BTreeMap<TimelineId, Lsn> {
        self.committed()
    }

    fn is_awake(&self, _: &Branch) -> bool {
        false
    }

    fn check_slots(&self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

impl World {
    /// Has `main`, and so many further projects.
    pub async fn new(seed: u64, projects: u8) -> World {
        let store = Store::new(seed);
        let (storage, _dir) = open(&store).await;
        let mut catalog = catalog::testing::catalog();
        [3, 2].into_iter().for_each(|id| catalog.branches.remove(TimelineId([id; 16])));
        for number in 0..projects {
            let id = TimelineId([100 + number; 16]);
            catalog::testing::add_project(&mut catalog, &format!("p{number}"), id).unwrap();
            let mut project = catalog.projects.get(&format!("p{number}")).unwrap().clone();
            project.system.wal_segment_size = SEGMENT_BYTES;
            catalog.projects.put(project);
        }
        catalog.first.wal_segment_size = SEGMENT_BYTES;

        let lsn = Lsn(PAGES * COMMIT_BYTES);
        let mut ends = BTreeMap::new();
        for id in Vec::from_iter(catalog.branches.all().map(|main| main.timeline_id)) {
            catalog
                .branches
                .change(id, |main| (main.stage, main.start_lsn) = (Stage::Complete, lsn));
            storage.create(id, Origin::Root { lsn }, serde_json::Value::Null).await.unwrap();
            ends.insert(id, (lsn, lsn));
        }
        let archive = Archive::new(store.clone(), TENANT);
        World {
            store,
            storage,
            archive,
            catalog: Mutex::new(catalog.into()),
            ends: Mutex::new(ends),
            _dir,
        }
    }

    pub fn now(&self) -> Arc<Catalog> {
        self.catalog.lock().clone()
    }

    pub fn committed(&self) -> BTreeMap<TimelineId, Lsn> {
        self.ends.lock().iter().map(|(id, (end, _))| (*id, *end)).collect()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Catalog) -> T) -> T {
        change(Arc::make_mut(&mut self.catalog.lock()))
    }

    /// One thing that a cluster does. Backups go on between its requests.
    pub async fn step(&self, random: &mut StdRng) {
        let catalog = self.now();
        let branch = *Vec::from_iter(catalog.live_branches()).choose(random).unwrap();
        let timeline = self.storage.open_timeline(branch.timeline_id).await.unwrap();
        let end = self.committed()[&branch.timeline_id];
        let oldest = timeline.gc_cutoff().max(branch.start_lsn);
        let past = Lsn(random.random_range(oldest.0.div_ceil(COMMIT_BYTES)..=end.0 / COMMIT_BYTES)
            * COMMIT_BYTES);
        let id = TimelineId(random.random());
        let has_room = catalog.branches.len() < 12;

        tokio::time::sleep(Duration::from_millis(random.random_range(0..60))).await;
        match random.random_range(0..100) {
            0..50 => self.commit(branch).await,
            50..65 => timeline.flush().await.unwrap(),
            65..75 => self.archive_all().await,
            75..85 => {
                let cutoff = self.storage.advance_cutoff(&timeline, past).await.unwrap();
                let archived = self.ends.lock()[&branch.timeline_id].1;
                self.archive
                    .trim(branch.timeline_id, cutoff.min(archived), SEGMENT_BYTES)
                    .await
                    .unwrap();
            }
            85..91 if has_room => {
                let name = catalog::branch_name::full(branch.project(), &format!("b{id}"));
                self.add_timeline(&name, id, branch, past, Stage::Incomplete).await;
                self.change(|catalog| {
                    catalog.branches.change(id, |own| own.stage = Stage::Complete)
                });
            }
            91..94 if has_room => {
                self.add_timeline(&branch.name, id, branch, past, Stage::Draft).await;
                self.change(|catalog| catalog.switch_timeline(branch, id, None)).unwrap();
            }
            94..97 => self.hide_all().await,
            _ if branch.short_name() != catalog::MAIN => self.delete(branch).await,
            _ => {}
        }
    }

    pub async fn commit(&self, branch: &Branch) {
        let lsn = {
            let mut ends = self.ends.lock();
            let (end, _) = ends.get_mut(&branch.timeline_id).unwrap();
            end.0 += COMMIT_BYTES;
            *end
        };
        apply(&self.storage.open_timeline(branch.timeline_id).await.unwrap(), lsn).await;
    }

    pub async fn archive_all(&self) {
        let size = u64::from(SEGMENT_BYTES);
        for branch in self.now().branches.all() {
            let (end, archived) = self.ends.lock()[&branch.timeline_id];
            for number in (archived.0 / size..end.0.div_ceil(size)).filter(|_number| archived < end)
            {
                let segment = segment(branch, number);
                let wal = Bytes::from(vec![7; size.min(end.0 - number * size) as usize]);
                if wal.len() as u64 == size {
                    self.archive.put(segment, wal).await.unwrap();
                    self.archive
                        .remove_pieces(self.archive.pieces_of(segment).await.unwrap())
                        .await
                        .unwrap();
                } else {
                    self.archive.extend_beginning(segment, wal).await.unwrap();
                }
            }
            self.ends.lock().insert(branch.timeline_id, (end, end));
        }
    }

    async fn add_timeline(
        &self,
        name: &str,
        id: TimelineId,
        parent: &Branch,
        lsn: Lsn,
        stage: Stage,
    ) {
        let ancestor = parent.timeline_id;
        self.change(|catalog| {
            let start = Boundary { lsn, prev_record_lsn: Lsn(lsn.0 - 8) };
            let mut new = catalog.next_branch(name, id, ancestor, start, Timestamp::UNIX_EPOCH);
            if stage == Stage::Draft {
                new.hide();
            }
            catalog.branches.put(Branch { stage, ..new });
        });
        self.ends.lock().insert(id, (lsn, lsn));
        self.storage
            .create(id, Origin::Branch { ancestor, lsn }, serde_json::Value::Null)
            .await
            .unwrap();
    }

    /// Keeps of deleted timelines only what their children need, which those then inherit.
    async fn hide_all(&self) {
        let catalog = self.now();
        for Branch { timeline_id: id, .. } in catalog.branches.all().filter(|own| own.deleting) {
            let timeline = self.storage.open_timeline(*id).await.unwrap();
            timeline.flush().await.unwrap();
            timeline.hide().await.unwrap();
            self.storage.advance_cutoff(&timeline, Lsn::MAX).await.unwrap();
        }
    }

    /// Whether some branch has inherited from its parent, and left it.
    pub async fn has_inherited(&self) -> bool {
        let mut has_left = false;
        for branch in self.now().live_branches().filter(|own| own.stage == Stage::Complete) {
            let timeline = self.storage.open_timeline(branch.timeline_id).await.unwrap();
            let base = timeline.ancestor().map(|(base, _)| base.id());
            has_left |= base != branch.ancestor.map(|at| at.timeline_id);
        }
        has_left
    }

    /// Deletes a branch, and the timelines that only it has needed.
    async fn delete(&self, branch: &Branch) {
        self.change(|catalog| {
            catalog.branches.change(branch.timeline_id, |own| own.deleting = true)
        });
        loop {
            let catalog = self.now();
            let mut unneeded = catalog.branches.all().filter(|own| !catalog.is_needed(own));
            let Some(id) = unneeded.next().map(|own| own.timeline_id) else { return };
            self.storage.delete(id).await.unwrap();
            self.archive.delete(id).await.unwrap();
            self.change(|catalog| catalog.branches.remove(id));
        }
    }
}

/// Recovers the cluster in `store`, and compares the pages of all its branches with their commits.
/// Returns its catalog, and where its timelines end.
pub async fn recover(store: &Arc<Store>) -> (Arc<Catalog>, BTreeMap<TimelineId, Lsn>) {
    let catalogs = CatalogStore::unread(store.clone(), TENANT, None);
    catalogs.catch_up().await.unwrap();
    let catalog = catalogs.get().await.unwrap();
    let (storage, _dir) = open(store).await;
    let archive = Archive::new(store.clone(), TENANT);

    let mut branches = Vec::from_iter(catalog.branches.all());
    branches.sort_by_key(|branch| branch.pg_timeline_id);
    let mut ends = BTreeMap::new();
    for branch in branches {
        let id = branch.timeline_id;
        let origin =
            branch.ancestor.map(|at| Origin::Branch { ancestor: at.timeline_id, lsn: at.lsn });
        let timeline = match origin.filter(|_origin| branch.stage == Stage::Incomplete) {
            Some(origin) => storage.create(id, origin, serde_json::Value::Null).await.unwrap(),
            None => storage.open_timeline(id).await.unwrap(),
        };

        let mut end = timeline.lsns().remote_consistent_lsn;
        loop {
            let segment = segment(branch, end.segment_number(SEGMENT_BYTES));
            let archived = archive.read(segment).await.map_or(0, |wal| wal.len() as u64);
            if segment.start().0 + archived < end.0 + COMMIT_BYTES {
                break;
            }
            end.0 += COMMIT_BYTES;
            apply(&timeline, end).await;
        }
        ends.insert(id, end);

        let first = catalog.branches.lineage(branch).last().unwrap().start_lsn;
        let commits = (0..PAGES).map(|back| Lsn(end.0 - back * COMMIT_BYTES));
        for lsn in commits.filter(|lsn| *lsn > first && !branch.deleting) {
            let versions = timeline.versions(&[(page_of(lsn), Lsn::INVALID)], end).await.unwrap();
            let writer = catalog.branches.owner_of(branch, Lsn(lsn.0 - 1));
            assert_eq!(versions[0].last().unwrap().value.bytes()[..], content(writer, lsn)[..]);
        }
    }
    (catalog, ends)
}
