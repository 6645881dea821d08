//! Brings committed WAL to the object store, and deletes local segments that are there
//! (`docs/internals/rfcs/0003-wal-archive.md`).
//!
//! This module decides what is due; `archive_steps` does it. The archive itself shows what is
//! archived, so after a crash it is checked again, except for timelines that had come to rest. Each
//! timeline has a task of its own, so a fault in one does not stop the others. Only a few tasks
//! work with the object store at a time, because each needs memory ([`UploadSlots`]).
//!
//! All members could archive the same WAL. To spare the work they take turns: each waits a while to
//! see whether the members before it upload the WAL.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use archive::ArchiveError;
use consensus::{Configuration, Member};
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use types::{HasCause as _, Lsn, Message, TimelineId};
use wire::problems::ProblemCode;

use crate::config::Config;
use crate::jobs::archive_steps::{Due, Progress, Steps, local_error};
use crate::storage::wal_archive::WalArchive;
use crate::timeline::Timeline;
use crate::timelines::Timelines;

/// How often timelines are polled.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long each member gives the one before it to upload a segment, from the moment when all of it
/// is committed.
const TURN: Duration = Duration::from_secs(30);
/// A turn also ends when four times the WAL that a member keeps has been committed behind the
/// segment, and at least this much. A member that lags must not fill the small disks of the others.
const TURN_BYTES_MIN: u64 = 128 << 20;
/// A segment that is not archived this long after it was committed is late, and is reported as a
/// problem. Enough for the turns of nine members.
const LATE: Duration = Duration::from_secs(300);
/// Tasks that work with the object store at a time; each may hold a segment in memory.
const SLOTS: usize = 4;
/// A task that takes longer than this is slow, and makes way for the next one.
const SLOW: Duration = Duration::from_secs(10);
/// Additional slots for slow tasks. If even more tasks are slow, the others wait until the object
/// store's client gives up on some of them.
const SLOW_SLOTS: usize = 12;
/// A timeline that has committed nothing for this long has paused: the beginning of its newest
/// segment is archived as it is.
const DELAY: Duration = Duration::from_secs(5);
/// If writing never pauses and yet does not fill the segment, WAL that was committed this long ago
/// is archived as a piece.
const LINGER: Duration = Duration::from_secs(30);

/// Limits how many tasks work with the object store at a time. Those that hang soon leave their
/// slot to others.
struct UploadSlots {
    normal: Semaphore,
    slow: Semaphore,
    slow_after: Duration,
}

impl UploadSlots {
    fn new(slow_after: Duration) -> UploadSlots {
        UploadSlots { normal: Semaphore::new(SLOTS), slow: Semaphore::new(SLOW_SLOTS), slow_after }
    }

    /// Does `work` as soon as a slot is free.
    async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let slot = self.normal.acquire().await;
        let mut work = std::pin::pin!(work);

        if let Ok(done) = tokio::time::timeout(self.slow_after, work.as_mut()).await {
            return done;
        }

        let _slow_slot = tokio::select! {
            done = work.as_mut() => return done,
            slow_slot = self.slow.acquire() => slow_slot,
        };
        drop(slot);
        work.await
    }
}

/// When `commit_lsn` had which value, as far back as [`LATE`].
#[derive(Default)]
struct CommitTimes(VecDeque<(Instant, Lsn)>);

impl CommitTimes {
    fn note(&mut self, now: Instant, commit_lsn: Lsn) {
        if self.0.back().is_none_or(|(_, last)| *last != commit_lsn) {
            self.0.push_back((now, commit_lsn));
        }
        while self.0.get(1).is_some_and(|(time, _)| now - *time >= LATE) {
            self.0.pop_front();
        }
    }

    /// `commit_lsn` as it was `ago`; [`Lsn::INVALID`] if that is not known.
    fn commit_lsn_before(&self, now: Instant, ago: Duration) -> Lsn {
        self.0
            .iter()
            .rev()
            .find(|(time, _)| now - *time >= ago)
            .map_or(Lsn::INVALID, |(_, commit_lsn)| *commit_lsn)
    }

    /// How long nothing has been committed.
    fn idle_time(&self, now: Instant) -> Duration {
        self.0.back().map_or(Duration::ZERO, |(time, _)| now - *time)
    }
}

/// What all archiving tasks share.
struct Archiver {
    timelines: Arc<Timelines>,
    archive: Arc<WalArchive>,
    slots: UploadSlots,
    /// See [`crate::Config::wal_keep_bytes`].
    wal_keep_bytes: u64,
    /// See [`crate::Config::idle_seconds`].
    idle_after: Duration,
}

/// A timeline that is polled every second, also while a task works on it.
struct Watched {
    timeline: Arc<Timeline>,
    commit_times: CommitTimes,
    /// Start of the oldest segment that was on this disk when watching started.
    begin_lsn: Lsn,
    /// `None` while a task has it.
    progress: Option<Progress>,
    /// How the last task failed.
    error: Option<Message>,
    /// What was reported last, so that each change is reported once.
    trouble: Option<Message>,
}

/// What a task gives back.
type Done = (Arc<Timeline>, Progress, Result<(), ArchiveError>);

/// Archives all timelines until `shutdown`.
pub async fn run(
    timelines: Arc<Timelines>,
    archive: Arc<WalArchive>,
    config: Config,
    shutdown: CancellationToken,
) {
    let wal_keep_bytes = config.wal_keep_bytes;
    let idle_after = Duration::from_secs(config.idle_seconds);
    let archiver = Arc::new(Archiver {
        timelines,
        archive,
        slots: UploadSlots::new(SLOW),
        wal_keep_bytes,
        idle_after,
    });

    let mut watched: BTreeMap<TimelineId, Watched> = BTreeMap::new();
    let mut tasks = JoinSet::<Done>::new();
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            Some(Ok((timeline, progress, outcome))) = tasks.join_next() => {
                // The timeline may have been replaced by another copy meanwhile.
                if let Some(watched) = watched
                    .get_mut(&timeline.id)
                    .filter(|watched| Arc::ptr_eq(&watched.timeline, &timeline))
                {
                    watched.progress = Some(progress);
                    watched.error = outcome.err().map(|error| error.to_message());
                }
            }
            _ = interval.tick() => {
                update_watched(&archiver.timelines, &mut watched);
                for watched in watched.values_mut() {
                    if let Some((progress, due)) = watched.poll(&archiver) {
                        tasks.spawn(archiver.clone().work(watched.timeline.clone(), progress, due));
                    }
                }
            }
        }
    }
}

/// Begins to watch timelines that have work, and forgets those that are gone or at rest.
fn update_watched(timelines: &Timelines, watched: &mut BTreeMap<TimelineId, Watched>) {
    let busy = timelines.open_timelines(|timeline| !timeline.is_resting());
    let busy: BTreeMap<TimelineId, Arc<Timeline>> =
        busy.into_iter().map(|timeline| (timeline.id, timeline)).collect();

    watched.retain(|id, watched| {
        let is_same = busy.get(id).is_some_and(|timeline| Arc::ptr_eq(timeline, &watched.timeline));
        if !is_same {
            timelines.context.problems.clear(ProblemCode::ArchiveBehind, &id.to_string());
            watched.timeline.set_archive_trouble(None);
        }
        is_same
    });

    for (id, timeline) in busy {
        if let Entry::Vacant(vacant) = watched.entry(id) {
            match Watched::new(timeline) {
                Ok(new) => {
                    vacant.insert(new);
                }
                Err(error) => tracing::error!(timeline = %id, "WAL is not archived: {error}"),
            }
        }
    }
}

impl Watched {
    fn new(timeline: Arc<Timeline>) -> Result<Watched, ArchiveError> {
        let begin_lsn = timeline.first_local_lsn().map_err(local_error)?;
        let progress = Progress::new(&timeline, begin_lsn);
        Ok(Watched {
            timeline,
            commit_times: CommitTimes::default(),
            begin_lsn,
            progress: Some(progress),
            error: None,
            trouble: None,
        })
    }

    /// Notes what is committed now. Returns what there is to do, unless that is nothing or a task
    /// is still busy.
    fn poll(&mut self, archiver: &Archiver) -> Option<(Progress, Due)> {
        let timelines = &archiver.timelines;
        let now = Instant::now();
        let commit_lsn = self.timeline.commit_lsn();
        self.commit_times.note(now, commit_lsn);
        self.report(timelines, now);

        let idle_time = self.commit_times.idle_time(now);
        let is_idle = idle_time >= archiver.idle_after;
        if self.progress.as_ref()?.is_done(commit_lsn) && !is_idle {
            return None;
        }

        // A timeline that was stopped meanwhile has no configuration any more.
        let configuration = self.timeline.configuration().ok()?;
        let turns = members_before(timelines.member(), self.timeline.id, &configuration);
        let turn_delay = TURN * turns;
        let turn_bytes = archiver.wal_keep_bytes.saturating_mul(4).max(TURN_BYTES_MIN);
        let overdue_to = Lsn(commit_lsn.0.saturating_sub(turn_bytes.saturating_mul(turns.into())));
        let upload_to = self.commit_times.commit_lsn_before(now, turn_delay).max(overdue_to);
        let pieces_to = if idle_time >= DELAY + turn_delay {
            commit_lsn
        } else {
            self.commit_times.commit_lsn_before(now, LINGER + turn_delay)
        };

        let is_disk_short = timelines.disk_free_bytes() / 2 < timelines.context.disk_reserve_bytes
            || self.timeline.refusal().is_some();
        let keep_bytes = if is_disk_short || is_idle { 0 } else { archiver.wal_keep_bytes };
        let due =
            Due { commit_lsn, members_before: turns, upload_to, pieces_to, keep_bytes, is_idle };
        Some((self.progress.take()?, due))
    }

    /// Logs the timeline's archiving trouble and lists it as a problem, whenever it changes.
    fn report(&mut self, timelines: &Timelines, now: Instant) {
        let archived_lsn = self.begin_lsn.max(self.timeline.archived().lsn);
        let next_segment_end = archived_lsn.0 + u64::from(self.timeline.identity.wal_segment_size);
        let is_late = next_segment_end <= self.commit_times.commit_lsn_before(now, LATE).0;
        let late = || {
            "WAL is written faster than the object store accepts it: WAL of five minutes ago is \
             not there yet"
                .into()
        };
        let trouble = self.error.clone().or_else(|| is_late.then(late));
        if trouble == self.trouble {
            return;
        }

        let problems = &timelines.context.problems;
        let subject = self.timeline.id.to_string();
        match &trouble {
            Some(reason) => {
                tracing::error!(timeline = %subject, "WAL is not archived: {reason}");
                problems.set(
                    ProblemCode::ArchiveBehind,
                    subject,
                    reason.explain(format!(
                        "{reason}. WAL stays on this disk until the object store has it: check \
                         that the bucket can be reached and that this node's credentials are \
                         valid, or make room on this disk"
                    )),
                );
            }
            None => {
                tracing::info!(timeline = %subject, "WAL is archived again");
                problems.clear(ProblemCode::ArchiveBehind, &subject);
            }
        }

        self.timeline.set_archive_trouble(trouble.as_deref().map(String::from));
        self.trouble = trouble;
    }
}

/// How many members come before `member` in uploading a timeline's WAL. The order differs between
/// timelines, so that all members have work.
fn members_before(member: Member, id: TimelineId, configuration: &Configuration) -> u32 {
    let order = |member: Member| {
        (crc32c::crc32c_append(crc32c::crc32c(&id.0), &member.node_id.0.to_be_bytes()), member)
    };
    configuration.voters().into_iter().filter(|other| order(*other) < order(member)).count() as u32
}

impl Archiver {
    /// Does for one timeline what is due, as soon as a slot is free. A panic is that timeline's
    /// trouble only.
    async fn work(
        self: Arc<Self>,
        timeline: Arc<Timeline>,
        mut progress: Progress,
        due: Due,
    ) -> Done {
        let work = async {
            Steps {
                archive: self.archive.open().await?,
                timeline: &timeline,
                progress: &mut progress,
                due,
            }
            .run()
            .await
        };

        let work = AssertUnwindSafe(Box::pin(work)).catch_unwind();
        let outcome = self.slots.run(work).await;
        let outcome = outcome.unwrap_or_else(|_| {
            Err(local_error(io::Error::other("a fault in Varve: its log says where")))
        });
        (timeline, progress, outcome)
    }
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    #[test]
    fn a_turn_begins_with_the_segment_and_not_with_a_pause() {
        let start = Instant::now();
        let mut commits = CommitTimes::default();
        let at = |second: u64| start + Duration::from_secs(second);
        assert_eq!(commits.commit_lsn_before(start, Duration::ZERO), Lsn::INVALID);

        for second in 0..1000 {
            commits.note(at(second), Lsn(second / 2));
        }

        assert_eq!(commits.commit_lsn_before(at(999), Duration::ZERO), Lsn(499));
        assert_eq!(
            commits.commit_lsn_before(at(999), TURN),
            Lsn(484),
            "writing that never stops keeps nobody from its turn"
        );
        assert_eq!(commits.commit_lsn_before(at(999), LATE), Lsn(349));
        assert!(commits.0.len() <= 152, "nothing older is kept: {}", commits.0.len());
        assert_eq!(commits.commit_lsn_before(at(5000), LATE), Lsn(499));
    }

    #[tokio::test]
    async fn uploads_that_hang_let_others_pass() {
        let slots = Arc::new(UploadSlots::new(Duration::from_millis(1)));
        let mut hanging = JoinSet::new();
        for _ in 0..SLOW_SLOTS {
            let slots = slots.clone();
            hanging.spawn(async move { slots.run(std::future::pending::<()>()).await });
        }

        tokio::task::yield_now().await;
        let passed = tokio::time::timeout(Duration::from_secs(20), slots.run(async { 7 })).await;
        assert_eq!(passed, Ok(7));
    }

    #[test]
    fn members_take_turns() {
        let members: Vec<Member> = (1..=3)
            .map(|node| Member { node_id: NodeId(node), incarnation: Incarnation([0; 16]) })
            .collect();
        let configuration = Configuration::new(Generation(1), members.clone()).unwrap();

        let mut first = [0; 3];
        for timeline in 0..90 {
            let turns: Vec<u32> = members
                .iter()
                .map(|member| members_before(*member, TimelineId([timeline; 16]), &configuration))
                .collect();
            let mut sorted = turns.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, [0, 1, 2]);
            first[turns.iter().position(|turn| *turn == 0).unwrap()] += 1;
        }

        assert!(first.iter().all(|count| *count > 10), "{first:?}");
    }
}
