//! Settings on the postmaster's command line: what durability rests on, and room for what the cluster has.
//!
//! Neither `ALTER SYSTEM` nor a configuration file can outrank the command line (hazards H-P7, H-D32). Numbers that a stored cluster needs
//! to start at all are raised above what the user has set, never lowered (hazard H-P5).

use std::path::PathBuf;

use pgformat::control;
use types::Major;

use crate::settings::{BACKENDS_MAX, Settings, parse_count, parse_wal_level};

/// Walsenders that are added to what the user asks for: one for the proposer, one for its successor after a lost connection while Postgres
/// still holds on to the first, one to look around. No walsender is reserved for superusers, and without one every commit waits for ever.
const WAL_SENDERS_EXTRA: u32 = 3;
/// The proposer's replication slot.
const REPLICATION_SLOTS_EXTRA: u32 = 1;
/// Old WAL, in megabytes, that must be kept when Postgres is started again after it has written WAL that nobody has streamed yet.
const WAL_KEEP_MEGABYTES: f64 = 64.0;

/// What tells this Postgres from others: where it is, where it listens, and whose acknowledgement its commits wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its major: a setting that it does not know would stop it.
    pub major: Major,
    /// PGDATA.
    pub data_directory: PathBuf,
    /// Comma-separated host names or addresses.
    pub listen_addresses: String,
    /// TCP port; also part of the socket's name.
    pub port: u16,
    /// Directory of the socket: relative to PGDATA, since a socket's path must be short.
    pub socket_directory: String,
    /// Name of the only synchronous standby, the proposer. It is random for each start, so that nobody else can have it.
    pub standby_name: String,
}

/// What Postgres must have room for. With less it would refuse to start (hazard H-P5), and a standby's recovery would stand still.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requirements {
    /// Prepared transactions that the cluster has.
    pub prepared_transactions: usize,
    /// Logical replication slots that it has.
    pub slots: usize,
    /// For a standby, the settings of its primary.
    pub primary: control::Settings,
}

/// Whether a user of this Postgres can have logical slots. From 19 they need no `wal_level` of their own.
pub fn allows_logical_slots(effective: &Settings, major: Major) -> bool {
    major >= Major::V19 || effective.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("logical"))
}

/// A `wal_keep_size` that is enough for a second start, unless the user has set that much anyway.
pub fn wal_keep_size(effective: &Settings) -> Option<String> {
    let size = effective.get("wal_keep_size").and_then(|size| parse_megabytes(size));
    let is_enough = size.is_some_and(|megabytes| megabytes >= WAL_KEEP_MEGABYTES);
    (!is_enough).then(|| format!("wal_keep_size={WAL_KEEP_MEGABYTES}MB"))
}

fn parse_megabytes(size: &str) -> Option<f64> {
    let size = size.trim();
    let (number, unit) = size.split_at(size.find(|letter: char| letter.is_ascii_alphabetic()).unwrap_or(size.len()));
    let megabytes = match unit {
        "" | "MB" => 1.0,
        "B" => 1.0 / 1_048_576.0,
        "kB" => 1.0 / 1024.0,
        "GB" => 1024.0,
        "TB" => 1_048_576.0,
        _ => return None,
    };
    Some(number.trim().parse::<f64>().ok()? * megabytes)
}

/// The settings of the command line, as `name=value`. `effective` is what the user has set.
pub fn command_line(effective: &Settings, requirements: Requirements, instance: &Instance) -> Vec<String> {
    let text = |name: &str, default: &str| effective.get(name).cloned().unwrap_or_else(|| default.to_owned());
    // With another level, Postgres does not start if there are logical slots.
    let wal_level = if requirements.slots > 0 {
        "logical"
    } else {
        effective.get("wal_level").and_then(|value| parse_wal_level(value)).unwrap_or("replica")
    };
    let settings = [
        ("listen_addresses", instance.listen_addresses.clone()),
        ("port", instance.port.to_string()),
        ("unix_socket_directories", instance.socket_directory.clone()),
        ("unix_socket_group", String::new()),
        ("unix_socket_permissions", "0700".into()),
        // Here, since the user may have set them to other files. Absolute, since Postgres looks for others in its working directory.
        ("hba_file", instance.data_directory.join("pg_hba.conf").display().to_string()),
        ("ident_file", instance.data_directory.join("pg_ident.conf").display().to_string()),
        // The quorum makes commits durable. The local disk may lose everything.
        ("fsync", "off".into()),
        ("synchronous_standby_names", format!("\"{}\"", instance.standby_name)),
        ("restart_after_crash", "off".into()),
        ("full_page_writes", text("full_page_writes", "off")),
        ("wal_level", wal_level.into()),
        ("wal_log_hints", "off".into()),
        ("archive_mode", "off".into()),
        ("wal_init_zero", "off".into()),
        ("wal_recycle", "off".into()),
        // If the proposer's slot were invalidated, the quorum would never get some WAL. The supervisor watches the disk instead.
        ("max_slot_wal_keep_size", "-1".into()),
        ("wal_sender_timeout", "60s".into()),
        // For debugging a new connection. The proposer's must not wait for anybody.
        ("pre_auth_delay", "0".into()),
        ("post_auth_delay", "0".into()),
    ];
    let newer = [
        (Major::V17, "summarize_wal", "off"),
        // Logical slots made with `failover` send nothing that the quorum does not have (hazard H-P17). This is the proposer's slot.
        (Major::V17, "synchronized_standby_slots", "varve"),
        // As `max_slot_wal_keep_size`.
        (Major::V18, "idle_replication_slot_timeout", "0"),
    ];
    let newer = newer.into_iter().filter(|(since, ..)| *since <= instance.major).map(|(_, name, value)| (name, value.to_owned()));
    let settings = settings.into_iter().chain(newer).map(|(name, value)| format!("{name}={value}"));
    settings.chain(room(effective, requirements)).collect()
}

/// Numbers that are large enough for the cluster, for Varve itself, and for what the user has set.
fn room(effective: &Settings, requirements: Requirements) -> Vec<String> {
    let wanted = |name: &str, default: u32| effective.get(name).and_then(|value| parse_count(value)).unwrap_or(default);
    let count = |needed: i32| u32::try_from(needed).unwrap_or_default();
    let primary = requirements.primary;

    let senders = wanted("max_wal_senders", 10).saturating_add(WAL_SENDERS_EXTRA).min(BACKENDS_MAX);
    let slots = wanted("max_replication_slots", 10).max(requirements.slots as u32);
    let prepared = wanted("max_prepared_transactions", 0).max(requirements.prepared_transactions as u32);
    let mut settings = vec![
        format!("max_wal_senders={}", senders.max(count(primary.max_wal_senders))),
        format!("max_replication_slots={}", slots.saturating_add(REPLICATION_SLOTS_EXTRA).min(BACKENDS_MAX)),
        format!("max_prepared_transactions={}", prepared.max(count(primary.max_prepared_transactions))),
    ];
    for (name, default, needed) in [
        ("max_connections", 100, primary.max_connections),
        ("max_worker_processes", 8, primary.max_worker_processes),
        ("max_locks_per_transaction", 64, primary.max_locks_per_transaction),
    ] {
        if wanted(name, default) < count(needed) {
            settings.push(format!("{name}={needed}"));
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn line(user: &[(&str, &str)], requirements: Requirements) -> Vec<String> {
        let instance = Instance {
            major: Major::V17,
            data_directory: "/x/data".into(),
            listen_addresses: "127.0.0.1".into(),
            port: 5432,
            socket_directory: "../run".into(),
            standby_name: "varve_1".into(),
        };
        command_line(&settings(user), requirements, &instance)
    }

    #[test]
    fn durability_outranks_the_user() {
        let line = line(&[("fsync", "on"), ("synchronous_standby_names", "")], Requirements::default());
        assert!(line.contains(&"fsync=off".to_owned()) && line.contains(&"synchronous_standby_names=\"varve_1\"".to_owned()));
        assert!(line.contains(&"hba_file=/x/data/pg_hba.conf".to_owned()));
    }

    #[test]
    fn more_old_wal_than_a_start_needs_stays_the_users_choice() {
        let added = |size| wal_keep_size(&settings(&[("wal_keep_size", size)]));
        assert!(["1GB", "64", "65536 kB"].into_iter().all(|size| added(size).is_none()));
        assert!(["0", "32MB", "-1", "lots"].into_iter().all(|size| added(size).as_deref() == Some("wal_keep_size=64MB")));
        assert!(wal_keep_size(&Settings::new()).is_some());
    }

    /// H-P5: a cluster with more prepared transactions than allowed does not start. H-D32: no walsender is reserved for the proposer.
    #[test]
    fn numbers_leave_room_for_what_must_start() {
        let requirements = Requirements { prepared_transactions: 7, slots: 20, ..Requirements::default() };
        let line = line(&[("max_wal_senders", "2"), ("max_prepared_transactions", "1")], requirements);
        assert!(line.contains(&"max_prepared_transactions=7".to_owned()) && line.contains(&"max_wal_senders=5".to_owned()));
        assert!(line.contains(&"max_replication_slots=21".to_owned()) && line.contains(&"wal_level=logical".to_owned()));
    }

    #[test]
    fn a_replica_has_room_for_what_its_primary_does() {
        let primary = control::Settings { max_connections: 300, max_wal_senders: 23, max_worker_processes: 8, ..Default::default() };
        let with = |own: &str| line(&[("max_connections", own)], Requirements { primary, ..Requirements::default() });
        let less = with("200");
        assert!(less.contains(&"max_connections=300".to_owned()) && less.contains(&"max_wal_senders=23".to_owned()), "{less:?}");
        assert!(!with("400").iter().any(|setting| setting.starts_with("max_connections")), "it may have more");
    }
}
