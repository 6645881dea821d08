//! Backups and their restore between two stores that are as far away as S3.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Instant;

use bucket::Bucket as _;
use futures::StreamExt as _;
use harness::{Cluster, Distance, FarStore, eventually};

use crate::imports::peak_during;
use crate::proxy::resident_kib;
use crate::table::{Bench, Goal, Work};

/// Objects that the plain copy has on their way at once.
const PLAIN_COPIES: usize = 16;
const PLAIN: &str = "a plain copy";

/// The bytes of each object.
type Sizes = BTreeMap<String, u64>;

struct Site<'a> {
    bench: &'a Bench,
    cluster: Cluster,
    first: FarStore,
    second: FarStore,
}

pub fn run(bench: &Bench, is_tiny: bool) {
    let distance = if is_tiny { Distance::default() } else { Distance::S3 };
    let [first, second] = [(); 2].map(|()| FarStore::start("127.0.0.1", distance));
    let site = Site { bench, cluster: first.start_cluster(&[]), first, second };
    let [credentials, key] = ["credentials", "backup.key"]
        .map(|name| site.cluster.dir.with_file_name(name).display().to_string());
    std::fs::write(&credentials, site.second.credentials()).expect("a file");
    let access = ["s3://varve/backups", "--credentials-file", &credentials, "--key-file", &key];
    let rows = if is_tiny { 100 } else { 1_000_000 };

    site.load(rows);
    site.cluster.varve(&[&["backup", "set"], &access[..], &["--every", "1d"]].concat());
    site.cluster.varve(&["backup", "now"]);
    let before = [site.sizes(&site.first, "far"), site.sizes(&site.second, "backups")];
    site.load(rows / 10);
    site.cluster.varve(&["backup", "now"]);
    let objects = site.sizes(&site.first, "far");
    let new = megabytes(&objects, &before[0]);
    let copied = megabytes(&site.sizes(&site.second, "backups"), &before[1]);

    let total = megabytes(&objects, &Sizes::new());
    bench.begin_cost_table(&format!("Backups of {total:.0} MB, between far stores"));
    let goal = Goal::RatioAtMost(1.1);
    site.row("copied after a tenth more rows", "MB", copied, ("the new objects", new), goal);
    site.back_up(total);
    site.restore(&access, total);
}

/// What the objects have that are not among the `old`.
fn megabytes(objects: &Sizes, old: &Sizes) -> f64 {
    let new = objects.iter().filter(|(key, _)| !old.contains_key(*key));
    new.map(|(_, bytes)| *bytes as f64 / 1e6).sum()
}

impl Site<'_> {
    /// Adds rows of a kilobyte that hardly compress, and waits until the store has them.
    fn load(&self, rows: u32) {
        self.cluster.varve(&["endpoint", "start"]);
        let sql = format!(
            "CREATE TABLE IF NOT EXISTS t (v bytea);
             INSERT INTO t SELECT (SELECT string_agg(sha512((n || ' ' || i || random())::bytea), '')
                                   FROM generate_series(1, 16) i) FROM generate_series(1, {rows}) n"
        );
        self.cluster.sql("main", &sql);
        self.cluster.varve(&["down"]);
        self.cluster.varve(&["up"]);
        self.cluster.varve(&["endpoint", "stop"]);
        self.bench.await_quiet();
    }

    fn sizes(&self, store: &FarStore, prefix: &str) -> Sizes {
        Sizes::from_iter(self.bench.block_on(store.client(prefix).sizes("")).expect("a listing"))
    }

    /// Copies the cluster's objects without looking at them. Returns the seconds.
    fn copy_plainly(&self, from: (&FarStore, &str), to: (&FarStore, &str)) -> f64 {
        let keys = self.sizes(from.0, from.1).into_keys();
        let [source, target] = [from, to].map(|(store, prefix)| store.client(prefix));
        let copy = async |key: String| {
            // The cluster may have deleted it since.
            if let Ok(content) = source.get(&key).await {
                target.put(&key, content).await.expect("an object");
            }
        };
        self.bench.measure(|| {
            let start = Instant::now();
            self.bench
                .block_on(futures::stream::iter(keys).for_each_concurrent(PLAIN_COPIES, copy));
            start.elapsed().as_secs_f64()
        })
    }

    fn back_up(&self, total: f64) {
        let plain = self.copy_plainly((&self.first, "far"), (&self.second, "plain"));
        let pid = self.cluster.process("control-plane")["pid"].as_u64().expect("a process") as u32;
        self.bench.await_quiet();
        let start = Instant::now();
        let full = || _ = self.cluster.varve(&["backup", "now", "--full"]);
        let kib = peak_during(|| resident_kib(pid), full);
        let rate = total / start.elapsed().as_secs_f64();
        self.row("a full backup", "MB/s", rate, (PLAIN, total / plain), Goal::RatioAtLeast(0.5));
        self.row("its node's memory", "MiB", kib / 1024.0, ("", 1.0), Goal::AtMost(1024.0));
    }

    /// Measures until the restored cluster accepts connections.
    fn restore(&self, access: &[&str], total: f64) {
        self.cluster.varve(&["down"]);
        let plain = self.copy_plainly((&self.second, "plain"), (&self.first, "plain"));
        let copy = self.cluster.beside("copy");
        let store = ["up", "--object-store", "s3://varve/copy", "--restore-from"];
        self.bench.await_quiet();
        let start = Instant::now();
        let mut command = copy.command(&[&store, access].concat());
        let mut restore = command.stdout(Stdio::null()).spawn().expect("a process");
        let pid = restore.id();
        let mut kib: f64 = 0.0;
        eventually("the restore ends", || {
            kib = kib.max(resident_kib(pid));
            restore.try_wait().expect("a process").is_some()
        });
        let rate = total / start.elapsed().as_secs_f64();
        assert!(restore.wait().expect("a process").success());
        let name = "a restore, until clients can connect";
        self.row(name, "MB/s", rate, (PLAIN, total / plain), Goal::RatioAtLeast(0.5));
        self.row("its command's memory", "MiB", kib / 1024.0, ("", 1.0), Goal::AtMost(1024.0));
    }

    fn row(
        &self,
        name: &str,
        unit: &'static str,
        figure: f64,
        (peer, beside): (&'static str, f64),
        goal: Goal,
    ) {
        let work = Work { name: name.into(), unit, peer, goal };
        self.bench.add_with_cost(&work, (figure, beside), None);
    }
}
