//! Which rows the queries of standbys still need (`hot_standby_feedback`), so that `VACUUM` on the
//! primary leaves them (hazard H-P54).
//!
//! Standbys tell the safekeeper from which they stream, which passes the feedback on with a
//! validity period. Postgres gets the oldest of all, as the feedback of its one standby. Feedback
//! outlives its connection, so a standby can change safekeepers without losing its rows. Feedback
//! expires when it is not renewed, so a standby that vanishes or hangs holds up `VACUUM` for a
//! minute at most.
//!
//! Postgres never moves a slot's `xmin` back. A standby that joins with an older `xmin` than the
//! others is protected only once it has caught up with the slot's.

use std::collections::BTreeMap;

use tokio::time::Instant;
use wire::proposer::Feedback;
use wire::replication::HotStandbyFeedback;

/// The feedback of each standby's connection, and when it expires.
#[derive(Debug, Default)]
pub struct Horizons(BTreeMap<u64, (HotStandbyFeedback, Instant)>);

impl Horizons {
    /// Takes what a safekeeper has passed on.
    pub fn update(&mut self, now: Instant, feedback: Vec<Feedback>) {
        self.0.extend(
            feedback
                .into_iter()
                .map(|feedback| (feedback.standby, (feedback.horizon, now + feedback.valid_for))),
        );
    }

    /// What all standbys need together.
    pub fn oldest(&mut self, now: Instant) -> HotStandbyFeedback {
        self.0.retain(|_, (_, until)| now < *until);
        self.0
            .values()
            .fold(HotStandbyFeedback::default(), |oldest, (horizon, _)| oldest.oldest(*horizon))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_oldest_feedback_counts_until_it_is_replaced_or_expires() {
        let mut horizons = Horizons::default();
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let horizon = |xmin, catalog_xmin| HotStandbyFeedback { xmin, catalog_xmin };
        let told = |standby, horizon| {
            vec![Feedback { standby, horizon, valid_for: Duration::from_secs(60) }]
        };

        // The second one's id is lower, in the next epoch.
        horizons.update(at(0), told(1, horizon(Some(0xFFFF_FFF0), None)));
        horizons.update(at(30), told(2, horizon(Some(0x1_0000_0010), Some(700))));
        assert_eq!(horizons.oldest(at(59)), horizon(Some(0xFFFF_FFF0), Some(700)));
        assert_eq!(
            horizons.oldest(at(60)),
            horizon(Some(0x1_0000_0010), Some(700)),
            "the first one has vanished"
        );

        horizons.update(at(61), told(2, horizon(None, None)));
        assert!(!horizons.oldest(at(61)).holds_rows());
    }
}
