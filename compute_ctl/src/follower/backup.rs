//! The follower's base backups: the first begins the timeline, and later ones bring what a break
//! has left out.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use import::base_backup::{BaseBackup, Next};
use import::{Fatal, connection, records};
use pgformat::wal::StreamDecoder;
use tokio::sync::mpsc;
use tokio::time::sleep;
use types::Lsn;
use wire::import::{Finding, NewBackup, StoredBackup};
use wire::safekeeper::Boundary;

use super::bodies::Item;
use super::stream::Receiver;
use super::{Follower, PARTS_AHEAD, RETRY_DELAY, Work};
use crate::proposer::Leader;

/// The delay before another base backup, each of which makes the source write a checkpoint.
pub const BACKUP_DELAY: Duration = Duration::from_secs(10);
/// It doubles with each backup that has brought nothing new, this often at most.
const BACKUP_DOUBLINGS_MAX: u32 = 8;

/// How much the pageserver has. It grows with each backup that brings something new.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub struct Amount {
    whole_files: usize,
    bytes_of_others: u64,
}

impl Amount {
    fn of(stored: &StoredBackup) -> Amount {
        Amount {
            whole_files: stored.files.len(),
            bytes_of_others: stored.partial_files.values().sum(),
        }
    }
}

impl Follower<'_> {
    /// Begins the first base backup, and with it the timeline.
    pub(super) async fn begin(&self) -> anyhow::Result<BaseBackup> {
        connection::close(self.choose_host().await?.client).await;
        let backup = self.take_backup(Amount::default()).await?;
        let start =
            self.destination.tell(Finding::Start(self.find_start(backup.start_lsn).await?)).await?;
        self.backup.set(NewBackup { start, ..self.backup.get() });
        Ok(backup)
    }

    /// Begins a backup for a pageserver that has `stored` this much from earlier ones.
    async fn take_backup(&self, stored: Amount) -> anyhow::Result<BaseBackup> {
        let (stored_before, attempts) = self.attempts.get();
        let attempts = if stored > stored_before { 0 } else { attempts };
        sleep(BACKUP_DELAY * ((1 << attempts.min(BACKUP_DOUBLINGS_MAX)) - 1)).await;

        // A temporary slot has gone with the last follower, and the backup's checkpoint would
        // remove the WAL that has not been read since.
        self.await_host().await;
        self.move_slot(Lsn::INVALID).await?;

        // Those pages may be newer than the end of a backup from another standby (hazard H-I7).
        let wanted = self.backup.get();
        let mut source = self.follow.source.clone();
        let needs_primary = stored != Amount::default() && source.hosts.len() > 1;
        source.prefers_standby &= !needs_primary;
        let host = connection::choose(&source, wanted.system_id).await?;
        ensure!(
            source.hosts.len() == 1 || host.identity.timeline >= wanted.pg_timeline_id,
            "the only hosts that answer are on an earlier timeline"
        );
        ensure!(
            !(needs_primary && host.is_standby),
            "of several hosts only the primary can go on with a copy, and it does not answer"
        );

        self.attempts.set((stored, attempts + 1));
        let backup =
            BaseBackup::begin(host.client, wanted.postgres_version, self.follow.rate).await?;
        if backup.timeline != wanted.pg_timeline_id {
            bail!(Fatal("the source has failed over before the import's end".into()));
        }
        ensure!(
            backup.start_lsn >= wanted.start.lsn,
            "the source's last checkpoint is at {}, before the import's start at {}",
            backup.start_lsn,
            wanted.start.lsn
        );
        Ok(backup)
    }

    /// The boundary before the record at `lsn`. That record names the one before it.
    async fn find_start(&self, lsn: Lsn) -> anyhow::Result<Boundary> {
        let size = self.backup.get().wal_segment_size;
        let lsn = records::boundary_before(lsn, size);
        let client = self.choose_host().await?.client;
        let mut receiver = Receiver::start(self, client, lsn).await?;
        let mut decoder = StreamDecoder::checked(lsn, size);
        loop {
            let (at, wal) = receiver.next(self).await?.context("the source has ended its WAL")?;
            decoder.feed_bytes(at, wal)?;
            if let Some(record) = decoder.next()? {
                receiver.close().await;
                return records::boundary_at(lsn, &record);
            }
        }
    }

    /// Returns when the catalog knows that the import is consistent.
    pub(super) async fn back_up(&self, mut first: Option<BaseBackup>, leader: &Leader) {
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
            None => self.take_backup(Amount::of(&stored)).await?,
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
                    Next::End(lsn) => {
                        backup.close().await;
                        return anyhow::Ok(sender.send(Item::End(lsn)).await?);
                    }
                }
            }
        };
        Ok(tokio::try_join!(self.destination.store(stored, items), reading)?.0)
    }

    /// After that, more WAL would be of no use.
    pub(super) async fn await_failed_backup(&self) {
        while !matches!(self.troubles.borrow().get(&Work::Backup), Some((_, true))) {
            sleep(RETRY_DELAY).await;
        }
    }
}
