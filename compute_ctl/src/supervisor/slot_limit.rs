//! Keeps the WAL of replication slots from filling the disk (hazard H-S83).
//!
//! On a primary with FUSE, the segments that only slots need become links (`replication::old_wal`).
//! A slot whose WAL has to stay local is named when the disk runs short, and dropped before commits
//! would stop.
//!
//! This also applies the user's `max_slot_wal_keep_size`. Postgres itself runs without that limit,
//! because it would apply it to the proposer's slot too. No function invalidates a single slot, so
//! one that Postgres would have invalidated at its last checkpoint is dropped.
//!
//! # Crash story
//! A drop is as durable as any other change of a slot (`replication::slots`). After a crash before
//! or during it, the next compute may have the slot, and drops it after its first checkpoint. After
//! a crash behind it the slot is gone, and only the log still says why.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep, timeout};
use types::{DiskSpace, Lsn, Term};
use wire::cache::disk_space;
use wire::client::{Client, Row};
use wire::compute::LostSlot;
use wire::problems::ProblemCode;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::report;
use crate::configuration::command_line::parse_megabytes;
use crate::page_client::{LEASE_INTERVAL, PageClient, PageSource as _};
use crate::postgres::local_dir::LocalDir;
use crate::proposer::SLOT;
use crate::replication::old_wal::OldWal;
use crate::replication::slots::SLOTS_DIRECTORY;

/// The slots are checked this often while each interval brings a segment of WAL.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while there is less WAL, and the delay after a failure.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);
/// A segment stays local if the safekeepers do not begin to send it within this time.
const AVAILABLE_TIMEOUT: Duration = Duration::from_secs(3);

/// All slots that need WAL. The next compute restores those that are logical and not temporary.
const SLOTS: &str = "\
    SELECT slot_name, restart_lsn, slot_type = 'logical' AND NOT temporary \
    FROM pg_replication_slots WHERE restart_lsn IS NOT NULL ORDER BY restart_lsn";

/// The last checkpoint, and the settings. The files have the user's limit, which the command line
/// hides from `pg_settings`.
const LIMITS: &str = "\
    SELECT checkpoint_lsn, redo_lsn, current_setting('wal_keep_size'), \
    (SELECT setting FROM pg_file_settings WHERE lower(name) = 'max_slot_wal_keep_size' \
     ORDER BY seqno DESC LIMIT 1) FROM pg_control_checkpoint()";

/// What decides which WAL a slot may keep.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Where the last checkpoint has ended.
    checkpoint_lsn: Lsn,
    /// Where it has begun.
    redo_lsn: Lsn,
    /// `wal_keep_size`.
    kept_bytes: u64,
    /// `max_slot_wal_keep_size`, if the user has set it.
    slot_bytes: Option<u64>,
}

impl Limits {
    /// Reads the answer to [`LIMITS`].
    fn parse(row: &Row) -> Option<Limits> {
        let text = |index: usize| row.get(index)?.as_deref();
        let bytes = |index: usize| {
            let megabytes = parse_megabytes(text(index)?).filter(|size| *size >= 0.0)?;
            Some((megabytes * 1_048_576.0) as u64)
        };
        Some(Limits {
            checkpoint_lsn: text(0)?.parse().ok()?,
            redo_lsn: text(1)?.parse().ok()?,
            kept_bytes: bytes(2)?,
            slot_bytes: bytes(3),
        })
    }

    /// A slot that needs WAL before this position exceeds the limit. That is the rule of
    /// `KeepLogSeg` (xlog.c), except that WAL after `commit_lsn` does not count: no consumer can
    /// have got it.
    fn oldest_allowed(&self, commit_lsn: Lsn, segment_size: u32) -> Option<Lsn> {
        let end = self.checkpoint_lsn.min(commit_lsn);
        let oldest = end.0.saturating_sub(self.slot_bytes?.max(self.kept_bytes));
        let oldest = oldest.min(self.redo_lsn.0);
        Some(Lsn(oldest - oldest % u64::from(segment_size)))
    }

    /// The oldest WAL that Postgres would keep without the users' slots.
    fn kept_anyway(&self, commit_lsn: Lsn, proposer_lsn: Lsn) -> Lsn {
        let oldest = self.checkpoint_lsn.min(commit_lsn).0.saturating_sub(self.kept_bytes);
        Lsn(oldest).min(self.redo_lsn).min(proposer_lsn)
    }
}

/// A slot that needs WAL.
#[derive(Clone, Debug)]
struct Slot {
    name: String,
    /// The oldest WAL that it needs.
    restart_lsn: Lsn,
    /// Whether the pageserver has its files, and so keeps its WAL in the archive.
    is_stored: bool,
}

impl Slot {
    /// Reads a row of the answer to [`SLOTS`].
    fn parse(row: &Row) -> Option<Slot> {
        let text = |index: usize| row.get(index)?.as_deref();
        let restart_lsn = text(1)?.parse().ok()?;
        Some(Slot { name: text(0)?.into(), restart_lsn, is_stored: text(2)? == "t" })
    }
}

/// What a slot does to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    None,
    /// Caches have yielded to it.
    FillsDisk,
    /// Commits would stop next.
    MustGo,
}

impl Harm {
    /// That of a slot which alone keeps `bytes` on `disk`. Less than the reserve never counts.
    fn of(bytes: u64, disk: DiskSpace) -> Harm {
        match bytes > disk.reserve() {
            true if disk.is_left_to_wal() => Harm::MustGo,
            true if disk.room_for_caches(0) == 0 => Harm::FillsDisk,
            _ => Harm::None,
        }
    }
}

/// What one check of the slots leaves for the next.
struct Watch<'a> {
    compute: &'a Compute,
    local: &'a LocalDir,
    pages: &'a PageClient,
    old_wal: &'a Arc<OldWal>,
    /// The slots that are named as filling the disk.
    named: BTreeSet<String>,
    /// The oldest WAL that a slot has needed at the last check.
    oldest_lsn: Option<Lsn>,
    /// The oldest segment that a safekeeper has sent since the archive keeps the WAL from
    /// `oldest_lsn` on. The archive has all later ones too.
    archived_from: Option<u64>,
    /// The segments before this one have been looked at.
    seen_until: u64,
}

/// Runs until the future is dropped. It connects to Postgres only while there are slots, and the
/// WAL grows or some slot is named.
pub async fn enforce(
    compute: &Compute,
    local: &LocalDir,
    pages: &PageClient,
    old_wal: &Arc<OldWal>,
) {
    let mut checked_lsn = Lsn::INVALID;
    let mut checked_at = Instant::now();
    let (named, oldest_lsn, archived_from, seen_until) = Default::default();
    let mut watch =
        Watch { compute, local, pages, old_wal, named, oldest_lsn, archived_from, seen_until };
    loop {
        sleep(INTERVAL).await;
        old_wal.release_unused();
        let commit_lsn = pages.read_lsn();
        let growth = commit_lsn.bytes_since(checked_lsn);
        let may_have_changed = growth > 0 || !watch.named.is_empty();
        if growth < u64::from(old_wal.segment_size)
            && !(may_have_changed && checked_at.elapsed() >= QUIET_INTERVAL)
        {
            continue;
        }

        if compute.running.get().is_err() {
            continue;
        }
        if (watch.oldest_lsn.is_some() || has_slots(local).await)
            && let Err(error) = watch.check(commit_lsn).await
        {
            tracing::warn!("the WAL of replication slots is not limited for now: {error:#}");
            sleep(QUIET_INTERVAL).await;
            continue;
        }
        (checked_lsn, checked_at) = (commit_lsn, Instant::now());
    }
}

/// Whether there is a slot besides the proposer's.
async fn has_slots(local: &LocalDir) -> bool {
    let directory = local.data().join(SLOTS_DIRECTORY);
    let owner = local.owner();
    let list = move || {
        std::fs::read_dir(directory)
            .map(|entries| entries.flatten().any(|entry| entry.file_name() != SLOT))
    };
    !matches!(spawn_blocking(move || owner.impersonate(list)).await, Ok(Ok(false)))
}

impl Watch<'_> {
    async fn check(&mut self, commit_lsn: Lsn) -> anyhow::Result<()> {
        let segment_size = self.old_wal.segment_size;
        let mut client = self.compute.running.get()?.connect().await?;
        let limits = client.query(LIMITS).await?;
        let limits =
            limits.first().and_then(Limits::parse).context("the last checkpoint is unknown")?;
        let rows = client.query(SLOTS).await?;
        let (own, mut slots): (Vec<_>, Vec<_>) =
            rows.iter().filter_map(Slot::parse).partition(|slot| slot.name == SLOT);

        if let Some(oldest) = limits.oldest_allowed(commit_lsn, segment_size) {
            let excessive = Vec::from_iter(slots.extract_if(.., |slot| slot.restart_lsn < oldest));
            let reason = "it kept more WAL than max_slot_wal_keep_size allows";
            slots.splice(..0, self.give_up(&mut client, excessive, oldest, reason).await?);
        }

        // A replica has no proposer, and cannot make the archive keep WAL.
        let proposer_lsn = own.first().map_or(Lsn::MAX, |slot| slot.restart_lsn);
        let kept_anyway = limits.kept_anyway(commit_lsn, proposer_lsn).segment_number(segment_size);
        let oldest_lsn = slots.first().map(|slot| slot.restart_lsn);
        if self.compute.mount.is_some() && !own.is_empty() && self.pages.term() > Term(0) {
            self.link(&slots, kept_anyway).await?;
        }
        self.oldest_lsn = oldest_lsn;
        if slots.is_empty() {
            self.compute.board.problems.clear(ProblemCode::OldWalMissing, "");
        }
        self.protect_disk(&mut client, slots, kept_anyway).await
    }

    /// Replaces the segments before `end` with links, as far as the archive is known to have them.
    async fn link(&mut self, slots: &[Slot], end: u64) -> anyhow::Result<()> {
        let old_wal = self.old_wal;
        let unstored = slots.iter().find(|slot| !slot.is_stored);
        self.pages.hold_wal(unstored.map(|slot| slot.restart_lsn));

        let Some(oldest) = slots.first() else { return Ok(()) };
        if self.oldest_lsn.is_none_or(|before| oldest.restart_lsn < before) {
            // A new physical slot begins at the last checkpoint, whose WAL may have expired.
            self.archived_from = None;
            sleep(2 * LEASE_INTERVAL).await;
        }

        // Segments that have to stay are tried again after each checkpoint.
        if std::mem::replace(&mut self.seen_until, end) == end {
            return Ok(());
        }
        let kept = oldest.restart_lsn.segment_number(old_wal.segment_size)..end;
        let mut local = old_wal.local_segments().await?;
        local.retain(|number| kept.contains(number));

        // The second attempt passes a silent safekeeper. The newest is the likeliest to be there.
        let unsure = |from: Option<u64>| local.partition_point(|one| *one < from.unwrap_or(end));
        let older = &local[..unsure(self.archived_from)];
        for number in [older.first(), older.first(), older.last()].into_iter().flatten() {
            if timeout(AVAILABLE_TIMEOUT, old_wal.is_available(*number)).await == Ok(true) {
                self.archived_from = Some(*number);
                break;
            }
        }
        for number in &local[unsure(self.archived_from)..] {
            old_wal.link(*number..number + 1).await?;
        }
        Ok(())
    }

    /// Names or drops the slots whose local segments before `end` fill the disk.
    async fn protect_disk(
        &mut self,
        client: &mut Client,
        slots: Vec<Slot>,
        end: u64,
    ) -> anyhow::Result<()> {
        let Watch { old_wal, local, .. } = *self;
        let segment_size = old_wal.segment_size;
        let problems = &self.compute.board.problems;
        let disk = disk_space(&local.join("wal"))?;
        let is_short = disk.room_for_caches(0) == 0;
        let segments = if is_short { old_wal.local_segments().await? } else { Vec::new() };

        let mut before = std::mem::take(&mut self.named);
        let mut harmful = Vec::new();
        for slot in slots {
            let kept = slot.restart_lsn.segment_number(segment_size)..end;
            let count = segments.iter().filter(|number| kept.contains(number)).count();
            let bytes = count as u64 * u64::from(segment_size);
            match Harm::of(bytes, disk) {
                Harm::None => {}
                Harm::FillsDisk => {
                    let message = format!(
                        "the replication slot '{}' keeps {} MiB of WAL on this disk, and is \
                         dropped if the disk fills up. Let its consumer catch up, or free space",
                        slot.name,
                        bytes >> 20
                    );
                    problems.set(ProblemCode::DiskNearlyFull, &slot.name, message);
                    before.remove(&slot.name);
                    self.named.insert(slot.name);
                }
                Harm::MustGo => harmful.push(slot),
            }
        }
        before.iter().for_each(|name| problems.clear(ProblemCode::DiskNearlyFull, name));

        // The oldest goes first, which may be enough for the others.
        let Some(oldest) = harmful.into_iter().next() else { return Ok(()) };
        let reason = "its WAL had to stay on the local disk, and commits would have stopped";
        let moved_on = Lsn(oldest.restart_lsn.0 + 1);
        self.give_up(client, vec![oldest], moved_on, reason).await.map(drop)
    }

    /// Drops `slots`, and returns those that have advanced to `oldest` meanwhile.
    async fn give_up(
        &self,
        client: &mut Client,
        slots: Vec<Slot>,
        oldest: Lsn,
        reason: &str,
    ) -> anyhow::Result<Vec<Slot>> {
        let count = slots.len();
        let mut spared = Vec::new();
        for slot in slots {
            if drop_slot(client, &slot.name, oldest).await? {
                let lost = LostSlot { name: slot.name, reason: reason.into() };
                report::lost_slot(&self.compute.board, &lost);
            } else {
                spared.push(slot);
            }
        }
        if spared.len() < count {
            // Only a checkpoint removes their WAL.
            client.query("CHECKPOINT").await?;
        }
        Ok(spared)
    }
}

/// Ends the session that uses a slot and drops the slot, unless it has advanced to `oldest`
/// meanwhile. Returns whether it is gone. Postgres allows no names that would need quoting.
async fn drop_slot(client: &mut Client, name: &str, oldest: Lsn) -> anyhow::Result<bool> {
    let slot = format!(
        "FROM pg_replication_slots WHERE slot_name = '{name}' AND restart_lsn < '{oldest}'"
    );
    // A temporary slot goes with its session.
    let ending = format!("SELECT pg_terminate_backend(active_pid, 5000) {slot} AND temporary");
    let dropping = format!(
        "SELECT pg_terminate_backend(active_pid, 5000), pg_drop_replication_slot(slot_name) \
         {slot} AND NOT temporary"
    );
    Ok(!client.query(&ending).await?.is_empty() || !client.query(&dropping).await?.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// In MiB, after a checkpoint from 900 to 1000 MiB.
    fn oldest_allowed(kept: &str, limit: Option<&str>, commit: u64) -> Option<u64> {
        let [checkpoint, redo] = [1000, 900].map(|mib| Lsn(mib * MIB).to_string());
        let row = vec![Some(checkpoint), Some(redo), Some(kept.into()), limit.map(str::to_owned)];
        let oldest = Limits::parse(&row).unwrap().oldest_allowed(Lsn(commit * MIB), 16 << 20);
        oldest.map(|lsn| lsn.0 / MIB)
    }

    #[test]
    fn a_slot_is_given_up_no_sooner_than_postgres_would_invalidate_it() {
        assert_eq!(oldest_allowed("64MB", Some("200MB"), 5000), Some(800));
        assert_eq!(oldest_allowed("64MB", Some("210"), 5000), Some(784), "whole segments");
        assert_eq!(oldest_allowed("64MB", Some("0"), 5000), Some(896), "the checkpoint's WAL");
        assert_eq!(oldest_allowed("360MB", Some("200MB"), 5000), Some(640));
        assert_eq!(oldest_allowed("0", Some("200MB"), 520), Some(320), "the quorum is behind");
        assert_eq!(oldest_allowed("0", Some("1TB"), 5000), Some(0));

        for unlimited in [None, Some("-1"), Some("much")] {
            assert_eq!(oldest_allowed("64MB", unlimited, 5000), None);
        }
    }

    #[test]
    fn wal_that_postgres_or_the_proposer_needs_stays_local() {
        let kept_anyway = |kept: u64, commit: u64, proposer: u64| {
            let [checkpoint_lsn, redo_lsn, commit, proposer] =
                [1000, 900, commit, proposer].map(|mib| Lsn(mib * MIB));
            let limits =
                Limits { checkpoint_lsn, redo_lsn, kept_bytes: kept * MIB, slot_bytes: None };
            limits.kept_anyway(commit, proposer).0 / MIB
        };
        assert_eq!(kept_anyway(64, 5000, 5000), 900, "the checkpoint's WAL");
        assert_eq!(kept_anyway(300, 5000, 5000), 700, "wal_keep_size");
        assert_eq!(kept_anyway(64, 500, 500), 436, "the quorum is behind");
        assert_eq!(kept_anyway(64, 5000, 200), 200, "a safekeeper is behind");
    }

    #[test]
    fn a_slot_is_dropped_only_if_that_helps_and_commits_would_stop_next() {
        // The reserve is 64 MiB.
        let harm = |kept, free| Harm::of(kept * MIB, DiskSpace { size: 1 << 30, free: free * MIB });
        assert_eq!(harm(500, 300), Harm::None);
        assert_eq!(harm(500, 130), Harm::FillsDisk);
        assert_eq!(harm(500, 120), Harm::MustGo);
        assert_eq!(harm(64, 10), Harm::None, "something else fills the disk");
    }
}
