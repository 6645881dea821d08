//! Imports that take minutes. `cargo xtask imports` runs them.

use std::path::Path;
use std::process::Stdio;

use harness::source::{PASSWORD, ROWS, Source};
use harness::{
    Cluster, Hosts, OUTSIDE, compare_with_files, eventually, in_own_network, postgres_tool,
};

use crate::suites;

const PROGRESS: &str =
    "SELECT 10 * backup_streamed / backup_total FROM pg_stat_progress_basebackup";
const KEEPS_WAL: &str = "max_slot_wal_keep_size = 4GB\nwal_keep_size = 2GB";

/// Stops the source and its standby, and compares each page of `prod:main` with the standby's.
fn stop_and_compare(cluster: &Cluster, source: &Source, standby: &Source) {
    source.stop("fast");
    standby
        .await_answer("SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'", "0");
    standby.await_answer("SELECT pg_last_wal_replay_lsn() = pg_last_wal_receive_lsn()", "t");
    let end = standby.sql("SELECT pg_last_wal_replay_lsn()");
    standby.stop("fast");

    eventually("Varve has all WAL", || cluster.varve(&["lsn", "prod:main"]) == end);
    eventually("it is applied", || {
        cluster.json(&["import", "--project", "prod"])["progress"]["lag_bytes"] == 0
    });
    let data = standby.path("data");
    compare_with_files(cluster, "prod:main", end.parse().expect("an LSN"), Path::new(&data), true);
}

/// Hazards H-I7 and H-I16.
#[test]
fn a_source_that_runs_the_regression_suite_is_imported_with_the_pages_of_a_stock_standby() {
    let source = Source::new(&format!("{KEEPS_WAL}\nmax_prepared_transactions = 2"));
    let cluster = Cluster::start(&[]);
    let standby = std::thread::scope(|scope| {
        let url = source.url_of("admin:none", "app");
        let suite = scope.spawn(|| suites::run_regression_suite(&cluster, url));
        // An earlier test copies a database's files, which no import could stand (hazard H-I8).
        let is_under_way =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name ~ '/create_'";
        eventually("the suite is under way", || source.sql(is_under_way) != "0");

        // Not earlier, since the WAL of CREATE DATABASE lacks the bits of visibility maps.
        let standby = Source::standby_of(&source.admin());
        cluster.varve(&["import", &source.url(), "--project", "prod", "--follow"]);
        assert!(!suite.is_finished());
        standby
    });
    stop_and_compare(&cluster, &source, &standby);
}

/// Hazards H-I7, H-I15 and H-I16.
#[test]
fn a_busy_standby_is_imported_although_each_party_is_killed_half_way() {
    let source = Source::new(KEEPS_WAL);
    postgres_tool("pgbench", &["-iq", "-s", "3", &source.admin()]);
    let [read, standby] = [(); 2].map(|()| Source::standby_of(&source.admin()));
    let cluster = Cluster::start(&[]);
    let arguments = ["import", &read.url(), "--project", "prod", "--follow", "--max-rate", "10MB"];
    let mut importing = cluster.command(&arguments).stderr(Stdio::null()).spawn().unwrap();

    let parties: [&dyn Fn(); 4] = [
        &|| cluster.crash("endpoint-prod%3Amain"),
        &|| cluster.crash("pageserver"),
        &|| cluster.crash("control-plane"),
        &|| (read.stop("immediate"), read.start()).1,
    ];
    let mut kills = (1..).zip(parties).peekable();
    for round in 0_u64.. {
        postgres_tool("pgbench", &["-n", "-t", "30", &source.admin()]);
        source.sql(&format!("CREATE TABLE r{round} AS SELECT generate_series(1, 20000) a"));
        source.sql(&format!("DELETE FROM r{round} WHERE a > 100"));
        source.sql(&format!("VACUUM r{round}"));
        source.sql(&format!("DROP TABLE IF EXISTS r{}; CHECKPOINT", round.wrapping_sub(3)));

        let tenths = read.sql(PROGRESS).parse().unwrap_or(0);
        kills.next_if(|(due, _)| tenths > *due).inspect(|(_, kill)| kill());
        if let Some(status) = importing.try_wait().unwrap() {
            assert!(status.success() && kills.peek().is_none(), "{status}");
            break;
        }
    }

    source.sql("CHECKPOINT");
    stop_and_compare(&cluster, &source, &standby);
}

#[test]
fn a_follower_moves_when_its_host_is_lost() {
    in_own_network(async {
        let mut hosts = Hosts::start_with_folder(3);
        let source = Source::new(KEEPS_WAL);
        source.stop("fast");
        source.configure("listen_addresses = '*'");
        let hba = "host all admin 127.0.0.1/32 trust\nhost all,replication all samenet md5\n";
        std::fs::write(source.path("data/pg_hba.conf"), hba).unwrap();
        source.start();

        let url = format!("postgresql://mover:{PASSWORD}@{}:{}/app", OUTSIDE, source.port);
        let import = ["import", &url, "--project", "prod", "--follow"];
        assert!(hosts.refused(2, &import).contains("password_key"));
        let config = std::fs::read_to_string(hosts.config_file(1)).unwrap();
        let key = format!("password_key = '{}'", hosts.password_key);
        std::fs::write(hosts.config_file(1), format!("{key}\n{config}")).unwrap();
        hosts.kill(1);
        hosts.boot(1);
        hosts.await_ready();
        hosts.varve(2, &import);

        for row in 2..4 {
            let lost = hosts.host_of("endpoint-prod%3Amain");
            hosts.kill(lost);
            source.sql(&format!("INSERT INTO t VALUES ({row})"));
            let (other, branch) = (hosts.running()[0], format!("prod:b{row}"));
            eventually("a new branch has all", || {
                let made = hosts.output(other, &["branch", "create", &branch]);
                let is_whole = made.status.success() && made.stderr.is_empty();
                if !is_whole {
                    hosts.output(other, &["branch", "delete", &branch]);
                }
                is_whole
            });
            assert_eq!(hosts.varve(other, &["psql", &branch, "-XAtqc", ROWS]), source.sql(ROWS));
            hosts.boot(lost);
            hosts.await_ready();
        }
    });
}
