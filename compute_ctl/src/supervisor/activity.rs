//! Finds the work that keeps an endpoint from sleeping (hazards H-V4 and H-N23).
//!
//! It goes by locks, since `pg_stat_activity` shows neither statements nor transactions if
//! `track_activities` is off.

use std::collections::BTreeSet;
use std::path::Path;

use wire::client::Row;
use wire::compute::Activity;
use wire::task::spawn_blocking;

use crate::supervisor::running::Postgres;

/// All processes but compute_ctl's own sessions and the proposer's, and a row for subscriptions.
const PROCESSES: &str = "\
SELECT pid, backend_type,
       pid IN (SELECT pid FROM pg_locks WHERE locktype = 'virtualxid'),
       pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory')
FROM pg_stat_activity
WHERE (usename IN (session_user, 'varve_compute_reader')
        AND application_name ~ '^(compute_ctl|varve_[0-9a-f]{32})$')
      IS NOT TRUE
UNION ALL
SELECT NULL, 'subscription', false, false FROM pg_subscription
WHERE subenabled AND NOT pg_is_in_recovery()";

/// What goes on in `postgres`. `mount_has_unlogged` counts if its data directory is a mount.
pub async fn find(postgres: &Postgres, mount_has_unlogged: bool) -> anyhow::Result<Activity> {
    let mut activity = describe(&postgres.connect().await?.query(PROCESSES).await?);

    let has_unlogged = if postgres.is_mounted || postgres.config.replica {
        mount_has_unlogged
    } else {
        let data = postgres.config.local_dir.join("data");
        let owner = postgres.owner;
        let look = move || has_init_fork(&data.join("base"), 1);
        spawn_blocking(move || owner.impersonate(look)).await?
    };
    if has_unlogged {
        activity.work.push("it has unlogged tables, which only this host's disk holds".into());
    }
    Ok(activity)
}

fn describe(processes: &[Row]) -> Activity {
    let mut sessions = Vec::new();
    let mut work = BTreeSet::new();
    for row in processes {
        let [pid, Some(kind), in_transaction, has_lock] = &row[..] else { continue };
        let is_true = |column: &Option<String>| column.as_deref() == Some("t");
        if kind == "client backend" {
            sessions.extend(pid.as_ref().and_then(|pid| pid.parse::<i32>().ok()));
        }

        work.extend(match kind.as_str() {
            "client backend" if is_true(in_transaction) => Some("a transaction is open"),
            _ if is_true(has_lock) => Some("a session holds an advisory lock"),
            "autovacuum worker" => Some("autovacuum is at work"),
            "walsender" => Some("a replication client is connected"),
            "subscription" => Some("a subscription is enabled"),
            "pg_cron launcher" => Some("pg_cron is loaded, and would miss its jobs"),
            _ => None,
        });
    }
    Activity { sessions, work: work.into_iter().map(String::from).collect() }
}

/// Whether a file in `dir`, or up to `depth` folders below it, belongs to an unlogged relation.
fn has_init_fork(dir: &Path, depth: u32) -> bool {
    std::fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        entry.file_name().as_encoded_bytes().ends_with(b"_init")
            || (depth > 0 && has_init_fork(&entry.path(), depth - 1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(pid: i32, kind: &str, in_transaction: &str, has_lock: &str) -> Row {
        [&pid.to_string(), kind, in_transaction, has_lock].map(|text| Some(text.to_owned())).into()
    }

    #[test]
    fn idle_sessions_and_a_replicas_recovery_are_no_work() {
        let idle = [row(7, "client backend", "f", "f"), row(8, "startup", "t", "f")];
        assert_eq!(describe(&idle), Activity { sessions: vec![7], work: vec![] });

        for busy in [
            row(9, "client backend", "t", "f"),
            row(9, "client backend", "f", "t"),
            row(9, "walsender", "f", "f"),
            row(9, "pg_cron launcher", "f", "f"),
        ] {
            assert_eq!(describe(&[&idle[..], &[busy]].concat()).work.len(), 1);
        }
    }
}
