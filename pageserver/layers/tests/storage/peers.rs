//! Layers whose stripes lie on three nodes (hazards H-S30 and H-S37).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use async_trait::async_trait;
use bytes::Bytes;
use layers::{Holders, PartRequest, PeerCache, Peers};
use tempfile::TempDir;
use types::{NodeId, Priority, TenantId};

use crate::far::{Far, PAGES};

const MIB: u64 = 1 << 20;

struct Nodes {
    dir: TempDir,
    caches: BTreeMap<NodeId, PeerCache>,
    hangs: AtomicBool,
    damages: AtomicBool,
}

#[async_trait]
impl Peers for Nodes {
    async fn read(&self, node_id: NodeId, request: PartRequest) -> Option<Bytes> {
        if self.hangs.load(Relaxed) {
            std::future::pending::<()>().await;
        }
        let bytes = self.caches[&node_id].read(request).await?;
        let mask = u8::from(self.damages.load(Relaxed));
        Some(bytes.iter().map(|byte| byte ^ mask).collect())
    }
}

impl Nodes {
    async fn beside(far: &Far) -> Arc<Nodes> {
        let dir = tempfile::tempdir().unwrap();
        let mut caches = BTreeMap::new();
        for id in (1..=3).map(NodeId) {
            let own = dir.path().join(id.to_string());
            caches.insert(
                id,
                PeerCache::open(far.site.bucket.clone(), TenantId([9; 16]), id, own).await,
            );
        }
        Arc::new(Nodes { dir, caches, hangs: false.into(), damages: false.into() })
    }

    /// Shares the layers among the first `count` nodes, for a host with this `budget`. Each copies
    /// what fits into `limit`. Returns the bytes that each of the three has then.
    async fn share(self: &Arc<Self>, far: &Far, count: usize, budget: u64, limit: u64) -> Vec<u64> {
        let holders = Holders(self.caches.keys().take(count).map(|id| (*id, 1)).collect());
        far.site.storage.want_copies(&far.timeline);
        let announcement = far.site.storage.share_layers(self.clone(), holders, budget);
        for cache in self.caches.values() {
            cache.announce(announcement.clone());
            cache.update(limit, &|_| true).await.unwrap();
        }
        self.caches.values().map(|cache| cache.stats().bytes).collect()
    }

    fn folders(&self) -> Vec<PathBuf> {
        let nodes = std::fs::read_dir(self.dir.path()).unwrap().flatten();
        let folders = nodes.flat_map(|node| std::fs::read_dir(node.path()).unwrap().flatten());
        folders.map(|folder| folder.path()).collect()
    }
}

/// About 24 MiB of layers, and a pageserver that keeps none of them.
async fn large() -> (Far, Arc<Nodes>) {
    let mut far = Far::new(0).await;
    for _ in 0..2 {
        far.write(0..PAGES, 8192, layers::Value::Delta).await;
    }
    let far = far.on_empty_disk(0).await;
    let nodes = Nodes::beside(&far).await;
    (far, nodes)
}

#[tokio::test(start_paused = true)]
async fn what_exceeds_one_host_comes_from_the_others_and_each_stripe_is_held_once() {
    let (far, nodes) = large().await;
    assert_eq!(nodes.share(&far, 3, 1024 * MIB, u64::MAX).await, [0; 3], "it fits one host");

    let of_two = nodes.share(&far, 2, MIB, u64::MAX).await;
    let copying = async { nodes.share(&far, 3, MIB, u64::MAX).await };
    let moved = far.cost(copying).await.bytes;
    let of_three = nodes.share(&far, 3, MIB, u64::MAX).await;
    assert_eq!(of_three.iter().sum::<u64>(), of_two.iter().sum::<u64>());
    assert!(of_three[2] > 0 && moved <= of_three[2], "{moved} bytes for {of_three:?}");

    assert_eq!(far.select(77).await.requests + far.scan().await.requests, 0);
    far.site.bucket.is_unreachable.store(true, Relaxed);
    far.read(500..501, Priority::Query).await;

    for cache in nodes.caches.values() {
        cache.update(u64::MAX, &|_| false).await.unwrap();
    }
    assert_eq!(nodes.folders(), [] as [PathBuf; 0], "the timeline is deleted");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_full_hangs_or_sends_damage_is_only_a_miss() {
    let (far, nodes) = large().await;
    let held = nodes.share(&far, 3, MIB, 2 * MIB).await;
    assert!(held.iter().all(|bytes| (1..=2 * MIB).contains(bytes)), "{held:?}");
    assert!(far.scan().await.requests > 0);

    nodes.share(&far, 3, MIB, u64::MAX).await;
    nodes.hangs.store(true, Relaxed);
    let with_hang = far.select(3).await.rounds;
    assert!((2..=4).contains(&with_hang), "{with_hang} rounds for an index and a block");

    nodes.hangs.store(false, Relaxed);
    nodes.damages.store(true, Relaxed);
    assert!(far.select(900).await.requests > 0);
    far.scan().await;
    assert!(far.timeline.stats().damage.is_empty());
}
