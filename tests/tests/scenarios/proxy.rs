//! One port for all endpoints.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::{Cluster, Hosts, Way, eventually, histories, in_own_network, tool_with_tls};

const SLEEPERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

/// A start-up packet for the endpoint and the role of `way`.
fn startup_packet(way: &Way) -> Vec<u8> {
    let user = way.login().0;
    let endpoint = way.endpoint();
    let body = format!("\0\x03\0\0user\0{user}\0options\0endpoint={endpoint}\0\0");
    [&(body.len() as u32 + 4).to_be_bytes(), body.as_bytes()].concat()
}

/// What the proxy says to these bytes, up to the end of the connection.
fn answer_to(way: &Way, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(way.address()).expect("a connection");
    stream.write_all(bytes).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(10))).expect("a connection");
    let mut answer = Vec::new();
    // A reset follows the answer if not all bytes were read.
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// Hazards H-V5 and H-N7.
#[test]
fn a_client_reaches_the_endpoint_that_it_names_or_learns_why_not() {
    let cluster = Cluster::start(&[]);
    cluster.expect_errors(harness::AFTER_FAULTS);
    cluster.varve(&["project", "create", "shop"]);
    let authority = cluster.authority_file();
    let main = Way(cluster.url("shop:main")).verifying(&authority);
    main.sql("CREATE TABLE t AS SELECT 'main' AS v");
    cluster.varve(&["branch", "create", "shop:dev"]);
    let dev = cluster.way("shop:dev");
    dev.sql("UPDATE t SET v = 'dev'");

    let unnamed = main.with("options=");
    let id = dev.endpoint();
    assert_eq!(unnamed.with(&format!("dbname=postgres%40{id}")).sql("TABLE t"), "dev");
    unnamed.with("channel_binding=prefer").is_refused_with("names no endpoint");
    main.with(&format!("dbname=postgres%40{id}")).is_refused_with("names two endpoints");
    main.with("options=endpoint%3Dep-0123456789-1").is_refused_with("there is no endpoint");
    main.with("dbname=none").is_refused_with("database \"none\" does not exist");
    let options = format!("options=-cwork_mem%3D9MB%20endpoint%3D{id}");
    let settings = "SELECT current_setting('work_mem'), current_setting('varve.client_address')";
    assert_eq!(main.with(&options).sql(settings), "9MB|127.0.0.1");
    eventually("the proxy has logged it", || {
        let log = std::fs::read_to_string(cluster.dir.join("proxy/log")).expect("a log");
        log.contains(&format!("connected address=127.0.0.1 tls=true endpoint={id} user=\"owner\""))
    });

    let replica = Way(cluster.varve(&["connection-string", "shop:main", "--replica"]));
    for way in [&replica, &Way(replica.0.replace("-ro", "-ro-pooler"))] {
        assert_eq!(way.sql("SELECT v, pg_is_in_recovery() FROM t"), "main|t");
    }

    cluster.varve(&["project", "set", "shop", "--require-tls", "--allow", "127.0.0.0/8"]);
    dev.plain().is_refused_with("only connections with TLS");
    assert_eq!(dev.sql("TABLE t"), "dev");
    cluster.varve(&["project", "set", "shop", "--allow", "10.0.0.0/8,::1"]);
    dev.is_refused_with("the address 127.0.0.1 may not connect");
    assert!(answer_to(&dev, b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n").contains("FATAL"));
    assert!(answer_to(&dev, &[0, 1, 0, 0]).contains("FATAL"));
    cluster.varve(&["project", "set", "shop", "--allow", "all"]);

    cluster.varve(&["domain", "db.example.org"]);
    let by_name = Way(cluster.url("shop:dev")).verifying(&authority).with("hostaddr=127.0.0.1");
    assert!(by_name.0.contains(&format!("@{id}.db.example.org:")), "{by_name:?}");
    assert_eq!(by_name.sql("TABLE t"), "dev");
    let other = format!("options=endpoint%3D{}", main.endpoint());
    by_name.with(&other).is_refused_with("names two endpoints");

    cluster.varve(&["endpoint", "stop", "shop:dev"]);
    by_name.is_refused_with("the endpoint is stopped");
    cluster.varve(&["branch", "delete", "shop:dev"]);
    by_name.is_refused_with("there is no endpoint");

    cluster.varve(&["down"]);
    cluster.varve(&["up"]);
    assert_eq!(main.sql("TABLE t"), "main");
    assert_eq!(cluster.problems(), "[]");

    // A proxy that hangs is replaced.
    let pid = cluster.json(&["status"])["proxies"][0]["pid"].as_i64().expect("a process id");
    // SAFETY: a plain system call on a process that this test's cluster started.
    unsafe { libc::kill(pid as i32, libc::SIGSTOP) };
    eventually("it answers again", || main.with("connect_timeout=2").psql("SELECT").is_ok());
}

/// Hazards H-V6 and H-N5.
#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_and_the_pooler_admit_only_whom_postgres_would() {
    let cluster = Cluster::start(&[]);
    let superuser = cluster.way("main");
    superuser.with("password=wrong").is_refused_with("password authentication failed");
    superuser.with("user=nobody").is_refused_with("password authentication failed");
    let pooled = Way(cluster.varve(&["connection-string", "--pooled"]));

    for way in [&superuser, &pooled] {
        superuser.sql("DROP ROLE IF EXISTS app; CREATE ROLE app LOGIN PASSWORD 'one'");
        let [first, second] =
            ["one", "two"].map(|own| way.with(&format!("user=app&password={own}")));
        assert_eq!(first.sql("SELECT current_user"), "app");
        superuser.sql("ALTER ROLE app PASSWORD 'two'");
        first.is_refused_with("password authentication failed");
        assert_eq!(second.sql("SELECT current_user"), "app");

        superuser.sql("ALTER ROLE app VALID UNTIL '2020-01-01'");
        second.is_refused_with("password authentication failed");
        superuser.sql("ALTER ROLE app VALID UNTIL 'infinity' NOLOGIN");
        second.is_refused_with("log in");
    }

    superuser.sql("ALTER ROLE app RENAME TO earlier; CREATE ROLE app LOGIN PASSWORD 'one'");
    assert_eq!(pooled.with("user=app&password=one").sql("SELECT current_user"), "app");

    superuser.sql("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    let latin = superuser.with("dbname=latin");
    latin.sql(r#"CREATE ROLE U&"jos\00e9""#);
    let locker = latin.connect().await.expect("a connection");
    let others = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
    locker.batch_execute(others).await.expect("the pooler's session ends");
    locker.batch_execute("BEGIN; ALTER DATABASE postgres RENAME TO x").await.expect("a lock");
    let waiters = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    for _ in 0..3 {
        assert!(["0", "1"].contains(&&*latin.with("connect_timeout=20").sql(waiters)));
        std::thread::sleep(Duration::from_secs(1));
    }
    locker.batch_execute("ROLLBACK").await.expect("an end");

    let mut clients = Vec::new();
    for _ in 0..150 {
        let client = pooled.connect().await.expect("more clients than max_connections");
        let statement = client.prepare("SELECT $1::int + 1").await.expect("a statement");
        clients.push((client, statement));
    }
    let asking = clients.iter().map(|(client, statement)| client.query_one(statement, &[&1]));
    for row in futures::future::join_all(asking).await {
        assert_eq!(row.expect("an answer").get::<_, i32>(0), 2);
    }
    assert_eq!(cluster.problems(), "[]");
}

/// Hazard H-V17.
#[test]
fn certificates_of_each_kind_take_over_without_a_failed_login() {
    let cluster = Cluster::start(&[]);
    let way = cluster.way("main");
    let first_authority = cluster.authority_file();
    cluster.varve(&["ca", "--renew", "--yes"]);
    way.verifying(&first_authority).is_refused_with("certificate verify failed");
    way.verifying(&cluster.authority_file()).sql("SELECT");

    let is_over = AtomicBool::new(false);
    let file = cluster.dir.join("cert.pem");
    let renew = |options: &str| {
        harness::make_certificate(&cluster.dir, options);
        let verifying = way.verifying(&file).with("channel_binding=prefer");
        eventually("the new certificate is shown", || verifying.psql("SELECT").is_ok());
        way.verifying(&file).psql("SELECT").is_ok()
    };
    let can_bind = std::thread::scope(|scope| {
        scope.spawn(|| {
            let deadline = std::time::Instant::now() + harness::TIMEOUT;
            while !is_over.load(Ordering::Relaxed) && std::time::Instant::now() < deadline {
                way.sql("SELECT");
            }
        });
        cluster.add_settings("tls_cert_file = 'cert.pem'\ntls_key_file = 'key.pem'");
        let curve = "-newkey ec -pkeyopt ec_paramgen_curve:P-384 -sha512";
        let can_bind = ["-newkey rsa:2048 -sha384", "-newkey ed25519", curve].map(renew);
        is_over.store(true, Ordering::Relaxed);
        can_bind
    });
    assert_eq!(can_bind, [true, false, true]);

    std::fs::write(cluster.dir.join("key.pem"), "half a key").expect("a file");
    eventually("the file is named", || cluster.problems().contains("tls_cert_file is not used"));
    way.verifying(&file).sql("SELECT");
}

/// Hazard H-V11.
#[test]
fn a_flood_on_one_project_leaves_the_others_alone() {
    let cluster = Cluster::start(&[]);
    cluster.varve(&["project", "create", "victim"]);
    let victim = cluster.way("victim:main");
    let other = cluster.way("main");
    victim.sql("SELECT");
    harness::allow_many_files();

    let connect = |number| {
        let mut stream = TcpStream::connect(victim.address()).expect("a connection");
        if number % 2 == 0 {
            stream.write_all(&startup_packet(&victim)).expect("a connection");
        }
        stream
    };
    let flood = Vec::from_iter((0..1500).map(connect));
    // All come from one address, whose oldest logins make room once they are a second old.
    std::thread::sleep(Duration::from_secs(2));
    for way in [&other, &victim] {
        (0..10).for_each(|_| drop(way.sql("SELECT")));
    }

    let unfinished = || cluster.proxy_figure("unfinished_logins");
    // How many one address may have depends on the limit on open files.
    assert!((100..=1024).contains(&unfinished()));
    drop(flood);
    eventually("they are gone", || unfinished() == 0);

    cluster.add_settings("load_balancers = ['127.0.0.0/8']");
    cluster.varve(&["project", "set", "victim", "--allow", "10.0.0.0/8"]);
    let relayed =
        [&b"PROXY TCP4 192.0.2.7 10.0.0.2 1 2\r\n"[..], &startup_packet(&victim)].concat();
    eventually("the header counts", || answer_to(&victim, &relayed).contains("address 192.0.2.7"));
}

/// Hazards H-N8 and H-N24.
#[test]
fn each_node_leads_to_the_endpoint_and_cancels_its_statements() {
    in_own_network(async {
        let hosts = Hosts::start_with_folder(3);
        let way = hosts.create_project("shop", &["--superuser"]);
        let authority = hosts.authority_file();
        hosts.varve(1, &["config", "set", "wal_level", "logical", "--project", "shop"]);
        way.sql("CREATE TABLE t (v int)");
        let ways = [1, 2, 3].map(|host| way.at(&hosts.address(host)));

        for (number, way) in ways.iter().enumerate() {
            assert_eq!(way.verifying(&authority).sql("SHOW varve.client_address"), "10.74.0.254");
            let client = way.connect().await.expect("a connection");
            let token = client.cancel_token();
            let long =
                tokio::spawn(async move { client.batch_execute("SELECT pg_sleep(99)").await });
            eventually("the statement runs", || way.sql(SLEEPERS) == "1");

            let other = tokio::net::TcpStream::connect(ways[(number + 1) % 3].address()).await;
            let cancelling = token.cancel_query_raw(other.expect("a node"), tokio_postgres::NoTls);
            cancelling.await.expect("a cancel request");
            let error = long.await.expect("a task").expect_err("it is cancelled");
            assert_eq!(error.code().map(|code| code.code()), Some("57014"));
        }

        let receive = |way: &Way, arguments: &[&str]| {
            let mut command = tool_with_tls("pg_recvlogical");
            let output = command.args(["-d", &way.0, "-S", "s"]).args(arguments).output();
            let output = output.expect("pg_recvlogical runs");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        receive(&ways[0], &["--create-slot"]);
        way.sql("INSERT INTO t VALUES (7)");
        let end = way.sql("SELECT pg_current_wal_lsn()");
        assert!(receive(&ways[1], &["--start", "-f-", "-E", &end]).contains("v[integer]:7"));
        for kind in ["replication=true", "replication=database"] {
            let physical = ways[2].with(kind).psql(" START_REPLICATION 0/1000000");
            assert!(physical.is_err_and(|error| error.contains("streams no WAL")));
        }

        // Port 5432 leads to `main` until there is a domain.
        assert_eq!(harness::query(&hosts.url(2), "SELECT 1"), "1");
        hosts.varve(1, &["domain", "db.example.org", "--yes"]);
        let named = hosts.way("shop:main", way.login().1).verifying(&authority);
        for host in [1, 2, 3] {
            let named = named.with(&format!("hostaddr={}", hosts.address(host)));
            eventually("the proxy has the port", || named.psql("TABLE t") == Ok("7".into()));
        }
        assert_eq!(named.port(), "5432");
        hosts.varve(1, &["domain", "none"]);
        eventually("it leads to main again", || harness::query(&hosts.url(2), "SELECT 1") == "1");
    });
}

/// Hazard H-N19.
#[test]
fn clients_see_one_history_through_sleep_moves_and_failures() {
    in_own_network(histories::run(histories::EVENTS));
}
