//! One open timeline: its storage, how far its WAL is ingested, and which computes may read it.
//!
//! The receiver reports here what it does; readers wait here for WAL. How pages are read is in
//! `reading.rs`.
//!
//! Nothing here is durable but what `layers` keeps. After a crash the timeline is opened again and
//! learns the rest from safekeepers.

pub mod entry;
pub mod garbage_collection;
pub mod point_in_time;
pub mod reading;
pub mod resume_point;
pub mod snapshot;
pub mod status;
pub mod waiters;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use layers::StorageError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use types::{Lsn, Major, Message, NodeId, PgTimelineId, Term, TimelineId};
use wire::pages::Reason;

use crate::error::ReadError;
use crate::rules::leases::Leases;
use crate::rules::retention::Retention;
use crate::shared::safekeepers::Safekeepers;

/// Longest that a reader waits for WAL. Clients ask again after "busy", and consider a connection
/// dead after 20 seconds.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// A reader that has waited this long makes the receiver look for a safekeeper that has more WAL.
const WAL_WANTED_AFTER: Duration = Duration::from_millis(500);
/// The name of the [`Retention`] among a manifest's attributes.
const RETENTION: &str = "window";

/// What never changes about a timeline. The manifest in the object store keeps it as the timeline's
/// `attributes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// Postgres's own number for this history.
    pub pg_timeline_id: PgTimelineId,
    /// Postgres's identifier of the database cluster.
    pub system_id: u64,
    /// Bytes in a WAL segment.
    pub wal_segment_size: u32,
    /// The major of Postgres whose WAL and pages it has.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    pub postgres_version: Major,
    /// Its Postgres checks the checksum of each page that it reads.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_checksums: bool,
    /// Start of the record that ends where the timeline begins.
    pub prev_record_lsn: Lsn,
    /// Its import has not ended. No client was told that the timeline exists, so the next start
    /// deletes it, unless it comes from a base backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// Where the base backup began that it, or its root, was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_start_lsn: Option<Lsn>,
    /// While it is unfinished: see [`wire::import::NewBackup::files_checksum`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_checksum: Option<u32>,
}

impl Attributes {
    /// Where the WAL and the history of a timeline with this `origin` begin. The pages of a base
    /// backup are stored before that.
    pub fn first_lsn(&self, origin: Lsn) -> Lsn {
        origin.max(self.backup_start_lsn.unwrap_or_default())
    }

    /// Reads them from the timeline's manifest.
    pub fn of(store: &layers::Timeline) -> Result<Attributes, ReadError> {
        let attributes = serde_json::from_value(store.attributes());
        attributes.map_err(|error| {
            ReadError::unreadable(format!(
                "the manifest of {} lacks attributes: {error}",
                store.id()
            ))
        })
    }

    /// As the manifest keeps them, with the timeline's retention beside them.
    pub fn to_json(self, retention: &Retention) -> serde_json::Value {
        let mut json = serde_json::json!(self);
        json[RETENTION] = serde_json::json!(retention);
        json
    }
}

/// The `attributes` of a manifest after a `change` of their retention.
pub fn change_retention_in(
    attributes: &serde_json::Value,
    change: impl FnOnce(&mut Retention) -> Result<(), layers::StorageError>,
) -> Result<serde_json::Value, layers::StorageError> {
    let damaged =
        |why: String| layers::StorageError::Corrupt(format!("a timeline's attributes: {why}"));
    let mut all =
        attributes.as_object().cloned().ok_or_else(|| damaged("they are missing".into()))?;
    let retention = all.remove(RETENTION).map(serde_json::from_value).transpose();
    let mut retention = retention.map_err(|error| damaged(error.to_string()))?.unwrap_or_default();
    change(&mut retention)?;
    all.insert(RETENTION.into(), serde_json::json!(retention));
    Ok(all.into())
}

/// The `attributes` of a manifest from a backup, for a timeline that joins a running cluster.
pub fn restored_attributes(
    attributes: &serde_json::Value,
) -> Result<serde_json::Value, layers::StorageError> {
    change_retention_in(attributes, |retention| {
        retention.begin_anew();
        Ok(())
    })
}

/// Why ingest has stopped for good, with a text for people. The timeline's status shows it as
/// `wire::pageserver::State`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The safekeepers' WAL contradicts what was ingested (hazard H-D15). An operator has to decide
    /// which history is right; until then computes read nothing.
    Quarantined(String),
    /// A record cannot be applied with certainty. Everything before it can be read.
    Stuck(String),
    /// Another pageserver has taken the timeline over.
    Moved(String),
}

impl StopReason {
    /// What happened, for people.
    pub fn message(&self) -> &str {
        match self {
            StopReason::Quarantined(message)
            | StopReason::Stuck(message)
            | StopReason::Moved(message) => message,
        }
    }
}

/// What readers wait for.
#[derive(Clone, Debug)]
struct IngestProgress {
    /// Everything up to here can be read.
    ingest_lsn: Lsn,
    /// Set once, if ever.
    stop_reason: Option<Arc<StopReason>>,
}

/// What the receiver does at the moment.
#[derive(Clone, Debug, Default)]
pub struct ReceiverStatus {
    /// The safekeeper that sends WAL now.
    pub safekeeper: Option<NodeId>,
    /// Why the last attempt to receive WAL failed; `None` while WAL can come.
    pub trouble: Option<Message>,
}

/// How far the pages of one record have been copied (`CREATE DATABASE .. STRATEGY file_copy`,
/// `ALTER DATABASE .. SET TABLESPACE`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyProgress {
    /// End of that record.
    pub record_end: Lsn,
    /// Pages that are copied, or all zeros so that nothing has to be copied.
    pub pages_done: u64,
    /// Pages of all files that the record copies.
    pub pages_total: u64,
}

/// An open timeline.
pub struct Timeline {
    /// Its id.
    pub id: TimelineId,
    /// What never changes about it.
    pub attributes: Attributes,
    /// The versions of its keys.
    pub store: Arc<layers::Timeline>,
    /// Cancelled when the timeline is closed in this process: its receiver and its computes'
    /// connections end.
    pub closing: CancellationToken,
    /// Notified when a reader waits for WAL that does not come: the receiver then looks for a
    /// safekeeper that has more.
    pub wal_wanted: Notify,
    /// The readers that wait for WAL. While there are any, the receiver asks its safekeeper to
    /// hurry.
    pub waiters: waiters::Waiters,
    /// Sets of replication slots are stored in the order of their arrival. Otherwise one that its
    /// compute has given up could still replace the next.
    pub keeping_slots: tokio::sync::Mutex<()>,
    /// Whether the receiver is to receive WAL. Otherwise it has no connection.
    pub following: watch::Sender<bool>,
    /// Held by the receiver for as long as it may store something.
    pub receiving: tokio::sync::Mutex<()>,
    /// Who still reads its past.
    pub leases: Leases,
    /// Its retention, as far as that is durable.
    pub retention: watch::Sender<Retention>,
    /// [`Retention::slots_lsn`] as the primary has named it last.
    pub slots_lsn: watch::Sender<Lsn>,
    /// Held while a change of the retention is made durable. The value says that the last change
    /// did not finish, so storage may have another retention than this timeline.
    pub changing_retention: tokio::sync::Mutex<bool>,
    progress: watch::Sender<IngestProgress>,
    receiver_status: Mutex<ReceiverStatus>,
    copy_progress: Mutex<Option<CopyProgress>>,
    /// The highest commit LSN that a safekeeper has named.
    commit_lsn: AtomicU64,
    /// The highest term that a safekeeper has named.
    newest_term: AtomicU64,
    /// Held while safekeepers are asked for terms, so that readers that come together ask once.
    asking_for_terms: tokio::sync::Mutex<()>,
    /// See [`Timeline::unreadable_pages`].
    unreadable_pages: OnceLock<String>,
}

impl Timeline {
    /// Nothing is received yet. `closing` ends the timeline in this process.
    pub fn new(
        store: Arc<layers::Timeline>,
        closing: CancellationToken,
    ) -> Result<Timeline, ReadError> {
        let id = store.id();
        let retention = store.attributes().get(RETENTION).map(Retention::deserialize).transpose();
        let retention = retention.map_err(|error| {
            ReadError::unreadable(format!(
                "the manifest of {id} has damaged retention settings: {error}"
            ))
        })?;
        let retention = retention.unwrap_or_default();

        let ingest_lsn = store.lsns().ingest_lsn;
        Ok(Timeline {
            id,
            attributes: Attributes::of(&store)?,
            store,
            closing,
            wal_wanted: Notify::new(),
            waiters: waiters::Waiters::default(),
            keeping_slots: tokio::sync::Mutex::default(),
            following: watch::Sender::new(false),
            receiving: tokio::sync::Mutex::default(),
            leases: Leases::default(),
            slots_lsn: watch::Sender::new(retention.slots_lsn),
            retention: watch::Sender::new(retention),
            changing_retention: tokio::sync::Mutex::default(),
            progress: watch::Sender::new(IngestProgress { ingest_lsn, stop_reason: None }),
            receiver_status: Mutex::default(),
            copy_progress: Mutex::default(),
            commit_lsn: AtomicU64::new(0),
            newest_term: AtomicU64::new(0),
            asking_for_terms: tokio::sync::Mutex::default(),
            unreadable_pages: OnceLock::new(),
        })
    }

    /// Starts or stops the receiver. That of a hidden timeline never starts.
    pub fn set_following(&self, is_following: bool) {
        self.following.send_replace(is_following && !self.store.is_hidden());
    }

    /// Up to where the object store alone could rebuild it. That is before its beginning while an
    /// ancestor is not uploaded up to the branch point (hazard H-S9).
    pub fn uploaded_lsn(&self) -> Lsn {
        let mut uploaded = self.store.lsns().remote_consistent_lsn;
        for (ancestor, branch_point) in
            std::iter::successors(self.store.ancestor(), |(ancestor, _)| ancestor.ancestor())
        {
            let theirs = ancestor.lsns().remote_consistent_lsn;
            if theirs < branch_point {
                uploaded = uploaded.min(theirs);
            }
        }
        uploaded
    }

    /// Refuses a hidden timeline to callers that need the end of its history: it has none.
    pub fn check_visible(&self) -> Result<(), ReadError> {
        if self.store.is_hidden() {
            return Err(ReadError::new(
                Reason::Expired,
                format!("timeline {} was deleted, and keeps only what its branches need", self.id),
            ));
        }
        Ok(())
    }

    /// Everything up to here can be read.
    pub fn ingest_lsn(&self) -> Lsn {
        self.progress.borrow().ingest_lsn
    }

    /// Tells waiting readers that storage has everything up to `ingest_lsn`.
    pub fn set_ingest_lsn(&self, ingest_lsn: Lsn) {
        self.progress.send_modify(|progress| progress.ingest_lsn = ingest_lsn);
    }

    /// Why ingest has stopped for good, if it has.
    pub fn stop_reason(&self) -> Option<Arc<StopReason>> {
        self.progress.borrow().stop_reason.clone()
    }

    /// Notes that ingest has stopped for good, and tells waiting readers. The first reason stays.
    pub fn stop_ingest(&self, reason: StopReason) {
        tracing::error!(timeline = %self.id, ?reason, "ingest has ended");
        self.progress.send_modify(|progress| {
            progress.stop_reason.get_or_insert(Arc::new(reason));
        });
    }

    /// What the receiver does at the moment.
    pub fn receiver_status(&self) -> ReceiverStatus {
        self.receiver_status.lock().clone()
    }

    /// Records what the receiver is doing.
    pub fn set_receiver_status(&self, status: ReceiverStatus) {
        *self.receiver_status.lock() = status;
    }

    /// Which files are being copied, if any.
    pub fn copy_progress(&self) -> Option<CopyProgress> {
        *self.copy_progress.lock()
    }

    /// Records how far ingest has come with copying files.
    pub fn set_copy_progress(&self, progress: Option<CopyProgress>) {
        *self.copy_progress.lock() = progress;
    }

    /// Notes WAL of an extension's own resource manager, which cannot be replayed here: the pages
    /// that it changes are errors from then on, never guesses.
    pub fn note_custom_wal(&self, record: &str, lsn: Lsn) {
        self.unreadable_pages.get_or_init(|| {
            let message = format!(
                "since the record {record} at {lsn}, pages that an extension changes with its own \
                 kind of WAL cannot be read"
            );
            tracing::error!(timeline = %self.id, "{message}");
            message
        });
    }

    /// Which pages cannot be read because an extension writes its own kind of WAL; `None` if this
    /// process has met no such WAL.
    pub fn unreadable_pages(&self) -> Option<String> {
        self.unreadable_pages.get().cloned()
    }

    /// End of the WAL that is committed, as far as safekeepers have told this process.
    pub fn commit_lsn(&self) -> Lsn {
        Lsn(self.commit_lsn.load(Ordering::Relaxed))
    }

    /// Notes that a safekeeper knows `lsn` to be committed.
    pub fn learn_commit_lsn(&self, lsn: Lsn) {
        self.commit_lsn.fetch_max(lsn.0, Ordering::Relaxed);
    }

    /// The newest term that has written this timeline, as far as safekeepers have told this
    /// process.
    pub fn newest_term(&self) -> Term {
        Term(self.newest_term.load(Ordering::Relaxed))
    }

    /// Notes that a safekeeper knows `term`.
    pub fn learn_term(&self, term: Term) {
        self.newest_term.fetch_max(term.0, Ordering::Relaxed);
    }

    /// Refuses a reader that writes in `term` if another compute has taken over since (hazard
    /// H-P11). Zero is a reader that is no compute.
    ///
    /// Terms are believed only from safekeepers: otherwise a compute could lock out its successors
    /// with an invented one.
    pub async fn check_term(&self, term: Term, safekeepers: &Safekeepers) -> Result<(), ReadError> {
        if term > self.newest_term() {
            let _turn = self.asking_for_terms.lock().await;
            if term > self.newest_term() {
                for candidate in safekeepers.ask_all(self.id).await.into_iter().flatten() {
                    self.learn_term(candidate.status.newest_term());
                }
            }
        }

        let newest = self.newest_term();
        if term == Term(0) || term == newest {
            return Ok(());
        }
        if term < newest {
            return Err(ReadError::new(
                Reason::Fenced,
                format!("term {term} is over: another compute writes in term {newest}"),
            ));
        }
        Err(ReadError::busy(format!("no safekeeper that answers knows term {term} yet")))
    }

    /// Refuses computes while it is unclear which history is right.
    pub fn check_readable(&self) -> Result<(), ReadError> {
        match self.stop_reason().as_deref() {
            Some(StopReason::Quarantined(message)) => Err(ReadError::unreadable(format!(
                "timeline {} is in quarantine: {message}",
                self.id
            ))),
            _ => Ok(()),
        }
    }

    /// Returns once everything up to `lsn` can be read. Holds nothing meanwhile.
    pub async fn wait_for(&self, lsn: Lsn) -> Result<(), ReadError> {
        if self.ingest_lsn() >= lsn {
            return Ok(());
        }
        self.check_visible()?;
        self.set_following(true);
        let _waiting = self.waiters.add(lsn);

        let mut progress = self.progress.subscribe();
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let next_reminder = (Instant::now() + WAL_WANTED_AFTER).min(deadline);
            let ended = progress
                .wait_for(|progress| progress.ingest_lsn >= lsn || progress.stop_reason.is_some());
            match timeout_at(next_reminder, ended).await {
                Ok(Ok(progress)) if progress.ingest_lsn >= lsn => return Ok(()),
                Ok(Ok(progress)) => {
                    return Err(will_not_come(lsn, progress.stop_reason.as_deref()));
                }
                Ok(Err(_)) => unreachable!("the sender lives as long as self"),
                Err(_) if Instant::now() >= deadline => return Err(self.has_not_come(lsn)),
                Err(_) => self.wal_wanted.notify_one(),
            }
        }
    }

    /// The LSN at which to read: `lsn` once everything up to there can be read, or the newest if
    /// there is none.
    pub async fn wait_for_or_newest(&self, lsn: Option<Lsn>) -> Result<Lsn, ReadError> {
        let Some(lsn) = lsn else { return Ok(self.ingest_lsn()) };
        self.wait_for(lsn).await?;
        Ok(lsn)
    }

    /// Runs `work` for a thread outside the `runtime`, unless the timeline is closed first. A wait
    /// for the object store must not outlast the runtime, whose timers would then panic.
    pub fn block_on<T, E: From<StorageError>>(
        &self,
        runtime: &tokio::runtime::Handle,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let closed = || StorageError::Unavailable("the timeline is being closed".into());
        let outcome = runtime.block_on(self.closing.run_until_cancelled(work));
        outcome.unwrap_or_else(|| Err(closed().into()))
    }

    /// See [`Attributes::first_lsn`].
    pub fn first_lsn(&self) -> Lsn {
        self.attributes.first_lsn(self.store.origin().lsn())
    }

    /// Whether ingest has last failed at a damaged layer. Waiting rarely ends that.
    pub fn is_held_up_by_damage(&self) -> bool {
        self.receiver_status().trouble.is_some_and(|trouble| layers::is_damage(&trouble))
    }

    fn has_not_come(&self, lsn: Lsn) -> ReadError {
        let copying = self.copy_progress().map(|progress| {
            format!(
                "the files of a database are being copied: {} of {} pages",
                progress.pages_done, progress.pages_total
            )
        });
        let why = self
            .receiver_status()
            .trouble
            .or_else(|| copying.or_else(|| self.store.stats().slowed).map(Message::from))
            .map_or(String::new(), |why| format!(" ({why})"));

        ReadError::busy(format!(
            "the pageserver has applied the WAL only up to {}, and not yet up to {lsn}{why}. Try \
             again when 'varve status' shows that it has caught up",
            self.ingest_lsn()
        ))
    }
}

fn will_not_come(lsn: Lsn, stop_reason: Option<&StopReason>) -> ReadError {
    let message = stop_reason.map_or("ingest has ended", StopReason::message);
    match stop_reason {
        Some(StopReason::Moved(_)) => {
            ReadError::busy(format!("WAL up to {lsn} will not be ingested here: {message}"))
        }
        _ => ReadError::unreadable(format!("WAL up to {lsn} cannot be ingested: {message}")),
    }
}
