//! Finds timelines that wait, lag or have given up, and adds them to the list of problems with what
//! to do about it.
//!
//! Most trouble passes by itself, so something counts as a problem only once it has lasted for a
//! while. The rules know no clock and no IO: once a second [`Monitor::update`] is given the time
//! and one [`Observation`] of each timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use types::{HasCause as _, Lsn, Message, TimelineId};
use wire::problems::{ProblemCode, Problems};

use crate::shared::scratch::Scratch;
use crate::timeline::entry::{Entry, EntryState};
use crate::timeline::{CopyProgress, StopReason};

/// How long trouble that usually passes by itself may last before it is a problem.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long committed WAL may be unreadable. Commits do not wait for it, but a compute that starts
/// does.
const INGEST_LAG_MAX: Duration = Duration::from_secs(30);
/// How long ingested WAL may be missing in the object store. It is written there every minute.
const UPLOAD_LAG_MAX: Duration = Duration::from_secs(300);
/// How long a consumer may need history from before the retention period. Slots and replicas are
/// some seconds behind even when all is well.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// The state of a timeline at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Why it cannot be opened. Then nothing else is known.
    pub cannot_open: Option<Message>,
    /// Why ingest has stopped for good.
    pub stop_reason: Option<StopReason>,
    /// Why no WAL comes.
    pub receiver_trouble: Option<Message>,
    /// Files that are being copied.
    pub copy_progress: Option<CopyProgress>,
    /// End of the WAL that is committed, as far as this process knows.
    pub commit_lsn: Lsn,
    /// End of the WAL that can be read.
    pub ingest_lsn: Lsn,
    /// End of the WAL that is in the object store.
    pub remote_consistent_lsn: Lsn,
    /// Kinds of storage's background work that fail, and why.
    pub failing_work: Vec<(&'static str, Message)>,
    /// Layers that are damaged.
    pub damaged_layers: Vec<String>,
    /// Pages that cannot be read because an extension writes its own kind of WAL.
    pub unreadable_pages: Option<String>,
    /// Why storage slows ingest down.
    pub slowed: Option<String>,
    /// Who keeps history from before the retention period, with what to do about it.
    pub held_by: Vec<String>,
    /// Why its upkeep fails.
    pub upkeep_trouble: Option<Message>,
}

impl Observation {
    /// The state of a timeline now.
    pub fn of(entry: &Entry, scratch: &Scratch) -> Observation {
        let EntryState { trouble, lagging_slots, .. } = entry.state().clone();
        let Some(timeline) = entry.timeline.get() else {
            return Observation { cannot_open: trouble, ..Observation::default() };
        };

        let remote_consistent_lsn = timeline.uploaded_lsn();
        // A hidden timeline is not meant to ingest any further.
        let end = if timeline.store.is_hidden() { remote_consistent_lsn } else { Lsn::MAX };
        let mut stats = timeline.store.stats();
        stats.trouble.extend(scratch.trouble(entry.id).map(|why| ("reading spilled pages", why)));
        Observation {
            cannot_open: None,
            stop_reason: timeline.stop_reason().as_deref().cloned(),
            receiver_trouble: timeline.receiver_status().trouble,
            copy_progress: timeline.copy_progress(),
            commit_lsn: timeline.commit_lsn().min(end),
            ingest_lsn: timeline.ingest_lsn().min(end),
            remote_consistent_lsn,
            failing_work: stats.trouble,
            damaged_layers: stats.damage,
            unreadable_pages: timeline.unreadable_pages(),
            slowed: stats.slowed,
            held_by: timeline.lagging_compute().into_iter().chain(lagging_slots).collect(),
            upkeep_trouble: trouble,
        }
    }
}

/// Something that is wrong at the moment.
struct Symptom {
    /// The problem's code, which programs know.
    code: ProblemCode,
    /// How long it may last before it is a problem.
    tolerance: Duration,
    /// What is wrong and what to do about it.
    message: Message,
}

impl Symptom {
    fn new(code: ProblemCode, tolerance: Duration, message: impl Into<Message>) -> Symptom {
        Symptom { code, tolerance, message: message.into() }
    }
}

/// An LSN that a lagging position has to reach, and when that target was set.
#[derive(Clone, Copy, Debug)]
struct Target {
    lsn: Lsn,
    since: Instant,
}

impl Target {
    /// Whether `reached` is still behind where `wanted` was `lag_max` ago. `target` remembers that
    /// LSN; a new one is set whenever it is reached.
    fn is_overdue(
        target: &mut Option<Target>,
        now: Instant,
        reached: Lsn,
        wanted: Lsn,
        lag_max: Duration,
    ) -> bool {
        match target {
            // Less is wanted of a timeline once it is hidden.
            Some(target) if reached < target.lsn.min(wanted) => {
                now.duration_since(target.since) >= lag_max
            }
            _ => {
                *target = (reached < wanted).then_some(Target { lsn: wanted, since: now });
                false
            }
        }
    }
}

/// What has to be remembered from one observation to the next.
#[derive(Debug, Default)]
pub struct Monitor {
    /// Since when each symptom lasts, by code and timeline.
    since: BTreeMap<(ProblemCode, String), Instant>,
    lag_targets: BTreeMap<TimelineId, LagTargets>,
}

#[derive(Debug, Default)]
struct LagTargets {
    ingest: Option<Target>,
    upload: Option<Target>,
}

impl Monitor {
    /// Brings `problems` up to date. To be called about once a second with all timelines.
    pub fn update(
        &mut self,
        now: Instant,
        timelines: &BTreeMap<TimelineId, Observation>,
        problems: &Problems,
    ) {
        self.lag_targets.retain(|id, _| timelines.contains_key(id));
        let mut lasting = BTreeMap::new();
        for (id, observation) in timelines {
            for Symptom { code, tolerance, message } in self.symptoms(now, *id, observation) {
                let key = (code, id.to_string());
                let since = self.since.get(&key).copied().unwrap_or(now);
                if now.duration_since(since) >= tolerance
                    && problems.set(code, &key.1, message.clone())
                {
                    tracing::warn!(timeline = %id, code = code.as_str(), "{message}");
                }
                lasting.insert(key, since);
            }
        }

        for (code, subject) in self.since.keys().filter(|key| !lasting.contains_key(key)) {
            problems.clear(*code, subject);
        }
        self.since = lasting;
    }

    fn symptoms(
        &mut self,
        now: Instant,
        id: TimelineId,
        observation: &Observation,
    ) -> Vec<Symptom> {
        if let Some(reason) = &observation.cannot_open {
            let message =
                format!("the pageserver cannot open the timeline and keeps trying: {reason}");
            return vec![Symptom::new(
                ProblemCode::TimelineNotOpen,
                TIMEOUT,
                reason.explain(message),
            )];
        }

        let mut found = match &observation.stop_reason {
            Some(reason) => vec![stopped(reason, observation.ingest_lsn)],
            None => self.lags(now, id, observation),
        };

        // Work that fails on a damaged layer has the same cause, and other advice would mislead.
        found.retain(|symptom| {
            observation.damaged_layers.is_empty() || !layers::is_damage(&symptom.message)
        });

        for (work, error) in &observation.failing_work {
            let message = format!("{work} fails and is being retried: {error}");
            found.push(Symptom::new(
                ProblemCode::StorageWorkFailing,
                TIMEOUT,
                error.explain(message),
            ));
        }
        if let Some(why) = &observation.slowed {
            let message = format!(
                "WAL is applied more slowly on purpose: {why}. Check the object store, or give \
                 the pageserver more CPU"
            );
            found.push(Symptom::new(ProblemCode::IngestSlowed, INGEST_LAG_MAX, message));
        }
        if !observation.held_by.is_empty() {
            let message = format!(
                "more history is kept than the retention period requires: {}",
                observation.held_by.join("; ")
            );
            found.push(Symptom::new(ProblemCode::HistoryHeld, HOLD_MAX, message));
        }
        if let Some(error) = &observation.upkeep_trouble {
            let message = format!(
                "garbage collection frees no space: {error}. Varve keeps retrying: check that the \
                 object store answers"
            );
            found.push(Symptom::new(ProblemCode::HistoryStuck, HOLD_MAX, error.explain(message)));
        }
        if let Some(damage) = observation.damaged_layers.first() {
            let count = observation.damaged_layers.len();
            let message = format!(
                "{damage}. Reads that need these bytes fail: run 'varve scrub' to repair it, or \
                 put a copy of the object in its place ({count} damaged in all)"
            );
            found.push(Symptom::new(ProblemCode::LayerDamaged, Duration::ZERO, message));
        }
        if let Some(unreadable) = &observation.unreadable_pages {
            let message = format!(
                "{unreadable}: drop the objects that use the extension's own kind of WAL, or do \
                 without the extension"
            );
            found.push(Symptom::new(ProblemCode::PagesUnreadable, Duration::ZERO, message));
        }
        found
    }

    fn lags(&mut self, now: Instant, id: TimelineId, observation: &Observation) -> Vec<Symptom> {
        let Observation { commit_lsn, ingest_lsn, remote_consistent_lsn, .. } = *observation;
        let targets = self.lag_targets.entry(id).or_default();
        let ingest_lags =
            Target::is_overdue(&mut targets.ingest, now, ingest_lsn, commit_lsn, INGEST_LAG_MAX);
        let upload_lags = Target::is_overdue(
            &mut targets.upload,
            now,
            remote_consistent_lsn,
            ingest_lsn,
            UPLOAD_LAG_MAX,
        );

        let mut found = Vec::new();
        if let Some(reason) = &observation.receiver_trouble {
            let message = format!(
                "the pageserver applies no WAL after {ingest_lsn}: {reason}. Start safekeepers \
                 that are down, and check that the object store answers"
            );
            found.push(Symptom::new(ProblemCode::IngestWaiting, TIMEOUT, reason.explain(message)));
        } else if ingest_lags {
            let why = observation.copy_progress.map_or_else(
                || "It waits for the object store, or needs more CPU or fewer writes".to_owned(),
                |CopyProgress { pages_done, pages_total, .. }| {
                    format!(
                        "the files of a database are being copied, {pages_done} of {pages_total} \
                         pages so far: wait"
                    )
                },
            );
            // While ingest waits, the pageserver does not learn of further commits, so it cannot
            // tell how far it is behind.
            let message = format!(
                "the pageserver has applied WAL only up to {ingest_lsn}, and computes start only \
                 once it has caught up. {why}"
            );
            found.push(Symptom::new(ProblemCode::IngestBehind, Duration::ZERO, message));
        }

        if upload_lags {
            let message = format!(
                "the object store has pages only up to {remote_consistent_lsn}, although \
                 {ingest_lsn} was ingested: safekeepers must keep the WAL in between. Check that \
                 the object store answers"
            );
            found.push(Symptom::new(ProblemCode::UploadBehind, Duration::ZERO, message));
        }
        found
    }
}

fn stopped(reason: &StopReason, ingest_lsn: Lsn) -> Symptom {
    match reason {
        StopReason::Stuck(reason) => Symptom::new(
            ProblemCode::IngestStuck,
            Duration::ZERO,
            format!(
                "WAL after {ingest_lsn} cannot be applied: {reason}. What is before it can be \
                 read. Upgrade varve, then restart the pageserver"
            ),
        ),
        StopReason::Quarantined(reason) => Symptom::new(
            ProblemCode::TimelineQuarantined,
            Duration::ZERO,
            format!(
                "{reason}. Nothing is read from it until you have decided which history is right: \
                 check what the safekeepers' disks were restored from"
            ),
        ),
        StopReason::Moved(reason) => Symptom::new(
            ProblemCode::TimelineMoved,
            TIMEOUT,
            format!(
                "{reason}. Two pageservers must not work for one cluster: stop one, then restart \
                 the other"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: TimelineId = TimelineId([1; 16]);

    struct Story {
        monitor: Monitor,
        problems: Problems,
        now: Instant,
    }

    impl Story {
        fn after(&mut self, seconds: u64, observation: &Observation) -> Vec<String> {
            self.now += Duration::from_secs(seconds);
            self.monitor.update(self.now, &[(ID, observation.clone())].into(), &self.problems);
            self.problems.list().into_iter().map(|problem| problem.code).collect()
        }
    }

    #[test]
    fn only_what_lasts_is_a_problem_and_it_goes_with_its_cause() {
        let mut story = Story {
            monitor: Monitor::default(),
            problems: Problems::default(),
            now: Instant::now(),
        };
        let well = Observation::default();
        let waiting = Observation {
            receiver_trouble: Some("no safekeeper answers".into()),
            failing_work: vec![("uploading", "away".into())],
            ..Observation::default()
        };

        assert!(story.after(0, &waiting).is_empty());
        assert!(story.after(9, &waiting).is_empty());
        assert!(story.after(1, &well).is_empty());
        assert!(story.after(9, &waiting).is_empty(), "the time begins anew");
        assert_eq!(story.after(10, &waiting), ["ingest-waiting", "storage-work-failing"]);
        assert!(story.after(1, &well).is_empty());

        let stuck = Observation {
            stop_reason: Some(StopReason::Stuck("a record".into())),
            damaged_layers: vec!["object x".into()],
            ..Observation::default()
        };
        assert_eq!(story.after(1, &stuck), ["ingest-stuck", "layer-damaged"]);
        let receiver_trouble = Some(layers::StorageError::Corrupt("object x".into()).to_message());
        let unreadable = Observation { stop_reason: None, receiver_trouble, ..stuck };
        story.after(1, &unreadable);
        assert_eq!(story.after(60, &unreadable), ["layer-damaged"], "one cause is one problem");

        assert_eq!(
            story.after(
                11,
                &Observation { cannot_open: Some("damaged".into()), ..Observation::default() }
            ),
            Vec::<String>::new()
        );
        assert_eq!(
            story.after(
                10,
                &Observation { cannot_open: Some("damaged".into()), ..Observation::default() }
            ),
            ["timeline-not-open"]
        );
    }

    #[test]
    fn what_holds_history_back_for_long_is_named() {
        let mut story = Story {
            monitor: Monitor::default(),
            problems: Problems::default(),
            now: Instant::now(),
        };
        let held = Observation {
            held_by: vec!["a slot".into()],
            upkeep_trouble: Some("away".into()),
            slowed: Some("merges lag".into()),
            ..Observation::default()
        };

        assert!(story.after(0, &held).is_empty());
        assert_eq!(story.after(59, &held), ["ingest-slowed"]);
        assert_eq!(story.after(1, &held), ["history-held", "history-stuck", "ingest-slowed"]);
    }

    #[test]
    fn a_lag_is_one_if_an_old_position_is_not_reached() {
        let mut story = Story {
            monitor: Monitor::default(),
            problems: Problems::default(),
            now: Instant::now(),
        };
        let at = |commit_lsn, ingest_lsn, remote_consistent_lsn| Observation {
            commit_lsn: Lsn(commit_lsn),
            ingest_lsn: Lsn(ingest_lsn),
            remote_consistent_lsn: Lsn(remote_consistent_lsn),
            ..Observation::default()
        };

        // Always a little behind, but moving: this is how it is under load.
        for step in 1..100 {
            assert!(
                story.after(20, &at(step * 10, step * 10 - 5, step * 10 - 5)).is_empty(),
                "{step}"
            );
        }

        assert!(story.after(20, &at(2000, 990, 990)).is_empty());
        assert_eq!(story.after(31, &at(3000, 1990, 990)), ["ingest-behind"]);
        assert!(story.after(1, &at(3000, 3000, 990)).is_empty());
        assert_eq!(story.after(300, &at(3000, 3000, 990)), ["upload-behind"]);
        assert!(story.after(1, &at(3000, 3000, 3000)).is_empty());

        // It is hidden, and the WAL after its last branch point is no longer needed.
        assert!(story.after(1, &at(4000, 3000, 3000)).is_empty());
        assert!(story.after(31, &at(3000, 3000, 3000)).is_empty());
    }
}
