//! Divides the memory of one storage, and its disk for layers that wait for the object store: first
//! among the projects, then among each project's timelines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::StorageConfig;
use crate::context::Context;
use crate::timeline::Timeline;

/// The least that a timeline may gather in memory, however many timelines there are.
const LAYER_BYTES_MIN: usize = 64 << 10;
/// When the disk for layers that wait is used up, projects that have little of it go on. Together
/// they may exceed the limit by this fraction of it.
const SPARE_FRACTION: u64 = 4;

/// What one project has now.
#[derive(Clone, Copy, Default)]
struct Usage {
    /// Its timelines that have versions in memory.
    writers: usize,
    unsent_bytes: u64,
}

/// Brings the shares of all projects up to date.
pub fn share_out(context: &Context, timelines: &[Arc<Timeline>]) {
    let mut projects = BTreeMap::new();
    for timeline in timelines {
        let share = timeline.share();
        let (_, usage) = projects.entry(Arc::as_ptr(share)).or_insert((share, Usage::default()));
        usage.writers += usize::from(timeline.state().memory_bytes() > 0);
        usage.unsent_bytes += timeline.files().unsent_bytes();
    }

    let (shares, usages): (Vec<_>, Vec<_>) = projects.into_values().unzip();
    for (share, (layer_bytes, unsent_at_limit)) in
        shares.iter().zip(divide(&context.config, &usages))
    {
        share.layer_bytes.store(layer_bytes, Relaxed);
        share.unsent_at_limit.store(unsent_at_limit, Relaxed);
    }
}

/// For each project: how much each of its timelines may gather in memory, and the bytes of its
/// layers that wait for the object store if it has to wait for room, or else zero.
fn divide(config: &StorageConfig, usages: &[Usage]) -> Vec<(usize, u64)> {
    let writing = usages.iter().filter(|usage| usage.writers > 0).count().max(1);
    let is_full = usages.iter().map(|usage| usage.unsent_bytes).sum::<u64>() >= config.unsent_bytes;
    let spare = config.unsent_bytes / SPARE_FRACTION / usages.len().max(1) as u64;

    let share = |usage: &Usage| {
        // A timeline holds one filling layer and two full ones.
        let layer_bytes = (config.memory_bytes / 3 / writing / usage.writers.max(1))
            .clamp(LAYER_BYTES_MIN.min(config.layer_bytes), config.layer_bytes);
        (layer_bytes, if is_full && usage.unsent_bytes >= spare { usage.unsent_bytes } else { 0 })
    };
    usages.iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use types::TenantId;

    use super::*;

    #[test]
    fn a_project_with_many_busy_branches_takes_neither_memory_nor_disk_from_its_neighbour() {
        let config = StorageConfig {
            memory_bytes: 60 << 20,
            unsent_bytes: 1000,
            ..StorageConfig::new("".into(), TenantId([1; 16]))
        };
        let shares = |hog_bytes| {
            let usage = |writers, unsent_bytes| Usage { writers, unsent_bytes };
            divide(&config, &[usage(10, hog_bytes), usage(1, 100)])
        };

        assert_eq!(shares(800), [(1 << 20, 0), (10 << 20, 0)]);
        assert_eq!(shares(900), [(1 << 20, 900), (10 << 20, 0)]);
    }
}
