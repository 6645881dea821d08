//! `varve backup`

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use backup::Access;
use clap::{Args, Subcommand};
use control::backups::hold::{Resume, Resumed};
use control::backups::{BackUpNow, BackupEntry, BackupStatus, SetBackups};
use indicatif::BinaryBytes;
use node::processes::api_client::CallError;

use crate::cli::backup_restore::show_bytes;
use crate::cli::backup_source::{self, Secrets};
use crate::cli::backup_verify::Verify;
use crate::cli::duration::{self, Choice};
use crate::cli::progress::Display;
use crate::cli::{
    Options, Session, block_on, confirm, moment, print, print_json, print_table, warn,
};

const PATH: &str = "/v1/backup";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the control plane may be away. The backup goes on after a restart or a failover.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `varve backup`.
#[derive(Subcommand)]
pub enum Backup {
    /// Back the cluster up to a second store from now on, or change how.
    ///
    /// What is not given stays as it is. Only the credentials do not count for another store.
    Set {
        /// The store: s3://BUCKET/PREFIX, or a folder that all nodes share.
        #[arg(value_name = "s3://...|DIR")]
        store: String,
        /// The time from one backup to the next [default: 5m]
        #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
        every: Option<u64>,
        /// For how long they are kept [default: 30d]
        #[arg(long, value_name = "DURATION|forever")]
        #[arg(value_parser = duration::seconds_or("forever"))]
        keep: Option<Choice>,
        #[command(flatten)]
        secrets: Secrets,
    },
    /// Make a backup, and wait for it. It goes on if this command is interrupted.
    Now {
        /// Copy everything again, for example after 'varve backup verify' has found damage.
        #[arg(long)]
        full: bool,
    },
    /// List the backups.
    List(Place),
    /// Restore a backup as a temporary cluster on this machine, and run amcheck there.
    ///
    /// The exit code is 1 if something is damaged. With --project, only that is checked, and
    /// the objects of the first project.
    Verify {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        verify: Verify,
    },
    /// Turn on what a restore has left off, once the original is gone. Endpoints are restarted.
    ///
    /// That is backups and their pruning, refreshes, following, expiry, scheduled snapshots,
    /// subscriptions and pg_cron. With --project, only that project's.
    Resume {
        /// Even if the original seems to run, or if subscriptions may miss changes.
        #[arg(long)]
        force: bool,
    },
    /// Make no more backups. Those that exist stay in their store.
    Off,
}

/// Whose backups are meant.
#[derive(Args)]
pub struct Place {
    /// Their store. With it, no cluster is needed [default: that of this cluster]
    #[arg(value_name = "s3://...|DIR")]
    store: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
}

impl Place {
    fn access(&self, options: &Options) -> anyhow::Result<Access> {
        if let Some(store) = &self.store {
            return self.secrets.access(store);
        }
        ensure!(
            options.api().is_none(),
            "on this machine, name the store of the backups and their key"
        );
        let session = Session::open(options)?;
        let own: Access = session.wait(session.api.get("/v1/backup/access", &[]))?;
        // Whether the saved key is the right one is worth a check too.
        let given = self.secrets.access(&own.url)?;
        Ok(Access {
            key: given.key.or(own.key),
            credentials: given.credentials.or(own.credentials),
            ..own
        })
    }
}

impl Backup {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        match self {
            Backup::Verify { place, verify } => return verify.run(place.access(options)?, options),
            Backup::Set { store, every, keep, secrets } => {
                set(&store, every, keep, &secrets, options)
            }
            Backup::Now { full } => now(full, options),
            Backup::List(place) => list(&place, options),
            Backup::Resume { force } => resume(force, options),
            Backup::Off => {
                let session = Session::open(options)?;
                session.wait(session.api.delete(PATH))?;
                if options.json {
                    print("{}")
                } else {
                    print("Backups are off. Those that exist stay in their store.")
                }
            }
        }
        .map(|()| ExitCode::SUCCESS)
    }
}

fn set(
    store: &str,
    every_seconds: Option<u64>,
    keep: Option<Choice>,
    secrets: &Secrets,
    options: &Options,
) -> anyhow::Result<()> {
    let session = Session::open(options)?;
    confirm::ask(options, || {
        let before = session.block_on(session.api.get::<BackupStatus>(PATH, &[])).ok();
        let shorter = keep
            .and_then(|keep| keep.0)
            .filter(|new| before.is_some_and(|old| old.keep_seconds.is_none_or(|old| *new < old)));
        Ok(shorter.map(|new| {
            format!("This deletes the backups that are older than {}.", duration::in_words(new))
        }))
    })?;

    let new_key = secrets.make_key()?;
    let keep_seconds = keep.map(|keep| keep.0.unwrap_or_default());
    let outcome = secrets.access(store).and_then(|Access { url, credentials, key }| {
        let new = SetBackups { url, every_seconds, keep_seconds, key, credentials };
        session.wait(session.api.put::<BackupStatus>(PATH, &new))
    });
    // Without an answer, the key may be in use.
    let is_refusal = |error: &anyhow::Error| error.downcast_ref().is_none_or(CallError::is_final);
    match new_key {
        Some(file) if outcome.as_ref().is_err_and(is_refusal) => {
            std::fs::remove_file(file)?;
            warn(format_args!("there is no file {}, so a new key was tried", file.display()));
        }
        Some(file) => warn(format_args!(
            "{} has a new key. Keep a copy away from this cluster: without it, no backup can be \
             restored",
            file.display()
        )),
        None => {}
    }
    let status = outcome?;
    if !status.encrypted {
        backup_source::warn_of_missing_key();
        if status.url.starts_with("file://") && !nix::unistd::geteuid().is_root() {
            warn("the superusers of all branches can read that folder: use --key-file");
        }
    }
    if options.json {
        return print_json(&status);
    }
    let next = if status.on_hold {
        "They are on hold until 'varve backup resume'"
    } else {
        "One begins now, and 'varve backup now' waits for one"
    };
    print(format_args!("{}. {next}.", settings_in_words(&status)))
}

fn settings_in_words(status: &BackupStatus) -> String {
    format!(
        "{} go to {} every {}, and are kept {}",
        if status.encrypted { "Encrypted backups" } else { "Backups" },
        status.url,
        duration::in_words(status.every_seconds).trim_start_matches("1 "),
        status
            .keep_seconds
            .map_or("for ever".into(), |keep| format!("for {}", duration::in_words(keep)))
    )
}

/// How the backups stand, for `varve status`.
pub fn in_words(status: &BackupStatus) -> String {
    let state = match status.good_until {
        _ if status.on_hold => "They are on hold".into(),
        Some(time) if !status.failures.is_empty() => {
            format!(
                "The last one is not whole, and the newest commits in one are of {}",
                moment::in_words(time)
            )
        }
        Some(time) => format!(
            "The last good one has all commits up to {}, {} ago",
            moment::in_words(time),
            duration::in_words(status.age_seconds.max(1))
        ),
        None => "None is whole yet".into(),
    };
    let running = status.progress.map(|(done, total)| {
        format!(" One is under way: {} of {}.", BinaryBytes(done), BinaryBytes(total))
    });
    format!("{}. {state}.{}", settings_in_words(status), running.unwrap_or_default())
}

fn now(full: bool, options: &Options) -> anyhow::Result<()> {
    let session = Session::open(options)?;
    let mut status: BackupStatus =
        session.wait(session.api.post("/v1/backup/now", &BackUpNow { full }))?;
    let request = status.requested;
    let display = Display::new()?;
    let mut answered_at = Instant::now();
    while status.answered < request {
        std::thread::sleep(POLL_INTERVAL);
        match session.block_on(session.api.get(PATH, &[])) {
            Ok(now) => (status, answered_at) = (now, Instant::now()),
            Err(error) if !error.is_final() && answered_at.elapsed() < RETURN_TIMEOUT => {}
            Err(error) => return Err(error.into()),
        }
        ensure!(
            status.requested >= request && !status.on_hold,
            "the backups were changed meanwhile"
        );
        let (done, total) = status.progress.unwrap_or_default();
        show_bytes(&display, done, total);
    }
    drop(display);

    if options.json {
        print_json(&status)?;
    }
    match status.good_until.filter(|_time| status.failures.is_empty()) {
        Some(_) if options.json => Ok(()),
        Some(time) => print(format_args!(
            "The backup in {} has all commits up to {}.",
            status.url,
            moment::in_words(time)
        )),
        None => bail!("the backup is not whole: {}", status.failures.join("; ")),
    }
}

fn list(place: &Place, options: &Options) -> anyhow::Result<()> {
    let all: Vec<BackupEntry> = if place.store.is_some() {
        let access = place.access(options)?;
        let names =
            block_on(async { Ok(backup_source::open(&access).await?.records(usize::MAX).await?) })?;
        ensure!(!names.is_empty(), "there is no backup in {}", access.url);
        names.into_iter().rev().map(Into::into).collect()
    } else {
        let session = Session::open(options)?;
        let status: BackupStatus = session.wait(session.api.get(PATH, &[]))?;
        status.failures.iter().for_each(warn);
        session.wait(session.api.get("/v1/backups", &[]))?
    };
    if options.json {
        return print_json(&all);
    }

    let row = |entry: &BackupEntry| {
        let lacks = [(entry.missing_projects, "missing"), (entry.outdated_projects, "older")];
        let lacks = Vec::from_iter(
            lacks
                .iter()
                .filter(|(count, _)| *count > 0)
                .map(|(count, how)| format!("{count} {how}")),
        );
        vec![
            moment::in_words(entry.ended_at),
            moment::in_words(entry.good_until),
            BinaryBytes(entry.copied_bytes).to_string(),
            if lacks.is_empty() { "all".into() } else { lacks.join(", ") },
        ]
    };
    print_table(
        &["ENDED", "HAS ALL COMMITS UP TO", "ADDED", "PROJECTS"],
        &Vec::from_iter(all.iter().map(row)),
    )
}

fn resume(force: bool, options: &Options) -> anyhow::Result<()> {
    let session = Session::open(options)?;
    confirm::ask(options, || {
        Ok(Some(
            "If the original still runs, this takes changes away from its subscriptions, runs its \
             jobs a second time, and ends its backups."
                .into(),
        ))
    })?;
    let wanted = Resume { project: options.named_project().map(Into::into), force };
    let resumed: Resumed = session.wait(session.api.post("/v1/backup/resume", &wanted))?;
    resumed.warnings.iter().for_each(warn);
    if options.json {
        return print_json(&resumed);
    }
    let mut names = Vec::from_iter(resumed.projects.iter().map(|name| format!("'{name}'")));
    names.extend(resumed.backups.then(|| "the backups".into()));
    if names.is_empty() {
        print("Nothing was turned on. 'varve status' names what is on hold, if anything is.")
    } else {
        print(format_args!("No longer on hold: {}.", names.join(", ")))
    }
}
