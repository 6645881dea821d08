//! Clusters of several hosts: they are lost, cut off, restored from copies, drained, added and
//! removed while clients write.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use harness::{
    Cluster, Hosts, Ledger, TIMEOUT, eventually, in_own_network, manual_page, metric, metrics_of,
    query,
};
use serde_json::Value;
use types::Lsn;

async fn start_load(hosts: &Hosts) -> Ledger {
    let urls: Vec<String> = hosts.running().into_iter().map(|host| hosts.url(host)).collect();
    let ledger = Ledger::start_persistent(&urls, 3, Duration::from_millis(20)).await;
    ledger.progress(20).await;
    ledger
}

/// Commits go on through every running host.
async fn goes_on(hosts: &Hosts, ledger: &Ledger) {
    for host in hosts.running() {
        hosts.commit_through(host).await;
    }
    ledger.progress(20).await;
}

fn others(hosts: &Hosts, host: usize) -> Vec<usize> {
    hosts.running().into_iter().filter(|other| *other != host).collect()
}

fn sql(hosts: &Hosts, host: usize, branch: &[&str], sql: &str) -> String {
    hosts.varve(
        host,
        &[&["psql"], branch, &["--", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql]].concat(),
    )
}

fn json(hosts: &Hosts, host: usize, arguments: &[&str]) -> Value {
    serde_json::from_str(&hosts.varve(host, &[arguments, &["--json"]].concat())).expect("JSON")
}

fn await_no_problems(hosts: &Hosts) {
    let problems = || hosts.status(hosts.running()[0])["problems"].clone();
    let deadline = std::time::Instant::now() + TIMEOUT;
    while problems() != serde_json::json!([]) {
        assert!(std::time::Instant::now() < deadline, "{:#}", problems());
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn psql_waits_for_a_failover_and_names_a_cut_link() {
    in_own_network(async {
        let mut hosts = Hosts::start(3).await;
        sql(&hosts, 1, &[], "CREATE TABLE t AS SELECT 7");

        let lost = hosts.host_of("endpoint-main");
        hosts.kill(lost);
        assert_eq!(sql(&hosts, hosts.running()[0], &[], "TABLE t"), "7");
        hosts.boot(lost);
        hosts.await_ready();

        // A link that neither the endpoint nor the pageserver needs: nothing moves.
        let busy = ["endpoint-main", "pageserver"].map(|id| hosts.host_of(id));
        let idle = (1..=3).find(|host| !busy.contains(host)).expect("a third host");
        hosts.cut(busy[0], &[idle]);
        let message = hosts.refused(idle, &["psql", "--", "-c", "TABLE t"]);
        assert!(message.contains(&format!("n{}, where it does not answer", busy[0])), "{message}");
    });
}

#[test]
fn a_branch_that_is_made_during_a_cut_gets_to_the_safekeeper_behind_it() {
    in_own_network(async {
        let hosts = Hosts::start(3).await;
        // The first node is in control.
        hosts.move_work_off(1);
        let pages = hosts.host_of("pageserver");
        let behind = if pages == 3 { 2 } else { 3 };
        hosts.cut(1, &[behind]);
        eventually("the cut is known", || {
            hosts.status(pages)["problems"].to_string().contains("reach")
        });

        hosts.varve(1, &["branch", "create", "late"]);
        // Status comes from the node in control, which cannot see that safekeeper.
        let timelines = hosts.dir(behind).join(format!("safekeeper-{behind}/data/timelines"));
        eventually("the safekeeper behind the cut has both branches", || {
            std::fs::read_dir(&timelines).is_ok_and(|entries| entries.count() == 2)
        });
    });
}

#[test]
fn wal_and_pages_pass_through_no_node() {
    in_own_network(async {
        let hosts = Hosts::start(3).await;
        sql(&hosts, 1, &[], "CREATE TABLE t AS SELECT 7 AS n");
        hosts.separate_from_pageserver();
        let serving = hosts.host_of("endpoint-main");
        let pages = hosts.host_of("pageserver");
        let reads_locally =
            || hosts.status(pages)["timelines"][0]["pageserver"]["safekeeper"] == pages;
        eventually("the pageserver reads WAL from the safekeeper on its own host", reads_locally);

        // The other hosts' roles run on for the two seconds after which they count as lost.
        let session = Cluster::connect(&hosts.url(serving)).await.expect("a connection");
        let signal_others = |signal| {
            others(&hosts, serving).into_iter().for_each(|host| hosts.signal_node(host, signal));
        };
        let metric_of = |id: &str, name: &str| {
            let status = hosts.status(serving);
            let mut processes = status["processes"].as_array().into_iter().flatten();
            let own = processes.find(|one| one["id"] == id && one["node"] == format!("n{serving}"));
            metric(&hosts.network(serving).within(|| metrics_of(own.expect("a process"))), name)
        };
        let fetched = || metric_of("endpoint-main", "varve_compute_pages_fetched");
        let before = fetched();

        // The lease of an idle primary may have ended, and its renewal may need new connections.
        session.batch_execute("SELECT 1").await.expect("an answer");
        signal_others(libc::SIGSTOP);
        let reads_and_commits = "INSERT INTO t SELECT count(*) FROM pg_ts_dict";
        let done = tokio::time::timeout(TIMEOUT, session.batch_execute(reads_and_commits)).await;
        signal_others(libc::SIGCONT);
        done.expect("nothing waits for a node").expect("a commit");
        eventually("pages were fetched for it", || fetched() > before);

        let [direct, relayed] = ["direct", "relayed"].map(|path| {
            metric_of("control-plane", &format!("varve_role_connections_total{{path=\"{path}\"}}"))
        });
        assert!(direct >= 3 && relayed == 0, "{direct} direct, {relayed} relayed");

        // WAL comes from another host only until the safekeeper on this one is back.
        let returns = || {
            let log = std::fs::read_to_string(hosts.dir(pages).join("pageserver/log"));
            log.expect("a log").matches("changing to the safekeeper on this host").count()
        };
        let before = returns();
        hosts.signal_safekeeper(pages, libc::SIGKILL);
        eventually("the pageserver returns to it", || {
            query(&hosts.url(serving), "INSERT INTO t VALUES (1)");
            returns() > before && reads_locally()
        });
    });
}

#[test]
fn each_host_is_lost_in_turn_and_then_two_at_once() {
    in_own_network(async {
        let mut hosts = Hosts::start(3).await;
        let ledger = start_load(&hosts).await;
        hosts.varve(1, &["endpoint", "start", "--standby"]);

        let primary = hosts.host_of("endpoint-main");
        let standby = hosts.host_of("replica-main");
        hosts.kill(primary);
        goes_on(&hosts, &ledger).await;
        let log = std::fs::read_to_string(hosts.dir(standby).join("endpoint-main/log"))
            .expect("a start on the standby's host");
        assert!(log.contains("pages of the standby") && !log.contains("starting without"), "{log}");
        eventually("a new standby runs on the third host", || {
            hosts.host_of("replica-main") == 6 - primary - standby
        });

        hosts.boot(primary);
        hosts.await_ready();
        hosts.varve(1, &["endpoint", "stop", "--standby"]);

        for host in 1..=3 {
            hosts.kill(host);
            goes_on(&hosts, &ledger).await;
            eventually("it is missed", || {
                hosts.status(hosts.running()[0])["problems"]
                    .to_string()
                    .contains(&format!("varve node remove n{host}"))
            });
            hosts.boot(host);
            hosts.await_ready();
        }

        // Hazard H-N19: the last host must not go on answering from what may be the past.
        let last = hosts.host_of("endpoint-main");
        let session = Cluster::connect(&hosts.url(last)).await.expect("a connection");
        let lost = others(&hosts, last);
        lost.iter().for_each(|host| hosts.kill(*host));
        eventually("a host without a majority ends its sessions", || session.is_closed());
        let problems = hosts.status(last)["problems"].to_string();
        assert!(problems.contains("this node reaches no majority"), "{problems}");

        hosts.boot(lost[0]);
        goes_on(&hosts, &ledger).await;
        hosts.boot(lost[1]);
        await_no_problems(&hosts);
        ledger.check(&hosts.url(1)).await;
    });
}

/// Hazard H-N19.
#[test]
fn an_own_port_answers_no_query_while_the_primary_may_have_a_successor() {
    in_own_network(async {
        let hosts = Hosts::start_with_folder(3);
        let home = hosts.host_of("endpoint-main");
        let rest = others(&hosts, home);
        for host in [home, rest[0]] {
            let session = Cluster::connect(&hosts.url(host)).await.expect("a connection");
            rest.iter().for_each(|host| hosts.signal_safekeeper(*host, libc::SIGSTOP));
            // The lease of the login runs out meanwhile.
            tokio::time::sleep(Duration::from_millis(600)).await;

            let mut answer = std::pin::pin!(session.simple_query("SELECT 1"));
            assert!(tokio::time::timeout(Duration::from_millis(500), &mut answer).await.is_err());
            rest.iter().for_each(|host| hosts.signal_safekeeper(*host, libc::SIGCONT));
            answer.await.expect("an answer");
        }
    });
}

/// Hazard H-V11.
#[test]
fn an_own_port_refuses_clients_before_its_proxy_runs_out_of_files() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let edge = others(&hosts, hosts.host_of("endpoint-main"))[0];
        hosts.kill(edge);
        hosts.boot_with_open_files(edge, 256);
        hosts.commit_through(edge).await;

        let mut sessions = Vec::new();
        while let Ok(session) = Cluster::connect(&hosts.url(edge)).await {
            sessions.push(session);
        }
        assert!(sessions.len() > 20, "only {} got in", sessions.len());
        let psql = harness::postgres_dir().join("bin/psql");
        let refused = std::process::Command::new(psql).arg(hosts.url(edge)).output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("takes no more"), "{refused:?}");
        await_no_problems(&hosts);
    });
}

/// Hazards H-N9, H-N10, H-N13 and H-N19.
#[test]
fn a_host_that_is_cut_off_or_stands_still_takes_nothing_from_the_others() {
    in_own_network(async {
        let mut hosts = Hosts::start(3).await;
        hosts.move_work_off(1);
        let ledger = start_load(&hosts).await;
        let generation = |hosts: &Hosts, host| {
            json(hosts, host, &["endpoint", "list"])[0]["generation"].as_u64().expect("a number")
        };

        // Each host that is cut off still reaches the object store. The first one is in control,
        // and runs nothing that has to move.
        let serving = hosts.host_of("endpoint-main");
        for (host, moves) in [(1, 0), (serving, 1)] {
            let before = generation(&hosts, 1);
            let rest = others(&hosts, host);
            let sessions = [
                Cluster::connect(&hosts.url(host)).await,
                Cluster::connect(&hosts.url(rest[0])).await,
            ];
            let sessions = sessions.map(|session| session.expect("a connection"));

            hosts.cut(host, &rest);
            eventually("connections that lead nowhere end", || {
                sessions.iter().filter(|session| session.is_closed()).count() == 1 + moves
            });
            hosts.commit_through(rest[0]).await;
            ledger.progress(200).await;

            hosts.heal();
            hosts.await_ready();
            assert_eq!(
                generation(&hosts, 1),
                before + moves as u64,
                "the host that was cut off has started nothing"
            );
        }

        // The endpoint's host and the pageserver's host both reach a majority, but not each other.
        hosts.separate_from_pageserver();
        let serving = hosts.host_of("endpoint-main");
        let pages = hosts.host_of("pageserver");
        hosts.cut(serving, &[pages]);
        let third = 6 - serving - pages;
        eventually("the endpoint moves", || {
            json(&hosts, third, &["endpoint", "list"])[0]["node"]
                .as_str()
                .is_some_and(|node| node != format!("n{serving}"))
        });

        // Commands work on every host, and each knows the processes of all.
        for host in 1..=3 {
            json(&hosts, host, &["branch", "create", &format!("from-{host}")]);
            let status = hosts.status(host);
            let processes = status["processes"].as_array().expect("a list").iter();
            let nodes: BTreeSet<&str> =
                processes.filter_map(|found| found["node"].as_str()).collect();
            assert_eq!(nodes.len(), 3, "{status}");
            assert!(
                !status["problems"].to_string().contains("runs and does not answer"),
                "{status}"
            );
        }
        hosts.heal();

        for id in ["pageserver", "endpoint-main"] {
            let host = hosts.host_of(id);
            hosts.signal(host, libc::SIGSTOP);
            tokio::time::sleep(Duration::from_secs(3)).await;
            hosts.signal(host, libc::SIGCONT);
            goes_on(&hosts, &ledger).await;
            hosts.await_ready();
        }

        // Without the object store a node starts from what it remembers, and votes.
        let keeper = hosts.host_of("endpoint-main");
        let pages = hosts.host_of("pageserver");
        let idle = (1..=3).find(|host| *host != keeper && *host != pages).expect("a third host");
        hosts.kill(idle);
        hosts.cut(idle, &[0]);
        hosts.boot(idle);

        eventually("it says what it lacks", || {
            let status = hosts.status(keeper);
            let mut problems = status["problem_details"].as_array().into_iter().flatten();
            problems.any(|problem| {
                problem["code"] == "store-away" && problem["process"] == format!("n{idle}")
            })
        });

        ledger.progress(20).await;
        hosts.heal();
        await_no_problems(&hosts);
        ledger.check(&hosts.url(1)).await;
    });
}

/// Hazards H-N1, H-N2 and H-N14.
#[test]
fn three_hosts_become_five_and_old_disks_and_removed_nodes_get_no_vote() {
    in_own_network(async {
        let mut hosts = Hosts::start(3).await;
        hosts.expect_errors(&["this disk is an old copy"]);
        let ledger = start_load(&hosts).await;
        let members = |hosts: &Hosts| json(hosts, hosts.running()[0], &["safekeeper", "list"]);
        let copy = hosts.copy_disk(2);
        let before = members(&hosts);

        // The node's next start makes the copy an old one.
        assert!(hosts.end(2, libc::SIGTERM).success());
        hosts.boot(2);
        hosts.await_ready();

        hosts.kill(2);
        hosts.replace_disk(2, Some(copy));
        hosts.boot(2);

        hosts.add(4);
        hosts.add(5);
        hosts.await_ready();

        let after = members(&hosts);
        let disk = |members: &Value| {
            members
                .as_array()
                .into_iter()
                .flatten()
                .find(|member| member["node_id"] == 2)
                .expect("a member")["incarnation"]
                .clone()
        };
        assert_ne!(disk(&before), disk(&after));
        assert_eq!(after.to_string().matches("\"member\"").count(), 5, "{after}");

        let first = hosts.host_of("endpoint-main");
        let second = Some(hosts.host_of("pageserver"))
            .filter(|host| *host != first)
            .unwrap_or(others(&hosts, first)[0]);
        hosts.kill(first);
        hosts.kill(second);
        goes_on(&hosts, &ledger).await;

        let old_token = hosts.varve(first, &["token"]);
        let host = hosts.running()[0];
        assert!(is_accepted(&hosts, host, &old_token));
        hosts.varve(host, &["node", "remove", &format!("n{first}")]);
        eventually("the tokens of a removed node open nothing", || {
            !is_accepted(&hosts, host, &old_token)
        });

        hosts.boot(first);
        assert!(!hosts.await_end(first).success() && hosts.log(first).contains("was removed"));

        hosts.replace_disk(second, None);
        hosts.boot(second);
        hosts.await_ready();

        hosts.varve(second, &["node", "remove", &format!("n{host}")]);
        assert!(hosts.await_end(host).success());
        goes_on(&hosts, &ledger).await;

        assert!(
            hosts
                .refused(second, &["node", "remove", &format!("n{second}")])
                .contains("add a node")
        );
        await_no_problems(&hosts);
        ledger.check(&hosts.url(second)).await;
    });
}

/// Whether a host's safekeeper lets a stock client in with this token.
fn is_accepted(hosts: &Hosts, host: usize, token: &str) -> bool {
    let timeline =
        hosts.status(host)["timelines"][0]["timeline_id"].as_str().expect("an id").to_owned();
    let url = format!(
        "host={} port=7433 user=standby password={token} options=timeline_id={timeline} \
         replication=true",
        hosts.address(host)
    );
    !query(&url, "IDENTIFY_SYSTEM").is_empty()
}

/// Hazards H-N2, H-N5 and H-N21.
#[test]
fn nodes_on_one_machine_are_drained_upgraded_and_given_new_keys_under_load() {
    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        for host in 1..=3 {
            assert_eq!(query(&hosts.url(host), "SELECT 1"), "1");
            assert_eq!(query(&hosts.url(host).replace(&hosts.password, "wrong"), "SELECT 1"), "");
            assert_eq!(
                std::fs::metadata(hosts.config_file(host)).expect("a file").permissions().mode()
                    & 0o077,
                0
            );
            eventually("it says so", || hosts.log(host).lines().any(|line| line == "ready"));
        }

        assert!(
            hosts
                .refused(
                    1,
                    &[
                        "node",
                        "add",
                        "n9",
                        "--object-store",
                        &hosts.object_store,
                        "--address",
                        "127.0.0.2"
                    ]
                )
                .contains("--force")
        );
        assert!(hosts.refused(1, &["up"]).contains("varve node --config"));

        let ledger = start_load(&hosts).await;

        let old_token = hosts.varve(2, &["token", "--for", "replica", "main"]);
        hosts.varve(1, &["key", "rotate", "--keep-old"]);
        let new_token = hosts.varve(2, &["token", "--for", "replica", "main"]);
        assert!(is_accepted(&hosts, 3, &old_token) && is_accepted(&hosts, 3, &new_token));

        hosts.varve(0, &["key", "retire", "--object-store", &hosts.object_store]);
        eventually("the old key is retired", || !is_accepted(&hosts, 3, &old_token));
        assert!(is_accepted(&hosts, 3, &new_token));

        let secrets = [
            hosts.password.clone(),
            std::fs::read_to_string(hosts.dir(1).join("auth.key")).expect("a key"),
        ];
        let found = std::process::Command::new("grep")
            .args(["-rlF", "-e", &secrets[0], "-e", &secrets[1], &hosts.object_store])
            .output();
        assert_eq!(String::from_utf8_lossy(&found.expect("grep runs").stdout), "");

        // VARVE_OTHER_BIN names the version to go to.
        let other =
            std::env::var_os("VARVE_OTHER_BIN").map_or_else(harness::varve_binary, Into::into);
        for host in 1..=3 {
            hosts.varve(host, &["node", "drain", &format!("n{host}")]);
            assert!(![hosts.host_of("endpoint-main"), hosts.host_of("pageserver")].contains(&host));
            assert!(hosts.end(host, libc::SIGTERM).success());
            goes_on(&hosts, &ledger).await;
            hosts.boot_with(host, other.clone());
            hosts.await_ready();
            hosts.varve(host, &["node", "resume", &format!("n{host}")]);
        }

        // A node's roles exit with the node.
        let host = hosts.host_of("endpoint-main");
        let status = hosts.status(host);
        let safekeeper = status["processes"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|process| process["id"] == format!("safekeeper-{host}"));
        let safekeeper =
            safekeeper.and_then(|process| process["listen_pg"].as_str()).expect("an address");
        assert!(std::net::TcpStream::connect(safekeeper).is_ok());

        hosts.end(host, libc::SIGKILL);
        goes_on(&hosts, &ledger).await;
        assert!(std::net::TcpStream::connect(safekeeper).is_err());
        hosts.boot(host);

        let copy = std::fs::read_to_string(hosts.config_file(3))
            .expect("a file")
            .replace("/n3\"", "/n3.copy\"")
            + "listen = '127.0.0.99'\n";
        hosts.copy_disk(3);
        std::fs::write(hosts.config_file(9), copy).expect("a file");
        assert!(
            hosts
                .refused(0, &["node", "--config", &hosts.config_file(9).display().to_string()])
                .contains("this is a copy")
        );

        await_no_problems(&hosts);
        ledger.check(&hosts.url(1)).await;
    });
}

#[test]
fn branches_are_made_read_and_restored_from_any_host() {
    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        sql(&hosts, 2, &[], "CREATE TABLE t AS SELECT 1 a");
        sql(&hosts, 3, &[], "ALTER SYSTEM SET temp_buffers = '9MB'");
        let then = hosts.varve(3, &["lsn"]);
        sql(&hosts, 1, &[], "INSERT INTO t VALUES (2)");
        assert_eq!(sql(&hosts, 2, &["--at", &then], "SELECT sum(a) FROM t"), "1");

        let with_password = |hosts: &Hosts, url: &str| {
            url.replace("postgres@", &format!("postgres:{}@", hosts.password))
        };
        let replica = json(&hosts, 2, &["endpoint", "start", "--replica"]);
        assert_ne!(hosts.host_of("replica-main"), hosts.host_of("endpoint-main"));
        let replica =
            with_password(&hosts, replica["connection_string"].as_str().expect("an address"));

        // A branch is made while a member is down. The member gets the branch when it comes back.
        let lost = hosts.host_of("endpoint-main");
        hosts.kill(lost);
        let host = hosts.running()[1];
        hosts.commit_through(host).await;
        assert_eq!(query(&hosts.url(host), "SHOW temp_buffers"), "9MB");

        hosts.varve(host, &["branch", "create", "dev"]);
        let dev = with_password(&hosts, &hosts.varve(host, &["connection-string", "dev"]));
        assert_eq!(query(&dev, "INSERT INTO t VALUES (10); SELECT sum(a) FROM t"), "13");

        hosts.boot(lost);
        await_no_problems(&hosts);
        eventually("all have the branch", || {
            hosts.status(1)["timelines"][0]["safekeepers"]
                .as_array()
                .is_some_and(|all| all.len() == 3)
        });

        hosts.varve(3, &["branch", "rename", "dev", "test"]);
        assert_eq!(query(&dev, "SELECT sum(a) FROM t"), "13");

        hosts.varve(2, &["branch", "restore", "main", "--at", &then, "--keep-as", "before"]);
        assert_eq!(query(&hosts.url(3), "INSERT INTO t VALUES (100); SELECT sum(a) FROM t"), "101");
        eventually("the replica follows the restored branch", || {
            query(&replica, "SELECT sum(a) FROM t") == "101"
        });
        assert_eq!(sql(&hosts, 1, &["before"], "SELECT sum(a) FROM t"), "3");

        hosts.varve(1, &["endpoint", "restart"]);
        let other = hosts.host_of("endpoint-main") % 3 + 1;
        assert!(json(&hosts, other, &["endpoint", "warm"])["done_bytes"].as_u64() > Some(1 << 20));
        hosts.varve(2, &["branch", "delete", "test"]);
        assert_eq!(hosts.varve(3, &["history", "30d"]), "30d");
        assert_eq!(json(&hosts, 1, &["history"])["seconds"], 30 * 24 * 3600);

        // All nodes stop at once, as before a power cut. The endpoints still stop cleanly, so no
        // number of a sequence is skipped.
        assert_eq!(query(&hosts.url(1), "CREATE SEQUENCE s; SELECT nextval('s')"), "1");
        (1..=3).for_each(|host| hosts.signal_node(host, libc::SIGTERM));
        (1..=3).for_each(|host| assert!(hosts.await_end(host).success()));
        (1..=3).for_each(|host| hosts.boot(host));
        hosts.await_ready();
        assert_eq!(query(&hosts.url(2), "SELECT sum(a), nextval('s') FROM t"), "101|2");
        await_no_problems(&hosts);
    });
}

#[test]
fn new_hosts_go_on_from_the_bucket_alone() {
    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        sql(&hosts, 1, &[], "CREATE TABLE t AS SELECT generate_series(1, 1000) a");
        hosts.varve(1, &["branch", "create", "dev"]);
        let written: Lsn = hosts.varve(1, &["lsn"]).parse().expect("an LSN");
        sql(&hosts, 1, &[], "SELECT pg_switch_wal()");
        let archived = || {
            json(&hosts, 1, &["archive", "verify"])["end_lsn"]
                .as_str()
                .and_then(|lsn| lsn.parse::<Lsn>().ok())
        };
        eventually("the WAL is in the bucket", || archived() >= Some(written));

        (1..=3).for_each(|host| hosts.kill(host));
        (1..=3).for_each(|lost| hosts.add_as(lost + 3, &[&format!("n{lost}"), "--replace"]));
        eventually("they say what is to be done", || {
            let status = hosts.status(4);
            status["problems"].to_string().contains("varve safekeeper recover")
                && status["nodes"].to_string().matches("\"running\":true").count() == 3
        });

        eventually("all safekeepers answer", || {
            hosts.output(5, &["safekeeper", "recover"]).status.success()
        });

        hosts.commit_through(6).await;
        assert_eq!(query(&hosts.url(4), "SELECT sum(a) FROM t"), "500500");
        assert_eq!(sql(&hosts, 5, &["dev"], "SELECT sum(a) FROM t"), "500500");

        hosts.boot(1);
        assert!(!hosts.await_end(1).success() && hosts.log(1).contains("replaced"));
    });
}

/// H-N14: `varve node remove` refuses one of three nodes, so the manual has to name a command that
/// does not.
#[test]
fn the_manuals_command_locks_out_a_stolen_host_of_three() {
    let page = manual_page("hosts.md");
    let (_, section) = page.split_once("## A host is stolen").expect("a section on stolen hosts");
    let line = section.lines().find_map(|line| line.strip_prefix("varve ")).expect("a command");

    in_own_network(async {
        let mut hosts = Hosts::start_on_loopback(3);
        let token = hosts.varve(3, &["token"]);
        hosts.kill(3);
        assert!(is_accepted(&hosts, 1, &token));

        let store = hosts.object_store.clone();
        let new_host = hosts.address(4);
        let arguments =
            line.split(' ').take_while(|word| !word.starts_with('>')).map(|word| match word {
                "db3" => "n3",
                _ if word.starts_with("s3://") => &store,
                _ if word.contains('.') => &new_host,
                _ => word,
            });
        hosts.varve(1, &arguments.collect::<Vec<_>>());

        for host in [1, 2] {
            eventually("the stolen host's token opens nothing", || {
                !is_accepted(&hosts, host, &token)
            });
        }
        eventually("commits go on", || {
            query(&hosts.url(1), "CREATE TABLE IF NOT EXISTS t (); SELECT 1") == "1"
        });
    });
}
