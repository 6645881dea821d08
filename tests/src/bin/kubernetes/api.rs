//! Kubernetes's own control plane: etcd, the API server, the controllers and the scheduler. Its
//! machines and volumes exist only as objects.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::Duration;

use harness::{OUTSIDE, eventually};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Handle;

/// Where `kubectl proxy` offers the API without TLS.
const PROXY_PORT: u16 = 8001;
const MACHINES: usize = 6;
const VOLUMES: usize = 30;
const ZONES: usize = 3;

/// A running control plane. Its processes are killed when it is dropped.
pub struct Api {
    /// For its files and logs, and those of the pods.
    pub dir: PathBuf,
    /// The folder with Kubernetes's programs.
    programs: PathBuf,
    children: Vec<Child>,
    http: reqwest::Client,
    runtime: Handle,
}

impl Api {
    /// Starts it in this thread's network, and returns once it has machines and volumes.
    pub fn start(programs: &Path, dir: &Path) -> Api {
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30));
        let mut api = Api {
            dir: dir.into(),
            programs: programs.into(),
            children: Vec::new(),
            http: http.build().expect("a client"),
            runtime: Handle::current(),
        };
        api.write_credentials();

        api.spawn("etcd", "--data-dir etcd --unsafe-no-fsync");
        api.spawn(
            "kube-apiserver",
            &format!(
                "--etcd-servers http://127.0.0.1:2379 --cert-dir certificates --allow-privileged \
                 --advertise-address {OUTSIDE} --service-cluster-ip-range 10.96.0.0/24 \
                 --token-auth-file tokens --service-account-issuer https://kubernetes \
                 --service-account-key-file key --service-account-signing-key-file key \
                 --disable-admission-plugins TaintNodesByCondition"
            ),
        );
        eventually("the API server is ready", || {
            std::thread::sleep(Duration::from_secs(1));
            api.output("kubectl", &["get", "--raw", "/readyz"]).status.success()
        });
        let usual = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0";
        api.spawn("kube-scheduler", usual);
        // The machines send no heartbeats.
        let controllers = "--controllers *,-node-lifecycle-controller";
        api.spawn("kube-controller-manager", &format!("{usual} {controllers}"));
        api.spawn("kubectl", &format!("proxy --port {PROXY_PORT}"));
        eventually("the API has a proxy", || api.call(Method::GET, "/version", None).is_some());

        api.add_hardware();
        api
    }

    fn write_credentials(&self) {
        let token = format!("{:032x}", rand::random::<u128>());
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "test", "cluster": {
                "server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": true,
            } }],
            "users": [{ "name": "test", "user": { "token": token } }],
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
            "current-context": "test",
        });
        fs::write(self.dir.join("kubeconfig"), config.to_string()).expect("a file");
        fs::write(self.dir.join("tokens"), format!("{token},admin,1,system:masters"))
            .expect("a file");
        let mut openssl = Command::new("openssl");
        let made = openssl.args(["genrsa", "-out", "key"]).current_dir(&self.dir).status();
        assert!(made.expect("openssl runs").success());
    }

    fn add_hardware(&self) {
        let create = |kind: &str, object: Value| {
            self.call(Method::POST, &format!("/api/v1/{kind}"), Some(object)).expect("an object")
        };
        for number in 0..MACHINES {
            // Neighbours share a zone, so that no order of the machines spreads pods by chance.
            let name = format!("m{number}");
            let zone = format!("z{}", number * ZONES / MACHINES);
            let labels =
                json!({ "kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone });
            let room = json!({ "cpu": "16", "memory": "64Gi", "pods": "100" });
            let status = json!({ "capacity": room, "allocatable": room });
            create(
                "nodes",
                json!({ "metadata": { "name": name, "labels": labels }, "status": status }),
            );
        }
        for number in 0..VOLUMES {
            let spec = json!({
                "capacity": { "storage": "20Gi" },
                "accessModes": ["ReadWriteOnce"],
                "hostPath": { "path": self.dir.join(format!("volume-{number}")) },
            });
            let metadata = json!({ "name": format!("volume-{number}") });
            create("persistentvolumes", json!({ "metadata": metadata, "spec": spec }));
        }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().env("HOME", &self.dir).current_dir(&self.dir);
        command.env("KUBECONFIG", self.dir.join("kubeconfig"));
        command
    }

    fn spawn(&mut self, program: &str, arguments: &str) {
        let log = File::create(self.dir.join(program).with_extension("log")).expect("a log");
        let mut command = self.command(program);
        command.args(arguments.split_whitespace());
        command.stdout(log.try_clone().expect("a log")).stderr(log);
        self.children.push(command.spawn().unwrap_or_else(|error| panic!("{program}: {error}")));
    }

    /// Runs `helm` or `kubectl` to its end, whether it succeeds or not.
    pub fn output(&self, program: &str, arguments: &[&str]) -> Output {
        self.command(program).args(arguments).output().expect("the program runs")
    }

    /// Runs `helm` or `kubectl`, which must succeed, and returns what it has printed.
    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        let Output { status, stdout, stderr } = self.output(program, arguments);
        assert!(status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&stderr));
        String::from_utf8_lossy(&stdout).trim_end().into()
    }

    /// The API's answer, unless that is an error.
    pub fn call(&self, method: Method, path: &str, body: Option<Value>) -> Option<Value> {
        let kind = if method == Method::PATCH { "merge-patch+json" } else { "json" };
        let mut request = self.http.request(method, format!("http://127.0.0.1:{PROXY_PORT}{path}"));
        if let Some(body) = body {
            request = request.header("content-type", format!("application/{kind}")).json(&body);
        }
        let answer = async { request.send().await?.error_for_status()?.json().await };
        self.runtime.block_on(answer).ok()
    }

    /// An object that must exist.
    pub fn get(&self, path: &str) -> Value {
        self.call(Method::GET, path, None).unwrap_or_else(|| panic!("there is no {path}"))
    }

    /// The objects of a list.
    pub fn list(&self, path: &str) -> Vec<Value> {
        items(&self.get(path)["items"]).to_vec()
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// The elements of an array that may be missing.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A string that may be missing.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A number that must be there.
pub fn number(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}
