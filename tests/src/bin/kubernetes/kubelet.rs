//! Stands in for the kubelets of all machines: runs each pod that is scheduled, probes it, reports
//! its status, restarts what ends, and stops it as its object says.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use harness::Namespace;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::{Api, items, text};
use crate::container::{Container, first_process, make_etc};
use crate::network::{self, Backends};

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
        let (backends, warnings, is_ending, running) = Default::default();
        Kubelet { api, backends, warnings, is_ending, running }
    }

    /// Gives each new pod a thread, and a new address.
    pub fn run(&self) {
        let mut known = Vec::new();
        std::thread::scope(|scope| {
            while !self.is_ending.load(Ordering::Relaxed) {
                for object in self.api.list("/api/v1/pods") {
                    let id = object["metadata"]["uid"].clone();
                    if object["spec"]["nodeName"].is_string() && !known.contains(&id) {
                        known.push(id);
                        let number = known.len();
                        scope.spawn(move || Pod::new(self, object, number).live());
                    }
                }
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

    /// The folder that a claim is bound to.
    pub fn volume_of(&self, namespace: &str, claim: &str) -> PathBuf {
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
        self.api.dir.join(text(&self.api.get(&path)["spec"]["volumeName"]))
    }
}

impl Pod<'_> {
    fn new(kubelet: &Kubelet, object: Value, number: usize) -> Pod<'_> {
        let (namespace, address) =
            (text(&object["metadata"]["namespace"]), format!("10.74.0.{number}"));
        let network = Arc::new(Namespace::plug_in(&format!("cable{number}"), &address));
        network::apply_policies(&kubelet.api, namespace, &network);
        let (base, name) =
            (format!("/api/v1/namespaces/{namespace}"), text(&object["metadata"]["name"]).into());
        Pod { kubelet, object, base, name, address, network }
    }

    fn live(&self) {
        let (spec, volumes) = (&self.object["spec"], self.make_volumes());
        let containers = |key: &str| {
            Vec::from_iter(items(&spec[key]).iter().map(|spec| self.container(spec, &volumes)))
        };
        self.report("Pending", false);
        let (first, main) = (containers("initContainers"), containers("containers"));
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
        let (mut child, probe) = (container.start(), &container.spec["readinessProbe"]);
        let (mut is_ready, mut failures) = (None, 0);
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
                self.stop(container, &mut child, pid);
                break child.wait().expect("a child");
            }

            if probe.is_object() {
                failures = if self.passes(container, probe) { 0 } else { failures + 1 };
                let stays = is_ready == Some(true) && failures < number(&probe["failureThreshold"]);
                let now = failures == 0 || stays;
                if is_ready.replace(now) != Some(now) {
                    self.report("Running", now);
                }
                let mut others = ["startupProbe", "livenessProbe"].into_iter();
                if failures == 0 && !others.all(|key| self.passes(container, &container.spec[key]))
                {
                    self.warn("it is ready, and another probe fails");
                }
                sleep(Duration::from_secs(number(&probe["periodSeconds"])) - POLL_INTERVAL);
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

    fn stop(&self, container: &Container, child: &mut Child, pid: i32) {
        let grace = number(&self.object["spec"]["terminationGracePeriodSeconds"]);
        let deadline = Instant::now() + Duration::from_secs(grace);
        // SAFETY: a plain system call on a process of this test.
        let signal = |signal| unsafe { libc::kill(pid, signal) };

        let hook = items(&container.spec["lifecycle"]["preStop"]["exec"]["command"]);
        if self.wish() == Wish::Stop && !hook.is_empty() {
            let mut command = container.exec(pid, &Vec::from_iter(hook.iter().map(text)));
            container.log_to_file(&mut command);
            if !command.status().expect("nsenter runs").success() {
                self.warn("its preStop hook has failed");
            }
        }
        if self.wish() == Wish::Stop {
            signal(libc::SIGTERM);
        }
        while child.try_wait().expect("a child").is_none() {
            if self.wish() == Wish::Kill || Instant::now() > deadline {
                signal(libc::SIGKILL);
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// No policy applies to a probe, so it is sent from the pod's own network.
    fn passes(&self, container: &Container, probe: &Value) -> bool {
        let get = &probe["httpGet"];
        let port = items(&container.spec["ports"]).iter().find(|port| port["name"] == get["port"]);
        let address = format!("{}:{}", self.address, port.expect("a named port")["containerPort"]);
        let ask = || {
            let mut stream = TcpStream::connect(&address)?;
            stream.set_read_timeout(Some(Duration::from_secs(number(&probe["timeoutSeconds"]))))?;
            write!(stream, "GET {} HTTP/1.1\r\nhost: pod\r\n\r\n", text(&get["path"]))?;
            let mut answer = [0; 12];
            stream.read_exact(&mut answer).map(|()| answer == *b"HTTP/1.1 200")
        };
        self.network.within(ask).unwrap_or(false)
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
        let (api, spec) = (&self.kubelet.api, &self.object["spec"]);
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
            (name.to_owned(), dir)
        };
        items(&spec["volumes"]).iter().map(make).collect()
    }

    fn container(&self, spec: &Value, volumes: &BTreeMap<String, PathBuf>) -> Arc<Container> {
        let (api, mut environment) = (&self.kubelet.api, BTreeMap::new());
        for source in items(&spec["envFrom"]) {
            let path = format!("{}/secrets/{}", self.base, text(&source["secretRef"]["name"]));
            for (name, value) in api.get(&path)["data"].as_object().expect("keys") {
                let value = STANDARD.decode(text(value)).expect("base64");
                environment.insert(name.clone(), String::from_utf8(value).expect("text"));
            }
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

fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}
