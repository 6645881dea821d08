//! `varve import`

use anyhow::Context as _;
use catalog::DEFAULT_PROJECT;
use clap::Args;
use control::imports::{ImportInfo, ImportState, NewImport};

use crate::cli::import_input::{Input, Method};
use crate::cli::import_progress::await_copy;
use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::operations::dump;
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, print, print_json, warn};

/// Options of `varve import`.
#[derive(Args)]
pub struct Import {
    /// Return once the copy has begun.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    input: Input,
}

/// The project of an import, which is never the first one.
pub fn named_project(options: &Options) -> anyhow::Result<&str> {
    let named = Some(options.project()).filter(|name| *name != DEFAULT_PROJECT);
    named.context("an import has a project of its own: name it with --project")
}

impl Import {
    /// Returns once the project can have branches.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = named_project(options)?;
        let session = Session::open(options)?;
        let no_wait = self.no_wait;
        self.begin(&session, project)?;

        let info = await_copy(&session, project, no_wait)?;
        if !info.damaged_pages.is_empty() {
            warn(format_args!(
                "the source has pages with a wrong checksum, and reading them is an error here \
                 too. As TABLESPACE/DATABASE/FILE: {}",
                info.damaged_pages.join(", ")
            ));
        }
        if options.json {
            return print_json(&info);
        }
        print(in_words(&info))?;
        print(match info.state {
            ImportState::Copying if is_stopped(&info) => return Ok(()),
            ImportState::Copying => {
                format!("'varve import --project {project}' waits for the end.")
            }
            ImportState::Following if info.progress.is_some_and(|own| own.trouble.is_some()) => {
                "Varve keeps trying. If the source's address or password has changed, repeat the \
                 import."
                    .into()
            }
            ImportState::Following => {
                format!("A copy to work on: varve branch create test --project {project}")
            }
            _ if info.may_connect_out => return Ok(()),
            _ => format!(
                "It cannot connect to other servers before 'varve promote --project {project}'."
            ),
        })
    }

    fn begin(self, session: &Session, project: &str) -> anyhow::Result<()> {
        let until = Until::of(self.no_wait);
        let operation = match self.input.method()? {
            None => return Ok(()),
            Some(Method::Backup(server)) => {
                let server = Some(server);
                let new = NewImport { name: project.into(), server, ..NewImport::default() };
                let begun: ImportInfo = session.wait(session.api.post("/v1/imports", &new))?;
                begun.warnings.iter().for_each(warn);
                return Ok(());
            }
            Some(Method::Dump(server, options)) => {
                dump::import(session, project, &server, &options, until)?
            }
            Some(Method::DumpFile(file)) => watch::run(session, project, &file, None, until)?,
            Some(Method::Files(files)) => watch::run(session, project, &files, None, until)?,
        };
        if operation.ended_at.is_none() {
            warn(format_args!("the import goes on as operation {}", operation.id));
        }
        Ok(())
    }
}
