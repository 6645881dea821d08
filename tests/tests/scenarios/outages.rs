//! Hosts that are lost or restarted while their endpoints sleep, or while the object store is away.

use harness::{Distance, FarStore, Hosts, eventually, in_own_network, query};

const SLEEPER: &str = "endpoint-shop%3Amain";

#[test]
fn a_sleeper_of_a_lost_host_starts_only_for_its_next_client() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let shop = hosts.create_project("shop", &["--sleep-after", "2s"]);
        shop.sql("CREATE TABLE t AS SELECT 7");
        hosts.await_sleep(SLEEPER);
        let has_run = |hosts: &Hosts, host| hosts.dir(host).join(SLEEPER).join("log").exists();
        let home = (1..=3).find(|host| has_run(&hosts, *host)).expect("a host");

        hosts.kill(home);
        hosts.commit_through(home % 3 + 1).await;
        hosts.await_sleep(SLEEPER);
        assert!(hosts.running().into_iter().all(|host| !has_run(&hosts, host)));
        assert_eq!(shop.at(&hosts.address(home % 3 + 1)).sql("TABLE t"), "7");
    });
}

#[test]
fn all_nodes_restart_and_serve_while_the_store_is_away() {
    in_own_network(async {
        let mut hosts = Hosts::start(3).await;
        query(&hosts.url(1), "CREATE TABLE t AS SELECT generate_series(1, 1000) i");
        query(&hosts.url(1), "ALTER SYSTEM SET work_mem = '7MB'");
        let shop = hosts.create_project("shop", &["--sleep-after", "2s"]);
        shop.sql("CREATE TABLE t AS SELECT 7");
        hosts.await_sleep(SLEEPER);

        for host in 1..=3 {
            hosts.cut_store(host);
        }
        query(&hosts.url(1), "INSERT INTO t VALUES (0)");
        (1..=3).for_each(|host| hosts.kill(host));
        (1..=3).for_each(|host| hosts.boot(host));
        hosts.commit_through(2).await;
        query(&hosts.url(3), "INSERT INTO t VALUES (0)");
        assert_eq!(query(&hosts.url(3), "SHOW work_mem"), "7MB");
        eventually("the sleeper wakes", || shop.psql("TABLE t").as_deref() == Ok("7"));

        hosts.heal();
        eventually("the outage is over", || hosts.status(1)["problems"] == serde_json::json!([]));
        // A pageserver that has started without the store is restarted about now.
        let create = || hosts.output(1, &["branch", "create", "later"]).status.success();
        eventually("a branch is made", create);
        assert_eq!(hosts.varve(1, &["psql", "later", "-XAtc", "SELECT count(*) FROM t"]), "1002");
    });
}

#[test]
fn a_single_machine_whose_control_plane_restarts_without_the_store_goes_on_serving() {
    let store = FarStore::start("127.0.0.1", Distance::default());
    let refuse = |words| store.set_distance(Distance { refuses: words, ..Distance::default() });
    let cluster = store.start_cluster(&[]);
    cluster.sql("main", "CREATE TABLE t AS SELECT 7");
    let pid = || cluster.process("pageserver")["pid"].as_u64();
    let first = pid().expect("a pageserver");
    let status = || cluster.output(&["status", "--json"]).stdout;
    let is_unreadable = || String::from_utf8_lossy(&status()).contains("catalog cannot be read");

    cluster.varve(&["domain", "db.example.org"]);
    let way = cluster.way("main").with("hostaddr=127.0.0.1&sslmode=require");
    assert!(way.0.contains(".db.example.org:") && !way.0.contains("options"), "{way:?}");
    assert_eq!(way.sql("TABLE t"), "7");

    let copy = cluster.dir.join("catalog.copy");
    let has_domain = |bytes: Vec<u8>| bytes.windows(14).any(|part| part == b"db.example.org");
    eventually("the catalog is copied", || std::fs::read(&copy).is_ok_and(has_domain));
    refuse(Some(&[]));
    cluster.crash("control-plane");
    eventually("a read has failed", is_unreadable);
    assert_eq!(way.sql("TABLE t"), "7");
    cluster.crash("endpoint-main");
    assert_eq!(way.sql("TABLE t"), "7");

    // The copy is an old one if the node dies just after a change.
    std::fs::remove_file(&copy).expect("a file");
    cluster.crash("control-plane");
    cluster.await_problem("no new client gets through its proxy");
    assert!(is_unreadable());
    // The client is held, and not told that TLS is missing, or that it names no endpoint.
    way.with("connect_timeout=3").is_refused_with("timeout expired");

    // That put follows each read of the catalog. Its failure must not skip the restart.
    refuse(Some(&["PUT", "/format/"]));
    eventually("only the put has failed", || !is_unreadable());
    assert_ne!(cluster.problems(), "[]");
    refuse(None);

    eventually("it is restarted", || pid().is_some_and(|pid| pid != first));
    eventually("the outage has ended", || cluster.problems() == "[]");
    assert_eq!(way.sql("TABLE t"), "7");

    // While the whole cluster is down, it may be restored elsewhere.
    eventually("the catalog is copied again", || copy.exists());
    cluster.varve(&["down"]);
    refuse(Some(&[]));
    cluster.refused(&["up"]);
    assert!(!copy.exists());
    store.set_distance(Distance::default());
}
