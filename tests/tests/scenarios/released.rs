//! This version opens what an earlier one has stored, and still offers all that the earlier one
//! did. `tests/released/make` recorded both.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::{Cluster, varve_binary};
use reqwest::Method;
use serde_json::{Value, json};

/// The folders of `tests/released`.
const RELEASES: [u32; 5] = [1, 2, 3, 4, 5];

fn recorded(release: u32, name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("released/{release}/{name}"))
}

fn text(release: u32, name: &str) -> String {
    let path = recorded(release, name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn what_was_stored_opens_whole() {
    let cluster = open_and_ask(1);
    // `initdb` marks every page of this catalog as visible to all, but the first release may have
    // stored wrong marks.
    let marked = "CREATE EXTENSION pg_visibility; SELECT all_visible FROM \
                  pg_visibility_map_summary('pg_operator')";
    for branch in ["main", "early"] {
        assert_eq!(cluster.sql(branch, marked), "0", "{branch}");
    }
}

/// It has a deleted parent, a restored branch, a compressed archive, and a branch whose cutoff has
/// moved.
#[test]
fn what_was_stored_in_format_2_opens_whole() {
    let cluster = open_and_ask(2);
    for line in text(2, "expired.tsv").lines() {
        let (branch, at) = line.split_once('\t').expect("a branch and a position");
        let (_, message) =
            cluster.refused(&["branch", "create", "late", "--from", branch, "--at", at]);
        assert!(message.contains("oldest"), "{message}");
        cluster.varve(&["archive", "verify", branch]);
    }
    assert_eq!(cluster.refused(&["lsn", "parent"]).0, 3, "it stays deleted");
}

/// It is of PostgreSQL 18 with data checksums, so catalog, safekeepers and stored records name
/// their major. `varve up` finds a fitting Postgres by itself.
#[test]
fn what_was_stored_for_another_major_opens_whole() {
    let facts = "SELECT current_setting('server_version_num')::int / 10000, \
                 current_setting('data_checksums')";
    assert_eq!(open_and_ask(3).sql("child", facts), "18|on");
}

/// It has a roster of format 2, and a catalog of format 4.
#[test]
fn what_was_stored_by_a_founding_node_opens_whole() {
    assert_eq!(open_and_ask(4).sql("child", "SHOW statement_timeout"), "1h");
}

/// It has seals, one of them with the row of an unlogged table, and the result of a scrub.
#[test]
fn what_was_stored_for_warm_starts_and_scrubs_opens_whole() {
    let cluster = open_and_ask(5);
    assert_eq!(cluster.json(&["scrub", "--status"])["number"], 1);
    assert!(cluster.varve(&["scrub"]).contains("0 damaged, 0 repaired"));
}

/// Hazard H-N16. Earlier versions kept the password in the catalog.
#[test]
fn a_takeover_leaves_no_password_in_the_store() {
    let cluster = Cluster::unpack(&recorded(2, "cluster.tar.zst"));
    let before: Value = serde_json::from_str(&text(2, "commands.json")).expect("JSON");
    let password = |url: &str| url.split([':', '@']).nth(2).expect("a password").to_owned();
    let old = password(before["up"]["connection_string"].as_str().expect("a URL"));
    assert_eq!(password(&cluster.url("main")), old);

    let search =
        Command::new("grep").args(["-rlF", &old]).arg(cluster.dir.join("objects")).output();
    let search = search.expect("grep runs");
    assert_eq!(search.status.code(), Some(1), "{}", String::from_utf8_lossy(&search.stdout));
}

/// `tests/released/make-projects` has made these projects.
#[test]
fn stored_projects_keep_all_that_was_set() {
    let (cluster, facts) = open_with_facts("projects-1");
    // Its 7 days may be over, but a cluster that has just started grants some minutes more.
    cluster.varve(&["project", "recover", "deleted"]);

    let shop = &cluster.json(&["project", "list", "--prefix", "shop"])[0];
    assert_eq!(
        [&shop["history_seconds"], &shop["limits"], &shop["extensions"]],
        [&json!(30 * 86_400), &json!({ "branches": 5 }), &json!(["bloom"])]
    );
    assert!(cluster.refused(&["project", "delete", "shop"]).1.contains("is protected"));
    assert_eq!(cluster.sql("unused:main", "SHOW data_checksums"), "on");

    let sql = "SELECT v, current_user, current_setting('work_mem') FROM t";
    let mut psql = cluster.command(&["psql", "shop:ci", "-XAtc", sql]);
    let output = psql.env("PGPASSWORD", &facts["password"]).output().expect("varve runs");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1|app|9MB\n");
}

/// `tests/released/make-service` has made this cluster.
#[test]
fn stored_keys_rules_and_ids_still_count() {
    let (cluster, facts) = open_with_facts("service-1");
    assert!(cluster.varve(&["ca"]).contains(&facts["authority"]));
    assert!(cluster.varve(&["audit"]).contains("PUT /v1/domain"));
    let changes = "SELECT data FROM pg_logical_slot_peek_changes('s', NULL, NULL)";
    assert!(cluster.sql("main", changes).contains("v[integer]:7"));

    let authority = cluster.authority_file();
    let dev = cluster.way("dev").with("hostaddr=127.0.0.1");
    assert!(dev.address().starts_with(&format!("{}.db.example.org:", facts["id"])), "{dev:?}");
    assert_eq!(dev.verifying(&authority).sql("TABLE t"), "2");
    dev.plain().with(&format!("dbname=postgres%40{}", facts["id"])).is_refused_with("with TLS");
    assert_eq!(cluster.endpoint("dev")["sleep_after_seconds"], 2);

    let api = cluster.json(&["status"])["proxies"][0]["api"][0].clone();
    let mut remote = cluster.command(&["branch", "delete", "dev", "--ca-file"]);
    remote.arg(authority).args(["--api", api.as_str().expect("an address")]);
    let output = remote.env("VARVE_API_KEY", &facts["key"]).output().expect("varve runs");
    assert!(String::from_utf8_lossy(&output.stderr).contains("made with it"), "{output:?}");
}

/// `tests/released/make-neon` has made this project.
#[test]
fn what_neons_api_has_stored_still_counts() {
    let (cluster, facts) = open_with_facts("neon-1");
    let api = cluster.api("/api/v2/projects/shop", &["test", "--cluster"]);
    assert_eq!(api.get("")["project"]["name"], "Shop!");
    let dev = api.get(&format!("/branches/{}", facts["dev"]));
    assert!(dev["branch"]["default"] == true && dev["annotation"]["value"]["commit"] == "1a2b");
    assert_eq!(
        api.get(&format!("/branches/{}/endpoints", facts["dev"]))["endpoints"][0],
        Value::Null
    );
    assert_eq!(cluster.way("shop:main").login(), ("neondb_owner", &*facts["password"]));

    cluster.varve(&["branch", "create", "shop:child", "--from", "emptied"]);
    let rows =
        ["main", "child", "unstarted"].map(|name| cluster.sql(&format!("shop:{name}"), "TABLE t"));
    assert_eq!(rows, ["1", "2", ""]);
}

/// `tests/released/make-imports` has made this project. Its follower is stopped.
#[test]
fn an_imported_project_keeps_its_source_its_script_and_its_beginning() {
    let (cluster, facts) = open_with_facts("imports-1");
    let rows = "SELECT string_agg(v, ',' ORDER BY v) FROM t";
    assert_eq!(cluster.sql("prod:started", rows), "masked,masked,own");
    assert_eq!(cluster.sql("prod:unstarted", rows), "masked,masked");
    assert_eq!(cluster.sql_at("prod:main", &facts["lsn"], rows), "secret");
    cluster.refused(&["branch", "create", "prod:early", "--at", "0/100"]);

    let import = cluster.json(&["import", "--project", "prod"]);
    assert_eq!(
        [&import["state"], &import["source"]],
        ["following", "admin@127.0.0.1:1999/postgres"]
    );
    let main = cluster.json(&["branch", "list", "--project", "prod", "--prefix", "started"]);
    assert_eq!(main[0]["may_connect_out"], true);
}

/// `tests/released/make-copies` has made these projects.
#[test]
fn a_refreshed_project_keeps_both_copies_and_its_masks_stay_the_same() {
    let (cluster, facts) = open_with_facts("copies-1");
    let rows = "SELECT string_agg(v, ',' ORDER BY v) FROM t";
    let copies = ["prod:old", "prod:main"].map(|branch| cluster.sql(branch, rows));
    assert_eq!(copies, ["secret", "later,secret"]);
    let schedule = cluster.json(&["refresh", "--show", "--project", "prod"]);
    assert_eq!(schedule["every_seconds"], 3650 * 24 * 3600);
    let buffers = ["psql", "prod:main", "--replica=2", "-XAtc", "SHOW shared_buffers"];
    assert_eq!(cluster.varve(&buffers), "64MB");
    cluster.varve(&["refresh", "--project", "safe"]);
    assert_eq!(cluster.sql("safe:main", rows), facts["masks"]);
}

/// `tests/released/make-recoveries` has stopped this cluster at the beginning of a recovery.
#[test]
fn stored_recoveries_go_on_and_operations_keep_their_results() {
    let (cluster, facts) = open_with_facts("recoveries-1");
    assert_eq!(["dev", "main"].map(|branch| cluster.sql(branch, "TABLE t")), ["2", "1"]);
    assert_eq!(cluster.json(&["operation", "list"])[0]["result"]["lsn"], facts["exported"]);
}

/// `tests/released/make-pageservers` has made these projects on three hosts.
#[test]
fn projects_on_several_pageservers_are_restored_on_one_machine() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("released/pageservers-1/objects.tar.zst");
    let content = std::fs::File::open(file).and_then(zstd::Decoder::new).expect("an archive");
    let store = tempfile::tempdir().expect("a directory");
    tar::Archive::new(content).unpack(store.path()).expect("room for its files");
    let objects = store.path().join("objects").display().to_string();
    let cluster = Cluster::start(&["--object-store", &objects, "--restore", "--force"]);

    let projects = cluster.json(&["project", "list"]);
    let pageservers = [0, 1, 2].map(|index| &projects[index]["pageserver"]);
    assert_eq!(pageservers, ["pageserver-1", "pageserver", "pageserver-2"]);
    assert!(projects[2]["usage"]["compute_seconds"].as_u64() > Some(60), "{projects}");
    assert_eq!(
        ["blog:dev", "shop:main"].map(|name| cluster.sql(name, "TABLE t")),
        ["blog", "shop"]
    );

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(cluster.sql("shop:dev", "TABLE t"), "shop");
    assert!(cluster.varve(&["scrub"]).contains("0 damaged"));
}

/// `tests/released/make-backups` has made it.
#[test]
fn a_backup_of_format_1_is_restored() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("released/backups-1/backups.tar.zst");
    let content = std::fs::File::open(file).and_then(zstd::Decoder::new).expect("an archive");
    let dir = tempfile::tempdir().expect("a directory");
    tar::Archive::new(content).unpack(dir.path()).expect("room for its files");
    let [store, key] = ["backups", "key"].map(|name| dir.path().join(name).display().to_string());
    let cluster = Cluster::start(&["--restore-from", &store, "--key-file", &key]);

    assert_eq!(["main", "dev"].map(|name| cluster.sql(name, "TABLE t")), ["3", "2"]);
    assert_eq!(cluster.sql_at("main", "@first", "TABLE t"), "1");
    assert_eq!(cluster.json(&["snapshot", "list"])[1]["scheduled"], true);
    assert_eq!(cluster.json(&["snapshot", "schedule", "dev"])["monthly"], 12);
    assert_eq!(cluster.json(&["status"])["backup"]["every_seconds"], 3600);
}

/// What is stored only after rare events. `tests/released/make-extras` says how each came about.
#[tokio::test(flavor = "multi_thread")]
async fn what_rare_events_have_stored_is_understood() {
    let (cluster, facts) = open_with_facts("extras-1");
    let main = cluster.timeline_of("main");
    let middle = cluster.timeline_of("middle");

    // The second row was committed in the future.
    assert_eq!(
        cluster.sql_at("main", &facts["time"], "SELECT array_agg(id ORDER BY id) FROM t"),
        "{1,2,3}"
    );

    let has_file =
        format!("SELECT (pg_stat_file('{}', true)).size IS NOT NULL", facts["uncommitted_file"]);
    assert_eq!(["main", "middle"].map(|branch| cluster.sql(branch, &has_file)), ["t", "f"]);

    let slots =
        call(&cluster, "safekeeper-2", Method::GET, &format!("timelines/{main}/slots")).await;
    assert_eq!(
        slots,
        json!([
            { "name": "reserved", "restart_lsn": facts["slot_lsn"] },
            { "name": "unused", "restart_lsn": null }
        ])
    );

    let tombstones = call(&cluster, "safekeeper-1", Method::GET, "tombstones").await;
    assert_eq!(tombstones["catalog_version_min"].to_string(), facts["catalog_version"]);

    let late = call(
        &cluster,
        "pageserver",
        Method::PUT,
        &format!("timelines/{middle}/history?catalog_version=1"),
    )
    .await;
    assert_eq!(late["code"], "old_catalog");

    // This pageserver has attached with a new writer epoch, and has kept `checked_since`.
    let recorded_catalog = cluster.dir.join(&facts["newest_catalog"]);
    let store = recorded_catalog.ancestors().nth(2).expect("the cluster's folder");
    let manifest = json_file(&files(&store.join(format!("timelines/{main}/manifests")))[0]);
    let stamp = &manifest["edit"]["stamp"];
    assert!(stamp["writer_epoch"] != 1 && stamp["checked_since"] == 1, "{stamp}");

    // Setting a retention period brings all retentions in its lineage up to date. Those that the
    // catalog has noted need no update.
    cluster.varve(&["branch", "set", "restored", "--history", "36500d"]);
    for version in
        files(&store.join("catalog")).iter().filter(|version| **version < recorded_catalog)
    {
        assert!(
            !json_file(version).to_string().contains("history_pending"),
            "{}",
            version.display()
        );
    }
    assert_eq!(cluster.sql("restored", "SELECT count(*) FROM t"), "6");
}

/// Three branches have a manifest of format 3, because they were interrupted while they moved their
/// pins (hazard H-S80). `tests/released/make-overlaps` says at which step.
#[test]
fn what_was_stored_with_an_overlap_opens_whole() {
    let (cluster, facts) = open_with_facts("overlaps-1");

    let rows = "SELECT md5(string_agg(t::text, ',' ORDER BY id)) FROM t";
    for branch in ["main", "copied", "pinned", "lasting"] {
        assert_eq!(cluster.sql(branch, rows), facts[&format!("{branch}.rows")], "{branch}");
    }

    // Opening a branch completes its move. The move that was given up leaves its overlap.
    let check_indexes = "CREATE EXTENSION amcheck; SELECT count(bt_index_check(indexrelid, true)) \
                         > 100 FROM pg_index";
    for (branch, format, overlap) in
        [("copied", 2, None), ("pinned", 2, None), ("lasting", 3, Some("lasting"))]
    {
        let base = facts[&format!("{branch}.base")].as_str();
        let manifest = &manifests(&cluster, branch)[0];
        let head = &manifest["edit"]["head"];
        assert_eq!(manifest["format"], format, "{branch}");
        assert_eq!(head["overlap"], json!(overlap), "{branch}");
        assert_eq!(head["base"]["branch"]["lsn"], base, "{branch}");
        assert_eq!(pin_in_main(&cluster, branch), base, "{branch}");

        // This reads every table that has an index, the system catalogs included.
        assert_eq!(cluster.sql(branch, check_indexes), "t", "{branch}");
    }
}

/// Starts the cluster in a folder of `tests/released`, and returns it with the facts that were
/// recorded about it.
fn open_with_facts(name: &str) -> (Cluster, BTreeMap<String, String>) {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("released").join(name);
    let facts = std::fs::read_to_string(folder.join("facts.tsv")).expect("facts");
    let facts = facts
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();

    (Cluster::unpack(&folder.join("cluster.tar.zst")), facts)
}

/// The manifests of a branch, the newest first.
fn manifests(cluster: &Cluster, branch: &str) -> Vec<Value> {
    let below_tenant = format!("timelines/{}/manifests", cluster.timeline_of(branch));
    let folder = files(&cluster.dir.join("objects"))
        .into_iter()
        .map(|tenant| tenant.join(&below_tenant))
        .find(|folder| folder.is_dir())
        .expect("a folder of manifests");

    // A new snapshot deletes older manifests, possibly right after the listing.
    loop {
        let read: Result<Vec<Vec<u8>>, _> = files(&folder).iter().map(std::fs::read).collect();
        match read {
            Ok(all) => {
                return all.iter().map(|one| serde_json::from_slice(one).expect("JSON")).collect();
            }
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}"),
        }
    }
}

/// The LSN of the newest edit of `main` that names the pin of `branch`.
fn pin_in_main(cluster: &Cluster, branch: &str) -> Value {
    let child = cluster.timeline_of(branch);
    manifests(cluster, "main")
        .iter()
        .flat_map(|manifest| manifest["edit"]["changes"].as_array().expect("changes"))
        .find(|change| change["pin"][0] == child)
        .map(|change| change["pin"][1].clone())
        .expect("a pin")
}

/// Asks the API of a storage role, with an empty object as the body.
async fn call(cluster: &Cluster, process: &str, method: Method, path: &str) -> Value {
    let url = format!(
        "http://{}/v1/{path}",
        cluster.process(process)["listen_http"].as_str().expect("an address")
    );
    let request = reqwest::Client::new()
        .request(method, url)
        .bearer_auth(cluster.varve(&["token"]))
        .json(&json!({}));
    request.send().await.expect("an answer").json().await.expect("JSON")
}

/// The files in `folder`, sorted by name. For manifests and versions of the catalog, that puts the
/// newest first.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder)
        .expect("a folder")
        .map(|entry| entry.expect("a file").path())
        .collect();
    files.sort();
    files
}

fn json_file(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).expect("a file")).expect("JSON")
}

/// Starts the cluster of a release, which must answer as it did then.
fn open_and_ask(release: u32) -> Cluster {
    let cluster = Cluster::unpack(&recorded(release, "cluster.tar.zst"));

    for line in text(release, "answers.tsv").lines() {
        let Ok([branch, database, at, sql, answer]) =
            <[&str; 5]>::try_from(line.split('\t').collect::<Vec<_>>())
        else {
            panic!("{line}")
        };

        let past = if at.is_empty() { vec![] } else { vec!["--at", at] };
        let connect = format!("\\connect {database}");
        let psql = ["--", "-XqAt", "-v", "ON_ERROR_STOP=1", "-c", &connect, "-c", sql];
        assert_eq!(
            cluster.varve(&[&["psql", branch], &past[..], &psql].concat()),
            answer,
            "{line}"
        );
    }

    cluster.sql("main", "INSERT INTO t VALUES (2000, 'it goes on')");

    let answers: BTreeMap<String, Value> =
        serde_json::from_str(&text(release, "commands.json")).expect("JSON");
    let mut gone = Vec::new();

    for (command, before) in answers {
        let mut old = BTreeSet::new();
        let mut new = BTreeSet::new();
        members(&before, "", &mut old);
        members(&cluster.json(&command.split(' ').collect::<Vec<_>>()), "", &mut new);
        gone.extend(old.difference(&new).map(|member| format!("varve {command} --json: {member}")));
    }

    assert_eq!(gone, Vec::<String>::new(), "gone");
    cluster
}

/// Dotted names of everything in a JSON value that is not null, with its type.
fn members(value: &Value, name: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            items.iter().for_each(|item| members(item, &format!("{name}[]"), found));
            "list"
        }
        Value::Object(fields) => {
            fields
                .iter()
                .for_each(|(field, value)| members(value, &format!("{name}.{field}"), found));
            "object"
        }
    };
    found.insert(format!("{name} ({kind})"));
}

#[test]
fn every_command_and_flag_is_still_there() {
    let mut gone = Vec::new();
    for part in RELEASES.map(|release| text(release, "help.txt")).concat().split("### ").skip(1) {
        let (command, before) = part.split_once('\n').expect("a command and its help");
        let output = Command::new(varve_binary())
            .args(command.split_whitespace())
            .arg("--help")
            .output()
            .expect("varve runs");

        let now = words(&String::from_utf8_lossy(&output.stdout));
        if output.status.success() {
            gone.extend(
                words(before).difference(&now).map(|word| format!("varve {command}: {word}")),
            );
        } else {
            gone.push(format!("varve {command}"));
        }
    }

    assert_eq!(gone, Vec::<String>::new(), "gone");
}

/// The flags in a help text, and the values that they take.
fn words(help: &str) -> BTreeSet<String> {
    let values = help
        .lines()
        .filter_map(|line| line.split_once("[possible values: "))
        .flat_map(|(_, values)| values.trim_end_matches(']').split(", "));
    let flags = help
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-')
        .filter(|word| word.starts_with("--") && word.len() > 2);
    flags.chain(values).map(str::to_owned).collect()
}

#[test]
fn every_route_and_field_is_still_there() {
    let mut gone = Vec::new();
    let roles = ["control-plane", "safekeeper", "pageserver", "compute"];
    for (release, role) in
        RELEASES.into_iter().flat_map(|release| roles.map(|role| (release, role)))
    {
        let read =
            |text: String| serde_json::from_str::<Value>(&text).expect("an API's description");
        let now = std::fs::read_to_string(
            PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/openapi/{role}.json")),
        );
        let before = read(text(release, &format!("{role}.json")));
        let now = read(now.expect("docs/openapi"));

        for (path, methods) in before["paths"].as_object().expect("paths") {
            for (method, operation) in methods.as_object().expect("methods") {
                let route = format!("{role}: {method} {path}");
                match now["paths"].get(path).and_then(|methods| methods.get(method)) {
                    Some(today) => gone.extend(
                        missing((&before, operation), (&now, today))
                            .into_iter()
                            .map(|what| format!("{route}: {what}")),
                    ),
                    None => gone.push(route),
                }
            }
        }
    }

    assert_eq!(gone, Vec::<String>::new(), "gone, or needed now");
}

/// What one operation no longer offers, or demands now and did not before. Each operation comes
/// with the document that describes it.
fn missing(before: (&Value, &Value), now: (&Value, &Value)) -> Vec<String> {
    let parameters = |(_, operation): (&Value, &Value)| -> BTreeMap<String, bool> {
        let all = operation["parameters"].as_array().into_iter().flatten();
        all.map(|parameter| (parameter["name"].to_string(), parameter["required"] == true))
            .collect()
    };

    let body = |(document, operation): (&Value, &Value)| {
        let mut found = BTreeMap::new();
        fields(
            document,
            &operation["requestBody"]["content"]["application/json"]["schema"],
            "request",
            true,
            0,
            &mut found,
        );
        found
    };

    let answer = |(document, operation): (&Value, &Value)| {
        let mut found = BTreeMap::new();
        for (status, answer) in operation["responses"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(status, _)| status.starts_with('2'))
        {
            fields(
                document,
                &answer["content"]["application/json"]["schema"],
                status,
                false,
                0,
                &mut found,
            );
        }
        found
    };

    let mut found = Vec::new();
    for (old, new) in [(parameters(before), parameters(now)), (body(before), body(now))] {
        found.extend(old.keys().filter(|name| !new.contains_key(*name)).cloned());
        found.extend(
            new.iter()
                .filter(|(name, needed)| **needed && old.get(*name) != Some(&true))
                .map(|(name, _)| format!("{name} is needed now")),
        );
    }

    let old = answer(before);
    let new = answer(now);
    found.extend(old.into_keys().filter(|name| !new.contains_key(name)));
    found
}

/// Dotted names of all fields with their types, and whether a request without them is refused.
fn fields(
    document: &Value,
    schema: &Value,
    name: &str,
    needed: bool,
    depth: u32,
    found: &mut BTreeMap<String, bool>,
) {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = reference.trim_start_matches('#');
        return fields(
            document,
            document.pointer(target).unwrap_or(&Value::Null),
            name,
            needed,
            depth + 1,
            found,
        );
    }

    // A type may contain itself.
    if depth > 12 {
        return;
    }

    for part in
        ["allOf", "oneOf", "anyOf"].iter().filter_map(|kind| schema[*kind].as_array()).flatten()
    {
        fields(document, part, name, needed, depth + 1, found);
    }
    fields(document, &schema["items"], &format!("{name}[]"), needed, depth + 1, found);

    for (field, part) in schema["properties"].as_object().into_iter().flatten() {
        let needed = needed
            && schema["required"]
                .as_array()
                .is_some_and(|required| required.iter().any(|name| name == field));
        let name = format!("{name}.{field}");
        let kinds = [&part["type"]]
            .into_iter()
            .chain(part["type"].as_array().into_iter().flatten())
            .filter_map(Value::as_str);
        let kinds: Vec<&str> = kinds.filter(|kind| *kind != "null").collect();
        found.insert(format!("{name} ({})", kinds.join(", ")), needed);
        fields(document, part, &name, needed, depth + 1, found);
    }
}
