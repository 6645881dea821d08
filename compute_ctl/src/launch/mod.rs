//! Takes a finished data directory to a Postgres that accepts connections, including compute_ctl's
//! own.
//!
//! A cluster's owner may set, rename, lock and drop whatever stock Postgres allows, and the cluster
//! still starts. This file runs Postgres once, with given settings. Five modules build on that:
//! - `own_sql`: work that must be done in single-user mode, before any client connects
//! - `subscriptions`: the part of that work which makes subscriptions safe
//! - `passwords`: the part that gives a new branch a password of its own
//! - `preparation`: the part that runs the SQL which a new branch owes
//! - `start`: retries until a start works, leaves out the settings that were shown to prevent it,
//!   and finds a role for compute_ctl
//!
//! The user's `ALTER SYSTEM` file is preserved. When a run needs other content in that file, the
//! user's text is put back as soon as Postgres has read the substitute.

pub mod cron;
pub mod culprits;
mod own_sql;
mod passwords;
mod preparation;
pub mod repair;
mod start;
mod subscriptions;
pub mod trial;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use pgformat::control::ControlFile;
use tokio::time::{Instant, timeout};
use types::Lsn;
use wire::task::spawn_blocking;

use crate::Config;
use crate::configuration::access::{self, Socket};
use crate::configuration::command_line;
use crate::configuration::parameters::{self, Instance, Requirements, Settings};
use crate::configuration::settings::{self, AUTO_CONF, LeftOut, Source, UserSetting};
use crate::launch::trial::Trials;
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::replace_file;
use crate::postgres::postmaster::Postmaster;
use crate::postgres::{modules, program, trusted_extensions};

/// The library from which `varve top` gets the costliest statements.
const STATEMENTS: &str = "pg_stat_statements";
/// How often a starting Postgres is polled.
const READY_POLL: Duration = Duration::from_millis(2);
/// Time allowed for reading settings, loading libraries and allocating memory. Recovery comes later
/// and may take as long as it needs.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the shutdown of a Postgres that no client has used yet.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A Postgres that crashes within this time of being ready may do so at every start, too soon for
/// its user to change a setting.
pub const EARLY_CRASH: Duration = Duration::from_secs(5);
/// For runs before the proposer streams: all WAL since the boot record must stay until it does.
const KEEP_ALL_WAL: &str = "wal_keep_size=1GB";

/// Everything that a start of Postgres needs to know.
pub struct Launch<'a> {
    config: &'a Config,
    /// Where the data directory is.
    local: &'a LocalDir,
    instance: Instance,
    /// The user's settings that are in effect.
    settings: Vec<UserSetting>,
    /// The user's settings that Postgres runs without.
    left_out: Vec<LeftOut>,
    /// Values that replace a left-out setting whose default would destroy stored state.
    fallbacks: Settings,
    /// Renders `postgresql.conf` from the settings that come from the configuration.
    postgresql_conf: &'a (dyn Fn(&Settings) -> String + Sync),
    /// `postgresql.auto.conf` as the user has it.
    auto_conf: Bytes,
    /// What Postgres must have room for.
    pub requirements: Requirements,
    /// The subscriptions still have the slots of another branch. None may run, and transactions are
    /// read-only, so that none is dropped.
    pub hold_subscriptions: bool,
    /// No job of `pg_cron` may run.
    pub hold_jobs: bool,
    /// Postgres has repeatedly crashed right after it was ready. The start finds out whether a
    /// library is the cause.
    pub suspect_libraries: bool,
}

/// Whom a Postgres serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audience {
    Clients,
    /// Postgres runs only to show whether its settings work. It listens only on its socket, and no
    /// subscription runs.
    Nobody,
}

/// The result of a start.
#[derive(Debug)]
pub struct Launched {
    /// The role as which compute_ctl can connect. A replica may have none, and works without one.
    pub role: Option<String>,
    /// Settings that Postgres runs without.
    pub left_out: Vec<LeftOut>,
}

impl<'a> Launch<'a> {
    /// Prepares a start of the cluster in `local`, whose control file is `control`. The settings
    /// come from `config` and from `auto_conf`, the file of `ALTER SYSTEM`. Commits wait for the
    /// standby `standby_name`. `postgresql_conf` renders that file from the configuration's
    /// settings.
    pub fn new(
        config: &'a Config,
        local: &'a LocalDir,
        control: &ControlFile,
        standby_name: &str,
        auto_conf: Bytes,
        postgresql_conf: &'a (dyn Fn(&Settings) -> String + Sync),
    ) -> anyhow::Result<Launch<'a>> {
        let major = control.major;
        let (listen_addresses, port) = split_address(&config.listen_pg)?;
        // On a replica compute_ctl keeps one session open, and Postgres counts that too.
        let connections =
            config.limits.connections.map(|clients| clients.saturating_add(config.replica.into()));
        let instance = Instance {
            major,
            data_directory: local.data(),
            listen_addresses,
            port,
            socket_directory: "../run".into(),
            standby_name: standby_name.into(),
            connections,
        };

        let altered = settings::parse_auto_conf(&String::from_utf8_lossy(&auto_conf));
        let (settings, left_out) =
            settings::user_settings(&config.settings, &altered, major, config.replica);

        let asked = settings::effective(
            settings.iter().chain(left_out.iter().map(|left_out| &left_out.setting)),
        );
        let mut fallbacks = parameters::last_values(&control.settings);
        fallbacks.retain(|name, _| asked.contains_key(name));

        // A replica does not take over everything that its primary's file says.
        let auto_conf = if config.replica {
            settings::auto_conf(&settings::made_in(&settings, Source::AlterSystem)).into()
        } else {
            auto_conf
        };

        Ok(Launch {
            config,
            local,
            instance,
            settings,
            left_out,
            fallbacks,
            postgresql_conf,
            auto_conf,
            requirements: Requirements::default(),
            hold_subscriptions: false,
            hold_jobs: false,
            suspect_libraries: false,
        })
    }

    /// The value of each setting that the user has made.
    pub fn settings(&self) -> Settings {
        self.effective(&self.settings)
    }

    fn effective(&self, settings: &[UserSetting]) -> Settings {
        let mut effective = self.fallbacks.clone();
        effective.extend(settings::effective(settings));
        effective
    }

    /// The command line of a run whose files have `settings`.
    fn command_line(&self, settings: &[UserSetting]) -> Vec<String> {
        let in_files = settings::effective(settings);
        let fallbacks = self.fallbacks.iter().filter(|(name, _)| !in_files.contains_key(*name));

        let mut line: Vec<String> =
            fallbacks.map(|(name, value)| format!("{name}={value}")).collect();
        line.extend(command_line::command_line(
            &self.effective(settings),
            self.requirements,
            &self.instance,
        ));
        line
    }

    /// The database with the jobs of `pg_cron`, if this start may load that extension. The
    /// configuration's libraries count even if `ALTER SYSTEM` names others, because they are loaded
    /// if all of the latter are left out.
    pub fn jobs_database(&self) -> Option<String> {
        let libraries =
            self.settings.iter().filter(|setting| setting.name == settings::SHARED_LIBRARIES);
        let libraries: Vec<&str> = libraries.map(|setting| setting.value.as_str()).collect();

        let mut all = self.settings();
        all.insert(settings::SHARED_LIBRARIES.into(), libraries.join(","));
        cron::database(&all).map(str::to_owned)
    }

    /// Whether this Postgres could decode WAL that the quorum does not have. A replica has no such
    /// WAL.
    pub fn may_decode_early(&self) -> bool {
        !self.config.replica
            && command_line::allows_logical_slots(&self.settings(), self.instance.major)
    }

    /// Whether Postgres can load Varve's own modules.
    pub async fn can_load_modules(&self) -> anyhow::Result<bool> {
        let data = self.local.data();
        Ok(spawn_blocking(move || modules::can_load_from(&data)).await?)
    }

    /// The port on which this Postgres will listen.
    pub fn port(&self) -> u16 {
        self.instance.port
    }

    /// Where compute_ctl itself connects to this Postgres.
    pub fn socket(&self) -> Socket {
        Socket {
            address: self.local.socket(self.instance.port),
            port: self.instance.port,
            major: self.instance.major,
        }
    }

    /// Where the last run of Postgres wrote its shutdown checkpoint. All other WAL of the runs so
    /// far lies before that.
    pub async fn last_checkpoint_lsn(&self) -> anyhow::Result<Lsn> {
        Ok(ControlFile::decode(&self.read_control_file().await?)?.check_point_lsn)
    }

    async fn read_control_file(&self) -> anyhow::Result<Vec<u8>> {
        let path = self.local.data().join("global/pg_control");
        let owner = self.local.owner();
        spawn_blocking(move || owner.impersonate(|| std::fs::read(path)))
            .await?
            .context("cannot read pg_control")
    }

    /// The `postgresql.conf` of a run with `settings`.
    fn render_conf(&self, settings: &[UserSetting]) -> String {
        let mut all = self.config.overridden_settings.clone();
        all.extend(settings::configured(settings, self.instance.major));
        (self.postgresql_conf)(&all)
    }

    /// Files of the data directory that say how Postgres runs, and who may connect.
    pub fn configuration(&self) -> Vec<(String, Bytes)> {
        let postgresql_conf = self.render_conf(&self.settings);
        let login = access::own_login();
        let access = match &self.config.script {
            Some(script) => access::configuration_for_script(&script.role, login.as_deref()),
            None => access::configuration(&self.config.superuser, login.as_deref()),
        };

        let mut files: Vec<(String, Bytes)> =
            access.into_iter().map(|(name, content)| (name, content.into())).collect();
        files.push(("postgresql.conf".into(), postgresql_conf.into()));
        files.push((AUTO_CONF.into(), self.auto_conf.clone()));
        files.extend(modules::ALL.map(|module| (module.path.into(), module.content.into())));
        files
    }

    /// Finds the settings with which Postgres does not start even without data. Returns the index
    /// of each in `self.settings`, with Postgres's message. Only settings for which `is_candidate`
    /// holds are tried.
    async fn try_without_data(
        &self,
        is_candidate: impl Fn(&UserSetting) -> bool,
    ) -> anyhow::Result<Vec<(usize, String)>> {
        let config = self.config.clone();
        let owner = self.local.owner();
        let requirements = self.requirements;
        let control = self.read_control_file().await?;
        let directory = self.local.join("trial");
        let log = self.local.join("trial.log");
        let candidates =
            self.settings.iter().cloned().enumerate().filter(|(_, setting)| is_candidate(setting));
        let (indexes, candidates): (Vec<usize>, Vec<UserSetting>) = candidates.unzip();

        let trying = spawn_blocking(move || {
            Trials::prepare(&config, owner, directory, log, &control, requirements)?
                .culprits(&candidates)
        });
        let culprits = trying.await??;
        Ok(culprits.into_iter().map(|(index, reason)| (indexes[index], reason)).collect())
    }

    /// Leaves out the settings at these indexes of `self.settings`, which are in ascending order.
    fn leave_out(&mut self, culprits: Vec<(usize, String)>) {
        for (removed, (index, reason)) in culprits.into_iter().enumerate() {
            let setting = self.settings.remove(index - removed);
            self.left_out.push(LeftOut { setting, reason });
        }
    }

    /// Makes one attempt to start Postgres with `settings`. Pass `rewrite` if they may differ from
    /// the data directory's files, so that the files are written first.
    async fn start_with(
        &self,
        postmaster: &mut Option<Postmaster>,
        settings: &[UserSetting],
        audience: Audience,
        rewrite: bool,
    ) -> anyhow::Result<()> {
        let effective = self.effective(settings);
        let mut line = self.command_line(settings);
        for name in settings::SESSION_LIBRARIES {
            // Once Postgres runs, the user's file has the whole list again. The command line
            // overrides it when Postgres reloads the file.
            if self.left_out.iter().any(|left_out| left_out.setting.name == name) {
                line.push(format!("{name}={}", effective.get(name).map_or("", String::as_str)));
            }
        }
        line.extend(self.own_libraries(&effective, audience).await?);
        if self.hold_subscriptions {
            line.extend(
                ["max_logical_replication_workers=0", "default_transaction_read_only=on"]
                    .map(str::to_owned),
            );
        }
        if self.config.is_on_hold {
            line.push("max_logical_replication_workers=0".into());
        }
        if audience == Audience::Nobody {
            line.extend(
                ["listen_addresses=", "max_logical_replication_workers=0", KEEP_ALL_WAL]
                    .map(str::to_owned),
            );
        } else if rewrite {
            // An earlier attempt may have written WAL that has not been streamed yet.
            line.extend(command_line::wal_keep_size(&effective));
        }

        stop(postmaster).await;
        if rewrite {
            self.write_settings(settings).await?;
            let data = self.local.data();
            let owner = self.local.owner();
            // A killed Postgres leaves this file behind, and the new one's status is read from it.
            spawn_blocking(move || {
                owner.impersonate(|| drop(std::fs::remove_file(data.join("postmaster.pid"))))
            })
            .await?;
        }

        let command =
            program::postmaster(self.config, self.local.owner(), &self.local.data(), &line)?;
        let started = Postmaster::start(command, &self.local.join("postgres.pid")).await;
        let postmaster = postmaster.insert(started.context("cannot start postgres")?);

        let deadline = Instant::now() + OPENING_TIMEOUT;
        self.wait_for_pid_file(postmaster, Some(deadline), |text| !text.is_empty()).await?;
        if rewrite {
            // Postgres has read the settings. From here on, `ALTER SYSTEM` must work on the user's
            // own text.
            self.write_file(AUTO_CONF, self.auto_conf.clone()).await?;
        }

        self.wait_for_pid_file(postmaster, Some(deadline), |text| status_line(text).is_some())
            .await?;
        self.wait_for_pid_file(postmaster, None, |text| status_line(text) == Some("ready")).await?;
        postmaster.set_ready();
        Ok(())
    }

    /// The settings that add Varve's libraries to those that the user has Postgres load, and that
    /// restrain the user's.
    async fn own_libraries(
        &self,
        effective: &Settings,
        audience: Audience,
    ) -> anyhow::Result<Vec<String>> {
        let of_user = effective.get(settings::SHARED_LIBRARIES).map_or("", |list| list.trim());
        let mut added = Vec::new();
        let mut line = Vec::new();
        if self.lists_statement_statistics() && !of_user.contains(STATEMENTS) {
            added.push(STATEMENTS);
        }
        if self.config.project.is_some()
            && (of_user.contains(STATEMENTS) || added.contains(&STATEMENTS))
        {
            // Utility statements keep their constants, and so would show passwords.
            let utility = format!("{STATEMENTS}.track_utility");
            line.extend((!effective.contains_key(&utility)).then(|| format!("{utility}=off")));
        }
        if (self.may_decode_early() || self.requirements.slots > 0)
            && self.can_load_modules().await?
        {
            added.push(modules::DECODING.path);
        }
        // A superuser may promote a replica.
        let holds_jobs = self.hold_jobs || self.config.replica || audience == Audience::Nobody;
        if holds_jobs && cron::database(effective).is_some() {
            match self.can_load_modules().await? {
                true => added.push(modules::NO_CRON_JOBS.path),
                false => line.push(cron::HOLD.into()),
            }
        }

        if !added.is_empty() {
            let all =
                Vec::from_iter([of_user].into_iter().chain(added).filter(|own| !own.is_empty()));
            line.push(format!("{}={}", settings::SHARED_LIBRARIES, all.join(",")));
        }
        Ok(line)
    }

    /// Whether [`STATEMENTS`] is on the project's list, and installed.
    fn lists_statement_statistics(&self) -> bool {
        let has_it = |dir: std::path::PathBuf| dir.join(format!("{STATEMENTS}.control")).exists();
        self.config.project.as_ref().is_some_and(|project| project.extensions.contains(STATEMENTS))
            && trusted_extensions::directory(&self.config.postgres_dir).is_ok_and(has_it)
    }

    /// Polls `postmaster.pid` until `is_enough` accepts its content. Polling by connecting would
    /// cost Postgres a process and a log line for each attempt.
    async fn wait_for_pid_file(
        &self,
        postmaster: &Postmaster,
        deadline: Option<Instant>,
        is_enough: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let pid_file = self.local.data().join("postmaster.pid");
        loop {
            // Not `tokio::fs::read`, which takes more than one blocking task: the file may be on
            // compute_ctl's own mount.
            let path = pid_file.clone();
            let text =
                spawn_blocking(move || std::fs::read_to_string(path)).await?.unwrap_or_default();
            if is_enough(&text) {
                return Ok(());
            }

            if postmaster.is_over() {
                bail!("postgres did not start ({}): see its log", postmaster.exited().await);
            }
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                bail!(
                    "postgres has not opened its socket after {} seconds",
                    OPENING_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }

    async fn write_settings(&self, settings: &[UserSetting]) -> anyhow::Result<()> {
        let conf = self.render_conf(settings);
        self.write_file("postgresql.conf", conf.into()).await?;

        let path = self.local.data().join(AUTO_CONF);
        let owner = self.local.owner();
        let auto_conf = settings::auto_conf(&settings::made_in(settings, Source::AlterSystem));
        // Not by `write_file`: a new file of that name would be kept for the next compute
        // (`fuse::kept_files`), and this is not what the user wrote.
        Ok(spawn_blocking(move || owner.impersonate(|| std::fs::write(path, auto_conf))).await??)
    }

    async fn write_file(&self, name: &'static str, content: Bytes) -> anyhow::Result<()> {
        let data = self.local.data();
        let owner = self.local.owner();
        spawn_blocking(move || owner.impersonate(|| replace_file(&data, name, &content))).await?
    }
}

/// Stops a Postgres that no client has used yet. A running one is stopped cleanly, since the next
/// start would otherwise empty unlogged tables.
async fn stop(postmaster: &mut Option<Postmaster>) {
    if let Some(running) = postmaster.as_ref().filter(|running| running.ready_since().is_some()) {
        running.stop();
        // If it takes too long it is killed, which loses no commit.
        let _ = timeout(STOP_TIMEOUT, running.exited()).await;
    }

    // Kill it on a blocking thread: a process that waits for a page dies only after the runtime has
    // answered its read.
    if let Some(running) = postmaster.take()
        && let Err(error) = spawn_blocking(move || drop(running)).await
    {
        tracing::error!(%error, "cannot kill postgres");
    }
}

/// What a postmaster says of itself in `postmaster.pid`, once it has opened its socket
/// (`LOCK_FILE_LINE_PM_STATUS`, utils/pidfile.h).
fn status_line(pid_file: &str) -> Option<&str> {
    pid_file.lines().nth(7).map(str::trim).filter(|status| !status.is_empty())
}

/// Splits `host:port`, where an IPv6 address is in brackets. Postgres wants them apart, and the
/// address without brackets.
fn split_address(address: &str) -> anyhow::Result<(String, u16)> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok((address.ip().to_string(), address.port()));
    }
    let split = address
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)));
    split.with_context(|| format!("listen_pg = '{address}' is not of the form 'host:port'"))
}

#[cfg(test)]
mod tests;
