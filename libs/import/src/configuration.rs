//! Reads the settings of a running source, as they are for a role that has none of its own.

use std::collections::BTreeMap;

use wire::client::Client;

use crate::connection::{row, rows};
use crate::settings::{Settings, is_kept, is_same_value};

/// With this setting the jobs of `pg_cron` need neither a host nor a password.
pub const BACKGROUND_JOBS: &str = "cron.use_background_workers";

/// How the modules begin that a source preloads if it is itself an endpoint of Varve. Each endpoint
/// decides about those for itself.
pub const OWN_MODULES: &str = "pg_dynshmem/varve_";
/// The limits of each query would hide the server's values of those settings.
const SETTINGS: &str = "\
RESET ALL;
SELECT pg_catalog.lower(name), setting, category, source, boot_val, unit
FROM pg_catalog.pg_settings";
/// Where the server's own values come from.
const OF_SERVER: [&str; 2] = ["configuration file", "command line"];
/// Values from `ALTER ROLE`, `ALTER DATABASE` and `SET` hide the server's.
const HIDING: [&str; 5] = ["user", "database", "database user", "global", "session"];
/// So do those from the options of a connection, on a replication connection too.
const OF_CLIENT: &str = "client";
/// `initdb` writes these, or they only say where the server is. Nobody misses them.
const NOT_MISSED: [&str; 13] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "dynamic_shared_memory_type",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "lc_messages",
    "listen_addresses",
    "log_timezone",
    "port",
    "shared_buffers",
    "unix_socket_directories",
];

/// Takes Varve's modules out of the preloaded libraries.
pub fn remove_own_modules(settings: &mut Settings) {
    if let Some(list) = settings.get_mut("shared_preload_libraries") {
        let others = list.split(',').filter(|library| !library.contains(OWN_MODULES));
        *list = Vec::from_iter(others).join(",");
    }
}

/// The settings of a server.
#[derive(Debug, Default)]
pub struct Configuration {
    /// Those that it has set, and that a project takes over.
    pub kept: Settings,
    /// The names of the others that it has set. Their values may hold passwords.
    pub left_out: Vec<String>,
    /// The default and the unit of each setting that a project would take over.
    pub defaults: BTreeMap<String, (String, String)>,
    /// Whether `kept` has the settings that applications have made up.
    pub has_custom: bool,
}

impl Configuration {
    /// Asks one server over a [session](crate::session::open) and a replication connection.
    pub async fn read(
        session: &mut Client,
        replication: &mut Client,
    ) -> anyhow::Result<Configuration> {
        let mut own = Configuration::default();
        for [name, value, category, source, default, unit] in rows(session, SETTINGS).await? {
            let is_set = OF_SERVER.contains(&source.as_str());
            if !is_kept(&name, &category) {
                if is_set && value != default && !NOT_MISSED.contains(&name.as_str()) {
                    own.left_out.push(name);
                }
                continue;
            }

            if source == OF_CLIENT {
                continue;
            }
            if is_set {
                own.kept.insert(name.clone(), value);
            } else if HIDING.contains(&source.as_str()) {
                // A connection for physical replication gets no settings from the catalog.
                let show = format!("SHOW {}", types::sql::identifier(&name));
                // It lacks the settings of a library that only SQL sessions load.
                if let Ok([value]) = row(replication, &show).await
                    && !is_same_value(&value, &default, &unit)
                {
                    own.kept.insert(name.clone(), value);
                }
            }
            own.defaults.insert(name, (default, unit));
        }
        own.add_custom(session).await?;
        remove_own_modules(&mut own.kept);
        Ok(own)
    }

    /// Only one view has the settings that applications have made up, and few roles may read that.
    async fn add_custom(&mut self, session: &mut Client) -> anyhow::Result<()> {
        let may_read = "SELECT has_table_privilege('pg_file_settings', 'SELECT') \
                        AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')";
        self.has_custom = row(session, may_read).await? == ["t"];
        if self.has_custom {
            let sql =
                "SELECT lower(name), setting FROM pg_file_settings WHERE applied AND name ~ '[.]'";
            for [name, value] in rows(session, sql).await? {
                self.kept.entry(name).or_insert(value);
            }
        }
        Ok(())
    }

    /// Jobs of `pg_cron` that connect like clients rely on the source's `pg_hba.conf`, socket or
    /// `.pgpass`, which do not come along. Lets them run without those, and returns a warning.
    pub fn keep_jobs_running(&mut self) -> Option<String> {
        let (default, _) = self.defaults.get(BACKGROUND_JOBS)?;
        if is_same_value(self.kept.get(BACKGROUND_JOBS).unwrap_or(default), "on", "") {
            return None;
        }
        self.kept.insert(BACKGROUND_JOBS.into(), "on".into());
        Some(format!(
            "the jobs of pg_cron could not log in here, so the project gets {BACKGROUND_JOBS} = \
             on. Each running job then counts against max_worker_processes"
        ))
    }

    /// Whether it is known to which value the server has set `name`, or that it has not set it.
    pub fn tells(&self, name: &str) -> bool {
        self.kept.contains_key(name)
            || self.defaults.contains_key(name)
            || (self.has_custom && name.contains('.'))
    }

    /// What an import does not take over, or cannot see.
    pub fn warnings(&self) -> Vec<String> {
        let left_out = (!self.left_out.is_empty()).then(|| {
            format!(
                "these settings of the source are not taken over: {}. If you need one, set it \
                 with 'varve config set'",
                self.left_out.join(", ")
            )
        });
        let custom = "the role may not read pg_file_settings. If postgresql.conf has settings of \
                      your own, such as app.tenant, set them with 'varve config set'";
        left_out.into_iter().chain((!self.has_custom).then(|| custom.into())).collect()
    }

    /// The settings in which a project with the settings `here` differs, with the server's values.
    pub fn differences(&self, here: &Settings) -> Settings {
        let here = Settings::from_iter(
            here.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone())),
        );
        let differing = self.kept.keys().chain(here.keys()).filter_map(|name| {
            let (default, unit) = self.defaults.get(name).map(|own| (&own.0, &own.1)).unzip();
            let theirs = self.kept.get(name).or(default)?;
            let unit = unit.map_or("", String::as_str);
            let ours = here.get(name).or(default);
            let is_same = ours.is_some_and(|ours| is_same_value(ours, theirs, unit));
            (!is_same).then(|| (name.clone(), theirs.clone()))
        });
        differing.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_differs_if_it_was_changed_added_or_reset() {
        let settings = |text: &str| {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            Settings::from_iter(pairs.map(|(name, value)| (name.into(), value.into())))
        };
        let defaults = settings("same=1 changed=1 added=1 reset=1 default=1").into_iter();
        let source = Configuration {
            kept: settings("same=2048 changed=2 added=2 default=1 app.new=x"),
            defaults: defaults.map(|(name, value)| (name, (value, "kB".into()))).collect(),
            ..Configuration::default()
        };
        let here = settings("Same=2MB changed=3 reset=2 app.unseen=y");
        assert_eq!(source.differences(&here), settings("changed=2 added=2 reset=1 app.new=x"));
    }
}
