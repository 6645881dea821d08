//! Shares out memory and local disk among the timelines of one storage.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::context::Context;
use crate::layer::Layer;
use crate::timeline::Timeline;

/// The least that a timeline may gather in memory, however many timelines there are.
const LAYER_BYTES_MIN: usize = 64 << 10;

/// Gives each timeline that uses memory the same share of it, and removes local copies that do not
/// fit.
pub fn share_out(context: &Context, timelines: &[Arc<Timeline>]) {
    let config = &context.config;
    // A timeline holds one filling layer and two full ones.
    let active =
        timelines.iter().filter(|timeline| timeline.state().memory_bytes() > 0).count().max(1);
    let share = (config.memory_bytes / 3 / active)
        .clamp(LAYER_BYTES_MIN.min(config.layer_bytes), config.layer_bytes);
    context.layer_bytes.store(share, Relaxed);

    context
        .unsent_bytes
        .store(timelines.iter().map(|timeline| timeline.files().unsent_bytes()).sum(), Relaxed);
    remove_copies(timelines, config.disk_bytes);
}

/// Removes local copies of uploaded layers, oldest first, until the rest fit into `disk_bytes`.
fn remove_copies(timelines: &[Arc<Timeline>], disk_bytes: u64) {
    let layers = |timeline: &Arc<Timeline>| {
        let state = timeline.state();
        state
            .files
            .layers
            .values()
            .chain(state.replaced.iter().map(|replaced| &replaced.layer))
            .cloned()
            .collect::<Vec<_>>()
    };

    let mut copies: Vec<Arc<Layer>> =
        timelines.iter().flat_map(layers).filter(|layer| layer.copy_bytes() > 0).collect();
    let mut bytes: u64 = copies.iter().map(|layer| layer.copy_bytes()).sum();
    if bytes > disk_bytes {
        copies.sort_unstable_by_key(|layer| layer.number);
    }

    for layer in copies {
        if bytes <= disk_bytes {
            break;
        }
        bytes -= layer.meta.size;
        layer.local.remove();
    }
}
