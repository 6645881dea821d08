//! What is done for one timeline while it is awake, and how it falls asleep.
//!
//! One task per timeline opens it, however many attempts that takes, and then takes a step each
//! second: the retention period advances (`garbage_collection.rs`), and a hidden timeline checks
//! whether it can be deleted. A step with nothing to do sends no request. After an error the next
//! step starts over, and no other timeline is disturbed.
//!
//! A timeline falls asleep when it is unused, all its committed WAL is in the object store as
//! pages, and storage has no work left. Only then does the agenda learn when to wake it: after a
//! crash at any earlier point the next start does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use tokio::time::{Instant, sleep};
use types::{Lsn, TimelineId};

use crate::rules::retention::{held_wal_interval, lease_grace, work_interval};
use crate::shared::context::OBJECT_STORE_BACKOFF;
use crate::timeline::Timeline;
use crate::timeline::entry::{Entry, Usage};
use crate::timelines::{Timelines, if_found};

/// Delay between two steps.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without WAL, the other safekeepers are asked whether they have more.
const QUIET_MAX: Duration = Duration::from_secs(10);
/// With more timelines awake than this, unused ones sleep at once: a client is creating or
/// inspecting thousands of branches.
const AWAKE_SOFT_LIMIT: usize = 256;
/// A sleeping timeline that may inherit later is woken once per retention period. These are the
/// shortest and the longest interval, in seconds.
const ANCESTRY_CHECK_SECONDS: (u64, u64) = (60, 7 * 24 * 3600);

/// Opens a timeline and runs its upkeep until it is closed.
pub async fn run(timelines: Arc<Timelines>, entry: Arc<Entry>) {
    let work = async {
        let timeline = open(&timelines, &entry).await;
        let context = &timelines.context;
        // A timeline that fell asleep had trimmed its archive.
        let trimmed_to = if context.agenda.is_at_work(entry.id) {
            Lsn::INVALID
        } else {
            timeline.retention.borrow().wal_cutoff
        };

        let mut upkeep = Upkeep {
            timelines: &timelines,
            entry: &entry,
            timeline: &timeline,
            uploaded_at: Instant::now(),
            quiet_since: (Lsn::INVALID, Instant::now()),
            wal_checked_at: None,
            trimmed_to,
            child: None,
            rested: None,
        };

        loop {
            let outcome = upkeep.step().await;
            entry.state().trouble = outcome.as_ref().err().map(crate::error::message_of);
            sleep(STEP_INTERVAL).await;
        }
    };
    tokio::select! { biased; () = entry.closing.cancelled() => {}, () = work => {} }
}

async fn open(timelines: &Timelines, entry: &Arc<Entry>) -> Arc<Timeline> {
    let mut backoff = OBJECT_STORE_BACKOFF;
    loop {
        let gate = entry.gate.lock().await;
        if let Ok(timeline) = timelines.open_or_forget(entry).await {
            return timeline;
        }
        drop(gate);
        sleep(backoff.next_delay()).await;
    }
}

struct Upkeep<'a> {
    timelines: &'a Timelines,
    entry: &'a Arc<Entry>,
    timeline: &'a Timeline,
    /// When the object store last had all that was ingested.
    uploaded_at: Instant,
    /// Where ingest stands, and since when it has neither moved nor been checked.
    quiet_since: (Lsn, Instant),
    /// When we last asked who needs old WAL; `None` if there is a reason to ask now.
    wal_checked_at: Option<Instant>,
    /// The archive has been trimmed to here.
    trimmed_to: Lsn,
    /// The only branch of this hidden timeline, once it is on the agenda.
    child: Option<TimelineId>,
    /// The usage with which it came to rest last.
    rested: Option<Usage>,
}

impl Upkeep<'_> {
    async fn step(&mut self) -> anyhow::Result<()> {
        let context = &*self.timelines.context;
        let timeline = self.timeline;
        let seconds = timeline.history_seconds(context);
        timeline.leases.expire(Instant::now(), lease_grace(seconds));

        if timeline.store.is_hidden() {
            self.hand_over().await?;
        } else if timeline.stop_reason().is_some() {
            // An operator has to investigate, and may need all the history. The timeline stays
            // awake, so that its problem stays visible.
            return Ok(());
        }

        if timeline.leases.holds().iter().any(|hold| hold.compute.is_some()) {
            context.storage.want_copies(&timeline.store);
            context.agenda.begin_work(timeline.id).await?;
        }

        self.check_for_more_wal().await;
        let usage = self.entry.state().usage;
        let is_resting = self.is_unused(usage) && self.stop_following(usage).await;
        self.upload(if is_resting { Duration::ZERO } else { work_interval(seconds) })
            .await
            .context("uploading")?;

        let has_moved = timeline
            .advance_retention(context, is_resting)
            .await
            .context("advancing the retention cutoff")?;
        let comes_to_rest = is_resting && self.rested.replace(usage) != Some(usage);
        if has_moved || comes_to_rest || timeline.store.is_hidden() {
            self.wal_checked_at = None;
        }

        self.trim_archive(held_wal_interval(seconds)).await.context("trimming the WAL archive")?;
        if is_resting { self.fall_asleep(usage).await } else { Ok(()) }
    }

    /// Makes the receiver choose another safekeeper if its own has fallen behind. One that is cut
    /// off from the compute still sends keepalives, and only a reader would notice.
    async fn check_for_more_wal(&mut self) {
        let timeline = self.timeline;
        let (lsn, since) = self.quiet_since;
        if timeline.ingest_lsn() == lsn && *timeline.following.borrow() {
            if since.elapsed() < QUIET_MAX {
                return;
            }
            let safekeepers = &self.timelines.context.safekeepers;
            if safekeepers.commit_lsn_of_most(timeline.id).await > Some(timeline.ingest_lsn()) {
                timeline.wal_wanted.notify_one();
            }
        }
        self.quiet_since = (timeline.ingest_lsn(), Instant::now());
    }

    /// Deletes a hidden timeline without branches. With one branch left, puts that branch on the
    /// agenda, so that it is awake when its retention period passes its beginning: storage then
    /// decides whether it inherits from here (hazard H-S20).
    async fn hand_over(&mut self) -> anyhow::Result<()> {
        let agenda = &self.timelines.context.agenda;
        let branches: Vec<TimelineId> = self.timeline.store.pins().into_keys().take(2).collect();
        // Any of its branches may leave it while it is awake, and after a crash none of them would
        // open it again.
        agenda.begin_work(self.timeline.id).await?;

        if branches.len() > 1 || (self.child.is_some() && self.child == branches.first().copied()) {
            return Ok(());
        }

        // A crash can leave a pin without a branch. Storage finds that out when it deletes.
        if let [id] = branches[..]
            && let Some(child) = if_found(self.timelines.get(id).await)?
        {
            agenda.begin_work(child.id).await?;
            self.child = Some(id);
            return Ok(());
        }

        self.timelines
            .delete(self.timeline.id)
            .await
            .map_err(|error| anyhow!("deleting: {}", error.message))?;
        // The entry is closed, which ends this task.
        std::future::pending().await
    }

    /// Whether the timeline has been unused for a while. One with damage counts as used, so that
    /// its problem stays on the list.
    fn is_unused(&self, usage: Usage) -> bool {
        let idle_time = if self.timelines.awake_count() > AWAKE_SOFT_LIMIT {
            STEP_INTERVAL
        } else {
            self.timelines.context.idle_time
        };
        usage.users == 0
            && usage.ended_at.is_none_or(|ended_at| ended_at.elapsed() >= idle_time)
            && self.timeline.leases.holds().is_empty()
            && self.timeline.unreadable_pages().is_none()
            && self.timeline.store.stats().damage.is_empty()
    }

    /// Stops the receiver once all committed WAL is ingested, unless the timeline was used since
    /// `usage`. Returns whether the receiver has stopped.
    async fn stop_following(&self, usage: Usage) -> bool {
        let timeline = self.timeline;
        if *timeline.following.borrow() {
            let Some(commit_lsn) =
                self.timelines.context.safekeepers.commit_lsn_of_most(timeline.id).await
            else {
                return false;
            };
            if timeline.ingest_lsn()
                < commit_lsn.max(timeline.store.highest_pin().unwrap_or_default())
            {
                timeline.wal_wanted.notify_one();
                return false;
            }

            // Locked until the receiver is told: a user that comes after that starts it again.
            let state = self.entry.state();
            if state.usage != usage {
                return false;
            }
            timeline.set_following(false);
        }
        timeline.receiving.try_lock().is_ok()
    }

    /// Uploads what has been waiting for `timeout`. History begins to grow old only when it is
    /// uploaded.
    async fn upload(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let lsns = self.timeline.store.lsns();
        if lsns.remote_consistent_lsn < lsns.ingest_lsn && !self.timeline.store.is_hidden() {
            self.timelines.context.agenda.begin_work(self.timeline.id).await?;
            if self.uploaded_at.elapsed() < timeout {
                return Ok(());
            }
            self.timeline.store.flush().await?;
        }
        self.uploaded_at = Instant::now();
        Ok(())
    }

    /// Deletes archived WAL that is no longer needed. Slots and checkpoints are checked every
    /// `interval`.
    async fn trim_archive(&mut self, interval: Duration) -> anyhow::Result<()> {
        let context = &*self.timelines.context;
        let timeline = self.timeline;
        if self.wal_checked_at.is_none_or(|checked_at| checked_at.elapsed() >= interval) {
            let lagging_slots = timeline.advance_wal_cutoff(context).await?;
            self.entry.state().lagging_slots = lagging_slots;
            self.wal_checked_at = Some(Instant::now());
        }

        let wal_cutoff = timeline.retention.borrow().wal_cutoff;
        if wal_cutoff > self.trimmed_to {
            context
                .archive
                .trim(timeline.id, wal_cutoff, timeline.attributes.wal_segment_size)
                .await?;
            self.trimmed_to = wal_cutoff;
        }
        Ok(())
    }

    /// Closes the timeline, unless storage still needs it or it was used since `usage`.
    async fn fall_asleep(&self, usage: Usage) -> anyhow::Result<()> {
        let context = &*self.timelines.context;
        let timeline = self.timeline;
        if !timeline.store.is_idle() {
            return Ok(context.agenda.begin_work(timeline.id).await?);
        }

        let _gate = self.entry.gate.lock().await;
        let was_used = self.entry.state().usage != usage;
        if was_used || !context.storage.sleep(timeline.id).await {
            return Ok(());
        }

        let age = context.age.seconds();
        let seconds = timeline.history_seconds(context);
        // Its last branch may have let go of it since this step began.
        let has_work = timeline.store.is_hidden() && timeline.store.highest_pin().is_none();
        // Nothing else wakes it when other branches let go of data that its pin holds, too (hazard
        // H-S61).
        let (shortest, longest) = ANCESTRY_CHECK_SECONDS;
        let next_check = timeline
            .store
            .may_inherit_later()
            .then(|| age.saturating_add(seconds.clamp(shortest, longest)));
        let next_due =
            timeline.retention.borrow().next_due(age, seconds).into_iter().chain(next_check).min();

        // If it is not due, its retention has not changed since it slept last. After an error it
        // stays due, and is woken to try again.
        let lacks_note = next_check.is_some_and(|due| !context.agenda.is_due(timeline.id, due));
        let is_changed = (context.agenda.is_due(timeline.id, age) || lacks_note) && !has_work;
        let noted =
            if is_changed { context.agenda.set(timeline.id, next_due).await } else { Ok(()) };
        self.timelines.forget(self.entry);
        Ok(noted?)
    }
}
