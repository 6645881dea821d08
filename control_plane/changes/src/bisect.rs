//! Finds a commit at which the answer to a query has changed (hazard H-R17).

use std::ops::Range;
use std::time::Duration;

use futures::future::join;
use types::Lsn;
use wire::client::{self, Client};
use wire::frame::WireError;
use wire::http::{ApiError, ErrorCode};

use crate::cluster::{Cluster, Login, Moment};
use crate::log::Log;
use crate::output::Output;
use crate::pure::event::{Event, Found, time_of};
use crate::pure::halving::{Digest, Thinned};
use crate::pure::history::CommitName;
use crate::pure::scanner::Step;
use crate::view::{View, failed};

/// The most commits that are in memory. Of more, the WAL around the change is read again.
const COMMITS_MAX: usize = 1 << 18;
/// SQLSTATEs of a table, a column, a schema, a function and another object that does not exist.
const MISSING: [&str; 5] = ["42P01", "42703", "3F000", "42883", "42704"];

/// A request for a search.
pub struct Bisect {
    /// The full name of the branch.
    pub branch: String,
    /// From one record boundary to another.
    pub range: Range<Lsn>,
    /// Where the query runs.
    pub database: String,
    /// Who runs it.
    pub login: Login,
    /// The query.
    pub sql: String,
    /// Longest that it may take each time.
    pub timeout: Duration,
}

#[derive(Clone, Copy)]
struct Candidate {
    name: CommitName,
    end: Lsn,
    time: i64,
}

fn refusal(message: impl Into<String>) -> ApiError {
    ApiError::conflict(ErrorCode::BisectRefused, message.into())
}

fn missing(message: String) -> Digest {
    let mut digest = Digest::default();
    digest.answer.missing = Some(message);
    digest
}

impl Bisect {
    pub(crate) async fn run(&self, cluster: &dyn Cluster, output: &Output) -> Result<(), ApiError> {
        output.begin("running the query at both ends");
        let mut range = self.range.clone();
        let ends = join(self.ask(cluster, range.start, 2), self.ask(cluster, range.end, 2));
        let (first, last) = ends.await;
        let first = first?;
        if first == last? {
            return Err(refusal(match first.answer.missing {
                Some(error) => format!("the query fails at both ends: {error}"),
                None => "the query gives the same answer at both ends: choose an earlier --from, \
                    or another query"
                    .into(),
            }));
        }

        let history = cluster.history(&self.branch).await?;
        let mut found = None;
        loop {
            let mut candidates = Thinned::new(COMMITS_MAX);
            let mut log = Log::new(cluster, &history, range.clone(), output);
            while let Some(step) = log.next().await? {
                let Step::Commit(own) = step else { continue };
                log.skip(&own);
                candidates.push(Candidate {
                    name: log.name_of(&own),
                    end: own.end,
                    time: own.time,
                });
            }

            let mut left = &candidates.items[..];
            while let Some(middle) = left.get(left.len() / 2) {
                output.begin(format!(
                    "commits that are left to search: {}",
                    left.len() as u64 * candidates.stride
                ));
                let answer = self.ask(cluster, middle.end, 1).await?;
                if answer == first {
                    (range.start, left) = (middle.end, &left[left.len() / 2 + 1..]);
                } else {
                    (range.end, left) = (middle.name.lsn, &left[..left.len() / 2]);
                    found = Some((*middle, answer));
                }
            }
            if candidates.stride == 1 {
                break;
            }
        }

        // Sequences and the clock change without a commit.
        let unexplained = "the answer changes, but not at a commit. It may depend on a sequence, \
                           on statistics or on the time";
        let Some((commit, after)) = found else { return Err(refusal(unexplained)) };
        if self.ask(cluster, commit.name.lsn, 1).await? != first {
            return Err(refusal(unexplained));
        }
        output.push(&Event::Found(Found {
            commit: commit.name.to_string(),
            time: time_of(commit.time),
            before: first.answer,
            after: after.answer,
        }));
        Ok(())
    }

    /// The answer at a position, which must be the same `count` times.
    async fn ask(&self, cluster: &dyn Cluster, lsn: Lsn, count: usize) -> Result<Digest, ApiError> {
        let view = View::open(cluster, &Moment::at_lsn(&self.branch, lsn)).await?;
        let timeout = self.timeout.as_millis().min(i32::MAX as u128).to_string();
        let settings = [
            ("client_encoding", "UTF8"),
            ("default_transaction_read_only", "on"),
            ("statement_timeout", &timeout),
        ];
        let mut answers = Vec::new();
        for _ in 0..count {
            answers.push(match view.session(&self.login, &self.database, &settings).await {
                Err(error) if error.code == ErrorCode::DatabaseNotFound => missing(error.message),
                client => self.query(client?).await?,
            });
        }
        view.close().await;
        answers.dedup();
        let unsteady = "the query gives two answers at one moment. Leave out what depends on the \
                        time or on chance, such as now() or random()";
        answers.pop().filter(|_last| answers.is_empty()).ok_or_else(|| refusal(unsteady))
    }

    async fn query(&self, mut client: Client) -> Result<Digest, ApiError> {
        let mut digest = Digest::default();
        client.send(&self.sql).await.map_err(failed)?;
        loop {
            match client.answer().await {
                Ok(client::Answer::Row(row)) => digest.add(row),
                Ok(client::Answer::Ready) => return Ok(digest),
                Ok(_) => return Err(refusal("the query must be no COPY")),
                Err(WireError::Server { code, message, .. }) if MISSING.contains(&&*code) => {
                    return Ok(missing(message));
                }
                Err(WireError::Server { code, message, .. }) => {
                    let advice = if code == "57014" { ". --timeout allows more" } else { "" };
                    return Err(refusal(format!("the query has failed: {message}{advice}")));
                }
                Err(error) => return Err(failed(error)),
            }
        }
    }
}
