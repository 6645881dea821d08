//! The settings of Postgres that follow from an endpoint's size and from how soon it sleeps. A
//! user's own settings outrank them.

use std::time::Duration;

/// The settings for an endpoint with this much memory, which sleeps after `sleep_period`.
pub fn settings(
    memory_bytes: Option<u64>,
    sleep_period: Option<Duration>,
) -> Vec<(&'static str, String)> {
    let mut all = Vec::new();
    if let Some(mib) = memory_bytes.map(|bytes| bytes >> 20) {
        let sizes = [
            // The kernel's cache of the endpoint's files counts against its memory too.
            ("shared_buffers", mib / 4),
            ("effective_cache_size", mib / 4 * 3),
            // Three workers of autovacuum may each take this.
            ("maintenance_work_mem", (mib / 16).clamp(16, 2048)),
            ("work_mem", (mib / 256).clamp(4, 256)),
        ];
        all.extend(sizes.map(|(name, mib)| (name, format!("{mib}MB"))));
    }
    // Autovacuum has to look at each database at least once in each wake.
    let naptime = sleep_period.map(|period| (period.as_secs() * 2 / 3).max(1));
    all.extend(
        naptime
            .filter(|seconds| *seconds < 60)
            .map(|seconds| ("autovacuum_naptime", format!("{seconds}s"))),
    );
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_follow_memory_and_short_sleeps() {
        let values = |memory, seconds| {
            Vec::from_iter(
                settings(memory, Some(Duration::from_secs(seconds)))
                    .into_iter()
                    .map(|(_, value)| value),
            )
        };
        assert_eq!(values(Some(16 << 30), 300), ["4096MB", "12288MB", "1024MB", "64MB"]);
        assert_eq!(values(Some(128 << 20), 3), ["32MB", "96MB", "16MB", "4MB", "2s"]);
        assert!(values(None, 300).is_empty());
    }
}
