//! A compute without Postgres: it takes a base backup of a server elsewhere, and appends that
//! server's WAL to its timeline. `docs/rfcs/0012-import.md` has the design.
//!
//! Four loops run beside each other, and each tries again by itself: the slot, the WAL, the base
//! backup, and the reports.
//!
//! # After a crash
//! Nothing here is durable. The quorum says where the WAL goes on, and the pageserver which files
//! it lacks. Those are taken from a new base backup, and the pages are consistent from its end on.

mod destination;
pub mod folder;
pub mod needs;
mod stream;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use anyhow::{Context as _, bail};
use import::Fatal;
use import::address::Address;
use import::base_backup::{BaseBackup, Next};
use import::connection::{self, Host, NoConnection, is_missing_file};
use import::overlap::{COMPARED_BYTES, Reach};
use import::records;
use import::slot::{Lasting, Slot};
use pgformat::wal::StreamDecoder;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep};
use types::Lsn;
use wire::compute::State;
use wire::import::{Finding, NewBackup, Progress};
use wire::problems::ProblemCode;
use wire::safekeeper::Boundary;

use self::destination::{Destination, Item};
use self::stream::Receiver;
use crate::Config;
use crate::config::Follow;
use crate::endpoint::status::Board;
use crate::proposer::{self, Leader};

/// The delay after a failure, and after one that will not pass.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const FATAL_DELAY: Duration = Duration::from_secs(30);
/// The delay before another base backup, each of which makes the source write a checkpoint.
const BACKUP_DELAY: Duration = Duration::from_secs(10);
/// A temporary slot is dropped when no WAL could be read for this long.
const AWAY_MAX: Duration = Duration::from_secs(60);
const SLOT_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Parts of files that are read ahead of the pageserver.
const PARTS_AHEAD: usize = 8;
/// The source's position is remembered at most this often, for the lag.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLES_MAX: usize = 1000;

/// The loops that can be in trouble, the most telling first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Wal,
    Backup,
    Slot,
}

/// What the loops share.
pub struct Follower<'a> {
    config: &'a Config,
    follow: &'a Follow,
    board: &'a Board,
    destination: Destination<'a>,
    backup: Cell<NewBackup>,
    consistent_lsn: Cell<Option<Lsn>>,
    /// Where the source's WAL has ended at some times, oldest first. The first is the newest that
    /// is applied.
    samples: RefCell<VecDeque<(Lsn, Instant)>>,
    /// How much of the base backup has come, and how large that is.
    copied: Cell<(u64, u64)>,
    /// Each with whether it is fatal.
    troubles: RefCell<BTreeMap<Work, (String, bool)>>,
    /// Absent before the first connection, and after a failure.
    slot: Mutex<Option<(Address, Slot)>>,
    /// The host of the source that has last been chosen.
    host: RefCell<Option<Address>>,
    /// See [`Progress::has_seen_end`].
    has_seen_end: Cell<bool>,
}

/// Runs a follower. Returns only if it is no longer the writer of its timeline.
pub async fn live(config: &Config, follow: &Follow, board: &Board) -> anyhow::Result<()> {
    std::fs::create_dir_all(&config.local_dir)?;
    let follower = Follower {
        config,
        follow,
        board,
        destination: Destination::new(config, &follow.api),
        backup: Cell::new(follow.backup),
        consistent_lsn: Cell::new(follow.consistent_lsn),
        samples: RefCell::new([(Lsn::INVALID, Instant::now())].into()),
        copied: Cell::default(),
        troubles: RefCell::default(),
        slot: Mutex::default(),
        host: RefCell::default(),
        has_seen_end: Cell::new(false),
    };
    board.update(|status| status.state = State::Running);
    tokio::select! {
        outcome = Box::pin(follower.run()) => outcome,
        never = follower.keep_reporting() => match never {},
    }
}

impl Follower<'_> {
    async fn run(&self) -> anyhow::Result<()> {
        let mut first = None;
        if !self.backup.get().start.lsn.is_valid() {
            first = Some(self.retry(Work::Backup, BACKUP_DELAY, async || self.begin().await).await);
        }

        let leader =
            proposer::elect_for(self.config, self.board, self.follow.consistent_lsn.is_none())
                .await?;
        self.board.follow(leader.term(), leader.commit_lsn());
        let backing_up = async {
            if self.follow.consistent_lsn.is_none() {
                self.back_up(first, &leader).await;
            }
            pending().await
        };
        tokio::select! {
            reason = leader.fenced() => Err(reason.into()),
            never = self.keep_streaming(&leader) => match never {},
            never = self.keep_moving_slot(&leader) => match never {},
            never = backing_up => never,
        }
    }

    /// Names the failures of `attempt` until it succeeds. After a fatal one nothing is tried again.
    async fn retry<T>(
        &self,
        work: Work,
        delay: Duration,
        mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> T {
        loop {
            match attempt().await {
                Ok(value) => {
                    self.troubles.borrow_mut().remove(&work);
                    return value;
                }
                Err(error) if self.note_trouble(work, &error) => {
                    // That drops it. If it fails, so does the deletion of the project later.
                    let _ = self.move_slot(Lsn::INVALID).await;
                    return pending().await;
                }
                Err(_) => sleep(delay).await,
            }
        }
    }

    /// Returns whether it is fatal. Such a trouble stays until the source has proved sound.
    fn note_trouble(&self, work: Work, error: &anyhow::Error) -> bool {
        let trouble = (format!("{error:#}"), error.is::<Fatal>());
        if trouble.1 || error.downcast_ref().is_some_and(|none: &NoConnection| none.is_open) {
            self.has_seen_end.set(false);
        }
        let mut troubles = self.troubles.borrow_mut();
        if troubles.get(&work).is_none_or(|old| *old != trouble && old.1 <= trouble.1) {
            tracing::warn!("{}", trouble.0);
            troubles.insert(work, trouble.clone());
        }
        trouble.1
    }

    /// Notes that the source's WAL continues ours.
    fn note_sound(&self) {
        self.troubles.borrow_mut().remove(&Work::Wal);
    }

    /// Notes that the source's WAL ends at `lsn` now.
    fn note_source(&self, lsn: Lsn) {
        let mut samples = self.samples.borrow_mut();
        let len = samples.len();
        if len > 2 && (len >= SAMPLES_MAX || samples[len - 2].1.elapsed() < SAMPLE_INTERVAL) {
            samples.pop_back();
        }
        samples.push_back((lsn, Instant::now()));
    }

    /// Connects to the best host of the source, which is to have the slot from now on.
    async fn choose_host(&self) -> anyhow::Result<Host> {
        let host = connection::choose(&self.follow.source, self.backup.get().system_id).await?;
        self.host.replace(Some(host.address.clone()));
        Ok(host)
    }

    /// Begins the first base backup, and with it the timeline.
    async fn begin(&self) -> anyhow::Result<BaseBackup> {
        self.choose_host().await?;
        self.move_slot(Lsn::INVALID).await?;
        let backup = self.take_backup().await?;
        let start =
            self.destination.tell(Finding::Start(self.find_start(backup.start_lsn).await?)).await?;
        self.backup.set(NewBackup { start, ..self.backup.get() });
        Ok(backup)
    }

    async fn take_backup(&self) -> anyhow::Result<BaseBackup> {
        let wanted = self.backup.get();
        let backup = BaseBackup::begin(
            &self.choose_host().await?.address,
            wanted.postgres_version,
            self.follow.rate,
        )
        .await?;
        if backup.timeline != wanted.pg_timeline_id {
            bail!(Fatal("the source has failed over before the import's end".into()));
        }
        Ok(backup)
    }

    /// The boundary before the record at `lsn`. That record names the one before it.
    async fn find_start(&self, lsn: Lsn) -> anyhow::Result<Boundary> {
        let size = self.backup.get().wal_segment_size;
        let lsn = records::boundary_before(lsn, size);
        let client = self.choose_host().await?.client;
        let (mut receiver, mut decoder) =
            (Receiver::start(self, client, lsn).await?, StreamDecoder::checked(lsn, size));
        loop {
            let (at, wal) = receiver.next(self).await?.context("the source has ended its WAL")?;
            decoder.feed_bytes(at, wal)?;
            if let Some(record) = decoder.next()? {
                return records::boundary_at(lsn, &record);
            }
        }
    }

    /// Returns when the catalog knows that the import is consistent.
    async fn back_up(&self, mut first: Option<BaseBackup>, leader: &Leader) {
        let lsn = self
            .retry(Work::Backup, BACKUP_DELAY, async || self.copy_files(first.take()).await)
            .await;
        self.consistent_lsn.set(Some(lsn));
        // If the proposer has ended, so does the follower.
        if leader.commit_lsn().wait_for(|committed| *committed >= lsn).await.is_err() {
            return;
        }

        // Until this process ends, nothing makes the slot again.
        let mut slot = None;
        if !self.follow.goes_on
            && let Some((_, slot)) = slot.insert(self.slot.lock().await).take()
        {
            // It is temporary, and would go a moment later anyway.
            let _ = slot.remove().await;
        }
        self.retry(Work::Backup, RETRY_DELAY, async || self.destination.finish(lsn).await).await;
        if slot.is_some() {
            pending().await
        }
    }

    /// Stores the files that the pageserver lacks, and returns where the backup ends.
    async fn copy_files(&self, begun: Option<BaseBackup>) -> anyhow::Result<Lsn> {
        let stored = self.destination.begin(&self.backup.get()).await?;
        if let Some(lsn) = stored.consistent_lsn {
            return Ok(lsn);
        }

        let mut backup = match begun {
            Some(backup) => backup,
            None => self.take_backup().await?,
        };
        self.troubles.borrow_mut().remove(&Work::Backup);
        let (sender, items) = mpsc::channel(PARTS_AHEAD);
        let reading = async {
            loop {
                if let Some((reason, true)) = self.troubles.borrow().get(&Work::Wal) {
                    bail!(Fatal(reason.clone()));
                }
                let next = backup.next().await?;
                self.copied.set((backup.done_bytes, backup.total_bytes));
                match next {
                    Next::Part(part) => sender.send(Item::Part(part)).await?,
                    Next::End(lsn) => return anyhow::Ok(sender.send(Item::End(lsn)).await?),
                }
            }
        };
        Ok(tokio::try_join!(self.destination.store(stored, items), reading)?.0)
    }

    async fn keep_streaming(&self, leader: &Leader) -> Infallible {
        let mut reach = Reach::Full;
        loop {
            let error = match stream::follow(self, leader, reach).await {
                Err(error) if is_missing_file(&error) => {
                    if let Some(shorter) = reach.shorter() {
                        reach = shorter;
                        continue;
                    }
                    Fatal(format!("the source no longer has the WAL after {}", leader.end_lsn()))
                        .into()
                }
                Err(error) => error,
                Ok(()) => anyhow::anyhow!("the source has stopped, or has left its timeline"),
            };
            reach = Reach::Full;
            // Another of the source's hosts may have what this one lacks.
            sleep(if self.note_trouble(Work::Wal, &error) { FATAL_DELAY } else { RETRY_DELAY })
                .await;
        }
    }

    async fn keep_moving_slot(&self, leader: &Leader) -> Infallible {
        while self.host.borrow().is_none() {
            sleep(REPORT_INTERVAL / 10).await;
        }
        loop {
            let moving = async || {
                let kept = leader.last_record_lsn().min(*leader.commit_lsn().borrow());
                self.move_slot(Lsn(kept.0.saturating_sub(COMPARED_BYTES))).await
            };
            self.retry(Work::Slot, RETRY_DELAY, moving).await;
            sleep(SLOT_INTERVAL).await;
        }
    }

    /// A follower that cannot go on keeps no WAL on the source.
    async fn move_slot(&self, lsn: Lsn) -> anyhow::Result<()> {
        let (name, mut place) = (&self.follow.slot, self.slot.lock().await);
        let Some(host) = self.host.borrow().clone() else { return Ok(()) };
        if let Some((_, slot)) = place.take_if(|(old, _)| *old != host) {
            // That host may be gone.
            let _ = slot.remove().await;
        }
        let lasting = match (self.follow.has_lasting_slot, self.follow.insists_on_slot) {
            (false, _) => Lasting::Never,
            (true, false) => Lasting::IfLimited,
            (true, true) => Lasting::Always,
        };
        let mut slot = match place.take() {
            Some((_, slot)) => slot,
            None => Slot::connect(&host, name, lasting).await?,
        };
        let has_failed = self.troubles.borrow().values().any(|(_, is_fatal)| *is_fatal);
        let is_away = self.troubles.borrow().contains_key(&Work::Wal)
            && self.samples.borrow().back().is_some_and(|(_, at)| at.elapsed() > AWAY_MAX);
        if has_failed || (is_away && !slot.is_lasting()) {
            return slot.remove().await;
        }

        slot.keep_from(lsn).await.with_context(|| format!("the slot {name} cannot be moved"))?;
        *place = Some((host, slot));
        Ok(())
    }

    /// How far the pageserver has applied the WAL. During the base backup the quorum stands for it.
    async fn applied_lsn(&self) -> Lsn {
        if self.consistent_lsn.get().is_none() {
            return self.board.status().commit_lsn;
        }
        // The pageserver has problems of its own, and meanwhile the lag grows.
        self.destination.applied_lsn().await.unwrap_or_else(|_| self.samples.borrow()[0].0)
    }

    fn progress(&self, applied_lsn: Lsn) -> Progress {
        let mut samples = self.samples.borrow_mut();
        while samples.get(1).is_some_and(|(lsn, _)| *lsn <= applied_lsn) {
            samples.pop_front();
        }

        let troubles = self.troubles.borrow();
        let trouble = troubles.values().min_by_key(|(_, is_fatal)| !is_fatal);
        // While the source answers and we have all, the time since its last answer is no lag.
        let since =
            if troubles.contains_key(&Work::Wal) { samples.front() } else { samples.get(1) };
        let (copied_bytes, total_bytes) = self.copied.get();
        Progress {
            copied_bytes,
            total_bytes,
            lag_bytes: samples
                .back()
                .and_then(|(lsn, _)| lsn.checked_sub(applied_lsn))
                .filter(|_| applied_lsn.is_valid())
                .unwrap_or(0),
            lag_millis: since.map_or(0, |(_, at)| at.elapsed().as_millis() as u64),
            trouble: trouble.map(|(message, _)| message.clone()),
            has_seen_end: self.has_seen_end.get(),
            has_failed: trouble.is_some_and(|(_, is_fatal)| *is_fatal),
        }
    }

    async fn keep_reporting(&self) -> Infallible {
        loop {
            let (progress, problems) =
                (self.progress(self.applied_lsn().await), &self.board.problems);
            let (code, other, advice) = if progress.has_failed {
                (
                    ProblemCode::SourceLost,
                    ProblemCode::SourceTrouble,
                    "Its branches stay. To go on, import it again",
                )
            } else {
                (ProblemCode::SourceTrouble, ProblemCode::SourceLost, "Varve keeps trying")
            };
            problems.clear(other, "");
            match &progress.trouble {
                Some(trouble) => {
                    _ = problems.set(
                        code,
                        "",
                        format!("{} is not followed: {trouble}. {advice}", self.follow.source),
                    )
                }
                None => problems.clear(code, ""),
            }

            self.board.update(|status| status.follower = Some(progress.clone()));
            // The control plane shows how old its last report is.
            let _ = self.destination.report(&progress).await;
            sleep(REPORT_INTERVAL).await;
        }
    }
}
