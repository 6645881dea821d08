//! Garbage collection: drops the pages and archived WAL that have left a timeline's retention
//! period, and reports who keeps more. `retention.rs` has the rules.
//!
//! Crash story: each step is durable before the next begins, and any can be repeated.
//! 1. The agenda has the timeline, so the next start continues with the steps below.
//! 2. The manifest names the oldest moment, so no earlier moment is mistaken for it (hazard H-S14).
//! 3. The manifest has the cutoff. Merges drop pages from then on.
//! 4. The manifest says which WAL is dropped. Only the timeline's owner can write that (hazard
//!    H-S10).
//! 5. The archive is trimmed.

use layers::StorageError;
use types::{Key, Lsn};
use wire::pageserver::Space;

use crate::error::ReadError;
use crate::rules::retention::Retention;
use crate::shared::context::Context;
use crate::timeline::Timeline;
use crate::timeline::resume_point::ResumePoint;

/// A consumer that needs WAL from `lsn` on (hazard H-S5).
struct WalNeed {
    lsn: Lsn,
    /// Which consumer that is, and what ends its need.
    why: String,
    /// The need does not end by itself.
    is_lasting: bool,
}

impl Timeline {
    /// The length of its retention period, in seconds.
    pub fn history_seconds(&self, context: &Context) -> u64 {
        self.retention.borrow().seconds.unwrap_or(context.history_seconds)
    }

    /// Changes the retention state, durably. Writes nothing if `change` leaves it as it is.
    ///
    /// A change that fails or is cancelled may still reach the object store. So the next call
    /// writes in any case, before it confirms anything (hazard H-S81).
    pub async fn change_retention(
        &self,
        context: &Context,
        change: impl FnOnce(&mut Retention),
    ) -> Result<(), StorageError> {
        let mut is_in_doubt = self.changing_retention.lock().await;
        let mut retention = self.retention.borrow().clone();
        change(&mut retention);
        if retention == *self.retention.borrow() && !*is_in_doubt {
            return Ok(());
        }

        context.agenda.begin_work(self.id).await?;

        *is_in_doubt = true;
        self.store.set_attributes(self.attributes.to_json(&retention)).await?;
        *is_in_doubt = false;
        self.retention.send_replace(retention);
        Ok(())
    }

    /// Advances the retention period to now, and the cutoff after it. Returns whether the cutoff
    /// has moved. A timeline that `is_resting` gets a mark for its last changes at once, since it
    /// will not be awake when the next is due.
    pub async fn advance_retention(
        &self,
        context: &Context,
        is_resting: bool,
    ) -> Result<bool, StorageError> {
        let remote_consistent_lsn = self.store.lsns().remote_consistent_lsn;
        let mark = context.mark(remote_consistent_lsn);

        self.change_retention(context, |retention| {
            let seconds = retention.seconds.unwrap_or(context.history_seconds);
            let slots_lsn = *self.slots_lsn.borrow();
            if self.segment(slots_lsn) != self.segment(retention.slots_lsn) {
                retention.slots_lsn = slots_lsn;
            }
            retention.move_to(mark.age, seconds);
            if is_resting || retention.wants_mark(mark.age, seconds) {
                retention.add(mark, seconds);
            }
        })
        .await?;

        // Read the leases after changing the retention. A reader that takes a lease and then checks
        // the retention is either seen here or sees the new retention.
        let Some(cutoff) = self.cutoff(remote_consistent_lsn.min(self.hidden_end())) else {
            return Ok(false);
        };
        if cutoff <= self.store.gc_cutoff() {
            return Ok(false);
        }

        context.agenda.begin_work(self.id).await?;
        context.storage.advance_cutoff(&self.store, cutoff).await?;
        Ok(true)
    }

    /// The cutoff that the retention period and leases allow, up to `end`.
    fn cutoff(&self, end: Lsn) -> Option<Lsn> {
        self.retention.borrow().cutoff(
            self.first_lsn(),
            end,
            self.leases.holds().iter().map(|hold| hold.lsn),
        )
    }

    /// Where the pages of a hidden timeline end: at its last branch point. Other timelines have no
    /// such end.
    pub fn hidden_end(&self) -> Lsn {
        if self.store.is_hidden() { self.store.highest_pin().unwrap_or_default() } else { Lsn::MAX }
    }

    /// Marks, in the manifest, the WAL that is no longer needed. Returns the consumers that keep
    /// WAL from before the retention period and will not stop by themselves.
    pub async fn advance_wal_cutoff(&self, context: &Context) -> Result<Vec<String>, ReadError> {
        let Some(edge) = self.wal_edge().await? else { return Ok(Vec::new()) };

        let oldest_reader = self
            .leases
            .holds()
            .iter()
            .map(|hold| hold.lsn)
            .fold(self.store.lsns().remote_consistent_lsn, Lsn::min);
        let needs =
            self.wal_needs_before(context, edge, oldest_reader.max(self.store.gc_cutoff())).await?;
        let wal_cutoff = needs.iter().map(|need| need.lsn).fold(edge, Lsn::min);

        if self.has_segment_before(wal_cutoff) {
            self.change_retention(context, |retention| retention.wal_cutoff = wal_cutoff).await?;
        }
        Ok(needs.into_iter().filter(|need| need.is_lasting).map(|need| need.why).collect())
    }

    fn segment(&self, lsn: Lsn) -> u64 {
        lsn.segment_number(self.attributes.wal_segment_size)
    }

    /// Whether a whole segment of its own WAL before `lsn` is still retained.
    fn has_segment_before(&self, lsn: Lsn) -> bool {
        self.segment(lsn) > self.segment(self.retention.borrow().wal_cutoff.max(self.first_lsn()))
    }

    /// The oldest WAL that the kept pages need: the whole record that ends at the cutoff, which is
    /// read to make a branch there. `None` if there is nothing to collect before it.
    ///
    /// Existing branches need no WAL of their ancestor once its pages are uploaded, and the cutoff
    /// is never beyond that.
    async fn wal_edge(&self) -> Result<Option<Lsn>, ReadError> {
        let cutoff = self.store.gc_cutoff();
        if self.cutoff(Lsn::MAX).is_some_and(|wanted| wanted >= self.hidden_end()) {
            // Only branch points are left, and further branches there are made from the branches.
            return Ok(Some(Lsn::MAX));
        }

        if !self.has_segment_before(cutoff) || cutoff > self.hidden_end() {
            return Ok(None);
        }

        Ok(Some(match ResumePoint::find(self, cutoff).await? {
            Some(resume_point) => resume_point.prev_record_lsn,
            None => self.redo_lsn(cutoff).await?,
        }))
    }

    /// Who needs WAL of an earlier segment than that of `edge`. No replica starts before
    /// `oldest_reader`, which must be readable.
    async fn wal_needs_before(
        &self,
        context: &Context,
        edge: Lsn,
        oldest_reader: Lsn,
    ) -> Result<Vec<WalNeed>, ReadError> {
        if self.store.is_hidden() {
            return Ok(Vec::new());
        }

        let redo_lsn = self.redo_lsn(oldest_reader).await?;
        let why = format!(
            "the WAL since the last checkpoint, at {redo_lsn}, always stays, so that a replica \
             could be started: the next checkpoint releases it"
        );
        let mut needs = vec![WalNeed { lsn: redo_lsn, why, is_lasting: false }];

        // In this order: a primary without FUSE has its slots kept when it stops, and only its
        // successor names another LSN.
        let unnamed = Some(*self.slots_lsn.borrow())
            .filter(|lsn| lsn.is_valid())
            .map(|lsn| ("a replication slot".to_owned(), lsn));
        let kept = context.replication_slots.restart_lsns(self.id).await?;
        let named =
            kept.into_iter().map(|(name, lsn)| (format!("the replication slot '{name}'"), lsn));
        needs.extend(named.chain(unnamed).map(|(slot, lsn)| WalNeed {
            lsn,
            why: format!(
                "{slot} needs the WAL from {lsn} on: let its consumer catch up, or drop it"
            ),
            is_lasting: true,
        }));

        for (name, lsn) in context.archive.slots(self.id).await? {
            let Some(lsn) = lsn else { continue };
            let why = format!(
                "the safekeepers' replication slot '{name}' needs the WAL from {lsn} on: let its \
                 reader catch up, or drop it there with 'pg_receivewal --drop-slot --slot {name}'"
            );
            needs.push(WalNeed { lsn, why, is_lasting: true });
        }

        needs.retain(|need| self.segment(need.lsn) < self.segment(edge));
        Ok(needs)
    }

    /// Where a replica that starts at `at` begins to replay.
    async fn redo_lsn(&self, at: Lsn) -> Result<Lsn, ReadError> {
        Ok(self.cluster_state(at).await?.control_file().check_point.redo)
    }

    /// The cluster's counters as of `at`.
    pub async fn cluster_state(&self, at: Lsn) -> Result<keyspace::ClusterState, ReadError> {
        let entries = self.scan(Key::MIN, keyspace::LAST_COMMIT, at).await?;
        keyspace::ClusterState::read(&entries)
            .map_err(|error| ReadError::unreadable(format!("the cluster's state at {at}: {error}")))
    }

    /// The compute that reads the furthest before the retention period, if one does, with what to
    /// do about it.
    pub fn lagging_compute(&self) -> Option<String> {
        let oldest = self.retention.borrow().oldest?.lsn;
        let (lsn, name) = self
            .leases
            .holds()
            .into_iter()
            .filter_map(|hold| Some((hold.lsn, hold.compute?)))
            .min()?;

        let lsn = lsn.max(self.store.gc_cutoff());
        (lsn < oldest).then(|| {
            format!(
                "'{name}' still reads at {lsn}, and the retention period begins at {oldest}: let \
                 it catch up, or restart it"
            )
        })
    }

    /// What it holds in the object store, and why.
    pub async fn space(&self, context: &Context) -> Result<Space, ReadError> {
        let head = self.ingest_lsn();
        let _lease = self.leases.take(head);

        let mut held_by = Vec::from_iter(self.lagging_compute());
        let oldest = self.retention.borrow().oldest;
        if let Some(oldest) = oldest.filter(|oldest| self.has_segment_before(oldest.lsn)) {
            held_by.extend(
                self.wal_needs_before(context, oldest.lsn, head)
                    .await?
                    .into_iter()
                    .map(|need| need.why),
            );
        }

        if self.stop_reason().is_some() || !self.store.stats().trouble.is_empty() {
            let uploaded = self.store.lsns().remote_consistent_lsn;
            held_by.push(format!(
                "the object store has pages only up to {uploaded}, and garbage collection cannot \
                 pass that point: see 'varve status'"
            ));
        }

        let mut blocks = 0;
        if !self.store.is_hidden() {
            blocks = self.files(head).await?.iter().map(|(_, blocks)| u64::from(*blocks)).sum();
        }

        let layers = self.store.space().await?;
        Ok(Space {
            layer_bytes: layers.stored_bytes,
            present_bytes: layers.present_bytes,
            history_bytes: layers.history_bytes,
            branch_bytes: layers.branch_bytes,
            reclaimable_bytes: layers.reclaimable_bytes,
            wal_bytes: context.archive.bytes(self.id).await?,
            logical_bytes: blocks * types::BLOCK_SIZE as u64,
            held_by,
        })
    }
}
