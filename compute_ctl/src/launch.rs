//! From a finished data directory to a Postgres that accepts connections, compute_ctl's own among them.
//!
//! A cluster's owner may set, rename, lock and drop whatever stock Postgres allows, and the cluster still starts:
//! - settings that prevent it are left out and reported (`trial`)
//! - work that must be done before anybody connects happens in single-user mode (`single_user`)
//! - if compute_ctl may not log in any more, it makes itself a role (`access`)
//!
//! What the user wrote stays as it is: whenever another text had to stand in `ALTER SYSTEM`'s file, the user's is put back as soon as
//! Postgres has read the other.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use types::Major;

use crate::access::Socket;
use crate::boot::Subscriptions;
use crate::command_line::{self, Instance, Requirements};
use crate::local_dir::LocalDir;
use crate::mend::{self, Mending};
use crate::owner::replace_file;
use crate::postmaster::Postmaster;
use crate::settings::{self, AUTO_CONF, LeftOut, Settings, Source, UserSetting};
use crate::trial::Trials;
use crate::{Config, access, program, single_user};

/// Between two looks at a Postgres that is starting.
const READY_POLL: Duration = Duration::from_millis(2);
/// For reading settings, loading libraries and getting memory. Recovery comes later and may take as long as it needs.
const OPENING_PATIENCE: Duration = Duration::from_secs(30);
/// For a shutdown before anybody has used Postgres.
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// Everything that a start of Postgres needs to know.
pub struct Launch<'a> {
    config: &'a Config,
    /// Where the data directory is.
    local: &'a LocalDir,
    instance: Instance,
    /// What the user has set, as it stands in the data directory's files.
    settings: Vec<UserSetting>,
    /// What the user has set and cannot work on any machine.
    unusable: Vec<LeftOut>,
    /// Makes `postgresql.conf` of the configuration's part of the settings.
    postgresql_conf: &'a (dyn Fn(&Settings) -> String + Sync),
    /// `postgresql.auto.conf` as the user has it.
    auto_conf: Bytes,
    /// What Postgres must have room for.
    pub requirements: Requirements,
    /// No subscription may run.
    pub hold_subscriptions: bool,
    /// Postgres has crashed again and again right after it was ready: one of the user's libraries may be why.
    pub leave_out_libraries: bool,
}

/// What came of a start.
#[derive(Debug)]
pub struct Launched {
    /// The role as which compute_ctl can connect. A replica may have none, and can do without.
    pub role: Option<String>,
    /// Settings that Postgres runs without.
    pub left_out: Vec<LeftOut>,
}

impl<'a> Launch<'a> {
    /// A start of `major` in `local`, with what `config` and `ALTER SYSTEM` have set; `auto_conf` is the latter's file. Commits wait for the standby
    /// `standby_name`. `postgresql_conf` makes that file of the configuration's settings.
    pub fn new(
        config: &'a Config,
        local: &'a LocalDir,
        major: Major,
        standby_name: &str,
        auto_conf: Bytes,
        postgresql_conf: &'a (dyn Fn(&Settings) -> String + Sync),
    ) -> anyhow::Result<Launch<'a>> {
        let (listen_addresses, port) = split_address(&config.listen_pg)?;
        let instance = Instance {
            major,
            data_directory: local.data(),
            listen_addresses,
            port,
            socket_directory: "../run".into(),
            standby_name: standby_name.into(),
        };
        let altered = settings::parse_auto_conf(&String::from_utf8_lossy(&auto_conf));
        let (settings, unusable) = settings::user_settings(&config.settings, &altered, major, config.replica);
        // A replica does not take over everything that its primary's file says.
        let auto_conf =
            if config.replica { settings::auto_conf(&settings::made_in(&settings, Source::AlterSystem)).into() } else { auto_conf };
        Ok(Launch {
            config,
            local,
            instance,
            settings,
            unusable,
            postgresql_conf,
            auto_conf,
            requirements: Requirements::default(),
            hold_subscriptions: false,
            leave_out_libraries: false,
        })
    }

    /// The value of each setting that the user has made.
    pub fn settings(&self) -> Settings {
        settings::effective(&self.settings)
    }

    /// Where compute_ctl itself connects to this Postgres.
    pub fn socket(&self) -> Socket {
        Socket { address: self.local.socket(self.instance.port), major: self.instance.major }
    }

    /// Files of the data directory that say how Postgres runs, and who may connect.
    pub fn configuration(&self) -> Vec<(String, Bytes)> {
        let postgresql_conf = (self.postgresql_conf)(&settings::configured(&self.settings, self.instance.major));
        let access = access::configuration(&self.config.superuser, access::own_login().as_deref());
        let mut files: Vec<(String, Bytes)> = access.into_iter().map(|(name, content)| (name, content.into())).collect();
        files.push(("postgresql.conf".into(), postgresql_conf.into()));
        files.push((AUTO_CONF.into(), self.auto_conf.clone()));
        files
    }

    /// Starts Postgres as `postmaster`, and returns once it accepts connections.
    pub async fn start(&self, postmaster: &mut Option<Postmaster>) -> anyhow::Result<Launched> {
        let mut settings = self.settings.clone();
        let mut left_out = Vec::new();
        if self.leave_out_libraries {
            let libraries = settings.extract_if(.., |setting| setting.name == "shared_preload_libraries" && !setting.value.is_empty());
            let reason = "Postgres crashed within its first minute, twice in a row, and one of these libraries may be why";
            left_out.extend(libraries.map(|setting| LeftOut { setting, reason: reason.into() }));
        }
        // With a wrong one of these Postgres would start, and no session after it.
        let is_session_library =
            |setting: &UserSetting| settings::SESSION_LIBRARIES.contains(&setting.name.as_str()) && !setting.value.is_empty();
        if settings.iter().any(is_session_library) {
            self.try_out(&mut settings, &mut left_out).await?;
        }
        if let Err(error) = self.start_with(postmaster, &settings, !left_out.is_empty()).await {
            tracing::warn!("{error:#}; looking for a setting that prevents it");
            // It may still hold the memory that a trial needs.
            kill(postmaster).await;
            self.try_out(&mut settings, &mut left_out).await?;
            if let Err(error) = self.start_with(postmaster, &settings, true).await {
                let reason = format!("postgres starts only without any of the user's settings: {error:#}");
                left_out.extend(settings.drain(..).map(|setting| LeftOut { setting, reason: reason.clone() }));
                self.start_with(postmaster, &settings, true).await?;
            }
        }
        let mut role = self.find_role().await?;
        if role.is_none() && !self.config.replica {
            tracing::warn!("'{}' may not log in: making the role '{}' for compute_ctl", self.config.superuser, access::OWN_ROLE);
            self.stop(postmaster).await;
            self.single_user(&[], access::MAKE_OWN_ROLE.to_owned()).await?;
            self.start_with(postmaster, &settings, true).await?;
            role = self.find_role().await?;
            if role.is_none() {
                bail!("compute_ctl cannot connect to its postgres, not even as '{}'", access::OWN_ROLE);
            }
        }
        Ok(Launched { role, left_out: [self.unusable.clone(), left_out].concat() })
    }

    async fn find_role(&self) -> anyhow::Result<Option<String>> {
        access::find_role(&self.socket(), &self.config.superuser).await.context("compute_ctl cannot connect to its postgres")
    }

    /// Moves those of `settings` with which Postgres does not start to `left_out`.
    async fn try_out(&self, settings: &mut Vec<UserSetting>, left_out: &mut Vec<LeftOut>) -> anyhow::Result<()> {
        let (config, owner, requirements) = (self.config.clone(), self.local.owner(), self.requirements);
        let data = self.local.data();
        let (directory, log) = (self.local.join("trial"), self.local.join("trial.log"));
        let candidates = std::mem::take(settings);
        let trying = spawn_blocking(move || {
            let control = owner.impersonate(|| std::fs::read(data.join("global/pg_control")))?;
            Trials::prepare(&config, owner, directory, log, &control, requirements)?.separate(candidates)
        });
        let (usable, unusable) = trying.await??;
        *settings = usable;
        left_out.extend(unusable);
        Ok(())
    }

    /// One attempt to start Postgres with `settings`. With `rewrite` they are not what the data directory's files say, and are written
    /// there first.
    async fn start_with(&self, postmaster: &mut Option<Postmaster>, settings: &[UserSetting], rewrite: bool) -> anyhow::Result<()> {
        let effective = settings::effective(settings);
        let mut line = command_line::command_line(&effective, self.requirements, &self.instance);
        for library in settings::SESSION_LIBRARIES {
            // The user's file will name it again once Postgres runs. That must not count when Postgres reads the file anew.
            let is_left_out = self.settings.iter().any(|setting| setting.name == library) && !effective.contains_key(library);
            if is_left_out {
                line.push(format!("{library}="));
            }
        }
        if self.hold_subscriptions {
            line.push("max_logical_replication_workers=0".into());
        }
        kill(postmaster).await;
        if rewrite {
            self.write_settings(settings).await?;
            let (data, owner) = (self.local.data(), self.local.owner());
            // A Postgres that was killed leaves this file, in which the new one's status will be looked for.
            spawn_blocking(move || owner.impersonate(|| drop(std::fs::remove_file(data.join("postmaster.pid"))))).await?;
            // An earlier attempt may have written WAL that nobody has streamed yet.
            line.extend(command_line::wal_keep_size(&effective));
        }
        let command = program::postmaster(self.config, self.local.owner(), &self.local.data(), &line)?;
        let started = Postmaster::start(command, &self.local.join("postgres.pid")).await;
        let postmaster = postmaster.insert(started.context("cannot start postgres")?);
        let deadline = Instant::now() + OPENING_PATIENCE;
        self.wait_for_pid_file(postmaster, Some(deadline), |text| !text.is_empty()).await?;
        if rewrite {
            // Postgres has read the settings. From here on the user changes, or resets, what the user wrote.
            self.write_file(AUTO_CONF, self.auto_conf.clone()).await?;
        }
        self.wait_for_pid_file(postmaster, Some(deadline), |text| status_line(text).is_some()).await?;
        self.wait_for_pid_file(postmaster, None, |text| status_line(text) == Some("ready")).await?;
        postmaster.set_ready();
        Ok(())
    }

    /// Stops a Postgres that nobody has used yet.
    async fn stop(&self, postmaster: &mut Option<Postmaster>) {
        if let Some(running) = postmaster {
            running.stop();
            // If it takes too long it is killed, which loses nothing either.
            let _ = timeout(STOP_PATIENCE, running.exited()).await;
        }
        kill(postmaster).await;
    }

    /// Reads `postmaster.pid` until `is_enough` of it is there. To connect before Postgres is ready would cost it a process and a line in
    /// its log each time.
    async fn wait_for_pid_file(
        &self,
        postmaster: &Postmaster,
        deadline: Option<Instant>,
        is_enough: impl Fn(&str) -> bool,
    ) -> anyhow::Result<()> {
        let pid_file = self.local.data().join("postmaster.pid");
        loop {
            // Not `tokio::fs::read`, which takes more than one blocking task: the file may be on compute_ctl's own mount.
            let path = pid_file.clone();
            let text = spawn_blocking(move || std::fs::read_to_string(path)).await?.unwrap_or_default();
            if is_enough(&text) {
                return Ok(());
            }
            if postmaster.is_over() {
                bail!("postgres did not start ({}): see its log", postmaster.exited().await);
            }
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                bail!("postgres has not opened its socket after {} seconds", OPENING_PATIENCE.as_secs());
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }

    async fn write_settings(&self, settings: &[UserSetting]) -> anyhow::Result<()> {
        let conf = (self.postgresql_conf)(&settings::configured(settings, self.instance.major));
        self.write_file("postgresql.conf", conf.into()).await?;
        let (path, owner) = (self.local.data().join(AUTO_CONF), self.local.owner());
        let auto_conf = settings::auto_conf(&settings::made_in(settings, Source::AlterSystem));
        // Not by `write_file`: a new file of that name would be kept for the next compute (`fuse::kept_files`), and this is not what the
        // user wrote.
        Ok(spawn_blocking(move || owner.impersonate(|| std::fs::write(path, auto_conf))).await??)
    }

    async fn write_file(&self, name: &'static str, content: Bytes) -> anyhow::Result<()> {
        let (data, owner) = (self.local.data(), self.local.owner());
        spawn_blocking(move || owner.impersonate(|| replace_file(&data, name, &content))).await?
    }

    /// Makes subscriptions safe before any of their workers can start.
    ///
    /// - Those that came with a new branch are disabled: they would use the same slot on the publisher as the branch that this one came
    ///   from, and take its changes away (hazard H-P6c).
    /// - A worker tells the publisher what is flushed, and the publisher forgets it. So that must mean the quorum, not the local disk
    ///   (hazard H-P6a). It does only with `synchronous_commit = on`, which is no subscription's default.
    pub async fn secure_subscriptions(&self, subscriptions: Subscriptions) -> anyhow::Result<()> {
        const SYNCHRONOUS: &str = "UPDATE pg_subscription SET subsynccommit = 'on' WHERE subsynccommit <> 'on';\n";
        const DISABLED: &str = "UPDATE pg_subscription SET subenabled = false, subslotname = NULL;\n";
        const UNSAFE: &str = "SELECT 'unsafe: ' || count(*) || '.' FROM pg_subscription WHERE subsynccommit <> 'on'";
        let is_inherited = subscriptions == Subscriptions::Inherited;
        let (disable, or_enabled) = if is_inherited { (DISABLED, " OR subenabled OR subslotname IS NOT NULL") } else { ("", "") };
        let output = self.single_user(&[], format!("{SYNCHRONOUS}{disable}{UNSAFE}{or_enabled};\n")).await?;
        if !output.contains("unsafe: 0.") {
            bail!("the cluster's subscriptions cannot be made safe: {output}");
        }
        Ok(())
    }

    /// Does what `mend` found in one database, and returns the indexes that stay unusable.
    pub async fn mend(&self, mending: &Mending) -> anyhow::Result<Vec<String>> {
        let mut unusable = mend::unusable_indexes(&self.single_user(&mending.names, mending.sql()).await?);
        if !unusable.is_empty() {
            unusable = mend::unusable_indexes(&self.single_user(&mending.names, mend::reindex(&unusable)).await?);
        }
        Ok(unusable)
    }

    /// Runs `sql` in single-user mode, with none of the user's settings, and returns what Postgres printed. The WAL that it writes is
    /// streamed with the rest when Postgres runs.
    async fn single_user(&self, databases: &[String], sql: String) -> anyhow::Result<String> {
        self.write_settings(&[]).await?;
        // Replication slots for logical decoding do not let it start without this one.
        let needed = settings::effective(self.settings.iter().filter(|setting| setting.name == "wal_level"));
        let mut line = command_line::command_line(&needed, self.requirements, &self.instance);
        // Nobody streams yet, and the segment with the boot record must stay until somebody does.
        line.extend(["synchronous_standby_names=", "wal_keep_size=1GB"].map(str::to_owned));
        // Prepared transactions keep their locks, and nobody can end one while this runs.
        line.push("lock_timeout=5s".into());
        let (config, owner, data, databases) = (self.config.clone(), self.local.owner(), self.local.data(), databases.to_vec());
        let running =
            spawn_blocking(move || single_user::run(|| program::single_user(&config, owner, &data, &line), &data, &databases, &sql));
        let outcome = running.await?;
        // Also after a failure, which need not prevent the start: what the user wrote would be lost.
        self.write_settings(&self.settings).await?;
        self.write_file(AUTO_CONF, self.auto_conf.clone()).await?;
        outcome
    }
}

/// Ends `postmaster` on a thread that may wait: a process that waits for a page dies only when the runtime has answered it.
async fn kill(postmaster: &mut Option<Postmaster>) {
    if let Some(running) = postmaster.take()
        && let Err(error) = spawn_blocking(move || drop(running)).await
    {
        tracing::error!(%error, "cannot kill postgres");
    }
}

/// What a postmaster says of itself in `postmaster.pid`, once it has opened its socket (`LOCK_FILE_LINE_PM_STATUS`, utils/pidfile.h).
fn status_line(pid_file: &str) -> Option<&str> {
    pid_file.lines().nth(7).map(str::trim).filter(|status| !status.is_empty())
}

/// Splits `host:port`, where an IPv6 address is in brackets. Postgres wants them apart, and the address without brackets.
fn split_address(address: &str) -> anyhow::Result<(String, u16)> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Ok((address.ip().to_string(), address.port()));
    }
    let split = address.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)));
    split.with_context(|| format!("listen_pg = '{address}' is no 'host:port'"))
}

#[cfg(test)]
mod tests {
    use types::PgTimelineId;

    use super::*;
    use crate::testing::Stock;

    #[test]
    fn addresses_as_postgres_wants_them() {
        assert_eq!(split_address("127.0.0.1:5432").unwrap(), ("127.0.0.1".into(), 5432));
        assert_eq!(split_address("[::1]:5432").unwrap(), ("::1".into(), 5432));
        assert_eq!(split_address("localhost:1").unwrap(), ("localhost".into(), 1));
        assert!(split_address("localhost").is_err() && split_address("localhost:99999").is_err());
    }

    /// Settings that the user wrote are kept for the next compute from the file: it must not stay as single-user mode needs it.
    #[tokio::test(flavor = "multi_thread")]
    async fn failed_mending_leaves_the_users_settings() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let auto_conf = "# mine\nwork_mem = '7MB'\n";
        let mut nowhere = Mending::default();
        nowhere.names.push("no_such_database".into());
        assert!(stock.launch(auto_conf).mend(&nowhere).await.is_err());
        assert_eq!(std::fs::read_to_string(stock.local.data().join(AUTO_CONF)).unwrap(), auto_conf);
    }

    /// A library whose worker crashes Postgres passes every trial.
    #[tokio::test(flavor = "multi_thread")]
    async fn libraries_can_be_left_out_untried() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let auto_conf = "shared_preload_libraries = 'auto_explain'\n";
        let mut launch = stock.launch(auto_conf);
        launch.leave_out_libraries = true;
        launch.hold_subscriptions = true;
        let mut postmaster = None;
        let launched = launch.start(&mut postmaster).await.unwrap();
        assert_eq!(launched.left_out.len(), 1, "{launched:?}");
        assert!(postmaster.as_ref().is_some_and(|postmaster| postmaster.ready_since().is_some()));
        let sql = "SELECT 'libraries: ' || current_setting('shared_preload_libraries'), current_setting('max_logical_replication_workers')";
        let shown = stock.connect("postgres").await.query(sql).await.unwrap();
        assert_eq!(shown, [[Some("libraries: ".to_owned()), Some("0".to_owned())]]);
        assert_eq!(std::fs::read_to_string(stock.local.data().join(AUTO_CONF)).unwrap(), auto_conf, "the user's text stays");
    }

    /// All that stock Postgres lets a cluster's owner do, and that once kept it from starting again.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_depends_on_nothing_that_an_owner_may_change() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let mut postmaster = None;
        stock.launch("").start(&mut postmaster).await.unwrap();
        let mut client = stock.connect("postgres").await;
        for sql in [
            "CREATE SUBSCRIPTION s CONNECTION 'dbname=nowhere' PUBLICATION p WITH (connect = false)",
            "ALTER DATABASE template1 IS_TEMPLATE false",
            "DROP DATABASE template1",
            "ALTER DATABASE template0 IS_TEMPLATE false",
            "DROP DATABASE template0",
            "CREATE ROLE boss SUPERUSER LOGIN",
            "ALTER SYSTEM SET default_transaction_read_only = on",
            "ALTER SYSTEM SET statement_timeout = '1ms'",
            "ALTER SYSTEM SET shared_preload_libraries = 'no_such_library'",
            "ALTER SYSTEM SET session_preload_libraries = 'neither_this_one'",
            "ALTER SYSTEM SET hba_file = '/nowhere'",
            "ALTER SYSTEM SET work_mem = '7MB'",
            "ALTER ROLE postgres NOLOGIN",
        ] {
            client.query(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
        drop(client);
        stock.launch("").stop(&mut postmaster).await;

        let file = stock.local.data().join(AUTO_CONF);
        let auto_conf = std::fs::read_to_string(&file).unwrap();
        assert!(auto_conf.contains("no_such_library"), "{auto_conf}");
        let launch = stock.launch(&auto_conf);
        launch.secure_subscriptions(Subscriptions::Inherited).await.unwrap();
        let launched = launch.start(&mut postmaster).await.unwrap();
        assert_eq!(launched.role.as_deref(), Some(access::OWN_ROLE));
        let left_out: Vec<&str> = launched.left_out.iter().map(|left_out| left_out.setting.name.as_str()).collect();
        assert_eq!(left_out, ["session_preload_libraries", "shared_preload_libraries"], "{launched:?}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), auto_conf, "the user's text stays");
        let client = access::connect(&Socket { address: stock.local.socket(5432), major: crate::testing::major() }, access::OWN_ROLE)
            .await
            .unwrap()
            .query("SHOW work_mem")
            .await
            .unwrap();
        assert_eq!(client, [[Some("7MB".to_owned())]]);
        launch.stop(&mut postmaster).await;
        let output =
            launch.single_user(&[], "SELECT 'enabled: ' || count(*) || '.' FROM pg_subscription WHERE subenabled\n".into()).await.unwrap();
        assert!(output.contains("enabled: 0."), "{output}");
    }
}
