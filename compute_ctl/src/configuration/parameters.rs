//! The settings of Postgres that Varve has to handle, and how it handles each.
//!
//! A setting is listed if it changes what is stored, what a start resets, what a stop waits for, or
//! whether Varve can supervise Postgres. [`PARAMETERS`] determines the settings of every run of
//! Postgres: a primary, a replica, a trial start and single-user mode (hazard H-P40). All other
//! settings are left to the user. A test compares both groups with `pg_settings`, so a new major's
//! settings have to be classified.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use pgformat::control;
use types::Major::{self, V15, V16, V17, V18, V19};

use self::Handling::{Enforced, Fixed, OfInstance, OwnSessions, PrimaryOnly, Room, Stored};

/// Settings by name. Postgres ignores case in names: they are kept in lower case.
pub type Settings = BTreeMap<String, String>;

/// Most backends of any kind (`MAX_BACKENDS`, postmaster/postmaster.h).
pub const BACKENDS_MAX: u32 = 0x3_ffff;

/// Walsenders that are added to what the user asks for: one for the proposer, one for its
/// reconnection while Postgres still holds the lost connection, and one for inspection. No
/// walsender is reserved for superusers, and without a free one every commit waits for ever.
const OWN_WAL_SENDERS: u32 = 3;

/// Sessions that are added to a limit on connections, and reserved for superusers. compute_ctl may
/// at once look up a role, list extensions in two databases, forget differences and check the
/// locale.
pub const OWN_SESSIONS: u32 = 5;

/// One setting of Postgres, with the majors that have it. The other majors would refuse to start
/// with the unknown name.
pub struct Parameter {
    /// Its name, in lower case.
    pub name: &'static str,
    /// The majors to which this entry applies.
    pub majors: RangeInclusive<Major>,
    /// What Varve does with it.
    pub handling: Handling,
}

/// What Varve does with a setting.
#[derive(Clone, Copy)]
pub enum Handling {
    /// Every run has this value. The user cannot change it.
    Fixed(&'static str),
    /// Every run has this value. The user's stays in its file, and Varve enforces it.
    Enforced(&'static str),
    /// The value depends on where this Postgres runs. The user cannot change it.
    OfInstance(fn(&Instance) -> String),
    /// Stored state depends on the value, so every run has the user's.
    Stored,
    /// The size of a table in shared memory. Every run has the user's value, or more if the cluster
    /// would not fit.
    Room {
        /// Postgres's default.
        default: u32,
        /// Entries that are added for Varve itself.
        own: u32,
        /// The smallest value that is enough, without `own`.
        needed: fn(&Run<'_>) -> u32,
    },
    /// The user's value counts for the user's sessions. Varve's own sessions have this one.
    OwnSessions(&'static str),
    /// A replica does not inherit it from its primary, because it could make the replica follow
    /// another server, stop half-way, or be promoted.
    PrimaryOnly,
}

/// What distinguishes this Postgres from others: where it is, where it listens, and whose
/// acknowledgement its commits wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its major.
    pub major: Major,
    /// PGDATA.
    pub data_directory: PathBuf,
    /// Comma-separated host names or addresses.
    pub listen_addresses: String,
    /// TCP port; also part of the socket's name.
    pub port: u16,
    /// Directory of the socket: relative to PGDATA, since a socket's path must be short.
    pub socket_directory: String,
    /// Name of the only synchronous standby, the proposer. It is random for each start, so that no
    /// other standby can use it.
    pub standby_name: String,
    /// The limit on connections of roles that are no superusers. It replaces the user's
    /// `max_connections`.
    pub connections: Option<u32>,
}

/// What Postgres must have room for. With less it would refuse to start (hazard H-P5), and a
/// standby's recovery would make no progress.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requirements {
    /// Prepared transactions that the cluster has.
    pub prepared_transactions: u32,
    /// Locks that these hold.
    pub prepared_locks: u32,
    /// Predicate locks that the serializable ones among them hold.
    pub prepared_predicate_locks: u32,
    /// Logical replication slots.
    pub slots: u32,
    /// Replication origins that have made progress: one for each subscription.
    pub origins: u32,
    /// For a standby, the settings of its primary.
    pub primary: control::Settings,
}

/// One run of Postgres: everything that determines its settings.
pub struct Run<'a> {
    /// What the user has set.
    pub user: &'a Settings,
    /// What the cluster has.
    pub has: Requirements,
    /// Where it runs.
    pub instance: &'a Instance,
}

const ALL: RangeInclusive<Major> = V15..=V19;

const fn entry(name: &'static str, majors: RangeInclusive<Major>, handling: Handling) -> Parameter {
    Parameter { name, majors, handling }
}

/// Every setting that Varve handles.
pub const PARAMETERS: &[Parameter] = &[
    // The quorum makes commits durable. The local disk may lose everything.
    entry("fsync", ALL, Fixed("off")),
    entry(
        "synchronous_standby_names",
        ALL,
        OfInstance(|instance| format!("\"{}\"", instance.standby_name)),
    ),
    entry("restart_after_crash", ALL, Fixed("off")),
    entry("wal_init_zero", ALL, Fixed("off")),
    entry("wal_recycle", ALL, Fixed("off")),
    entry("wal_log_hints", ALL, Fixed("off")),
    // Safekeepers archive WAL. A stop would also wait for the archiver.
    entry("archive_mode", ALL, Fixed("off")),
    entry("summarize_wal", V17..=V19, Fixed("off")),
    // If the proposer's slot were invalidated, the quorum would never get some WAL. The supervisor
    // watches the disk instead, and applies the user's limit to all other slots.
    entry("max_slot_wal_keep_size", ALL, Enforced("-1")),
    entry("idle_replication_slot_timeout", V18..=V19, Fixed("0")),
    // Logical slots made with `failover` wait for these. This is the proposer's slot, and no other
    // physical slot outlives its compute.
    entry("synchronized_standby_slots", V17..=V19, Fixed("varve")),
    // A stop waits for every walsender, also for one whose receiver is gone.
    entry("wal_sender_timeout", ALL, Fixed("60s")),
    //
    // How compute_ctl and clients get in.
    entry("listen_addresses", ALL, OfInstance(|instance| instance.listen_addresses.clone())),
    entry("port", ALL, OfInstance(|instance| instance.port.to_string())),
    entry("unix_socket_directories", ALL, OfInstance(|instance| instance.socket_directory.clone())),
    entry("unix_socket_group", ALL, Fixed("")),
    entry("unix_socket_permissions", ALL, Fixed("0700")),
    entry(
        "data_directory",
        ALL,
        OfInstance(|instance| instance.data_directory.display().to_string()),
    ),
    entry(
        "hba_file",
        ALL,
        OfInstance(|instance| instance.data_directory.join("pg_hba.conf").display().to_string()),
    ),
    entry(
        "ident_file",
        ALL,
        OfInstance(|instance| instance.data_directory.join("pg_ident.conf").display().to_string()),
    ),
    entry("pre_auth_delay", ALL, Fixed("0")),
    entry("post_auth_delay", ALL, Fixed("0")),
    //
    // A start with this off deletes all commit timestamps.
    entry("track_commit_timestamp", ALL, Stored),
    // Standbys and logical slots cannot read WAL that was written with less of these.
    entry("wal_level", ALL, Stored),
    // Postgres does not start unless both are twice the size of a segment.
    entry("min_wal_size", ALL, Stored),
    entry("max_wal_size", ALL, Stored),
    entry("full_page_writes", ALL, Stored),
    // Pruning removes rows that these would keep.
    entry("vacuum_defer_cleanup_age", V15..=V15, Stored),
    entry("old_snapshot_threshold", V15..=V16, Stored),
    // To build an index of an extension, Postgres must find its library.
    entry("dynamic_library_path", ALL, Stored),
    //
    // A start restores prepared transactions, slots and origins into these. Postgres also writes
    // the first five into the WAL, and a standby stops when it reads a larger number than its own.
    entry(
        "max_connections",
        ALL,
        Room { default: 100, own: 0, needed: |run| count(run.has.primary.max_connections) },
    ),
    entry(
        "max_worker_processes",
        ALL,
        Room { default: 8, own: 0, needed: |run| count(run.has.primary.max_worker_processes) },
    ),
    entry("max_wal_senders", ALL, Room { default: 10, own: OWN_WAL_SENDERS, needed: wal_senders }),
    entry(
        "max_prepared_transactions",
        ALL,
        Room { default: 0, own: 0, needed: prepared_transactions },
    ),
    entry("max_locks_per_transaction", V15..=V18, Room { default: 64, own: 0, needed: locks }),
    entry("max_locks_per_transaction", V19..=V19, Room { default: 128, own: 0, needed: locks }),
    entry(
        "max_pred_locks_per_transaction",
        ALL,
        Room { default: 64, own: 0, needed: predicate_locks },
    ),
    // The proposer has a slot of its own. Up to 17, this setting also limits origins.
    entry(
        "max_replication_slots",
        V15..=V17,
        Room { default: 10, own: 1, needed: |run| run.has.slots.max(run.has.origins) },
    ),
    entry(
        "max_replication_slots",
        V18..=V19,
        Room { default: 10, own: 1, needed: |run| run.has.slots },
    ),
    entry(
        "max_active_replication_origins",
        V18..=V19,
        Room { default: 10, own: 0, needed: |run| run.has.origins },
    ),
    //
    // A stop must wait until the quorum has the last WAL (hazard H-P42).
    entry("wal_sender_shutdown_timeout", V19..=V19, OwnSessions("-1")),
    entry("statement_timeout", ALL, OwnSessions("0")),
    entry("lock_timeout", ALL, OwnSessions("0")),
    entry("idle_session_timeout", ALL, OwnSessions("0")),
    entry("transaction_timeout", V17..=V19, OwnSessions("0")),
    entry("default_transaction_read_only", ALL, OwnSessions("off")),
    // Triggers on logins.
    entry("event_triggers", V17..=V19, OwnSessions("off")),
    //
    entry("hot_standby", ALL, PrimaryOnly),
    entry("primary_conninfo", ALL, PrimaryOnly),
    entry("primary_slot_name", ALL, PrimaryOnly),
    entry("promote_trigger_file", V15..=V15, PrimaryOnly),
    entry("recovery_target", ALL, PrimaryOnly),
    entry("recovery_target_action", ALL, PrimaryOnly),
    entry("recovery_target_inclusive", ALL, PrimaryOnly),
    entry("recovery_target_lsn", ALL, PrimaryOnly),
    entry("recovery_target_name", ALL, PrimaryOnly),
    entry("recovery_target_time", ALL, PrimaryOnly),
    entry("recovery_target_timeline", ALL, PrimaryOnly),
    entry("recovery_target_xid", ALL, PrimaryOnly),
    entry("restore_command", ALL, PrimaryOnly),
    entry("sync_replication_slots", V17..=V19, PrimaryOnly),
    entry("wal_receiver_create_temp_slot", ALL, PrimaryOnly),
];

/// The entries that apply to `major`.
pub fn of(major: Major) -> impl Iterator<Item = &'static Parameter> {
    PARAMETERS.iter().filter(move |parameter| parameter.majors.contains(&major))
}

/// What Varve does with the setting `name`; `None` if it is left to the user.
pub fn handling(name: &str, major: Major) -> Option<Handling> {
    of(major).find(|parameter| parameter.name == name).map(|parameter| parameter.handling)
}

/// Whether every run must have the user's value of `name`, also a run of Varve's own.
pub fn is_for_every_run(name: &str, major: Major) -> bool {
    matches!(handling(name, major), Some(Stored | Room { .. }))
}

/// The `options` of Varve's own connections. They outrank what `ALTER SYSTEM`, `ALTER DATABASE` and
/// `ALTER ROLE` say.
pub fn session_options(major: Major, is_superuser: bool) -> String {
    let options = of(major).filter_map(|parameter| match parameter.handling {
        // Postgres refuses the login of any other role that sets it.
        _ if parameter.name == "event_triggers" && !is_superuser => None,
        OwnSessions(value) => Some(format!("-c {}={value}", parameter.name)),
        _ => None,
    });
    options.collect::<Vec<_>>().join(" ")
}

/// The settings whose default would destroy stored state, each with the value that the cluster ran
/// with last. That value counts when the user's cannot be used: a misspelt `track_commit_timestamp`
/// must not delete commit timestamps, nor a misspelt `wal_level` the slots.
pub fn last_values(last: &control::Settings) -> Settings {
    const WAL_LEVEL_LOGICAL: i32 = 2;

    let mut values = Settings::new();
    if last.track_commit_timestamp {
        values.insert("track_commit_timestamp".into(), "on".into());
    }
    if last.wal_level == WAL_LEVEL_LOGICAL {
        values.insert("wal_level".into(), "logical".into());
    }

    values
}

fn count(number: i32) -> u32 {
    u32::try_from(number).unwrap_or_default()
}

fn wal_senders(run: &Run<'_>) -> u32 {
    count(run.has.primary.max_wal_senders).saturating_sub(OWN_WAL_SENDERS)
}

fn prepared_transactions(run: &Run<'_>) -> u32 {
    run.has.prepared_transactions.max(count(run.has.primary.max_prepared_transactions))
}

fn locks(run: &Run<'_>) -> u32 {
    per_transaction(run, run.has.prepared_locks)
        .max(count(run.has.primary.max_locks_per_transaction))
}

fn predicate_locks(run: &Run<'_>) -> u32 {
    per_transaction(run, run.has.prepared_predicate_locks)
}

/// The setting with which a lock table holds `locks`. Postgres multiplies it by the number of all
/// processes and prepared transactions. Background processes are not counted here, so their share
/// stays free for the session that ends the prepared transactions.
fn per_transaction(run: &Run<'_>, locks: u32) -> u32 {
    let connections =
        run.user.get("max_connections").and_then(|value| parse_count(value)).unwrap_or(100);
    locks.div_ceil(connections.saturating_add(run.has.prepared_transactions).max(1))
}

/// A number as Postgres reads it (`parse_int`, utils/misc/guc.c): octal, hexadecimal and fractions
/// work, and fractions are rounded.
pub fn parse_count(text: &str) -> Option<u32> {
    let text = text.trim();
    let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    let octal = text
        .strip_prefix('0')
        .filter(|rest| !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_digit()));

    let number = match (hexadecimal, octal) {
        (Some(digits), _) => f64::from(u32::from_str_radix(digits, 16).ok()?),
        (_, Some(digits)) => f64::from(u32::from_str_radix(digits, 8).ok()?),
        _ => text.parse::<f64>().ok()?.round_ties_even(),
    };
    (0.0..=f64::from(i32::MAX)).contains(&number).then_some(number as u32)
}

#[cfg(test)]
mod tests;
