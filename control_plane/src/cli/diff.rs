//! `varve branch diff`

use anyhow::ensure;
use catalog::branch_name;
use clap::Args;
use control::postgres::schemas;

use crate::cli::change_stream::Rows;
use crate::cli::moment::At;
use crate::cli::{Options, Session, path_among, print, print_json, warn};

/// Options of `varve branch diff`.
#[derive(Args)]
#[command(mut_group("Rows", |group| group.requires("rows")))]
pub struct Diff {
    /// The branch that is taken as the old one.
    #[arg(value_name = "BRANCH")]
    old: String,
    /// The new one, in the same project. It may be the same branch.
    new: String,
    /// A moment of the first branch [default: now]
    #[arg(long, value_name = "LSN|TIME|@SNAPSHOT")]
    old_at: Option<String>,
    /// A moment of the second [default: now]
    #[arg(long, value_name = "LSN|TIME|@SNAPSHOT")]
    new_at: Option<String>,
    /// The database [default: the one that the project was made with, or postgres]
    #[arg(long)]
    database: Option<String>,
    /// Compare the rows of tables, and not the schemas.
    #[arg(long)]
    rows: bool,
    #[command(flatten)]
    which: Rows,
    /// With --rows: read all tables whole, and not only the blocks that the WAL names.
    #[arg(long, requires = "rows")]
    full: bool,
    /// With --rows: show them even if only one of the two branches is masked.
    #[arg(long, requires = "rows")]
    unmasked: bool,
}

impl Diff {
    /// Prints the difference.
    pub fn run(self, session: &Session, options: &Options) -> anyhow::Result<()> {
        let old = options.branch(&self.old);
        let project = branch_name::project(&old);
        let is_beside = branch_name::prefix(&self.new).is_none_or(|(other, _)| other == project);
        ensure!(is_beside, "both branches must be in one project: compare others with pg_dump");

        let path =
            format!("{}/diff", path_among("branches", &branch_name::full(project, &self.new))?);
        let mut query = vec![("base", old.clone())];
        query.extend(self.database.map(|name| ("database", name)));
        for (name, at) in [("base_at", self.old_at), ("at", self.new_at)] {
            query.extend(At::read_and_tell(at.as_deref())?.for_api().map(|at| (name, at)));
        }
        if self.rows {
            query.extend(
                [("full", self.full), ("unmasked", self.unmasked)]
                    .map(|(name, flag)| (name, flag.to_string())),
            );
            return self.which.print(session, &format!("{path}/rows"), query, options);
        }

        let diff: schemas::Diff = session.wait(session.api.get(&path, &query))?;
        if options.json {
            return print_json(&diff);
        }

        let database = format!("the database '{}' (--database names another)", diff.database);
        let Some(text) = diff.diff.strip_suffix('\n') else {
            warn(format_args!("the schemas are the same in {database}"));
            return Ok(());
        };
        warn(format_args!("comparing {database}"));
        print(text)
    }
}
