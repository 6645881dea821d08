//! Postgres's settings as `varve config` stores them, for a project and for single branches. No
//! IO.

use std::collections::BTreeMap;

use crate::Catalog;
use crate::branch::Branch;
use crate::roles::EndpointKind;

/// Values by name. Names are in lower case, since Postgres ignores their case.
pub type Settings = BTreeMap<String, String>;

/// Postgres has about 400 settings, and extensions add some dozens.
const SETTINGS_MAX: usize = 1000;
const NAME_LEN_MAX: usize = 200;
/// Each change of the catalog stores the cluster's settings again.
const VALUE_LEN_MAX: usize = 8 << 10;

/// Sets `name` to `value`, or removes it. This does not check whether Postgres accepts it.
pub fn change(settings: &mut Settings, name: &str, value: Option<&str>) -> Result<(), String> {
    let name = name.trim().to_ascii_lowercase();
    let Some(value) = value else {
        settings.remove(&name);
        return Ok(());
    };

    let is_word = |word: &str| {
        word.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    if name.len() > NAME_LEN_MAX || !name.split('.').all(is_word) {
        return Err(format!(
            "'{name}' cannot be the name of a setting: give name and value apart, as in work_mem \
             64MB"
        ));
    }
    if name.starts_with("include") && !name.contains('.') {
        return Err(format!(
            "'{name}' names a file, which other hosts may lack: set each setting by itself"
        ));
    }
    if value.len() > VALUE_LEN_MAX || value.contains(['\0', '\n', '\r']) {
        return Err(format!(
            "the value of {name} must be one line of at most {VALUE_LEN_MAX} bytes"
        ));
    }
    if settings.len() >= SETTINGS_MAX && !settings.contains_key(&name) {
        return Err(format!("there are {SETTINGS_MAX} settings already: remove some"));
    }

    settings.insert(name, value.into());
    Ok(())
}

/// Gives a project's settings `here` the changes of a source that `had` some settings, and `has`
/// others now. What a user has set or removed stays so. Returns both as they are to be stored.
pub fn take_over(
    (mut here, mut had): (Settings, Settings),
    has: &Settings,
    is_skipped: impl Fn(&str) -> bool,
) -> (Settings, Settings) {
    let names = Vec::from_iter(had.keys().chain(has.keys()).cloned());
    for name in names.iter().filter(|name| !is_skipped(name)) {
        let value = has.get(name).map(String::as_str);
        let is_untouched = here.get(name) == had.get(name);
        // A value that 'varve config set' would refuse is left out, and 'promote --check' names it.
        if change(&mut had, name, value).is_ok() && is_untouched {
            let _ = change(&mut here, name, value);
        }
    }
    (here, had)
}

/// Settings that give no rights, run no program, show no secret, and lift no limit of a project.
const FOR_OWNERS: &str = "\
    autovacuum* bytea_output checkpoint_completion_target checkpoint_timeout constraint_exclusion
    cpu_* cursor_tuple_fraction datestyle deadlock_timeout default_statistics_target
    default_text_search_config default_toast_compression default_transaction_* effective_*
    enable_* from_collapse_limit geqo* gin_* hash_mem_multiplier hnsw.* hot_standby_feedback
    idle_in_transaction_session_timeout idle_session_timeout intervalstyle ivfflat.* jit
    jit_above_cost join_collapse_limit lock_timeout log_autovacuum_min_duration log_lock_waits
    log_temp_files maintenance_* max_locks_per_transaction max_parallel_* max_pred_locks_*
    max_standby_streaming_delay min_parallel_* parallel_* pg_stat_statements.max
    pg_stat_statements.track pg_trgm.* plan_cache_mode random_page_cost seq_page_cost
    shared_buffers statement_timeout temp_buffers timezone track_functions track_io_timing
    transaction_timeout vacuum_* work_mem";
/// Prefixes that applications use for their own settings. Any other may belong to a library.
pub const APPLICATION_PREFIXES: [&str; 7] =
    ["app", "custom", "jwt", "pgrst", "request", "rls", "tenant"];

/// Whether `name` has one of the [`APPLICATION_PREFIXES`].
pub fn is_of_application(name: &str) -> bool {
    name.split_once('.').is_some_and(|(prefix, _)| APPLICATION_PREFIXES.contains(&prefix))
}

/// Whether a key for a project may change this setting.
pub fn is_for_owners(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(start) => name.strip_prefix(start).is_some_and(|rest| !rest.contains('.')),
        None => name == pattern,
    };
    is_of_application(&name) || FOR_OWNERS.split_whitespace().any(matches)
}

impl Catalog {
    /// The settings of an endpoint. Each of these overrides the ones before it: this host's
    /// `files`, the project, the branch, and the endpoint itself.
    pub fn settings_for(
        &self,
        branch: &Branch,
        kind: EndpointKind,
        mut files: Settings,
    ) -> Settings {
        let levels =
            [&self.system_of(branch).settings, &branch.settings, &branch.options(kind).settings];
        for (name, value) in levels.into_iter().flatten() {
            files.retain(|other, _| !other.eq_ignore_ascii_case(name));
            files.insert(name.clone(), value.clone());
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::catalog;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn a_branch_overrides_the_cluster_and_that_the_files_in_any_case_of_letters() {
        let mut catalog = catalog();
        catalog.first.settings = settings(&[("timezone", "UTC"), ("work_mem", "1MB")]);
        let branch = Branch {
            settings: settings(&[("work_mem", "2MB")]),
            ..catalog.branch("dev").unwrap().clone()
        };

        assert_eq!(
            catalog.settings_for(
                &branch,
                EndpointKind::Primary,
                settings(&[("TimeZone", "CET"), ("jit", "off")])
            ),
            settings(&[("jit", "off"), ("timezone", "UTC"), ("work_mem", "2MB")])
        );
    }

    #[test]
    fn nothing_gets_in_that_could_be_read_as_another_line() {
        let mut all = Settings::new();
        for (name, value) in
            [("a=1", ""), ("", "1"), ("a.", "1"), ("1a", "1"), ("a", "1\nb = 2"), ("include", "/x")]
        {
            assert!(change(&mut all, name, Some(value)).is_err(), "{name}");
        }

        change(&mut all, " pgaudit.Log", Some("it's")).unwrap();
        assert_eq!(all, settings(&[("pgaudit.log", "it's")]));
        change(&mut all, "PGAUDIT.LOG", None).unwrap();
        assert_eq!(all, Settings::new());
    }

    fn parse(text: &str) -> Settings {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn the_sources_changes_are_taken_over_and_the_users_stay() {
        let had = parse("same=1 changed=1 reset=1 own=1 unset=1 skipped=1");
        let here = parse("same=1 changed=1 reset=1 own=9 only_own=9 skipped=1");
        let has = parse("same=1 changed=2 added=2 own=2 unset=2 skipped=2 two=li\nnes");
        let is_skipped = |name: &str| name == "skipped";
        let after = take_over((here, had), &has, is_skipped);
        assert_eq!(after.0, parse("same=1 changed=2 added=2 own=9 only_own=9 skipped=1"));
        assert_eq!(after.1, parse("same=1 changed=2 added=2 own=2 unset=2 skipped=1"));
        assert_eq!(take_over(after.clone(), &has, is_skipped), after);
        assert_eq!(take_over(after, &has, |_| false).0["skipped"], "2");
    }

    #[test]
    fn a_project_of_an_earlier_version_only_gets_what_it_lacks() {
        let (here, _) = take_over((parse("a=1"), Settings::new()), &parse("a=2 b=2"), |_| false);
        assert_eq!(here, parse("a=1 b=2"));
    }
}
