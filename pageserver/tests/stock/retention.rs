//! Retention periods of a few seconds: what is dropped, who holds it, and what happens to timelines
//! that sleep.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use types::{FileTag, Fork, Lsn, Term, TimelineId};
use wire::auth::Issuer;
use wire::pages::RequestBody;

use crate::cluster::StockCluster;
use crate::safekeeper::FakeSafekeeper;
use crate::{PageStream, Pageserver, TENANT, TIMELINE, compare, eventually, setting};

/// An imported cluster on a pageserver whose timelines sleep after a second.
struct World {
    stock: StockCluster,
    safekeeper: Arc<FakeSafekeeper>,
    pageserver: Pageserver,
    issuer: Issuer,
    _dir: tempfile::TempDir,
}

impl World {
    async fn new(history_seconds: u64) -> World {
        let dir = tempfile::tempdir().unwrap();
        let issuer = Issuer::generate();
        let (stock, safekeeper, mut config) = setting(dir.path(), &issuer).await;
        (config.history_seconds, config.limits.idle_seconds) = (history_seconds, 1);
        let pageserver = Pageserver::start(config, &issuer).await;
        pageserver.import(&stock).await;
        World { stock, safekeeper, pageserver, issuer, _dir: dir }
    }

    fn commit(&self, sql: &str) -> Lsn {
        self.stock.run(sql);
        let end = self.stock.end_lsn();
        self.safekeeper.state.send_modify(|state| state.commit_lsn = end);
        end
    }

    async fn restart(self, meanwhile: impl FnOnce(&Path)) -> World {
        let config = self.pageserver.config.clone();
        let objects = self.objects();
        self.pageserver.stop().await;
        meanwhile(&objects);
        World { pageserver: Pageserver::start(config, &self.issuer).await, ..self }
    }

    fn objects(&self) -> PathBuf {
        Path::new(self.pageserver.config.object_store.strip_prefix("file://").unwrap())
            .join(TENANT.to_string())
    }

    fn names(&self, folder: &str) -> Vec<PathBuf> {
        let mut names: Vec<_> = std::fs::read_dir(self.objects().join(folder))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect();
        names.sort();
        names
    }

    async fn call(&self, method: Method, path: &str, body: Value) -> (u16, Value) {
        let response = self
            .pageserver
            .http(method, &format!("v1/timelines/{path}"))
            .json(&body)
            .send()
            .await
            .unwrap();
        (response.status().as_u16(), response.json().await.unwrap())
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.call(Method::GET, path, Value::Null).await
    }

    async fn all_sleep(&self) {
        eventually("all timelines sleep", async || {
            self.pageserver.json("v1/status").await["timelines"] == json!([])
        })
        .await;
    }

    /// Waits, without waking any timeline, until none has work left.
    async fn all_is_done(&self) {
        eventually(
            "the agenda is empty",
            async || matches!(&self.names("agenda")[..], [only] if only.ends_with("complete")),
        )
        .await;
        self.all_sleep().await;
    }
}

async fn move_lease(stream: &mut PageStream, lsn: Lsn) {
    let nothing =
        RequestBody::GetPages { file: FileTag::new(0, 0, 0, Fork::Main), blocks: Vec::new() };
    stream.ask(Term(0), Lsn::INVALID, lsn, vec![nothing]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_holds_history_across_a_restart() {
    let world = World::new(1).await;
    let mut replica = world.pageserver.page_stream().await;
    let start = world.stock.end_lsn();

    let first = world.commit("CREATE TABLE t AS SELECT generate_series(1, 9000) a;\n");
    let files = world.stock.files();
    let between = jiff::Timestamp::now();
    move_lease(&mut replica, first).await;
    let second = world.commit("DROP TABLE t;\n");
    let files_at = |lsn: Lsn| format!("{TIMELINE}/files?lsn={lsn}");

    eventually("the window passes", async || {
        world.get(&format!("{TIMELINE}/history")).await.1["oldest_lsn"] == json!(second)
    })
    .await;
    eventually("the cutoff follows", async || world.get(&files_at(start)).await.0 == 410).await;

    assert_eq!(
        world.get(&format!("{TIMELINE}/lsn?at={between}")).await.1["code"],
        "time_before_history"
    );
    let space = world.get(&format!("{TIMELINE}/space")).await.1;
    assert!(
        space["held_by"].to_string().contains(&format!("'test' still reads at {first}")),
        "{space}"
    );

    let world = world.restart(|_| ()).await;
    // Long enough for the cutoff to move, if nothing waited for the replica.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut replica = world.pageserver.page_stream().await;
    compare(&world.pageserver, first, &files).await;

    move_lease(&mut replica, second).await;
    eventually("the cutoff follows the lease", async || world.get(&files_at(first)).await.0 == 410)
        .await;

    assert_eq!(world.pageserver.branch(TimelineId([3; 16]), TIMELINE, first, 1).await, 410);
    let now = world.get(&format!("{TIMELINE}/lsn?at={}", jiff::Timestamp::now())).await.1;
    assert_eq!(now["lsn"], json!(second), "the last commit is before the cutoff");
}

/// Hazard H-S81.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_request_does_not_shorten_the_retention() {
    let set = async |world: &World, query: &str, seconds: u64| {
        let (status, _) = world
            .call(Method::PUT, &format!("{TIMELINE}/history{query}"), json!({ "seconds": seconds }))
            .await;
        (status, world.get(&format!("{TIMELINE}/history")).await.1["seconds"].as_u64().unwrap())
    };
    let world = World::new(3600).await;
    assert_eq!(set(&world, "?catalog_version=7", 9000).await, (200, 9000));

    let world = world.restart(|_| ()).await;
    assert_eq!(set(&world, "?catalog_version=6", 60).await, (409, 9000));
    assert_eq!(set(&world, "?catalog_version=7", 8000).await, (200, 8000));

    // The catalog was restored from an older copy.
    assert_eq!(set(&world, "", 7000).await, (200, 7000));
    assert_eq!(set(&world, "?catalog_version=2", 6000).await, (200, 6000));
}

/// Hazard H-S81. An earlier release sends no version, so its second request changes nothing that
/// the pageserver knows to be durable.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_request_does_not_shorten_the_retention_later() {
    let world = World::new(3600).await;
    let path = format!("{TIMELINE}/history");
    let set =
        async |seconds: u64| world.call(Method::PUT, &path, json!({ "seconds": seconds })).await;
    let keeps_awake = world.pageserver.page_stream().await;
    assert_eq!(set(9000).await.0, 200);

    let manifests = world.objects().join(format!("timelines/{TIMELINE}/manifests"));
    let aside = world.objects().join("aside");
    std::fs::rename(&manifests, &aside).unwrap();
    std::fs::write(&manifests, "").unwrap();
    assert_ne!(set(60).await.0, 200);
    std::fs::remove_file(&manifests).unwrap();
    std::fs::rename(&aside, &manifests).unwrap();

    assert_eq!(set(9000).await.0, 200);
    drop(keeps_awake);
    let world = world.restart(|_| ()).await;
    assert_eq!(world.get(&path).await.1["seconds"], 9000);
}

/// Hazard H-P50.
#[tokio::test(flavor = "multi_thread")]
async fn times_are_found_after_a_commit_from_the_future() {
    let world = World::new(3600).await;
    let lsn_at = async |time: jiff::Timestamp| {
        let (_, answer) = world.get(&format!("{TIMELINE}/lsn?at={time}")).await;
        serde_json::from_value::<Lsn>(answer["lsn"].clone()).map_err(|_| answer["code"].clone())
    };

    let start = world.stock.end_lsn();
    let insert = "INSERT INTO t VALUES (1);\n";
    let first = (world.commit("CREATE TABLE t (a int);\n"), jiff::Timestamp::now());
    world.stock.run(insert);
    assert_eq!(world.stock.postdate_commits(first.0), 1);
    let wrong = world.stock.end_lsn();
    let [second, third] = [(); 2].map(|()| (world.commit(insert), jiff::Timestamp::now()));

    for (after, (before, time)) in [(start, first), (wrong, second), (second.0, third)] {
        let lsn = lsn_at(time).await.unwrap();
        assert!(after < lsn && lsn < before, "{lsn} is not between {after} and {before}");
    }
}

/// Hazards H-P50 and H-S14.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_from_the_future_leaves_the_retention_like_any_other() {
    let world = World::new(1).await;
    let start = world.stock.end_lsn();
    let early = jiff::Timestamp::now();
    world.stock.run("CREATE TABLE t (a int);\n");
    assert_eq!(world.stock.postdate_commits(start), 1);
    let end = world.commit("INSERT INTO t VALUES (1);\n");

    eventually("the window passes", async || {
        world.get(&format!("{TIMELINE}/history")).await.1["oldest_lsn"] == json!(end)
    })
    .await;

    assert_eq!(
        world.get(&format!("{TIMELINE}/lsn?at={early}")).await.1["code"],
        "time_before_history"
    );
    assert_eq!(
        world.get(&format!("{TIMELINE}/lsn?at={}", jiff::Timestamp::now())).await.1["lsn"],
        json!(end)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn work_is_done_for_timelines_that_sleep() {
    let world = World::new(6).await;
    let start = world.stock.end_lsn();
    world.all_is_done().await;

    // As after an upgrade: there is WAL of which the pageserver never heard, and no agenda.
    let end = world.commit("CREATE TABLE t AS SELECT generate_series(1, 9000) a;\n");
    let world =
        world.restart(|objects| std::fs::remove_dir_all(objects.join("agenda")).unwrap()).await;
    world.all_is_done().await;

    let manifests = world.names(&format!("timelines/{TIMELINE}/manifests"));
    assert_eq!(world.get(&format!("{TIMELINE}/files?lsn={start}")).await.0, 410);
    compare(&world.pageserver, end, &world.stock.files()).await;
    world.all_is_done().await;
    assert_eq!(
        world.names(&format!("timelines/{TIMELINE}/manifests")),
        manifests,
        "waking writes no manifest"
    );

    let world = world.restart(|_| ()).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let metrics = world.pageserver.get("metrics").await.unwrap();
    assert!(
        String::from_utf8_lossy(&metrics).contains("\nvarve_pageserver_wakings_total 0\n"),
        "a start opens nothing"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_timeline_goes_when_nobody_stands_on_it() {
    let world = World::new(1).await;
    let [middle, child, other] = [3, 4, 5].map(|byte| TimelineId([byte; 16]));
    let end = world.commit("CREATE TABLE t AS SELECT generate_series(1, 9000) a;\n");
    for (id, parent, seconds) in
        [(middle, TIMELINE, 100), (other, middle, 100), (child, TIMELINE, 1)]
    {
        assert_eq!(world.pageserver.branch(id, parent, end, seconds).await, 200);
    }
    assert!(
        !format!("{:?}", world.names("agenda")).contains(&other.to_string()),
        "a new branch has no work"
    );

    let page = |id: TimelineId| format!("v1/timelines/{id}/page?file=1663/5/1259&block=0");
    let expected = world.pageserver.get(&page(TIMELINE)).await.unwrap();

    for id in [middle, TIMELINE, TIMELINE, TimelineId([9; 16])] {
        assert_eq!(world.call(Method::PUT, &format!("{id}/hidden"), Value::Null).await.0, 200);
    }
    assert_eq!(world.names(&format!("wal/{middle}/marks")).len(), 1, "for the safekeepers");
    for route in ["history", "space"] {
        assert_eq!(world.get(&format!("{TIMELINE}/{route}")).await.0, 200, "{route}");
    }

    world.all_sleep().await;
    let world = world.restart(|_| ()).await;
    assert_eq!(world.pageserver.get(&page(other)).await.unwrap(), expected);

    // The middle one is deleted with its last branch. That leaves one branch of the first, which
    // sleeps and has to take its pages over.
    assert_eq!(world.call(Method::DELETE, &other.to_string(), Value::Null).await.0, 200);
    let world = world.restart(|_| ()).await;
    world.all_is_done().await;
    assert_eq!(world.names(&format!("timelines/{TIMELINE}/layers")), Vec::<PathBuf>::new());
    for id in [middle, TIMELINE] {
        assert_eq!(world.get(&id.to_string()).await.0, 404);
    }
    assert_eq!(world.pageserver.get(&page(child)).await.unwrap(), expected);
}

/// Hazard H-S10, and hazard H-S5 for slots of which the pageserver has only heard.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_owner_deletes_no_wal() {
    let world = World::new(1).await;
    let mut primary = world.pageserver.page_stream().await;
    let start = world.stock.end_lsn();
    // Enough to reach the next segment.
    let end = world.commit(
        "SELECT count(pg_logical_emit_message(true, 'x', repeat('x', 1000000))) FROM \
         generate_series(1, 14);\n",
    );

    let nothing = || {
        vec![RequestBody::GetPages { file: FileTag::new(0, 0, 0, Fork::Main), blocks: Vec::new() }]
    };
    // Its slots need all WAL.
    primary.ask(Term(1), start, end, nothing()).await;
    eventually("the cutoff is at the end", async || {
        world.get(&format!("{TIMELINE}/files?lsn={}", Lsn(end.0 - 8))).await.0 == 410
    })
    .await;

    let archive = format!("wal/{TIMELINE}");
    let world = world.restart(|_| ()).await;
    let mut primary = world.pageserver.page_stream().await;
    // Time for a wrong trim, and for merges to end: no other write is to notice the successor
    // first.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(world.names(&archive), Vec::<PathBuf>::new(), "the slots are remembered");

    crate::land_manifest(&world.pageserver.config, |edit| edit["stamp"]["writer_epoch"] = 9.into());
    primary.ask(Term(1), Lsn::INVALID, end, nothing()).await;
    eventually("it notices its successor", async || {
        world.pageserver.timeline().await["state"] == "moved"
    })
    .await;
    assert_eq!(world.names(&archive), Vec::<PathBuf>::new());

    let world = world.restart(|_| ()).await;
    world.pageserver.page_stream().await.ask(Term(1), Lsn::INVALID, end, nothing()).await;
    eventually("the owner marks the archive as trimmed", async || {
        !world.names(&archive).is_empty()
    })
    .await;
}
