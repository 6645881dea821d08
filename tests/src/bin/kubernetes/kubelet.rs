//! Stands in for the kubelets of all machines: runs each pod that is scheduled, probes it, reports
//! its status, restarts what ends, and stops it as its object says.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use harness::Namespace;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::{Api, items, number, text};
use crate::container::{Container, first_process, make_etc};
use crate::network::{self, Backends, Plug};
use crate::probes::{Health, Probes};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a container that has ended is started again.
const BACKOFF: Duration = Duration::from_secs(5);

/// What the threads of all pods share.
pub struct Kubelet {
    /// The control plane.
    pub api: Api,
    /// See [`Backends`].
    pub backends: Backends,
    /// What Kubernetes would show as warnings, each after its pod's name.
    pub warnings: Mutex<Vec<String>>,
    /// Ends [`Kubelet::run`], and kills all pods.
    pub is_ending: AtomicBool,
    /// All pods that there ever were.
    plugs: Mutex<Vec<Plug>>,
    /// The container of each pod that runs, and its first process.
    running: Mutex<BTreeMap<String, (Arc<Container>, i32)>>,
}

/// One pod, from its start to its end.
struct Pod<'a> {
    kubelet: &'a Kubelet,
    /// As it was when it was scheduled.
    object: Value,
    /// That of its namespace in the API.
    base: String,
    name: String,
    address: String,
    network: Arc<Namespace>,
}

/// What the API wants of a pod.
#[derive(PartialEq)]
enum Wish {
    Run,
    Stop,
    Kill,
}

impl Kubelet {
    /// Runs nothing yet.
    pub fn new(api: Api) -> Kubelet {
        make_etc(&api.dir.join("etc"));
        let (backends, warnings, is_ending, plugs, running) = Default::default();
        Kubelet { api, backends, warnings, is_ending, plugs, running }
    }

    /// Gives each new pod a thread, and a new address.
    pub fn run(&self) {
        std::thread::scope(|scope| {
            while !self.is_ending.load(Ordering::Relaxed) {
                let mut plugs = self.plugs.lock().expect("no panic");
                let mut new = Vec::new();
                for object in self.api.list("/api/v1/pods") {
                    let is_known =
                        |plug: &Plug| plug.pod["metadata"]["uid"] == object["metadata"]["uid"];
                    if object["spec"]["nodeName"].is_string() && !plugs.iter().any(is_known) {
                        let pod = Pod::new(self, object, plugs.len() + 1);
                        plugs.push(Plug::new(&pod.object, &pod.address, &pod.network));
                        new.push(pod);
                    }
                }
                if !new.is_empty() {
                    network::apply_policies(&self.api, &plugs);
                }
                drop(plugs);

                new.into_iter().for_each(|pod| _ = scope.spawn(move || pod.live()));
                network::publish(&self.api, &self.api.dir.join("etc/hosts"), &self.backends);
                sleep(POLL_INTERVAL);
            }
        });
    }

    /// A command in a pod that runs.
    pub fn exec(&self, pod: &str, arguments: &[&str]) -> Command {
        let running = self.running.lock().expect("no panic");
        let (container, pid) = running.get(pod).unwrap_or_else(|| panic!("{pod} does not run"));
        container.exec(*pid, arguments)
    }

    /// The network of the newest pod with this name, while that pod is there.
    pub fn network_of(&self, pod: &str) -> Option<Arc<Namespace>> {
        let plugs = self.plugs.lock().expect("no panic");
        plugs.iter().rfind(|plug| plug.pod["metadata"]["name"] == pod)?.network.upgrade()
    }

    /// The folder that a claim is bound to.
    pub fn volume_of(&self, namespace: &str, claim: &str) -> PathBuf {
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
        self.api.dir.join(text(&self.api.get(&path)["spec"]["volumeName"]))
    }
}

impl Pod<'_> {
    fn new(kubelet: &Kubelet, object: Value, number: usize) -> Pod<'_> {
        let namespace = text(&object["metadata"]["namespace"]);
        let address = format!("10.74.0.{number}");
        let network = Arc::new(Namespace::plug_in(&format!("cable{number}"), &address));
        let base = format!("/api/v1/namespaces/{namespace}");
        let name = text(&object["metadata"]["name"]).into();
        Pod { kubelet, object, base, name, address, network }
    }

    fn live(&self) {
        let spec = &self.object["spec"];
        let volumes = self.make_volumes();
        let containers = |key: &str| {
            Vec::from_iter(items(&spec[key]).iter().map(|spec| self.container(spec, &volumes)))
        };
        self.report("Pending", false);
        let first = containers("initContainers");
        let main = containers("containers");
        if spec["restartPolicy"] == "Never" {
            let ends = first.iter().chain(&main).all(|container| self.supervise(container));
            self.report(if ends { "Succeeded" } else { "Failed" }, false);
            while self.wish() == Wish::Run {
                sleep(POLL_INTERVAL);
            }
        }

        for container in &first {
            while self.wish() == Wish::Run && !self.supervise(container) {
                sleep(BACKOFF);
            }
        }
        while self.wish() == Wish::Run {
            self.supervise(&main[0]);
            sleep(if self.wish() == Wish::Run { BACKOFF } else { Duration::ZERO });
        }

        let uid = &self.object["metadata"]["uid"];
        let options = json!({ "gracePeriodSeconds": 0, "preconditions": { "uid": uid } });
        self.kubelet.api.call(Method::DELETE, &self.path(), Some(options));
    }

    /// Runs a container once, and returns whether it has succeeded.
    fn supervise(&self, container: &Arc<Container>) -> bool {
        let mut child = container.start();
        let mut probes = Probes::new(container, &self.address);
        let mut is_ready = None;
        let status = loop {
            sleep(POLL_INTERVAL);
            if let Some(status) = child.try_wait().expect("a child") {
                break status;
            }
            let Some(pid) = first_process(&child) else { continue };
            let mut running = self.kubelet.running.lock().expect("no panic");
            running.insert(self.name.clone(), (container.clone(), pid));
            drop(running);
            if self.wish() != Wish::Run {
                break self.stop(container, &mut child, pid, &self.object["spec"]);
            }

            let Some(health) = probes.as_mut().map(Probes::poll) else { continue };
            if is_ready.replace(health == Health::Ready) != Some(health == Health::Ready) {
                self.report("Running", health == Health::Ready);
            }
            if let Health::Dead(key) = health {
                self.warn(&format!("its {key} has failed"));
                break self.stop(container, &mut child, pid, &container.spec[key]);
            }
        };

        self.kubelet.running.lock().expect("no panic").remove(&self.name);
        if is_ready.is_some() {
            self.report("Running", false);
        }
        if !status.success() && self.wish() != Wish::Kill {
            self.warn(&format!("{} has ended with {status}", container.spec["name"]));
        }
        status.success()
    }

    /// Stops a container within the grace period of `cause`, which is its pod or one of its probes.
    fn stop(
        &self,
        container: &Container,
        child: &mut Child,
        pid: i32,
        cause: &Value,
    ) -> ExitStatus {
        const GRACE: &str = "terminationGracePeriodSeconds";
        let grace = cause[GRACE].as_u64().unwrap_or_else(|| number(&self.object["spec"][GRACE]));
        let deadline = Instant::now() + Duration::from_secs(grace);
        // SAFETY: a plain system call on a process of this test.
        let signal = |signal| unsafe { libc::kill(pid, signal) };
        let await_end = |process: &mut Child| loop {
            if let Some(status) = process.try_wait().expect("a child") {
                break status;
            }
            if self.wish() == Wish::Kill || Instant::now() > deadline {
                signal(libc::SIGKILL);
            }
            sleep(POLL_INTERVAL);
        };

        let hook = items(&container.spec["lifecycle"]["preStop"]["exec"]["command"]);
        if self.wish() != Wish::Kill && !hook.is_empty() {
            let mut command = container.exec(pid, &Vec::from_iter(hook.iter().map(text)));
            container.log_to_file(&mut command);
            if !await_end(&mut command.spawn().expect("nsenter runs")).success() {
                self.warn("its preStop hook has failed");
            }
        }
        if self.wish() != Wish::Kill && child.try_wait().expect("a child").is_none() {
            signal(libc::SIGTERM);
        }
        await_end(child)
    }

    fn path(&self) -> String {
        format!("{}/pods/{}", self.base, self.name)
    }

    fn wish(&self) -> Wish {
        let now = self.kubelet.api.call(Method::GET, &self.path(), None).unwrap_or_default();
        let is_gone = now["metadata"]["uid"] != self.object["metadata"]["uid"];
        match &now["metadata"]["deletionTimestamp"] {
            _ if is_gone || self.kubelet.is_ending.load(Ordering::Relaxed) => Wish::Kill,
            Value::Null => Wish::Run,
            _ => Wish::Stop,
        }
    }

    fn report(&self, phase: &str, is_ready: bool) {
        let condition = json!({
            "type": "Ready",
            "status": if is_ready { "True" } else { "False" },
            "lastTransitionTime": jiff::Timestamp::now().strftime("%FT%TZ").to_string(),
        });
        let status = json!({ "phase": phase, "podIP": self.address, "conditions": [condition] });
        let patch =
            json!({ "metadata": { "uid": self.object["metadata"]["uid"] }, "status": status });
        // It may have been deleted.
        self.kubelet.api.call(Method::PATCH, &format!("{}/status", self.path()), Some(patch));
    }

    fn warn(&self, warning: &str) {
        let warning = format!("{}: {warning}", self.name);
        let mut warnings = self.kubelet.warnings.lock().expect("no panic");
        if !warnings.contains(&warning) {
            println!("  {warning}");
            warnings.push(warning);
        }
    }

    fn make_volumes(&self) -> BTreeMap<String, PathBuf> {
        let api = &self.kubelet.api;
        let spec = &self.object["spec"];
        let make = |volume: &Value| {
            let name = text(&volume["name"]);
            let dir = match volume["persistentVolumeClaim"]["claimName"].as_str() {
                Some(claim) => {
                    self.kubelet.volume_of(text(&self.object["metadata"]["namespace"]), claim)
                }
                None => api.dir.join(format!("{}-{name}", self.address)),
            };
            fs::create_dir_all(&dir).expect("a directory");

            let group = spec["securityContext"]["fsGroup"].as_u64().map(|group| group as u32);
            let mode = match group {
                _ if volume["emptyDir"].is_object() => 0o777,
                Some(_) => 0o2775,
                None => 0o755,
            };
            chown(&dir, None, group).expect("a group");
            fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).expect("a mode");

            if let Some(map) = volume["configMap"]["name"].as_str() {
                let map = api.get(&format!("{}/configmaps/{map}", self.base));
                for (file, content) in map["data"].as_object().expect("files") {
                    fs::write(dir.join(file), text(content)).expect("a file");
                }
            }
            if volume["secret"].is_object() {
                self.fill_with_secret(&dir, &volume["secret"], group);
            }
            (name.to_owned(), dir)
        };
        items(&spec["volumes"]).iter().map(make).collect()
    }

    /// The files belong to root. The pod's `group` may read them, whatever their mode is.
    fn fill_with_secret(&self, dir: &Path, source: &Value, group: Option<u32>) {
        let mode = number(&source["defaultMode"]) as u32 | group.map_or(0, |_| 0o440);
        for (name, content) in self.secret(&source["secretName"]) {
            let file = dir.join(name);
            fs::write(&file, content).expect("a file");
            chown(&file, None, group).expect("a group");
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("a mode");
        }
    }

    fn secret(&self, name: &Value) -> BTreeMap<String, String> {
        let secret = self.kubelet.api.get(&format!("{}/secrets/{}", self.base, text(name)));
        let decode = |(name, value): (&String, &Value)| {
            let value = STANDARD.decode(text(value)).expect("base64");
            (name.clone(), String::from_utf8(value).expect("text"))
        };
        secret["data"].as_object().expect("keys").iter().map(decode).collect()
    }

    fn container(&self, spec: &Value, volumes: &BTreeMap<String, PathBuf>) -> Arc<Container> {
        let api = &self.kubelet.api;
        let mut environment = BTreeMap::new();
        for source in items(&spec["envFrom"]) {
            environment.extend(self.secret(&source["secretRef"]["name"]));
        }
        for variable in items(&spec["env"]) {
            // The only other field is a label that Kubernetes does not set before 1.35.
            let is_name = variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name";
            let value = if is_name { &self.name } else { text(&variable["value"]) };
            environment.insert(text(&variable["name"]).into(), value.into());
        }
        Arc::new(Container {
            spec: spec.clone(),
            host_name: self.name.clone(),
            network: self.network.clone(),
            volumes: volumes.clone(),
            environment,
            etc: api.dir.join("etc"),
            log: api.dir.join(format!("{}.log", self.name)),
        })
    }
}
