//! Postgres's command line: what durability rests on, and room for what the cluster has.
//! `parameters` lists these settings.
//!
//! Neither `ALTER SYSTEM` nor a configuration file can outrank the command line (hazards H-P7,
//! H-D32). Numbers that a stored cluster needs to start at all are raised above what the user has
//! set, never lowered (hazard H-P5).

use types::Major;

use crate::configuration::parameters::{
    self, BACKENDS_MAX, Handling, Instance, OWN_SESSIONS, Requirements, Run, Settings, parse_count,
};
use crate::configuration::settings::parse_wal_level;

/// Old WAL, in megabytes, that must be kept when Postgres is started again after it has written WAL
/// that has not been streamed yet.
const WAL_KEEP_MEGABYTES: f64 = 64.0;

/// Whether a user of this Postgres can have logical slots. From 19 they need no `wal_level` of
/// their own.
pub fn allows_logical_slots(effective: &Settings, major: Major) -> bool {
    major >= Major::V19
        || effective.get("wal_level").is_some_and(|level| level.eq_ignore_ascii_case("logical"))
}

/// A `wal_keep_size` that is enough for a second start, unless the user has set that much anyway.
pub fn wal_keep_size(effective: &Settings) -> Option<String> {
    let size = effective.get("wal_keep_size").and_then(|size| parse_megabytes(size));
    let is_enough = size.is_some_and(|megabytes| megabytes >= WAL_KEEP_MEGABYTES);
    (!is_enough).then(|| format!("wal_keep_size={WAL_KEEP_MEGABYTES}MB"))
}

/// A size as Postgres reads it for a setting whose unit is the megabyte.
pub fn parse_megabytes(size: &str) -> Option<f64> {
    let size = size.trim();
    let number = size.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());

    let megabytes = match &size[number.len()..] {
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
pub fn command_line(
    effective: &Settings,
    requirements: Requirements,
    instance: &Instance,
) -> Vec<String> {
    let limited = connection_settings(requirements, instance);
    let mut user = effective.clone();
    user.extend(limited.clone());

    let run = Run { user: &user, has: requirements, instance };
    let values = parameters::of(instance.major).filter_map(|parameter| {
        let value = value(parameter.name, parameter.handling, &run)?;
        Some(format!("{}={value}", parameter.name))
    });
    values.chain(limited.iter().map(|(name, value)| format!("{name}={value}"))).collect()
}

/// The settings that enforce the limit on connections, if there is one. A replica needs as many
/// connections as its primary has, and reserves those that exceed its limit.
fn connection_settings(requirements: Requirements, instance: &Instance) -> Settings {
    let Some(clients) = instance.connections else { return Settings::new() };
    // Postgres does not start unless one connection is unreserved.
    let clients = clients.clamp(1, BACKENDS_MAX);
    let of_primary = u32::try_from(requirements.primary.max_connections).unwrap_or_default();
    let all = (clients + OWN_SESSIONS).max(of_primary);

    let mut values =
        vec![("max_connections", all), ("superuser_reserved_connections", all - clients)];
    if instance.major >= Major::V16 {
        values.push(("reserved_connections", 0));
    }
    values.into_iter().map(|(name, value)| (name.to_owned(), value.to_string())).collect()
}

/// A setting's value on the command line; `None` if Postgres takes it from the user's files.
fn value(name: &str, handling: Handling, run: &Run<'_>) -> Option<String> {
    let asked = run.user.get(name).map(String::as_str);
    match handling {
        Handling::Fixed(value) | Handling::Enforced(value) => Some(value.to_owned()),
        Handling::OfInstance(value) => Some(value(run.instance)),
        Handling::Room { default, own, needed } => {
            let wanted = asked.map_or(Some(default), parse_count)?;
            let enough = wanted.max(needed(run));
            let value = if own > 0 { enough.saturating_add(own).min(BACKENDS_MAX) } else { enough };
            (value != wanted).then(|| value.to_string())
        }
        Handling::Stored => match name {
            // With another level, Postgres does not start if there are logical slots.
            "wal_level" if run.has.slots > 0 => Some("logical".into()),
            "wal_level" => Some(asked.and_then(parse_wal_level).unwrap_or("replica").into()),
            "full_page_writes" => Some(asked.unwrap_or("off").into()),
            _ => None,
        },
        Handling::OwnSessions(_) | Handling::PrimaryOnly => None,
    }
}

#[cfg(test)]
mod tests {
    use pgformat::control;

    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn line(user: &[(&str, &str)], requirements: Requirements) -> Vec<String> {
        line_of(Major::V17, user, requirements)
    }

    fn line_of(major: Major, user: &[(&str, &str)], requirements: Requirements) -> Vec<String> {
        command_line(&settings(user), requirements, &instance(major))
    }

    fn instance(major: Major) -> Instance {
        Instance {
            major,
            data_directory: "/x/data".into(),
            listen_addresses: "127.0.0.1".into(),
            port: 5432,
            socket_directory: "../run".into(),
            standby_name: "varve_1".into(),
            connections: None,
        }
    }

    #[test]
    fn a_limit_on_connections_outranks_the_user_and_holds_on_a_replica() {
        let instance = Instance { connections: Some(10), ..instance(Major::V15) };
        let with = |max_connections| {
            let primary = control::Settings { max_connections, ..Default::default() };
            let requirements = Requirements { primary, ..Requirements::default() };
            let mut line =
                command_line(&settings(&[("max_connections", "900")]), requirements, &instance);
            line.retain(|setting| setting.contains("connections"));
            line
        };

        assert_eq!(with(0), ["max_connections=15", "superuser_reserved_connections=5"]);
        assert_eq!(with(100), ["max_connections=100", "superuser_reserved_connections=90"]);
    }

    #[test]
    fn durability_outranks_the_user() {
        let line =
            line(&[("fsync", "on"), ("synchronous_standby_names", "")], Requirements::default());
        assert!(
            line.contains(&"fsync=off".to_owned())
                && line.contains(&"synchronous_standby_names=\"varve_1\"".to_owned())
        );
        assert!(line.contains(&"hba_file=/x/data/pg_hba.conf".to_owned()));
    }

    #[test]
    fn more_old_wal_than_a_start_needs_stays_the_users_choice() {
        let added = |size| wal_keep_size(&settings(&[("wal_keep_size", size)]));
        assert!(["1GB", "64", "65536 kB"].into_iter().all(|size| added(size).is_none()));
        assert!(
            ["0", "32MB", "-1", "lots"]
                .into_iter()
                .all(|size| added(size).as_deref() == Some("wal_keep_size=64MB"))
        );
        assert!(wal_keep_size(&Settings::new()).is_some());
    }

    /// H-P5: a cluster with more prepared transactions than allowed does not start. H-D32: no
    /// walsender is reserved for the proposer.
    #[test]
    fn numbers_leave_room_for_what_must_start() {
        let requirements =
            Requirements { prepared_transactions: 7, slots: 20, ..Requirements::default() };
        let line =
            line(&[("max_wal_senders", "2"), ("max_prepared_transactions", "1")], requirements);
        assert!(
            line.contains(&"max_prepared_transactions=7".to_owned())
                && line.contains(&"max_wal_senders=5".to_owned())
        );
        assert!(
            line.contains(&"max_replication_slots=21".to_owned())
                && line.contains(&"wal_level=logical".to_owned())
        );
    }

    #[test]
    fn every_major_has_room_for_the_clusters_origins() {
        for major in Major::ALL {
            let line = line_of(
                major,
                &[("max_replication_slots", "2")],
                Requirements { origins: 12, ..Requirements::default() },
            );
            let expected = if major < Major::V18 {
                "max_replication_slots=13"
            } else {
                "max_active_replication_origins=12"
            };
            assert!(line.contains(&expected.to_owned()), "{major}: {line:?}");
        }
    }

    #[test]
    fn a_replica_has_room_for_what_its_primary_does() {
        let primary = control::Settings {
            max_connections: 300,
            max_wal_senders: 23,
            max_worker_processes: 8,
            ..Default::default()
        };
        let with = |own: &str| {
            line(&[("max_connections", own)], Requirements { primary, ..Requirements::default() })
        };

        let less = with("200");
        assert!(
            less.contains(&"max_connections=300".to_owned())
                && less.contains(&"max_wal_senders=23".to_owned()),
            "{less:?}"
        );
        assert!(
            !with("400").iter().any(|setting| setting.starts_with("max_connections")),
            "it may have more"
        );
    }
}
