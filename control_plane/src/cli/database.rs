//! `varve database`

use clap::{ArgGroup, Subcommand};
use control::postgres::databases::{self, ChangeDatabase, NewDatabase, Publication};

use crate::cli::database_role::{OnBranch, printable};
use crate::cli::{Options, Session, confirm, print, print_json, print_table, warn};

/// Subcommands of `varve database`.
#[derive(Subcommand)]
pub enum Database {
    /// Make an empty database.
    Create {
        /// Its name.
        name: String,
        /// The role that owns it [default: the project's owner]
        #[arg(long, value_name = "ROLE")]
        owner: Option<String>,
        #[command(flatten)]
        on: OnBranch,
    },
    /// List the databases of a branch.
    List(OnBranch),
    /// Give a database another name or owner.
    #[command(
        group = ArgGroup::new("change").args(["rename", "owner"]).required(true).multiple(true)
    )]
    Set {
        /// Its name.
        name: String,
        /// Its new name. This ends its sessions.
        #[arg(long, value_name = "NAME")]
        rename: Option<String>,
        /// Its new owner.
        #[arg(long, value_name = "ROLE")]
        owner: Option<String>,
        #[command(flatten)]
        on: OnBranch,
    },
    /// Drop a database, and end its sessions. The branch's past still has it.
    Delete {
        /// Its name.
        name: String,
        #[command(flatten)]
        on: OnBranch,
    },
    /// Make a publication FOR ALL TABLES, which SQL allows only to superusers.
    Publish {
        /// The database.
        name: String,
        /// The name of the publication.
        publication: String,
        /// Drop it instead.
        #[arg(long)]
        drop: bool,
        #[command(flatten)]
        on: OnBranch,
    },
}

impl Database {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let path = |on: OnBranch, name: Option<&str>| on.path(options, "databases", name);
        let api = &session.api;
        let is_deleted = matches!(self, Database::Delete { .. });
        let database: databases::Database = match self {
            Database::List(on) => {
                return list(&session.wait(api.get::<Vec<_>>(&path(on, None)?, &[]))?, options);
            }
            Database::Create { name, owner, on } => {
                session.wait(api.post(&path(on, None)?, &NewDatabase { name, owner }))?
            }
            Database::Set { name, rename, owner, on } => session
                .wait(api.put(&path(on, Some(&name))?, &ChangeDatabase { name: rename, owner }))?,
            Database::Publish { name, publication, drop, on } => {
                let publication = Publication { name: publication, drop };
                let database: databases::Database =
                    session.wait(api.post(&(path(on, Some(&name))? + "/publish"), &publication))?;
                database.warning.iter().for_each(|warning| warn(printable(warning)));
                if !options.json {
                    let done = if drop { "dropped" } else { "made" };
                    return print(format_args!(
                        "The publication '{}' is {done}.",
                        publication.name
                    ));
                }
                database
            }
            Database::Delete { name, on } => {
                let loss = format!(
                    "This drops the database '{name}' with all its tables, and ends its sessions."
                );
                confirm::ask(options, || Ok(Some(loss)))?;
                session.wait(api.delete_json(&path(on, Some(&name))?))?
            }
        };

        let [name, owner] = [&database.name, &database.owner].map(|text| printable(text));
        match (options.json, is_deleted) {
            (true, _) => print_json(&database),
            (_, true) => print(format_args!("The database '{name}' is deleted.")),
            _ => print(format_args!("The database is called '{name}', and belongs to '{owner}'.")),
        }
    }
}

fn list(all: &[databases::Database], options: &Options) -> anyhow::Result<()> {
    if options.json {
        return print_json(&all);
    }
    let rows = all.iter().map(|one| vec![printable(&one.name), printable(&one.owner)]);
    print_table(&["DATABASE", "OWNER"], &Vec::from_iter(rows))
}
