//! Counts this process's requests to the object store, by the kinds for which stores charge.
//!
//! S3 counts every attempt. A folder counts one for each operation, as S3 would for up to a
//! thousand objects.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use types::metrics::{family, single};

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Get,
    Put,
    List,
    Delete,
}

/// The label of each [`Kind`], in its order.
const LABELS: [&str; 4] = ["get", "put", "list", "delete"];

/// A store that has not answered for this long is not slow, but idle or away.
const ANSWER_MEMORY: Duration = Duration::from_secs(20);

static REQUESTS: [AtomicU64; 4] = [const { AtomicU64::new(0) }; 4];
static FAILURES: AtomicU64 = AtomicU64::new(0);
/// When the slowest of the last answers began, and how long it had taken.
static SLOW_ANSWER: Mutex<Option<(Instant, Duration)>> = Mutex::new(None);

tokio::task_local! {
    /// For how long objects have been arriving for the work in [`crate::within`].
    pub(crate) static DOWNLOAD_TIME: Cell<Duration>;
    /// Present within [`uncounted`].
    static IS_UNCOUNTED: ();
}

/// Does `work` with another store than the cluster's. Its failures and delays must not be taken for
/// that one's.
pub async fn uncounted<T>(work: impl Future<Output = T>) -> T {
    IS_UNCOUNTED.scope((), work).await
}

fn is_counted() -> bool {
    IS_UNCOUNTED.try_with(|()| ()).is_err()
}

pub(crate) fn count(kind: Kind) {
    REQUESTS[kind as usize].fetch_add(is_counted().into(), Ordering::Relaxed);
}

pub(crate) fn count_failure() {
    FAILURES.fetch_add(is_counted().into(), Ordering::Relaxed);
}

#[cfg(feature = "s3")]
pub(crate) fn note_answer(waited: Duration) {
    // One fast answer must not end the wait for work that slow ones have held up.
    let mut last = SLOW_ANSWER.lock();
    let is_outdone =
        |(at, slowest): (Instant, _)| waited >= slowest || at.elapsed() > ANSWER_MEMORY / 2;
    if is_counted() && last.is_none_or(is_outdone) {
        *last = Some((Instant::now(), waited));
    }
}

/// An object that is arriving. Its time is added to [`DOWNLOAD_TIME`].
#[cfg(feature = "s3")]
pub(crate) struct Download {
    began: Instant,
    counted: Duration,
    /// The bytes that have arrived, and the time that they allow.
    earned: (usize, Duration),
}

#[cfg(feature = "s3")]
impl Download {
    /// The time of a slower one counts only in part, so that a trickle ends as an outage.
    const BYTES_PER_SECOND_MIN: f64 = 16384.0;
    /// A burst excuses no longer a pause than this.
    const CREDIT_MAX: Duration = Duration::from_secs(30);

    pub(crate) fn begin() -> Download {
        Download { began: Instant::now(), counted: Duration::ZERO, earned: (0, Duration::ZERO) }
    }

    /// Notes that it has `len` bytes by now.
    pub(crate) fn note(&mut self, len: usize) {
        let (before, earned) = self.earned;
        let more = Duration::from_secs_f64((len - before) as f64 / Self::BYTES_PER_SECOND_MIN);
        let longest = (earned + more).min(self.began.elapsed() + Self::CREDIT_MAX);
        self.earned = (len, longest);
        let more = self.began.elapsed().min(longest).saturating_sub(self.counted);
        self.counted += more;
        let _ = DOWNLOAD_TIME.try_with(|time| time.set(time.get() + more));
    }
}

/// How long the store has lately taken to begin an answer, counted from the end of the request.
/// Zero for a folder, and without a recent answer.
pub fn answer_time() -> Duration {
    let recent = SLOW_ANSWER.lock().filter(|(at, _)| at.elapsed() < ANSWER_MEMORY);
    recent.map_or(Duration::ZERO, |(_, waited)| waited)
}

/// How many operations have failed since the process began. A missing object is an answer, not a
/// failure.
pub fn failures() -> u64 {
    FAILURES.load(Ordering::Relaxed)
}

/// The counts in Prometheus's text format, to be appended to other metrics.
pub fn metrics() -> String {
    let counts = REQUESTS.iter().map(|requests| requests.load(Ordering::Relaxed));
    let help = "Requests of this process to the object store";
    let series = LABELS.iter().map(|label| [label]).zip(counts);
    let requests = family("varve_object_store_requests_total", help, ["kind"], series);
    let help = "Operations on the object store that failed after all their attempts";
    requests + &single("varve_object_store_failures_total", help, failures())
}
