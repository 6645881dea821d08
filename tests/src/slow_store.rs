//! A cluster whose object store can be made slow, to find out which requests a command waits for.

use std::time::Duration;

use crate::far_store::{Distance, FarStore};
use crate::{Cluster, eventually};

/// An S3 server behind a relay that delays all requests but those for the catalog and the roster.
pub struct SlowStore {
    /// A cluster that uses it. Its timelines fall asleep after a second.
    pub cluster: Cluster,
    store: FarStore,
}

impl SlowStore {
    /// Starts the server and the cluster. No request is delayed yet.
    pub fn start() -> SlowStore {
        let store = FarStore::start("127.0.0.1", Distance::default());
        // After a restart a timeline waits for its readers, for a part of the retention period.
        let cluster = store.start_cluster(&["--history", "2m"]);
        cluster.configure("pageserver", "limits.idle_seconds = 1");
        SlowStore { cluster, store }
    }

    /// Delays the requests that arrive from now on.
    pub fn delay(&self, delay: Duration) {
        self.store.set_distance(Distance { delay, spares_catalog: true, ..Distance::default() });
    }

    /// Stops the endpoint of `main`, and waits until its timeline sleeps.
    pub fn put_to_sleep(&self) {
        self.cluster.varve(&["endpoint", "stop"]);
        eventually("the timeline sleeps", || self.cluster.varve(&["status"]).contains("asleep"));
    }
}
