//! Gives the project that a dump is restored into the settings that pg_cron needs.

use anyhow::Context as _;
use control::endpoints::config::{ConfigChanged, SetConfig};
use control::imports::Storage;
use import::configuration::BACKGROUND_JOBS;
use node::directory::postgres;
use node::directory::settings::postgres_for;

use super::worker::Worker;
use crate::cli::database_role::printable;
use crate::cli::{path_in, warn};

const CRON_DATABASE: &str = "cron.database_name";

/// Removes the project's `cron.database_name` if it is none of the `copied` databases, since the
/// launcher of pg_cron would fail each second.
pub fn forget_jobs_database(
    worker: &Worker,
    storage: &Storage,
    copied: &[&str],
) -> anyhow::Result<()> {
    let present = storage.settings.get(CRON_DATABASE).map(String::as_str);
    let Some(name) = present.filter(|name| !copied.contains(name)) else { return Ok(()) };
    warn(printable(&format!("{CRON_DATABASE} is reset, since '{name}' is not copied")));
    configure(worker, CRON_DATABASE, None, true)
}

/// Changes a setting of the project, with a restart of its Postgres if that is to count `now`.
fn configure(worker: &Worker, name: &str, value: Option<String>, now: bool) -> anyhow::Result<()> {
    let change = SetConfig { name: name.into(), value, now, ..SetConfig::default() };
    let path = path_in(&worker.operation.subject, "config")?;
    worker.session.wait(worker.session.api.put::<ConfigChanged>(&path, &change)).map(drop)
}

/// Has the project load pg_cron for one of the `databases` that have it, if this host has it too.
/// Otherwise the extension cannot be created. `of_source` is the database whose jobs the source
/// runs, if that is known. A change restarts the project's Postgres.
pub fn load(
    worker: &Worker,
    storage: &Storage,
    databases: &[&str],
    of_source: Option<&str>,
) -> anyhow::Result<()> {
    const LIBRARIES: &str = "shared_preload_libraries";
    let session = &worker.session;
    let installation = postgres_for(&session.cluster()?.settings, storage.postgres_version)?;
    if !postgres::extensions(&installation).is_some_and(|all| all.contains("pg_cron")) {
        return Ok(());
    }

    let mut settings = Vec::new();
    let present = storage.settings.get(CRON_DATABASE).map(String::as_str);
    let chosen = jobs_database(databases, of_source, present)?;
    if present != Some(chosen) {
        let doubt = match of_source {
            Some(name) if name == chosen => "",
            Some(_) => ". The source does not run those, so check them before 'varve promote'",
            None => ". If the source does not run those, remove them before 'varve promote'",
        };
        warn(printable(&format!("the project takes the jobs of pg_cron from '{chosen}'{doubt}")));
        settings.push((CRON_DATABASE, chosen.to_owned()));
    }
    let loaded = storage.settings.get(LIBRARIES).map_or("", String::as_str);
    if !loaded.contains("pg_cron") {
        warn("the project now loads pg_cron, whose jobs do not run before 'varve promote'");
        if !storage.settings.contains_key(BACKGROUND_JOBS) {
            warn(format_args!("they could not log in here, so it gets {BACKGROUND_JOBS} = on"));
            settings.push((BACKGROUND_JOBS, "on".into()));
        }
        settings.push((LIBRARIES, format!("{loaded},pg_cron").trim_start_matches(',').into()));
    }

    let last = settings.last().map(|(name, _)| *name);
    for (name, value) in settings {
        configure(worker, name, Some(value), Some(name) == last)?;
    }
    Ok(())
}

/// Which of the `databases` with pg_cron has the project's jobs. A copy of that database has jobs
/// too, which may have been deleted since, so this never guesses among several.
fn jobs_database<'a>(
    databases: &[&'a str],
    of_source: Option<&'a str>,
    present: Option<&'a str>,
) -> anyhow::Result<&'a str> {
    let only = if let [only] = databases { Some(*only) } else { None };
    let chosen =
        [of_source, present, only].into_iter().flatten().find(|one| databases.contains(one));
    chosen.with_context(|| {
        format!(
            "several databases have pg_cron ({}), and the source does not show that it runs the \
             jobs of one of them. Name that one with 'varve config set cron.database_name' for the \
             project, and repeat the command",
            printable(&databases.join(", "))
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_database_with_the_jobs_is_never_guessed_among_several() {
        let of = |databases, source, present| jobs_database(databases, source, present).ok();
        let both = &["postgres", "app"][..];
        assert_eq!(of(both, Some("app"), Some("postgres")), Some("app"));
        assert_eq!(of(both, None, Some("app")), Some("app"));
        assert_eq!(of(&["copy"], Some("app"), Some("app")), Some("copy"));
        assert_eq!([of(both, None, None), of(both, Some("other"), Some("gone"))], [None, None]);
    }
}
