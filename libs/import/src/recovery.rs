//! Compares the recovery for which a data directory is set up with what an import does: that
//! applies all WAL in `pg_wal`, and no other (hazard H-I7). No IO.

use anyhow::bail;
use types::PgTimelineId;

use crate::settings::Settings;

/// The settings that end a recovery early.
const TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// A kind of recovery in which Postgres reads the settings for recovery.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// It follows a primary.
    Standby,
    /// It ends at a target, or at the end of the archive.
    Archive,
}

impl Mode {
    /// The file that asks for it.
    pub const fn signal_file(self) -> &'static str {
        match self {
            Mode::Standby => "standby.signal",
            Mode::Archive => "recovery.signal",
        }
    }
}

/// Fails if the files ask for another state than the end of their WAL on `timeline`. Otherwise
/// returns warnings.
pub fn check(
    mode: Option<Mode>,
    settings: &Settings,
    timeline: PgTimelineId,
) -> anyhow::Result<Vec<String>> {
    let is_set = |name: &&str| settings.get(*name).is_some_and(|value| !value.is_empty());
    let target = TARGETS.into_iter().find(is_set);
    let ignored =
        |name: &str| format!("{name} is ignored: all WAL in pg_wal is applied, and no other");
    let Some(mode) = mode else { return Ok(Vec::from_iter(target.map(ignored))) };

    let wanted = settings.get("recovery_target_timeline").and_then(|id| id.parse::<u32>().ok());
    let other_timeline = wanted.filter(|id| *id != timeline.0).map(|_| "recovery_target_timeline");
    // A standby has no end that it was meant to reach.
    let archive = Some("restore_command").filter(|name| mode == Mode::Archive && is_set(name));
    if let Some(name) = target.or(other_timeline).or(archive) {
        let signal = mode.signal_file();
        bail!(
            "these files have {signal} and {name}, and Varve cannot run that recovery. Let \
             Postgres finish it and promote, stop it cleanly, and repeat the import. To import the \
             files with all WAL in pg_wal instead, remove {signal}"
        );
    }

    let is_delay = |value: &String| value.contains(|digit| matches!(digit, '1'..='9'));
    let delay =
        Some("recovery_min_apply_delay").filter(|name| settings.get(*name).is_some_and(is_delay));
    Ok(Some("restore_command").filter(is_set).into_iter().chain(delay).map(ignored).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_that_would_end_elsewhere_is_refused_or_named() {
        // For no signal, a standby and an archive: the number of warnings, or a refusal.
        for (name, value, wanted) in [
            ("recovery_target_time", "2026-01-01", [Some(1), None, None]),
            ("recovery_target_time", "", [Some(0); 3]),
            ("recovery_target_timeline", "4", [Some(0), None, None]),
            ("recovery_target_timeline", "3", [Some(0); 3]),
            ("recovery_target_timeline", "latest", [Some(0); 3]),
            ("restore_command", "cp a b", [Some(0), Some(1), None]),
            ("recovery_min_apply_delay", "1h", [Some(0), Some(1), Some(1)]),
            ("recovery_min_apply_delay", "0", [Some(0); 3]),
        ] {
            let settings = Settings::from([(name.into(), value.into())]);
            let found = [None, Some(Mode::Standby), Some(Mode::Archive)]
                .map(|mode| check(mode, &settings, PgTimelineId(3)).ok().map(|all| all.len()));
            assert_eq!(found, wanted, "{name} = {value}");
        }
    }
}
