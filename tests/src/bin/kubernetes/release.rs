//! One installation of the chart, called `db`, and the commands with which people manage it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bucket::testing::Weed;
use harness::Ledger;
use serde_json::Value;

use crate::api::{items, text};
use crate::kubelet::Kubelet;

/// The chart's folder.
pub const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/varve");
/// Longest that one change may take.
const TIMEOUT: Duration = Duration::from_secs(600);

/// See the module.
pub struct Release<'a> {
    /// Runs its pods.
    pub kubelet: &'a Kubelet,
    /// Also its prefix in the bucket.
    pub namespace: &'static str,
}

impl Release<'_> {
    /// Makes the namespace, with this Pod Security `standard`, and the bucket's secret.
    pub fn prepare<'a>(
        kubelet: &'a Kubelet,
        weed: &Weed,
        namespace: &'static str,
        standard: &str,
    ) -> Release<'a> {
        let release = Release { kubelet, namespace };
        release.kubectl(&["create", "namespace", namespace]);
        let label = format!("pod-security.kubernetes.io/enforce={standard}");
        release.kubectl(&["label", "namespace", namespace, &label]);

        let keys = weed.environment().map(|(name, value)| format!("--from-literal={name}={value}"));
        let keys = keys.each_ref().map(String::as_str);
        release.kubectl(&[&["create", "secret", "generic", "bucket"], &keys[..]].concat());
        release
    }

    /// The name of the Service for clients.
    pub fn host(&self) -> String {
        format!("db-varve.{}.svc.cluster.local", self.namespace)
    }

    /// Runs `kubectl` in the namespace.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.kubelet.api.run("kubectl", &[&["-n", self.namespace], arguments].concat())
    }

    /// Runs `helm` in the namespace, and waits for the outcome.
    pub fn helm(&self, arguments: &[&str]) {
        let options = ["-n", self.namespace, "--wait", "--timeout", &format!("{TIMEOUT:?}")];
        self.kubelet.api.run("helm", &[arguments, &options].concat());
    }

    /// Installs it with nothing but the bucket, its secret, and these `options`.
    pub fn install(&self, options: &[&str]) {
        let bucket = format!("bucket.url=s3://varve/{},bucket.secret=bucket", self.namespace);
        self.kubelet.api.run("helm", &["lint", "--strict", CHART, "--set", &bucket]);
        self.helm(&[&["install", "db", CHART, "--set", &bucket], options].concat());
        self.await_pods();
    }

    /// Installs it with the `prefix` of another release, and does not wait for its pods.
    pub fn install_at(&self, prefix: &str, values: &str) {
        let values = format!("bucket.url=s3://varve/{prefix},bucket.secret=bucket,{values}");
        self.kubelet
            .api
            .run("helm", &["-n", self.namespace, "install", "db", CHART, "--set", &values]);
    }

    /// Whether the chart refuses these `values`.
    pub fn is_refused(&self, values: &str) -> bool {
        let values = format!("bucket.url=s3://varve/any,bucket.secret=bucket,{values}");
        !self.kubelet.api.output("helm", &["template", CHART, "--set", &values]).status.success()
    }

    /// Changes these `values`, and keeps the others.
    pub fn upgrade(&self, values: &str) {
        self.helm(&["upgrade", "db", CHART, "--reuse-values", "--set", values]);
        self.await_pods();
    }

    /// Waits until a storage pod is not ready. An upgrade must fail then.
    pub fn await_refused_upgrade(&self) {
        let is_pending = |pod: &Value| pod["status"]["conditions"][0]["status"] == "False";
        await_that("a pod is not ready", || self.pods().iter().any(is_pending));
        let upgrade = ["-n", self.namespace, "upgrade", "db", CHART, "--reuse-values"];
        let refusal = self.kubelet.api.output("helm", &upgrade).stderr;
        assert!(String::from_utf8_lossy(&refusal).contains("pre-upgrade hooks failed"));
    }

    /// Runs a command that must succeed in a pod, as the manual says.
    pub fn varve(&self, arguments: &[&str]) -> String {
        let mut command =
            self.kubelet.exec("db-varve-storage-0", &[&["varve"], arguments].concat());
        let output = command.output().expect("nsenter runs");
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim_end().into()
    }

    /// The same with `--json`.
    pub fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.varve(&[arguments, &["--json"]].concat())).expect("JSON")
    }

    /// The name, the number and the state of each node.
    pub fn nodes(&self) -> Vec<String> {
        let describe =
            |node: &Value| ["name", "node_id", "state"].map(|key| node[key].to_string()).join(" ");
        items(&self.json(&["node", "list"])).iter().map(describe).collect()
    }

    /// Its pods' objects.
    pub fn pods(&self) -> Vec<Value> {
        self.kubelet.api.list(&format!("/api/v1/namespaces/{}/pods", self.namespace))
    }

    /// The kubelet's warnings since the last call.
    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.kubelet.warnings.lock().expect("no panic"))
    }

    /// Waits until each set has its pods and no others, and all are up to date and ready.
    pub fn await_pods(&self) {
        let sets = format!("/apis/apps/v1/namespaces/{}/statefulsets", self.namespace);
        let is_settled = |set: &Value| {
            let mut counts = ["replicas", "availableReplicas", "updatedReplicas"].into_iter();
            counts.all(|count| set["status"][count] == set["spec"]["replicas"])
        };
        await_that("all pods are ready", || {
            self.kubelet.api.list(&sets).iter().all(is_settled)
                && self
                    .pods()
                    .iter()
                    .all(|pod| text(&pod["metadata"]["deletionTimestamp"]).is_empty())
        });
    }

    /// Waits until the quorum has this many `members`, among this many `nodes`, and all is well.
    pub fn await_members(&self, members: usize, nodes: usize) {
        assert_eq!(self.nodes().len(), nodes);
        await_that("the quorum has changed", || {
            let status = self.json(&["status"]);
            items(&status["timelines"][0]["safekeepers"]).len() == members
                && items(&status["problems"]).is_empty()
        });
    }

    /// Prints how long `change` takes.
    pub fn step(&self, name: &str, change: impl FnOnce()) {
        let started = Instant::now();
        change();
        println!("{name}: {} s", started.elapsed().as_secs());
    }

    /// The same, and the longest time in which the `ledger` had no commit. Returns that time.
    pub fn step_under_load(&self, name: &str, ledger: &Ledger, change: &dyn Fn()) -> Duration {
        /// Ends the watch, also after a panic.
        struct Done<'a>(&'a AtomicBool);
        impl Drop for Done<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let is_done = AtomicBool::new(false);
        let watch = || {
            let mut last = (0, Instant::now());
            let mut longest = Duration::ZERO;
            while !is_done.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(20));
                longest = longest.max(last.1.elapsed());
                if ledger.acknowledged() != last.0 {
                    last = (ledger.acknowledged(), Instant::now());
                }
            }
            println!("  at most {:.1} s without a commit", longest.as_secs_f64());
            longest
        };
        std::thread::scope(|scope| {
            let done = Done(&is_done);
            let watching = scope.spawn(watch);
            self.step(name, change);
            drop(done);
            watching.join().expect("no panic")
        })
    }
}

/// Waits until a condition `holds`.
pub fn await_that(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        // The controllers need a moment to see a change.
        sleep(Duration::from_secs(2));
        if holds() {
            return;
        }
        assert!(Instant::now() < deadline, "it has not come true that {what}");
    }
}
