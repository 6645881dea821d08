//! Work that must be done before any client connects: SQL in single-user mode.
//!
//! Such a run is a start like any other. It restores origins and prepared transactions, and resets
//! what its settings switch off. So it has every setting of the user's on which stored state
//! depends (hazard H-P40), and none of the others, which could make it fail.

use std::ffi::OsString;

use wire::task::spawn_blocking;

use super::{KEEP_ALL_WAL, Launch};
use crate::configuration::parameters;
use crate::configuration::settings::{AUTO_CONF, SHARED_LIBRARIES, UserSetting};
use crate::launch::repair::{self, Repairs};
use crate::postgres::program;
use crate::postgres::single_user::{self, Locked, Rows, StatementFailed};

/// The cumulative statistics, as of the last clean stop.
const STATISTICS: &str = "pg_stat/pgstat.stat";
/// Comes before all statements. They run as a superuser, and a function in `public` could take the
/// place of Postgres's (hazard H-P85).
const SAFE_SEARCH_PATH: &str = "SET search_path = pg_catalog, pg_temp;\n";

impl Launch<'_> {
    /// Applies the `repairs` that were found for one database, and returns the indexes that stay
    /// unusable.
    pub async fn repair(&mut self, repairs: &Repairs) -> anyhow::Result<Vec<String>> {
        let mut unusable =
            single_user::texts(&self.single_user(&repairs.names, &repairs.sql()).await?);
        if !unusable.is_empty() {
            unusable = single_user::texts(
                &self.single_user(&repairs.names, &repair::reindex(&unusable)).await?,
            );
        }

        Ok(unusable)
    }

    /// Runs `sql` in single-user mode, up to its first error. The WAL that it writes is
    /// streamed with the rest when Postgres runs. A setting that prevents the run is left out, also
    /// for the start that follows.
    pub async fn single_user(&mut self, databases: &[String], sql: &str) -> anyhow::Result<Rows> {
        let databases: Vec<OsString> = databases.iter().map(OsString::from).collect();
        self.single_user_in(&databases, sql).await
    }

    /// As [`Launch::single_user`], for names in any encoding.
    pub async fn single_user_in(
        &mut self,
        databases: &[OsString],
        sql: &str,
    ) -> anyhow::Result<Rows> {
        let error = match self.run_single_user(databases, sql).await {
            Err(error) if !has_started(&error) => error,
            outcome => return outcome,
        };

        let major = self.instance.major;
        let before = (self.settings.clone(), self.left_out.clone());
        match self
            .try_without_data(|setting| parameters::is_for_every_run(&setting.name, major))
            .await
        {
            Ok(culprits) if !culprits.is_empty() => self.leave_out(culprits),
            // The first error says more than that of a trial.
            _ => return Err(error),
        }

        match self.run_single_user(databases, sql).await {
            // The left-out settings were not the cause. The trial may have failed only because it
            // had none of the user's other settings.
            Err(error) if !has_started(&error) => {
                (self.settings, self.left_out) = before;
                self.restore_settings().await?;
                Err(error)
            }
            outcome => outcome,
        }
    }

    /// Gives the data directory the files with which Postgres is to start.
    async fn restore_settings(&self) -> anyhow::Result<()> {
        self.write_settings(&self.settings).await?;
        self.write_file(AUTO_CONF, self.auto_conf.clone()).await
    }

    async fn run_single_user(&self, databases: &[OsString], sql: &str) -> anyhow::Result<Rows> {
        let needed = self
            .settings
            .iter()
            .filter(|setting| parameters::is_for_every_run(&setting.name, self.instance.major));
        let needed: Vec<UserSetting> = needed.cloned().collect();
        let mut line = self.command_line(&needed);
        // No standby streams yet. Prepared transactions keep their locks, and no session can end
        // one during this run.
        line.extend(
            ["synchronous_standby_names=", KEEP_ALL_WAL, "lock_timeout=5s"].map(str::to_owned),
        );

        line.extend(single_user::SETTINGS.map(str::to_owned));

        // A library may have statistics of its own kind. A Postgres without that library discards
        // the whole file, so it is put back.
        let has_libraries = self.settings().contains_key(SHARED_LIBRARIES);
        let config = self.config.clone();
        let owner = self.local.owner();
        let data = self.local.data();
        let databases = databases.to_vec();
        let sql = format!("{SAFE_SEARCH_PATH}{sql}");
        self.write_settings(&needed).await?;

        let running = spawn_blocking(move || {
            let path = data.join(STATISTICS);
            let statistics =
                if has_libraries { owner.impersonate(|| std::fs::read(&path)).ok() } else { None };
            let output = single_user::run(
                || program::single_user(&config, owner, &data, &line),
                &data,
                &databases,
                &sql,
            );
            if let Some(statistics) = statistics {
                owner.impersonate(|| std::fs::write(&path, statistics))?;
            }
            output
        });
        let outcome = running.await?;

        // Restore the files after a failure too. The start may still go ahead, and the user's
        // settings would be lost.
        self.restore_settings().await?;
        outcome
    }
}

/// Whether Postgres has got as far as to a statement, so that no setting is to blame.
fn has_started(error: &anyhow::Error) -> bool {
    error.is::<Locked>() || error.is::<StatementFailed>()
}
