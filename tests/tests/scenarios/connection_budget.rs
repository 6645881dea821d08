//! Direct clients, the pooler and requests over HTTP share one endpoint's connections.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use harness::{Cluster, Way, allow_many_files, eventually, tool_with_tls};
use serde_json::Value;

/// A psql that has run `sql`, and waits for more.
fn session(way: &Way, sql: &str) -> Child {
    let mut psql = tool_with_tls("psql");
    psql.args(["-XAtqw", &way.0]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = psql.spawn().expect("psql");
    assert!(goes_on(&mut child, sql));
    child
}

fn goes_on(psql: &mut Child, sql: &str) -> bool {
    writeln!(psql.stdin.as_ref().expect("a pipe"), "{sql}; SELECT 'done';").expect("it reads");
    let mut lines = BufReader::new(psql.stdout.as_mut().expect("a pipe")).lines();
    lines.any(|line| line.is_ok_and(|line| line == "done"))
}

fn leave(mut psql: Child) {
    psql.wait().expect("it ends");
}

fn post(way: &Way, sql: &str) -> TcpStream {
    let body = serde_json::json!({ "query": sql }).to_string();
    let mut stream = TcpStream::connect(way.address()).expect("a connection");
    let request = format!(
        "POST /sql HTTP/1.1\r\nConnection: close\r\nNeon-Connection-String: {}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        way.0,
        body.len()
    );
    stream.write_all(request.as_bytes()).expect("the proxy reads");
    stream
}

fn answer(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("an answer");
    text
}

fn clients(cluster: &Cluster, options: &[&str]) -> Vec<Value> {
    let all = cluster.json(&[&["endpoint", "clients", "shop:main"], options].concat());
    all.as_array().expect("a list").clone()
}

#[test]
fn requests_wait_for_ten_connections_and_leave_room_for_others() {
    allow_many_files();
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-connections", "10"]);
    let way = cluster.way("shop:main");
    way.sql("CREATE TYPE mood AS ENUM ('a b'); CREATE TABLE t AS SELECT '{a b}'::mood[] m");

    let burst = Vec::from_iter((0..1000).map(|_| post(&way, "SELECT m FROM t, pg_sleep(0.03)")));
    eventually("the pool has grown", || cluster.proxy_figure("sessions") >= 9);
    let others = [(); 2].map(|()| session(&way, ""));
    for text in burst.into_iter().map(answer) {
        assert!(text.contains(r#"{"m":["a b"]}"#), "{text}");
    }

    let [mut blocker, other] = others;
    assert!(goes_on(&mut blocker, "BEGIN; LOCK t"));
    let mut waiting = Vec::new();
    for sent in [500, 1000, 1500, 2000, 2010] {
        waiting.resize_with(sent, || post(&way, "TABLE t"));
        eventually("they have arrived", || {
            cluster.proxy_figure("http_requests_total") == 1000 + sent as u64
        });
    }
    assert!(answer(post(&way, "TABLE t")).contains("is full: 2000 requests wait"));
    drop(waiting);
    [blocker, other].into_iter().for_each(leave);
}

#[test]
fn clients_wait_briefly_and_can_be_listed_and_ended() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-connections", "3"]);
    cluster.varve(&["role", "create", "app", "--project", "shop"]);
    let direct = cluster.way("shop:main");
    let pooled =
        Way(cluster.varve(&["connection-string", "shop:main", "--pooled", "--role", "app"]));

    // The third takes the pooler's idle session, and none goes to the check of logins.
    let [mut ended, mut outdated] =
        ["one", "two"].map(|name| session(&pooled.with(&format!("application_name={name}")), ""));
    let [first, second, third] = [(); 3].map(|()| session(&direct, ""));
    direct.is_refused_with("No connection was free for 3 seconds");
    pooled.is_refused_with("No connection was free for 3 seconds");
    eventually("that is a problem", || cluster.problems().contains("waited in vain"));
    let kinds = Vec::from_iter(clients(&cluster, &[]).iter().map(|one| one["kind"].clone()));
    assert_eq!(
        ["pooled", "direct"].map(|kind| kinds.iter().filter(|own| *own == kind).count()),
        [2, 3]
    );

    let waits = cluster.proxy_figure("waits_total");
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(goes_on(&mut ended, "")));
        eventually("the pooled client waits", || cluster.proxy_figure("waits_total") > waits);
        leave(third);
    });

    let said = cluster.output(&["endpoint", "clients", "shop:main", "--replica"]).stderr;
    assert!(String::from_utf8_lossy(&said).contains("replica of 'shop:main' does not exist"));
    let (_, said) = cluster.refused(&["endpoint", "clients", "shop:main", "--end", "--id", "1"]);
    assert!(said.contains("no such client"), "{said}");
    assert_eq!(clients(&cluster, &["--end", "--application", "one"])[0]["role"], "app");
    assert!(!goes_on(&mut ended, "") && goes_on(&mut outdated, ""));
    assert_eq!(clients(&cluster, &["--end", "--role", "owner"]).len(), 2);
    cluster.varve(&["role", "reset-password", "app", "--project", "shop"]);
    eventually("the old password is out", || !goes_on(&mut outdated, ""));
    [ended, outdated, first, second].into_iter().for_each(leave);

    // The other ways in which clients of Neon name an endpoint.
    let (role, password) = direct.login();
    let id = direct.endpoint();
    let at = format!("{}/postgres?sslmode=require", direct.address());
    for url in [
        format!("postgresql://{role}:endpoint%3D{id}%3B{password}@{at}"),
        format!(
            "postgresql://{role}:{password}@{at}&keepalives=1&dbname=template1\
             &options=project%3D{id}%20neon_proxy_params_compat:true"
        ),
    ] {
        let way = Way(url);
        let database = way.sql("SELECT current_database()");
        assert!(
            answer(post(&way, "SELECT current_database()")).contains(&format!(":\"{database}\""))
        );
    }
}

#[test]
fn busy_pools_of_two_databases_leave_a_connection_free() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "shop", "--max-connections", "4"]);
    let direct = cluster.way("shop:main");
    direct.sql("CREATE DATABASE other");
    let pooled = Way(cluster.varve(&["connection-string", "shop:main", "--pooled"]));
    let all = ["postgres", "other", "postgres", "other"]
        .map(|name| session(&pooled.with(&format!("dbname={name}")), ""));
    for psql in &all {
        writeln!(psql.stdin.as_ref().unwrap(), "SELECT pg_sleep(5);").unwrap();
    }
    eventually("all are at work", || {
        clients(&cluster, &[]).iter().filter(|one| one["state"] == "active").count() >= 6
    });
    assert_eq!(
        direct.sql("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"),
        "2"
    );
    all.into_iter().for_each(leave);
}
