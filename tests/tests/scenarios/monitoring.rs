//! The files in `deploy/monitoring`, with a real Prometheus that scrapes three nodes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use harness::source::Source;
use harness::{Hosts, TIMEOUT, in_own_network, manual_page};
use serde_json::Value;
use tempfile::TempDir;
use wire::problems::ProblemCode;

/// Nothing else listens in the test's own network.
const PROMETHEUS: &str = "127.0.0.1:9090";
const HOSTS: [usize; 3] = [1, 2, 3];

/// Released metrics in milliseconds. Prometheus prefers seconds, but users rely on these names.
const IN_MILLISECONDS: [&str; 3] = [
    "varve_compute_backpressure_milliseconds",
    "varve_compute_follower_lag_milliseconds",
    "varve_compute_start_milliseconds",
];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring")
}

fn read(name: &str) -> String {
    fs::read_to_string(folder().join(name)).expect(name)
}

fn program(name: &str) -> Command {
    let dir = std::env::var_os("VARVE_TEST_PROMETHEUS").expect(
        "VARVE_TEST_PROMETHEUS is not set: run ./test, or set it to what \
         vendor/prometheus/install prints",
    );
    Command::new(Path::new(&dir).join(name))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}

/// The words of `text` that look like names of Varve's metrics.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with("varve_") && *word != "varve_cluster").collect()
}

async fn get(url: &str, parameters: &[(&str, &str)]) -> reqwest::Result<String> {
    let url = reqwest::Url::parse_with_params(url, parameters).expect("a URL");
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build()?;
    client.get(url).send().await?.text().await
}

/// Repeats `check` until it has no complaint.
async fn await_success(check: impl AsyncFn() -> Result<(), String>) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(complaint) = check().await {
        assert!(Instant::now() < deadline, "{complaint}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// A server with the example configuration. It ends with its test.
struct Prometheus {
    process: Child,
    _dir: TempDir,
}

impl Prometheus {
    fn start(hosts: &Hosts) -> Prometheus {
        // Only the addresses and the intervals differ from the example.
        let mut settings = read("prometheus.yml").replace("15s", "2s");
        for host in HOSTS {
            settings = settings.replace(&format!("10.0.0.{host}"), &hosts.address(host));
        }
        assert_eq!(settings.matches(":7429").count(), settings.matches("\"127.0.0.").count());

        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("prometheus.yml"), settings).expect("a file");
        fs::write(dir.path().join("varve.rules.yml"), read("varve.rules.yml")).expect("a file");

        let process = program("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"])
            .arg(format!("--web.listen-address={PROMETHEUS}"))
            .current_dir(dir.path())
            .spawn();
        Prometheus { process: process.expect("Prometheus runs"), _dir: dir }
    }

    /// The data of a call of its API, which must succeed.
    async fn call(&self, path: &str, parameters: &[(&str, &str)]) -> Value {
        let answer = get(&format!("http://{PROMETHEUS}/api/v1/{path}"), parameters).await;
        let mut answer: Value = serde_json::from_str(&answer.expect(path)).expect("JSON");
        assert_eq!(answer["status"], "success", "{parameters:?}: {answer}");
        answer["data"].take()
    }

    /// Whether a query gives a number now. A division of zero by zero does not.
    async fn has_data(&self, query: &str) -> bool {
        let data = self.call("query", &[("query", query)]).await;
        let number = |sample: &Value| text(&sample["value"][1]).parse::<f64>().expect("a number");
        list(&data["result"]).iter().map(number).any(f64::is_finite)
    }

    async fn label_values(&self, selector: &str, label: &str) -> Vec<String> {
        let values = self.call(&format!("label/{label}/values"), &[("match[]", selector)]).await;
        list(&values).iter().map(|value| text(value).to_owned()).collect()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts three nodes. A fourth one is added and never started, so that the cluster has a problem.
fn start_nodes(hosts: &mut Hosts) {
    let store = hosts.object_store.clone();
    let made = hosts.varve(0, &["init", &store, "--json"]);
    let key = serde_json::from_str::<Value>(&made).expect("JSON")["password_key"].take();

    for host in HOSTS {
        let name = format!("n{host}");
        let address = hosts.address(host);
        let add = ["node", "add", &name, "--object-store", &store, "--address", &address];
        let settings = hosts.varve(host, &add);
        let settings =
            format!("monitoring_address = \"{address}:7429\"\npassword_key = {key}\n{settings}\n");
        fs::write(hosts.config_file(host), settings).expect("a file");
        hosts.boot(host);
    }
    hosts.await_ready();

    let address = hosts.address(4);
    let add = ["node", "add", "n4", "--object-store", &store, "--address", &address];
    hosts.varve(4, &[&add[..], &["--roles", "compute"]].concat());
}

/// Runs the queries of the variables as Grafana does, chooses all their values, and runs the
/// queries of the panels with those.
async fn check_dashboard(prometheus: &Prometheus) -> Result<(), String> {
    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).expect("JSON");
    let mut variables = vec![("$__rate_interval".to_owned(), "1m".to_owned())];
    let expand = |query: &Value, variables: &[(String, String)]| {
        let query = text(query).to_owned();
        variables.iter().fold(query, |query, (name, value)| query.replace(name, value))
    };

    for variable in list(&dashboard["templating"]["list"]) {
        if variable["type"] == "datasource" {
            continue;
        }
        let query = expand(&variable["query"], &variables);
        let arguments = query.strip_circumfix("label_values(", ')');
        let (selector, label) = arguments.and_then(|both| both.rsplit_once(", ")).expect(&query);

        let values = prometheus.label_values(selector, label).await;
        if values.is_empty() {
            return Err(format!("no values: {query}"));
        }
        variables.push((format!("${}", text(&variable["name"])), values.join("|")));
    }

    let mut empty = Vec::new();
    for panel in list(&dashboard["panels"]) {
        let title = text(&panel["title"]);
        assert!(list(&panel["panels"]).is_empty(), "the row {title} hides its panels");
        let is_complete = panel["description"].is_string() && !list(&panel["targets"]).is_empty();
        assert!(is_complete || panel["type"] == "row", "{title} lacks a description or a query");

        for target in list(&panel["targets"]) {
            let query = expand(&target["expr"], &variables);
            if !prometheus.has_data(&query).await {
                empty.push(format!("{title} has no data: {query}"));
            }
        }
    }
    if empty.is_empty() { Ok(()) } else { Err(empty.join("\n")) }
}

/// All rules can be evaluated, and the problem that three nodes report makes one alert.
async fn check_alerts(prometheus: &Prometheus) -> Result<(), String> {
    let groups = prometheus.call("rules", &[]).await;
    let rules = list(&groups["groups"]).iter().flat_map(|group| list(&group["rules"]));

    let mut about_n4 = Vec::new();
    for rule in rules {
        if rule["health"] != "ok" {
            return Err(format!("a rule is not evaluated: {rule:#}"));
        }
        let alerts = list(&rule["alerts"]).iter().filter(|one| one["labels"]["subject"] == "n4");
        about_n4.extend(alerts.map(|alert| text(&alert["annotations"]["summary"])));
    }

    let is_reported = prometheus.has_data(r#"count(varve_problem{subject="n4"}) == 3"#).await;
    if !is_reported || about_n4 != ["The node n4 does not answer the other nodes"] {
        return Err(format!("reported by all nodes: {is_reported}; alerts: {about_n4:?}"));
    }
    Ok(())
}

/// The rules and the dashboard name only metrics that exist, and the manual lists exactly those.
async fn check_names(prometheus: &Prometheus) {
    let names = prometheus.label_values(r#"{job="varve"}"#, "__name__").await.join(" ");
    let existing = metrics_in(&names);
    for file in ["varve.rules.yml", "dashboard.json"] {
        let content = read(file);
        let unknown = &metrics_in(&content) - &existing;
        assert!(unknown.is_empty(), "{file} names {unknown:?}");
    }

    let page = manual_page("metrics.md");
    let (_, table) = page.split_once("\n## The metrics\n").expect("the table");
    let tables = format!("{table}{}", manual_page("internals/metrics.md"));
    let listed = metrics_in(&tables);
    let histogram_parts = ["_bucket", "_sum", "_count"];
    let families = BTreeSet::from_iter(existing.into_iter().map(|name| {
        histogram_parts.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name)
    }));
    let different = &listed ^ &families;
    assert!(different.is_empty(), "the manual and the program differ in {different:?}");
}

/// Lets promtool lint what one node serves.
async fn check_format(address: &str) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let metrics = get(&format!("http://{address}:7429/metrics"), &[]).await.expect("metrics");
    fs::write(&file, metrics).expect("room");

    let input = File::open(&file).expect("the file");
    let output = program("promtool").args(["check", "metrics"]).stdin(input).output();
    let output = output.expect("promtool runs");
    let complaints = String::from_utf8_lossy(&output.stderr);

    let is_exempt = |line: &str| {
        let name = line.strip_suffix(r#" use base unit "seconds" instead of "milliseconds""#);
        name.is_some_and(|name| IN_MILLISECONDS.contains(&name))
    };
    assert!(complaints.lines().all(is_exempt), "{complaints}");
    assert_eq!(output.status.success(), complaints.is_empty(), "{output:?}");
}

#[test]
fn the_dashboard_and_the_rules_work_with_the_metrics_of_three_nodes() {
    in_own_network(async {
        let mut hosts = Hosts::without_nodes();
        let prometheus = Prometheus::start(&hosts);
        let source = Source::new("");
        start_nodes(&mut hosts);
        hosts.varve(1, &["import", &source.url(), "--project", "prod", "--follow"]);
        // From now on the follower has a lag to show.
        source.stop("immediate");

        // A rate needs work between two scrapes: this commits, and reads from the pageserver.
        let twice = r#"count_over_time(varve_compute_running{project="default"}[1m]) >= 2"#;
        await_success(async || {
            if prometheus.has_data(twice).await { Ok(()) } else { Err(format!("never {twice}")) }
        })
        .await;
        hosts.varve(1, &["psql", "-Xqc", "CREATE TABLE t AS TABLE pg_description"]);

        await_success(async || check_dashboard(&prometheus).await).await;
        await_success(async || check_alerts(&prometheus).await).await;
        check_names(&prometheus).await;
        for host in HOSTS {
            check_format(&hosts.address(host)).await;
        }
    });
}

#[test]
fn each_alert_fires_on_its_condition_and_names_only_real_problems() {
    for command in ["check rules varve.rules.yml", "test rules varve.rules.test.yml"] {
        let status = program("promtool").args(command.split(' ')).current_dir(folder()).status();
        assert!(status.expect("promtool runs").success(), "promtool {command}");
    }

    let rules = read("varve.rules.yml");
    let tests = read("varve.rules.test.yml");
    let page = manual_page("metrics.md");
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} fires in no test");
        assert!(page.contains(&format!("\n| `{name}` |")), "the manual lacks {name}");
        for field in ["severity: ", "summary: ", "description: "] {
            assert!(rule.contains(field), "{name} lacks {field}");
        }
    }

    let matchers = ["code=\"", "code!=\"", "code=~\"", "code!~\""];
    let patterns = matchers.iter().flat_map(|matcher| rules.split(matcher).skip(1));
    let codes = patterns.flat_map(|rest| rest.split('"').next().unwrap_or(rest).split('|'));
    let codes = BTreeSet::from_iter(codes);
    assert!(codes.contains("no-quorum"), "the rules are not understood: {codes:?}");
    for code in codes {
        assert!(ProblemCode::parse(code).is_some(), "no problem has the code {code}");
    }
}
