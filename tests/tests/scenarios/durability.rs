//! Anything may be killed, and its local files deleted: nothing acknowledged is lost, doubled or
//! invented.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bucket::testing::{BUCKET, Weed};
use harness::{Cluster, Ledger, eventually, free_port, postgres_tool};
use tempfile::TempDir;

/// Checks TPC-B's own invariant, and all indexes against their tables.
fn check_pgbench(cluster: &Cluster, url: &str) {
    let sums = "SELECT (SELECT sum(abalance) FROM pgbench_accounts) = (SELECT sum(bbalance) FROM \
                pgbench_branches)
                   AND (SELECT sum(bbalance) FROM pgbench_branches) = (SELECT sum(tbalance) FROM \
                pgbench_tellers)
                   AND (SELECT coalesce(sum(delta), 0) FROM pgbench_history) = (SELECT \
                sum(bbalance) FROM pgbench_branches)";
    assert_eq!(cluster.sql("main", sums), "t", "pgbench's balances agree");

    cluster.sql("main", "CREATE EXTENSION IF NOT EXISTS amcheck");
    postgres_tool("pg_amcheck", &["--heapallindexed", "--parent-check", url]);
}

fn pgbench_in_background(url: &str) -> std::process::Child {
    let program = harness::postgres_dir().join("bin/pgbench");
    let mut command = Command::new(program);
    command
        .args(["-n", "-c", "4", "-T", "600", url])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.spawn().expect("pgbench starts")
}

async fn compute_killed_under_load(arguments: &[&str], environment: Vec<(String, String)>) {
    let cluster = Cluster::start_with(arguments, environment);
    let mut url = cluster.url("main");
    postgres_tool("pgbench", &["-i", "-s", "3", "-q", &url]);

    for _ in 0..2 {
        let ledger = Ledger::start(&url, 4).await;
        let mut pgbench = pgbench_in_background(&url);
        ledger.progress(200).await;

        cluster.lose("endpoint-main");
        pgbench.wait().expect("pgbench ends with its connections");
        url = cluster.url("main");

        ledger.check(&url).await;
        check_pgbench(&cluster, &url);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_compute_loses_nothing_acknowledged() {
    compute_killed_under_load(&[], Vec::new()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_compute_loses_nothing_without_fuse() {
    compute_killed_under_load(&["--hydrate", "eager"], Vec::new()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn safekeepers_come_and_go() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let ledger = Ledger::start(&url, 4).await;
    ledger.progress(50).await;

    cluster.kill("safekeeper-1");
    ledger.progress(200).await;
    assert_eq!(ledger.errors(), Vec::<String>::new(), "no client notices one dead safekeeper");

    cluster.kill("safekeeper-2");
    // What was in flight may still be acknowledged; then nothing may be.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let waiting = ledger.acknowledged();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(ledger.acknowledged(), waiting, "nothing is acknowledged without a majority");
    assert_eq!(ledger.errors(), Vec::<String>::new(), "writes wait, they do not fail");

    cluster.varve(&["up"]);
    ledger.progress(100).await;

    ledger.check(&url).await;
    eventually("the returned safekeepers have caught up", || {
        let status = cluster.json(&["status"]);
        let views = status["timelines"][0]["safekeepers"].as_array().cloned().unwrap_or_default();
        views.len() == 3
            && views.iter().all(|view| {
                view["flush_lsn"] == views[0]["flush_lsn"]
                    && view["commit_lsn"] == views[0]["flush_lsn"]
            })
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_safekeeper_has_no_vote() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let ledger = Ledger::start(&url, 2).await;
    ledger.progress(50).await;

    cluster.lose("safekeeper-1");
    cluster.varve(&["up"]);
    ledger.progress(100).await;

    let code = cluster.output(&["doctor"]).status.code();
    assert_eq!(code, Some(1), "doctor reports the lost disk");
    let problems = cluster.problems();
    assert!(problems.contains("lost its disk"), "{problems}");

    // The two other members are a majority. One of them and the wiped one are not.
    cluster.kill("safekeeper-2");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let waiting = ledger.acknowledged();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(ledger.acknowledged(), waiting, "a wiped safekeeper acknowledges nothing");

    cluster.varve(&["up"]);
    ledger.progress(50).await;
    ledger.check(&url).await;
}

/// The members change twice under load. In the end only the third disk is still one of those that
/// the quorum began with.
#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_safekeeper_votes_again() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    cluster.varve(&["branch", "create", "idle"]);
    let ledger = Ledger::start(&url, 4).await;

    for node in ["1", "2"] {
        ledger.progress(100).await;
        let id = format!("safekeeper-{node}");
        cluster.lose(&id);
        cluster.varve(&["up"]);
        cluster.varve(&["safekeeper", "replace", node]);
        assert!(
            cluster
                .json(&["safekeeper", "list"])
                .as_array()
                .expect("a list")
                .iter()
                .all(|member| member["state"] == "member")
        );

        // Now the new disk is needed for a majority.
        cluster.kill("safekeeper-3");
        ledger.progress(100).await;
        cluster.varve(&["up"]);
    }

    assert_eq!(ledger.errors(), Vec::<String>::new(), "no client notices a change of the members");
    let (code, message) = cluster.refused(&["safekeeper", "replace", "1"]);
    assert!(code == 1 && message.contains("nothing to replace"), "{message}");

    cluster.lose("endpoint-main");
    ledger.check(&cluster.url("main")).await;
    assert_eq!(cluster.sql("idle", "SELECT count(*) > 0 FROM pg_class"), "t");
}

/// The quorum grows to five and shrinks to three of which two are new, while a compute writes.
#[tokio::test(flavor = "multi_thread")]
async fn safekeepers_come_and_go_under_load() {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    cluster.varve(&["branch", "create", "idle"]);
    let (code, message) = cluster.refused(&["safekeeper", "remove", "1"]);
    assert!(code == 1 && message.contains("safekeeper add"), "{message}");

    let ledger = Ledger::start(&url, 4).await;
    for _ in 0..2 {
        cluster.varve(&["safekeeper", "add"]);
        ledger.progress(100).await;
    }

    cluster.kill("safekeeper-1");
    cluster.kill("safekeeper-2");
    ledger.progress(100).await;

    cluster.varve(&["safekeeper", "remove", "1"]);
    let left = cluster.json(&["safekeeper", "remove", "2"]);
    assert!(
        left.as_array().expect("a list").iter().all(|member| member["state"] == "member"),
        "{left}"
    );
    assert!(!cluster.dir.join("safekeeper-2").exists());

    // Each of the new ones is needed for a majority now.
    cluster.kill("safekeeper-3");
    ledger.progress(100).await;
    cluster.varve(&["up"]);

    assert_eq!(ledger.errors(), Vec::<String>::new(), "no client notices a change of the members");
    assert_eq!(cluster.problems(), "[]");

    cluster.lose("endpoint-main");
    ledger.check(&cluster.url("main")).await;
    assert_eq!(cluster.sql("idle", "SELECT count(*) > 0 FROM pg_class"), "t");
}

/// WAL goes to the object store and leaves the safekeepers; the past can still be reached, and
/// stock tools read it.
#[tokio::test(flavor = "multi_thread")]
async fn archived_wal_leaves_the_safekeepers() {
    let cluster = Cluster::start(&[]);
    cluster.configure("safekeeper", "wal_keep_bytes = 0");

    cluster.sql("main", "CREATE TABLE t (a int, filler text); INSERT INTO t VALUES (1, 'first')");
    let early = cluster.varve(&["lsn"]);
    cluster.sql(
        "main",
        "INSERT INTO t SELECT g, repeat(md5(g::text), 20) FROM generate_series(2, 60000) g; \
         SELECT pg_switch_wal()",
    );

    let timeline = cluster.json(&["status"])["timelines"][0]["timeline_id"]
        .as_str()
        .expect("an id")
        .to_owned();
    let local =
        |node: u32| cluster.dir.join(format!("safekeeper-{node}/data/timelines/{timeline}"));
    let segments = |node: u32| {
        std::fs::read_dir(local(node))
            .expect("a directory")
            .filter(|entry| entry.as_ref().expect("a file").file_name().len() == 24)
            .count()
    };

    eventually("old segments are gone from every safekeeper", || {
        (1..=3).all(|node| segments(node) <= 2)
    });

    assert_eq!(cluster.sql_at("main", &early, "SELECT count(*) FROM t"), "1");
    let verified = cluster.json(&["archive", "verify"]);
    assert!(verified["segments"].as_u64().is_some_and(|count| count >= 3), "{verified}");
}

async fn pageserver_lost_under_load(arguments: &[&str], environment: Vec<(String, String)>) {
    let cluster = Cluster::start_with(arguments, environment);
    let url = cluster.url("main");
    postgres_tool("pgbench", &["-i", "-s", "3", "-q", &url]);
    let ledger = Ledger::start(&url, 4).await;

    for _ in 0..2 {
        ledger.progress(100).await;
        cluster.lose("pageserver");
        ledger.progress(100).await;
        cluster.varve(&["up"]);
    }

    ledger.progress(100).await;
    assert_eq!(ledger.errors(), Vec::<String>::new());

    cluster.lose("endpoint-main");
    let url = cluster.url("main");
    ledger.check(&url).await;
    check_pgbench(&cluster, &url);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_pageserver_comes_back_from_the_object_store() {
    pageserver_lost_under_load(&[], Vec::new()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pageserver_killed_while_it_writes_and_merges_layers_loses_nothing() {
    let cluster = Cluster::start(&[]);
    // Layers of 1 MiB instead of 96: something is being written, uploaded or merged at any moment.
    cluster.configure("pageserver", "limits = { layer_mib = 1 }");

    let url = cluster.url("main");
    postgres_tool("pgbench", &["-i", "-s", "2", "-q", &url]);
    let ledger = Ledger::start(&url, 4).await;
    let mut pgbench = pgbench_in_background(&url);

    for round in 0..6 {
        ledger.progress(300).await;
        tokio::time::sleep(Duration::from_millis(37 * round)).await;
        cluster.kill("pageserver");
        if round % 2 == 1 {
            cluster.delete_local_dir("pageserver");
        }
        cluster.varve(&["up"]);
    }

    cluster.lose("endpoint-main");
    pgbench.wait().expect("pgbench ends with its connections");
    let url = cluster.url("main");
    ledger.check(&url).await;
    check_pgbench(&cluster, &url);
}

#[tokio::test(flavor = "multi_thread")]
async fn everything_killed_at_once_comes_back() {
    let cluster = Cluster::start(&[]);
    let ledger = Ledger::start(&cluster.url("main"), 4).await;
    ledger.progress(200).await;

    for id in [
        "safekeeper-1",
        "safekeeper-2",
        "safekeeper-3",
        "pageserver",
        "endpoint-main",
        "control-plane",
    ] {
        // `varve status` needs the control plane, which goes last.
        cluster.kill(id);
    }

    cluster.varve(&["up"]);
    ledger.check(&cluster.url("main")).await;
}

/// A second compute for the endpoint of `main`, as a control plane on another machine would start
/// it.
struct Twin {
    process: Child,
    url: String,
    dir: TempDir,
}

impl Twin {
    /// Returns once it accepts connections. Its configuration is that of the first compute with
    /// other ports, and then changed by `edit`.
    async fn start(cluster: &Cluster, url: &str, edit: impl Fn(String) -> String) -> Twin {
        let config = std::fs::read_to_string(cluster.dir.join("endpoint-main/config.toml"))
            .expect("the endpoint's configuration");
        let dir = tempfile::Builder::new()
            .prefix("varve-twin-")
            .tempdir_in(cluster.dir.parent().expect("a parent"))
            .expect("a directory");
        std::fs::set_permissions(dir.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .expect("permissions");

        let pg = free_port();
        let http = free_port();
        let config: Vec<String> = config
            .lines()
            .map(|line| match line.split(" = ").next() {
                Some("listen_pg") if !line.contains('{') => {
                    format!("listen_pg = \"127.0.0.1:{pg}\"")
                }
                Some("listen_http") => format!("listen_http = \"127.0.0.1:{http}\""),
                Some("local_dir") => {
                    format!("local_dir = \"{}\"", dir.path().join("local").display())
                }
                Some("generation") => "generation = 1000".into(),
                _ => line.into(),
            })
            .take_while(|line| !line.starts_with('['))
            .chain(config.lines().skip_while(|line| !line.starts_with('[')).map(str::to_owned))
            .collect();

        let config_file = dir.path().join("config.toml");
        std::fs::write(&config_file, edit(config.join("\n"))).expect("the twin's configuration");

        let first = &cluster.process("endpoint-main")["pid"];
        let binary = std::fs::read_link(format!("/proc/{first}/exe")).expect("the varve program");
        let log = std::fs::File::create(dir.path().join("log")).expect("a log");
        let process = Command::new(binary)
            .args(["compute", "--config"])
            .arg(&config_file)
            .stderr(log)
            .spawn()
            .expect("the twin starts");
        let address =
            url.split('@').nth(1).and_then(|rest| rest.split('/').next()).expect("host and port");
        let twin = Twin { process, url: url.replace(address, &format!("127.0.0.1:{pg}")), dir };

        let deadline = std::time::Instant::now() + harness::TIMEOUT;
        while Cluster::connect(&twin.url).await.is_err() {
            let log = || std::fs::read_to_string(twin.dir.path().join("log")).unwrap_or_default();
            assert!(
                std::time::Instant::now() < deadline,
                "the twin accepts connections:\n{}",
                log()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        twin
    }
}

impl Drop for Twin {
    fn drop(&mut self) {
        // SAFETY: the process is our own child.
        unsafe { libc::kill(self.process.id() as i32, libc::SIGTERM) };
        self.process.wait().expect("the twin ends");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_computes_one_can_commit() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    let url = cluster.url("main");
    let ledger = Ledger::start(&url, 2).await;
    ledger.progress(50).await;

    let first = format!("/proc/{}/cwd", cluster.process("endpoint-main")["pid"]);
    let twin = Twin::start(&cluster, &url, |config| config).await;
    eventually("the first compute has ended", || !Path::new(&first).exists());
    ledger.check(&twin.url).await;

    // If the first compute were restarted, it would take the branch back, and so on for ever
    // (hazard H-D26).
    let named = || cluster.problems().contains("another compute has taken over");
    eventually("it is left alone, and that is said", named);
    assert_eq!(cluster.process("endpoint-main")["running"], false);
}

/// A compute is cut off from all safekeepers, and another one takes over. Late answers may still
/// let the first one acknowledge commits that its successor has found, but no others.
#[tokio::test(flavor = "multi_thread")]
async fn a_compute_that_was_cut_off_promises_nothing_that_its_successor_lacks() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    let (cut, silent) = tokio::sync::watch::channel(false);
    let mut nodes_toml = std::fs::read_to_string(cluster.dir.join("safekeepers.toml"))
        .expect("where the safekeepers are");

    for node in 1..=3 {
        let address = cluster.process(&format!("safekeeper-{node}"))["listen_pg"]
            .as_str()
            .expect("an address")
            .to_owned();
        nodes_toml =
            nodes_toml.replace(&address, &harness::line(&cluster.dir, &address, silent.clone()));
    }
    std::fs::write(cluster.dir.join("lines.toml"), nodes_toml).expect("a file");

    cluster.configure(
        "compute",
        &format!("safekeepers_file = \"{}\"", cluster.dir.join("lines.toml").display()),
    );

    let url = cluster.url("main");
    let ledger = Ledger::start(&url, 4).await;
    ledger.progress(50).await;

    cut.send_replace(true);
    let first = format!("/proc/{}/cwd", cluster.process("endpoint-main")["pid"]);
    let twin =
        Twin::start(&cluster, &url, |config| config.replace("lines.toml", "safekeepers.toml"))
            .await;
    Cluster::connect(&twin.url)
        .await
        .expect("a connection")
        .batch_execute("CREATE TABLE successor ()")
        .await
        .expect("a commit");
    assert!(
        Path::new(&first).exists() && ledger.errors().is_empty(),
        "the first compute waits and knows nothing"
    );

    cut.send_replace(false);
    eventually("the first compute has ended", || !Path::new(&first).exists());
    ledger.check(&twin.url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_of_it_works_on_s3() {
    let weed = Weed::start().await;
    let environment = weed.environment().map(|(name, value)| (name.to_owned(), value)).to_vec();
    let store = |name| format!("s3://{BUCKET}/{name}");
    pageserver_lost_under_load(&["--object-store", &store("one")], environment.clone()).await;
    compute_killed_under_load(&["--object-store", &store("two")], environment).await;
}
