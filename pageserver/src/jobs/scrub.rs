//! Reads all stored data from time to time, so that damage is named before a query meets it, and is
//! repaired while another copy or the WAL exists.
//!
//! After an error the scrub goes on behind the last object that it has checked.

mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bucket::checked::Verdict;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wire::problems::{ProblemCode, Problems};
use wire::scrub::{Damage, Scrub};

pub use self::objects::CatalogChecks;
use self::objects::Objects;
use crate::rules::scrub::{Position, Progress, pause};
use crate::shared::context::{Context, OBJECT_STORE_BACKOFF};
use crate::timelines::Timelines;

/// The delay between two checks for work.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// A scrub at full speed stands still if it checks no object for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a running scrub saves its progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How often damaged objects are read again, which may have been restored or have expired, and
/// repairs are confirmed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);

struct Job<'a> {
    context: &'a Context,
    objects: Objects,
    progress: &'a Mutex<Progress>,
    rechecked_at: Option<Instant>,
    /// The subjects of the problems that are set.
    reported: BTreeSet<String>,
}

/// Runs for as long as the process does.
pub async fn run(timelines: Arc<Timelines>, catalog: Option<CatalogChecks>) {
    let context = timelines.context.clone();
    let mut backoff = OBJECT_STORE_BACKOFF;
    let progress = loop {
        match context.scrub.progress().await {
            Ok(progress) => break progress,
            Err(_) => sleep(backoff.next_delay()).await,
        }
    };

    let objects = Objects { context: context.clone(), timelines, catalog };
    let reported = BTreeSet::new();
    let mut job = Job { context: &context, objects, progress, rechecked_at: None, reported };
    loop {
        let work = async {
            job.report();
            let trouble = job.step().await.err().map(|error| format!("{error:#}"));
            if trouble.is_none() {
                backoff = OBJECT_STORE_BACKOFF;
            }
            progress.lock().scrub.trouble = trouble;
            job.report();
            sleep(backoff.next_delay().max(STEP_INTERVAL)).await;
        };
        tokio::select! {
            biased;
            () = context.scrub.has_begun.notified() => {}
            () = work => {}
            () = watch_for_stall(progress, &context.problems) => {}
        }
    }
}

/// Tells the operator who waits for a scrub when it stands still. A store that hangs gives no error
/// for minutes. Never returns.
async fn watch_for_stall(progress: &Mutex<Progress>, problems: &Problems) {
    loop {
        let objects = progress.lock().scrub.objects;
        sleep(STALL_TIMEOUT).await;

        let mut progress = progress.lock();
        progress.note_stall(objects);
        report_trouble(&progress.scrub, problems);
    }
}

fn report_trouble(scrub: &Scrub, problems: &Problems) {
    match &scrub.trouble {
        Some(trouble) => {
            let message = format!("the scrub does not advance, and keeps trying: {trouble}");
            problems.set(ProblemCode::ScrubWaiting, "", message);
        }
        None => problems.clear(ProblemCode::ScrubWaiting, ""),
    }
}

impl Job<'_> {
    async fn step(&mut self) -> anyhow::Result<()> {
        let (is_running, has_findings) = {
            let mut progress = self.progress.lock();
            if progress.is_due(self.context.age.seconds(), self.context.scrub_interval_seconds) {
                progress.begin(false);
            }
            let scrub = &progress.scrub;
            (scrub.is_running, !scrub.damaged.is_empty() || !scrub.repaired.is_empty())
        };
        let needs_recheck =
            has_findings && self.rechecked_at.is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL);
        if !is_running && !needs_recheck {
            return Ok(());
        }

        // Saved before any repair begins, so that a pageserver that follows a crash gets here, too.
        self.save().await?;
        self.context.storage.scrubber().finish_repairs().await?;
        if is_running {
            self.scrub().await
        } else {
            self.recheck().await?;
            self.save().await
        }
    }

    /// Takes the running scrub to its end, unless a new one replaces it.
    async fn scrub(&mut self) -> anyhow::Result<()> {
        let context = self.context;
        let Progress { scrub, position, .. } = self.progress.lock().clone();
        // The estimate only serves to show progress, and one damaged file can make it fail.
        if scrub.total_bytes == 0
            && let Ok(sizes) = context.bucket.sizes(&format!("{}/", context.tenant_id)).await
        {
            self.progress.lock().scrub.total_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
        }

        // A finding that no longer holds would keep that of its folder from being noted.
        if !scrub.damaged.is_empty() {
            self.recheck().await?;
        }

        let timelines = context.storage.timelines().await?;
        let owners: BTreeSet<_> = timelines.into_iter().map(Some).chain([None]).collect();
        let mut saved_at = Instant::now();
        for id in owners.range(position.0..) {
            for (key, item) in self.objects.list(*id).await? {
                let next: Position = (*id, key);
                if next <= position {
                    continue;
                }
                let mut checked = self.objects.check(&next.1, &item).await?;
                // Its timeline may be in the middle of being deleted.
                if matches!(checked.verdict, Verdict::Damaged(_)) {
                    checked.verdict = self.objects.check_again(&next).await?;
                }
                log(&next, &checked.verdict);

                let bytes = checked.bytes;
                if !self.change(scrub.number, |progress| progress.advance(next, checked)) {
                    return Ok(());
                }
                if saved_at.elapsed() >= SAVE_INTERVAL {
                    self.save().await?;
                    saved_at = Instant::now();
                }
                if !scrub.is_requested {
                    sleep(pause(bytes, context.scrub_mib_per_second)).await;
                }
            }
        }

        // Objects that were damaged before may be gone, and then this scrub has not met them.
        if !scrub.damaged.is_empty() {
            self.recheck().await?;
        }
        self.finish(scrub.number).await
    }

    /// Saves the findings before the scrub shows as finished, so that they survive a crash.
    async fn finish(&mut self, number: u64) -> anyhow::Result<()> {
        let age = self.context.age.seconds();
        let now = Timestamp::now().as_second().unsigned_abs();
        let mut finished = self.progress.lock().clone();
        if finished.scrub.number == number {
            finished.finish(age, now);
            self.context.scrub.save(&finished).await?;
            self.change(number, |progress| progress.finish(age, now));
        }
        self.rechecked_at = Some(Instant::now());
        Ok(())
    }

    /// Applies `change` if the scrub with this number is still the newest, and says whether it is.
    fn change(&mut self, number: u64, change: impl FnOnce(&mut Progress)) -> bool {
        let is_newest = {
            let mut progress = self.progress.lock();
            (progress.scrub.number == number).then(|| change(&mut progress)).is_some()
        };
        self.report();
        is_newest
    }

    async fn recheck(&mut self) -> anyhow::Result<()> {
        let damaged = self.progress.lock().scrub.damaged.clone();
        for Damage { timeline_id, object, .. } in damaged {
            let position = (timeline_id, object);
            let verdict = self.objects.check_again(&position).await?;
            self.progress.lock().note(&position, verdict);
        }
        self.rechecked_at = Some(Instant::now());
        Ok(())
    }

    async fn save(&self) -> anyhow::Result<()> {
        let progress = self.progress.lock().clone();
        Ok(self.context.scrub.save(&progress).await?)
    }

    /// Brings the list of problems up to date.
    fn report(&mut self) {
        let problems = &self.context.problems;
        let scrub = &self.progress.lock().scrub;
        let mut by_subject = BTreeMap::<String, Vec<&Damage>>::new();
        for damage in &scrub.damaged {
            let subject = damage.timeline_id.map(|id| id.to_string()).unwrap_or_default();
            by_subject.entry(subject).or_default().push(damage);
        }

        for (subject, damaged) in &by_subject {
            let Damage { object, message, .. } = damaged[0];
            let message = format!(
                "{object} is damaged: {message}. Put a backup copy in its place, then run 'varve \
                 scrub' ({} damaged in all; 'varve scrub --status' lists them)",
                scrub.damaged.len()
            );
            problems.set(ProblemCode::ObjectDamaged, subject, message);
        }
        for subject in self.reported.iter().filter(|subject| !by_subject.contains_key(*subject)) {
            problems.clear(ProblemCode::ObjectDamaged, subject);
        }
        self.reported = by_subject.into_keys().collect();
        report_trouble(scrub, problems);
    }
}

fn log((_, object): &Position, verdict: &Verdict) {
    match verdict {
        Verdict::Intact => {}
        Verdict::Repaired(what) => tracing::warn!(object, "repaired damage: {what}"),
        Verdict::Damaged(what) => tracing::error!(object, "damaged: {what}"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_scrub_is_named_once_it_stands_still_and_not_while_it_advances() {
        let progress = Mutex::new(Progress::default());
        let problems = Problems::default();
        progress.lock().begin(true);
        let mut watching = std::pin::pin!(watch_for_stall(&progress, &problems));

        for _ in 0..10 {
            timeout(STALL_TIMEOUT * 3 / 4, &mut watching).await.unwrap_err();
            progress.lock().scrub.objects += 1;
        }
        assert_eq!(problems.list(), []);

        timeout(STALL_TIMEOUT * 3, watching).await.unwrap_err();
        assert_eq!(problems.list()[0].code, ProblemCode::ScrubWaiting);
    }
}
