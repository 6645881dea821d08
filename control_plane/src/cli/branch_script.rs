//! `varve project script`

use std::io::Read as _;
use std::path::PathBuf;

use anyhow::Context as _;
use catalog::project::BranchScript;
use catalog::{MAIN, branch_name};
use clap::Args;
use control::endpoints::Login;
use control::postgres::databases::Database;

use crate::cli::branch::path_of;
use crate::cli::{Options, Session, print, print_json, project_path, warn};

/// More than a script may have, so that one which is cut off here is refused.
const INPUT_BYTES_MAX: u64 = 1 << 20;

/// Options of `varve project script`.
#[derive(Args)]
pub struct Script {
    /// The project.
    name: String,
    /// A file with the statements, which the project's owner runs as one transaction; '-' for
    /// standard input [default: print them]
    file: Option<PathBuf>,
    /// The database in which they run [default: that of the present script, or the one that
    /// 'varve psql' opens]
    #[arg(long, requires = "file")]
    database: Option<String>,
    /// Run nothing on new branches. The past of masked branches is then no longer masked.
    #[arg(long, conflicts_with = "file")]
    remove: bool,
}

impl Script {
    /// Runs the subcommand.
    pub fn run(self, session: &Session, options: &Options) -> anyhow::Result<()> {
        let (name, is_change) = (&self.name, self.file.is_some() || self.remove);
        let path = format!("{}/branch-script", project_path(name)?);
        let script: Option<BranchScript> = if is_change {
            session.wait(session.api.put(&path, &self.read(session, &path)?))?
        } else {
            session.wait(session.api.get(&path, &[]))?
        };

        match script {
            _ if options.json => print_json(&script),
            None => print(format_args!("Project '{name}' has no branch script.")),
            Some(BranchScript { database, .. }) if is_change => print(format_args!(
                "New branches of '{name}' run it in the database '{database}'. Those that exist \
                 stay as they are until they are reset."
            )),
            Some(BranchScript { database, sql }) => {
                print(format_args!("-- In the database '{database}'\n{}", sql.trim_end()))
            }
        }
    }

    fn read(&self, session: &Session, path: &str) -> anyhow::Result<Option<BranchScript>> {
        let Some(file) = &self.file else { return Ok(None) };
        let sql = match file.to_str() {
            Some("-") => std::io::read_to_string(std::io::stdin().take(INPUT_BYTES_MAX))?,
            _ => wire::text_file::read(file)
                .with_context(|| format!("cannot read {}", file.display()))?,
        };
        let present: Option<BranchScript> = session.wait(session.api.get(path, &[]))?;
        let database = match self.database.clone().or(present.map(|script| script.database)) {
            Some(database) if self.database.is_none() => database,
            Some(database) => self.check_database(session, &database).map(|()| database)?,
            None if self.name == catalog::DEFAULT_PROJECT => "postgres".into(),
            None => {
                let path = format!("{}/login", path_of(&branch_name::full(&self.name, MAIN))?);
                session.wait(session.api.get::<Login>(&path, &[]))?.database
            }
        };
        Ok(Some(BranchScript { database, sql }))
    }

    /// With a wrong name no new branch would start. A script may be set before `main` can be asked,
    /// such as during an import.
    fn check_database(&self, session: &Session, name: &str) -> anyhow::Result<()> {
        let path = format!("{}/databases", path_of(&branch_name::full(&self.name, MAIN))?);
        match session.block_on(session.api.get::<Vec<Database>>(&path, &[])) {
            Ok(all) => anyhow::ensure!(
                all.iter().any(|database| database.name == name),
                "'main' has no database '{name}': 'varve database list --project {}' shows them",
                self.name
            ),
            Err(error) => warn(format_args!("the database '{name}' cannot be looked up: {error}")),
        }
        Ok(())
    }
}
