//! Pages that cannot be evicted, and that the local disk has no room for (hazards H-S35, H-S36).

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use harness::{AFTER_FAULTS, Cluster, Disk, Distance, FarStore, eventually, metric, postgres_tool};
use tempfile::TempDir;

const MAIN: &str = "endpoint-main";
const MIB: u64 = 1 << 20;
const WHOLE: &str = "SELECT count(*) FROM u WHERE s = repeat(md5(i::text), 30)";

/// A cluster whose object store is on another disk than its caches.
struct Short {
    cluster: Cluster,
    store: TempDir,
}

impl Short {
    fn start() -> Short {
        let store = tempfile::tempdir().expect("a directory");
        let arguments =
            ["--object-store", store.path().to_str().expect("text"), "--data-checksums"];
        let cluster = Cluster::start_on(Disk::new(1 << 30).expect("a disk"), &arguments);
        cluster.configure("compute", "settings = { shared_buffers = \"8MB\" }");
        Short { cluster, store }
    }

    fn objects(&self) -> Vec<PathBuf> {
        let folder = format!("scratch/{}", self.cluster.timeline_of("main"));
        let tenants = std::fs::read_dir(self.store.path()).expect("a store").flatten();
        let folders = tenants.flat_map(|tenant| std::fs::read_dir(tenant.path().join(&folder)));
        folders.flatten().flatten().map(|object| object.path()).collect()
    }

    fn stored_mib(&self) -> u64 {
        self.objects().iter().flat_map(std::fs::metadata).map(|file| file.len()).sum::<u64>() / MIB
    }

    fn sql(&self, sql: &str) -> String {
        self.cluster.sql("main", sql)
    }
}

/// Makes a file `name` that fills the disk but for `free` bytes.
fn fill(cluster: &Cluster, name: &str, free: u64) -> PathBuf {
    let len = wire::cache::disk_space(&cluster.dir).expect("a disk").free - free;
    let file = cluster.dir.with_file_name(name);
    let status = Command::new("fallocate").args(["-l", &len.to_string()]).arg(&file).status();
    assert!(status.expect("fallocate runs").success());
    file
}

/// Fills the disk but for `mib` MiB above what caches must leave.
fn leave(cluster: &Cluster, mib: u64) {
    let reserve = wire::cache::disk_space(&cluster.dir).expect("a disk").reserve();
    fill(cluster, "ballast", 4 * reserve + mib * MIB);
}

/// Rows of a page each.
fn rows(count: u32) -> String {
    format!(
        "(fillfactor = 10) AS SELECT i, repeat(md5(i::text), 30) s \
         FROM generate_series(1, {count}) i"
    )
}

#[test]
fn unlogged_tables_outgrow_the_disk_outlive_a_clean_stop_and_leave_nothing_behind() {
    let short = Short::start();
    let cluster = &short.cluster;
    leave(&short.cluster, 48);
    short.sql(&format!("CREATE UNLOGGED TABLE u WITH {}; CREATE INDEX ON u (i)", rows(40_000)));
    assert!(metric(&cluster.metrics(MAIN), "varve_compute_cache_spilled_bytes") > 150 * MIB);

    // The kernel's cache ends with the mount.
    cluster.varve(&["endpoint", "restart"]);
    assert_eq!(short.sql(WHOLE), "40000");
    postgres_tool("pg_amcheck", &["--heapallindexed", "--install-missing", &cluster.url("main")]);

    // Each object keeps a few live pages, however often the others are written again.
    short.sql("ALTER TABLE u SET (autovacuum_enabled = off)");
    short.sql("VACUUM FREEZE u");
    for kept in 0..2 {
        short.sql(&format!("UPDATE u SET s = s WHERE i / 32 % 16 > {kept}"));
        short.sql("VACUUM FREEZE u");
        cluster.varve(&["endpoint", "restart"]);
    }
    eventually("little garbage is left", || short.stored_mib() < 2 * 320 + 64);
    assert_eq!(short.sql(WHOLE), "40000");

    cluster.varve(&["endpoint", "stop"]);
    std::fs::remove_file(&short.objects()[0]).expect("an object");
    let said = cluster.output(&["endpoint", "start"]).stderr;
    assert!(String::from_utf8_lossy(&said).contains("lacks scratch objects"));
    assert_eq!(short.sql(WHOLE), "0");
    eventually("the others are deleted", || short.objects().is_empty());
}

#[test]
fn the_tables_of_a_stopped_endpoint_make_room_for_others_and_for_its_own_start() {
    let short = Short::start();
    let cluster = &short.cluster;
    cluster.expect_errors(&["no disk space for more WAL"]);
    short.sql(&format!("CREATE UNLOGGED TABLE u WITH {}; CREATE INDEX ON u (i)", rows(40_000)));
    cluster.varve(&["endpoint", "stop"]);
    assert!(short.objects().is_empty());

    let disk = || wire::cache::disk_space(&cluster.dir).expect("a disk");
    fill(cluster, "first", 3 * disk().reserve());
    eventually("the disk has room again", || disk().room_for_caches(0) > 0);
    eventually("the status shows why", || {
        let status = cluster.json(&["status"]);
        let mut caches = status["caches"].as_array().into_iter().flatten();
        caches.any(|cache| cache["spilled_bytes"].as_u64() > Some(64 * MIB))
    });

    // The store refuses further objects until the start waits.
    let folder = short.objects()[0].parent().expect("a folder").to_owned();
    let aside = short.store.path().join("aside");
    std::fs::rename(&folder, &aside).expect("a folder");
    std::fs::write(&folder, "").expect("a file");
    fill(cluster, "second", disk().reserve() + 16 * MIB);
    std::thread::scope(|scope| {
        let start = scope.spawn(|| cluster.varve(&["endpoint", "start"]));
        cluster.await_problem("the start waits until");
        cluster.await_problem("cannot spill the unlogged tables");
        std::fs::remove_file(&folder).expect("a file");
        std::fs::rename(&aside, &folder).expect("a folder");
        start.join().expect("it starts");
    });
    std::fs::remove_file(cluster.dir.with_file_name("second")).expect("a file");
    assert_eq!(short.sql(WHOLE), "40000");
    postgres_tool("pg_amcheck", &["--heapallindexed", "--install-missing", &cluster.url("main")]);

    cluster.crash(MAIN);
    assert_eq!(short.sql(WHOLE), "0");
    eventually("nothing is left", || short.objects().is_empty());
}

#[test]
fn starts_that_compete_for_the_last_room_lose_no_unlogged_table() {
    let short = Short::start();
    let cluster = &short.cluster;
    cluster.expect_errors(&["no disk space for more WAL"]);
    let names = ["a", "b", "c", "d"];
    for name in names {
        cluster.varve(&["branch", "create", name]);
        cluster.sql(name, "CREATE UNLOGGED TABLE u AS SELECT 7");
        cluster.varve(&["endpoint", "stop", name]);
    }

    let disk = || wire::cache::disk_space(&cluster.dir).expect("a disk");
    let ballast = fill(cluster, "ballast", disk().reserve() + 110 * MIB);
    std::thread::scope(|scope| {
        for name in names {
            scope.spawn(move || cluster.varve(&["endpoint", "start", name]));
        }
        cluster.await_problem("the start waits until");
        std::thread::sleep(Duration::from_secs(2));
        assert!(!disk().is_too_full_for_postgres());
        assert!(cluster.refused(&["endpoint", "restart"]).1.contains("would take its room"));
        std::fs::remove_file(&ballast).expect("a file");
    });
    assert_eq!(names.map(|name| cluster.sql(name, "TABLE u")), ["7"; 4]);
}

#[test]
fn nothing_spills_from_a_seal_into_an_older_store() {
    let short = Short::start();
    let cluster = &short.cluster;
    cluster.expect_errors(AFTER_FAULTS);
    short.sql(&format!("CREATE UNLOGGED TABLE u WITH {}", rows(20_000)));
    let others = tempfile::tempdir().expect("a directory");
    let [store, old, right] =
        [short.store.path().into(), others.path().join("old"), others.path().join("right")];
    // Files may vanish meanwhile.
    Command::new("cp").arg("-a").args([&store, &old]).status().expect("it runs");
    cluster.varve(&["endpoint", "stop"]);

    let rename = |from: &PathBuf, to: &PathBuf| std::fs::rename(from, to).expect("a folder");
    rename(&store, &right);
    rename(&old, &store);
    let disk = wire::cache::disk_space(&cluster.dir).expect("a disk");
    let ballast = fill(cluster, "ballast", 2 * disk.reserve());
    eventually("the attempt has failed", || {
        String::from_utf8_lossy(&cluster.output(&["status", "--json"]).stdout)
            .contains("those of 'main'")
            || cluster.problems().contains("cannot spill")
    });

    rename(&store, &old);
    rename(&right, &store);
    std::fs::remove_file(&ballast).expect("a file");
    eventually("the outage has ended", || cluster.output(&["endpoint", "start"]).status.success());
    assert_eq!(short.sql(WHOLE), "20000");
}

#[test]
fn temporary_tables_spill_and_their_objects_go_after_a_crash_or_a_restore() {
    let short = Short::start();
    leave(&short.cluster, 48);
    let holding = format!(
        "CREATE TEMPORARY TABLE t WITH {}; CREATE TABLE sum AS SELECT sum(i) FROM t; COMMIT; \
         SELECT pg_sleep(600)",
        rows(30_000)
    );
    let url = short.cluster.url("main");
    std::thread::scope(|scope| {
        scope.spawn(|| harness::query(&url, &holding));
        eventually("the table is read", || harness::query(&url, "TABLE sum") == "450015000");
        assert!(short.stored_mib() > 100);
        short.cluster.crash(MAIN);
    });
    assert_eq!(short.sql("TABLE sum"), "450015000");
    eventually("nothing is left", || short.objects().is_empty());

    // No primary runs on the timeline that a restore leaves behind.
    let lsn = short.sql("SELECT pg_current_wal_lsn()");
    short.sql(&format!("CREATE UNLOGGED TABLE u WITH {}", rows(20_000)));
    short.cluster.varve(&["endpoint", "stop"]);
    let objects = short.objects();
    short.cluster.varve(&["branch", "restore", "main", "--at", &lsn]);
    assert!(!objects.is_empty());
    eventually("those are deleted too", || !objects.iter().any(|object| object.exists()));
}

#[test]
fn pages_spill_to_a_far_store_and_an_outage_only_holds_up_their_readers() {
    let store = FarStore::start("127.0.0.1", Distance::S3);
    let cluster = store.start_cluster_on(Disk::new(1 << 30).expect("a disk"));
    cluster.configure("compute", "settings = { shared_buffers = \"8MB\" }");
    cluster.sql("main", "CREATE TABLE t (i int); INSERT INTO t VALUES (1)");
    leave(&cluster, 48);
    cluster.sql("main", &format!("CREATE UNLOGGED TABLE u WITH {}", rows(25_000)));
    assert!(metric(&cluster.metrics(MAIN), "varve_compute_cache_spilled_bytes") > 64 * MIB);
    // The kernel's cache ends with the mount.
    cluster.varve(&["endpoint", "restart"]);

    let url = cluster.url("main");
    let insert = || harness::query(&url, "INSERT INTO t VALUES (1) RETURNING i");
    assert_eq!(insert(), "1");
    cluster.expect_errors(AFTER_FAULTS);
    store.set_distance(Distance { delay: Duration::from_secs(20), ..Distance::S3 });
    // The test must end if it fails, so this thread is not scoped.
    let own_url = url.clone();
    let reader = std::thread::spawn(move || harness::query(&own_url, WHOLE));
    cluster.await_problem("cannot be used: it does not answer");
    assert_eq!(insert(), "1");
    assert!(!reader.is_finished());
    store.set_distance(Distance::S3);
    assert_eq!(reader.join().expect("it ends"), "25000");
}

/// A GIN index is logged only when it is whole.
#[test]
fn an_index_of_twice_the_disks_size_is_built() {
    let short = Short::start();
    // The index is logged faster than its WAL is archived, so the build may have to wait.
    short.cluster.expect_errors(&["It can continue once WAL is archived"]);
    short.sql(
        "CREATE TABLE t AS SELECT generate_series(1, 850000) i;
         CREATE FUNCTION keys(int) RETURNS text[] IMMUTABLE LANGUAGE plpgsql AS $$BEGIN
             RETURN ARRAY[lpad($1::text, 7, '0') || (SELECT string_agg(md5(($1 + n)::text), '')
                 FROM generate_series(1, 48) n)];
         END$$",
    );
    short.sql("CREATE INDEX big ON t USING gin (public.keys(i) COLLATE \"C\")");
    let mib: u64 = short.sql("SELECT pg_relation_size('big') >> 20").parse().expect("a number");
    assert!(mib > 2048, "{mib} MiB");

    short.cluster.crash(MAIN);
    let found = "SET enable_seqscan = off; SELECT sum(i) \
        FROM t, generate_series(1, 850000, 8500) n WHERE keys(i) COLLATE \"C\" @> keys(n)";
    assert_eq!(short.sql(found), "42075100");
}
