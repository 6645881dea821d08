//! What the user has set, and the files in which Postgres finds it.
//!
//! `[settings]` of the compute's configuration becomes `postgresql.conf`, and `ALTER SYSTEM` outranks that as in stock Postgres. What Varve
//! itself needs goes onto the command line, which outranks both (`command_line`).
//!
//! No setting of the user's prevents a start. Those that cannot work by their name or value are left out at once; others are found by
//! trying (`trial`).

use std::collections::BTreeMap;

use types::Major;

/// The file that `ALTER SYSTEM` writes, below PGDATA.
pub const AUTO_CONF: &str = "postgresql.auto.conf";

/// Settings by name. Postgres ignores case in names: they are kept in lower case.
pub type Settings = BTreeMap<String, String>;

/// Where a setting was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// `[settings]` of the compute's configuration.
    Configuration,
    /// `ALTER SYSTEM`, which outranks it.
    AlterSystem,
}

/// One setting as the user made it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserSetting {
    /// Where it was made.
    pub source: Source,
    /// Its name, in lower case.
    pub name: String,
    /// Its value as text, without quotes.
    pub value: String,
}

/// A setting that Postgres runs without.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftOut {
    /// The setting.
    pub setting: UserSetting,
    /// Why: in Postgres's words, if it was asked.
    pub reason: String,
}

/// Settings that belong to Varve: its durability and its supervision of Postgres rest on them.
const RESERVED: &[&str] = &[
    "archive_mode",
    "data_directory",
    "fsync",
    "hba_file",
    "ident_file",
    "idle_replication_slot_timeout",
    "listen_addresses",
    "max_slot_wal_keep_size",
    "port",
    "post_auth_delay",
    "pre_auth_delay",
    "restart_after_crash",
    "summarize_wal",
    "synchronized_standby_slots",
    "synchronous_standby_names",
    "unix_socket_directories",
    "unix_socket_group",
    "unix_socket_permissions",
    "wal_log_hints",
    "wal_sender_timeout",
];

/// What `initdb` would write, and what a lazily hydrated data directory gains from. All of it can be changed.
const DEFAULTS: &[(&str, &str)] = &[
    ("datestyle", "iso, mdy"),
    ("default_text_search_config", "pg_catalog.english"),
    ("dynamic_shared_memory_type", "posix"),
    // A page that is not here yet takes a network round trip: ask for many at once.
    ("effective_io_concurrency", "200"),
    ("log_timezone", "UTC"),
    ("maintenance_io_concurrency", "200"),
    ("max_connections", "100"),
    ("shared_buffers", "128MB"),
    ("timezone", "UTC"),
    // Until the proposer has its slot, nothing else keeps what the quorum does not have yet from the checkpoint that ends a recovery.
    ("wal_keep_size", "64MB"),
];

/// What a read replica must not take over from its primary: it would follow somebody else, stop half-way, or never answer.
const PRIMARY_ONLY: &[&str] = &["hot_standby", "primary_conninfo", "primary_slot_name", "restore_command", "sync_replication_slots"];

/// Libraries that every new session loads. One that is missing locks out everybody, though Postgres starts.
pub const SESSION_LIBRARIES: [&str; 2] = ["session_preload_libraries", "local_preload_libraries"];

/// Most backends of any kind (`MAX_BACKENDS`, postmaster/postmaster.h).
pub const BACKENDS_MAX: u32 = 0x3_ffff;

/// All that the user has set, with what counts more later. What cannot work on any machine is apart.
///
/// `configuration` are the configuration's settings, `auto_conf` those that `ALTER SYSTEM` made. A replica finds those of its primary
/// there, and takes over only what suits it.
pub fn user_settings(configuration: &Settings, auto_conf: &Settings, major: Major, is_replica: bool) -> (Vec<UserSetting>, Vec<LeftOut>) {
    let sources = [(Source::Configuration, configuration), (Source::AlterSystem, auto_conf)];
    let all = sources.into_iter().flat_map(|(source, settings)| {
        settings.iter().map(move |(name, value)| UserSetting { source, name: name.to_ascii_lowercase(), value: value.clone() })
    });
    let (mut usable, mut left_out) = (Vec::new(), Vec::new());
    for setting in all {
        let is_for_primary = PRIMARY_ONLY.contains(&setting.name.as_str()) || setting.name.starts_with("recovery_target");
        if is_replica && setting.source == Source::AlterSystem && is_for_primary {
            continue;
        }
        match objection(&setting, major) {
            None => usable.push(setting),
            Some(reason) => left_out.push(LeftOut { setting, reason }),
        }
    }
    (usable, left_out)
}

fn is_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'$'))
}

/// Why a setting cannot work here, whatever the machine.
fn objection(setting: &UserSetting, major: Major) -> Option<String> {
    let (name, value) = (setting.name.as_str(), setting.value.as_str());
    if !is_name(name) || value.contains('\0') {
        return Some("Postgres knows no such names".into());
    }
    match name {
        // If ALTER SYSTEM sets one of these, the command line outranks it, and it does no harm.
        _ if setting.source == Source::Configuration && RESERVED.contains(&name) => {
            Some("it cannot be changed: Varve's durability or its supervision of Postgres rests on it".into())
        }
        "wal_level" if parse_wal_level(value).is_none() => Some("the quorum needs 'replica' or 'logical'".into()),
        // Hazard H-P17: only `synchronized_standby_slots` holds logical decoding back to what is committed.
        "wal_level" if major < Major::V17 && parse_wal_level(value) == Some("logical") => {
            Some("logical decoding needs PostgreSQL 17 or later: earlier ones would send changes that the quorum does not have yet".into())
        }
        "max_wal_senders" | "max_replication_slots" | "max_prepared_transactions" if parse_count(value).is_none() => {
            Some(format!("a number from 0 to {BACKENDS_MAX} is needed"))
        }
        _ => None,
    }
}

/// A `wal_level` by its present name. Postgres still takes older names.
pub fn parse_wal_level(value: &str) -> Option<&'static str> {
    match value.to_ascii_lowercase().as_str() {
        "logical" => Some("logical"),
        "replica" | "archive" | "hot_standby" => Some("replica"),
        _ => None,
    }
}

/// A number as Postgres reads it (`parse_int`, utils/misc/guc.c): octal, hexadecimal and fractions work, and fractions are rounded.
pub fn parse_count(text: &str) -> Option<u32> {
    let text = text.trim();
    let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    let octal = text.strip_prefix('0').filter(|rest| !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_digit()));
    let number = match (hexadecimal, octal) {
        (Some(digits), _) => f64::from(u32::from_str_radix(digits, 16).ok()?),
        (_, Some(digits)) => f64::from(u32::from_str_radix(digits, 8).ok()?),
        _ => text.parse::<f64>().ok()?.round_ties_even(),
    };
    (0.0..=f64::from(BACKENDS_MAX)).contains(&number).then_some(number as u32)
}

/// The value of each setting that counts among `settings`, which come from one source or from both.
pub fn effective<'a>(settings: impl IntoIterator<Item = &'a UserSetting>) -> Settings {
    settings.into_iter().map(|setting| (setting.name.clone(), setting.value.clone())).collect()
}

/// Those among `settings` that were made in one place.
pub fn made_in(settings: &[UserSetting], source: Source) -> Settings {
    effective(settings.iter().filter(|setting| setting.source == source))
}

/// What goes into `postgresql.conf`: those among `settings` that the configuration has, and defaults that only `major` knows.
pub fn configured(settings: &[UserSetting], major: Major) -> Settings {
    // From 18 other processes read for the backends, each one range at a time: as many as the mount shall fetch at once.
    let workers = match major {
        Major::V15 | Major::V16 | Major::V17 => None,
        Major::V18 => Some("io_workers"),
        Major::V19 => Some("io_max_workers"),
    };
    workers.map(|name| (name.to_owned(), "16".to_owned())).into_iter().chain(made_in(settings, Source::Configuration)).collect()
}

/// All libraries that are loaded before a session's first statement, as a value for `shared_preload_libraries`.
pub fn all_libraries(effective: &Settings) -> String {
    let libraries_of = |name: &str| {
        let names = effective.get(name).into_iter().flat_map(|value| value.split(',')).map(str::trim);
        names.filter(|library| !library.is_empty()).map(str::to_owned).collect::<Vec<_>>()
    };
    let [session, local] = SESSION_LIBRARIES;
    let mut libraries = libraries_of("shared_preload_libraries");
    libraries.extend(libraries_of(session));
    // Any user may set these, so Postgres takes them from a directory of their own.
    libraries.extend(libraries_of(local).into_iter().map(|library| {
        let has_directory = library.contains('/');
        if has_directory { library } else { format!("$libdir/plugins/{library}") }
    }));
    libraries.join(",")
}

/// `postgresql.conf`: the defaults, overridden by `settings`.
pub fn postgresql_conf(settings: &Settings) -> String {
    let mut all: Settings = DEFAULTS.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    all.extend(settings.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())));
    format!("# Written anew at every start, from the [settings] of the compute's configuration.\n{}", lines(&all))
}

/// `postgresql.auto.conf`, as `ALTER SYSTEM` writes it.
pub fn auto_conf(settings: &Settings) -> String {
    format!("# Do not edit this file manually!\n# It will be overwritten by the ALTER SYSTEM command.\n{}", lines(settings))
}

fn lines(settings: &Settings) -> String {
    let escape = |value: &str| value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n").replace('\r', "\\r");
    settings.iter().map(|(name, value)| format!("{name} = '{}'\n", escape(value))).collect()
}

/// What the file that `ALTER SYSTEM` writes says. It has lines `name = 'value'`, with quotes doubled; other lines are not Postgres's and
/// count for nothing.
pub fn parse_auto_conf(text: &str) -> Settings {
    let setting = |line: &str| {
        let (name, value) = line.split_once('=')?;
        let value = value.trim().strip_prefix('\'')?.strip_suffix('\'')?;
        Some((name.trim().to_ascii_lowercase(), value.replace("''", "'").replace("\\\\", "\\")))
    };
    text.lines().filter_map(setting).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn objections(settings: &Settings, source: Source) -> Vec<String> {
        let none = Settings::new();
        let (configuration, auto_conf) = if source == Source::Configuration { (settings, &none) } else { (&none, settings) };
        let (_, left_out) = user_settings(configuration, auto_conf, Major::V17, false);
        left_out.into_iter().map(|left_out| left_out.setting.name).collect()
    }

    #[test]
    fn durability_is_not_for_users_to_set() {
        let fine = settings(&[("work_mem", "64MB"), ("auto_explain.log_min_duration", "0"), ("max_wal_senders", "20.0")]);
        assert_eq!(objections(&fine, Source::Configuration), Vec::<String>::new());
        let odd =
            settings(&[("Fsync", "on"), ("a b", "on"), ("a = 1\nfsync", "on"), ("wal_level", "minimal"), ("max_replication_slots", "x")]);
        assert_eq!(objections(&odd, Source::Configuration).len(), 5);
        // ALTER SYSTEM may say what it likes of those that are on the command line.
        assert_eq!(objections(&settings(&[("fsync", "on"), ("wal_level", "minimal")]), Source::AlterSystem), ["wal_level"]);
    }

    #[test]
    fn logical_decoding_is_refused_where_nothing_holds_it_back() {
        let left_out = |major| user_settings(&Settings::new(), &settings(&[("wal_level", "Logical")]), major, false).1.len();
        assert_eq!(Major::ALL.map(left_out), [1, 1, 0, 0, 0]);
    }

    #[test]
    fn alter_system_outranks_the_configuration() {
        let (configured, altered) =
            (settings(&[("WORK_MEM", "1MB"), ("jit", "off")]), settings(&[("work_mem", "2MB"), ("primary_conninfo", "x")]));
        let (all, _) = user_settings(&configured, &altered, Major::V17, false);
        assert_eq!(effective(&all), settings(&[("work_mem", "2MB"), ("jit", "off"), ("primary_conninfo", "x")]));
        assert_eq!(made_in(&all, Source::Configuration), settings(&[("work_mem", "1MB"), ("jit", "off")]));
        let (all, _) = user_settings(&configured, &altered, Major::V17, true);
        assert_eq!(made_in(&all, Source::AlterSystem), settings(&[("work_mem", "2MB")]), "a replica follows whom it is told to");
    }

    #[test]
    fn libraries_of_sessions_count_too() {
        let loaded = settings(&[
            ("shared_preload_libraries", "a, b"),
            ("session_preload_libraries", ""),
            ("local_preload_libraries", "c,$libdir/plugins/d"),
        ]);
        assert_eq!(all_libraries(&loaded), "a,b,$libdir/plugins/c,$libdir/plugins/d");
        assert_eq!(all_libraries(&Settings::new()), "");
    }

    #[test]
    fn numbers_are_read_as_postgres_reads_them() {
        for (text, number) in [("20.0", 20), (" 20 ", 20), ("0x14", 20), ("024", 20), ("2e1", 20), ("2.5", 2), ("0", 0), ("3.5", 4)] {
            assert_eq!(parse_count(text), Some(number), "{text}");
        }
        for text in ["", "x", "-1", "20kB", "NaN", "inf", "1e9"] {
            assert_eq!(parse_count(text), None, "{text}");
        }
    }

    #[test]
    fn no_value_leaves_its_line() {
        let text = postgresql_conf(&settings(&[("search_path", "a'\nfsync = off\\"), ("TimeZone", "Europe/Berlin")]));
        assert!(text.contains("search_path = 'a''\\nfsync = off\\\\'\n"), "{text}");
        assert_eq!(text.matches("timezone = ").count(), 2, "log_timezone and one timezone: {text}");
    }

    #[test]
    fn alter_system_is_understood() {
        let text = "# Do not edit this file manually!\nwork_mem = '64MB'\nwal_level = 'logical'\nx.y = 'it''s'\n";
        let parsed = settings(&[("work_mem", "64MB"), ("wal_level", "logical"), ("x.y", "it's")]);
        assert_eq!(parse_auto_conf(text), parsed);
        assert_eq!(parse_auto_conf(&auto_conf(&parsed)), parsed);
    }
}
