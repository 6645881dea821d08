//! Decides what would break after a promotion, from what the source and Varve's copy of it have
//! answered (hazard H-I9). Pure.

use import::configuration::Configuration;
use import::inspection::Inspection;
use import::settings::Settings;
use serde::{Deserialize, Serialize};
use wire::import::Progress;

/// A follower that is further behind may not have caught up when the promotion stops waiting.
const LAG_MILLIS_MAX: u64 = 5000;
/// A message names at most this many things, so that it can be read.
const NAMED_MAX: usize = 10;

/// What a promotion would break.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PromotionCheck {
    /// Everything could be checked, and nothing would break.
    pub is_ready: bool,
    /// The most serious first.
    pub findings: Vec<PromotionFinding>,
}

/// One kind of thing that needs attention.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PromotionFinding {
    /// What it is about, such as `md5-passwords`.
    pub code: String,
    /// How serious it is.
    pub effect: PromotionEffect,
    /// All roles, tables, jobs or settings that it is about.
    pub subjects: Vec<String>,
    /// What would happen.
    pub message: String,
    /// What to do.
    pub advice: String,
}

/// How serious a finding is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum PromotionEffect {
    /// Something stops working, or is lost.
    Breaks,
    /// Something could not be checked.
    Unknown,
    /// It is good to know.
    Note,
}

/// The findings of one kind have all but their subjects in common.
pub(super) struct Kind {
    pub(super) code: &'static str,
    effect: PromotionEffect,
    message: &'static str,
    advice: &'static str,
}

const fn breaks(code: &'static str, message: &'static str, advice: &'static str) -> Kind {
    Kind { code, effect: PromotionEffect::Breaks, message, advice }
}

const fn unknown(code: &'static str, message: &'static str, advice: &'static str) -> Kind {
    Kind { code, effect: PromotionEffect::Unknown, message, advice }
}

const fn note(code: &'static str, message: &'static str, advice: &'static str) -> Kind {
    Kind { code, effect: PromotionEffect::Note, message, advice }
}

pub(super) const MD5: Kind = breaks(
    "md5-passwords",
    "these roles have MD5 passwords, with which they cannot log in to Varve",
    "Set each password again with password_encryption = scram-sha-256. Before the promotion, do \
     that on the source",
);
pub(super) const READ_ONLY: Kind = breaks(
    "read-only",
    "transactions in these databases are read-only by default, and stay so",
    "If that is to stop the writers, run ALTER DATABASE with RESET default_transaction_read_only \
     after the promotion",
);
pub(super) const UNLOGGED: Kind = breaks(
    "unlogged-tables",
    "these tables and sequences are unlogged, so their content does not come along",
    "To keep it, run ALTER TABLE or ALTER SEQUENCE with SET LOGGED on the source before the \
     promotion",
);
pub(super) const UNPOPULATED: Kind = breaks(
    "views-not-populated",
    "these materialized views are not populated, so queries on them fail",
    "If the source has populated one, remove the cause that the import has named, and run REFRESH \
     MATERIALIZED VIEW after the promotion",
);
pub(super) const OBJECTS_LEFT_OUT: Kind = breaks(
    "objects-left-out",
    "the dump has left these objects out, because they cannot be made here",
    "Install what they need and refresh the project, or make sure that nothing needs them",
);
pub(super) const EXTENSIONS: Kind = breaks(
    "extensions-missing",
    "these extensions are not installed here",
    "Install them on every host, or drop them",
);
pub(super) const LIBRARIES: Kind = breaks(
    "libraries-missing",
    "the source needs more than this host has",
    "Install that on every host",
);
pub(super) const JOBS_ELSEWHERE: Kind = breaks(
    "cron-jobs-off",
    "these jobs of pg_cron name another host or port, and are switched off here",
    "If a job is meant for this database, give it localhost and this server's port in cron.job, \
     and make it active. In a background worker a job runs on this server, whichever one it names",
);
pub(super) const JOBS_LOG_IN: Kind = breaks(
    "cron-jobs-log-in",
    "these jobs of pg_cron connect like clients, and fail without a password",
    "Run 'varve config set cron.use_background_workers on' for the project",
);
pub(super) const JOBS_ROLE_LOCKED: Kind = breaks(
    "cron-jobs-role-locked",
    "these jobs of pg_cron fail, because their roles may not log in",
    "Run ALTER ROLE … LOGIN for the username of each in cron.job",
);
pub(super) const JOBS_BEGIN: Kind = breaks(
    "cron-jobs-begin",
    "these jobs of pg_cron begin a transaction, which fails in a background worker",
    "Remove BEGIN and COMMIT from them: each job is one transaction anyway",
);
pub(super) const JOBS_WITHOUT_DATABASE: Kind = breaks(
    "cron-jobs-no-database",
    "these jobs of pg_cron fail, because the database in which they run is not here",
    "Unschedule them, or refresh the project with that database",
);
pub(super) const JOBS_NOT_LOADED: Kind = breaks(
    "cron-not-loaded",
    "these jobs do not run, because pg_cron is not loaded here for their database",
    "Set shared_preload_libraries and cron.database_name with 'varve config set'",
);
pub(super) const COPY_UNREAD: Kind = unknown(
    "copy-not-read",
    "roles, tables, extensions or jobs were not checked",
    "Remove the cause, which 'varve status' may name, and check again",
);
pub(super) const SOURCE_UNREAD: Kind = unknown(
    "source-not-read",
    "the source's settings, slots, standbys and subscriptions were not checked",
    "Check while the source runs. If its address or password has changed, repeat the import",
);
pub(super) const SLOT_LEFT: Kind =
    note("slot-left", "a slot may be left", "Do that before the disk there fills up");
const FOLLOWER_FAILED: Kind = breaks(
    "follower-failed",
    "following has ended, so the source's later commits would be lost",
    "'varve status' says what to do",
);
const FOLLOWER_BEHIND: Kind = breaks(
    "follower-behind",
    "the follower may lack commits, so the promotion may be refused",
    "Stop the source only when 'varve status' shows neither lag nor trouble",
);
const LOGICAL_SLOTS: Kind = breaks(
    "logical-slots",
    "these logical slots of the source do not come along",
    "Let their consumers read all changes before you stop the source. After the promotion, \
     create the slots again before anything writes",
);
const STANDBYS: Kind = breaks(
    "standbys",
    "these standbys or receivers of WAL get nothing after the source has stopped",
    "Make sure that none is promoted when the source stops. Replace them with read replicas, or \
     with standbys of the new 'main'",
);
const PHYSICAL_SLOTS: Kind = note(
    "physical-slots",
    "these physical slots of the source do not come along",
    "Find out what uses them",
);
const SUBSCRIPTIONS: Kind = breaks(
    "subscriptions",
    "these subscriptions are disabled by the promotion",
    "Enable them afterwards, with the statements that 'varve promote' prints",
);
const ASKED_STANDBY: Kind = note(
    "source-is-standby",
    "slots, standbys and settings are those of a standby, and its primary may have others",
    "Look at pg_replication_slots and pg_stat_replication on the primary",
);
const SETTINGS_DIFFER: Kind = note(
    "settings-differ",
    "the source has other values than 'main' for these settings",
    "Take them over with 'varve config set NAME VALUE', unless you want the difference",
);
const SETTINGS_LEFT_OUT: Kind = note(
    "settings-left-out",
    "these settings of the source are not taken over",
    "If you need one, set it with 'varve config set'",
);
const CUSTOM_UNSEEN: Kind = note(
    "settings-unseen",
    "the role may not read pg_file_settings, so these were not compared",
    "If postgresql.conf has any, set them with 'varve config set'",
);

impl Kind {
    /// The finding, unless there are no subjects.
    pub(super) fn of(&self, subjects: Vec<String>) -> Option<PromotionFinding> {
        let mut named = subjects[..subjects.len().min(NAMED_MAX)].join(", ");
        if subjects.len() > NAMED_MAX {
            named = format!("{named} and {} more", subjects.len() - NAMED_MAX);
        }
        (!subjects.is_empty()).then(|| PromotionFinding {
            code: self.code.into(),
            effect: self.effect,
            subjects,
            message: format!("{}: {named}", self.message),
            advice: self.advice.into(),
        })
    }

    /// The finding for a reason instead of subjects.
    pub(super) fn because(&self, reason: impl std::fmt::Display) -> PromotionFinding {
        PromotionFinding {
            code: self.code.into(),
            effect: self.effect,
            subjects: Vec::new(),
            message: format!("{}: {reason:#}", self.message),
            advice: self.advice.into(),
        }
    }
}

impl PromotionCheck {
    /// The same, with the findings that have one of these `codes` as notes.
    #[must_use]
    pub fn accepting(mut self, codes: &[String]) -> PromotionCheck {
        for finding in self.findings.iter_mut().filter(|own| codes.contains(&own.code)) {
            finding.effect = PromotionEffect::Note;
        }
        PromotionCheck::new(self.findings)
    }

    pub(super) fn new(mut findings: Vec<PromotionFinding>) -> PromotionCheck {
        findings.sort_by_key(|finding| finding.effect);
        let is_ready = findings.iter().all(|finding| finding.effect == PromotionEffect::Note);
        PromotionCheck { is_ready, findings }
    }
}

/// Judges the last report of the follower.
pub(super) fn of_follower(progress: Option<&Progress>) -> Option<PromotionFinding> {
    let Some(progress) = progress else {
        return Some(FOLLOWER_BEHIND.because("it has not reported"));
    };
    let kind = if progress.has_failed { FOLLOWER_FAILED } else { FOLLOWER_BEHIND };
    match &progress.trouble {
        // The source has stopped, and all of its WAL is here.
        _ if progress.has_seen_end && !progress.has_failed => None,
        Some(trouble) => Some(kind.because(trouble)),
        None => (progress.lag_millis > LAG_MILLIS_MAX)
            .then(|| kind.because(format_args!("it is {} s behind", progress.lag_millis / 1000))),
    }
}

/// Judges a source, for a `main` with the settings `here`.
pub(super) fn of_source(source: Inspection, here: &Settings) -> Vec<PromotionFinding> {
    let Configuration { left_out, has_custom, .. } = &source.configuration;
    let is_unset = |name: &&String| !here.keys().any(|own| own.eq_ignore_ascii_case(name));
    // The settings of extensions and applications may hold secrets.
    let shown = |(name, value): (String, String)| match name.contains('.') {
        true => name,
        false => format!("{name} = '{value}'"),
    };
    let differences = source.configuration.differences(here);

    let findings = [
        SETTINGS_DIFFER.of(differences.into_iter().map(shown).collect()),
        SETTINGS_LEFT_OUT.of(left_out.iter().filter(is_unset).cloned().collect()),
        (!has_custom).then(|| CUSTOM_UNSEEN.because("settings of your own, such as app.tenant")),
        LOGICAL_SLOTS.of(source.logical_slots),
        STANDBYS.of(source.standbys),
        PHYSICAL_SLOTS.of(source.physical_slots),
        SUBSCRIPTIONS.of(source.subscriptions),
        source.is_standby.then(|| ASKED_STANDBY.because("the URL leads to a standby")),
    ];
    findings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_named_if_it_lags_or_has_failed() {
        let code = |progress: Progress| of_follower(Some(&progress)).map(|finding| finding.code);
        let troubled = Progress { trouble: Some("no answer".into()), ..Progress::default() };
        assert_eq!(code(Progress { lag_millis: 900, ..Progress::default() }), None);
        assert_eq!(code(Progress { has_seen_end: true, ..troubled.clone() }), None);
        let late = Progress { lag_millis: 9000, ..Progress::default() };
        assert_eq!(code(late).unwrap(), "follower-behind");
        assert_eq!(code(troubled.clone()).unwrap(), "follower-behind");
        assert_eq!(code(Progress { has_failed: true, ..troubled }).unwrap(), "follower-failed");
    }

    #[test]
    fn notes_and_accepted_findings_do_not_count_and_no_secret_is_shown() {
        let kept = [("app.key", "secret"), ("work_mem", "64")];
        let kept = kept.map(|(name, value)| (name.into(), value.into())).into();
        let source = Inspection {
            configuration: Configuration { kept, ..Configuration::default() },
            standbys: vec!["reports".into()],
            ..Inspection::default()
        };
        let check = PromotionCheck::new(of_source(source, &Settings::new()));
        assert!(!check.is_ready && check.findings[0].code == "standbys");
        assert_eq!(check.findings[1].subjects, ["app.key", "work_mem = '64'"]);
        assert!(!check.clone().accepting(&["subscriptions".into()]).is_ready);
        assert!(check.accepting(&["standbys".into()]).is_ready);
    }
}
