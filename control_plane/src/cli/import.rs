//! `varve import`

use anyhow::{Context as _, ensure};
use catalog::DEFAULT_PROJECT;
use clap::Args;
use control::imports::{ImportInfo, ImportState, NewImport, Server};
use control::operations::OperationInfo;

use crate::cli::import_progress::await_copy;
use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::operations::dump;
use crate::cli::operations::files::ImportFiles;
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, print, print_json, size, source_server, warn};

/// Options of `varve import`.
#[derive(Args)]
pub struct Import {
    /// A running server as postgresql://ROLE@HOST/DATABASE, with its password in PGPASSWORD; a data
    /// directory that is not in use; or the base.tar of pg_basebackup [default: wait for the import
    /// that the project has, and show where it is]
    #[arg(value_name = "URL|DIR|TAR")]
    source: Option<String>,
    /// Go on following the server, as a standby does, until 'varve promote'.
    #[arg(long, requires = "source")]
    follow: bool,
    /// Copy the URL's database and all roles with pg_dump, for a service that gives no base backup.
    #[arg(long, requires = "source", conflicts_with_all = ["follow", "max_rate"])]
    dump: bool,
    /// Keep a slot on the server while Varve is away, even if that may fill the server's disk.
    #[arg(long, requires = "follow")]
    lasting_slot: bool,
    /// The most that the server sends in a second, such as 100MB.
    #[arg(long, value_name = "SIZE", value_parser = size::bytes, requires = "source")]
    max_rate: Option<u64>,
    /// Return once the copy has begun.
    #[arg(long)]
    no_wait: bool,
    /// Import it even if this host sorts text in another way. Its indexes then need REINDEX.
    #[arg(long, requires = "source")]
    accept_collations: bool,
}

/// The project of an import, which is never the first one.
pub fn named_project(options: &Options) -> anyhow::Result<&str> {
    let named = options.named_project().filter(|name| *name != DEFAULT_PROJECT);
    named.context("an import has a project of its own: name it with --project")
}

fn name_if_running(operation: &OperationInfo) {
    if operation.ended_at.is_none() {
        warn(format_args!("the import goes on as operation {}", operation.id));
    }
}

impl Import {
    /// Returns once the project can have branches.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let project = named_project(options)?;
        let session = Session::open(options)?;
        let until = Until::of(self.no_wait);
        let server = self.source.as_deref().map(source_server::read).transpose()?.flatten();
        let server = server.map(|server| Server {
            follow: self.follow,
            lasting_slot: self.lasting_slot,
            rate: self.max_rate,
            accept_collations: self.accept_collations,
            ..server
        });
        match (server, &self.source) {
            (Some(server), _) if self.dump => {
                name_if_running(&dump::import(&session, project, &server, until)?);
            }
            (Some(server), _) => {
                let new = NewImport {
                    name: project.into(),
                    server: Some(server),
                    ..NewImport::default()
                };
                let begun: ImportInfo = session.wait(session.api.post("/v1/imports", &new))?;
                begun.warnings.iter().for_each(warn);
            }
            (None, Some(path)) => {
                ensure!(
                    !self.follow && self.max_rate.is_none(),
                    "--follow and --max-rate need a running server"
                );
                let files = ImportFiles {
                    path: std::path::absolute(path)?,
                    accept_collations: self.accept_collations,
                };
                name_if_running(&watch::run(&session, project, &files, None, until)?);
            }
            (None, None) => {}
        }

        let info = await_copy(&session, project, self.no_wait)?;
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
}
