//! The rounds of a node's background work: their period, their wake-ups, the backoff after a
//! failure, and their last results for `varve status`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use types::{Backoff, HasCause as _, Message};
use wire::problems::{Problem, ProblemCode};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// A job without a problem code of its own is a problem once it has failed for this long.
const FAILURES_MAX: Duration = Duration::from_secs(60);
/// So is any job whose round takes this long.
const ROUND_MAX: Duration = Duration::from_secs(600);

/// One job of one node.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JobStatus {
    /// Its node.
    pub node: String,
    /// What it does.
    pub name: String,
    /// Whether it is in the middle of a round.
    pub is_running: bool,
    /// The time since its last round began.
    pub age_seconds: u64,
    /// Why the last round that has ended has failed.
    pub error: Option<String>,
}

struct Record {
    code: Option<ProblemCode>,
    /// Failures are a problem once they have lasted this long.
    tolerance: Duration,
    /// A round is a problem once it has taken this long.
    round_max: Duration,
    began_at: Instant,
    is_running: bool,
    /// The last error, and since when all rounds have failed.
    failure: Option<(Message, Instant)>,
}

/// The jobs that a node has now.
#[derive(Default)]
pub struct Jobs(Mutex<BTreeMap<String, Record>>);

/// Runs the rounds of one job. The job is listed until this is dropped.
pub struct Job<'a> {
    jobs: &'a Jobs,
    name: String,
    /// The pause after a round that has succeeded.
    pub period: Duration,
    backoff: Backoff,
}

impl Jobs {
    /// Adds a job. Its `name` completes the sentence "Varve cannot …".
    pub fn add(&self, name: &str, period: Duration) -> Job<'_> {
        let record = Record {
            code: None,
            began_at: Instant::now(),
            tolerance: FAILURES_MAX,
            round_max: ROUND_MAX,
            is_running: true,
            failure: None,
        };
        self.0.lock().insert(name.into(), record);
        Job { jobs: self, name: name.into(), period, backoff: BACKOFF }
    }

    /// All jobs, for the status of the node with this name.
    pub fn list(&self, node: &str) -> Vec<JobStatus> {
        let describe = |(name, record): (&String, &Record)| JobStatus {
            node: node.into(),
            name: name.clone(),
            is_running: record.is_running,
            age_seconds: record.began_at.elapsed().as_secs(),
            error: record.failure.as_ref().map(|(error, _)| error.to_string()),
        };
        self.0.lock().iter().map(describe).collect()
    }

    /// The jobs that fail or hang.
    pub fn problems(&self) -> Vec<Problem> {
        let check = |(name, record): (&String, &Record)| {
            let message = match &record.failure {
                _ if record.is_running && record.began_at.elapsed() > record.round_max => format!(
                    "an attempt to {name} has taken {} s so far",
                    record.began_at.elapsed().as_secs()
                )
                .into(),
                Some((error, since)) if since.elapsed() >= record.tolerance => {
                    error.explain(format!("Varve cannot {name}, and keeps retrying: {error}"))
                }
                _ => return None,
            };
            let (code, subject) =
                record.code.map_or((ProblemCode::JobFailing, name.as_str()), |code| (code, ""));
            Some(Problem::new(code, subject, message))
        };
        self.0.lock().iter().filter_map(check).collect()
    }
}

impl Job<'_> {
    /// Makes each failure a problem with this code, at once.
    #[must_use]
    pub fn failing_as(self, code: ProblemCode) -> Self {
        self.change(|record| record.code = Some(code));
        self.tolerating(Duration::ZERO)
    }

    /// Makes failures a problem only once they have lasted for `time`.
    #[must_use]
    pub fn tolerating(self, time: Duration) -> Self {
        self.change(|record| record.tolerance = time);
        self
    }

    /// Allows rounds of any length, for work that shows its own progress.
    #[must_use]
    pub fn with_long_rounds(self) -> Self {
        self.change(|record| record.round_max = Duration::MAX);
        self
    }

    /// Does one round of `work`, and waits until the next is due.
    pub async fn round<E: Into<anyhow::Error>>(
        &mut self,
        work: impl Future<Output = Result<(), E>>,
    ) {
        self.round_until(work, std::future::pending::<()>()).await;
    }

    /// The same. After a success, the next round is also due when `wake_up` completes.
    pub async fn round_until<E: Into<anyhow::Error>>(
        &mut self,
        work: impl Future<Output = Result<(), E>>,
        wake_up: impl Future,
    ) {
        self.end_round(work.await.map_err(Into::into), wake_up).await;
    }

    /// Ends a round that cannot fail, and waits until the next is due.
    pub async fn pause(&mut self) {
        self.pause_until(std::future::pending::<()>()).await;
    }

    /// The same. The next round is also due when `wake_up` completes.
    pub async fn pause_until(&mut self, wake_up: impl Future) {
        self.end_round(Ok(()), wake_up).await;
    }

    async fn end_round(&mut self, outcome: anyhow::Result<()>, wake_up: impl Future) {
        let error = outcome.err().map(|error| persistence::message_of(&error));
        self.change(|record| {
            let since = record.failure.take().map(|(_, since)| since);
            if let (Some(error), None) = (&error, since) {
                tracing::warn!("cannot {}: {error}", self.name);
            }
            record.failure = error.clone().map(|error| (error, since.unwrap_or_else(Instant::now)));
            record.is_running = false;
        });

        if error.is_some() {
            sleep(self.backoff.next_delay()).await;
        } else {
            self.backoff = BACKOFF;
            let _ = timeout(self.period, wake_up).await;
        }
        self.change(|record| {
            record.began_at = Instant::now();
            record.is_running = true;
        });
    }

    fn change(&self, change: impl FnOnce(&mut Record)) {
        self.jobs.0.lock().get_mut(&self.name).map(change);
    }
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.jobs.0.lock().remove(&self.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_job_that_keeps_failing_or_hangs_is_a_problem_until_it_succeeds() {
        let jobs = Jobs::default();
        let mut job = jobs.add("sweep", Duration::from_secs(5));
        let mut rounds = 0;
        while jobs.problems().is_empty() {
            job.round(async { Err(Message::from("no room")) }).await;
            rounds += 1;
        }
        assert!((8..30).contains(&rounds), "{rounds}");
        assert_eq!(jobs.problems()[0].message, "Varve cannot sweep, and keeps retrying: no room");

        job.round(async { anyhow::Ok(()) }).await;
        assert_eq!(jobs.problems(), []);
        let _ =
            timeout(2 * ROUND_MAX, job.round(std::future::pending::<anyhow::Result<()>>())).await;
        assert_eq!(jobs.problems().len(), 1);
        drop(job);
        assert!(jobs.list("").is_empty());
    }
}
