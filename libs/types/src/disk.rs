//! Who has to yield when a local disk runs full, and the sizes that follow from a node's budget.
//!
//! ```text
//! free space, in reserves   4  caches yield
//!                           3  writes of pages are slowed down
//!                           2  the statement that fills the disk fails
//!                           1  safekeepers refuse WAL: commits wait
//!                         1/3  Postgres is stopped, before it finds no room for its WAL
//! ```

const MIB: u64 = 1 << 20;

/// The size of a file system and its free space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// All of it.
    pub size: u64,
    /// What can still be written.
    pub free: u64,
}

impl DiskSpace {
    /// The free space below which safekeepers refuse WAL.
    pub fn reserve(self) -> u64 {
        (self.size / 16).min(512 * MIB)
    }

    /// The most that caches may take, given that they take `bytes` now.
    pub fn room_for_caches(self, bytes: u64) -> u64 {
        bytes.saturating_add(self.free).saturating_sub(4 * self.reserve())
    }

    /// Whether caches have not made enough room, so that writers must wait for them.
    pub fn is_short(self) -> bool {
        self.free < 3 * self.reserve()
    }

    /// Whether the rest is for WAL, and no statement may take any of it.
    pub fn is_left_to_wal(self) -> bool {
        self.free < 2 * self.reserve()
    }

    /// Whether Postgres has to stop, because a full disk would make it panic (hazard H-P19).
    pub fn is_too_full_for_postgres(self) -> bool {
        self.free < self.reserve() / 3
    }
}

/// The bytes of local disk that the caches of one node share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(pub u64);

impl Budget {
    /// A quarter of the disk. Its upper limit bounds memory: a compute needs about 1.7 MiB for each
    /// GiB of its cache.
    pub fn default_for(disk: DiskSpace) -> Budget {
        Budget((disk.size / 4).min(256 << 30))
    }

    /// The most WAL of one timeline that is written as one layer.
    pub fn layer_mib(self) -> u32 {
        self.mib(16, 4, 96)
    }

    /// The most that layers take while they wait for the object store.
    pub fn unsent_mib(self) -> u32 {
        self.mib(4, 32, 2048)
    }

    /// Postgres's `max_wal_size`, unless the user sets it.
    pub fn max_wal_mib(self) -> u32 {
        self.mib(4, 64, 1024)
    }

    /// The archived WAL of one timeline that a safekeeper keeps.
    pub fn wal_keep_mib(self) -> u32 {
        self.mib(32, 16, 256)
    }

    fn mib(self, divisor: u64, least: u32, most: u32) -> u32 {
        u32::try_from(self.0 / MIB / divisor).unwrap_or(most).clamp(least, most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_budget_is_a_quarter_of_the_disk_and_at_most_256_gib() {
        let budget = |gib: u64| Budget::default_for(DiskSpace { size: gib << 30, free: 0 }).0 >> 30;
        assert_eq!([100, 1024, 8000].map(budget), [25, 256, 256]);
    }

    #[test]
    fn the_order_of_yielding_is_the_same_on_every_disk() {
        for size in [1 << 30, 2 << 30, 100 << 30, 10 << 40] {
            let steps = |free| {
                let disk = DiskSpace { size, free };
                [
                    disk.room_for_caches(MIB) < MIB,
                    disk.is_short(),
                    disk.is_left_to_wal(),
                    free < disk.reserve(),
                    disk.is_too_full_for_postgres(),
                ]
            };

            let mut seen: Vec<_> = (0..4096).rev().map(|free| steps(free * MIB)).collect();
            seen.dedup();
            let expected = (0..=5).map(|count| std::array::from_fn(|step| step < count));
            assert_eq!(seen, expected.collect::<Vec<[bool; 5]>>(), "{size}");
        }
    }
}
