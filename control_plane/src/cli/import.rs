//! `varve import`

use anyhow::{Context as _, ensure};
use catalog::DEFAULT_PROJECT;
use clap::Args;
use control::imports::{ImportInfo, ImportState, NewImport, Server};
use control::operations::OperationInfo;
use import::dump_selection::Selection;

use crate::cli::import_progress::await_copy;
use crate::cli::import_state::{in_words, is_stopped};
use crate::cli::operations::dump;
use crate::cli::operations::dump_file::{self, ImportDumpFile};
use crate::cli::operations::files::ImportFiles;
use crate::cli::operations::watch::{self, Until};
use crate::cli::{Options, Session, print, print_json, size, source_server, warn};

const ONLY_DUMPS: &str = "--jobs and --skip-unsupported need --dump, or a dump's file";

/// Options of `varve import`.
#[derive(Args)]
pub struct Import {
    /// A running server as postgresql://ROLE@HOST/DATABASE, with its password in PGPASSWORD; a data
    /// directory that is not in use; the base.tar of pg_basebackup, which may be compressed; or an
    /// archive of pg_dump [default: wait for the import that the project has, and show where it is]
    #[arg(value_name = "URL|DIR|FILE")]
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
    #[command(flatten)]
    of_dump: DumpOptions,
}

/// Options of the import of a dump.
#[derive(Args)]
#[command(next_help_heading = "Options for a dump")]
struct DumpOptions {
    /// Also copy these databases.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    database: Vec<String>,
    /// Copy all databases to which the role may connect.
    #[arg(long, requires = "dump", conflicts_with = "database")]
    all_databases: bool,
    /// Copy only these schemas.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    schema: Vec<String>,
    /// Leave these schemas out.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    exclude_schema: Vec<String>,
    /// Copy only these tables and views, each named as TABLE or SCHEMA.TABLE.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    table: Vec<String>,
    /// Leave these tables and views out.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    exclude_table: Vec<String>,
    /// Leave these tables empty.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "dump")]
    exclude_table_data: Vec<String>,
    /// How many tables and indexes are worked on at once [default: the host's cores, from 2 to 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: Option<u16>,
    /// Leave out the objects that cannot be made here, such as a provider's own extensions.
    #[arg(long)]
    skip_unsupported: bool,
}

impl From<DumpOptions> for dump::Options {
    fn from(given: DumpOptions) -> dump::Options {
        dump::Options {
            databases: given.database,
            all_databases: given.all_databases,
            selection: Selection {
                schemas: given.schema,
                exclude_schemas: given.exclude_schema,
                tables: given.table,
                exclude_tables: given.exclude_table,
                exclude_rows: given.exclude_table_data,
            },
            jobs: given.jobs,
            skip_unsupported: given.skip_unsupported,
        }
    }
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
        let Import { follow, lasting_slot, max_rate: rate, accept_collations, .. } = self;
        let options = dump::Options::from(self.of_dump);
        let until = Until::of(self.no_wait);
        let Some(source) = &self.source else { return Ok(()) };

        if let Some(server) = source_server::read(source)? {
            let server = Server { follow, lasting_slot, rate, accept_collations, ..server };
            if self.dump {
                name_if_running(&dump::import(session, project, &server, &options, until)?);
                return Ok(());
            }
            ensure!(options.is_usual(), ONLY_DUMPS);
            let new =
                NewImport { name: project.into(), server: Some(server), ..NewImport::default() };
            let begun: ImportInfo = session.wait(session.api.post("/v1/imports", &new))?;
            begun.warnings.iter().for_each(warn);
            return Ok(());
        }

        ensure!(
            !follow && rate.is_none() && !self.dump,
            "--follow, --max-rate and --dump need a running server"
        );
        let path = std::path::absolute(source)?;
        let operation = if dump_file::format_of(&path)?.is_some() {
            let dump::Options { jobs, skip_unsupported, .. } = options;
            watch::run(
                session,
                project,
                &ImportDumpFile { path, jobs, skip_unsupported },
                None,
                until,
            )
        } else {
            ensure!(options.is_usual(), ONLY_DUMPS);
            watch::run(session, project, &ImportFiles { path, accept_collations }, None, until)
        };
        operation.map(|operation| name_if_running(&operation))
    }
}
