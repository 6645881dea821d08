//! What all timelines and jobs of one safekeeper share: who it is, its disk, its archive, its
//! counters and its problems. Nothing here is durable.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consensus::{Member, Standing};
use parking_lot::Mutex;
use prometheus::{Counter, Histogram, HistogramOpts, IntCounter};
use wire::problems::Problems;

use crate::fair_share::Rate;
use crate::storage::disk;
use crate::storage::wal_archive::WalArchive;

/// One safekeeper, as seen from inside. Clones share everything.
#[derive(Clone)]
pub struct Context {
    /// What this safekeeper's disk is called in every quorum.
    pub member: Member,
    /// See [`crate::Config::disk_reserve_bytes`].
    pub disk_reserve_bytes: u64,
    /// Tells how much is free on the disk of a directory: [`disk::free_bytes`], except in tests.
    pub free_bytes: fn(&Path) -> io::Result<u64>,
    /// What the write path counts.
    pub counters: WriteCounters,
    /// Holds the committed WAL that has left this disk.
    pub archive: Option<Arc<WalArchive>>,
    /// What needs an operator's attention.
    pub problems: Problems,
    /// Whether the object store has confirmed, since this process started, that the disk is in its
    /// newest state.
    pub is_listed: Arc<AtomicBool>,
    /// The rate of small appends, to which bulk writes give way.
    pub small_appends: Arc<Mutex<Rate>>,
}

impl Context {
    /// For a safekeeper that has just started.
    pub fn new(
        member: Member,
        disk_reserve_bytes: u64,
        archive: Option<Arc<WalArchive>>,
    ) -> prometheus::Result<Context> {
        Ok(Context {
            member,
            disk_reserve_bytes,
            free_bytes: disk::free_bytes,
            counters: WriteCounters::new()?,
            archive,
            problems: Problems::default(),
            is_listed: Arc::default(),
            small_appends: Arc::default(),
        })
    }

    /// How far others may rely on a timeline that is opened now.
    pub fn standing(&self) -> Standing {
        if self.is_listed.load(Ordering::Acquire) { Standing::Listed } else { Standing::Unknown }
    }
}

/// The Prometheus metrics of the write path.
#[derive(Clone, Debug)]
pub struct WriteCounters {
    /// Bytes of WAL written to this disk since the process started.
    pub wal_bytes: IntCounter,
    /// Seconds that it took to make a group of writes durable.
    pub sync_seconds: Histogram,
    /// The time for which bulk writes have given way.
    pub throttled_seconds: Counter,
}

impl WriteCounters {
    fn new() -> prometheus::Result<WriteCounters> {
        let buckets = prometheus::exponential_buckets(0.000_05, 2.0, 16)?;
        Ok(WriteCounters {
            wal_bytes: IntCounter::new("varve_safekeeper_wal_bytes_total", "WAL written to disk")?,
            throttled_seconds: Counter::new(
                "varve_safekeeper_throttled_seconds_total",
                "Time for which bulk writes have given way to other branches",
            )?,
            sync_seconds: Histogram::with_opts(
                HistogramOpts::new(
                    "varve_safekeeper_sync_seconds",
                    "Time to make a group of writes durable",
                )
                .buckets(buckets),
            )?,
        })
    }
}
