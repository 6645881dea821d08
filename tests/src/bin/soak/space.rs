//! Compares the bytes that are stored with the bytes that are needed. No figure here comes from
//! Varve.
//!
//! - *Stored* is the disk that the object store's folder takes: layers, WAL archive, manifests, and
//!   all that waits to be deleted.
//! - *Data* is the size of each branch's database on its stock standby, now or at the beginning of
//!   the retention period, whichever is larger. The templates and shared catalogs count once for
//!   all branches.
//! - *WAL* is what the standbys have replayed within the retention period, uncompressed.
//! - *Needed* is data + 2 × WAL. Retention promises two things, and each takes about the WAL's
//!   size: every version of every page, and an archive for stock tools. The ratio to data + WAL,
//!   which a base backup with its archive would take, is printed as well.

use std::collections::VecDeque;
use std::fmt;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use harness::disk_bytes;

use crate::run::{DISK_BYTES, Run};
use harness::Replayed;

/// The most that may be stored for each byte that is needed.
const RATIO_MAX: f64 = 1.6;
/// Seconds between two measurements.
const INTERVAL: f64 = 3.0;

/// One measurement, in bytes. The top of this file defines *stored*, *data* and *WAL*.
#[derive(Clone, Copy, Default)]
struct Sample {
    stored: u64,
    /// The part of `stored` that is the WAL archive.
    archive: u64,
    data: u64,
    wal: u64,
    /// All files of the cluster, the object store among them.
    disk: u64,
}

impl Sample {
    fn ratio(&self) -> f64 {
        self.stored as f64 / (self.data + 2 * self.wal) as f64
    }

    fn ratio_to_backup(&self) -> f64 {
        self.stored as f64 / (self.data + self.wal) as f64
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [stored, archive, data, wal, disk] =
            [self.stored, self.archive, self.data, self.wal, self.disk].map(|bytes| bytes >> 20);
        write!(
            out,
            "MiB: stored {stored} (archive {archive}), data {data}, WAL {wal}, all files {disk}; \
             ratio {:.2}",
            self.ratio()
        )
    }
}

/// The highest figures of a run.
#[derive(Default)]
pub struct Worst {
    /// Stored against needed.
    ratio: f64,
    /// Stored against data + WAL.
    ratio_to_backup: f64,
    /// All files of the cluster.
    disk_bytes: u64,
    /// WAL of all branches since they were made.
    written_bytes: u64,
}

impl Worst {
    /// Fails if a bound was passed at any time.
    pub fn check(&self) {
        assert!(
            self.ratio < RATIO_MAX,
            "{:.2} times what is needed was stored, and {RATIO_MAX} is the bound",
            self.ratio
        );
        assert!(
            self.disk_bytes < DISK_BYTES,
            "the cluster's files took {} MiB",
            self.disk_bytes >> 20
        );
    }
}

impl fmt::Display for Worst {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "{} MiB of WAL were written, and all files took at most {} MiB.",
            self.written_bytes >> 20,
            self.disk_bytes >> 20
        )?;
        write!(
            out,
            "Stored at worst: {:.2} times data + 2 × WAL, {:.2} times data + WAL.",
            self.ratio, self.ratio_to_backup
        )
    }
}

/// Measures until the run is over. `store` is the object store's folder, which may have another
/// name at times.
pub fn watch(run: &Run, store: &File) -> Worst {
    let store = PathBuf::from(format!("/proc/self/fd/{}/.", store.as_raw_fd()));
    let retention = Duration::from_secs(run.options.window);
    // The WAL that filled the tables counts as written at the beginning.
    let origins = run.branches.each_ref().map(|branch| Replayed {
        lsn: branch.start_lsn,
        data_bytes: 0,
        common_bytes: 0,
    });
    let mut in_retention = VecDeque::from([(run.begun, origins)]);
    let mut worst = Worst::default();
    let mut printed = run.begun;

    while run.goes_on() {
        let now = run.branches.each_ref().map(|branch| branch.standby.replayed());
        in_retention.retain(|(time, _)| time.elapsed() <= retention);
        in_retention.push_back((Instant::now(), now));
        let then = in_retention[0].1;

        let wal_since = |start: &[Replayed]| {
            now.iter().zip(start).map(|(now, start)| now.lsn.0 - start.lsn.0).sum()
        };
        let archives = store
            .read_dir()
            .expect("the object store")
            .flatten()
            .map(|tenant| tenant.path().join("wal"));
        let sample = Sample {
            stored: disk_bytes(&store),
            archive: archives
                .filter(|archive| archive.exists())
                .map(|archive| disk_bytes(&archive))
                .sum(),
            data: now[0].common_bytes
                + now
                    .iter()
                    .zip(&then)
                    .map(|(now, then)| now.data_bytes.max(then.data_bytes))
                    .sum::<u64>(),
            wal: wal_since(&then),
            disk: disk_bytes(&run.cluster.dir),
        };

        let is_new_breach = sample.ratio() > worst.ratio.max(RATIO_MAX);
        worst = Worst {
            ratio: worst.ratio.max(sample.ratio()),
            ratio_to_backup: worst.ratio_to_backup.max(sample.ratio_to_backup()),
            disk_bytes: worst.disk_bytes.max(sample.disk),
            written_bytes: wal_since(&origins),
        };

        if is_new_breach || printed.elapsed() >= retention / 4 {
            run.say(&format!("{sample}, at worst {:.2}", worst.ratio));
            printed = Instant::now();
        }
        run.sleep(INTERVAL);
    }
    worst
}
