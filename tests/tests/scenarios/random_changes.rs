//! Diffs and undos of a seeded workload, compared with what reading all rows gives. `VARVE_ROUNDS`
//! sets how many of each there are, and `VARVE_SEED` the first seed.

use std::collections::BTreeMap;

use harness::Cluster;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio_postgres::Client;

/// Each cluster serves so many diffs and undos.
const ROUNDS_PER_SEED: u64 = 50;
const SESSIONS: usize = 4;
const SCHEMA: &str = "
    CREATE TYPE mood AS ENUM ('m0', 'other');
    CREATE TABLE item (id int PRIMARY KEY, n int, mood mood DEFAULT 'm0', body text);
    INSERT INTO item SELECT n, 0, 'm0', repeat('x', 200) FROM generate_series(1, 2000) n;
    CREATE TABLE line (id int PRIMARY KEY, item int REFERENCES item ON DELETE CASCADE);
    CREATE TABLE log (n int, at json);
    CREATE TABLE part (id int, side bool, n int, PRIMARY KEY (id, side)) PARTITION BY LIST (side);
    CREATE TABLE part_t PARTITION OF part FOR VALUES IN (true);
    CREATE TABLE part_f PARTITION OF part FOR VALUES IN (false)";
/// `{a}` is the id of an item, `{b}` a small number, and `{c}` one that has not been used yet.
const WRITES: [&str; 14] = [
    "UPDATE item SET n = {c} WHERE id = {a}",
    "UPDATE item SET n = n + 1, mood = 'other' WHERE id BETWEEN {a} AND {a} + 3",
    "UPDATE item SET body = (SELECT string_agg(md5(i || '{c}'), '') FROM generate_series(1, 200) i)
     WHERE id = {a}",
    "DELETE FROM item WHERE id = {a}",
    "INSERT INTO item (id, n) VALUES ({a}, {c}) ON CONFLICT (id) DO UPDATE SET n = {c}",
    "UPDATE item SET id = 10000 + {c} WHERE id = {a}",
    "INSERT INTO line SELECT {c}, id FROM item WHERE id = {a}",
    "INSERT INTO log (n, at) VALUES ({b}, 'null'), ({b}, 'null')",
    "DELETE FROM log WHERE ctid = (SELECT min(ctid) FROM log WHERE n = {b})",
    "INSERT INTO part VALUES ({c}, {b} % 2 = 0, {b})",
    "UPDATE part SET side = NOT side WHERE n = {b}",
    "SAVEPOINT s",
    "SAVEPOINT s; UPDATE item SET n = -1 WHERE id = {a}; ROLLBACK TO s",
    "SELECT FROM item WHERE id = {a} FOR SHARE",
];
const OTHERS: [&str; 12] = [
    "VACUUM",
    "CHECKPOINT",
    "SELECT pg_switch_wal()",
    "VACUUM FULL line",
    "TRUNCATE log",
    "ALTER TABLE log ADD c{c} int DEFAULT {b}",
    "CREATE TABLE t{b} AS SELECT {c} AS c",
    "DROP TABLE t{b}",
    "ALTER TYPE mood RENAME VALUE 'm{b}' TO 'm{c}'",
    "ALTER TABLE part DETACH PARTITION part_f",
    "ALTER TABLE part ATTACH PARTITION part_f FOR VALUES IN (false)",
    "CREATE TEMP TABLE t ON COMMIT DROP AS SELECT 1; UPDATE item SET n = {c} WHERE id = {a}",
];
/// What a refusal may say, each for a hazard: H-R2, H-R3 and H-R9, and H-R8. A commit may also have
/// set values to what they were.
const REASONS: [&str; 9] = [
    "would have changed further rows",
    "violates foreign key constraint",
    "later work has touched",
    "has got other columns, partitions or files",
    "has changed the schema",
    "the schema no longer fits",
    "has dropped",
    "does not exist",
    "has changed no row",
];
const ALL_ROWS: &str = "SELECT relname || ' ' || unnest(xpath('//t/text()', query_to_xml(
        format('SELECT t::text FROM %I t', relname), false, false, '')))::text
    FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace";

/// A branch, and a position in its history.
type Moment = (String, String);

struct Run {
    cluster: Cluster,
    runtime: Runtime,
    random: StdRng,
    counter: u32,
    moments: Vec<Moment>,
}

impl Run {
    fn fill(&mut self, choices: &[&str]) -> String {
        self.counter += 1;
        let sql = choices.choose(&mut self.random).expect("a statement");
        let sql = sql.replace("{a}", &self.random.random_range(1..2000).to_string());
        let sql = sql.replace("{b}", &self.random.random_range(0..20).to_string());
        sql.replace("{c}", &self.counter.to_string())
    }

    /// Lets sessions take turns on a branch. One that would wait for a lock rolls back.
    fn work(&mut self, branch: &str) {
        let url = self.cluster.url(branch);
        let connect = || self.runtime.block_on(Cluster::connect(&url)).expect("a session");
        let sessions = Vec::from_iter((0..=SESSIONS).map(|_| connect()));
        for session in &sessions {
            self.execute(session, "SET lock_timeout = '5ms'");
        }

        for _ in 0..150 {
            let index = self.random.random_range(0..SESSIONS);
            let (session, sql) = match self.random.random_range(0..100) {
                0..62 => (index, format!("BEGIN; {}", self.fill(&WRITES))),
                62..82 => (index, "COMMIT".into()),
                82..84 => (index, "ROLLBACK".into()),
                84..87 => (index, self.fill(&["PREPARE TRANSACTION '{c}'"])),
                87..92 => (
                    SESSIONS,
                    self.cluster.sql(
                        branch,
                        "SELECT format('COMMIT PREPARED %L', min(gid)) FROM pg_prepared_xacts",
                    ),
                ),
                92..95 => (SESSIONS, self.fill(&OTHERS)),
                _ => {
                    self.moments.push((branch.into(), self.cluster.varve(&["lsn", branch])));
                    continue;
                }
            };
            self.execute(&sessions[session], &sql);
        }
    }

    fn execute(&self, session: &Client, sql: &str) {
        if self.runtime.block_on(session.batch_execute(sql)).is_err() {
            self.runtime.block_on(session.batch_execute("ROLLBACK")).expect("a session");
        }
    }

    /// Works on `main`, on a branch of some moment, and on `main` after a restore.
    fn make_history(&mut self) {
        self.cluster.varve(&["config", "set", "max_prepared_transactions", "50"]);
        self.cluster.varve(&["endpoint", "restart"]);
        self.cluster.sql("main", SCHEMA);
        self.work("main");
        self.work("main");
        let (_, lsn) = self.any_moment();
        self.cluster.varve(&["branch", "create", "side", "--at", &lsn]);
        let (_, lsn) = self.any_moment();
        self.cluster.varve(&["branch", "restore", "main", "--at", &lsn, "--keep-as", "former"]);
        self.moments.iter_mut().for_each(|(branch, _)| *branch = "former".into());
        self.work("side");
        self.work("main");
    }

    fn any_moment(&mut self) -> Moment {
        self.moments.choose(&mut self.random).expect("a moment").clone()
    }

    fn compare_diffs(&mut self) {
        let [(old, old_at), (new, new_at)] = [(); 2].map(|()| self.any_moment());
        let diff =
            ["branch", "diff", "--rows", &old, &new, "--old-at", &old_at, "--new-at", &new_at];
        let fast = self.cluster.output(&diff);
        assert!(
            fast.status.success() && !String::from_utf8_lossy(&fast.stderr).contains("all tables"),
            "{fast:?}"
        );
        let full = self.cluster.varve(&[&diff[..], &["--full"]].concat());
        assert_eq!(String::from_utf8_lossy(&fast.stdout).trim(), full, "{diff:?}");
    }

    /// How often each row is there.
    fn rows(&self, branch: &str, at: Option<&str>) -> BTreeMap<String, i64> {
        let mut command = vec!["psql", branch];
        command.extend(at.into_iter().flat_map(|at| ["--at", at]));
        let text = self.cluster.varve(&[&command[..], &["-XAtc", ALL_ROWS]].concat());
        let mut counts = BTreeMap::new();
        text.lines().for_each(|row| *counts.entry(row.into()).or_default() += 1);
        counts
    }

    /// Undoes some commit a little later. Returns the reason if that is refused.
    fn try_undo(&mut self, commits: &BTreeMap<&str, Vec<Value>>) -> Option<&'static str> {
        let (branch, all) = *Vec::from_iter(commits).choose(&mut self.random).expect("a branch");
        let index = self.random.random_range(1..all.len());
        let later = &all[(index + self.random.random_range(0..20)).min(all.len() - 1)];
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        let [name, lsn, later] =
            [&all[index]["commit"], &all[index]["lsn"], &later["lsn"]].map(text);
        let cluster = &self.cluster;
        cluster.varve(&["branch", "create", "trial", "--from", branch, "--at", &later]);
        let prepared = "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts";
        cluster.sql("trial", prepared).lines().for_each(|sql| _ = cluster.sql("trial", sql));

        let mut expected = self.rows("trial", None);
        let output = cluster.output(&["undo", &name, "--apply", "--branch", "trial"]);
        let said = String::from_utf8_lossy(&output.stderr);
        let reason = REASONS.into_iter().find(|reason| said.contains(reason));
        assert_eq!(
            output.status.success(),
            reason.is_none(),
            "{name} on {branch} at {later}: {said}"
        );
        if reason.is_none() {
            for (at, sign) in [(format!("before {name}"), 1), (lsn, -1)] {
                for (row, count) in self.rows(branch, Some(&at)) {
                    *expected.entry(row).or_default() += sign * count;
                }
            }
            expected.retain(|_, count| *count != 0);
        }
        assert!(self.rows("trial", None) == expected, "{name} on {branch} at {later}: {said}");
        cluster.varve(&["branch", "delete", "trial"]);
        reason
    }
}

#[test]
fn random_diffs_equal_those_of_all_rows_and_random_undos_are_exact_or_refused() {
    let number = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let rounds: u64 = number("VARVE_ROUNDS", 8);
    let mut outcomes = BTreeMap::<_, u64>::new();
    for (seed, first) in
        (number("VARVE_SEED", 0)..).zip((0..rounds).step_by(ROUNDS_PER_SEED as usize))
    {
        println!("seed {seed}");
        let cluster = Cluster::start(&[]);
        let random = StdRng::seed_from_u64(seed);
        let mut run =
            Run { cluster, runtime: Runtime::new().unwrap(), random, counter: 0, moments: vec![] };
        run.make_history();
        let commits = BTreeMap::from(["main", "side", "former"].map(|branch| {
            let text = run.cluster.varve(&["commits", "--branch", branch, "--json"]);
            let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            (branch, Vec::from_iter(lines.filter_map(|line| line.get("commit").cloned())))
        }));
        for _ in first..rounds.min(first + ROUNDS_PER_SEED) {
            run.compare_diffs();
            *outcomes.entry(run.try_undo(&commits).unwrap_or("applied")).or_default() += 1;
        }
    }
    println!("{rounds} diffs are equal. Undos: {outcomes:?}");
    assert!(2 * outcomes["applied"] >= rounds, "{outcomes:?}");
}
