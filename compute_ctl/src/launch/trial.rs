//! Trial starts without data. They show whether Postgres takes some settings: a library may be
//! missing or crash, there may be too little memory, a value may be known only on another machine.
//!
//! Postgres is started in a data directory that has nothing but what a start reads before recovery:
//! it reads its settings, loads libraries, takes its memory, opens its socket, and then writes
//! `postmaster.opts`. Real data is never touched. One start takes some 30 ms.

use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

use crate::Config;
use crate::configuration::parameters::{Instance, Requirements};
use crate::configuration::settings::{self, AUTO_CONF, Source, UserSetting};
use crate::configuration::{access, command_line};
use crate::files::data_directory;
use crate::launch::culprits::{self, Outcome, Step};
use crate::postgres::owner::{Owner, replace_file};
use crate::postgres::{postmaster, program};

/// A library may take its time, but one that waits for ever is no better than one that fails.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How often a trial start is polled.
const POLL: Duration = Duration::from_millis(1);

/// A scratch data directory for trial starts. It is deleted when this is dropped.
pub struct Trials {
    config: Config,
    owner: Owner,
    directory: PathBuf,
    log: PathBuf,
    instance: Instance,
    requirements: Requirements,
}

impl Trials {
    /// Makes a data directory without data in `directory`, for the cluster that the control file
    /// `control` describes. `log` is a file that Postgres cannot reach.
    pub fn prepare(
        config: &Config,
        owner: Owner,
        directory: PathBuf,
        log: PathBuf,
        control: &[u8],
        requirements: Requirements,
    ) -> anyhow::Result<Trials> {
        let major = pgformat::control::ControlFile::decode(control)?.major;
        fs::create_dir(&directory)?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        if owner.is_other_user {
            chown(&directory, Some(owner.uid), Some(owner.gid))?;
        }

        owner.impersonate(|| -> anyhow::Result<()> {
            for name in data_directory::DIRECTORIES.iter().copied().chain(["pg_wal"]) {
                fs::DirBuilder::new().mode(0o700).create(directory.join(name))?;
            }
            replace_file(&directory, "PG_VERSION", format!("{major}\n").as_bytes())?;
            replace_file(&directory.join("global"), "pg_control", control)?;
            for (name, content) in access::configuration(&config.superuser, None) {
                replace_file(&directory, &name, content.as_bytes())?;
            }
            Ok(())
        })?;

        let instance = Instance {
            major,
            data_directory: directory.clone(),
            listen_addresses: String::new(),
            port: 5432,
            socket_directory: ".".into(),
            standby_name: "none".into(),
            connections: config.limits.connections,
        };
        Ok(Trials { config: config.clone(), owner, directory, log, instance, requirements })
    }

    /// Finds the `settings` with which Postgres does not start. Returns the index of each, with
    /// Postgres's message.
    pub fn culprits(&self, settings: &[UserSetting]) -> anyhow::Result<Vec<(usize, String)>> {
        let mut outcomes = Vec::new();
        loop {
            match culprits::next(settings.len(), &outcomes) {
                Step::Try(selection) => {
                    let selected: Vec<UserSetting> =
                        selection.into_iter().map(|index| settings[index].clone()).collect();
                    outcomes.push(self.start(&selected)?);
                }
                Step::Found(culprits) => return Ok(culprits),
                Step::Unrelated(reason) => {
                    bail!("postgres does not start, whatever its settings: {reason}")
                }
            }
        }
    }

    /// Starts Postgres with `settings`, and ends it.
    fn start(&self, settings: &[UserSetting]) -> anyhow::Result<Outcome> {
        self.write_settings(settings)?;
        let effective = settings::effective(settings);
        let mut line = command_line::command_line(&effective, self.requirements, &self.instance);
        line.extend(
            [
                "log_min_messages=warning",
                "log_line_prefix=",
                "log_destination=stderr",
                "lc_messages=C",
            ]
            .map(str::to_owned),
        );

        let ended = self.wait_for_start(&line)?;
        if self.has_started() {
            return Ok(Ok(()));
        }

        let log = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        Ok(Err(match ended {
            Some(status) => {
                summary(&log).unwrap_or_else(|| format!("it exited without a message ({status})"))
            }
            None => format!("it was not ready after {} seconds", TIMEOUT.as_secs()),
        }))
    }

    fn write_settings(&self, settings: &[UserSetting]) -> anyhow::Result<()> {
        let directory = &self.directory;
        let postgresql_conf =
            settings::postgresql_conf(&settings::configured(settings, self.instance.major));
        let auto_conf = settings::auto_conf(&settings::made_in(settings, Source::AlterSystem));
        self.owner.impersonate(|| -> anyhow::Result<()> {
            for stale in ["postmaster.opts", "postmaster.pid"] {
                let _ = fs::remove_file(directory.join(stale));
            }
            replace_file(directory, "postgresql.conf", postgresql_conf.as_bytes())?;
            replace_file(directory, AUTO_CONF, auto_conf.as_bytes())
        })
    }

    /// Runs a postmaster until it has started or ended, or takes too long. Returns its exit status
    /// if it ended by itself.
    fn wait_for_start(&self, line: &[String]) -> anyhow::Result<Option<ExitStatus>> {
        let mut command = program::postmaster(&self.config, self.owner, &self.directory, line)?;
        let mut child = command
            .stderr(Stdio::from(File::create(&self.log)?))
            .spawn()
            .context("cannot run postgres")?;

        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Some(status));
            }
            if self.has_started() || Instant::now() > deadline {
                postmaster::end_child(&mut child)?;
                return Ok(None);
            }
            std::thread::sleep(POLL);
        }
    }

    /// Whether the start got as far as writing `postmaster.opts`. This stays true after Postgres
    /// has exited, which even a good start soon does, since it has no data to recover.
    fn has_started(&self) -> bool {
        self.directory.join("postmaster.opts").exists()
    }
}

impl Drop for Trials {
    fn drop(&mut self) {
        // The next start removes any leftovers.
        let _ = fs::remove_dir_all(&self.directory);
        let _ = fs::remove_file(&self.log);
    }
}

/// The lines of a log that say why Postgres ended: the first one about a setting, and the last
/// fatal one.
///
/// Not every line about a setting names a parameter ("SSL is not supported by this build"). But if
/// the last line only blames the file, the reason stands before it. The trial's files are never
/// named: the user did not write them, and they are gone by now.
fn summary(log: &str) -> Option<String> {
    let levels = ["FATAL: ", "PANIC: ", "ERROR: ", "LOG: ", "WARNING: ", "HINT: ", "DETAIL: "];
    let text = |line: &str| {
        without_location(
            levels.iter().find_map(|level| line.strip_prefix(level)).unwrap_or(line).trim(),
        )
    };

    let lines: Vec<&str> = log
        .lines()
        .filter(|line| !line.trim().is_empty() && !line.starts_with(char::is_whitespace))
        .collect();
    let last = lines
        .iter()
        .rfind(|line| line.starts_with("FATAL: ") || line.starts_with("PANIC: "))
        .or(lines.last())?;

    let is_remark = |line: &str| line.starts_with("HINT: ") || line.starts_with("DETAIL: ");
    let names_parameter = lines.iter().find(|line| line.contains("parameter \""));
    let blames_file = last.contains("contains errors");
    let first =
        names_parameter.or_else(|| lines.iter().find(|line| blames_file && !is_remark(line)));

    Some(match first {
        Some(first) if blames_file => text(first),
        Some(first) if first != last => format!("{}; {}", text(first), text(last)),
        _ => text(last),
    })
}

/// A message of Postgres without its `in file "PATH" line N`.
fn without_location(message: &str) -> String {
    let parts = message
        .split_once(" in file \"")
        .and_then(|(before, rest)| Some((before, rest.split_once("\" line ")?.1)));
    match parts {
        Some((before, after)) => {
            format!("{before}{}", after.trim_start_matches(|letter: char| letter.is_ascii_digit()))
        }
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_is_quoted_briefly() {
        let log = "LOG:  invalid value for parameter \"huge_pages\": \"maybe\"\nHINT:  Available \
                   values: off, on, try.\nFATAL:  configuration file \"/x/postgresql.conf\" \
                   contains errors\n";
        assert_eq!(summary(log).unwrap(), "invalid value for parameter \"huge_pages\": \"maybe\"");

        let log = "FATAL:  could not access file \"no_such_library\": No such file or \
                   directory\nLOG:  database system is shut down\n";
        assert_eq!(
            summary(log).unwrap(),
            "could not access file \"no_such_library\": No such file or directory"
        );

        assert_eq!(summary("postgres: too much\n").unwrap(), "postgres: too much");
        let log = "LOG:  SSL is not supported by this build\nFATAL:  configuration file \
                   \"/x/postgresql.conf\" contains errors\n";
        assert_eq!(summary(log).unwrap(), "SSL is not supported by this build");
        assert_eq!(summary("\n"), None);
    }

    #[test]
    fn stock_postgres_tells_which_settings_it_cannot_have() {
        let files = crate::testing::stock_initdb();
        let dir = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir()
            .unwrap();
        let owner = Owner::find("postgres").unwrap();
        let control = files.snapshot().control_file;
        let config = crate::testing::config(dir.path());
        let trials = Trials::prepare(
            &config,
            owner,
            dir.path().join("trial"),
            dir.path().join("log"),
            &control,
            Requirements::default(),
        )
        .unwrap();

        let setting = |source, name: &str, value: &str| UserSetting {
            source,
            name: name.into(),
            value: value.into(),
        };
        let settings = vec![
            setting(Source::Configuration, "work_mem", "64MB"),
            setting(Source::Configuration, "random_page_cost", "cheap"),
            setting(Source::Configuration, "wrok_mem", "64MB"),
            setting(Source::Configuration, "too.many.dots", "1"),
            setting(Source::AlterSystem, "shared_buffers", "4TB"),
            setting(Source::AlterSystem, "shared_preload_libraries", "no_such_library"),
            setting(Source::AlterSystem, "max_connections", "30"),
            setting(Source::AlterSystem, "superuser_reserved_connections", "30"),
            setting(Source::AlterSystem, "log_min_messages", "panic"),
        ];

        let culprits = trials.culprits(&settings).unwrap();
        let reasons: Vec<(&str, &str)> = culprits
            .iter()
            .map(|(index, reason)| (settings[*index].name.as_str(), reason.as_str()))
            .collect();

        assert_eq!(reasons.len(), 6, "{reasons:?}");
        assert!(
            reasons.iter().all(|(_, words)| !words.contains(".conf")),
            "the user has never seen the trial's files: {reasons:?}"
        );
        for (name, word) in [
            ("shared_buffers", "memory"),
            ("shared_preload_libraries", "no_such_library"),
            ("random_page_cost", "cheap"),
        ] {
            assert!(
                reasons.iter().any(|(other, words)| *other == name && words.contains(word)),
                "{name}: {reasons:?}"
            );
        }
    }
}
