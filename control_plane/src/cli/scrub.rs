//! `varve scrub`

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use jiff::Timestamp;
use wire::scrub;

use crate::cli::{Options, Session, print, print_json, warn};

const PATH: &str = "/v1/scrub";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the pageserver may be away. It goes on with the scrub after a restart or a failover.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `varve scrub`.
#[derive(Args)]
pub struct Scrub {
    /// Show the newest scrub and all known damage, and start none.
    #[arg(long)]
    status: bool,
}

impl Scrub {
    /// Runs the command.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        let session = Session::open(options)?;
        let scrub = if self.status {
            session.wait(session.api.get(PATH, &[]))?
        } else {
            scrub_and_repair(&session)?
        };

        if options.json {
            print_json(&scrub)?;
        } else {
            describe(&scrub)?;
        }
        let is_well = scrub.damaged.is_empty() && scrub.trouble.is_none();
        Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Runs a scrub. If the backups have what it finds damaged, a second one confirms that repair.
fn scrub_and_repair(session: &Session) -> anyhow::Result<scrub::Scrub> {
    let run = || follow(session, session.wait(session.api.post(PATH, &()))?);
    let first = run()?;
    if first.damaged.is_empty() {
        return Ok(first);
    }
    match session.block_on(session.api.post::<Vec<String>>("/v1/scrub/repair", &())) {
        Ok(keys) if !keys.is_empty() => {
            let mut second = run()?;
            let is_gone =
                |old: &scrub::Damage| second.damaged.iter().all(|new| new.object != old.object);
            let message = String::from("the backup's copy has taken its place");
            let replaced = first.damaged.into_iter().filter(is_gone);
            let replaced = replaced.map(|old| scrub::Damage { message: message.clone(), ..old });
            second.repaired.extend(replaced.chain(first.repaired));
            return Ok(second);
        }
        Err(error) if !error.is_not_found() => {
            warn(format_args!("the backups cannot be used: {error}"))
        }
        _ => {}
    }
    Ok(first)
}

/// Waits for the end of a scrub, and shows its progress.
fn follow(session: &Session, mut scrub: scrub::Scrub) -> anyhow::Result<scrub::Scrub> {
    let bar =
        if std::io::stderr().is_terminal() { ProgressBar::new(0) } else { ProgressBar::hidden() };
    bar.set_style(ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} left")?);

    let mut answered_at = Instant::now();
    let mut told = None;
    while scrub.is_running {
        std::thread::sleep(POLL_INTERVAL);
        let poll = async {
            let now: scrub::Scrub = session.api.get(PATH, &[]).await?;
            // A pageserver that died at once has not saved that the scrub began.
            if now.number < scrub.number { session.api.post(PATH, &()).await } else { Ok(now) }
        };
        match session.block_on(poll) {
            Ok(now) => (scrub, answered_at) = (now, Instant::now()),
            Err(_) if answered_at.elapsed() < RETURN_TIMEOUT => {}
            Err(error) => return Err(error.into()),
        }

        bar.set_length(scrub.total_bytes.max(scrub.bytes));
        bar.set_position(scrub.bytes);
        if let Some(trouble) = scrub.trouble.as_ref().filter(|new| told.as_ref() != Some(*new)) {
            bar.suspend(|| warn(format_args!("still waiting: {trouble}")));
            told = Some(trouble.clone());
        }
    }

    bar.finish_and_clear();
    Ok(scrub)
}

fn describe(scrub: &scrub::Scrub) -> anyhow::Result<()> {
    for (word, findings) in [("repaired", &scrub.repaired), ("DAMAGED ", &scrub.damaged)] {
        for damage in findings {
            print(format_args!("{word}  {}: {}", damage.object, damage.message))?;
        }
    }

    let objects = scrub.objects;
    let bytes = BinaryBytes(scrub.bytes);
    let finished_at = scrub.finished_at.and_then(|at| Timestamp::from_second(at as i64).ok());
    let state = match finished_at {
        _ if scrub.is_running => {
            format!("A scrub has read {bytes} of about {} so far", BinaryBytes(scrub.total_bytes))
        }
        Some(at) => format!("The scrub that ended at {at} has read {objects} objects, {bytes}"),
        None => return print("No scrub has run yet. 'varve scrub' runs one now."),
    };
    let damaged = scrub.damaged.len();
    let repaired = scrub.repaired.len();
    print(format_args!("{state}: {damaged} damaged, {repaired} repaired."))?;

    if let Some(trouble) = &scrub.trouble {
        print(format_args!("It does not advance, and keeps trying: {trouble}"))?;
    }
    if damaged > 0 {
        print("Put backup copies in place of the damaged objects, then run 'varve scrub' again.")?;
    }
    Ok(())
}
