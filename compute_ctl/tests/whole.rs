//! A compute on real storage: three safekeepers and a pageserver in this process, and a stock
//! Postgres on top.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "whole/projects.rs"]
mod projects;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use compute_ctl::{Config, Hydrate};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use types::{NodeId, TenantId, TimelineId};
use wire::auth::{Issuer, Scope};
use wire::compute::{State, Status};
use wire::nodes::{Node, Nodes};

const TENANT: TenantId = TenantId([1; 16]);
const MAIN: TimelineId = TimelineId([2; 16]);
/// Names the configuration for a process that is to be a compute.
const CHILD: &str = "VARVE_TEST_COMPUTE";
const PASSWORD: &str = "secret";
/// For everything that must happen sooner or later.
const TIMEOUT: Duration = Duration::from_secs(60);

fn free_address() -> String {
    format!("127.0.0.1:{}", wire::port::free_ports(1).unwrap()[0])
}

struct Storage {
    dir: tempfile::TempDir,
    postgres_dir: PathBuf,
    /// The role that `initdb` makes.
    superuser: &'static str,
    issuer: Issuer,
    safekeepers: Vec<Node>,
    pageserver: (String, String),
    http: reqwest::Client,
    imported: Value,
    running: Vec<Safekeeper>,
}

struct Safekeeper {
    run: tokio::task::JoinHandle<anyhow::Result<()>>,
    stop: CancellationToken,
}

impl Storage {
    async fn start(postgres_dir: PathBuf) -> Storage {
        Storage::with_superuser(postgres_dir, "postgres").await
    }

    async fn with_superuser(postgres_dir: PathBuf, superuser: &'static str) -> Storage {
        let dir = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir()
            .unwrap();
        let safekeepers: Vec<Node> = (1..=3)
            .map(|node| Node {
                node_id: NodeId(node),
                listen_pg: free_address(),
                listen_http: free_address(),
            })
            .collect();
        fs::write(dir.path().join("safekeepers.toml"), Nodes::to_toml(&safekeepers)).unwrap();
        let pageserver = (free_address(), free_address());
        let issuer = Issuer::generate();
        let mut storage = Storage {
            dir,
            postgres_dir,
            superuser,
            issuer,
            safekeepers,
            pageserver,
            http: reqwest::Client::new(),
            imported: Value::Null,
            running: Vec::new(),
        };

        storage.running = (0..3).map(|index| storage.start_safekeeper(index)).collect();
        storage.start_pageserver();

        let path = format!("timelines/{MAIN}/import");
        storage.imported = storage
            .call(reqwest::Method::PUT, &storage.pageserver.1, &path, Some(storage.initdb().into()))
            .await;
        storage.create_on_safekeepers(MAIN, 1, &storage.imported).await;
        storage
    }

    /// `at` says where the timeline begins: at its `lsn`, behind the record that starts at its
    /// `prev_record_lsn`.
    async fn create_on_safekeepers(&self, timeline: TimelineId, pg_timeline: u32, at: &Value) {
        let mut members = Vec::new();
        for node in &self.safekeepers {
            let status = self.call(reqwest::Method::GET, &node.listen_http, "status", None).await;
            members.push(json!({ "node_id": node.node_id, "incarnation": status["incarnation"] }));
        }

        let body = json!({
            "start_lsn": at["lsn"],
            "prev_record_lsn": at["prev_record_lsn"],
            "system_id": self.imported["system_id"],
            "wal_segment_size": self.imported["wal_segment_size"],
            "postgres_version": compute_ctl::check_postgres(&self.postgres_dir).unwrap().major,
            "pg_timeline_id": pg_timeline,
            "configuration": { "generation": 1, "members": members },
        });
        for node in &self.safekeepers {
            self.call(
                reqwest::Method::PUT,
                &node.listen_http,
                &format!("timelines/{timeline}"),
                Some(body.to_string().into()),
            )
            .await;
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn token_file(&self, name: &str, scope: Scope, timeline: Option<TimelineId>) -> PathBuf {
        let path = self.path(&format!("{name}.token"));
        fs::write(&path, self.issuer.issue(name, scope, TENANT, timeline, 3600)).unwrap();
        path
    }

    fn safekeepers_file(&self) -> PathBuf {
        self.path("safekeepers.toml")
    }

    fn role_config(&self, name: &str, node: u32, pg: &str, http: &str) -> Value {
        let token_file = self.token_file(name, Scope::Storage, None);
        json!({
            "node_id": node,
            "tenant_id": TENANT,
            "auth_public_key": self.issuer.verifier(TENANT).to_hex(),
            "token_file": token_file,
            "data_dir": self.path(name),
            "listen_pg": pg,
            "listen_http": http,
        })
    }

    fn start_safekeeper(&self, index: usize) -> Safekeeper {
        let Node { node_id, listen_pg, listen_http } = &self.safekeepers[index];
        let mut config =
            self.role_config(&format!("safekeeper-{node_id}"), node_id.0, listen_pg, listen_http);
        config["safekeepers_file"] = json!(self.safekeepers_file());
        config["disk_reserve_bytes"] = json!(0);

        let stop = CancellationToken::new();
        let running = safekeeper::run(serde_json::from_value(config).unwrap(), stop.clone());
        // Otherwise a safekeeper that cannot start shows only as a timeout elsewhere.
        let run = tokio::spawn(async { running.await.inspect_err(|error| eprintln!("{error:#}")) });
        Safekeeper { run, stop }
    }

    fn start_pageserver(&self) {
        let mut config = self.role_config("pageserver", 4, &self.pageserver.0, &self.pageserver.1);
        config["safekeepers_file"] = json!(self.safekeepers_file());
        config["object_store"] = json!(format!("file://{}", self.path("objects").display()));
        tokio::spawn(pageserver::run(
            serde_json::from_value(config).unwrap(),
            None,
            CancellationToken::new(),
        ));
    }

    /// Calls a management API, after waiting until the role listens.
    async fn call(
        &self,
        method: reqwest::Method,
        address: &str,
        path: &str,
        body: Option<reqwest::Body>,
    ) -> Value {
        let token = self.issuer.issue("test", Scope::Admin, TENANT, None, 60);

        let deadline = tokio::time::Instant::now() + TIMEOUT;
        while tokio::net::TcpStream::connect(address).await.is_err() {
            assert!(tokio::time::Instant::now() < deadline, "{address} does not listen");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        let mut request =
            self.http.request(method, format!("http://{address}/v1/{path}")).bearer_auth(token);
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body);
        }

        let answer = request.send().await.unwrap();
        let status = answer.status();
        let text = answer.text().await.unwrap();
        assert!(status.is_success(), "{path}: {status}: {text}");
        serde_json::from_str(&text).unwrap()
    }

    fn initdb(&self) -> Vec<u8> {
        let scratch = self.path("initdb");
        let password = self.path("password");
        fs::create_dir(&scratch).unwrap();
        fs::write(&password, PASSWORD).unwrap();

        let mut command = Command::new(self.postgres_dir.join("bin/initdb"));
        command.args([
            "--username",
            self.superuser,
            "--encoding=UTF8",
            "--locale=C",
            "--no-sync",
            "--auth=trust",
        ]);
        command
            .arg(format!("--pwfile={}", password.display()))
            .arg("--pgdata")
            .arg(scratch.join("data"))
            .current_dir("/");

        if fs::metadata("/proc/self").unwrap().uid() == 0 {
            let ids = |flag| {
                String::from_utf8(
                    Command::new("id").args([flag, "postgres"]).output().unwrap().stdout,
                )
                .unwrap()
                .trim()
                .parse()
                .unwrap()
            };
            let uid = ids("-u");
            let gid = ids("-g");
            chown(&scratch, Some(uid), Some(gid)).unwrap();
            command.uid(uid).gid(gid);
        }

        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        if self.superuser == compute_ctl::OWN_ROLE {
            projects::create_roles(&self.postgres_dir, &scratch.join("data"));
        }

        let mut tar = tar::Builder::new(Vec::new());
        tar.append_dir_all(".", scratch.join("data")).unwrap();
        tar.into_inner().unwrap()
    }

    /// Starts a compute in a process of its own. `name` is its endpoint and its local directory.
    fn compute(&self, name: &str, generation: u32, hydrate: Hydrate) -> Compute {
        self.compute_on(MAIN, 1, name, generation, hydrate)
    }

    fn compute_on(
        &self,
        timeline: TimelineId,
        pg_timeline: u32,
        name: &str,
        generation: u32,
        hydrate: Hydrate,
    ) -> Compute {
        self.spawn(self.compute_config(timeline, pg_timeline, name, generation, hydrate))
    }

    fn compute_config(
        &self,
        timeline: TimelineId,
        pg_timeline: u32,
        name: &str,
        generation: u32,
        hydrate: Hydrate,
    ) -> Config {
        let endpoint_dir = self.path(&format!("{name}-notes"));
        fs::create_dir_all(&endpoint_dir).unwrap();
        let config = json!({
            "endpoint_id": name,
            "generation": generation,
            "tenant_id": TENANT,
            "timeline_id": timeline,
            "pg_timeline_id": pg_timeline,
            "auth_public_key": self.issuer.verifier(TENANT).to_hex(),
            "token_file": self.token_file(name, Scope::Compute, Some(timeline)),
            "listen_pg": free_address(),
            "listen_http": free_address(),
            "local_dir": self.path(name),
            "postgres_dir": self.postgres_dir,
            "superuser": self.superuser,
            "hydrate": hydrate,
            "safekeepers_file": self.safekeepers_file(),
            "endpoint_dir": endpoint_dir,
            // Set only once: a cluster with prepared transactions must also start without it.
            "settings": if generation == 1 {
                json!({ "max_prepared_transactions": "5" })
            } else {
                json!({})
            },
            "pageserver": { "listen_pg": self.pageserver.0, "listen_http": self.pageserver.1 },
        });
        serde_json::from_value(config).unwrap()
    }

    fn spawn(&self, config: Config) -> Compute {
        Compute { process: self.command(&config).spawn().unwrap(), config }
    }

    fn command(&self, config: &Config) -> Command {
        let file = self.path(&format!("{}.json", config.endpoint_id));
        fs::write(&file, serde_json::to_string(config).unwrap()).unwrap();
        // Another user may be unable to reach this program by its path.
        let mut command = Command::new("/proc/self/exe");
        command.args(["--exact", "compute_process", "--nocapture"]).env(CHILD, &file);
        command
    }

    async fn running(&self, compute: &mut Compute) -> tokio_postgres::Client {
        self.await_running(compute).await;
        compute.connect().await
    }

    async fn status(&self, compute: &Compute) -> Status {
        let status = self.call(reqwest::Method::GET, &compute.config.listen_http, "status", None);
        serde_json::from_value(status.await).unwrap()
    }

    async fn await_running(&self, compute: &mut Compute) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            assert_eq!(
                compute.process.try_wait().unwrap(),
                None,
                "the compute ended while it was to start"
            );

            let status = self.status(compute).await;
            if status.state == State::Running {
                eprintln!("{}: {:?}", status.endpoint_id, status.start);
                return;
            }
            assert!(tokio::time::Instant::now() < deadline, "{status:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Stops the safekeepers before their directories are deleted, because a failed write would end the
/// whole test process.
impl Drop for Storage {
    fn drop(&mut self) {
        self.running.iter().for_each(|safekeeper| safekeeper.stop.cancel());
        let ended =
            futures::future::join_all(self.running.drain(..).map(|safekeeper| safekeeper.run));
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(ended));
    }
}

struct Compute {
    config: Config,
    process: Child,
}

impl Compute {
    async fn connect(&self) -> tokio_postgres::Client {
        self.connect_to("postgres").await
    }

    async fn connect_to(&self, database: &str) -> tokio_postgres::Client {
        let (host, port) = self.config.listen_pg.rsplit_once(':').unwrap();
        let url = format!(
            "host={host} port={port} user=postgres password={PASSWORD} dbname={database} \
             connect_timeout=10"
        );
        let (client, connection) =
            tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    async fn exit_code(mut self) -> Option<i32> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().unwrap() {
                return status.code();
            }
            assert!(tokio::time::Instant::now() < deadline, "the compute does not end");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn stop(self, storage: &Storage) {
        storage.call(reqwest::Method::POST, &self.config.listen_http, "stop", None).await;
        assert_eq!(self.exit_code().await, Some(0));
    }

    /// `kill -9`
    async fn crash(mut self) {
        self.process.kill().unwrap();
        assert_eq!(self.exit_code().await, None);
    }
}

/// A test that fails leaves nothing behind.
impl Drop for Compute {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let _ = compute_ctl::clean_up_after(&self.config.local_dir);
        }
    }
}

/// Not a test, but the entry point of the compute processes. The tests start this same program and
/// tell it to run only this function.
#[test]
fn compute_process() {
    let Some(file) = std::env::var_os(CHILD) else { return };
    let config: Config = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
    postgres_dir();

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let outcome = runtime.block_on(compute_ctl::run(config, CancellationToken::new()));
    std::process::exit(outcome.map_or_else(|error| compute_ctl::exit_code(&error).into(), |()| 0));
}

async fn number(client: &tokio_postgres::Client, sql: &str) -> i64 {
    client.query_one(sql, &[]).await.unwrap_or_else(|error| panic!("{sql}: {error:?}")).get(0)
}

fn postgres_dir() -> PathBuf {
    let level = std::env::var("VARVE_LOG").ok().and_then(|level| level.parse().ok());
    let _ = tracing_subscriber::fmt()
        .with_max_level(level.unwrap_or(tracing::Level::INFO))
        .with_test_writer()
        .try_init();
    let dir = std::env::var_os("VARVE_TEST_POSTGRES");
    dir.expect(
        "VARVE_TEST_POSTGRES is not set: run ./test, or set it to what 'vendor/postgres/build \
         --tests' prints",
    )
    .into()
}

async fn cluster_lifecycle(hydrate: Hydrate) {
    let postgres_dir = postgres_dir();
    let storage = Storage::start(postgres_dir).await;

    let mut first = storage.compute("a", 1, hydrate);
    let client = storage.running(&mut first).await;
    client
        .batch_execute(
            "CREATE TABLE t (a int PRIMARY KEY, b text); INSERT INTO t SELECT i, repeat('x', 100) \
             FROM generate_series(1, 5000) i;
             CREATE SEQUENCE s; CREATE UNLOGGED TABLE u (a int PRIMARY KEY); INSERT INTO u VALUES \
             (1)",
        )
        .await
        .unwrap();
    assert_eq!(number(&client, "SELECT nextval('s')").await, 1);

    first.crash().await;

    let mut second = storage.compute("a", 2, hydrate);
    let client = storage.running(&mut second).await;
    assert_eq!(number(&client, "SELECT count(*) FROM t").await, 5000);

    // H-P15: emptied, and usable, index and all.
    assert_eq!(number(&client, "SELECT count(*) FROM u").await, 0);
    client.batch_execute("INSERT INTO u VALUES (1)").await.unwrap();

    // As after any crash of Postgres, numbers are skipped and none comes twice.
    let next = number(&client, "SELECT nextval('s')").await;
    assert!(next > 1, "{next}");

    for sql in ["ALTER SYSTEM SET work_mem = '77MB'", "DELETE FROM t WHERE a > 4000", "VACUUM t"] {
        client.batch_execute(sql).await.unwrap();
    }
    let next = number(&client, "SELECT nextval('s')").await;

    second.stop(&storage).await;

    let mut third = storage.compute("a", 3, hydrate);
    let client = storage.running(&mut third).await;
    assert_eq!(number(&client, "SELECT count(*) FROM t").await, 4000);

    // H-D35: a clean stop skips no number, and what comes after it survives a crash.
    let after_stop = number(&client, "SELECT nextval('s')").await;
    assert_eq!(after_stop, next + 1);
    assert_eq!(client.query_one("SHOW work_mem", &[]).await.unwrap().get::<_, String>(0), "77MB");

    third.crash().await;

    let mut fourth = storage.compute("a", 4, hydrate);
    let client = storage.running(&mut fourth).await;
    assert!(number(&client, "SELECT nextval('s')").await > after_stop);

    // H-D26: the old one ends for good, with a reason, and takes its Postgres with it.
    let mut fifth = storage.compute("b", 5, hydrate);
    let new_client = storage.running(&mut fifth).await;
    let address = fourth.config.listen_pg.clone();
    assert_eq!(fourth.exit_code().await, Some(compute_ctl::EXIT_FENCED.into()));
    assert!(client.batch_execute("SELECT 1").await.is_err());
    assert!(TcpListener::bind(address).is_ok(), "nobody listens there any more");

    new_client.batch_execute("INSERT INTO t VALUES (9999, '')").await.unwrap();
    fifth.stop(&storage).await;
    assert!(!is_mounted(&storage.path("b")) && !is_mounted(&storage.path("a")));
}

fn is_mounted(below: &Path) -> bool {
    fs::read_to_string("/proc/self/mounts").unwrap().lines().any(|mount| {
        mount.split(' ').nth(1).is_some_and(|point| Path::new(point).starts_with(below))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_directory() {
    cluster_lifecycle(Hydrate::Eager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fuse_mount() {
    cluster_lifecycle(Hydrate::Lazy).await;
}

/// State that is stored in unusual ways survives a crash: tablespaces, prepared transactions, and
/// databases created with either strategy.
async fn odd_places(hydrate: Hydrate) {
    let postgres_dir = postgres_dir();
    let storage = Storage::start(postgres_dir).await;

    let mut first = storage.compute("a", 1, hydrate);
    let client = storage.running(&mut first).await;

    // Postgres's own directory is the only place that its user can surely write to.
    let location = storage.path("a").join("tmp/space");
    for sql in [
        "CREATE TABLE t (a int)",
        &format!("COPY t FROM PROGRAM 'mkdir {}'", location.display()),
        &format!("CREATE TABLESPACE space LOCATION '{}'", location.display()),
        &format!("COPY t FROM PROGRAM 'mkdir {}-2'", location.display()),
        &format!("CREATE TABLESPACE empty LOCATION '{}-2'", location.display()),
        "CREATE TABLE s (a int) TABLESPACE space",
        "INSERT INTO s SELECT generate_series(1, 1000)",
        "CREATE DATABASE copied STRATEGY file_copy",
        "CREATE DATABASE logged STRATEGY wal_log TABLESPACE space",
        "BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'",
    ] {
        client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    first.crash().await;

    let mut second = storage.compute("a", 2, hydrate);
    let client = storage.running(&mut second).await;

    // H-P9: a tablespace survives, although its location is gone, also if there is nothing in it.
    assert!(!location.exists());
    assert_eq!(number(&client, "SELECT count(*) FROM s").await, 1000);
    // H-P5: without room for it Postgres would refuse to start.
    assert_eq!(number(&client, "SELECT count(*) FROM t").await, 0);

    for sql in [
        "COMMIT PREPARED 'p'",
        "CREATE TABLE e (a int) TABLESPACE empty",
        "INSERT INTO e VALUES (1)",
        "DROP TABLE s, e",
    ] {
        client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }
    assert_eq!(number(&client, "SELECT count(*) FROM t").await, 1);
    for database in ["copied", "logged"] {
        let other = second.connect_to(database).await;
        assert!(number(&other, "SELECT count(*) FROM pg_class").await > 400);
    }

    for sql in [
        "DROP DATABASE logged",
        "DROP DATABASE copied",
        "DROP TABLESPACE space",
        "DROP TABLESPACE empty",
    ] {
        client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    second.stop(&storage).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn odd_places_in_a_plain_directory() {
    odd_places(Hydrate::Eager).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn odd_places_in_a_fuse_mount() {
    odd_places(Hydrate::Lazy).await;
}

/// Without a quorum nothing is acknowledged, the reason is shown, and a stop does not wait for
/// ever.
#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_goes_and_comes_back() {
    let postgres_dir = postgres_dir();
    let mut storage = Storage::start(postgres_dir).await;
    let mut first = storage.compute("a", 1, Hydrate::Auto);
    let client = storage.running(&mut first).await;
    client.batch_execute("CREATE TABLE t AS SELECT 1 AS a").await.unwrap();

    for safekeeper in storage.running.drain(1..) {
        safekeeper.stop.cancel();
        safekeeper.run.await.unwrap().unwrap();
    }

    let waiting =
        tokio::spawn(async move { client.batch_execute("INSERT INTO t VALUES (2)").await });
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let status =
            storage.call(reqwest::Method::GET, &first.config.listen_http, "status", None).await;
        if status["reason"].as_str().is_some_and(|reason| reason.contains("quorum")) {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "{status}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!waiting.is_finished());

    storage.call(reqwest::Method::POST, &first.config.listen_http, "stop", None).await;
    assert_eq!(first.exit_code().await, Some(1), "a stop that could not save everything says so");
    assert!(waiting.await.unwrap().is_err());

    storage.running.extend([storage.start_safekeeper(1), storage.start_safekeeper(2)]);
    let mut second = storage.compute("a", 2, Hydrate::Auto);
    let client = storage.running(&mut second).await;
    // What was never acknowledged may be there or not.
    assert_eq!(number(&client, "SELECT min(a)::bigint FROM t").await, 1);
    second.stop(&storage).await;
}

/// One backend that is killed (out of memory, say) ends all of Postgres. Its compute ends with it
/// at once, whatever the connection between them looked like.
#[tokio::test(flavor = "multi_thread")]
async fn a_postgres_that_crashes_takes_its_compute_along() {
    let postgres_dir = postgres_dir();
    let storage = Storage::start(postgres_dir).await;
    let mut first = storage.compute("a", 1, Hydrate::Auto);
    let client = storage.running(&mut first).await;
    client.batch_execute("CREATE TABLE t (a int)").await.unwrap();

    let victim = first.connect().await;
    let writer = first.connect().await;
    let writing = tokio::spawn(async move {
        let mut acknowledged = 0;
        while writer.batch_execute("INSERT INTO t VALUES (1)").await.is_ok() {
            acknowledged += 1;
        }
        acknowledged
    });

    let pid = number(&victim, "SELECT pg_backend_pid()::bigint").await;
    tokio::time::sleep(Duration::from_millis(200)).await;

    let killed_at = std::time::Instant::now();
    assert!(Command::new("kill").args(["-9", &pid.to_string()]).status().unwrap().success());
    assert_eq!(first.exit_code().await, Some(1), "anything but a takeover");
    assert!(killed_at.elapsed() < Duration::from_secs(20), "{:?}", killed_at.elapsed());

    let mut second = storage.compute("a", 2, Hydrate::Auto);
    let client = storage.running(&mut second).await;
    assert!(number(&client, "SELECT count(*) FROM t").await >= writing.await.unwrap());
    second.stop(&storage).await;
}

/// H-P8: a branch has a Postgres timeline of its own. H-P6c: it leaves its parent's subscriptions
/// alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_branch_is_another_cluster() {
    let postgres_dir = postgres_dir();
    let storage = Storage::start(postgres_dir).await;
    let mut parent = storage.compute("parent", 1, Hydrate::Auto);
    let client = storage.running(&mut parent).await;

    for sql in [
        "CREATE TABLE t AS SELECT 1 AS a",
        "CREATE SUBSCRIPTION s CONNECTION 'host=127.0.0.1 port=1' PUBLICATION p WITH (connect = \
         false, slot_name = 'precious')",
        "ALTER SUBSCRIPTION s ENABLE",
        "CHECKPOINT",
    ] {
        client.batch_execute(sql).await.unwrap();
    }

    let lsn: String =
        client.query_one("SELECT pg_current_wal_flush_lsn()::text", &[]).await.unwrap().get(0);
    client.batch_execute("INSERT INTO t VALUES (2)").await.unwrap();

    let branch = TimelineId([3; 16]);
    let at = storage
        .call(
            reqwest::Method::GET,
            &storage.safekeepers[0].listen_http,
            &format!("timelines/{MAIN}/boundary?lsn={lsn}"),
            None,
        )
        .await;

    let ancestor =
        json!({ "timeline_id": MAIN, "lsn": at["lsn"], "prev_record_lsn": at["prev_record_lsn"] });
    let body = json!({ "pg_timeline_id": 2, "ancestor": ancestor }).to_string();

    storage
        .call(
            reqwest::Method::PUT,
            &storage.pageserver.1,
            &format!("timelines/{branch}"),
            Some(body.into()),
        )
        .await;
    storage.create_on_safekeepers(branch, 2, &at).await;

    let mut child = storage.compute_on(branch, 2, "child", 1, Hydrate::Auto);
    let on_branch = storage.running(&mut child).await;
    assert_eq!(number(&on_branch, "SELECT count(*) FROM t").await, 1);
    assert_eq!(
        number(&on_branch, "SELECT timeline_id::bigint FROM pg_control_checkpoint()").await,
        2
    );
    assert_eq!(
        number(
            &on_branch,
            "SELECT count(*) FROM pg_subscription WHERE subenabled OR subslotname IS NOT NULL"
        )
        .await,
        0
    );

    on_branch.batch_execute("INSERT INTO t VALUES (3), (4)").await.unwrap();
    on_branch.batch_execute("ALTER SUBSCRIPTION s SET (slot_name = 'own')").await.unwrap();
    child.crash().await;

    let mut child = storage.compute_on(branch, 2, "child", 2, Hydrate::Auto);
    let on_branch = storage.running(&mut child).await;
    assert_eq!(number(&on_branch, "SELECT count(*) FROM t").await, 3);
    assert_eq!(
        number(&on_branch, "SELECT count(*) FROM pg_subscription WHERE subslotname = 'own'").await,
        1,
        "it is detached only once"
    );

    assert_eq!(number(&client, "SELECT count(*) FROM t").await, 2);
    assert_eq!(
        number(
            &client,
            "SELECT count(*) FROM pg_subscription WHERE subenabled AND subslotname = 'precious'"
        )
        .await,
        1
    );

    child.stop(&storage).await;
    parent.stop(&storage).await;
}
