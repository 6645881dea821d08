//! `varve refresh`

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use catalog::DEFAULT_PROJECT;
use catalog::operation::OperationState;
use catalog::refresh::SERVER_KIND;
use clap::Args;
use control::imports::Server;
use control::refresh::{Copying, DUMP_KIND, RefreshInfo, Request, Schedule};
use serde::Deserialize as _;
use serde_json::Value;

use crate::cli::database_role::printable;
use crate::cli::duration::{self, Choice};
use crate::cli::import_input::{Input, Method, as_typed};
use crate::cli::operations::dump;
use crate::cli::operations::dump_file::ImportDumpFile;
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, moment, print, print_json, project_path, warn};

/// Options of `varve refresh`.
#[derive(Args)]
#[command(mut_arg("source", |source| source.help(
    "A server or files, as for 'varve import' and with its options [default: as the last time]"
)))]
pub struct Refresh {
    /// Once this refresh has succeeded, repeat it at this interval, such as 1d. 'never' ends the
    /// schedule, and makes no copy.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds_or("never"))]
    every: Option<Choice>,
    /// Keep what 'main' has now as a branch of this name. Without this, a 'main' that is protected,
    /// promoted or was written to is refused.
    #[arg(long, value_name = "OLD")]
    keep_as: Option<String>,
    /// Keep the options of the last copy for the server that is named, as after a new password.
    #[arg(long, requires = "source",
        conflicts_with_all = ["dump", "follow", "max_rate", "accept_collations"])]
    same_options: bool,
    /// Only show how old the copy is, and when the next one is made.
    #[arg(long, conflicts_with_all = ["every", "keep_as", "no_wait", "source", "same_options"])]
    show: bool,
    /// Return once the copy has begun.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    input: Input,
}

impl Refresh {
    /// Returns once `main` has the new copy.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = options.project();
        ensure!(project != DEFAULT_PROJECT, "name the imported project with --project");
        let session = Session::open(options)?;
        if self.show || matches!(self.every, Some(Choice(None))) {
            return self.run_without_copy(&session, project, options);
        }

        // If this fails, the refresh says better why it cannot be made.
        let last = session.wait(session.api.get::<RefreshInfo>(&path_of(project)?, &[])).ok();
        let (source, request) = if self.input.has_source() && !self.same_options {
            let method = self.input.method()?.context("no source is named")?;
            warn_of_lost_options(last.and_then(|last| last.dump_options), &method)?;
            let (import, source) = method.into_recipe(&session)?;
            (source, Request { import: Some(import), ..Request::default() })
        } else {
            let kind = last.as_ref().and_then(|last| last.kind.as_deref());
            let has_login = matches!(kind, Some(SERVER_KIND | DUMP_KIND));
            if has_login && !self.same_options && std::env::var_os("PGPASSWORD").is_some() {
                warn("PGPASSWORD counts only if you name the source again, with --same-options");
            }
            self.input.into_additions()?
        };
        let every_seconds = self.every.and_then(|choice| choice.0);
        let request = Request { keep_as: self.keep_as, every_seconds, ..request };
        run(&session, project, (&request, source), Until::of(self.no_wait), options)
    }

    /// `--show` and `--every never`
    fn run_without_copy(
        self,
        session: &Session,
        project: &str,
        options: &Options,
    ) -> anyhow::Result<()> {
        let is_alone = !self.input.has_source() && self.keep_as.is_none() && {
            let (_, request) = self.input.into_additions()?;
            request.add.is_empty() && !request.skip_unsupported
        };
        let option = if self.show { "--show" } else { "--every never" };
        ensure!(is_alone, "{option} makes no copy, so it takes no source and no other option");
        if !self.show {
            let never = Schedule { every_seconds: None };
            session.wait(session.api.put::<RefreshInfo>(&path_of(project)?, &never))?;
        }
        show(session, project, options)
    }
}

/// Names the options of the `last` dump that a refresh by this `method` lacks.
fn warn_of_lost_options(last: Option<Value>, method: &Method) -> anyhow::Result<()> {
    let Some(last) = last else { return Ok(()) };
    let kept = BTreeSet::from_iter(match method {
        Method::Dump(_, next) => as_typed(next),
        &Method::DumpFile(ImportDumpFile { jobs, skip_unsupported, .. }) => {
            as_typed(&dump::Options { jobs, skip_unsupported, ..dump::Options::default() })
        }
        Method::Backup(_) | Method::Files(_) => Vec::new(),
    });
    let mut lost = as_typed(&serde_json::from_value(last)?);
    lost.retain(|option| !kept.contains(option));
    if !lost.is_empty() {
        warn(printable(&format!(
            "this command lacks these options of the last copy: {}",
            lost.join(" ")
        )));
    }
    Ok(())
}

/// Refreshes `project`, and prints the outcome.
pub fn run(
    session: &Session,
    project: &str,
    (request, source): (&Request, Option<Server>),
    until: Until,
    options: &Options,
) -> anyhow::Result<()> {
    let operation = watch::run(session, project, request, source, until)?;
    if operation.state != OperationState::Done {
        return watch::print_detached(&operation, options);
    }
    Copying::deserialize(&operation.result)?.warnings.iter().for_each(warn);
    if !options.json {
        let kept = request.keep_as.as_ref().map(|name| format!(", and '{name}' has the old one"));
        print(format_args!(
            "The branch 'main' has a new copy{}. Other branches take it with 'varve branch reset'.",
            kept.unwrap_or_default()
        ))?;
    }
    show(session, project, options)
}

fn path_of(project: &str) -> anyhow::Result<String> {
    Ok(format!("{}/refresh", project_path(project)?))
}

/// Prints how old the copy in `project` is, and when the next one is made.
pub fn show(session: &Session, project: &str, options: &Options) -> anyhow::Result<()> {
    let info: RefreshInfo = session.wait(session.api.get(&path_of(project)?, &[]))?;
    if options.json {
        return print_json(&info);
    }

    if let Some(time) = info.data_time {
        print(format_args!("'{project}' has the data of {}.", moment::in_words(time)))?;
    }
    if let Some(remembered) = info.dump_options {
        let typed = as_typed(&serde_json::from_value(remembered)?).join(" ");
        print(printable(&format!("Its dumps have these options: {typed}")))?;
    }
    if let Some(failure) = &info.failure {
        let time = moment::in_words(failure.at);
        print(format_args!("The refresh that ended at {time} has failed: {}", failure.message))?;
    }
    let every = info
        .every_seconds
        .map(|seconds| format!(", and one every {}", duration::in_words(seconds)));
    print(match (&info.operation, info.next_at) {
        (Some(id), _) => format!("Operation {id} is refreshing it."),
        (None, Some(time)) => {
            format!(
                "The next refresh begins at {}{}.",
                moment::in_words(time),
                every.unwrap_or_default()
            )
        }
        (None, None) if info.kind.as_deref() == Some(catalog::refresh::MASK_KIND) => {
            format!(
                "It is masked again whenever its source is refreshed. 'varve refresh --project \
                 {project} --every 1d' gives it a schedule of its own."
            )
        }
        (None, None) => "No refresh is scheduled.".into(),
    })
}
