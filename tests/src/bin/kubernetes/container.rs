//! Runs a container's command as a process, in namespaces of its own and with its volumes, its
//! variables and its user. This machine's `/usr` stands for the image.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;

use harness::{Namespace, postgres_user, varve_binary};
use serde_json::Value;

use crate::api::{items, text};

/// One container of a pod, whether it runs or not.
pub struct Container {
    /// Its part of the pod's object.
    pub spec: Value,
    /// The pod's name.
    pub host_name: String,
    /// The pod's network.
    pub network: Arc<Namespace>,
    /// The pod's volumes by their names.
    pub volumes: BTreeMap<String, PathBuf>,
    /// All its variables.
    pub environment: BTreeMap<String, String>,
    /// What [`make_etc`] has filled.
    pub etc: PathBuf,
    /// Gets all that it prints.
    pub log: PathBuf,
}

/// Makes the `/etc` of all containers, with the users that the image has.
pub fn make_etc(etc: &Path) {
    let postgres = postgres_user().expect("a user postgres");
    let users = [("root", 0), ("postgres", postgres), ("varve", 10_001)];
    let passwd = users.map(|(name, id)| format!("{name}:x:{id}:{id}::/tmp:/bin/sh\n"));
    let group = users.map(|(name, id)| format!("{name}:x:{id}:\n"));

    for folder in ["varve/settings", "varve/tls", "ssl/certs"] {
        fs::create_dir_all(etc.join(folder)).expect("a directory");
    }
    let files = [("passwd", passwd.concat()), ("group", group.concat()), ("hosts", String::new())];
    for (name, content) in files {
        fs::write(etc.join(name), content).expect("a file");
    }
    let authorities = "ssl/certs/ca-certificates.crt";
    fs::copy(Path::new("/etc").join(authorities), etc.join(authorities)).expect("a file");
    let copied =
        Command::new("cp").args(["-a", "/etc/alternatives", "/etc/ld.so.cache"]).arg(etc).status();
    assert!(copied.expect("cp runs").success());
}

impl Container {
    /// Starts the image's entry point with the container's arguments.
    pub fn start(&self) -> Child {
        let context = &self.spec["securityContext"];
        let mut command = Command::new("bwrap");
        command.args(
            "--die-with-parent --as-pid-1 --cap-add ALL --unshare-pid --unshare-ipc --unshare-uts \
             --ro-bind /usr /usr --ro-bind /sys /sys --proc /proc --dev /dev --chdir / \
             --symlink usr/bin /bin --symlink usr/lib /lib --symlink usr/lib64 /lib64 \
             --perms 0755 --dir /opt --perms 0755 --dir /var --perms 0755 --dir /var/lib"
                .split_whitespace(),
        );
        command.args(["--hostname", &self.host_name]).arg("--ro-bind").arg(&self.etc).arg("/etc");
        command.arg("--ro-bind").arg(varve_binary()).arg("/opt/varve");
        if context["privileged"] == true {
            command.args(["--dev-bind", "/dev/fuse", "/dev/fuse"]);
        }
        for mount in items(&self.spec["volumeMounts"]) {
            command.arg(if mount["readOnly"] == true { "--ro-bind" } else { "--bind" });
            command.arg(&self.volumes[text(&mount["name"])]).arg(text(&mount["mountPath"]));
        }
        if context["readOnlyRootFilesystem"] == true {
            command.args(["--remount-ro", "/"]);
        }

        self.become_user(&mut command);
        command.args(["tini", "--", "varve"]);
        command.args(items(&self.spec["args"]).iter().map(|word| self.expand(text(word))));
        self.log_to_file(&mut command);
        command.spawn().expect("bwrap runs")
    }

    /// A command in the container whose first process is `pid`, as `kubectl exec` would run it.
    pub fn exec(&self, pid: i32, arguments: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid.to_string(), "--mount", "--pid", "--ipc", "--uts"]);
        self.become_user(&mut command);
        command.args(arguments);
        command
    }

    /// Appends what `command` prints to the container's log.
    pub fn log_to_file(&self, command: &mut Command) {
        let log = File::options().create(true).append(true).open(&self.log).expect("a log");
        command.stdout(log.try_clone().expect("a log")).stderr(log);
    }

    fn become_user(&self, command: &mut Command) {
        self.network.enter(command);
        command.env_clear().env("PATH", "/opt:/usr/bin:/usr/sbin").envs(&self.environment);
        let context = &self.spec["securityContext"];
        let [user, group] = ["runAsUser", "runAsGroup"].map(|key| context[key].to_string());
        command.args(["setpriv", "--reuid", &user, "--regid", &group, "--clear-groups"]);
        if context["privileged"] != true {
            command.args(["--bounding-set=-all", "--inh-caps=-all", "--no-new-privs"]);
        }
    }

    /// Replaces each `$(NAME)` of a variable.
    fn expand(&self, word: &str) -> String {
        let replace =
            |word: String, (name, value): (_, &String)| word.replace(&format!("$({name})"), value);
        self.environment.iter().fold(word.into(), replace)
    }
}

/// The first process of the container that `child` has started, while there is one.
pub fn first_process(child: &Child) -> Option<i32> {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id())).ok()?;
    children.trim().parse().ok()
}
