//! `varve promote`

use anyhow::ensure;
use clap::Args;
use control::imports::promotion::{self, Promoted};
use control::postgres::promotion_findings::{PromotionCheck, PromotionEffect, PromotionFinding};

use crate::cli::import::named_project;
use crate::cli::{Options, Session, print, print_json, project_path, warn};

/// Options of `varve promote`.
#[derive(Args)]
pub struct Promote {
    /// The project [default: that of --project]
    #[arg(value_name = "PROJECT")]
    name: Option<String>,
    /// Also if the source is running, or has not stopped cleanly. Its later commits are left
    /// behind.
    #[arg(long)]
    force: bool,
    /// Only say what would break, while the source still runs. The exit code is 1 if
    /// something would, or could not be checked.
    #[arg(long, conflicts_with = "force")]
    check: bool,
    /// With --check: findings that you have dealt with, and that count as notes.
    #[arg(long, value_name = "CODE", value_delimiter = ',', requires = "check")]
    accept: Vec<String>,
}

fn check(session: &Session, project: &str, accepted: &[String], json: bool) -> anyhow::Result<()> {
    let path = format!("{}/promote/check", project_path(project)?);
    let check: PromotionCheck = session.wait(session.api.post(&path, &()))?;
    let is_unused = |code: &&String| check.findings.iter().all(|one| one.code != **code);
    for code in accepted.iter().filter(is_unused) {
        warn(format_args!("no finding has the code '{code}'"));
    }
    let check = check.accepting(accepted);
    if json {
        print_json(&check)?;
    } else {
        for finding in &check.findings {
            let label = match finding.effect {
                PromotionEffect::Breaks => "BREAKS",
                PromotionEffect::Unknown => "UNKNOWN",
                PromotionEffect::Note => "note",
            };
            let PromotionFinding { code, message, advice, .. } = finding;
            print(format_args!("{label:8}{code}: {message}.\n{:8}{advice}.", ""))?;
        }
        if check.is_ready {
            print(format_args!("Nothing was found that a promotion of '{project}' would break."))?;
        }
    }
    ensure!(
        check.is_ready,
        "a promotion of '{project}' would break something, or could not be checked fully. Each \
         finding says what to do, and --accept CODE sets one aside"
    );
    Ok(())
}

impl Promote {
    /// Returns once `main` can be written.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = self.name.as_deref().map_or_else(|| named_project(options), Ok)?;
        let session = Session::open(options)?;
        if self.check {
            return check(&session, project, &self.accept, options.json);
        }
        let path = format!("{}/promote", project_path(project)?);
        let how = promotion::Promote { force: self.force };
        let promoted: Promoted = session.wait(session.api.post(&path, &how))?;
        if options.json {
            return print_json(&promoted);
        }

        promoted.warnings.iter().for_each(warn);
        if !promoted.was_followed {
            return print(format_args!(
                "The branch 'main' of '{project}' may connect to other servers."
            ));
        }
        if let Some((time, lsn)) = promoted.stopped_at.zip(promoted.checkpoint_lsn) {
            print(format_args!(
                "The source has stopped at {time}, and all up to then is here. It has not run \
                 since if pg_controldata there shows its latest checkpoint at {lsn}."
            ))?;
        }
        print(format_args!(
            "The branch 'main' of '{project}' can be written, from {} on.\nThe rows of unlogged \
             tables and the source's replication slots have not come along. Run VACUUM once, which \
             finds the free space in tables.\nEarlier connection strings lead to its read replica: \
             'varve connection-string {project}:main' prints the one for writing.",
            promoted.lsn
        ))
    }
}
