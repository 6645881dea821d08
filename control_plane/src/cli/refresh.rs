//! `varve refresh`

use anyhow::ensure;
use catalog::DEFAULT_PROJECT;
use catalog::operation::OperationState;
use catalog::refresh::SERVER_KIND;
use clap::Args;
use control::imports::Server;
use control::refresh::{Copying, DUMP_KIND, RefreshInfo, Request, Schedule};
use serde::Deserialize as _;
use serde_json::json;

use crate::cli::database_role::printable;
use crate::cli::duration::{self, Choice};
use crate::cli::import_input::{self, Input, Method};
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
    /// Only show how old the copy is, and when the next one is made.
    #[arg(long, conflicts_with_all = ["every", "keep_as", "no_wait", "source"])]
    show: bool,
    /// Return once the copy has begun.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    input: Input,
}

impl Refresh {
    /// Returns once `main` has the new copy.
    pub fn run(mut self, options: &Options) -> anyhow::Result<()> {
        let project = options.project();
        ensure!(project != DEFAULT_PROJECT, "name the imported project with --project");
        let session = Session::open(options)?;
        let (add, skip_unsupported) = self.input.take_additions();
        let adds = skip_unsupported || !add.is_empty();
        if self.show {
            ensure!(!adds, "--show makes no copy, so it takes no other option");
            return show(&session, project, options);
        }
        let method = self.input.method()?;
        if let Some(Choice(None)) = self.every {
            ensure!(
                method.is_none() && self.keep_as.is_none() && !adds,
                "--every never makes no copy, so it takes no source and no other option"
            );
            let never = Schedule { every_seconds: None };
            session.wait(session.api.put::<RefreshInfo>(&path_of(project)?, &never))?;
            return show(&session, project, options);
        }

        warn_of_last_copy(&session, project, method.as_ref())?;
        let recipe = method.map(|method| method.into_recipe(&session));
        let (import, source) = recipe.transpose()?.unzip();
        let every_seconds = self.every.and_then(|choice| choice.0);
        let request =
            Request { keep_as: self.keep_as, every_seconds, import, skip_unsupported, add };
        run(&session, project, (&request, source.flatten()), Until::of(self.no_wait), options)
    }
}

/// Says how a refresh by this `method`, or by the remembered one, may not do what the user expects.
fn warn_of_last_copy(
    session: &Session,
    project: &str,
    method: Option<&Method>,
) -> anyhow::Result<()> {
    // The refresh itself says better why it cannot be made.
    let info = session.wait(session.api.get::<RefreshInfo>(&path_of(project)?, &[]));
    let Ok(info) = info else { return Ok(()) };
    let last = serde_json::from_value(info.dump_options.unwrap_or(json!({})))?;
    let Some(method) = method else {
        let has_login = matches!(info.kind.as_deref(), Some(SERVER_KIND | DUMP_KIND));
        if has_login && std::env::var_os("PGPASSWORD").is_some() {
            warn(printable(&format!(
                "PGPASSWORD counts only if you name the source again, with all its options{}",
                import_input::in_words(&last)
            )));
        }
        return Ok(());
    };

    let next =
        if let Method::Dump(_, next) = method { &next.selection } else { &Default::default() };
    let lost = import_input::in_words(&import_input::lost_limits(last, next));
    if !lost.is_empty() {
        warn(printable(&format!(
            "this refresh may copy more than the last one, since it lacks{lost}. If you do not \
             want that, cancel it: 'main' stays as it is until the copy is whole"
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
        let words = import_input::in_words(&serde_json::from_value(remembered)?);
        print(printable(&format!("Its dumps have these options:{words}")))?;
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
