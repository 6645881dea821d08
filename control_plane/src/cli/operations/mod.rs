//! Long work that a node carries on without the user's terminal (`catalog::operation`), and
//! `varve operation`.
//!
//! Each kind of operation is one file with a [`worker::Kind`], and one line in [`work`].

// From the bottom up: a module uses only those in its own paragraph and above it.
mod storage;
mod worker;

mod dump_cron;
mod dump_target;
mod dump_watch;
mod own_import;
mod pg_upgrade;
pub mod watch;

mod dump_restore;
pub mod files;
mod mask_sessions;

mod dump_locally;

pub mod dump;
pub mod dump_file;
pub mod export;
mod refresh;
pub mod restore_project;

pub mod mask;
pub mod upgrade;

use catalog::operation::OperationState;
use clap::Subcommand;
use control::operations::OperationInfo;
use types::NodeId;

use self::watch::{Until, path_of};
use self::worker::Worker;
use crate::cli::{Options, Session, moment, print, print_json, print_table, warn, word};

/// Subcommands of `varve operation`.
#[derive(Subcommand)]
pub enum Operation {
    /// List the operations that are running, and the last ones that have ended.
    List,
    /// Show an operation's messages and progress until it ends. Ctrl-C ends only this command.
    Wait {
        /// Its id.
        id: String,
    },
    /// End an operation, and wait until it has cleaned up.
    Cancel {
        /// Its id.
        id: String,
    },
    /// Do the steps of an operation. A node runs this.
    #[command(hide = true)]
    Work {
        /// Its id.
        id: String,
        /// The number of this node.
        node_id: u32,
    },
}

fn work(worker: Worker) -> anyhow::Result<()> {
    worker.run(&[
        worker::kind::<dump::ImportDump>(),
        worker::kind::<dump_file::ImportDumpFile>(),
        worker::kind::<export::ExportBranch>(),
        worker::kind::<files::ImportFiles>(),
        worker::kind::<control::refresh::Request>(),
        worker::kind::<control::masking::MaskProject>(),
        worker::kind::<control::backups::project::RestoreProject>(),
        worker::kind::<upgrade::UpgradeBranch>(),
    ])
}

impl Operation {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let id = match &self {
            Operation::List => return list(options),
            Operation::Work { id, node_id } => {
                return Worker::start(&options.dir, id, NodeId(*node_id))?.map_or(Ok(()), work);
            }
            Operation::Wait { id } | Operation::Cancel { id } => id,
        };

        let session = Session::open(options)?;
        let cancels = matches!(self, Operation::Cancel { .. });
        let path = path_of(id);
        let first = if cancels {
            session.wait(session.api.post(&format!("{path}/cancel"), &()))?
        } else {
            session.wait(session.api.get(&path, &[]))?
        };
        let last = watch::follow(&session, first, Until::End)?;
        if options.json {
            print_json(&last)?;
        }
        let warnings = last.result["warnings"].as_array().into_iter().flatten();
        warnings.filter_map(|warning| warning.as_str()).for_each(warn);
        if !cancels {
            watch::check_success(&last)?;
        }
        match last.state {
            _ if options.json => Ok(()),
            OperationState::Done if cancels => {
                print(format_args!("Operation {id} was done already."))
            }
            state => print(format_args!("Operation {id}: {}.", word(state))),
        }
    }
}

fn list(options: &Options) -> anyhow::Result<()> {
    let session = Session::open(options)?;
    let all: Vec<OperationInfo> = session.wait(session.api.get("/v1/operations", &[]))?;
    if options.json { print_json(&all) } else { print_all(&all) }
}

/// Prints a line for each operation.
pub fn print_all(all: &[OperationInfo]) -> anyhow::Result<()> {
    let row = |info: &OperationInfo| {
        let OperationInfo { id, kind, subject, node, .. } = info.clone();
        let began = moment::in_words(info.created_at);
        vec![id, kind, subject, node.unwrap_or("-".into()), began, watch::state_in_words(info)]
    };
    let header = ["OPERATION", "KIND", "SUBJECT", "NODE", "BEGAN", "STATE"];
    print_table(&header, &Vec::from_iter(all.iter().map(row)))
}
