//! Probes the host: its disk, its Postgres, its clock, and the node's own threads.
//!
//! Each probe that can hang has a thread of its own, and only leaves its result here. The verdicts
//! are made on the thread of the heartbeats, which does no disk IO, so they get out whatever hangs
//! (hazard H-N88).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use catalog::roster::NodeRole;
use consensus::Member;
use parking_lot::Mutex;
use planner::host::duties;
use planner::host::health::{self, LATE, PROBE_INTERVAL, Silence};
use planner::observed::report::{Health, major_suffix};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use types::{DiskSpace, Major, NodeId};
use wire::problems::ProblemCode;

use crate::directory::{abilities, local_dirs, postgres, settings};
use crate::shared::state::SharedState;

/// How often the verdicts are renewed.
const VERDICT_INTERVAL: Duration = Duration::from_millis(250);

/// What the probes have found.
#[derive(Default)]
struct Findings {
    /// Whether a write has ended since the last verdict, with success or for lack of room.
    has_written: bool,
    /// Whether the node's main threads have run a task since then.
    has_worked: bool,
    disk_is_full: bool,
    lacks_postgres: bool,
    majors: Option<BTreeSet<Major>>,
    extensions: Option<Arc<BTreeSet<String>>>,
}

/// Keeps the health in the node's report up to date. `main` runs the node's ordinary work.
pub async fn run(state: Arc<SharedState>, main: Handle) {
    let findings = Arc::new(Mutex::new(Findings::default()));
    let probed = state.clone();
    let found = Arc::downgrade(&findings);
    let thread = std::thread::Builder::new().name("probe".into());
    if let Err(error) = thread.spawn(move || keep_probing(&probed, &found)) {
        return tracing::error!(%error, "cannot probe this host");
    }

    // This starts processes, which would make the other probes late.
    let tried = state.clone();
    main.spawn_blocking(move || {
        tried.abilities.get_or_init(|| abilities::find(&tried.cluster, abilities::TRIAL_DIR));
        report_capacity(&tried);
    });

    let node = &state.node;
    let mut disk = Silence::default();
    let mut work = Silence::default();
    let mut clock_error = None;
    loop {
        let started_at = Instant::now();
        if work.unanswered.is_zero() {
            let findings = findings.clone();
            main.spawn(async move { findings.lock().has_worked = true });
        }
        sleep(VERDICT_INTERVAL).await;

        let mut found = findings.lock();
        disk.note(started_at.elapsed(), std::mem::take(&mut found.has_written), false);
        work.note(started_at.elapsed(), std::mem::take(&mut found.has_worked), false);
        let offsets: Vec<i64> = node.clock_offsets.lock().values().copied().collect();
        clock_error = health::clock_error(&offsets, clock_error);

        let health = Health {
            disk_hangs: disk.unanswered >= LATE + PROBE_INTERVAL / 2,
            is_stalled: work.unanswered >= LATE,
            disk_is_full: found.disk_is_full,
            lacks_postgres: found.lacks_postgres,
            clock_error,
        };
        let (is_cut, can_commit) = node.decide(|view, history, now| {
            (duties::is_cut_from_pageserver(view, history, now), view.can_commit(view.own_id))
        });
        node.report(|report| {
            report.health = health;
            report.is_cut_from_pageserver = is_cut;
            report.lacks_quorum = !can_commit;
            report.majors.clone_from(&found.majors);
            report.extensions.clone_from(&found.extensions);
        });
    }
}

/// Keeps the disks of this node's safekeepers in its report. A safekeeper counts until it has been
/// silent for long.
pub async fn report_disks(state: Arc<SharedState>) {
    let mut known: BTreeMap<NodeId, (Option<Member>, Silence)> = BTreeMap::new();
    let mut job = state.jobs.add("report the safekeepers' disks", PROBE_INTERVAL);
    loop {
        let own = state.own_safekeepers();
        known.retain(|id, _| own.iter().any(|own| own.node_id == *id));

        for safekeeper in own.iter().filter_map(|own| state.storage.safekeeper(own.node_id).ok()) {
            let node_id = safekeeper.node.node_id;
            let answer = safekeeper
                .status()
                .await
                .ok()
                .map(|status| Member { node_id, incarnation: status.incarnation });
            let (member, silence) = known.entry(node_id).or_default();
            silence.note(PROBE_INTERVAL, answer.is_some(), false);
            *member = answer.or(*member);
        }

        // While one is starting, nothing is known.
        let heard = known.values().filter(|(_, silence)| silence.unanswered < LATE);
        let disks: Option<Vec<Member>> = heard.map(|(member, _)| *member).collect();
        state.node.report(|report| report.disks = disks);
        job.pause().await;
    }
}

/// Runs the probes that use the disk, for as long as somebody wants their findings.
fn keep_probing(state: &SharedState, findings: &Weak<Mutex<Findings>>) {
    let mut checked = None;
    let mut majors = postgres::Majors::default();
    while let Some(findings) = findings.upgrade() {
        let written = write_probe(&state.processes.disk_probe());
        let has_no_room = written.as_ref().is_err_and(|error| {
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        });
        let disks = disks(state);
        let installed = check_postgres(state, &mut checked);
        let majors = find_majors(state, &mut majors);
        let further = further_extensions(state, majors.iter().flatten());
        report_capacity(state);

        let mut found = findings.lock();
        found.majors = majors.map(|majors| majors.into_keys().collect());
        found.has_written |= written.is_ok() || has_no_room;
        let was_full = found.disk_is_full;
        found.disk_is_full =
            has_no_room || disks.iter().any(|disk| health::is_full(*disk, was_full));
        if let Some(installed) = installed {
            found.lacks_postgres = installed.is_err();
            found.extensions = installed.ok().flatten().map(|first| Arc::new(&first | &further));
        }

        drop(found);
        std::thread::sleep(PROBE_INTERVAL);
    }
}

/// Writes one block in place, and waits until the disk has it.
fn write_probe(file: &Path) -> io::Result<()> {
    // Its folder is disposable. A node's directory that was deleted stays so.
    let _ = file.parent().map(std::fs::create_dir);
    let file = File::options().write(true).create(true).truncate(false).open(file)?;
    file.write_all_at(&[0; 4096], 0)?;
    file.sync_data()
}

/// The node's disk and that of its endpoints, as far as they can be asked.
fn disks(state: &SharedState) -> Vec<DiskSpace> {
    let endpoints = local_dirs::of_endpoints(&state.cluster).ok();
    let dirs = endpoints.iter().chain([&state.cluster.dir]);
    dirs.filter_map(|dir| wire::cache::disk_space(dir).ok()).collect()
}

/// Puts into the node's report how many endpoints it takes, as its settings say now, how much of
/// its memory they have, and which limits it cannot enforce.
pub fn report_capacity(state: &SharedState) {
    let memory = memory_bytes();
    let settings = settings::read(&state.cluster.dir).ok();
    let found = state.abilities.get().map_or(&[][..], Vec::as_slice);
    let unenforced =
        abilities::unenforced_limits(settings.as_ref().unwrap_or(&state.cluster.settings), found);
    let capacity = settings.and_then(|settings| {
        settings
            .max_endpoints
            .map(|count| count.get() as usize)
            .or(memory.map(health::default_capacity))
    });
    let reserved = state.node.view().own_reserved_bytes();
    state.node.report(|report| {
        report.capacity = capacity.or(report.capacity);
        report.memory_bytes = memory;
        report.reserved_bytes = reserved;
        report.unenforced_limits = unenforced;
    });

    match memory.filter(|memory| reserved > *memory) {
        Some(memory) => {
            let message = format!(
                "its endpoints may use {} MiB of memory together, and it has {} MiB",
                reserved >> 20,
                memory >> 20
            );
            state.problems.set(ProblemCode::MemoryOvercommitted, "", message);
        }
        None => state.problems.clear(ProblemCode::MemoryOvercommitted, ""),
    }
}

fn memory_bytes() -> Option<u64> {
    let memory = std::fs::read_to_string("/proc/meminfo").ok()?;
    let total = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    Some(compute_ctl::memory_limit().unwrap_or(u64::MAX).min(kib << 10))
}

/// The majors with which this host could start an endpoint, if it runs endpoints.
fn find_majors(
    state: &SharedState,
    known: &mut postgres::Majors,
) -> Option<BTreeMap<Major, PathBuf>> {
    let settings = settings::read(&state.cluster.dir).ok()?;
    let user = state.cluster.postgres_ids().ok()?;
    let dirs = [vec![settings.postgres_dir], settings.further_postgres_dirs].concat();
    state.node.entry.is(NodeRole::Compute).then(|| known.find(dirs, user))
}

/// The extensions of other majors than the first project's, once the cluster has projects.
fn further_extensions<'a>(
    state: &SharedState,
    installations: impl Iterator<Item = (&'a Major, &'a PathBuf)>,
) -> BTreeSet<String> {
    let catalog = state.node.view().catalog.filter(|catalog| catalog.requires_projects());
    let is_further =
        |major| catalog.as_ref().is_some_and(|catalog| catalog.first.postgres_version != major);

    let mut all = BTreeSet::new();
    for (major, dir) in installations.filter(|(major, _)| is_further(**major)) {
        let names = postgres::extensions(dir).into_iter().flatten();
        all.extend(names.map(|name| name + &major_suffix(*major)));
    }
    all
}

/// An installation that has passed the check, and when its program was changed last.
type Checked = Option<(PathBuf, Major, SystemTime)>;

/// The extensions of the Postgres with which this host would start an endpoint, or an error if it
/// has none. `None` if it runs no endpoints, or does not know the cluster's major yet.
fn check_postgres(
    state: &SharedState,
    checked: &mut Checked,
) -> Option<anyhow::Result<Option<BTreeSet<String>>>> {
    if !state.node.entry.is(NodeRole::Compute) {
        return None;
    }
    let major = state.node.view().catalog?.first.postgres_version;
    let settings = settings::read(&state.cluster.dir).ok()?;

    let changed_at = |dir: &Path| std::fs::metadata(dir.join("bin/postgres"))?.modified();
    let mut check = || {
        // Checking runs the program, so that is repeated only if something has changed.
        let is_same = |(dir, known, at): &(PathBuf, Major, SystemTime)| {
            let is_chosen = settings.postgres_version != major || *dir == settings.postgres_dir;
            is_chosen && *known == major && changed_at(dir).is_ok_and(|now| now == *at)
        };
        let (dir, ..) = match checked.take().filter(is_same) {
            Some(same) => checked.insert(same),
            None => {
                let dir =
                    postgres::check(&settings::postgres_for(&settings, major)?, Some(major))?.dir;
                let at = changed_at(&dir)?;
                checked.insert((dir, major, at))
            }
        };
        Ok(postgres::extensions(dir))
    };
    Some(check())
}
