//! `varve config`

use catalog::branch_name;
use clap::{Args, Subcommand};
use control::endpoints::config::{ConfigChanged, SetConfig, Setting};

use crate::cli::replica::{self, Which};
use crate::cli::{Options, Session, path_in, print, print_json, print_table, warn};

/// Most branches that are named as needing a restart.
const NAMED_MAX: usize = 5;

/// Subcommands of `varve config`.
#[derive(Subcommand)]
pub enum Config {
    /// Set one of Postgres's settings. Endpoints take it at their next start.
    Set {
        /// Its name, as in postgresql.conf.
        name: String,
        /// Its value, without quotes of its own.
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a setting. A branch then has its project's value, and a project that of the host's
    /// files or Postgres's default.
    Unset {
        /// Its name.
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// List the settings that were set with this command.
    List(Scope),
}

/// A project, or one branch.
#[derive(Args)]
pub struct Scope {
    /// Only for this branch. A new branch begins with its parent's settings [default: the whole
    /// project]
    #[arg(long)]
    branch: Option<String>,
}

/// Where and when a change counts.
#[derive(Args)]
pub struct Target {
    #[command(flatten)]
    scope: Scope,
    /// Only for the primary of that branch, or of main.
    #[arg(long, conflicts_with = "replica")]
    primary: bool,
    #[command(flatten)]
    which: Which,
    /// Endpoints that are awake take it at once, by a restart if there is no other way.
    #[arg(long)]
    now: bool,
}

impl Target {
    fn change(self, name: String, value: Option<String>) -> SetConfig {
        let kind = self.which.kind();
        let endpoint = (self.primary || kind.is_replica()).then_some(kind.number());
        let branch = self.scope.branch.or(endpoint.map(|_| catalog::MAIN.into()));
        SetConfig { name, value, branch, endpoint, now: self.now }
    }
}

impl Config {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let change = match self {
            Config::Set { name, value, target } => target.change(name, Some(value)),
            Config::Unset { name, target } => target.change(name, None),
            Config::List(scope) => return list(&session, scope.branch, options),
        };

        let project = project_of(change.branch.as_deref(), options);
        let changed: ConfigChanged =
            session.wait(session.api.put(&path_in(&project, "config")?, &change))?;
        changed.warning.iter().for_each(warn);
        if options.json {
            return print_json(&changed);
        }

        let name = &change.name;
        let whom = match (&change.branch, change.endpoint.map(replica::name)) {
            (Some(branch), Some(endpoint)) => format!("the {endpoint} of '{branch}'"),
            (Some(branch), None) => format!("'{branch}'"),
            (None, _) => format!("the project '{project}'"),
        };
        match (&change.value, &changed.previous) {
            (Some(value), _) => print(format_args!("{name} is {value} for {whom}."))?,
            (None, Some(previous)) => {
                print(format_args!("{name} is no longer set for {whom}. It was {previous}."))?
            }
            (None, None) => print(format_args!("{name} was not set for {whom}."))?,
        }

        if !changed.restarted.is_empty() {
            print(format_args!("That needed a restart of: {}.", changed.restarted.join(", ")))?;
        }
        let full_name = |name: &String| branch_name::full(&project, name);
        let mut branches = Vec::from_iter(changed.needs_restart.iter().map(full_name));
        if branches.len() > NAMED_MAX {
            let more = branches.split_off(NAMED_MAX).len();
            branches.push(format!("{more} more"));
        }
        if !branches.is_empty() {
            warn(format_args!(
                "endpoints that run keep the old value until 'varve endpoint restart BRANCH', or \
                 until you repeat this with --now: {}",
                branches.join(", ")
            ));
        }
        Ok(())
    }
}

fn project_of(branch: Option<&str>, options: &Options) -> String {
    branch_name::project(&options.branch(branch.unwrap_or_default())).into()
}

fn list(session: &Session, branch: Option<String>, options: &Options) -> anyhow::Result<()> {
    let project = project_of(branch.as_deref(), options);
    let query: Vec<(&str, String)> = branch.into_iter().map(|branch| ("branch", branch)).collect();
    let settings: Vec<Setting> =
        session.wait(session.api.get(&path_in(&project, "config")?, &query))?;
    if options.json {
        return print_json(&settings);
    }

    let rows = settings.into_iter().map(|setting| {
        let endpoint = setting.endpoint.map(|number| format!(" ({})", replica::name(number)));
        let branch = setting.branch.unwrap_or_else(|| "(project)".into());
        vec![setting.name, setting.value, branch + &endpoint.unwrap_or_default()]
    });
    print_table(&["SETTING", "VALUE", "SET FOR"], &rows.collect::<Vec<_>>())
}
