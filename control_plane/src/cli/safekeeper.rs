//! `varve safekeeper`: the members of the WAL quorum.

use clap::Subcommand;
use control::safekeepers::lost_quorum::Recovered;
use control::safekeepers::membership::{MEMBERS_MIN, Safekeeper as SafekeeperRecord};
use types::NodeId;

use crate::cli::{Options, Session, confirm, print, print_json, print_table, warn, word};

/// Subcommands of `varve safekeeper`.
#[derive(Subcommand)]
pub enum Safekeeper {
    /// List the members of the WAL quorum.
    List,
    /// Start one more safekeeper and admit it to the quorum. Branches can be written all the time.
    Add,
    /// Go on without a safekeeper, dead or alive, and delete what it has. Branches can be written
    /// all the time.
    Remove {
        /// Its number.
        node_id: u32,
    },
    /// Go on after a majority of the safekeepers' disks was lost for good, with what the object
    /// store, old copies and the pageserver have. Commits that only the lost disks had are gone.
    Recover {
        /// Do not wait for the branches. Each serves as soon as it is asked for.
        #[arg(long)]
        no_wait: bool,
    },
    /// Admit a safekeeper's new disk in place of the one that it lost. Branches can be written all
    /// the time.
    Replace {
        /// Its number.
        node_id: u32,
    },
}

impl Safekeeper {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let list =
            || session.wait(session.api.get::<Vec<SafekeeperRecord>>("/v1/safekeepers", &[]));
        match self {
            Safekeeper::List => print_all(&list()?, None, options.json),
            Safekeeper::Add => {
                let all: Vec<SafekeeperRecord> =
                    session.wait(session.api.post("/v1/safekeepers", &()))?;
                print_all(&all, Some(describe_strength(&all)), options.json)
            }
            Safekeeper::Remove { node_id } => {
                let loss = format!(
                    "This takes safekeeper {node_id} out of the quorum, and deletes its copy of \
                     the WAL. The others keep theirs."
                );
                confirm::ask(options, || {
                    // Skip the question if the API will refuse the removal anyway.
                    let all = list()?;
                    let exists = all.iter().any(|safekeeper| safekeeper.node_id == NodeId(node_id));
                    let is_possible = exists && all.len() > MEMBERS_MIN && session.is_made_by_up();
                    Ok(is_possible.then_some(loss))
                })?;
                session
                    .wait(session.api.delete(&format!("/v1/safekeepers/{}", NodeId(node_id))))?;
                let all = list()?;
                print_all(&all, Some(describe_strength(&all)), options.json)
            }
            Safekeeper::Recover { no_wait } => {
                let loss = "This discards the commits that only the lost disks had, for good, \
                            even if those disks come back.";
                confirm::ask(options, || Ok(Some(loss.into())))?;
                recover(&session, no_wait, options)
            }
            Safekeeper::Replace { node_id } => {
                let path = format!("/v1/safekeepers/{}/replace", NodeId(node_id));
                let all: Vec<SafekeeperRecord> = session.wait(session.api.post(&path, &()))?;
                let outcome =
                    format!("Safekeeper {node_id} belongs to the quorum again, with its new disk.");
                print_all(&all, Some(outcome), options.json)
            }
        }
    }
}

fn recover(session: &Session, no_wait: bool, options: &Options) -> anyhow::Result<()> {
    let path = format!("/v1/safekeepers/recover?no_wait={no_wait}");
    let branches: Vec<Recovered> = session.wait(session.api.post(&path, &()))?;
    if options.json {
        return print_json(&branches);
    }
    if no_wait {
        return print(
            "The branches are being recovered. 'varve status' lists those that are left.",
        );
    }

    let rows = branches.iter().map(|one| vec![one.branch.clone(), one.lsn.to_string()]);
    print_table(&["BRANCH", "RESUMES AT"], &rows.collect::<Vec<_>>())?;
    branches
        .iter()
        .filter(|one| one.begins_again)
        .for_each(|one| warn_of_new_beginning(&one.branch));

    if branches.iter().all(|one| one.branch != catalog::MAIN) {
        return print("What was committed later is lost.");
    }
    let start = if session.is_made_by_up() { "'varve up'" } else { "'varve endpoint start'" };
    print(format_args!("What was committed later is lost. {start} starts the branch main."))
}

/// Names a branch that has lost more than its last commits.
pub fn warn_of_new_beginning(branch: &str) {
    warn(format_args!(
        "'{branch}' was made at a point that is lost. It has lost all its own changes, and begins \
         again where its parent ends"
    ));
}

/// Prints the outcome of a change, if there was one, and all safekeepers after it.
fn print_all(all: &[SafekeeperRecord], outcome: Option<String>, json: bool) -> anyhow::Result<()> {
    if json {
        return print_json(&all);
    }
    outcome.map_or(Ok(()), print)?;
    let rows = all.iter().map(|safekeeper| {
        let incarnation = safekeeper
            .incarnation
            .map_or_else(|| "-".into(), |incarnation| incarnation.to_string());
        vec![safekeeper.node_id.to_string(), word(safekeeper.state), incarnation]
    });
    print_table(&["SAFEKEEPER", "STATE", "DISK"], &rows.collect::<Vec<_>>())
}

/// Says how many lost safekeepers the quorum survives. An even number of members survives no more
/// losses than one member fewer would.
fn describe_strength(all: &[SafekeeperRecord]) -> String {
    format!(
        "The quorum has {} safekeepers and survives the loss of {}.",
        all.len(),
        all.len().saturating_sub(1) / 2
    )
}
