//! The walproposer: makes this compute the writer of its timeline, and the quorum of safekeepers a
//! synchronous standby of the local Postgres.
//!
//! # Where a commit leaves for the safekeepers
//! 1. A backend writes its WAL and waits for Postgres's synchronous standby. Postgres's walsender
//!    sends the WAL to that standby: [`standby`].
//! 2. `standby` finds where records end and puts the WAL into its `window`.
//! 3. The [`driver`] tells the state machine `consensus::Proposer` that the log is longer. The
//!    answer is one message for each safekeeper, with the WAL (`safekeepers`, `link`). Those for
//!    the fastest majority leave at once, the others in batches a moment later.
//! 4. A safekeeper answers when the WAL is on its disk. With the answers of a majority the state
//!    machine says that it is committed.
//! 5. `standby` acknowledges it to Postgres, and the client's `COMMIT` returns.
//!
//! All of this is one loop on one thread, without a queue between an answer that arrives and the
//! acknowledgement that leaves.
//!
//! # Files, from the bottom up
//! Each uses only those above it in this list. This file has the types that all of them share.
//! ```text
//! spill        WAL in memory or, if a record is too large for that, in a file
//! window       the newest WAL, at hand for safekeepers that are a little behind
//! link         one connection to a safekeeper
//! postgres     one replication connection to the local Postgres
//! replicas     how far read replicas have applied the WAL
//! feedback     which rows their queries need
//! witnesses    what the pageserver and the archive know to be committed
//! background   slow work beside the loop: connecting, fetching old WAL
//! standby      takes WAL from Postgres, and acknowledges it
//! safekeepers  all links, and whether they make up a quorum
//! stalls       how often that quorum has been slow
//! driver       the loop
//! leader       the handle for the rest of compute_ctl
//! ```
//!
//! # After a crash
//! Nothing here is durable. What was acknowledged is on a majority of the safekeepers, where the
//! next compute finds it.

mod background;
mod driver;
mod feedback;
mod gathering;
mod leader;
mod link;
mod postgres;
mod replicas;
mod safekeepers;
mod spill;
mod stalls;
mod standby;
mod window;
mod witnesses;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::sync::watch;
use types::{Generation, Lsn, TimelineId};
use wire::auth::read_token;
use wire::nodes::Nodes;
use wire::problems::Problems;
use wire::sockets::Sockets;

use crate::endpoint::backpressure::Backpressure;
use crate::endpoint::status::{Board, NoQuorum};

pub use leader::{Leader, elect};
pub use postgres::SLOT;

/// What a proposer needs to know.
#[derive(Clone, Debug)]
pub struct Config {
    /// The timeline to write.
    pub timeline_id: TimelineId,
    /// File with the token that gives the right to write it. Read again for each connection, since
    /// it is renewed.
    pub token_file: PathBuf,
    /// Names this compute in the safekeepers' logs: its endpoint and generation.
    pub name: String,
    /// Where safekeepers listen. The quorum's configuration, which they keep themselves, says which
    /// of them have a vote.
    pub safekeepers: Nodes,
    /// How they and the pageserver are reached.
    pub sockets: Sockets,
    /// Number of the endpoint's start. A later start deposes an earlier one, never the other way
    /// round (hazard H-N10).
    pub generation: Generation,
    /// `host:port` of the pageserver's management API: it knows of commits that a safekeeper with a
    /// restored disk has forgotten. `None` if it cannot have applied any WAL.
    pub pageserver: Option<String>,
    /// Longest to wait for a quorum in [`elect`]; `None` for as long as it takes.
    pub time_limit: Option<Duration>,
    /// Local directory for WAL records that are too large to be held in memory.
    pub spill_dir: PathBuf,
    /// Holds the reason while there is no quorum, and `None` while there is one, for as long as the
    /// proposer lives.
    pub waiting: Option<watch::Sender<Option<NoQuorum>>>,
    /// Receives the problems that hold up commits, or soon may.
    pub problems: Problems,
    /// Is told how far Postgres and the quorum have come.
    pub backpressure: Arc<Backpressure>,
    /// Becomes `true` with the first connection to Postgres.
    pub has_connected: watch::Sender<bool>,
}

/// Makes the compute of `config` the writer of its timeline. Before the end of an import, the
/// pageserver has applied nothing, and is not waited for.
pub async fn elect_for(
    config: &crate::Config,
    board: &Board,
    is_importing: bool,
) -> anyhow::Result<Leader> {
    read_token(&config.token_file)
        .with_context(|| format!("cannot read {}", config.token_file.display()))?;

    let config = Config {
        timeline_id: config.timeline_id,
        token_file: config.token_file.clone(),
        name: format!("{} (generation {})", config.endpoint_id, config.generation),
        safekeepers: Nodes::open(&config.safekeepers_file)?,
        sockets: config.sockets(),
        generation: config.generation,
        pageserver: (!is_importing).then(|| config.pageserver.listen_http.clone()),
        time_limit: None,
        spill_dir: config.local_dir.clone(),
        waiting: Some(board.waiting.clone()),
        problems: board.problems.clone(),
        backpressure: board.backpressure.clone(),
        has_connected: board.has_connected.clone(),
    };
    Ok(elect(config).await?)
}

/// Why WAL cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposerError {
    /// Too few safekeepers answered in time. Trying again may help.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// Another compute writes this timeline now. This one must end for good (hazard H-D26).
    #[error("fenced: {0}")]
    Fenced(String),
    /// The quorum's best log lacks WAL that was committed. An operator must decide.
    #[error(
        "the quorum has lost data: WAL up to {commit_lsn} was committed, and the safekeepers that \
         answer have it up to {end_lsn} only. Bring back the missing ones; if they are gone for \
         good, 'varve safekeeper recover' continues without their WAL"
    )]
    LostData {
        /// Where the best log ends, or differs from the committed one.
        end_lsn: Lsn,
        /// What was committed.
        commit_lsn: Lsn,
    },
    /// The WAL to be appended does not belong at the end of the log, or is damaged.
    #[error("cannot append WAL: {0}")]
    InvalidWal(String),
    /// The local Postgres cannot be streamed from.
    #[error("streaming from Postgres: {0}")]
    Postgres(String),
}

#[cfg(test)]
mod tests;
