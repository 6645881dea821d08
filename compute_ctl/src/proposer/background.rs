//! Slow work beside the proposer's loop: connecting, reading the list of safekeepers, fetching old
//! WAL, asking what is committed elsewhere.
//!
//! Each piece of work is a task of its own. It ends with a [`Report`] to the loop, which alone
//! decides what follows. A report that comes after the proposer has ended is dropped, which is
//! harmless.

use std::time::Duration;

use consensus::Committed;
use tokio::sync::mpsc;
use tokio::time::sleep;
use types::{Backoff, Lsn, NodeId, Term};
use wire::frame::WireError;
use wire::nodes::Nodes;
use wire::task::spawn_blocking;

use super::Config;
use super::link::{self, Credentials, Link};
use super::postgres::{Source, StreamRequest};
use super::spill::Piece;
use super::witnesses::Witnesses;

/// Backoff between attempts to connect to one safekeeper. The delay doubles up to the maximum.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The result of a piece of slow work.
pub enum Report {
    /// A connection to a safekeeper is ready.
    Connected(Link),
    /// An attempt to connect to a safekeeper failed, for this reason. It will be retried.
    Unreachable(NodeId, String),
    /// A safekeeper is no longer on the list, and is not connected to any more.
    Unlisted(NodeId),
    /// The list of safekeepers was read.
    ListRead,
    /// WAL was fetched from a donor, or no donor had it.
    Fetched {
        /// The safekeeper that lacks it.
        node_id: NodeId,
        /// The term in which it was asked for.
        term: Term,
        /// Where it begins.
        from: Lsn,
        /// Where it ends, and the WAL itself.
        wal: Result<(Lsn, Vec<Piece>), WireError>,
    },
    /// Postgres streams, or cannot be reached.
    PostgresConnected(Result<Source, WireError>),
    /// What is known elsewhere to be committed; `None` if that cannot be found out.
    Compared {
        /// The term of the campaign for which it was asked.
        term: Term,
        /// The answers.
        committed: Option<Vec<Committed>>,
    },
}

/// Starts slow work. Clones share one channel for the reports.
#[derive(Clone)]
pub struct Background {
    safekeepers: Nodes,
    credentials: Credentials,
    witnesses: Witnesses,
    reports: mpsc::UnboundedSender<Report>,
}

impl Background {
    /// Reports will come out of the receiver.
    pub fn new(config: &Config) -> (Background, mpsc::UnboundedReceiver<Report>) {
        let (reports, receiver) = mpsc::unbounded_channel();
        let credentials = Credentials {
            sockets: config.sockets.clone(),
            timeline_id: config.timeline_id,
            token_file: config.token_file.clone(),
            name: config.name.clone(),
            spill_dir: config.spill_dir.clone(),
        };
        let witnesses = Witnesses {
            sockets: config.sockets.clone(),
            pageserver: config.pageserver.clone(),
            safekeepers: config.safekeepers.clone(),
            timeline_id: config.timeline_id,
            token_file: config.token_file.clone(),
        };

        (
            Background { safekeepers: config.safekeepers.clone(), credentials, witnesses, reports },
            receiver,
        )
    }

    fn spawn(&self, work: impl Future<Output = Report> + Send + 'static) {
        let reports = self.reports.clone();
        wire::task::spawn(async move {
            let _ = reports.send(work.await);
        });
    }

    /// Reads the list of safekeepers again, on a thread that may wait for a slow disk.
    pub fn read_list(&self) {
        let safekeepers = self.safekeepers.clone();
        self.spawn(async move {
            // What was read is kept in `Nodes`. A failure leaves the old list.
            let _ = spawn_blocking(move || safekeepers.all()).await;
            Report::ListRead
        });
    }

    /// Waits for `delay`, then tries to connect to a safekeeper until that works, or until it is no
    /// longer on the list.
    pub fn connect(&self, node_id: NodeId, delay: Duration) {
        let Background { safekeepers, credentials, reports, .. } = self.clone();
        self.spawn(async move {
            sleep(delay).await;

            let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX);
            loop {
                let Some(node) =
                    safekeepers.last_read().into_iter().find(|node| node.node_id == node_id)
                else {
                    return Report::Unlisted(node_id);
                };
                let reason = match Link::connect(&node.listen_pg, &credentials).await {
                    Ok(link) if link.member.node_id == node_id => return Report::Connected(link),
                    Ok(link) => {
                        format!("safekeeper {} answers at its address", link.member.node_id)
                    }
                    Err(error) => error.to_string(),
                };

                let _ = reports.send(Report::Unreachable(node_id, reason));
                sleep(backoff.next_delay()).await;
            }
        });
    }

    /// Fetches WAL from `from` on for the safekeeper `node_id`. Each of the `donors` has it up to
    /// its own position, and they are asked in order. If all of them fail, the report is delayed by
    /// `failure_delay`.
    pub fn fetch(
        &self,
        node_id: NodeId,
        term: Term,
        from: Lsn,
        donors: Vec<(NodeId, Lsn)>,
        failure_delay: Duration,
    ) {
        let listed = self.safekeepers.last_read();
        let credentials = self.credentials.clone();
        self.spawn(async move {
            let mut wal = Err(WireError::Protocol("no other safekeeper has it".into()));
            for (donor, end) in donors {
                let Some(node) = listed.iter().find(|node| node.node_id == donor) else { continue };
                wal = link::fetch(&node.listen_pg, &credentials, term, from, end).await;
                if wal.is_ok() {
                    break;
                }
            }

            if wal.is_err() {
                sleep(failure_delay).await;
            }
            Report::Fetched { node_id, term, from, wal }
        });
    }

    /// Waits for `delay`, then connects to Postgres, once, to stream its WAL from `from` on.
    pub fn connect_postgres(&self, request: &StreamRequest, from: Lsn, delay: Duration) {
        let address = request.address.clone();
        let user = request.user.clone();
        let standby_name = request.standby_name.clone();
        let options = request.options.clone();

        self.spawn(async move {
            sleep(delay).await;
            Report::PostgresConnected(
                Source::connect(&address, &user, &options, &standby_name, from).await,
            )
        });
    }

    /// Asks what is known elsewhere to be committed, for the campaign in `term`.
    pub fn compare(&self, term: Term) {
        let witnesses = self.witnesses.clone();
        self.spawn(async move { Report::Compared { term, committed: witnesses.ask().await } });
    }
}
