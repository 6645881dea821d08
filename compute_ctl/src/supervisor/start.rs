//! The start of a primary, step by step: from a won election to a Postgres that accepts
//! connections.
//!
//! 1. *Snapshot.* The pageserver says what the data directory is like at the end of the log: small
//!    files with their content, files of pages with their size.
//! 2. *What the last compute left.* Its replication slots and settings go into the snapshot
//!    (`slots`). Sequences and indexes that it left half done are looked for (`repair`).
//! 3. *Boot record.* A shutdown checkpoint is planned for the end of the log, so that Postgres will
//!    start as after a clean shutdown (`boot`). `pg_wal` gets the segment in which the record lies.
//! 4. *Data directory.* It is mounted, or written (`hydrate`), while the boot record goes through
//!    the quorum. It gets the pages of the last clean stop on this host (`seal`). Without those, a
//!    standby hands over its pages in between (`handover`). Slots get their WAL (`old_wal`).
//! 5. *Work before any client connects.* In single-user mode, subscriptions and scheduled jobs are
//!    made safe (`inherited`), what was half done is repaired, and a new branch gets its password.
//! 6. *Postgres.* It starts, without those of the user's settings that would prevent it (`launch`).
//!
//! The election comes before this (`primary`). The management API shows how long each part took.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use pgformat::control::ControlFile;
use types::{Fork, Generation, Lsn, Term};
use wire::pages::Snapshot;
use wire::task::spawn_blocking;

use super::compute::Compute;
use super::{disk_guard, inherited, report, unlogged};
use crate::configuration::access::Socket;
use crate::configuration::command_line::allows_logical_slots;
use crate::configuration::settings::{self, AUTO_CONF};
use crate::endpoint::notes::Notes;
use crate::endpoint::status::Board;
use crate::files::boot::{self, Boot, Subscriptions};
use crate::files::data_directory::DataDirectory;
use crate::files::fuse::{Mounted, Room};
use crate::files::hydrate::{ForPrimary, hydrate};
use crate::files::seal::{self, Sealed};
use crate::files::{eager, handover};
use crate::launch::Launch;
use crate::launch::repair::{self, Repairs};
use crate::page_client::{PageClient, PageSource};
use crate::postgres::local_dir::LocalDir;
use crate::postgres::single_user::Locked;
use crate::proposer::Leader;
use crate::replication::old_wal::{Missing, OldWal};
use crate::replication::slots::{self, Restored};
use crate::{Config, Hydrate};

/// After this many early crashes in a row, a start finds out whether one of the user's libraries is
/// the cause.
const EARLY_CRASHES_MAX: u32 = 2;

/// The results of a start that the running primary needs.
pub struct Started {
    /// The compute's directory on local disk.
    pub local: LocalDir,
    /// Where pages come from.
    pub pages: Arc<dyn PageSource>,
    /// The same, for its lease.
    pub page_client: Arc<PageClient>,
    /// Where compute_ctl connects to Postgres.
    pub socket: Socket,
    /// The role as which compute_ctl connects.
    pub role: String,
    /// The name in Postgres's `synchronous_standby_names`.
    pub standby_name: String,
    /// Files that changed later than this were written by Postgres.
    pub since: SystemTime,
    /// The pageserver keeps slots or settings of this branch.
    pub has_kept_slots: bool,
    /// This is the first start on its project's data.
    pub is_new_project: bool,
    /// This start has detached inherited subscriptions, with WAL that ends here.
    pub detached_at: Option<Lsn>,
    /// This start has replaced the passwords or emptied the tables, with WAL that ends here.
    pub cleared_at: Option<Lsn>,
    /// The size of a WAL segment.
    pub segment_size: u32,
    /// The WAL that only replication slots need.
    pub old_wal: Arc<OldWal>,
}

/// Runs all steps of the start. `leader` has won the election, and `local` is empty.
/// `has_unlogged` is set before unlogged tables are taken from a seal.
pub async fn start(
    compute: &mut Compute,
    leader: &Leader,
    local: LocalDir,
    has_unlogged: &AtomicBool,
) -> anyhow::Result<Started> {
    let config = &compute.config;
    let board = &*compute.board;

    // 1. Snapshot
    let page_client =
        PageClient::new(config, leader.term(), leader.commit_lsn(), board.problems.clone());
    let fetching = get_snapshot(config, &page_client, leader.start_lsn());
    let (mut snapshot, found) = report::if_slow(board, report::SNAPSHOT, fetching).await?;
    let pages: Arc<dyn PageSource> = page_client.clone();
    board.step("snapshot");

    // 2. What the last compute left
    slots::restore_settings(&mut snapshot);
    let standby_name = format!("varve_{:032x}", rand::random::<u128>());
    let major = compute.major_of(&snapshot)?;
    let mut launch = Launch::new(
        config,
        &local,
        &ControlFile::decode(&snapshot.control_file)?,
        &standby_name,
        auto_conf(&snapshot),
        &settings::postgresql_conf,
    )?;

    let mut slots = slots::restore(
        &snapshot.slots,
        snapshot.lsn,
        allows_logical_slots(&launch.settings(), major),
    );
    report::lost_slots(board, &slots.lost);
    snapshot.small_files.extend(slots.files.iter().cloned());
    let all_repairs = plan_repairs(board, &mut snapshot, &pages).await?;

    // 3. Boot record
    let notes = Notes::of(config);
    let (mut sealed, room) = check_seal(config, board, found, &snapshot).await?;
    super::scratch::check_sealed(&*pages, &mut sealed).await;
    unlogged::explain_loss(&notes, &mut sealed);
    has_unlogged.store(sealed.has_unlogged(), Relaxed);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_secs() as i64);
    let mut boot =
        Boot::plan(&snapshot, config.pg_timeline_id, now, notes.has_inherited_subscriptions())?;
    if boot.is_first || config.script.is_some() || !config.preparation.is_empty() {
        forget_statements(&mut snapshot);
    }
    boot.control.unlogged_lsn = boot.control.unlogged_lsn.max(sealed.unlogged_lsn);
    eager::write_wal(&local.join("wal"), &boot.wal_files(&config.ancestors), local.owner())?;
    let old_wal = OldWal::new(config, &local, boot.segment_size(), &board.problems)?;
    let fetching = give_last_segment(board, &old_wal, &boot, &mut slots, &mut snapshot);
    report::if_slow(board, SLOTS_WAL, fetching).await?;

    // 4. Data directory
    let links = local.links(&launch.settings());
    let directory = DataDirectory::from_snapshot(
        &snapshot,
        &boot.control,
        &local.data(),
        links,
        launch.configuration(),
    )?;
    let primary = ForPrimary { kept_slots: slots.to_keep(true)?, room };
    let hydration = Hydration { directory, sealed: &mut sealed, primary };
    compute.mount = append_and_hydrate(compute, leader, &boot, &local, hydration, &pages).await?;
    take_over_slots(compute, &*pages, &old_wal, &boot, &slots).await?;
    end_seal(compute, sealed, &snapshot);
    board.step("data directory");

    // 5. Work before any client connects
    let since = SystemTime::now();
    launch.requirements = boot::requirements(&snapshot, slots.count);
    launch.suspect_libraries = notes.early_crashes() >= EARLY_CRASHES_MAX;
    let detached_at = prepare_subscriptions(board, &mut launch, boot.subscriptions, &notes).await?;
    if !all_repairs.is_empty() {
        repair(board, &mut launch, &all_repairs).await;
        board.step("mending");
    }
    let cleared_at = inherited::prepare(config, board, &mut launch).await?;
    inherited::secure_jobs(config, board, &mut launch).await;
    if boot.is_first && !config.is_cut_off {
        inherited::report_foreign_servers(board, &mut launch, &snapshot, &pages).await;
    }

    // 6. Postgres
    let launched = launch.start(&mut compute.postmaster).await?;
    board.step("postgres");

    if launch.suspect_libraries {
        notes.forget_early_crashes();
    }
    report::left_out_settings(board, launched.left_out);
    if launch.may_decode_early() && !launch.can_load_modules().await? {
        report::unprotected_slots(board);
    }
    let socket = launch.socket();
    let role = launched.role.unwrap_or_default();
    Ok(Started {
        local,
        pages,
        page_client,
        socket,
        role,
        standby_name,
        since,
        is_new_project: config.ancestors.is_empty()
            && leader.term().borrow().0 == Term::before(Generation(1)).0 + 1,
        has_kept_slots: !snapshot.slots.is_empty(),
        detached_at,
        cleared_at,
        segment_size: boot.segment_size(),
        old_wal,
    })
}

/// The snapshot at the end of the log, and what the last clean stop on this host has left. The
/// replication slots come from the seal if it has them, since the pageserver would have to read
/// them from the object store.
async fn get_snapshot(
    config: &Config,
    pages: &PageClient,
    end_lsn: Lsn,
) -> anyhow::Result<(Snapshot, seal::Found)> {
    let seal_dir = config.seal_dir.clone();
    let found = spawn_blocking(move || seal::Found::read(seal_dir, end_lsn)).await?;
    if found.may_have_slots(end_lsn) {
        let snapshot = pages.get_snapshot(end_lsn, false).await?;
        if let Some(slots) = found.slots(config.timeline_id, &snapshot) {
            return Ok((Snapshot { slots, ..snapshot }, found));
        }
    }
    Ok((pages.get_snapshot(end_lsn, true).await?, found))
}

/// What this start can use of the seal. If that has unlogged tables, first waits for room on the
/// disk. Meanwhile the node may spill those tables, and an operator may delete them.
async fn check_seal(
    config: &Config,
    board: &Board,
    found: seal::Found,
    snapshot: &Snapshot,
) -> anyhow::Result<(Sealed, Option<Room>)> {
    let timeline_id = config.timeline_id;
    let snapshot = snapshot.clone();
    let room = match found.unlogged_dir(timeline_id, &snapshot) {
        Some(seal_dir) => Some(disk_guard::await_room_for_start(board, seal_dir).await?),
        None => None,
    };
    Ok((spawn_blocking(move || found.check(timeline_id, &snapshot)).await?, room))
}

/// Says so if unlogged tables were emptied, and deletes the sealed files that were not used.
fn end_seal(compute: &Compute, sealed: Sealed, snapshot: &Snapshot) {
    let reason = match &sealed.unlogged {
        _ if compute.mount.is_none() => Some("only a compute with FUSE keeps them"),
        Ok(_) => None,
        Err(reason) => Some(reason.as_str()),
    };
    if snapshot.files.iter().any(|(file, _)| file.fork == Fork::Init)
        && let Some(reason) = reason
    {
        report::unlogged_emptied(&compute.board, reason);
    }
    spawn_blocking(move || drop(sealed));
}

/// Makes subscriptions safe, if there are any. If that has detached inherited ones, returns where
/// the WAL of that work ends.
async fn prepare_subscriptions(
    board: &Board,
    launch: &mut Launch<'_>,
    subscriptions: Subscriptions,
    notes: &Notes,
) -> anyhow::Result<Option<Lsn>> {
    if subscriptions == Subscriptions::None {
        notes.forget_inherited_subscriptions();
        return Ok(None);
    }

    launch.hold_subscriptions = !secure_subscriptions(board, launch, subscriptions, notes).await?;
    board.step("subscriptions");
    let has_detached = subscriptions == Subscriptions::Inherited && !launch.hold_subscriptions;
    Ok(if has_detached { Some(launch.last_checkpoint_lsn().await?) } else { None })
}

/// What goes into the data directory.
struct Hydration<'a> {
    directory: DataDirectory,
    sealed: &'a mut Sealed,
    primary: ForPrimary,
}

/// Commits the boot record and creates the data directory.
///
/// Both run concurrently, with two exceptions. A replica hands over its pages only after the boot
/// record. And unlogged tables stay sealed until the quorum has taken it, so that a start which
/// waits for that can be given up.
async fn append_and_hydrate(
    Compute { config, board, .. }: &Compute,
    leader: &Leader,
    boot: &Boot,
    local: &LocalDir,
    Hydration { mut directory, sealed, primary }: Hydration<'_>,
    pages: &Arc<dyn PageSource>,
) -> anyhow::Result<Option<Mounted>> {
    let appending = async {
        let end_lsn = leader.append(boot.base_lsn, boot.checkpoint.bytes.clone().into()).await?;
        ensure!(
            end_lsn == boot.checkpoint.end,
            "the boot record ends at {end_lsn} in the quorum, and at {} here",
            boot.checkpoint.end
        );
        Ok(())
    };

    // Only a mount can take over the pages of a standby.
    let is_wanted = config.hydrate != Hydrate::Eager && sealed.logged.is_empty();
    let standby = if is_wanted { config.standby.as_ref() } else { None };
    if standby.is_none() && !sealed.has_unlogged() {
        sealed.take_into(&mut directory).await?;
        let hydrating = hydrate(config, board, local, directory, pages, Some(primary));
        return Ok(tokio::try_join!(appending, hydrating)?.1);
    }

    sealed.extend_to(boot).await?;
    appending.await?;
    if sealed.has_unlogged() {
        Notes::of(config).keep_unlogged_loss("its start was not completed");
    }
    sealed.take_into(&mut directory).await?;
    let Some(standby) = standby else {
        return hydrate(config, board, local, directory, pages, Some(primary)).await;
    };
    let mut taken = handover::ask(config, standby, boot.checkpoint.lsn, boot.checkpoint.end).await;
    match &mut taken {
        Ok(taken) => directory.warm_files = std::mem::take(&mut taken.files),
        Err(error) => tracing::warn!("starting without the pages of the standby: {error:#}"),
    }
    board.step(if taken.is_ok() { "pages of the standby" } else { "waiting for the standby" });
    hydrate(config, board, local, directory, pages, Some(primary)).await
}

/// Drops what `pg_stat_statements` has stored on another endpoint. Those statements are not this
/// one's load, and their texts may have data that it is not to have.
pub fn forget_statements(snapshot: &mut Snapshot) {
    snapshot.small_files.retain(|(path, _)| path != "pg_stat/pg_stat_statements.stat");
}

/// `ALTER SYSTEM`'s file.
pub fn auto_conf(snapshot: &Snapshot) -> Bytes {
    snapshot
        .small_files
        .iter()
        .find(|(path, _)| path == AUTO_CONF)
        .map(|(_, content)| content.clone())
        .unwrap_or_default()
}

/// Finds out what the last compute left half done. If that fails, Postgres starts all the same,
/// unless the error would prevent any start.
async fn plan_repairs(
    board: &Board,
    snapshot: &mut Snapshot,
    pages: &Arc<dyn PageSource>,
) -> anyhow::Result<Vec<Repairs>> {
    match repair::plan(snapshot, pages).await {
        Err(error) if repair::prevents_start(&error) => {
            Err(error.context("looking for what the last compute left half done"))
        }
        Err(error) => {
            report::repairs_unknown(board, &error);
            Ok(Vec::new())
        }
        planned => planned,
    }
}

/// What a start may wait for.
const SLOTS_WAL: &str = "the WAL that its replication slots need";

/// Completes the last segment in `pg_wal` if there are slots. If no safekeeper has it, the slots
/// are lost, and taken out of the snapshot again.
async fn give_last_segment(
    board: &Board,
    old_wal: &OldWal,
    boot: &Boot,
    slots: &mut Restored,
    snapshot: &mut Snapshot,
) -> anyhow::Result<()> {
    if slots.wal_from.is_none() {
        return Ok(());
    }
    match old_wal.complete_segment(boot.base_lsn).await {
        Err(error) if error.is::<Missing>() => {
            snapshot.small_files.retain(|file| !slots.files.contains(file));
            slots.lose_all(&error.to_string());
            report::lost_slots(board, &slots.lost);
            Ok(())
        }
        outcome => outcome,
    }
}

/// Gives `pg_wal` the segments before the last one that the slots need. Then stores the slots in
/// this compute's term, so that an earlier compute that may still run can no longer change them.
async fn take_over_slots(
    Compute { mount, board, .. }: &Compute,
    pages: &dyn PageSource,
    old_wal: &Arc<OldWal>,
    boot: &Boot,
    slots: &Restored,
) -> anyhow::Result<()> {
    if let Some(mount) = mount {
        mount.show_old_wal(old_wal);
    }
    if !slots.had_slots() {
        return Ok(());
    }

    let [first, last] = [slots.wal_from.unwrap_or(boot.base_lsn), boot.base_lsn]
        .map(|lsn| lsn.segment_number(boot.segment_size()));
    if mount.is_some() {
        old_wal.link(first..last).await.context("cannot link the WAL of replication slots")?;
    } else {
        report::if_slow(board, SLOTS_WAL, old_wal.clone().copy_segments(first..last)).await;
    }
    let storing = pages.keep_slots(slots.to_keep(mount.is_some())?);
    Ok(report::if_slow(board, "the object store to take its replication slots", storing).await?)
}

/// Makes subscriptions safe, or reports why they are not. Returns whether any may run.
///
/// Subscriptions that came with the branch must lose the other branch's slots before any client
/// connects, or there is no start (hazard H-P41). The one exception is a prepared transaction that
/// has locked or created one, since only a running Postgres can end it. Then they are held.
///
/// Every run of Postgres ends with a checkpoint, even one that fails, and that replaces what the
/// boot record says about subscriptions. So the note is written first. It stays until the quorum
/// has the WAL of all runs (`primary`), and after a crash the next start does the same.
async fn secure_subscriptions(
    board: &Board,
    launch: &mut Launch<'_>,
    subscriptions: Subscriptions,
    notes: &Notes,
) -> anyhow::Result<bool> {
    let is_inherited = subscriptions == Subscriptions::Inherited;
    if is_inherited && notes.has_directory() {
        notes
            .keep_inherited_subscriptions()
            .context("cannot record that the branch has its parent's subscriptions")?;
    }

    match launch.secure_subscriptions(subscriptions).await {
        Ok(()) => {}
        Err(error) if !is_inherited => report::unsafe_subscriptions(board, &error),
        Err(error) if error.is::<Locked>() && notes.has_directory() => {
            report::held_subscriptions(board);
            return Ok(false);
        }
        Err(error) => {
            return Err(error.context(
                "the branch does not start, because its subscriptions cannot be detached from its \
                 parent's slots",
            ));
        }
    }
    Ok(true)
}

/// Repairs what would be wrong if only the log were replayed. A database that cannot be opened for
/// that is reported, and the start goes on.
async fn repair(board: &Board, launch: &mut Launch<'_>, all_repairs: &[Repairs]) {
    for repairs in all_repairs {
        let database = repairs.names.first().map_or("", String::as_str);
        match launch.repair(repairs).await {
            Ok(indexes) => {
                indexes.iter().for_each(|index| report::unusable_index(board, database, index))
            }
            Err(error) => report::not_repaired(board, database, &error),
        }
    }
}

#[cfg(test)]
mod tests {
    use types::PgTimelineId;

    use super::*;
    use crate::testing::Stock;

    /// H-P41: `DROP SUBSCRIPTION` on such a branch would drop its parent's slot on the publisher.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_branch_whose_subscriptions_cannot_be_detached_does_not_start() {
        let mut stock = Stock::prepare(PgTimelineId(1)).await;
        stock.config.endpoint_dir = Some(stock.config.local_dir.clone());
        let board = Board::new(&stock.config);
        let notes = Notes::of(&stock.config);
        std::fs::write(stock.local.data().join("pg_logical/replorigin_checkpoint"), "damaged")
            .unwrap();

        assert!(
            secure_subscriptions(&board, &mut stock.launch(""), Subscriptions::Inherited, &notes)
                .await
                .is_err()
        );

        assert!(
            secure_subscriptions(&board, &mut stock.launch(""), Subscriptions::Own, &notes)
                .await
                .unwrap()
        );
        let problems = board.problems.list();
        assert_eq!(problems[0].code, "subscriptions-unsafe");
        assert!(
            !problems[0].message.contains("pg_prepared_xacts"),
            "no prepared transaction is to blame: {problems:?}"
        );
    }

    /// H-P6c: the run that does not find `template1` ends with a checkpoint, and the quorum may get
    /// that without the WAL that follows.
    #[tokio::test(flavor = "multi_thread")]
    async fn subscriptions_count_as_inherited_while_their_detachment_is_not_committed() {
        let mut stock = Stock::prepare(PgTimelineId(1)).await;
        stock.config.endpoint_dir = Some(stock.config.local_dir.clone());
        let board = Board::new(&stock.config);
        let notes = Notes::of(&stock.config);
        let mut launch = stock.launch("");
        let sql = "ALTER DATABASE template1 IS_TEMPLATE false\nDROP DATABASE template1\n";
        launch.single_user(&["postgres".to_owned()], sql).await.unwrap();

        assert!(
            secure_subscriptions(&board, &mut launch, Subscriptions::Inherited, &notes)
                .await
                .unwrap()
        );
        assert!(notes.has_inherited_subscriptions());
    }
}
