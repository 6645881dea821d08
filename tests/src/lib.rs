//! Drives a real cluster through the `varve` command, as a user would, and breaks it in the ways
//! that real systems fail.
//!
//! A [`Cluster`] lives in a directory of its own and is stopped when it is dropped; a failing test
//! prints the end of every log. A panic in a log fails the test, and so does an error that
//! [`Cluster::expect_errors`] has not announced. [`Cluster::start`] waits for a lock, so a machine
//! has one cluster at a time, or as many as nextest allows.

mod browser;
mod delay;
mod disk;
mod far_store;
pub mod histories;
mod hosts;
mod ledger;
mod line;
mod logs;
mod namespaces;
mod pgbouncer;
mod rights;
mod slow_store;
pub mod source;
mod standby;
mod stock_files;
mod template;
mod way;
mod web;

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::net::TcpListener;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio_postgres::{Client, NoTls};

pub use browser::{Browser, keys};
pub use delay::{Delay, can_delay};
pub use disk::{Disk, disk_bytes};
pub use far_store::{Distance, FarStore};
pub use hosts::{FrozenDisk, Hosts, OUTSIDE};
pub use ledger::Ledger;
pub use line::line;
pub use logs::AFTER_FAULTS;
use logs::Logs;
pub use namespaces::{Namespace, in_own_network, isolate, run_network_tool};
pub use pgbouncer::PgBouncer;
pub use rights::Rights;
pub use slow_store::SlowStore;
pub use standby::{Replayed, Standby};
pub use stock_files::compare_with_files;
pub use way::{Way, allow_many_files, make_certificate, tls_connector, tool_with_tls};
pub use web::Web;

/// How long a test waits for something that should happen soon.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The stock Postgres installation with the test tools.
pub fn postgres_dir() -> PathBuf {
    let dir = std::env::var_os("VARVE_TEST_POSTGRES").expect(
        "VARVE_TEST_POSTGRES is not set: run ./test, or set it to what 'vendor/postgres/build \
         --tests' prints",
    );
    dir.into()
}

/// The user that runs Postgres when the tests run as root.
pub fn postgres_user() -> Option<u32> {
    // SAFETY: geteuid cannot fail.
    let root = unsafe { libc::geteuid() } == 0;
    let passwd = std::fs::read_to_string("/etc/passwd").expect("users");
    let user = passwd
        .lines()
        .find(|line| line.starts_with("postgres:"))
        .and_then(|line| line.split(':').nth(2)?.parse().ok());
    if root { user } else { None }
}

/// The program under test.
pub fn varve_binary() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/debug/varve");
    let binary = std::env::var_os("VARVE_BIN").map_or(built, PathBuf::from);
    assert!(
        binary.exists(),
        "{} is missing: run 'cargo build --bin varve' first",
        binary.display()
    );
    binary
}

/// The text of a page in `docs/`.
pub fn manual_page(name: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
    std::fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// A running cluster.
pub struct Cluster {
    /// The cluster's directory: `varve --dir`.
    pub dir: PathBuf,
    /// Environment variables for every `varve` command.
    environment: Vec<(String, String)>,
    /// What those commands may do, if that is less than the test may.
    rights: Option<Rights>,
    /// The disk that `dir` is on, if it can lose power.
    disk: Option<Disk>,
    logs: Logs,
    _scratch: tempfile::TempDir,
    _lock: File,
}

/// Waits until no other test's cluster exists on this machine, or in this one of nextest's slots.
fn lock_machine() -> File {
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").unwrap_or_default();
    let file = std::env::temp_dir().join(format!("varve-scenarios{slot}.lock"));
    let file = File::create(file).expect("a lock file");
    // SAFETY: flock on a descriptor that `file` owns.
    let outcome = unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX) };
    assert_eq!(outcome, 0, "{}", std::io::Error::last_os_error());
    file
}

impl Cluster {
    /// `varve up` in a new directory, with further arguments. Without any, the cluster may be a
    /// copy of one that has been started and stopped once.
    pub fn start(arguments: &[&str]) -> Cluster {
        let cluster = Cluster::prepare(Vec::new());
        if arguments.is_empty() {
            template::copy_cluster(&cluster);
        }
        cluster.varve(&[&["up"], arguments].concat());
        cluster
    }

    /// A cluster that is no copy, with environment variables for every `varve` command.
    pub fn start_with(arguments: &[&str], environment: Vec<(String, String)>) -> Cluster {
        let cluster = Cluster::prepare(environment);
        cluster.varve(&[&["up"], arguments].concat());
        cluster
    }

    /// A cluster whose commands, and so all its processes, have only these `rights`.
    pub fn start_as(rights: Rights) -> Cluster {
        let mut cluster = Cluster::prepare(Vec::new());
        cluster.rights = Some(rights);
        rights.prepare(cluster._scratch.path());
        cluster.varve(&["up"]);
        cluster
    }

    /// As [`Cluster::start`], on a disk that can [lose power](Cluster::lose_power).
    pub fn start_on_own_disk() -> Cluster {
        Cluster::start_on(Disk::new(16 << 30).expect("a disk"), &[])
    }

    /// As [`Cluster::start`], with all files of the cluster on `disk`.
    pub fn start_on(disk: Disk, arguments: &[&str]) -> Cluster {
        Cluster::prepare(Vec::new()).up_on(disk, arguments)
    }

    fn up_on(mut self, disk: Disk, arguments: &[&str]) -> Cluster {
        self.dir = disk.path.join("cluster");
        self.disk = Some(disk);
        self.varve(&[&["up"], arguments].concat());
        self
    }

    /// Starts a cluster that was stored elsewhere, at another time. `archive` is a `.tar.zst` of
    /// its directory, which was called `cluster`.
    pub fn unpack(archive: &Path) -> Cluster {
        let cluster = Cluster::prepare(Vec::new());
        let content = File::open(archive)
            .and_then(zstd::Decoder::new)
            .unwrap_or_else(|error| panic!("{}: {error}", archive.display()));

        tar::Archive::new(content)
            .unpack(cluster.dir.parent().expect("a directory"))
            .expect("room for its files");
        cluster.use_own_postgres();
        cluster.varve(&["up"]);
        cluster
    }

    /// `varve up` in a directory that may have a cluster, and keeps it afterwards.
    pub fn start_in(dir: &Path) -> Cluster {
        let mut cluster = Cluster::prepare(Vec::new());
        cluster.dir = std::path::absolute(dir).expect("a directory");
        // The run before may have been killed.
        cluster.expect_errors(AFTER_FAULTS);
        cluster.varve(&["up"]);
        cluster
    }

    /// A second cluster in the same test, which has no directory yet.
    pub fn beside(&self, name: &str) -> Cluster {
        self.at(self.dir.with_file_name(name))
    }

    /// The same in any directory.
    fn at(&self, dir: PathBuf) -> Cluster {
        Cluster {
            dir,
            environment: self.environment.clone(),
            rights: self.rights,
            disk: None,
            logs: Logs::default(),
            _scratch: tempfile::tempdir().expect("a directory"),
            _lock: self._lock.try_clone().expect("a lock"),
        }
    }

    /// Tells a cluster that was copied where this machine's Postgres is.
    fn use_own_postgres(&self) {
        let settings = std::fs::read_to_string(self.dir.join("cluster.toml")).expect("settings");
        let value = |name: &str| {
            settings
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_circumfix(" = \"", '"'))
                .expect("a setting")
        };

        let postgres = value("postgres_dir");
        let postgres_here = postgres_dir().display().to_string();

        let runs = std::fs::read_dir(self.dir.join("run"))
            .expect("processes")
            .map(|entry| entry.expect("a file").path());
        for file in runs.chain([self.dir.join("cluster.toml")]) {
            let text = std::fs::read_to_string(&file).expect("a file of text");
            std::fs::write(&file, text.replace(postgres, &postgres_here)).expect("a file of text");
        }
    }

    /// A directory for a cluster, as soon as no other test has one.
    fn prepare(environment: Vec<(String, String)>) -> Cluster {
        let lock = lock_machine();
        let scratch =
            tempfile::Builder::new().prefix("varve-test-").tempdir().expect("a directory");
        // Postgres's own user must be able to pass.
        std::fs::set_permissions(scratch.path(), std::fs::Permissions::from_mode(0o755))
            .expect("permissions");

        Cluster {
            dir: scratch.path().join("cluster"),
            environment,
            rights: None,
            disk: None,
            logs: Logs::default(),
            _scratch: scratch,
            _lock: lock,
        }
    }

    /// Adds a line to the configuration of all roles of a kind, and restarts the cluster.
    pub fn configure(&self, roles: &str, line: &str) {
        self.varve(&["down"]);

        let file = self.dir.join("cluster.toml");
        let settings = std::fs::read_to_string(&file).expect("settings");
        let section = format!("[configuration.{roles}]\n");
        assert!(settings.contains(&section), "{settings}");
        std::fs::write(&file, settings.replace(&section, &format!("{section}{line}\n")))
            .expect("settings");

        self.varve(&["up"]);
    }

    /// Runs a command that stops the endpoint of `main` cleanly, and deletes its sealed pages and
    /// the working sets: the next start then reads each page from storage when it needs it.
    pub fn stop_cold(&self, arguments: &[&str]) {
        let seal = self.seal_of_main();
        self.varve(arguments);

        let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
        for file in entries(seal.join("logged")) {
            std::fs::remove_file(file.path()).expect("a sealed file");
        }
        for tenant in entries(self.dir.join("objects")) {
            let _ = std::fs::remove_dir_all(tenant.path().join("working-sets"));
        }
    }

    /// Stops the cluster, and deletes the pageserver's cache and the seal of `main`, as if the next
    /// start were on a new host.
    pub fn stop_and_empty_caches(&self) {
        let seal = self.seal_of_main();
        self.varve(&["down"]);
        for dir in [seal, self.dir.join("pageserver/data")].iter().filter(|dir| dir.exists()) {
            std::fs::remove_dir_all(dir).expect("a cache");
        }
    }

    /// The directory in which the endpoint of `main` leaves its seal.
    pub fn seal_of_main(&self) -> PathBuf {
        let process = self.process("endpoint-main");
        let local = Path::new(process["local_dir"].as_str().expect("a directory"));
        let endpoints = local.ancestors().nth(2).expect("a directory");
        endpoints.join("seals").join(self.timeline_of("main"))
    }

    /// Restarts the endpoint of `main` as [`Cluster::stop_cold`] says.
    pub fn restart_cold(&self) {
        self.stop_cold(&["endpoint", "stop"]);
        self.varve(&["endpoint", "start"]);
    }

    /// Sets the budget of all caches. It counts within a second.
    pub fn limit_caches(&self, mib: u32) {
        let file = self.dir.join("cluster.toml");
        let settings = std::fs::read_to_string(&file).expect("settings");
        let others = settings.split_inclusive('\n').filter(|line| !line.starts_with("cache_mib"));
        std::fs::write(
            file.with_extension("new"),
            format!("cache_mib = {mib}\n{}", String::from_iter(others)),
        )
        .and_then(|()| std::fs::rename(file.with_extension("new"), &file))
        .expect("settings");
    }

    /// A figure of the cache of a process in `varve status`; zero if that lists none.
    pub fn cache_figure(&self, id: &str, name: &str) -> u64 {
        let status = self.json(&["status"]);
        let cache =
            status["caches"].as_array().into_iter().flatten().find(|cache| cache["process"] == id);
        cache.map_or(0, |cache| cache[name].as_u64().expect("a number"))
    }

    /// A `varve` command for this cluster.
    pub fn command(&self, arguments: &[&str]) -> Command {
        // An endpoint of the lost cluster may start before the recovery has begun, and is ended.
        if arguments.contains(&"--restore") {
            self.expect_errors(AFTER_FAULTS);
        }
        let limited = self.rights.map(|rights| rights.command(self._scratch.path()));
        let mut command = limited.unwrap_or_else(|| Command::new(varve_binary()));
        command
            .arg("--dir")
            .arg(&self.dir)
            .args(arguments)
            .env("VARVE_POSTGRES", postgres_dir())
            .envs(self.environment.iter().cloned());
        command
    }

    /// Runs a `varve` command to its end, whether it succeeds or not.
    pub fn output(&self, arguments: &[&str]) -> Output {
        output_of(self.command(arguments))
    }

    /// Runs a `varve` command that must succeed, and returns what it printed.
    pub fn varve(&self, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "varve {arguments:?} failed with {}:\n{stdout}{stderr}",
            output.status
        );
        stdout.trim_end().to_owned()
    }

    /// Runs a `varve` command that must fail, and returns its exit code and message.
    pub fn refused(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.output(arguments);
        assert!(
            !output.status.success(),
            "varve {arguments:?} should fail, but printed {}",
            String::from_utf8_lossy(&output.stdout)
        );
        (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// As [`Cluster::varve`], with `--json` added and read.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let at = arguments.iter().position(|argument| *argument == "--").unwrap_or(arguments.len());
        let text = self.varve(&[&arguments[..at], &["--json"], &arguments[at..]].concat());
        serde_json::from_str(&text).unwrap_or_else(|error| {
            panic!("varve {arguments:?} --json printed no JSON ({error}):\n{text}")
        })
    }

    /// Runs SQL through `varve psql` and returns its unaligned output.
    pub fn sql(&self, branch: &str, sql: &str) -> String {
        self.varve(&["psql", branch, "--", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql])
    }

    /// As [`Cluster::sql`], in the branch's past.
    pub fn sql_at(&self, branch: &str, at: &str, sql: &str) -> String {
        self.varve(&["psql", branch, "--at", at, "--", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql])
    }

    /// The connection string of a branch, whose endpoint it starts if needed.
    pub fn url(&self, branch: &str) -> String {
        self.varve(&["connection-string", branch])
    }

    /// Connects to a running endpoint.
    pub async fn connect(url: &str) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// One process of `varve status`, which must exist.
    pub fn process(&self, id: &str) -> Value {
        let status = self.json(&["status"]);
        let process = status["processes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|process| process["id"] == id);
        process.cloned().unwrap_or_else(|| panic!("no process {id} in {status:#}"))
    }

    /// The metrics of a running process.
    pub fn metrics(&self, id: &str) -> String {
        metrics_of(&self.process(id))
    }

    /// The id of a branch's timeline.
    pub fn timeline_of(&self, branch: &str) -> String {
        let project = branch.split_once(':').map_or("default", |(project, _)| project);
        let branch = branch.rsplit(':').next().unwrap_or(branch);
        let all = self.json(&["branch", "list", "--project", project]);
        let found = all.as_array().into_iter().flatten().find(|entry| entry["name"] == branch);
        found
            .and_then(|entry| entry["timeline_id"].as_str())
            .unwrap_or_else(|| panic!("no branch {branch} in {all:#}"))
            .to_owned()
    }

    /// Connects to the pageserver as a compute of `branch` does, for the messages of
    /// [`wire::pages`].
    pub async fn page_stream(
        &self,
        branch: &str,
    ) -> (wire::client::CopyReader, wire::client::CopyWriter) {
        let id = self.timeline_of(branch);
        let address = wire::client::Address::Tcp(
            self.process("pageserver")["listen_pg"].as_str().expect("an address").to_owned(),
        );

        let options = format!("timeline_id={id}");
        let client = wire::client::Client::connect(
            &address,
            &[("user", "test"), ("options", &options)],
            &self.varve(&["token"]),
        )
        .await;

        client
            .expect("a connection")
            .copy_both(&format!("pagestream {id}"))
            .await
            .expect("a page stream")
    }

    /// Starts a read replica of the branch main, and returns its connection string.
    pub fn start_replica(&self) -> String {
        self.json(&["endpoint", "start", "--replica"])["connection_string"]
            .as_str()
            .expect("an address")
            .to_owned()
    }

    /// What `varve status` complains about, as a JSON list: `[]` if nothing is wrong.
    pub fn problems(&self) -> String {
        self.json(&["status"])["problems"].to_string()
    }

    /// `kill -9` of one process that is not restarted, as when its machine is gone. Only
    /// `varve up` brings it back, or for a compute the next use of its branch.
    pub fn kill(&self, id: &str) {
        std::fs::write(self.dir.join(format!("run/{id}.stopped")), "")
            .expect("a file that says so");
        self.crash(id);
    }

    /// `kill -9` of one process, which has to come back by itself.
    pub fn crash(&self, id: &str) {
        self.expect_errors(AFTER_FAULTS);
        let process = self.process(id);
        let pid = process["pid"].as_i64().expect("a process id") as i32;
        assert_eq!(process["running"], true, "{id} is not running");

        // SAFETY: a plain system call on a process that this test's cluster started.
        let outcome = unsafe { libc::kill(pid, libc::SIGKILL) };
        assert_eq!(outcome, 0, "{id}: {}", std::io::Error::last_os_error());

        eventually(&format!("{id} is gone"), || {
            std::fs::read_to_string(format!("/proc/{pid}/stat"))
                .map_or(true, |stat| stat.contains(") Z"))
        });
    }

    /// As [`Cluster::kill`], and its local files are gone as well.
    pub fn lose(&self, id: &str) {
        self.kill(id);
        self.delete_local_dir(id);
    }

    /// Ids of all processes that work in a part of the cluster's directory (`""`: anywhere in it)
    /// or have a file of it open: those that `varve status` shows, and their children.
    pub fn processes_in(&self, part: &str) -> Vec<i32> {
        let dir = self.dir.join(part);
        let own_id = std::process::id() as i32;
        let uses_dir = |pid: &i32| {
            let process = PathBuf::from(format!("/proc/{pid}"));
            let files = std::fs::read_dir(process.join("fd"))
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path());
            files
                .chain([process.join("cwd")])
                .any(|link| std::fs::read_link(link).is_ok_and(|path| path.starts_with(&dir)))
        };

        let all = std::fs::read_dir("/proc")
            .expect("processes")
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        all.filter(|pid| *pid != own_id && uses_dir(pid)).collect()
    }

    /// Sends a signal to all of [`Cluster::processes_in`] a part of the cluster's directory.
    pub fn signal_all(&self, part: &str, signal: i32) {
        self.expect_errors(AFTER_FAULTS);
        for pid in self.processes_in(part) {
            // SAFETY: a plain system call on a process of this test's cluster. It may have ended by
            // itself.
            unsafe { libc::kill(pid, signal) };
        }
    }

    /// All machines lose power at the same moment: every process dies, and whatever was not synced
    /// is gone. Nothing is started again.
    pub fn lose_power(&self) {
        let disk = self.disk.as_ref().expect("a cluster that was started on its own disk");
        disk.cut_power();
        eventually("all processes are dead", || {
            self.signal_all("", libc::SIGKILL);
            self.processes_in("").is_empty()
        });
        disk.restore_power();
    }

    /// Deletes a dead process's local directory.
    pub fn delete_local_dir(&self, id: &str) {
        let dir = self.process(id)["local_dir"].as_str().expect("a directory").to_owned();
        eventually(&format!("{dir} can be deleted"), || {
            std::fs::remove_dir_all(&dir).is_ok() || !Path::new(&dir).exists()
        });
    }

    /// Allows errors in the logs that contain one of these texts.
    pub fn expect_errors(&self, texts: &[&'static str]) {
        self.logs.expect(texts);
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let output = self.command(&["down"]).output().expect("varve runs");
        if !output.status.success() {
            eprintln!("varve down failed: {}", String::from_utf8_lossy(&output.stderr));
        }
        self.logs.check(std::slice::from_ref(&self.dir));
    }
}

/// Runs a `varve` command to its end. It may fail, but not by a panic.
fn output_of(mut command: Command) -> Output {
    let output = command.output().expect("varve runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!logs::has_panic(&stderr), "{:?}:\n{stderr}", command.get_args());
    output
}

/// Waits until `done` holds; fails the test if that does not happen in time.
pub fn eventually(what: &str, mut done: impl FnMut() -> bool) {
    let started = Instant::now();
    while !done() {
        assert!(started.elapsed() < TIMEOUT, "not in time: {what}");
        // A check often starts a program, so a long wait must not repeat it at full speed.
        let pause = started.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(500)));
    }
}

/// What the server at `url` answers to a query, in psql's unaligned form; nothing if it does not
/// answer.
pub fn query(url: &str, sql: &str) -> String {
    let psql = postgres_dir().join("bin/psql");
    let output = Command::new(psql).args([url, "-XAtqc", sql]).output().expect("psql runs");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// An unused port that this process has not given out before. It lies below all that Varve chooses,
/// since a cluster that is copied or started later has its ports already.
pub fn free_port() -> u16 {
    static NEXT: LazyLock<AtomicU16> =
        LazyLock::new(|| AtomicU16::new(rand::random_range(1100..5000)));
    let mut ports = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed)).take(400);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}

/// Runs a program of the Postgres installation, which must succeed. If an argument is a connection
/// string, its password is used for all databases that the program connects to.
pub fn postgres_tool(name: &str, arguments: &[&str]) -> String {
    run_tool(name, arguments, None)
}

/// As [`postgres_tool`], for programs that make files for a server or start one: Postgres does not
/// run as root.
pub fn as_postgres(name: &str, arguments: &[&str]) -> String {
    run_tool(name, arguments, postgres_user())
}

fn run_tool(name: &str, arguments: &[&str], user: Option<u32>) -> String {
    let password = arguments.iter().find_map(|argument| {
        argument.strip_prefix("postgresql://")?.split_once('@')?.0.split_once(':')
    });
    let mut command = Command::new(postgres_dir().join("bin").join(name));
    command
        .args(arguments)
        .env("PGPASSWORD", password.map_or("", |(_, password)| password))
        .current_dir("/");
    user.map(|user| command.uid(user));

    // A server that the tool starts would keep a pipe open for ever, so the output goes to a file.
    let mut log = tempfile::tempfile().expect("a file");
    let status = command
        .stdout(log.try_clone().expect("a file"))
        .stderr(log.try_clone().expect("a file"))
        .status()
        .expect("the tool runs");

    let mut text = String::new();
    log.rewind().and_then(|()| log.read_to_string(&mut text)).expect("its output");
    assert!(status.success(), "{name} {arguments:?} failed with {status}:\n{text}");
    text
}

/// The metrics of a `process` of `varve status`. It may be called inside a runtime.
pub fn metrics_of(process: &Value) -> String {
    fetch(process, "metrics")
}

fn fetch(process: &Value, path: &str) -> String {
    let url = format!("http://{}/{path}", process["listen_http"].as_str().expect("an address"));
    let fetch = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async { reqwest::get(url).await?.text().await })
    };
    std::thread::spawn(fetch).join().expect("a thread").expect("metrics")
}

/// The value of the metric `name`, which includes its labels.
pub fn metric(metrics: &str, name: &str) -> u64 {
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {metrics}"))
}
