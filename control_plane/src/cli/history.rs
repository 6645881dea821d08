//! `varve history`

use clap::Args;
use control::branches::retention_settings::Period;

use crate::cli::{Options, Session, confirm, duration, path_in, print, print_json, warn};

/// Options of `varve history`.
#[derive(Args)]
pub struct History {
    /// The new retention period: 12h, 30d. In the first project, setting it restarts the
    /// pageserver.
    #[arg(value_name = "DURATION", value_parser = duration::seconds)]
    seconds: Option<u64>,
}

impl History {
    /// Prints the project's retention period, after setting it if one is given.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let period = match self.seconds {
            Some(seconds) => set(&session, options.project(), seconds, options)?,
            None => get(&session, options.project())?,
        };
        if options.json {
            return print_json(&period);
        }

        // Standard output has only the value, for scripts.
        if self.seconds.is_some() {
            warn(format_args!(
                "in the project '{}', branches without a retention period of their own keep {} of \
                 history",
                options.project(),
                duration::in_words(period.seconds)
            ));
        }
        print(duration::abbreviated(period.seconds))
    }
}

fn get(session: &Session, project: &str) -> anyhow::Result<Period> {
    session.wait(session.api.get(&path_in(project, "history")?, &[]))
}

/// Sets a project's retention period, after a question if that deletes history.
pub fn set(
    session: &Session,
    project: &str,
    seconds: u64,
    options: &Options,
) -> anyhow::Result<Period> {
    confirm::ask(options, || {
        Ok(confirm::shorter_project_history(project, get(session, project)?.seconds, seconds))
    })?;
    session.wait(session.api.put(&path_in(project, "history")?, &Period { seconds }))
}
