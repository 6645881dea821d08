//! Starts Postgres until a start works, and leaves out what prevents that.
//!
//! Varve takes away a setting or a library only when it has shown that this alone is the cause
//! (hazard H-P43). If nothing can be shown, the start fails with all that the user asked for. There
//! are two ways to show it:
//! - A *trial* starts Postgres without data (`trial`). It is quick, and finds most causes.
//! - A *probe* starts Postgres on the real data, closed to clients. It finds what fails later: in
//!   recovery, in a session, in a worker.
//!
//! A probe always has the settings on which stored state depends. Its WAL is streamed with the rest
//! when Postgres runs. If the compute dies before, that WAL is lost, and no commit in it was
//! acknowledged.

use std::time::Duration;

use anyhow::{Context as _, bail};
use tokio::time::timeout;

use super::{Audience, EARLY_CRASH, Launch, Launched, stop};
use crate::configuration::settings::{
    self, LeftOut, SESSION_LIBRARIES, SHARED_LIBRARIES, UserSetting,
};
use crate::configuration::{access, parameters};
use crate::launch::culprits::{self, Outcome, Step};
use crate::postgres::postmaster::Postmaster;

/// How long a probe must last to show that Postgres does not crash early.
const OBSERVATION: Duration = EARLY_CRASH.saturating_add(Duration::from_secs(1));
/// Time allowed for asking Postgres about the settings of extensions. It is short because no commit
/// returns before the start has ended.
const SETTINGS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// What a probe must achieve, which also determines the suspected settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// Postgres gets ready, and compute_ctl can log in. Any setting may prevent that.
    LogIn,
    /// A session begins, too. The libraries that sessions load may prevent that.
    Session,
    /// Postgres does not crash for a while. The worker of a preloaded library may prevent that.
    Last,
}

impl Launch<'_> {
    /// Starts Postgres as `postmaster`, and returns once it accepts connections.
    pub async fn start(&mut self, postmaster: &mut Option<Postmaster>) -> anyhow::Result<Launched> {
        let is_probed = self.suspect_libraries && !self.suspects(Goal::Last).is_empty();
        if is_probed && let Err(error) = self.leave_out_by_probes(postmaster, Goal::Last).await {
            tracing::warn!("the recent crashes were not caused by a library: {error:#}");
        }

        let mut outcome =
            self.start_and_log_in(postmaster, is_probed || !self.left_out.is_empty()).await;
        if let Err(error) = &outcome {
            tracing::warn!("{error:#}; looking for a setting that prevents it");
            self.leave_out_by_trials(postmaster).await?;
            outcome = self.start_and_log_in(postmaster, true).await;
        }
        if let Err(error) = &outcome {
            tracing::warn!(
                "{error:#}; looking for a setting that prevents it with this cluster's data"
            );
            self.leave_out_by_probes(postmaster, Goal::LogIn).await?;
            outcome = self.start_and_log_in(postmaster, true).await;
        }
        let mut role = outcome?;

        // With a wrong one of these libraries Postgres starts, and no session after it.
        if !self.suspects(Goal::Session).is_empty()
            && let Some(known) = &role
            && let Some(error) = access::library_error(&self.socket(), known).await
        {
            tracing::warn!("no session can start: {error}; looking for a library that prevents it");
            if let Err(error) = self.leave_out_by_probes(postmaster, Goal::Session).await {
                tracing::warn!("none of the libraries is the cause: {error:#}");
            }
            role = self.start_and_log_in(postmaster, true).await?;
        }

        let mut launched = self.launched(role);
        if let Some(role) = &launched.role {
            match self.ignored_settings(role).await {
                Ok(ignored) => launched.left_out.extend(ignored),
                Err(error) => tracing::warn!("cannot check the settings of extensions: {error:#}"),
            }
        }

        Ok(launched)
    }

    /// The settings that have the prefix of a loaded extension, which does not know them. Postgres
    /// drops these with a warning in its log.
    async fn ignored_settings(&self, role: &str) -> anyhow::Result<Vec<LeftOut>> {
        let names: Vec<&str> = self
            .settings
            .iter()
            .map(|setting| setting.name.as_str())
            .filter(|name| name.contains('.'))
            .collect();
        let has_libraries =
            self.settings.iter().any(|setting| settings::is_library_list(&setting.name));
        if names.is_empty() || !has_libraries {
            return Ok(Vec::new());
        }

        let unknown =
            timeout(SETTINGS_CHECK_TIMEOUT, access::unknown_settings(&self.socket(), role, &names))
                .await??;
        let ignored =
            self.settings.iter().filter(|setting| unknown.contains(&setting.name.as_str()));
        let reason = "the extension to which its prefix belongs has no such setting";
        Ok(ignored
            .map(|setting| LeftOut { setting: setting.clone(), reason: reason.into() })
            .collect())
    }

    fn launched(&self, role: Option<String>) -> Launched {
        let in_files = settings::effective(&self.settings);
        let mut left_out = self.left_out.clone();
        for one in left_out.iter_mut().filter(|one| !in_files.contains_key(&one.setting.name)) {
            if let Some(value) = self.fallbacks.get(&one.setting.name) {
                one.reason = format!("{}, so it stays '{value}' as at the last start", one.reason);
            }
        }
        Launched { role, left_out }
    }

    /// One start for clients. Returns the role as which compute_ctl can connect; a primary that has
    /// none makes one.
    async fn start_and_log_in(
        &mut self,
        postmaster: &mut Option<Postmaster>,
        rewrite: bool,
    ) -> anyhow::Result<Option<String>> {
        self.start_with(postmaster, &self.settings, Audience::Clients, rewrite).await?;
        let role = self.find_role().await?;
        if role.is_some() || self.config.replica {
            return Ok(role);
        }

        tracing::warn!(
            "'{}' may not log in: making the role '{}' for compute_ctl",
            self.config.superuser,
            access::OWN_ROLE
        );
        stop(postmaster).await;

        self.single_user(&[], access::MAKE_OWN_ROLE).await?;
        self.start_with(postmaster, &self.settings, Audience::Clients, true).await?;
        match self.find_role().await? {
            None => bail!(
                "compute_ctl cannot connect to its postgres, not even as '{}'",
                access::OWN_ROLE
            ),
            role => Ok(role),
        }
    }

    async fn find_role(&self) -> anyhow::Result<Option<String>> {
        access::find_role(&self.socket(), &self.config.superuser)
            .await
            .context("compute_ctl cannot connect to its postgres")
    }

    /// Leaves out the settings with which Postgres starts neither without data nor with it.
    async fn leave_out_by_trials(
        &mut self,
        postmaster: &mut Option<Postmaster>,
    ) -> anyhow::Result<()> {
        // The failed Postgres may still hold the memory that a trial needs.
        stop(postmaster).await;
        let mut culprits = self.try_without_data(|_| true).await?;

        // A library may fail a trial only because its files are missing there.
        for (index, _) in culprits.clone() {
            if self.settings[index].name != SHARED_LIBRARIES {
                continue;
            }
            let others: Vec<usize> =
                culprits.iter().map(|(other, _)| *other).filter(|other| *other != index).collect();
            if self.probe(postmaster, &others, Goal::LogIn).await.is_ok() {
                culprits.retain(|(other, _)| *other != index);
            }
        }

        self.leave_out(culprits);
        Ok(())
    }

    /// The indexes in `self.settings` of the settings that may keep a probe from its `goal`.
    fn suspects(&self, goal: Goal) -> Vec<usize> {
        let is_suspect = |UserSetting { name, value, .. }: &UserSetting| match goal {
            Goal::LogIn => !parameters::is_for_every_run(name, self.instance.major),
            Goal::Session => SESSION_LIBRARIES.contains(&name.as_str()) && !value.is_empty(),
            Goal::Last => name == SHARED_LIBRARIES && !value.is_empty(),
        };
        (0..self.settings.len()).filter(|index| is_suspect(&self.settings[*index])).collect()
    }

    /// Leaves out the settings that keep probes from their `goal`. Fails if a probe misses the goal
    /// even with all suspects left out.
    async fn leave_out_by_probes(
        &mut self,
        postmaster: &mut Option<Postmaster>,
        goal: Goal,
    ) -> anyhow::Result<()> {
        let suspects = self.suspects(goal);
        let mut outcomes = Vec::new();
        loop {
            match culprits::next(suspects.len(), &outcomes) {
                Step::Try(selection) => {
                    let absent = (0..suspects.len()).filter(|index| !selection.contains(index));
                    let absent: Vec<usize> = absent.map(|index| suspects[index]).collect();
                    outcomes.push(self.probe(postmaster, &absent, goal).await);
                }
                Step::Found(culprits) => {
                    self.leave_out(
                        culprits
                            .into_iter()
                            .map(|(index, reason)| (suspects[index], reason))
                            .collect(),
                    );
                    return Ok(());
                }
                Step::Unrelated(reason) => bail!("no setting is the cause: {reason}"),
            }
        }
    }

    /// Runs Postgres without the settings at the indexes `absent`, checks whether it reaches
    /// `goal`, and stops it.
    async fn probe(
        &self,
        postmaster: &mut Option<Postmaster>,
        absent: &[usize],
        goal: Goal,
    ) -> Outcome {
        let present = self.settings.iter().enumerate().filter(|(index, _)| !absent.contains(index));
        let settings: Vec<UserSetting> = present.map(|(_, setting)| setting.clone()).collect();
        let without: Vec<&UserSetting> =
            absent.iter().map(|index| &self.settings[*index]).collect();
        tracing::info!(?goal, ?without, "starting postgres without clients, to try its settings");

        let outcome = self.reach(postmaster, &settings, goal).await;
        stop(postmaster).await;
        outcome.map_err(|error| format!("{error:#}"))
    }

    async fn reach(
        &self,
        postmaster: &mut Option<Postmaster>,
        settings: &[UserSetting],
        goal: Goal,
    ) -> anyhow::Result<()> {
        self.start_with(postmaster, settings, Audience::Nobody, true).await?;
        if goal == Goal::Last {
            let running = postmaster.as_ref().context("postgres was not started")?;
            return match timeout(OBSERVATION, running.exited()).await {
                Ok(status) => bail!(
                    "Postgres crashes right after its start, even without clients ({status}): see \
                     its log"
                ),
                Err(_) => Ok(()),
            };
        }

        let Some(role) = self.find_role().await? else {
            return if self.config.replica { Ok(()) } else { bail!("compute_ctl cannot log in") };
        };

        if goal == Goal::Session
            && let Some(error) = access::library_error(&self.socket(), &role).await
        {
            bail!("no session can start: {error}");
        }
        Ok(())
    }
}
