//! Drivers and tools that people use, through each node's proxy. Each verifies the certificate,
//! and binds its login to it if it can.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use harness::{Hosts, PgBouncer, Way, eventually, postgres_user, query, tool_with_tls};

const ENDPOINT: &str = "endpoint-shop%3Amain";
/// Each client runs this with one parameter.
const VISIT: &str = "INSERT INTO visits VALUES";

const PSYCOPG: &str = r#"
import os, psycopg
with psycopg.connect(os.environ["URL"]) as session:
    session.execute(os.environ["VISIT"] + "(%s)", ["psycopg"], prepare=True)
"#;

const ASYNCPG: &str = r#"
import asyncio, asyncpg, os
async def visit() -> None:
    session = await asyncpg.connect(os.environ["URL"])
    await session.execute(os.environ["VISIT"] + "($1)", "asyncpg")
    await session.close()
asyncio.run(visit())
"#;

const NODE: &str = r#"
import pg from "pg";
const session = new pg.Client({ connectionString: process.env.URL, enableChannelBinding: true });
await session.connect();
await session.query(process.env.VISIT + "($1)", ["node-postgres"]);
await session.end();
"#;

const JDBC: &str = r#"
class Visit {
    public static void main(String[] arguments) throws java.sql.SQLException {
        try (java.sql.Connection session = java.sql.DriverManager.getConnection(arguments[0])) {
            var statement = session.prepareStatement(System.getenv("VISIT") + "(?)");
            statement.setString(1, "JDBC");
            statement.execute();
        }
    }
}
"#;

/// Installs the drivers, and returns their folder. This needs the machine's own network.
pub fn install() -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../vendor/drivers/install");
    output_of(Command::new(script).stderr(Stdio::inherit())).trim_end().into()
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A command for each client, which adds one visit or dumps them all.
fn clients(way: &Way, drivers: &Path, scratch: &Path) -> Vec<Command> {
    let java = scratch.join("Visit.java");
    let script = scratch.join("visit.sql");
    let (user, password) = way.login();
    let (_, place) = way.0.split_once('@').expect("a password");
    let jdbc = format!("jdbc:postgresql://{place}&user={user}&password={password}");
    let jdbc = jdbc.replace("channel_binding", "channelBinding");
    std::fs::write(&java, JDBC).expect("a file");
    std::fs::write(&script, format!("{VISIT} ('pgbench')")).expect("a file");

    let python = || Command::new(drivers.join("python/bin/python"));
    let [java, script] = [java, script].map(|path| path.display().to_string());
    let psql = format!("{VISIT} ('psql')");
    let all: [(Command, &[&str]); 7] = [
        (tool_with_tls("psql"), &["-Xc", &psql, &way.0]),
        (tool_with_tls("pgbench"), &["-nt1", "-Mprepared", "-f", &script, &way.0]),
        (tool_with_tls("pg_dump"), &[&way.0]),
        (python(), &["-c", PSYCOPG]),
        (python(), &["-c", ASYNCPG]),
        (Command::new("node"), &["--input-type=module", "-e", NODE]),
        (Command::new("java"), &["-cp", "/usr/share/java/postgresql.jar", &java, &jdbc]),
    ];
    Vec::from_iter(all.map(|(mut command, arguments)| {
        command.args(arguments).envs([("URL", &*way.0), ("VISIT", VISIT)]).current_dir(drivers);
        command
    }))
}

fn start_pgbouncer(way: &Way, host: &str, authority: &Path) -> PgBouncer {
    let (user, password) = way.login();
    let port = way.port();
    let id = way.endpoint();
    let server =
        format!("host={host} port={port} dbname=postgres@{id} user={user} password={password}");
    let file = authority.display();
    let settings = format!("server_tls_sslmode = verify-full\nserver_tls_ca_file = {file}");
    PgBouncer::start("127.0.0.1", &server, &settings)
}

/// The distribution's Postgres, with a subscription to the visits.
struct Subscriber {
    url: String,
    process: Child,
}

impl Subscriber {
    fn start(publisher: &Way, scratch: &Path) -> Subscriber {
        std::os::unix::fs::chown(scratch, postgres_user(), None).expect("Postgres's folder");
        let tool = |name| {
            let mut command = tool_with_tls(name);
            command.current_dir(scratch).env("HOME", scratch).args(["-D", "subscriber"]);
            postgres_user().map(|user| command.uid(user));
            command
        };
        output_of(tool("initdb").args(["-NUpostgres", "-Atrust", "-EUTF8"]));

        let port = harness::free_port().to_string();
        let process = tool("postgres").args(["-p", &port, "-k", ""]).stderr(Stdio::null()).spawn();
        let url = format!("postgresql://postgres@127.0.0.1:{port}/postgres");
        let subscriber = Subscriber { url, process: process.expect("Postgres runs") };
        eventually("it answers", || query(&subscriber.url, "SELECT 1") == "1");

        let subscribe = format!("CREATE SUBSCRIPTION s CONNECTION '{}' PUBLICATION p", publisher.0);
        let statements = ["-c", "CREATE TABLE visits (client text)", "-c", &subscribe];
        output_of(tool_with_tls("psql").arg(&subscriber.url).args(statements));
        subscriber
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        // SAFETY: a plain system call on our own child.
        unsafe { libc::kill(self.process.id() as i32, libc::SIGQUIT) };
        let _ = self.process.wait();
    }
}

pub async fn run(drivers: PathBuf) {
    let mut hosts = Hosts::start_with_folder(3);
    let scratch = tempfile::tempdir().expect("a folder");
    // pg_dump takes no server that is newer than itself.
    let version = output_of(tool_with_tls("pg_dump").arg("-V"));
    let major = version.split([' ', '.']).nth(2).expect("a version");
    let options = ["--superuser", "--sleep-after", "2s", "--postgres-version", major];
    let authority = hosts.authority_file();
    let way = hosts.create_project("shop", &options).verifying(&authority);
    hosts.varve(1, &["config", "set", "wal_level", "logical", "--project", "shop"]);
    way.sql("CREATE TABLE visits (client text); CREATE PUBLICATION p FOR TABLE visits");

    let pgbouncers = [1, 2, 3].map(|host| start_pgbouncer(&way, &hosts.address(host), &authority));
    let mut rounds = 0;
    let mut visit = |hosts: &Hosts, host: usize, before_each: &dyn Fn()| {
        let mut all = clients(&way.at(&hosts.address(host)), &drivers, scratch.path());
        all.push(tool_with_tls("psql"));
        all[7].args(["-Xc", &format!("{VISIT} ('PgBouncer')"), &pgbouncers[host - 1].url]);
        for command in &mut all {
            before_each();
            output_of(command);
        }
        rounds += 1;
    };

    for host in [1, 2, 3] {
        visit(&hosts, host, &|| hosts.await_sleep(ENDPOINT));
        println!("each client has woken the endpoint through host {host}");
    }
    let subscriber = Subscriber::start(&way, scratch.path());
    let counts = "SELECT count(DISTINCT client), count(*) FROM visits";
    eventually("the subscriber has begun", || query(&subscriber.url, counts) == "7|21");
    for _ in 0..2 {
        let home = hosts.host_of(ENDPOINT);
        hosts.kill(home);
        hosts.running().into_iter().for_each(|host| visit(&hosts, host, &|| ()));
        println!("each client has connected through the other hosts after the loss of {home}");
        hosts.boot(home);
        hosts.await_ready();
    }

    let wanted = format!("7|{}", 7 * rounds);
    assert_eq!(way.sql(counts), wanted);
    eventually("the subscriber has all", || query(&subscriber.url, counts) == wanted);
    println!("the subscriber has each row once");
}
