//! Which of a source's settings a project takes over: those that change results or make room, and
//! none for archiving, recovery, standbys, TLS, logs or paths (hazards H-I12 and H-I17).

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

/// Settings by name.
pub type Settings = BTreeMap<String, String>;

/// What the kept categories begin with.
const CATEGORIES: [&str; 7] = [
    "Autovacuum",
    "Client Connection Defaults",
    "Customized Options",
    "Lock Management",
    "Query Tuning",
    "Vacuuming",
    "Version and Platform Compatibility",
];
/// Kept settings of other categories.
const ALSO: [&str; 24] = [
    "hash_mem_multiplier",
    "logical_decoding_work_mem",
    "maintenance_work_mem",
    "max_active_replication_origins",
    "max_connections",
    "max_logical_replication_workers",
    "max_parallel_apply_workers_per_subscription",
    "max_parallel_maintenance_workers",
    "max_parallel_workers",
    "max_parallel_workers_per_gather",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_stack_depth",
    "max_sync_workers_per_subscription",
    "max_wal_senders",
    "max_worker_processes",
    "parallel_leader_participation",
    "password_encryption",
    "temp_buffers",
    "temp_file_limit",
    "track_commit_timestamp",
    "wal_compression",
    "wal_level",
    "work_mem",
];
/// The units of memory in bytes, and those of time in microseconds.
const UNITS: [(&str, f64); 11] = [
    ("B", 1.0),
    ("kB", 1024.0),
    ("MB", 1_048_576.0),
    ("GB", 1_073_741_824.0),
    ("TB", 1_099_511_627_776.0),
    ("us", 1.0),
    ("ms", 1e3),
    ("s", 1e6),
    ("min", 6e7),
    ("h", 3.6e9),
    ("d", 8.64e10),
];
/// How deep configuration files may include each other, as in Postgres.
const DEPTH_MAX: u32 = 10;

/// Whether a setting of this category is taken over.
pub fn is_kept(name: &str, category: &str) -> bool {
    let is_path = name.ends_with("_path") && name != "search_path";
    // Messages in a locale that this host lacks would prevent the start.
    !is_path
        && !["lc_messages", "client_encoding"].contains(&name)
        && (ALSO.contains(&name) || CATEGORIES.iter().any(|kept| category.starts_with(kept)))
}

/// Whether two spellings mean the same value of a setting, whose `unit` is as in `pg_settings`.
pub fn is_same_value(one: &str, other: &str, unit: &str) -> bool {
    let plain = |value: &str| match value.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" => "1".to_owned(),
        "off" | "false" | "no" => "0".to_owned(),
        _ => value.to_owned(),
    };
    let base = amount(unit, 1.0).or_else(|| amount(&format!("1{unit}"), 1.0)).unwrap_or(1.0);
    let amounts = amount(one, base).zip(amount(other, base));
    plain(one) == plain(other) || amounts.is_some_and(|(one, other)| one.total_cmp(&other).is_eq())
}

/// A number with one of [`UNITS`], or without one in multiples of `base`.
fn amount(text: &str, base: f64) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let factor = match &text[number.len()..] {
        "" => base,
        unit => UNITS.iter().find(|(name, _)| *name == unit)?.1,
    };
    Some(number.trim().parse::<f64>().ok()? * factor)
}

/// The settings without which Postgres does not start with WAL segments of this size.
pub fn room_for_wal(segment_size: u32) -> Settings {
    let megabytes = 2 * (segment_size >> 20);
    let defaults = [("min_wal_size", 80), ("max_wal_size", 1024)].into_iter();
    let too_small = defaults.filter(|(_, default)| *default < megabytes);
    too_small.map(|(name, _)| (name.into(), format!("{megabytes}MB"))).collect()
}

/// Those of `settings` that are taken over, and that the Postgres in `postgres_dir` knows.
pub fn kept_by(postgres_dir: &Path, mut settings: Settings) -> anyhow::Result<Settings> {
    let mut command = Command::new(postgres_dir.join("bin/postgres"));
    let output = command.arg("--describe-config").env("LC_ALL", "C").output()?;
    ensure!(output.status.success(), "'postgres --describe-config' fails");

    let text = String::from_utf8_lossy(&output.stdout);
    let categories = BTreeMap::from_iter(text.lines().filter_map(|line| {
        let mut fields = line.split('\t');
        Some((fields.next()?.to_ascii_lowercase(), fields.nth(1)?))
    }));
    settings.retain(|name, _| {
        name.contains('.') || categories.get(name).is_some_and(|category| is_kept(name, category))
    });
    Ok(settings)
}

/// Adds what the configuration file at `path` sets, with the files that it includes. `read` gives a
/// file, and `list` the paths in a directory; those that are missing are passed over.
pub fn read_file(
    path: &Path,
    read: &dyn Fn(&Path) -> Option<String>,
    list: &dyn Fn(&Path) -> Vec<std::path::PathBuf>,
    depth: u32,
    settings: &mut Settings,
) -> anyhow::Result<()> {
    ensure!(depth < DEPTH_MAX, "{} is included again and again", path.display());
    let directory = path.parent().context("a configuration file has a directory")?;
    for (name, value) in read(path).unwrap_or_default().lines().filter_map(parse_line) {
        let mut included = match name.as_str() {
            "include" | "include_if_exists" => vec![directory.join(value)],
            "include_dir" => list(&directory.join(value)),
            _ => {
                settings.insert(name, value);
                continue;
            }
        };
        included.retain(|file| name != "include_dir" || file.extension() == Some("conf".as_ref()));
        included.sort();
        included.iter().try_for_each(|file| read_file(file, read, list, depth + 1, settings))?;
    }
    Ok(())
}

/// `name = value`, where the sign and the quotes are optional, and a comment may follow.
fn parse_line(line: &str) -> Option<(String, String)> {
    let line = line.trim_start();
    let is_in_name = |letter: char| letter.is_alphanumeric() || "_.$".contains(letter);
    let (name, rest) = line.split_at(line.find(|letter| !is_in_name(letter)).filter(|at| *at > 0)?);
    let rest = rest.trim_start().trim_start_matches('=').trim_start();

    let Some(quoted) = rest.strip_prefix('\'') else {
        let value = rest.split(['#', ' ', '\t']).next()?;
        return Some((name.to_ascii_lowercase(), value.into()));
    };
    let mut value = String::new();
    let mut letters = quoted.chars().peekable();
    loop {
        value.push(match letters.next()? {
            '\'' if letters.next_if_eq(&'\'').is_none() => break,
            '\\' => match letters.next()? {
                'n' => '\n',
                't' => '\t',
                other => other,
            },
            other => other,
        });
    }
    Some((name.to_ascii_lowercase(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_write_them() {
        let read = |path: &Path| match path.to_str()? {
            "main.conf" => {
                Some("# a = 1\nTimeZone 'It''s' # x\nb=1MB#y\ninclude_dir 'd'\r\n".into())
            }
            "d/1.conf" => Some("b = 2\nc = 'a\\'#'\nd = 'open".into()),
            _ => Some("b = never".into()),
        };
        let list = |_: &Path| vec!["d/1.conf".into(), "d/2.old".into()];
        let mut found = Settings::new();
        read_file(Path::new("main.conf"), &read, &list, 0, &mut found).unwrap();
        assert_eq!(format!("{found:?}"), r#"{"b": "2", "c": "a'#", "timezone": "It's"}"#);
    }

    #[test]
    fn a_value_is_known_in_any_unit() {
        for (one, other, unit) in [
            ("5min", "300000", "ms"),
            ("1 GB", "131072", "8kB"),
            ("True", "on", ""),
            ("4", "4.0", ""),
        ] {
            assert!(is_same_value(one, other, unit), "{one}");
        }
        for (one, other, unit) in [("5s", "5", "ms"), ("UTC", "GMT", ""), ("1x", "1", "kB")] {
            assert!(!is_same_value(one, other, unit), "{one}");
        }
    }

    #[test]
    fn nothing_is_kept_that_leads_to_the_sources_files_or_servers() {
        assert!(is_kept("timezone", "Client Connection Defaults / Locale and Formatting"));
        assert!(!is_kept("dynamic_library_path", "Client Connection Defaults / Other Defaults"));
        assert!(!is_kept("archive_command", "Write-Ahead Log / Archiving"));
        assert!(!is_kept("primary_conninfo", "Replication / Standby Servers"));
    }
}
