//! `varve import` and `varve promote`.

use std::path::Path;

use anyhow::{Context as _, ensure};
use catalog::DEFAULT_PROJECT;
use clap::Args;
use control::imports::promotion::{self, Promoted};
use control::imports::{ImportInfo, ImportState, NewImport, Server};
use control::operations::OperationInfo;
use import::address::{self, Address};

use crate::cli::import_progress::await_copy;
use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::operations::dump;
use crate::cli::operations::files::{ImportFiles, tell_subscriptions};
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, print, print_json, project_path, size, warn};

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

fn named_project(options: &Options) -> anyhow::Result<&str> {
    let named = options.named_project().filter(|name| *name != DEFAULT_PROJECT);
    named.context("an import has a project of its own: name it with --project")
}

fn parse(url: &str) -> anyhow::Result<Address> {
    url.parse().map_err(anyhow::Error::msg)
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
        let complete = |source: &String| match address::is_url(source) {
            true => address::with_variables(source, |name| std::env::var(name).ok()),
            false => source.clone(),
        };
        let until = Until::of(self.no_wait);
        match self.source.as_ref().map(complete).as_deref() {
            Some(url) if self.dump => {
                name_if_running(&dump::import(&session, project, &self.server(url)?, until)?);
            }
            Some(url) if address::is_url(url) => {
                let new = NewImport {
                    name: project.into(),
                    server: Some(self.server(url)?),
                    ..NewImport::default()
                };
                let begun: ImportInfo = session.wait(session.api.post("/v1/imports", &new))?;
                begun.warnings.iter().for_each(warn);
            }
            Some(path) => {
                ensure!(
                    Path::new(path).exists() || !path.contains([':', '=']),
                    "a server's URL begins with postgresql://"
                );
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
            None => {}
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

    fn server(&self, url: &str) -> anyhow::Result<Server> {
        let address = parse(url)?;
        let read = |file: String| {
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))
        };
        Ok(Server {
            url: url.into(),
            password: std::env::var("PGPASSWORD").ok(),
            authorities: address.authorities_file.map(read).transpose()?,
            follow: self.follow,
            lasting_slot: self.lasting_slot,
            rate: self.max_rate,
            accept_collations: self.accept_collations,
        })
    }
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
