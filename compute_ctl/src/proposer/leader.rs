//! The proposer as the rest of compute_ctl sees it: [`elect`] starts it, and the resulting
//! [`Leader`] writes WAL.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use types::{Lsn, Term};
use wire::client::Address;

use super::driver::{Command, Driver, Outlets};
use super::postgres::StreamRequest;
use super::{Config, ProposerError};

/// Requests that may wait for the proposer. There are never more than two callers.
const COMMANDS_MAX: usize = 16;

/// The writer of a timeline. The proposer ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Leader {
    start_lsn: Lsn,
    commands: mpsc::Sender<Command>,
    term: watch::Receiver<Term>,
    log_end: watch::Receiver<(Lsn, Lsn)>,
    commit_lsn: watch::Receiver<Lsn>,
    failure: watch::Receiver<Option<ProposerError>>,
}

/// Wins a term, brings a majority to the end of the newest log, and commits that log.
///
/// When this returns, everything that any earlier compute acknowledged to a client is committed,
/// and the safekeepers have been told so.
pub async fn elect(config: Config) -> Result<Leader, ProposerError> {
    elect_with(config, start_thread).await
}

/// As [`elect`], with the driver running wherever `start` puts it.
pub(super) async fn elect_with(
    config: Config,
    start: impl FnOnce(Driver) -> Result<(), ProposerError>,
) -> Result<Leader, ProposerError> {
    let time_limit = config.time_limit;
    let (commands, commands_receiver) = mpsc::channel(COMMANDS_MAX);
    let (outlets, won) = Outlets::new();
    let leader = Leader {
        start_lsn: Lsn::INVALID,
        commands,
        term: outlets.term.subscribe(),
        log_end: outlets.log_end.subscribe(),
        commit_lsn: outlets.commit_lsn.subscribe(),
        failure: outlets.failure.subscribe(),
    };

    let waiting = outlets.waiting.subscribe();
    start(Driver::new(config, commands_receiver, outlets))?;

    match timeout(time_limit.unwrap_or(Duration::MAX), won).await {
        Ok(Ok(start_lsn)) => Ok(Leader { start_lsn, ..leader }),
        Ok(Err(_)) => Err(leader.failure()),
        Err(_) => Err(ProposerError::NoQuorum(
            waiting
                .borrow()
                .as_ref()
                .map_or_else(|| "the election takes too long".into(), ToString::to_string),
        )),
    }
}

/// Runs the proposer in a thread of its own, so that commits wait for nothing else that a compute
/// does.
fn start_thread(driver: Driver) -> Result<(), ProposerError> {
    let run = || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(driver.run()),
        Err(error) => driver.fail(ProposerError::NoQuorum(error.to_string())),
    };
    let thread = std::thread::Builder::new().name("walproposer".into()).spawn(run);
    thread
        .map(drop)
        .map_err(|error| ProposerError::NoQuorum(format!("no thread for the proposer: {error}")))
}

impl Leader {
    /// The term in which this compute writes. It grows when the quorum's members change.
    pub fn term(&self) -> watch::Receiver<Term> {
        self.term.clone()
    }

    /// Where the log ended when it was taken over: a record boundary, committed.
    pub fn start_lsn(&self) -> Lsn {
        self.start_lsn
    }

    /// Where the log ends now, and [`Leader::append`] goes on.
    pub fn end_lsn(&self) -> Lsn {
        self.log_end.borrow().0
    }

    /// Where the last record that this compute wrote starts.
    pub fn last_record_lsn(&self) -> Lsn {
        self.log_end.borrow().1
    }

    /// Up to where the log is committed.
    pub fn commit_lsn(&self) -> watch::Receiver<Lsn> {
        self.commit_lsn.clone()
    }

    /// Writes whole records of compute_ctl's own, page headers included, at the end of the log.
    /// Returns the commit LSN once they are committed. Fails while Postgres streams.
    pub async fn append(&self, at: Lsn, wal: Bytes) -> Result<Lsn, ProposerError> {
        let (done, outcome) = oneshot::channel();
        self.ask(Command::Append { at, wal, done }, outcome).await
    }

    /// Makes the quorum a synchronous standby of the Postgres at `address`, which must have been
    /// started at the end of the log.
    ///
    /// Returns the end of the log once all received WAL is committed and no more will come. That is
    /// the case when Postgres says so, or when it is gone after it was told to stop. Dropping the
    /// future ends the streaming.
    ///
    /// - `user` is a role with the right to replicate, `standby_name` the name in Postgres's
    ///   `synchronous_standby_names`.
    /// - `options` are the connection's: they override settings that would end it early.
    /// - Connections that break are made again, until `stopping` is cancelled. Do that when
    ///   Postgres is told to stop, and when it has ended by itself.
    /// - If the last WAL of a stopping Postgres cannot be committed for lack of a quorum, its
    ///   connection is dropped, since Postgres would otherwise wait for ever.
    pub async fn stream(
        &self,
        address: Address,
        user: &str,
        options: &str,
        standby_name: &str,
        stopping: CancellationToken,
    ) -> Result<Lsn, ProposerError> {
        let (done, outcome) = oneshot::channel();
        let request = StreamRequest {
            address,
            user: user.into(),
            options: options.into(),
            standby_name: standby_name.into(),
            stopping,
            done,
        };
        self.ask(Command::Stream(request), outcome).await
    }

    async fn ask(
        &self,
        command: Command,
        outcome: oneshot::Receiver<Result<Lsn, ProposerError>>,
    ) -> Result<Lsn, ProposerError> {
        // If the proposer has ended, the sender of `outcome` is gone as well.
        let _ = self.commands.send(command).await;
        outcome.await.unwrap_or_else(|_| Err(self.failure()))
    }

    fn failure(&self) -> ProposerError {
        self.failure
            .borrow()
            .clone()
            .unwrap_or_else(|| ProposerError::NoQuorum("the proposer ended".into()))
    }

    /// Waits until this compute is no longer the writer, and says why. It must then stop touching
    /// the storage, and end.
    pub async fn fenced(&self) -> ProposerError {
        let mut failure = self.failure.clone();
        // An error means that the proposer is gone, which counts as a failure too.
        let _ = failure.wait_for(Option::is_some).await;
        self.failure()
    }
}
