//! Runs the commands of the README, the first hour and the recipes, as a reader would type them.
//!
//! A page's `sh` blocks run in order in one bash, and each command must succeed. A `text` block
//! shows the output of the block before it, in which `…` stands for any text, or alone for any
//! lines. A page with any other code fails, so no command can be added without being run.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use harness::source::{PASSWORD, Source};
use harness::{Cluster, manual_page, postgres_dir, postgres_tool, varve_binary};

/// The only commands that do not run here. CI begins with the clone, `first_run.rs` runs `./run`,
/// and `./test` is what runs this test.
const COVERED_ELSEWHERE: [&str; 3] = ["git clone … varve && cd varve", "./run", "./test"];

/// One `sh` block, and the output that the page shows for it.
struct Step {
    commands: String,
    shown: Option<String>,
}

/// Reads a page's steps, or says which of its code would not be run.
fn parse(page: &str) -> Result<Vec<Step>, String> {
    let mut steps: Vec<Step> = Vec::new();
    let mut prose = String::new();
    let mut lines = page.lines();

    while let Some(line) = lines.next() {
        if line != "```sh" && line != "```text" {
            let is_code = line.contains("```") || line.contains("~~~") || line.starts_with("    ");
            if is_code {
                return Err(format!("this code is in no sh or text block: {line}"));
            }
            prose.extend([line, " "]);
            continue;
        }

        let block = Vec::from_iter(lines.by_ref().take_while(|line| *line != "```")).join("\n");
        if line == "```sh" {
            steps.push(Step { commands: block, shown: None });
            continue;
        }
        match steps.last_mut() {
            Some(step) if step.shown.is_none() => step.shown = Some(block),
            _ => return Err(format!("this is the output of no command: {block}")),
        }
    }

    // A sentence may mention a command, but only one that a block has too.
    for code in prose.split('`').skip(1).step_by(2) {
        let is_command = ["varve ", "psql ", "./", "cargo ", "git ", "sudo "]
            .iter()
            .any(|start| code.starts_with(start));
        if is_command && !steps.iter().any(|step| step.commands.contains(code)) {
            return Err(format!("no block has this command: {code}"));
        }
    }
    Ok(steps)
}

fn steps_of(name: &str) -> Vec<Step> {
    parse(&manual_page(name)).unwrap_or_else(|problem| panic!("{name}: {problem}"))
}

/// The lines of an output without blank ones, and with single spaces: columns vary in width.
fn normalized(output: &str) -> Vec<String> {
    let lines = output.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    lines.filter(|line| !line.is_empty()).collect()
}

fn line_matches(shown: &str, printed: &str) -> bool {
    let Some((start, rest)) = shown.split_once('…') else { return shown == printed };
    let Some(printed) = printed.strip_prefix(start) else { return false };
    (0..=printed.len()).filter_map(|at| printed.get(at..)).any(|end| line_matches(rest, end))
}

fn lines_match(shown: &[String], printed: &[String]) -> bool {
    match (shown, printed) {
        ([], _) => printed.is_empty(),
        ([gap, rest @ ..], _) if gap == "…" => {
            (0..=printed.len()).any(|skipped| lines_match(rest, &printed[skipped..]))
        }
        ([line, rest @ ..], [first, others @ ..]) => {
            line_matches(line, first) && lines_match(rest, others)
        }
        (_, []) => false,
    }
}

fn output_matches(shown: &str, printed: &str) -> bool {
    lines_match(&normalized(shown), &normalized(printed))
}

/// A reader's terminal, in the directory that has the cluster.
struct Reader<'a> {
    cluster: &'a Cluster,
    /// Has the programs on the reader's `PATH`, and the output of each step.
    scratch: tempfile::TempDir,
    /// The placeholders of the page, and what the reader types in their place.
    placeholders: Vec<(&'static str, String)>,
    variables: Vec<(&'static str, String)>,
}

impl<'a> Reader<'a> {
    fn new(cluster: &'a Cluster) -> Reader<'a> {
        let scratch = tempfile::tempdir().expect("a directory");
        let program = varve_binary().canonicalize().expect("the program");
        symlink(program, scratch.path().join("varve")).expect("a link");

        let distribution =
            std::env::var("VARVE_TEST_DISTRIBUTION_POSTGRES").expect("psql with TLS");
        symlink(format!("{distribution}/bin/psql"), scratch.path().join("psql")).expect("a link");

        let variables = vec![("VARVE_DIR", cluster.dir.display().to_string())];
        Reader { cluster, scratch, placeholders: Vec::new(), variables }
    }

    fn directory(&self) -> &Path {
        self.cluster.dir.parent().expect("a directory")
    }

    /// Lets the production server of the pages be `source`.
    fn import_from(&mut self, source: &Source) {
        self.placeholders.push(("PGPASSWORD=…", format!("PGPASSWORD={PASSWORD}")));
        self.placeholders.push(("db.example.com", format!("127.0.0.1:{}", source.port)));
    }

    /// Provides a program that the page leaves to the reader.
    fn write_program(&self, name: &str, script: &str) {
        let file = self.directory().join(name);
        fs::write(&file, format!("#!/bin/sh\nset -e\n{script}\n")).expect("a script");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("permissions");
    }

    /// Runs the steps in one shell, and compares their outputs with the page's.
    fn follow<'s>(&self, steps: impl IntoIterator<Item = &'s Step>) {
        let steps = Vec::from_iter(steps);
        let outputs = tempfile::tempdir_in(&self.scratch).expect("a directory");
        let output_of = |number: usize| outputs.path().join(number.to_string());

        let mut script = String::from("set -euo pipefail\n");
        for (number, step) in steps.iter().enumerate() {
            let typed = self
                .placeholders
                .iter()
                .fold(step.commands.clone(), |text, (from, to)| text.replace(from, to));
            script += &format!("{{\n{typed}\n}} >'{}' 2>&1\n", output_of(number).display());
        }
        let (succeeded, complaints) = self.run_bash(&script);

        let printed = (0..steps.len()).map_while(|step| fs::read_to_string(output_of(step)).ok());
        let begun = Vec::from_iter(steps.iter().zip(printed));
        let (last, output) = begun.last().unwrap_or_else(|| panic!("nothing ran: {complaints}"));
        assert!(succeeded, "this failed:\n{}\n\n{output}{complaints}", last.commands);
        assert_eq!(begun.len(), steps.len(), "the shell ended after:\n{}", last.commands);

        for (step, printed) in begun {
            let Some(shown) = &step.shown else { continue };
            assert!(
                output_matches(shown, &printed),
                "{}\n\nThe page shows:\n{shown}\n\nThe commands printed:\n{printed}",
                step.commands
            );
        }
    }

    /// Returns whether the script succeeded, and what bash itself had to say.
    fn run_bash(&self, script: &str) -> (bool, String) {
        let log = self.scratch.path().join("bash.log");
        let path = std::env::var("PATH").expect("a PATH");

        // The timeout ends a loop that waits in vain.
        let status = Command::new("timeout")
            .args(["300", "bash", "-c", script])
            .current_dir(self.directory())
            .env("PATH", format!("{}:{path}", self.scratch.path().display()))
            .env("VARVE_POSTGRES", postgres_dir())
            .env("PSQLRC", "/dev/null")
            .env_remove("VARVE_DIR")
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .stderr(File::create(&log).expect("a file"))
            .status()
            .expect("bash runs");
        (status.success(), format!("{}{status}", fs::read_to_string(log).expect("its log")))
    }
}

/// The server that the pages import: its database `shop` has one customer.
fn production() -> Source {
    let source = Source::new("");
    source.sql("CREATE DATABASE shop");
    in_production(&source, "CREATE TABLE customers AS SELECT 1 AS id, 'real@example.org' AS email");
    source
}

fn in_production(source: &Source, sql: &str) -> String {
    postgres_tool("psql", &[&source.url_of("admin", "shop"), "-XAtqc", sql]).trim().into()
}

#[test]
fn the_readme_branches_a_running_server_and_undoes_a_commit() {
    let steps = steps_of("../README.md");
    let (first, others) = steps.split_first().expect("commands");
    let commands = first.commands.lines().filter_map(|line| line.split('#').next());
    assert_eq!(Vec::from_iter(commands.map(str::trim)), COVERED_ELSEWHERE);
    assert_eq!(first.shown, None, "nothing would check this output");

    let cluster = Cluster::start(&[]);
    let source = production();
    let mut reader = Reader::new(&cluster);
    reader.import_from(&source);
    cluster.sql("main", "CREATE TABLE orders (id int PRIMARY KEY, price int)");
    cluster.sql("main", "INSERT INTO orders VALUES (1, 40), (2, 75)");
    let listed = "$(varve commits --table orders | tail -1 | cut -d ' ' -f 1)";
    reader.placeholders.push(("1-01A3F2C8", listed.into()));
    reader.follow(others);

    assert_eq!(cluster.sql("main", "SELECT sum(price) FROM orders"), "115");
    assert_eq!(cluster.sql("prod:test", "DELETE FROM customers RETURNING id"), "1");
    assert_eq!(in_production(&source, "SELECT count(*) FROM customers"), "1");
}

#[test]
fn the_first_hour_prints_what_it_shows() {
    // The page makes its own cluster in the default place. This one only holds the machine's lock,
    // and stops the page's cluster if the test fails.
    let mut cluster = Cluster::start(&[]);
    cluster.varve(&["down", "--delete"]);
    cluster.dir.set_file_name(".varve");

    let steps = steps_of("first-hour.md");
    assert!(steps.iter().all(|step| step.shown.is_some()), "each step shows its output");
    let mut reader = Reader::new(&cluster);
    reader.variables.clear();
    reader.follow(&steps);

    let left = Vec::from_iter(fs::read_dir(reader.directory()).expect("a directory"));
    assert!(left.is_empty(), "the last step leaves {left:?}");
}

/// The steps of the recipes below each heading, after those of the page's introduction.
fn recipes<const COUNT: usize>(headings: [&str; COUNT]) -> [Vec<Step>; COUNT] {
    let page = manual_page("recipes.md");
    let all = parse(&page).expect("only code that is run").len();

    let mut sections = page.split("\n## ");
    // The introduction's sentences mention programs that only the recipes run.
    let introduction = sections.next().and_then(|text| text.find("```").map(|at| &text[at..]));
    let introduction = introduction.expect("the choice of the project");

    let recipes = headings.map(|heading| {
        let section = sections.next().filter(|section| section.starts_with(heading));
        parse(&format!("{introduction}\n{}", section.expect(heading))).expect(heading)
    });
    let run: usize = recipes.iter().map(|steps| steps.len() - 1).sum();
    assert_eq!(1 + run, all, "the page has steps that this test does not run");
    recipes
}

#[test]
fn the_recipes_do_what_they_promise() {
    let [ci, previews, undoing, copies] = recipes([
        "Tests in CI",
        "Preview environments",
        "Undo a mistake",
        "Branches of production",
    ]);

    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.sql("shop:main", "CREATE TABLE orders (id int PRIMARY KEY)");
    cluster.sql("shop:main", "INSERT INTO orders VALUES (1), (2)");
    let orders = |branch: &str| {
        cluster.sql(branch, "SELECT string_agg(id::text, ',' ORDER BY id) FROM orders")
    };

    let mut reader = Reader::new(&cluster);
    reader.variables.extend([("RUN_ID", "7".into()), ("PULL_REQUEST", "17".into())]);
    let psql = |sql: &str| format!("psql \"$DATABASE_URL\" -XAtqc '{sql}'");
    reader.write_program("migrate", &psql("ALTER TABLE orders ADD IF NOT EXISTS note text"));
    // A second suite fails unless the restore has removed this row and kept the column.
    reader.write_program("run-tests", &psql("INSERT INTO orders (id, note) VALUES (9, NULL)"));
    let add_order = psql("INSERT INTO orders SELECT max(id) + 1 FROM orders RETURNING id");
    reader.write_program("deploy-preview", &format!("{add_order} >>deployed"));

    reader.follow(&ci);

    // The second push finds the row of the first, and the push after the reset does not.
    let [project, protect, push, diff, reset, close] = &previews[..] else { panic!("six steps") };
    reader.follow([project, protect, push, push, diff, reset, push, close]);
    let deployed = fs::read_to_string(reader.directory().join("deployed")).expect("deployments");
    assert_eq!(deployed, "3\n4\n3\n");
    assert_eq!(cluster.json(&["branch", "list", "--project", "shop"])[1], serde_json::Value::Null);
    assert_eq!(orders("shop:main"), "1,2");

    // The kept branch shows the result of the first remedy, and `main` that of the second.
    reader.placeholders.push(("2026-11-22 10:00:00+01", jiff::Timestamp::now().to_string()));
    cluster.sql("shop:main", "DELETE FROM orders WHERE id = 1; INSERT INTO orders VALUES (3)");
    reader.follow(&undoing);
    assert_eq!(orders("shop:before-restore"), "1,2,3");
    assert_eq!(orders("shop:main"), "1,2");

    let source = production();
    reader.import_from(&source);
    reader.follow(&copies);
    let email = "SELECT email FROM customers";
    assert!(cluster.sql("masked:dev", email).ends_with("@example.com"));
    assert_eq!(cluster.sql_at("prod:main", "now", email), "real@example.org");
    assert_eq!(in_production(&source, email), "real@example.org");
}

#[test]
fn a_page_with_code_that_would_not_run_is_refused() {
    let page = "```sh\nvarve up\n```\n\n```text\nup\n```\n\nRepeat `varve up`.\n";
    assert!(parse(page).is_ok());

    for addition in [
        "```\nvarve down\n```",
        "```bash\nvarve down\n```",
        "- Then:\n  ```sh\n  varve down\n  ```",
        "    varve down",
        "```text\nvarve down\n```",
        "Then run `varve\ndown`.",
    ] {
        assert!(parse(&format!("{page}\n{addition}\n")).is_err(), "{addition}");
    }
}

#[test]
fn an_output_may_differ_only_where_the_page_says_so() {
    let shown = "Up in …/a.\n…\n x | 1";
    assert!(output_matches(shown, "Up in /ü/a.\none\ntwo\nx   | 1\n\n"));
    assert!(output_matches(shown, "Up in /a.\nx | 1"));

    for printed in ["Up in /b.\nx | 1", "Up in /a.\nx | 2", "Up in /a.", "Up in /a.\nx | 1\nERROR"]
    {
        assert!(!output_matches(shown, printed), "{printed}");
    }
}
