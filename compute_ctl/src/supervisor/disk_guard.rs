//! Ends the statement that fills the disk, before commits and other sessions suffer (hazard H-S28).
//!
//! Stock Postgres would run into "No space left on device". Here the rest of the disk is for WAL,
//! and a write into the mount cannot be refused. So the sessions that have written most get a limit
//! on the size of files. It is the size of a WAL segment, which keeps their WAL writable. A session
//! that goes on filling the disk with smaller files is terminated.
//!
//! Pages are not held against a session while evictions make room, since its writes wait for those.
//! The disk is then short of room for a burst of WAL, which goes once it is archived.
//!
//! A compute's own limit on the local disk is enforced in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};
use types::DiskSpace;
use wire::cache::disk_space;
use wire::problems::{ProblemCode, Problems};
use wire::task::spawn_blocking;

use crate::endpoint::status::Board;
use crate::files::fuse::{Room, is_full, room_for_start};
use crate::files::seal;
use crate::postgres::local_dir::LocalDir;
use crate::postgres::sessions;

/// The fastest that a disk is expected to fill, in bytes per millisecond.
const FILL_RATE: u64 = 2 << 20;
/// The shortest and the longest interval between two checks of the disk.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The interval while the disk is short, and nothing of this compute grows.
const QUIET_INTERVAL: Duration = Duration::from_millis(50);
/// The disk must stay too full for this long before Postgres is stopped. Temporary files need a
/// moment to go.
const STOP_DELAY: Duration = Duration::from_secs(2);
/// Evictions count as making room for this long after the last one.
const EVICTION_PERIOD: Duration = Duration::from_secs(2);
/// The bounds of the growth that is tolerated at a compute's limit. The lower one spares sessions
/// that only commit.
const TOLERANCE_MIN: u64 = 4 << 20;
const TOLERANCE_MAX: u64 = 64 << 20;

/// What is seen at one moment while the disk is short.
#[derive(Clone, Debug)]
struct Sample {
    /// Whether no statement may take more space.
    is_exhausted: bool,
    /// The growth that is tolerated before a session is blamed.
    tolerance: u64,
    /// What this compute's temporary files and pages take.
    own_bytes: u64,
    /// What the temporary files alone take.
    temporary_bytes: u64,
    /// Whether only their growth counts.
    spares_pages: bool,
    /// What each session has written so far.
    written: BTreeMap<i32, u64>,
}

impl Sample {
    fn of_disk(disk: DiskSpace, own: Own, written: BTreeMap<i32, u64>) -> Sample {
        let tolerance = disk.reserve() / 8;
        Sample {
            is_exhausted: disk.is_left_to_wal(),
            tolerance,
            own_bytes: own.pages + own.temporary,
            temporary_bytes: own.temporary,
            // Below the reserve, commits wait.
            spares_pages: own.is_evicting && disk.free >= disk.reserve(),
            written,
        }
    }

    fn of_limit(limit: u64, own_bytes: u64, written: BTreeMap<i32, u64>) -> Sample {
        let tolerance = (limit / 16).clamp(TOLERANCE_MIN, TOLERANCE_MAX);
        let is_exhausted = own_bytes > limit;
        Sample {
            is_exhausted,
            tolerance,
            own_bytes,
            temporary_bytes: 0,
            spares_pages: false,
            written,
        }
    }

    fn growth_since(&self, earlier: &Sample) -> u64 {
        if self.spares_pages {
            self.temporary_bytes.saturating_sub(earlier.temporary_bytes)
        } else {
            self.own_bytes - earlier.own_bytes
        }
    }
}

/// What a compute has on the disk, in bytes.
#[derive(Clone, Copy)]
struct Own {
    pages: u64,
    temporary: u64,
    /// Whether pages have left within [`EVICTION_PERIOD`].
    is_evicting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Limit(i32),
    Terminate(i32),
}

/// Decides whom to stop. It lasts for one shortage of the disk.
#[derive(Debug, Default)]
struct Shortage {
    /// The sample since which growth counts.
    since: Option<Sample>,
    limited: BTreeSet<i32>,
}

impl Shortage {
    /// Sessions are blamed only if this compute has grown: another program may be filling the disk.
    fn step(&mut self, now: Sample) -> Vec<Action> {
        self.limited.retain(|pid| now.written.contains_key(pid));
        let since = self.since.take().filter(|since| since.own_bytes <= now.own_bytes);
        let since = self.since.insert(since.unwrap_or_else(|| now.clone()));

        let allowed = now.tolerance;
        if !now.is_exhausted || now.growth_since(since) < allowed {
            return Vec::new();
        }

        let growth = |(pid, bytes): (&i32, &u64)| {
            (*pid, bytes.saturating_sub(since.written.get(pid).copied().unwrap_or(0)))
        };
        let writers: Vec<(i32, u64)> = now.written.iter().map(growth).collect();
        let most = writers.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        *since = now;

        // Parallel workers write about as much as their leader.
        let culprits =
            writers.into_iter().filter(|(_, bytes)| *bytes >= (most / 2).max(allowed / 4));
        let action = |(pid, _)| {
            if self.limited.insert(pid) { Action::Limit(pid) } else { Action::Terminate(pid) }
        };
        culprits.map(action).collect()
    }
}

/// Waits until the disk has room for a mount and for its first WAL. A start that failed after it
/// had taken the files in `seal_dir` would lose the unlogged tables. The node spills those
/// meanwhile, but evicts no pages from the seal of a compute that runs.
pub async fn await_room_for_start(board: &Board, seal_dir: &Path) -> anyhow::Result<Room> {
    let seals = seal_dir.parent().unwrap_or(seal_dir);
    let room = loop {
        let directory = seals.to_owned();
        match spawn_blocking(move || Room::take(&directory)).await? {
            Err(error) if is_full(&error) => {}
            room => break room.context("cannot set space aside for the start")?,
        }

        let pages = seal_dir.join(seal::LOGGED);
        let _ = spawn_blocking(move || fs::remove_dir_all(pages)).await;
        let disk = disk_space(seals)?;
        let message = format!(
            "the start waits until {} MiB of the disk are free, and {} MiB are. Free space, for \
             example by stopping other endpoints: each that runs keeps some aside. If this one has \
             unlogged tables that cannot spill, you can also give those up: stop it, and delete {}",
            room_for_start(disk) >> 20,
            disk.free >> 20,
            seal_dir.display()
        );
        board.update(|status| status.reason = Some(message));
        sleep(QUIET_INTERVAL).await;
    };
    board.update(|status| status.reason = None);
    Ok(room)
}

/// Guards the disk of the postmaster `pid`, whose WAL segments have `segment_size` bytes. Returns
/// when the disk is so full that Postgres has to stop.
pub async fn watch(board: &Board, local: &LocalDir, pid: i32, segment_size: u32) {
    let mut shortage = Shortage::default();
    let mut usable_at = Instant::now();
    let mut evicted = board.cache.evicted_bytes();
    let mut evicted_at = None;
    loop {
        if std::mem::replace(&mut evicted, board.cache.evicted_bytes()) < evicted {
            evicted_at = Some(Instant::now());
        }
        // If the disk cannot be asked, its trouble will show soon enough.
        let disk =
            disk_space(&local.join("wal")).unwrap_or(DiskSpace { size: u64::MAX, free: u64::MAX });
        if !disk.is_too_full_for_postgres() {
            usable_at = Instant::now();
        } else if usable_at.elapsed() >= STOP_DELAY {
            return;
        }

        if !disk.is_left_to_wal() {
            end_shortage(&mut shortage, pid).await;
        }
        if shortage.limited.is_empty() {
            board.problems.clear(ProblemCode::StatementsLimited, "");
        }
        if !disk.is_short() {
            shortage.since = None;
            let margin = disk.free - 3 * disk.reserve();
            sleep(Duration::from_millis(margin / FILL_RATE).clamp(INTERVAL_MIN, INTERVAL_MAX))
                .await;
            continue;
        }

        let temporary = local.join("tmp");
        let pages = board.cache.bytes();
        let is_evicting = evicted_at.is_some_and(|at| at.elapsed() < EVICTION_PERIOD);
        let sampling = spawn_blocking(move || {
            let own = Own { pages, temporary: bytes_in(temporary), is_evicting };
            Sample::of_disk(disk, own, sessions::written_bytes(pid))
        });
        let Ok(sample) = sampling.await else { continue };
        let is_growing =
            shortage.since.as_ref().is_none_or(|since| sample.own_bytes > since.own_bytes);
        for action in shortage.step(sample) {
            let problems = board.problems.clone();
            let _ = spawn_blocking(move || carry_out(&problems, action, segment_size)).await;
            // What a session wrote until its limit was set does not count against it.
            shortage.since = None;
        }
        sleep(if is_growing { INTERVAL_MIN } else { QUIET_INTERVAL }).await;
    }
}

/// Keeps the pages and temporary files of the postmaster `pid` within `limit`. Never returns.
pub async fn watch_limit(board: &Board, local: &LocalDir, pid: i32, segment_size: u32, limit: u64) {
    let mut shortage = Shortage::default();
    loop {
        // What exceeds the cache's own limit is about to be evicted, and its writers wait for that.
        let temporary = local.join("tmp");
        let pages = board.cache.bytes().min(board.cache.limit());
        let own_bytes = pages + spawn_blocking(move || bytes_in(temporary)).await.unwrap_or(0);
        report_limit(&board.problems, own_bytes, limit);
        if own_bytes <= limit {
            end_shortage(&mut shortage, pid).await;
        }

        // Sessions are watched from three quarters of the limit on.
        if let Some(margin) = (limit - limit / 4).checked_sub(own_bytes) {
            shortage.since = None;
            sleep(Duration::from_millis(margin / FILL_RATE).clamp(QUIET_INTERVAL, INTERVAL_MAX))
                .await;
            continue;
        }

        let written = spawn_blocking(move || sessions::written_bytes(pid)).await;
        for action in shortage.step(Sample::of_limit(limit, own_bytes, written.unwrap_or_default()))
        {
            tracing::warn!(?action, "a session exceeds the limit on the local disk");
            let _ = spawn_blocking(move || match action {
                Action::Limit(pid) if sessions::limit_file_size(pid, Some(segment_size.into())) => {
                }
                Action::Limit(pid) | Action::Terminate(pid) => sessions::terminate(pid),
            })
            .await;
            shortage.since = None;
        }
        sleep(QUIET_INTERVAL).await;
    }
}

/// Lets the sessions of the postmaster `pid` that were limited write again.
async fn end_shortage(shortage: &mut Shortage, pid: i32) {
    if !shortage.limited.is_empty() {
        let limited = std::mem::take(shortage).limited;
        let _ = spawn_blocking(move || lift_limits(&limited, pid)).await;
    }
}

fn report_limit(problems: &Problems, own_bytes: u64, limit: u64) {
    if own_bytes <= limit {
        return problems.clear(ProblemCode::LocalDiskLimit, "");
    }
    let message = format!(
        "pages and temporary files take {} MiB of the local disk and may take {} MiB, so the \
         statements that write most fail with \"File too large\". End those sessions, drop \
         unlogged tables, or raise the limit and restart the endpoint",
        own_bytes >> 20,
        limit >> 20
    );
    problems.set(ProblemCode::LocalDiskLimit, "", message);
}

fn carry_out(problems: &Problems, action: Action, segment_size: u32) {
    match action {
        Action::Limit(pid) if sessions::limit_file_size(pid, Some(segment_size.into())) => {
            let message = format!(
                "the disk is nearly full: the session with pid {pid} has filled it, and its \
                 statements fail with \"File too large\" until there is room. Free space, or drop \
                 unlogged and temporary tables"
            );
            tracing::warn!("{message}");
            problems.set(ProblemCode::StatementsLimited, "", message);
        }
        Action::Limit(pid) | Action::Terminate(pid) => {
            tracing::warn!(pid, "the disk is nearly full: terminating the session that fills it");
            sessions::terminate(pid);
        }
    }
}

fn lift_limits(limited: &BTreeSet<i32>, postmaster: i32) {
    // The id of a session that has ended may be another program's by now.
    for pid in sessions::written_bytes(postmaster).into_keys().filter(|pid| limited.contains(pid)) {
        sessions::limit_file_size(pid, None);
    }
}

/// The bytes of the files in `directory`, and in the directories directly below it. Links are not
/// followed, since a user's program can make them.
fn bytes_in(directory: PathBuf) -> u64 {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| entry.metadata().map_or(0, |file| file.len());
    let of_entry = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => entries(&entry.path()).map(bytes).sum(),
        _ => bytes(entry),
    };
    entries(&directory).map(of_entry).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A disk of 2 GiB is short below 384 MiB, and left to WAL below 256. Session 1 only commits.
    fn sample_of(free: u64, own: Own, second: u64) -> Sample {
        let written = [(1, (400 - free) * MIB / 100), (2, second * MIB)].into();
        Sample::of_disk(DiskSpace { size: 2048 * MIB, free: free * MIB }, own, written)
    }

    fn sample(free: u64, pages: u64, second: u64) -> Sample {
        sample_of(free, Own { pages: pages * MIB, temporary: 0, is_evicting: false }, second)
    }

    #[test]
    fn pages_that_are_being_evicted_count_only_once_commits_wait() {
        let actions = |free, pages: u64, temporary: u64| {
            let own = Own { pages: pages * MIB, temporary: temporary * MIB, is_evicting: true };
            let mut shortage = Shortage::default();
            shortage.step(sample(380, 0, 0));
            shortage.step(sample_of(free, own, 50))
        };
        assert_eq!(actions(130, 50, 0), []);
        assert_eq!(actions(250, 0, 50), [Action::Limit(2)]);
        assert_eq!(actions(120, 50, 0), [Action::Limit(2)]);
    }

    #[test]
    fn the_writer_is_limited_once_its_compute_exceeds_its_own_limit() {
        let at = |own: u64| {
            Sample::of_limit(100 * MIB, own * MIB, [(1, own * MIB / 100), (2, own * MIB)].into())
        };
        let mut shortage = Shortage::default();
        assert_eq!(shortage.step(at(80)), []);
        assert_eq!(shortage.step(at(100)), []);
        assert_eq!(shortage.step(at(101)), [Action::Limit(2)]);
    }

    /// Hazard H-S28.
    #[test]
    fn the_writer_is_limited_and_then_terminated_and_no_other_session() {
        let mut shortage = Shortage::default();
        assert_eq!(shortage.step(sample(380, 0, 0)), []);
        assert_eq!(shortage.step(sample(260, 120, 120)), []);
        assert_eq!(shortage.step(sample(250, 130, 130)), [Action::Limit(2)]);
        assert_eq!(shortage.step(sample(220, 160, 131)), [], "the kernel is writing back");
        assert_eq!(shortage.step(sample(200, 180, 151)), [Action::Terminate(2)]);
    }

    #[test]
    fn no_session_is_blamed_for_another_program() {
        let mut shortage = Shortage::default();
        assert_eq!(shortage.step(sample(380, 500, 0)), []);
        assert_eq!(shortage.step(sample(250, 100, 300)), []);
        assert_eq!(shortage.step(sample(130, 101, 600)), []);
    }
}
