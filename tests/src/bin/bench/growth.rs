//! How costs grow with the number of relations in one database, of branches of one parent, and of
//! restores of one branch.
//!
//! One cluster grows from size to size. Each figure is printed with its growth exponent since the
//! previous size: 0 for a constant cost, 1 for a linear one, 2 for a quadratic one.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use harness::{Cluster, disk_bytes};

use crate::api::Api;
use crate::timelines::usage;
use crate::{Size, median, milliseconds};

/// Tables that one transaction makes: few enough for Postgres's table of locks.
const TABLES_PER_COMMIT: usize = 100;
/// How often a short operation is repeated for its median.
const REPEATS: usize = 5;
/// The time to create a branch is the median of this many, the last ones before a size is reached.
const LAST_BRANCHES: usize = 100;
/// The times of a restore and of a test are the medians of this many, the last ones before a size
/// is reached.
const LAST_RESTORES: usize = 50;
const STORAGE_ROLES: [&str; 3] = ["control-plane", "pageserver", "safekeeper-1"];

/// Prints figures as they are measured.
#[derive(Default)]
struct Figures {
    /// The number of relations, branches or restores that there are now.
    count: usize,
    /// By name: the count at which a figure was measured last, and its value then.
    earlier: BTreeMap<String, (usize, f64)>,
}

impl Figures {
    fn print(&mut self, name: &str, value: f64, unit: &str) {
        let earlier = self.earlier.insert(name.to_owned(), (self.count, value));
        let exponent =
            earlier.map(|(count, before)| (value / before).log(self.count as f64 / count as f64));
        let growth = exponent
            .filter(|exponent| exponent.is_finite())
            .map(|exponent| format!("exponent {exponent:5.2}"));
        println!("  {name:48} {value:10.1} {unit:5} {}", growth.unwrap_or_default());
    }

    fn time(&mut self, name: &str, time: Duration) {
        self.print(name, milliseconds(time), "ms");
    }

    fn bytes(&mut self, name: &str, bytes: u64) {
        self.print(name, bytes as f64 / f64::from(1 << 20), "MiB");
    }

    /// Runs a `varve` command, and prints how long it took.
    fn command(&mut self, cluster: &Cluster, arguments: &[&str]) {
        let start = Instant::now();
        cluster.varve(arguments);
        self.time(&format!("varve {}", arguments.join(" ")), start.elapsed());
    }

    /// Starts the stopped endpoint of a branch, and prints how long its first answer took.
    fn first_query(&mut self, cluster: &Cluster, branch: &str) {
        let start = Instant::now();
        cluster.sql(branch, "SELECT 1");
        self.time("stopped endpoint to first SELECT 1", start.elapsed());
    }

    fn resources(&mut self, name: &str, pid: u32) {
        let (memory, _, files) = usage(pid);
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads").count();
        self.bytes(&format!("{name}: memory"), memory);
        self.print(&format!("{name}: threads"), threads as f64, "");
        self.print(&format!("{name}: open files"), files as f64, "");
    }
}

fn pid(cluster: &Cluster, id: &str) -> u32 {
    cluster.process(id)["pid"].as_u64().expect("a process id") as u32
}

async fn median_of(mut operation: impl AsyncFnMut(usize)) -> Duration {
    let mut times = Vec::new();
    for number in 0..REPEATS {
        let start = Instant::now();
        operation(number).await;
        times.push(start.elapsed());
    }
    median(times)
}

/// Tables of one row each in one database, at each of the rising `counts`.
pub async fn relations(counts: &[usize]) {
    let cluster = Cluster::start(&[]);
    let url = cluster.url("main");
    let mut figures = Figures::default();

    for &count in counts {
        println!("\n{count} tables in one database");
        let before = std::mem::replace(&mut figures.count, count);
        let start = Instant::now();
        create_tables(&url, before..count).await;
        figures.time("CREATE TABLE, mean", start.elapsed() / (count - before) as u32);

        figures.command(&cluster, &["endpoint", "stop"]);
        figures.first_query(&cluster, "main");

        let client = Cluster::connect(&url).await.expect("a connection");
        let read = async |number| {
            let table = number * count / REPEATS;
            let row =
                client.query_one(&format!("SELECT a FROM t{table}"), &[]).await.expect("a row");
            assert_eq!(row.get::<_, i32>(0) as usize, table);
        };
        figures.time("first read of a table", median_of(read).await);
        let create_and_drop = async |_| {
            client
                .batch_execute("CREATE TABLE brief AS SELECT 1; DROP TABLE brief")
                .await
                .expect("a table")
        };
        figures.time("create and drop one table", median_of(create_and_drop).await);

        figures.command(&cluster, &["branch", "create", "child"]);
        figures.command(&cluster, &["branch", "delete", "child"]);
        figures.command(&cluster, &["status"]);
        for id in ["pageserver", "endpoint-main"] {
            figures.resources(id, pid(&cluster, id));
        }

        figures.command(&cluster, &["down"]);
        figures.bytes("object store", disk_bytes(&cluster.dir.join("objects")));
        figures.command(&cluster, &["up"]);
    }
}

/// Makes the tables with these numbers, of one row each.
pub async fn create_tables(url: &str, numbers: std::ops::Range<usize>) {
    let numbers: Vec<usize> = numbers.collect();
    // A backend gets slower with every table that it has seen, which is no cost of the storage.
    for of_backend in numbers.chunks(10 * TABLES_PER_COMMIT) {
        let client = Cluster::connect(url).await.expect("a connection");
        for of_commit in of_backend.chunks(TABLES_PER_COMMIT) {
            let statements: Vec<String> = of_commit
                .iter()
                .map(|number| format!("CREATE TABLE t{number} AS SELECT {number} a"))
                .collect();
            client.batch_execute(&statements.join(";")).await.expect("tables");
        }
    }
}

/// Projects at each of the rising `counts`. Only a few of them are ever used.
pub async fn projects(counts: &[usize]) {
    let cluster = Cluster::start(&[]);
    let mut figures = Figures::default();
    let memory = || usage(pid(&cluster, "control-plane")).0;
    let without_projects = memory();

    for &count in counts {
        println!("\n{count} projects");
        let before = std::mem::replace(&mut figures.count, count);
        let api = &Api::of(&cluster);
        let create = async |number| api.create_project(&format!("p{number}")).await;
        let last = count.saturating_sub(LAST_BRANCHES).max(before)..count;

        let start = Instant::now();
        let others = futures::stream::iter(before..last.start);
        others.for_each_concurrent(16, async |number| _ = create(number).await).await;
        if last.start > before {
            let each = start.elapsed() / (last.start - before) as u32;
            figures.time("create a project, of 16 clients at once", each);
        }
        let times = futures::stream::iter(last.clone()).then(create).collect().await;
        figures.time("create a project", median(times));

        let used = |number| format!("p{}:main", last.start + number);
        let first_query = async |number| _ = cluster.sql(&used(number), "SELECT 1");
        figures.time("its first query", median_of(first_query).await);
        (0..REPEATS).for_each(|number| _ = cluster.varve(&["endpoint", "stop", &used(number)]));

        let mut times = Vec::new();
        for number in 0..REPEATS * REPEATS {
            times.push(api.create_branch(&format!("b{count}-{number}")).await);
        }
        figures.time("create a branch", median(times));

        figures.command(&cluster, &["down"]);
        figures.command(&cluster, &["up"]);
        figures.command(&cluster, &["status"]);
        figures.command(&cluster, &["project", "list"]);
        let each = memory().saturating_sub(without_projects) as f64 / count as f64;
        figures.print("control plane: memory for each project", each / 1024.0, "KiB");
    }
}

/// Branches of main, each at a position of its own, at each of the rising `counts`.
pub async fn branches(counts: &[usize], size: Size) {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE counter AS SELECT 0 AS branches");
    let mut figures = Figures::default();

    for &count in counts {
        println!("\n{count} branches of one parent");
        let before = std::mem::replace(&mut figures.count, count);
        let api = Api::of(&cluster);
        let client = Cluster::connect(&cluster.url("main")).await.expect("a connection");

        let mut times = Vec::new();
        for number in before + 1..=count {
            client
                .batch_execute(&format!("UPDATE counter SET branches = {number}"))
                .await
                .expect("a commit");
            times.push(api.create_branch(&format!("b{number}")).await);
        }

        figures.time("create a branch, mean", times.iter().sum::<Duration>() / times.len() as u32);
        figures.time(
            "create a branch, median of the last",
            median(times.into_iter().rev().take(LAST_BRANCHES).collect()),
        );

        let mut deletions = Vec::new();
        for number in 0..REPEATS {
            let name = format!("brief-{count}-{number}");
            api.create_branch(&name).await;
            deletions.push(api.delete_branch(&name).await);
        }
        figures.time("delete a branch", median(deletions));
        for id in STORAGE_ROLES {
            figures.resources(&format!("{id} after creating"), pid(&cluster, id));
        }

        figures.command(&cluster, &["down"]);
        figures.bytes("object store", disk_bytes(&cluster.dir.join("objects")));
        figures.command(&cluster, &["up"]);
        figures.command(&cluster, &["status"]);
        figures.command(&cluster, &["branch", "list"]);
        let middle = format!("b{}", count / 2);
        figures.first_query(&cluster, &middle);
        assert_eq!(cluster.sql(&middle, "SELECT 'b' || branches FROM counter"), middle);
        cluster.varve(&["endpoint", "stop", "--branch", &middle]);
        at_rest(&cluster, &mut figures, size).await;
    }
}

/// A test suite that restores main to one moment before each test, after each of the rising
/// `counts` of tests.
pub async fn restores(counts: &[usize]) {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", "CREATE TABLE fixture AS SELECT generate_series(1, 1000) AS a");
    let moment = cluster.varve(&["lsn"]);
    let mut figures = Figures::default();

    for &count in counts {
        println!("\n{count} tests, each after a restore");
        let before = std::mem::replace(&mut figures.count, count);
        let url = cluster.url("main");
        let mut restores = Vec::new();
        let mut tests = Vec::new();

        for _ in before..count {
            let start = Instant::now();
            cluster.varve(&["branch", "restore", "main", "--at", &moment]);
            restores.push(start.elapsed());

            let start = Instant::now();
            let client = Cluster::connect(&url).await.expect("a connection");
            let written = client
                .execute("INSERT INTO fixture SELECT -a FROM fixture", &[])
                .await
                .expect("a commit");
            assert_eq!(written, 1000, "the rows of the test before are gone");
            tests.push(start.elapsed());
        }

        for (name, times) in [
            ("varve branch restore, median of the last", restores),
            ("one test, median of the last", tests),
        ] {
            figures.time(name, median(times.into_iter().rev().take(LAST_RESTORES).collect()));
        }

        let space = cluster.json(&["branch", "space", "main"]);
        figures.print(
            "timelines that main stands on",
            space.as_array().expect("timelines").len() as f64 - 1.0,
            "",
        );
        let space = cluster.json(&["branch", "space"]);
        let catalog_bytes = space
            .as_array()
            .into_iter()
            .flatten()
            .find_map(|branch| branch["cluster"]["catalog_bytes"].as_f64());
        figures.print(
            "catalog, with its edits",
            catalog_bytes.expect("the catalog's size") / 1024.0,
            "KiB",
        );
        figures.print(
            "object store: files and folders",
            entries_below(&cluster.dir.join("objects")) as f64,
            "",
        );
        figures.print(
            "safekeeper-1: files and folders",
            entries_below(&cluster.dir.join("safekeeper-1/data")) as f64,
            "",
        );

        for id in STORAGE_ROLES {
            figures.resources(id, pid(&cluster, id));
        }

        for command in
            [&["status"][..], &["branch", "list"], &["branch", "space"], &["endpoint", "stop"]]
        {
            figures.command(&cluster, command);
        }

        figures.first_query(&cluster, "main");
        figures.command(&cluster, &["down"]);
        figures.bytes("object store", disk_bytes(&cluster.dir.join("objects")));
        figures.command(&cluster, &["up"]);
    }
}

fn entries_below(path: &Path) -> usize {
    std::fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| 1 + entries_below(&entry.path()))
        .sum()
}

/// What the storage roles use while they get no requests.
async fn at_rest(cluster: &Cluster, figures: &mut Figures, size: Size) {
    let seconds = 5 * size.seconds;
    let roles = STORAGE_ROLES.map(|id| (id, pid(cluster, id)));
    let cpu_before = roles.map(|(_, pid)| usage(pid).1);
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;

    for ((id, pid), before) in roles.into_iter().zip(cpu_before) {
        figures.time(&format!("{id} at rest: CPU a second"), (usage(pid).1 - before) / seconds);
        figures.resources(&format!("{id} at rest"), pid);
    }
}
