//! Applies the user's `max_slot_wal_keep_size` to all replication slots but the proposer's (hazard
//! H-S83).
//!
//! Postgres itself runs without that limit, because it would apply it to the proposer's slot too.
//! No function invalidates a single slot, so one that Postgres would have invalidated at its last
//! checkpoint is dropped. A slot within its limit is never dropped, and is named if it fills the
//! disk.
//!
//! # Crash story
//! A drop is as durable as any other change of a slot (`replication::slots`). After a crash before
//! or during it, the next compute may have the slot, and drops it after its first checkpoint. After
//! a crash behind it the slot is gone, and only the log still says why.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};
use types::Lsn;
use wire::cache::disk_space;
use wire::client::{Client, Row};
use wire::compute::LostSlot;
use wire::problems::ProblemCode;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::report;
use crate::configuration::command_line::parse_megabytes;
use crate::page_client::{PageClient, PageSource as _};
use crate::postgres::local_dir::LocalDir;
use crate::proposer::SLOT;
use crate::replication::slots::SLOTS_DIRECTORY;

/// The slots are checked this often while each interval brings a segment of WAL.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval while there is less WAL, and the delay after a failure.
const QUIET_INTERVAL: Duration = Duration::from_secs(10);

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
}

/// Runs until the future is dropped. It connects to Postgres only while there are slots, and the
/// WAL grows or some slot is named.
pub async fn enforce(compute: &Compute, local: &LocalDir, segment_size: u32, pages: &PageClient) {
    let mut checked_lsn = Lsn::INVALID;
    let mut checked_at = Instant::now();
    // The slots that are named as filling the disk.
    let mut named = BTreeSet::new();
    loop {
        sleep(INTERVAL).await;
        let commit_lsn = pages.read_lsn();
        let growth = commit_lsn.bytes_since(checked_lsn);
        let may_have_changed = growth > 0 || !named.is_empty();
        if growth < u64::from(segment_size)
            && !(may_have_changed && checked_at.elapsed() >= QUIET_INTERVAL)
        {
            continue;
        }

        if compute.running.get().is_err() {
            continue;
        }
        if (!named.is_empty() || has_slots(local).await)
            && let Err(error) = check(compute, local, segment_size, commit_lsn, &mut named).await
        {
            tracing::warn!("max_slot_wal_keep_size is not applied for now: {error:#}");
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

/// Drops the slots that exceed the limit, and updates which others are `named`.
async fn check(
    compute: &Compute,
    local: &LocalDir,
    segment_size: u32,
    commit_lsn: Lsn,
    named: &mut BTreeSet<String>,
) -> anyhow::Result<()> {
    let board = &compute.board;
    let mut client = compute.running.get()?.connect().await?;
    let limits = client.query(LIMITS).await?;
    let limits =
        limits.first().and_then(Limits::parse).context("the last checkpoint is unknown")?;

    if let Some(oldest) = limits.oldest_allowed(commit_lsn, segment_size) {
        let mut has_dropped = false;
        for (name, _) in slots_before(&mut client, oldest).await? {
            if drop_slot(&mut client, &name, oldest).await? {
                let reason = "it kept more WAL than max_slot_wal_keep_size allows".into();
                report::lost_slot(board, &LostSlot { name, reason });
                has_dropped = true;
            }
        }
        if has_dropped {
            // Only a checkpoint removes their WAL.
            client.query("CHECKPOINT").await?;
        }
    }

    // A slot counts as filling the disk once caches yield, if it keeps more than the reserve.
    let disk = disk_space(&local.join("wal")).ok().filter(|disk| disk.room_for_caches(0) == 0);
    let oldest = disk.map_or(0, |disk| commit_lsn.0.saturating_sub(disk.reserve()));
    let filling = slots_before(&mut client, Lsn(oldest).min(limits.redo_lsn)).await?;
    let mut before = std::mem::take(named);
    for (name, restart_lsn) in filling {
        let message = format!(
            "the replication slot '{name}' keeps {} MiB of WAL, and commits stop when the disk is \
             full. Let its consumer catch up, drop it with pg_drop_replication_slot, or limit it \
             with max_slot_wal_keep_size",
            commit_lsn.bytes_since(restart_lsn) >> 20
        );
        board.problems.set(ProblemCode::DiskNearlyFull, &name, message);
        before.remove(&name);
        named.insert(name);
    }
    before.iter().for_each(|name| board.problems.clear(ProblemCode::DiskNearlyFull, name));
    Ok(())
}

/// The part of a query that selects the users' slots which need WAL before `lsn`.
fn from_slots_before(lsn: Lsn) -> String {
    format!("FROM pg_replication_slots WHERE slot_name <> '{SLOT}' AND restart_lsn < '{lsn}'")
}

/// The names of those slots, with the oldest WAL that each needs.
async fn slots_before(client: &mut Client, lsn: Lsn) -> anyhow::Result<Vec<(String, Lsn)>> {
    let sql = format!("SELECT slot_name, restart_lsn {}", from_slots_before(lsn));
    let slot = |row: &Row| Some((row.first()?.clone()?, row.get(1)?.as_ref()?.parse().ok()?));
    Ok(client.query(&sql).await?.iter().filter_map(slot).collect())
}

/// Ends the session that uses a slot and drops the slot, unless it has advanced to `oldest`
/// meanwhile. Returns whether it is gone. Postgres allows no names that would need quoting.
async fn drop_slot(client: &mut Client, name: &str, oldest: Lsn) -> anyhow::Result<bool> {
    let slot = format!("{} AND slot_name = '{name}'", from_slots_before(oldest));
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
}
