//! What `varve import` and `varve refresh` are told to copy.

use anyhow::{Context as _, ensure};
use catalog::refresh::SERVER_KIND;
use clap::Args;
use control::imports::{Server, recipe};
use control::refresh::{Additions, NewRecipe, Request};
use import::dump_selection::Selection;

use crate::cli::operations::dump::{self, ImportDump};
use crate::cli::operations::dump_file::{self, ImportDumpFile};
use crate::cli::operations::files::ImportFiles;
use crate::cli::operations::watch::recipe_of;
use crate::cli::{Session, size, source_server};

const ONLY_DUMPS: &str = "the options for dumps, such as --jobs, need --dump, or a dump's file";

/// What is imported, and how.
#[derive(Args)]
pub struct Input {
    /// A running server as psql takes it, such as postgresql://ROLE@HOST/DATABASE with its password
    /// in PGPASSWORD or ~/.pgpass; a data directory that is not in use; the base.tar of
    /// pg_basebackup, which may be compressed; or an archive of pg_dump [default: wait for the
    /// import that the project has, and show where it is]
    #[arg(value_name = "URL|DIR|FILE")]
    source: Option<String>,
    /// Go on following the server, as a standby does, until 'varve promote'.
    #[arg(long, requires = "source")]
    follow: bool,
    /// Copy the URL's database and all roles with pg_dump, for a service that gives no base backup.
    #[arg(long, requires = "source", conflicts_with_all = ["follow", "lasting_slot", "max_rate"])]
    dump: bool,
    /// Keep a slot on the server while Varve is away, even if that may fill the server's disk.
    #[arg(long, requires = "follow")]
    lasting_slot: bool,
    /// The most that the server sends in a second, such as 100MB.
    #[arg(long, value_name = "SIZE", value_parser = size::bytes, requires = "source")]
    max_rate: Option<u64>,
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
    #[arg(long, value_name = "NAME,...", requires = "dump")]
    database: Vec<String>,
    /// Copy all databases to which the role may connect.
    #[arg(long, requires = "dump", conflicts_with = "database")]
    all_databases: bool,
    /// Copy only these schemas.
    #[arg(long, value_name = "NAME,...", requires = "dump")]
    schema: Vec<String>,
    /// Leave these schemas out.
    #[arg(long, value_name = "NAME,...")]
    exclude_schema: Vec<String>,
    /// Copy only these tables and views, each named as TABLE or SCHEMA.TABLE.
    #[arg(long, value_name = "NAME,...", requires = "dump")]
    table: Vec<String>,
    /// Leave these tables and views out.
    #[arg(long, value_name = "NAME,...")]
    exclude_table: Vec<String>,
    /// Leave these tables empty.
    #[arg(long, value_name = "NAME,...")]
    exclude_table_data: Vec<String>,
    /// Do not repeat the dump for a GRANT. Then a swap that is undone goes unnoticed.
    #[arg(long)]
    ignore_grants: bool,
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
            databases: split(&given.database),
            all_databases: given.all_databases,
            selection: Selection {
                schemas: split(&given.schema),
                exclude_schemas: split(&given.exclude_schema),
                tables: split(&given.table),
                exclude_tables: split(&given.exclude_table),
                exclude_rows: split(&given.exclude_table_data),
                ignore_grants: given.ignore_grants,
            },
            jobs: given.jobs,
            skip_unsupported: given.skip_unsupported,
        }
    }
}

/// The names in `lists`. A comma after a backslash is part of a name.
fn split(lists: &[String]) -> Vec<String> {
    // No argument has a zero byte.
    let lists = Vec::from_iter(lists.iter().map(|list| list.replace("\\,", "\0")));
    lists.iter().flat_map(|list| list.split(',')).map(|name| name.replace('\0', ",")).collect()
}

/// Each of the `options` of a dump with its value, as it is typed in a shell.
pub fn as_typed(options: &dump::Options) -> Vec<String> {
    let selection = &options.selection;
    let lists = [
        ("database", &options.databases),
        ("schema", &selection.schemas),
        ("exclude-schema", &selection.exclude_schemas),
        ("table", &selection.tables),
        ("exclude-table", &selection.exclude_tables),
        ("exclude-table-data", &selection.exclude_rows),
    ];
    let switches = [
        ("all-databases", options.all_databases),
        ("ignore-grants", selection.ignore_grants),
        ("skip-unsupported", options.skip_unsupported),
    ];
    let mut all = Vec::new();
    for (option, names) in lists {
        for name in names.iter().map(|name| name.replace(',', "\\,")) {
            all.push(format!("--{option}={}", shlex::try_quote(&name).unwrap_or_default()));
        }
    }
    all.extend(options.jobs.map(|jobs| format!("--jobs={jobs}")));
    let given = switches.iter().filter(|(_, is_given)| *is_given);
    all.extend(given.map(|(option, _)| format!("--{option}")));
    all
}

/// The kinds of import.
pub enum Method {
    /// A base backup of a running server.
    Backup(Server),
    /// A dump of a running server.
    Dump(Server, dump::Options),
    /// An archive of `pg_dump`.
    DumpFile(ImportDumpFile),
    /// A data directory or a base backup.
    Files(ImportFiles),
}

impl Input {
    /// Whether a source is named.
    pub fn has_source(&self) -> bool {
        self.source.is_some()
    }

    /// The server that is named, if any, and the options as additions to those of the last copy.
    pub fn into_additions(self) -> anyhow::Result<(Option<Server>, Request)> {
        let server = self.source.as_deref().map(source_server::read).transpose()?;
        let server = server.map(|server| server.context("--same-options needs a running server"));
        let dump::Options { databases, all_databases, selection, jobs, skip_unsupported } =
            self.of_dump.into();
        let Selection { schemas, exclude_schemas, tables, exclude_tables, exclude_rows, .. } =
            selection;
        let ignore_grants = selection.ignore_grants;
        // The parser lets these pass if what they require conflicts with another option.
        let chooses =
            all_databases || [databases, schemas, tables].iter().any(|all| !all.is_empty());
        let of_server = [self.dump, self.follow, self.lasting_slot, self.accept_collations];
        ensure!(
            !chooses && !of_server.contains(&true) && self.max_rate.is_none(),
            "only --exclude-schema, --exclude-table, --exclude-table-data, --ignore-grants, --jobs \
             and --skip-unsupported can be added: for others, name the source with all its options"
        );
        let add = Additions { exclude_schemas, exclude_tables, exclude_rows, ignore_grants, jobs };
        Ok((server.transpose()?, Request { add, skip_unsupported, ..Request::default() }))
    }

    /// `None` if no source was named.
    pub fn method(self) -> anyhow::Result<Option<Method>> {
        let Input { follow, lasting_slot, max_rate: rate, accept_collations, .. } = self;
        let options = dump::Options::from(self.of_dump);
        let Some(source) = &self.source else {
            ensure!(options.is_usual(), "the options for dumps need the source, as the first time");
            return Ok(None);
        };

        if let Some(server) = source_server::read(source)? {
            let server = Server { follow, lasting_slot, rate, accept_collations, ..server };
            if self.dump {
                return Ok(Some(Method::Dump(server, options)));
            }
            ensure!(options.is_usual(), ONLY_DUMPS);
            return Ok(Some(Method::Backup(server)));
        }

        ensure!(
            !follow && rate.is_none() && !self.dump,
            "--follow, --max-rate and --dump need a running server"
        );
        let path = std::path::absolute(source)?;
        if dump_file::format_of(&path)?.is_some() {
            let dump::Options { jobs, skip_unsupported, selection, .. } = options;
            ensure!(
                selection == Selection::default(),
                "a dump file takes only --jobs and --skip-unsupported: choose its parts with \
                 pg_dump's own options"
            );
            return Ok(Some(Method::DumpFile(ImportDumpFile { path, jobs, skip_unsupported })));
        }
        ensure!(options.is_usual(), ONLY_DUMPS);
        Ok(Some(Method::Files(ImportFiles { path, accept_collations })))
    }
}

impl Method {
    /// As the import of a refresh, with the server that it reads.
    pub fn into_recipe(self, session: &Session) -> anyhow::Result<(NewRecipe, Option<Server>)> {
        Ok(match self {
            Method::Backup(server) => {
                let parameters = serde_json::from_value(recipe::options_of(&server))?;
                (NewRecipe { kind: SERVER_KIND.into(), parameters, user: None }, Some(server))
            }
            Method::Dump(server, options) => {
                (recipe_of(session, &ImportDump::from(options))?, Some(server))
            }
            Method::DumpFile(file) => (recipe_of(session, &file)?, None),
            Method::Files(files) => (recipe_of(session, &files)?, None),
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn options_are_read_as_they_are_shown() {
        let names = ["My Tab", "it's $x", "a,b", "z\\", "y\\,", "-c"].map(String::from).into();
        let selection = Selection { exclude_tables: names, ..Selection::default() };
        let options = dump::Options { selection, jobs: Some(3), ..dump::Options::default() };

        let words = shlex::split(&format!("varve {}", as_typed(&options).join(" "))).unwrap();
        let matches = Input::augment_args(clap::Command::new("varve")).get_matches_from(words);
        let input = Input::from_arg_matches(&matches).unwrap();
        assert!(dump::Options::from(input.of_dump) == options);
    }
}
