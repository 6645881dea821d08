//! A project that is too large for one host's cache, or to share its pageserver.

use harness::{Hosts, eventually, in_own_network};
use serde_json::{Value, json};

/// About 60 MiB that do not compress.
const FILL: &str = "CREATE TABLE t AS SELECT i, (SELECT string_agg(md5((i * 40 + n)::text), '')
    FROM generate_series(1, 40) n) s FROM generate_series(1, 40000) i";
const WHOLE: &str = "SELECT count(*) FROM t WHERE s LIKE md5((i * 40 + 1)::text) || '%'";

fn sql(hosts: &Hosts, branch: &str, sql: &str) -> String {
    hosts.varve(hosts.running()[0], &["psql", branch, "-XAtqc", sql])
}

fn project(hosts: &Hosts, name: &str) -> Value {
    let list = hosts.varve(hosts.running()[0], &["project", "list", "--prefix", name, "--json"]);
    serde_json::from_str::<Value>(&list).expect("JSON")[0].clone()
}

/// Hazard H-S37.
#[test]
fn a_project_larger_than_a_cache_is_read_from_all_hosts_and_gets_a_pageserver_to_itself() {
    in_own_network(async {
        let mut hosts = Hosts::start_far_with(3, "cache_mib = 40\n");
        hosts.varve(1, &["project", "create", "large", "--superuser"]);

        // A pageserver that has had the project before may have a copy of its slots of that time.
        let branches = hosts.varve(1, &["branch", "list", "--project=large", "--json"]);
        let timeline = &serde_json::from_str::<Value>(&branches).unwrap()[0]["timeline_id"];
        let copies = hosts.dir(hosts.host_of("pageserver")).join("pageserver/data/for-outages");
        let slots = copies.join(format!("{}.slots", timeline.as_str().unwrap()));
        std::fs::write(&slots, "stale").unwrap();
        hosts.varve(1, &["project", "move", "large", "--to", "pageserver"]);
        assert_ne!(std::fs::read(slots).unwrap_or_default(), b"stale");

        hosts.varve(1, &["config", "set", "--project", "large", "shared_buffers", "1MB"]);
        sql(&hosts, "large:main", FILL);
        eventually("two hosts hold parts", || hosts.peer_figures("bytes").len() >= 2);
        eventually("they answer", || {
            hosts.varve(1, &["endpoint", "restart", "large:main"]);
            assert_eq!(sql(&hosts, "large:main", WHOLE), "40000");
            hosts.peer_figures("hits").iter().sum::<u64>() > 0
        });

        eventually("it is known to be large", || {
            hosts.varve(1, &["node", "rebalance"]).contains("'large' has got a pageserver")
        });
        assert_eq!(project(&hosts, "large")["pageserver"], "pageserver-1");

        hosts.kill(hosts.host_of("pageserver-1") % 3 + 1);
        eventually("a branch is made", || {
            let create = ["branch", "create", "large:cold"];
            hosts.output(hosts.running()[0], &create).status.success()
        });
        assert_eq!(sql(&hosts, "large:cold", WHOLE), "40000");
    });
}

#[test]
fn a_project_moves_between_pageservers_under_a_session_with_its_branches_and_its_past() {
    in_own_network(async {
        let hosts = Hosts::start_with_folder(3);
        let way = hosts.create_project("shop", &["--superuser"]);
        way.sql(FILL);
        let before = way.sql("SELECT pg_current_wal_lsn()");
        hosts.varve(2, &["branch", "create", "shop:child"]);
        way.sql("DELETE FROM t WHERE i > 30000");
        assert!(hosts.refused(1, &["project", "move", "default"]).contains("first project"));
        let said = hosts.refused(1, &["project", "move", "shop", "--to", "pageserver-77"]);
        assert!(said.contains("choose from pageserver, pageserver-1"), "{said}");

        let session =
            hosts.varve(1, &["psql", "shop:main", "-XAtqc", "SELECT pg_postmaster_start_time()"]);
        for (to, round) in ["pageserver-4", "pageserver", "pageserver-1"].into_iter().zip(1..) {
            hosts.varve(round, &["project", "move", "shop", "--to", to]);
            assert_eq!(project(&hosts, "shop")["pageserver"], to);
            // This checkpoint waits until the pageserver has stored the setting.
            way.sql(&format!("ALTER SYSTEM SET work_mem = '{round}MB'"));
            way.sql("CHECKPOINT");
            way.sql(&format!("INSERT INTO t VALUES (-{round}, '')"));
            hosts.varve(1, &["endpoint", "warm", "shop:main"]);
            hosts.varve(1, &["branch", "create", &format!("shop:b{round}")]);
            let added =
                sql(&hosts, &format!("shop:b{round}"), "SELECT count(*) FROM t WHERE i < 0");
            assert_eq!(added, round.to_string());
        }
        assert_eq!(way.sql("SELECT pg_postmaster_start_time()"), session);
        assert_eq!(sql(&hosts, "shop:child", WHOLE), "40000");
        hosts.varve(1, &["branch", "create", "shop:past", "--at", &before]);
        assert_eq!(sql(&hosts, "shop:past", WHOLE), "40000");

        assert!(hosts.varve(3, &["scrub"]).contains("0 damaged"));
        eventually("all is well", || hosts.status(1)["problems"] == json!([]));
        hosts.varve(1, &["project", "delete", "shop", "--now"]);
        eventually("it is gone", || project(&hosts, "shop").is_null());
    });
}
