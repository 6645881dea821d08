use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;

use anyhow::bail;
use pagefs::Unpacked;
use types::{BLOCK_SIZE, FileTag, Fork, Lsn, TimelineId};
use wire::scratch::first_id;

use super::*;
use crate::files::fuse::checksum;
use crate::files::seal::{lock, remove, unlogged};
use crate::testing::snapshot_of_stock_initdb;

const MIB: u64 = 1 << 20;
/// The blocks of each file. The first one needs two objects.
const SIZES: [usize; 3] = [1500, 33, 0];
const TERM_OF_SEAL: Term = Term(7);

/// A seal, and the object store.
struct World {
    dir: tempfile::TempDir,
    objects: Mutex<BTreeMap<ScratchId, Bytes>>,
}

fn content(index: usize) -> Vec<u8> {
    let page = |block: usize| [(block % 251 + index) as u8; BLOCK_SIZE];
    (0..SIZES[index]).flat_map(page).collect()
}

impl World {
    fn new() -> World {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(UNLOGGED)).unwrap();
        let file = |index: usize| {
            let path = path_of(dir.path(), index);
            fs::write(&path, content(index)).unwrap();
            UnloggedFile {
                path: format!("base/5/{}", 20_000 + index),
                size: (SIZES[index] * BLOCK_SIZE) as u64,
                sum: checksum(&path).unwrap(),
                remote: Vec::new(),
                extents: Vec::new(),
            }
        };
        let seal = Seal {
            timeline_id: TimelineId([5; 16]),
            end_lsn: Lsn(200),
            checkpoint_lsn: Lsn(80),
            checkpoint_time: 0,
            unlogged_lsn: Lsn(1),
            logged: Vec::new(),
            unlogged: (0..SIZES.len()).map(file).collect(),
            slots: None,
        };
        fs::write(dir.path().join(SEAL), seal.encode()).unwrap();
        fs::write(dir.path().join(NEXT), Seal { end_lsn: Lsn(320), ..seal }.encode()).unwrap();
        fs::write(dir.path().join(TERM), TERM_OF_SEAL.0.to_string()).unwrap();
        World { dir, objects: Mutex::default() }
    }

    /// One round, in which `after_put` runs after each object is stored.
    async fn spill(
        &self,
        (bytes, quota): (u64, u64),
        after_put: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        let ask = async |request| {
            match request {
                ScratchRequest::Put { id, bytes } => {
                    self.objects.lock().insert(id, bytes);
                    after_put()?;
                }
                ScratchRequest::Sweep { before, needed } => {
                    self.objects.lock().retain(|id, _| *id >= before || needed.contains(id));
                }
                ScratchRequest::Get { .. } => bail!("nothing is read"),
            }
            Ok(Bytes::new())
        };
        spill(self.dir.path().into(), bytes, quota, ask).await
    }

    async fn spill_bytes(&self, bytes: u64) -> bool {
        self.spill((bytes, u64::MAX), || Ok(())).await.unwrap()
    }

    fn local_bytes(&self) -> u64 {
        let of_file = |index| path_of(self.dir.path(), index).metadata().unwrap().blocks() * 512;
        (0..SIZES.len()).map(of_file).sum()
    }

    /// Whether a start that goes by the description `name` keeps the tables. They must be right.
    fn is_kept(&self, name: &str) -> bool {
        let mut snapshot = snapshot_of_stock_initdb();
        let init = |index| (FileTag::new(1663, 5, 20_000 + index as u32, Fork::Init), 0);
        snapshot.files = (0..SIZES.len()).map(init).collect();
        let seal = read(Some(self.dir.path()), name).unwrap();
        let Ok(files) = unlogged(&seal, self.dir.path(), &snapshot) else { return false };

        for (index, file) in files.values().enumerate() {
            let mut bytes = fs::read(&file.content).unwrap();
            let mut found = Unpacked::default();
            for extent in file.contents.spilled(&file.contents.missing(0..u64::MAX)) {
                let object = self.objects.lock()[&*extent.object].clone();
                assert_eq!(object.len(), extent.object_len as usize);
                let range = extent.range().start as usize..extent.range().end as usize;
                extent.unpack(&object[range], &mut found).unwrap();
            }
            for (block, page) in found.pages {
                bytes[block as usize * BLOCK_SIZE..][..BLOCK_SIZE].copy_from_slice(&page);
            }
            assert!(bytes == content(index), "file {index}");
        }
        true
    }
}

#[tokio::test]
async fn each_round_frees_what_was_asked_for_and_keeps_both_descriptions_right() {
    let world = World::new();
    assert!(world.spill_bytes(MIB).await);
    assert!((10 * MIB..=11 * MIB + 8192).contains(&world.local_bytes()));
    assert!(world.is_kept(SEAL) && world.is_kept(NEXT));

    assert!(world.spill_bytes(u64::MAX).await);
    assert!(world.local_bytes() < 8192 && !world.spill_bytes(u64::MAX).await);
    assert!(world.is_kept(SEAL) && world.is_kept(NEXT));
    assert_eq!(read(Some(world.dir.path()), NEXT).unwrap().end_lsn, Lsn(320));
    assert_eq!(spilled_bytes(world.dir.path()), Some(1533 * 8196));

    // The last sweep of the primary that has left the seal may still be on its way.
    let spared = first_id(TERM_OF_SEAL) + (1 << 63)..first_id(Term(8));
    assert!(world.objects.lock().keys().all(|id| spared.contains(id)));
}

/// Hazard H-S35.
#[tokio::test]
async fn a_crash_after_any_step_loses_nothing() {
    for (has_old_seal, name) in [(true, SEAL), (true, NEXT), (false, SEAL), (false, NEXT)] {
        for has_further_round in [false, true] {
            let world = World::new();
            let old_seal = fs::read(world.dir.path().join(SEAL)).unwrap();
            assert!(world.spill_bytes(u64::MAX).await);
            for index in 0..SIZES.len() {
                fs::write(path_of(world.dir.path(), index), content(index)).unwrap();
            }
            if has_old_seal {
                fs::write(world.dir.path().join(SEAL), old_seal).unwrap();
            }

            if has_further_round {
                assert_eq!(world.spill_bytes(u64::MAX).await, has_old_seal);
                assert!(world.local_bytes() < 8192);
            }
            assert!(world.is_kept(name));
        }
    }
}

#[tokio::test]
async fn a_page_that_was_damaged_before_it_spilled_is_noticed() {
    let world = World::new();
    let file = File::options().write(true).open(path_of(world.dir.path(), 0)).unwrap();
    file.write_all_at(b"damage", 100_000).unwrap();
    assert!(world.spill_bytes(u64::MAX).await);
    assert!(!world.is_kept(SEAL));
}

/// Hazard H-S36.
#[tokio::test]
async fn failed_rounds_leave_no_more_objects_than_one_and_the_quota_holds() {
    let world = World::new();
    for _ in 0..5 {
        world.spill((MIB, u64::MAX), || bail!("no answer")).await.unwrap_err();
    }
    assert_eq!(world.objects.lock().len(), 1);
    assert!(world.local_bytes() > 11 * MIB && world.is_kept(SEAL));

    assert!(world.spill((u64::MAX, 2 * MIB), || Ok(())).await.unwrap());
    let error = world.spill((u64::MAX, 2 * MIB), || Ok(())).await.unwrap_err();
    assert_eq!(error.to_string(), "its scratch objects have 2 MiB, their limit");
}

#[tokio::test]
async fn a_start_that_comes_in_between_gets_the_files_unchanged() {
    for has_taken in [false, true] {
        let world = World::new();
        let held = Mutex::new(None);
        let starting = || {
            if has_taken {
                remove(world.dir.path())?;
            } else {
                *held.lock() = Some(lock(world.dir.path())?);
            }
            Ok(())
        };
        assert!(!world.spill((MIB, u64::MAX), starting).await.unwrap());
        assert!(!world.spill_bytes(MIB).await);
        assert!(fs::read(path_of(world.dir.path(), 0)).unwrap() == content(0));
        assert!(world.objects.lock().is_empty());
    }
}
