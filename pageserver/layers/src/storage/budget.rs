//! Shares out memory among the timelines of one storage, and counts the layers that wait for the
//! object store.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::context::Context;
use crate::timeline::Timeline;

/// The least that a timeline may gather in memory, however many timelines there are.
const LAYER_BYTES_MIN: usize = 64 << 10;

/// Gives each timeline that uses memory the same share of it.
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
}
