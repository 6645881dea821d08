//! Runs Postgres's own test suites on a Varve compute, and checks that storage has all that they
//! leave behind.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use harness::{Cluster, postgres_dir, postgres_tool, postgres_user};

use crate::pages;

/// Where a suite runs.
struct Target<'a> {
    cluster: &'a Cluster,
    url: String,
}

impl Target<'_> {
    /// `postgresql://user:password@host:port/database` in its parts.
    fn address(&self) -> (&str, &str, &str) {
        let (login, address) =
            self.url.trim_start_matches("postgresql://").split_once('@').expect("a user");
        let (host, rest) = address.split_once(':').expect("a port");
        (
            host,
            rest.split('/').next().expect("a port"),
            login.split_once(':').expect("a password").1,
        )
    }

    /// Runs a schedule of `driver` and demands that every test passes.
    fn run(&self, driver: &str, suite: &str, schedule: &str) {
        let (host, port, password) = self.address();
        let user = self.url.split([':', '/']).nth(3).expect("a user");
        let inputs = postgres_dir().join("test").join(suite);
        let output_dir = self.cluster.dir.parent().expect("a parent").join(suite);
        std::fs::create_dir_all(&output_dir).expect("a directory");
        // Some tests let the server write files into the driver's directories.
        std::os::unix::fs::chown(&output_dir, postgres_user(), None)
            .expect("the directory is Postgres's");

        let mut command = Command::new(inputs.join(driver));
        command.args(["--host", host, "--port", port, "--user", user, "--max-concurrent-tests=20"]);
        command
            .arg("--dlpath")
            .arg(postgres_dir().join("test/regress"))
            .arg("--inputdir")
            .arg(&inputs)
            .arg("--outputdir")
            .arg(&output_dir);
        command
            .arg("--bindir")
            .arg(postgres_dir().join("bin"))
            .arg("--schedule")
            .arg(inputs.join(schedule));
        postgres_user().map(|user| command.uid(user));

        let output = command
            .current_dir(&inputs)
            .env("PGPASSWORD", password)
            .env("LC_ALL", "C")
            .output()
            .expect("the driver runs");

        let text = String::from_utf8_lossy(&output.stdout);
        let failed: Vec<&str> = text.lines().filter(|line| line.starts_with("not ok")).collect();
        let passed = text.lines().filter(|line| line.starts_with("ok ")).count();
        println!("{suite}: {passed} tests passed");
        assert!(
            output.status.success(),
            "{failed:#?}\n{}\n{}",
            differences(&output_dir),
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn database(&self, name: &str) -> String {
        let (server, _) = self.url.rsplit_once('/').expect("a database");
        format!("{server}/{name}")
    }

    /// Everything as SQL, but for positions of sequences: after a crash they may have skipped some
    /// numbers.
    fn dump(&self) -> String {
        let dump = postgres_tool("pg_dumpall", &["--no-unlogged-table-data", "-d", &self.url]);
        dump.lines()
            .filter(|line| !line.contains("pg_catalog.setval(") && !line.starts_with("\\"))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// Runs the regression suite on the server at `url`. Its output goes beside the files of `cluster`.
pub fn run_regression_suite(cluster: &Cluster, url: String) {
    Target { cluster, url }.run("pg_regress", "regress", "parallel_schedule");
}

fn differences(output_dir: &Path) -> String {
    let diffs = std::fs::read_to_string(output_dir.join("regression.diffs"))
        .or_else(|_| std::fs::read_to_string(output_dir.join("output_iso/regression.diffs")));
    diffs.unwrap_or_default().chars().take(6000).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_regression_suite_passes_and_all_of_it_comes_back() {
    let cluster = Cluster::start(&[]);
    // So little room that most pages are written out, evicted and read again, many times.
    cluster.limit_caches(4);
    cluster.configure("compute", "settings = { shared_buffers = \"8MB\" }");
    let mut target = Target { cluster: &cluster, url: cluster.url("main") };
    target.run("pg_regress", "regress", "parallel_schedule");
    assert!(cluster.cache_figure("endpoint-main", "evicted_bytes") > 100 << 20);
    pages::compare_all(&cluster, &target.database("regression")).await;

    let before = target.dump();
    cluster.lose("endpoint-main");
    target.url = cluster.url("main");
    let after = target.dump();
    let different = before.lines().zip(after.lines()).find(|(before, after)| before != after);
    assert_eq!(different, None, "the dump is the same after a crash");
    assert_eq!(before.len(), after.len());

    cluster.sql("main", "CREATE EXTENSION IF NOT EXISTS amcheck");
    postgres_tool(
        "pg_amcheck",
        &["--heapallindexed", "--install-missing", &target.database("regression")],
    );
}

#[test]
fn the_isolation_suite_passes() {
    let cluster = Cluster::start(&[]);
    cluster.limit_caches(4);
    let target = Target { cluster: &cluster, url: cluster.url("main") };
    target.run("pg_isolation_regress", "isolation", "isolation_schedule");
}
