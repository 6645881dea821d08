//! Makes a proposer's connection pause as [`crate::fair_share`] says, and reports that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use wire::problems::ProblemCode;

use crate::fair_share::Share;
use crate::timeline::Timeline;

/// Throttling is reported while the pauses take most of such a period.
const PERIOD: Duration = Duration::from_secs(5);

/// The pauses of one connection.
pub struct Throttle {
    timeline: Arc<Timeline>,
    share: Share,
    period_start: Instant,
    paused: Duration,
}

impl Throttle {
    /// For a new connection.
    pub fn new(timeline: Arc<Timeline>) -> Throttle {
        Throttle {
            timeline,
            share: Share::default(),
            period_start: Instant::now(),
            paused: Duration::ZERO,
        }
    }

    /// Blocks after an append of `bytes`, if it is the turn of other timelines.
    pub fn pause_after(&mut self, bytes: u64, began: Instant) {
        let context = self.timeline.context();
        let pause =
            self.share.pause_after(&mut context.small_appends.lock(), bytes, began, Instant::now());
        if !pause.is_zero() {
            context.counters.throttled_seconds.inc_by(pause.as_secs_f64());
            self.paused += pause;
            std::thread::sleep(pause);
        }

        if began < self.period_start + PERIOD {
            return;
        }
        let id = self.timeline.id.to_string();
        if std::mem::take(&mut self.paused) > (began - self.period_start) / 2 {
            let message = format!("bulk writes to timeline {id} give way to other branches");
            context.problems.set(ProblemCode::WalThrottled, id, message);
        } else {
            context.problems.clear(ProblemCode::WalThrottled, &id);
        }
        self.period_start = began;
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let id = self.timeline.id.to_string();
        self.timeline.context().problems.clear(ProblemCode::WalThrottled, &id);
    }
}
