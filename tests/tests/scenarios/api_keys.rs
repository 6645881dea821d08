//! The management API from another machine.

use std::path::PathBuf;
use std::process::{Command, Output};

use harness::{Cluster, manual_page, varve_binary};
use serde_json::Value;

/// A machine that has only the address of the API, its authority and a key.
struct Remote {
    url: String,
    authority: PathBuf,
    key: String,
}

impl Remote {
    fn new(cluster: &Cluster, key: &[&str]) -> Remote {
        let address = cluster.json(&["status"])["proxies"][0]["api"][0].clone();
        Remote {
            url: format!("https://{}", address.as_str().expect("an address")),
            authority: cluster.authority_file(),
            key: cluster.varve(&[&["api-key", "create"], key].concat()),
        }
    }

    fn run(&self, program: impl Into<PathBuf>, arguments: &[&str]) -> Output {
        let own = varve_binary().parent().expect("a folder").display().to_string();
        let postgres = std::env::var("VARVE_TEST_DISTRIBUTION_POSTGRES").expect("psql with TLS");
        let output = Command::new(program.into())
            .args(arguments)
            .env("PATH", format!("{own}:{postgres}/bin:/usr/bin:/bin"))
            .envs([("VARVE_API", &self.url), ("VARVE_API_KEY", &self.key)])
            .env("VARVE_CA_FILE", &self.authority)
            .env("VARVE_DIR", "/nonexistent")
            .current_dir(self.authority.parent().expect("a folder"))
            .output();
        output.expect("the program runs")
    }

    #[track_caller]
    fn varve(&self, arguments: &[&str]) -> String {
        let output = self.run(varve_binary(), arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    #[track_caller]
    fn is_refused_with(&self, arguments: &[&str], words: &str) {
        let output = self.run(varve_binary(), arguments);
        let is_named = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(!output.status.success() && is_named, "{arguments:?}: {output:?}");
    }

    /// The status of the answer to a request.
    fn call(&self, method: &str, path: &str, body: &str) -> String {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: test\r\nAuthorization: Bearer {}\r\nContent-Type: \
             application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            self.key,
            body.len()
        );
        // Reading the system's authorities would take longer than the request.
        let script = r#"printf %s "$1" |
            openssl s_client -quiet -no-CAfile -no-CApath -no-CAstore -connect "${VARVE_API#*//}""#;
        let answer = self.run("sh", &["-c", script, "sh", &request]).stdout;
        String::from_utf8_lossy(&answer).split(' ').nth(1).unwrap_or_default().to_owned()
    }
}

/// Hazard H-V12.
#[test]
fn no_key_reaches_beyond_its_project() {
    let cluster = Cluster::start(&[]);
    for project in ["shop", "blog"] {
        cluster.varve(&["project", "create", project]);
    }
    cluster.sql("blog:main", "CREATE TABLE secret ()");
    let shop = Remote::new(&cluster, &["deploy", "--project", "shop"]);

    let description: Value = serde_json::from_str(&cluster.varve(&["openapi", "control-plane"]))
        .expect("the description of the API");
    let mut count = 0;
    for (route, methods) in description["paths"].as_object().expect("routes") {
        let fill = |part| match part {
            "{project}" => "blog",
            _ if part.starts_with('{') => "main",
            _ => part,
        };
        let path = Vec::from_iter(route.split('/').map(fill)).join("/");
        for method in methods.as_object().expect("methods").keys().map(|name| name.to_uppercase()) {
            let wanted = match (&*method, &*path) {
                ("GET", "/v1/ca" | "/v1/openapi.json" | "/healthz") => "200",
                _ if path.starts_with("/v1/") => "403",
                _ => "404",
            };
            assert_eq!(shop.call(&method, &path, "{}"), wanted, "{method} {path}");
            count += 1;
        }
    }
    assert!(count > 60, "{count} routes");

    for (method, path, body) in [
        ("POST", "/v1/projects/shop/branches", r#"{"name": "x", "from": "blog:main"}"#),
        ("POST", "/v1/projects/shop/branches", r#"{"name": "blog:x"}"#),
        ("GET", "/v1/projects/shop/branches/blog%3Amain/login", ""),
        ("GET", "/v1/projects/shop/../blog/branches", ""),
        ("GET", "/v1/../metrics", ""),
        ("GET", "/v1/machine/authority", ""),
    ] {
        assert!(shop.call(method, path, body).starts_with('4'), "{method} {path} {body}");
    }

    shop.varve(&["psql", "-c", "CREATE TABLE t AS SELECT 1"]);
    shop.varve(&["branch", "create", "dev"]);
    shop.is_refused_with(&["branch", "rename", "dev", "blog:dev"], "project");
    shop.is_refused_with(&["project", "set", "shop", "--max-size", "none"], "key for the cluster");

    let admin = Remote::new(&cluster, &["admin", "--cluster"]);
    assert_eq!(admin.varve(&["psql", "shop:dev", "--at", "now", "-XAtc", "TABLE t"]), "1");
    admin.varve(&["status"]);
    admin.is_refused_with(&["down"], "hosts");
    assert_eq!(admin.call("GET", "/v1/machine/authority", ""), "403");
    admin.varve(&["api-key", "revoke", "deploy", "--project", "shop"]);
    shop.is_refused_with(&["branch", "list"], "was revoked");
    let with_token = Remote { key: cluster.varve(&["token"]), ..shop };
    assert_eq!(with_token.call("GET", "/v1/branches", ""), "401");

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    let log = admin.varve(&["audit", "--project", "shop"]);
    let has = |words: [&str; 3]| log.lines().any(|line| words.iter().all(|one| line.contains(one)));
    assert!(has(["key deploy", "127.0.0.1  200", r#""name":"dev""#]), "{log}");
    assert!(has(["key deploy", "403", "PUT"]) && !log.contains("varve_"), "{log}");
    assert!(has(["key admin", "200", "DELETE /v1/api-keys/deploy"]), "{log}");
}

#[test]
fn the_recipe_for_a_branch_per_pull_request_works() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop"]);
    cluster.sql("shop:main", "CREATE TABLE orders AS SELECT 1 AS id");
    let ci = Remote::new(&cluster, &["ci", "--project", "shop", "--own-branches"]);

    let page = manual_page("api.md");
    let recipe = page.split("## A branch for each pull request").nth(1).expect("the recipe");
    let blocks = recipe.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let [_, job, closing] = Vec::from_iter(blocks.take(3)).try_into().expect("three scripts");
    let run = |script: &str| {
        // The second run would fail if it found what the first has made.
        let tests = r#"psql "$DATABASE_URL" -c 'CREATE TABLE made AS TABLE orders'"#;
        let script = format!("PULL_REQUEST=17\n{}", script.replace("./run-tests", tests));
        let output = ci.run("sh", &["-ec", &script]);
        assert!(output.status.success(), "{script}{output:?}");
    };
    run(job);
    run(job);

    let [own, main] = ["shop:pr-17", "shop:main"].map(|branch| cluster.way(branch));
    assert_eq!(own.sql("TABLE made"), "1");
    main.with(&format!("password={}", own.login().1)).is_refused_with("authentication failed");
    cluster.varve(&["branch", "create", "shop:other"]);
    for command in [
        &["connection-string", "main"][..],
        &["psql", "main", "-c", ""],
        &["branch", "delete", "other"],
        &["branch", "restore", "main", "--at", "now"],
        &["endpoint", "stop"],
    ] {
        ci.is_refused_with(command, "made with it");
    }

    let log = cluster.varve(&["audit", "--project", "shop"]);
    let is_refused_read = |line: &str| line.contains("403") && line.contains("GET");
    assert!(log.lines().any(is_refused_read), "{log}");

    assert_eq!(ci.varve(&["psql", "pr-17", "--at", "now", "-XAtc", "TABLE made"]), "1");
    run(closing);
    assert!(!ci.varve(&["branch", "list"]).contains("pr-17"));
}
