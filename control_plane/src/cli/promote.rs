//! `varve promote`

use clap::Args;
use control::imports::promotion::{self, Promoted};

use crate::cli::import::named_project;
use crate::cli::operations::files::tell_subscriptions;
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
}

impl Promote {
    /// Returns once `main` can be written.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = self.name.as_deref().map_or_else(|| named_project(options), Ok)?;
        let session = Session::open(options)?;
        let path = format!("{}/promote", project_path(project)?);
        let how = promotion::Promote { force: self.force };
        let promoted: Promoted = session.wait(session.api.post(&path, &how))?;
        if options.json {
            return print_json(&promoted);
        }

        promoted.warnings.iter().for_each(warn);
        tell_subscriptions(&session, project);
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
