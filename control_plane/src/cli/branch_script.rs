//! `varve project script`

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use catalog::project::BranchScript;
use catalog::{MAIN, branch_name};
use clap::Args;
use control::endpoints::Login;
use control::postgres::databases::Database;
use wire::text_file;

use crate::cli::branch::path_of;
use crate::cli::{Options, Session, print, print_json, project_path, warn};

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
        let name = &self.name;
        let is_change = self.file.is_some();
        let path = format!("{}/branch-script", project_path(name)?);
        if self.remove {
            session.wait(session.api.delete(&path))?;
        }
        let mut script: Option<BranchScript> = session.wait(session.api.get(&path, &[]))?;
        let is_first = script.is_none();
        if let Some(file) = &self.file {
            let new =
                BranchScript { sql: read(file)?, database: self.choose_database(session, script)? };
            script = session.wait(session.api.put(&path, &new))?;
        }

        match script {
            _ if options.json => print_json(&script),
            None => print(format_args!("Project '{name}' has no branch script.")),
            Some(BranchScript { database, .. }) if is_first => print(format_args!(
                "New branches of '{name}' run it in the database '{database}'. Those that exist \
                 are not masked by it until they are reset."
            )),
            Some(BranchScript { database, .. }) if is_change => print(format_args!(
                "New branches of '{name}' run it in the database '{database}'. So do those that \
                 were to run the earlier script, and have not started. The others stay as they \
                 are until they are reset."
            )),
            Some(BranchScript { database, sql }) => {
                print(format_args!("-- In the database '{database}'\n{}", sql.trim_end()))
            }
        }
    }

    fn choose_database(
        &self,
        session: &Session,
        present: Option<BranchScript>,
    ) -> anyhow::Result<String> {
        Ok(match (&self.database, present) {
            (Some(given), _) => self.check_database(session, given).map(|()| given.clone())?,
            (None, Some(present)) => present.database,
            (None, None) if self.name == catalog::DEFAULT_PROJECT => "postgres".into(),
            (None, None) => {
                let path = format!("{}/login", path_of(&branch_name::full(&self.name, MAIN))?);
                session.wait(session.api.get::<Login>(&path, &[]))?.database
            }
        })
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

fn read(file: &Path) -> anyhow::Result<String> {
    match file.to_str() {
        Some("-") => text_file::read_from(std::io::stdin()).context("cannot read standard input"),
        _ => text_file::read(file).with_context(|| format!("cannot read {}", file.display())),
    }
}
