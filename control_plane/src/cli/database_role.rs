//! `varve role`, for the roles of Postgres.

use catalog::branch_name;
use clap::{ArgGroup, Args, Subcommand};
use control::postgres::grants::TableAccess;
use control::postgres::roles::{ChangeRole, NewRole, Role};

use crate::cli::{
    Options, Session, confirm, from_word, path_among, print, print_json, print_table, warn,
};

/// The branch of a role or a database.
#[derive(Args)]
pub struct OnBranch {
    /// The branch. Its endpoint is started if needed.
    #[arg(long, default_value = "main")]
    branch: String,
}

impl OnBranch {
    /// The path of the branch's `roles` or `databases`, or of the one with this `name`.
    pub fn path(
        &self,
        options: &Options,
        kind: &str,
        name: Option<&str>,
    ) -> anyhow::Result<String> {
        let path = format!("{}/{kind}", path_among("branches", &options.branch(&self.branch))?);
        let Some(name) = name else { return Ok(path) };
        anyhow::ensure!(!["", ".", ".."].contains(&name), "only SQL can name '{name}'");
        Ok(format!("{path}/{}", branch_name::encode(name)))
    }
}

/// One role.
#[derive(Args)]
pub struct Named {
    /// Its name.
    name: String,
    #[command(flatten)]
    on: OnBranch,
}

/// Subcommands of `varve role`.
#[derive(Subcommand)]
pub enum DatabaseRole {
    /// Make a role, and print its password. The project's owner becomes a member of it.
    Create {
        #[command(flatten)]
        role: Named,
        /// It cannot log in, and has no password.
        #[arg(long)]
        no_login: bool,
        /// What it may do with all tables, the future ones included.
        #[arg(long, value_name = "read|write|none", value_parser = from_word::<TableAccess>)]
        access: Option<TableAccess>,
    },
    /// Let a role read or write all tables, or store an application's settings.
    #[command(group = ArgGroup::new("change").args(["access", "allow_setting"]).required(true)
        .multiple(true))]
    Set {
        #[command(flatten)]
        role: Named,
        /// What it may do with all tables, the future ones included.
        #[arg(long, value_name = "read|write|none", value_parser = from_word::<TableAccess>)]
        access: Option<TableAccess>,
        /// Let it give a setting such as app.tenant to databases, roles and functions.
        #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
        allow_setting: Vec<String>,
    },
    /// List the roles of a branch.
    List(OnBranch),
    /// Print a role's password, if Varve has generated the present one.
    Password(Named),
    /// Give a role a new password, and print it.
    ResetPassword(Named),
    /// Drop a role that owns nothing.
    Delete(Named),
}

/// A name that SQL has chosen, as a terminal can show it.
pub fn printable(name: &str) -> String {
    name.replace(char::is_control, "?")
}

impl DatabaseRole {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let path = |role: &Named| role.on.path(options, "roles", Some(&role.name));
        let api = &session.api;
        let (role, done): (Role, _) = match self {
            DatabaseRole::List(on) => {
                return list(
                    &session.wait(api.get::<Vec<_>>(&on.path(options, "roles", None)?, &[]))?,
                    options,
                );
            }
            DatabaseRole::Create { role, no_login, access } => {
                let path = role.on.path(options, "roles", None)?;
                let new = NewRole { name: role.name, no_login, access, creates_databases: false };
                (session.wait(api.post(&path, &new))?, "made")
            }
            DatabaseRole::Set { role, access, allow_setting } => {
                let change = ChangeRole { access, allow_settings: allow_setting };
                (session.wait(api.put(&path(&role)?, &change))?, "changed")
            }
            DatabaseRole::Password(role) => {
                (session.wait(api.get(&(path(&role)? + "/password"), &[]))?, "")
            }
            DatabaseRole::ResetPassword(role) => {
                let loss = format!(
                    "Clients with the present password of '{}' can no longer log in.",
                    role.name
                );
                confirm::ask(options, || Ok(Some(loss)))?;
                (session.wait(api.post(&(path(&role)? + "/password"), &()))?, "")
            }
            DatabaseRole::Delete(role) => {
                (session.wait(api.delete_json(&path(&role)?))?, "deleted")
            }
        };
        role.warning.iter().for_each(warn);
        match &role.password {
            _ if options.json => print_json(&role),
            Some(password) => print(password),
            None => print(format_args!("The role '{}' is {done}.", printable(&role.name))),
        }
    }
}

fn list(roles: &[Role], options: &Options) -> anyhow::Result<()> {
    if options.json {
        return print_json(&roles);
    }
    let row = |role: &Role| {
        let note = if role.is_owner {
            "owns the project"
        } else if role.protected {
            "only SQL can change it"
        } else {
            match role.access {
                Some(TableAccess::Write) => "reads and writes all tables",
                Some(TableAccess::Read) => "reads all tables",
                _ => "",
            }
        };
        vec![printable(&role.name), if role.can_login { "yes" } else { "no" }.into(), note.into()]
    };
    print_table(&["ROLE", "LOGIN", "NOTE"], &Vec::from_iter(roles.iter().map(row)))
}
