//! `varve store check`: tells whether an object store is fit for Varve, and how fast it is.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use backup::Access;
use bucket::Credentials;
use bucket::conformance::CHECKS;
use bucket::speed::{self, Bandwidth, Delay, LARGE_BYTES, STREAMS, Speed};
use clap::Args;
use indicatif::BinaryBytes;
use serde::Serialize;
use types::HasCause as _;

use crate::cli::backup_source::Secrets;
use crate::cli::{Options, block_on, print, print_json};

/// Check that an object store does all that Varve relies on, and measure its speed.
///
/// This needs no cluster, and disturbs none: it works in folders of its own below check/ and
/// probe/, and empties them again. It makes about 2,500 requests, and moves 85 MiB each way. The
/// exit code is 1 if a check fails.
#[derive(Args)]
pub struct Check {
    /// The object store.
    #[arg(value_name = "s3://...|DIR")]
    object_store: String,
    /// Take the credentials from this file, as 'varve backup set' does
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Report {
    object_store: String,
    ok: bool,
    checks: Vec<Outcome>,
    /// Absent if a check has failed.
    speed: Option<Speed>,
}

#[derive(Serialize)]
struct Outcome {
    check: &'static str,
    ok: bool,
    message: Option<String>,
}

impl Check {
    /// Runs the command.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        let secrets = Secrets { credentials_file: self.credentials_file, key_file: None };
        let Access { url, credentials, .. } = secrets.access(&self.object_store)?;
        let mut made = None;
        if let Some(folder) = url.strip_prefix("file://") {
            ensure!(Path::new(folder).is_dir(), "{folder} is missing, or is not a folder");
            made = Some(Path::new(folder).join(bucket::TEMPORARY)).filter(|path| !path.exists());
        }
        let say = |line: String| if options.json { Ok(()) } else { print(line) };
        let report = block_on(examine(url, credentials, say));
        // It is private to this user, and the cluster may run as another.
        if let Some(made) = made {
            let _ = std::fs::remove_dir(made);
        }
        let report = report?;

        if options.json {
            print_json(&report)?;
        } else if let Some(speed) = report.speed {
            print(describe(speed))?;
        } else {
            print("Do not use this store for a cluster: it could lose data there.")?;
        }
        Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

async fn examine(
    url: String,
    credentials: Option<Credentials>,
    say: impl Fn(String) -> anyhow::Result<()>,
) -> anyhow::Result<Report> {
    let bucket = bucket::open_with(&url, credentials.as_ref()).await?;
    let folder = format!("check/{:016x}/", rand::random::<u64>());
    bucket.list(&folder, 1).await?;
    say(format!("Checking {}, below {folder}", bucket.address()))?;

    let mut checks = Vec::new();
    for (check, number) in CHECKS.iter().zip(1..) {
        let message = match check.run(&*bucket, &format!("{folder}{number}/")).await {
            // An outage says nothing about the store's promises.
            Err(error) if error.known_cause().is_some() => return Err(error.into()),
            outcome => outcome.err().map(|error| error.to_string()),
        };
        say(match &message {
            None => format!("ok      {}", check.promise),
            Some(message) => format!("FAILED  {}: {message}", check.promise),
        })?;
        checks.push(Outcome { check: check.promise, ok: message.is_none(), message });
    }

    let ok = checks.iter().all(|check| check.ok);
    let mut speed = None;
    if ok {
        say("\nMeasuring its speed from this machine".into())?;
        // Some stores keep the folders of the checks, and take no object with such a name.
        let own = format!("{folder}speed/");
        speed = Some(speed::measure(&*bucket, &own).await.context("the measurement fails")?);
    }
    for own in ["check/", "probe/"] {
        bucket.remove_empty_folders(own).await?;
    }
    Ok(Report { object_store: url, ok, checks, speed })
}

fn describe(speed: Speed) -> String {
    let delay = |what: &str, Delay { median_ms, slowest_ms }| {
        format!("{what:<18}{median_ms:.1} ms in the median, {slowest_ms:.1} ms at most")
    };
    let bandwidth = |streams: usize, Bandwidth { upload, download }| {
        let what = format!("{streams} × {} MiB", LARGE_BYTES >> 20);
        format!("{what:<18}{}/s up, {}/s down", BinaryBytes(upload), BinaryBytes(download))
    };
    [
        delay("write 8 KiB", speed.put),
        delay("read 8 KiB", speed.get),
        delay("list", speed.list),
        bandwidth(1, speed.one_stream),
        bandwidth(STREAMS, speed.many_streams),
    ]
    .join("\n")
}
