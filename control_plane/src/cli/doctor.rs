//! `varve doctor`

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use bucket::guard::{self, Guard};
use catalog::roster::Roster;
use control::status::ClusterStatus;
use control::status::findings::Findings;
use control::status::machine_status::MachineStatus;
use node::directory::abilities::{self, Ability};
use node::directory::advice::Deployment;
use node::directory::cluster::{Cluster, POSTGRES_USER};
use node::directory::password::{KEY_FILE, NO_KEY, PasswordKey};
use node::directory::{local_dirs, mistakes, postgres, settings};
use node::processes::{CLUSTER, Processes};
use persistence::roster_store;
use planner::host::restarts;
use serde::Serialize;
use types::DiskSpace;
use wire::problems::ProblemCode;

use crate::cli::as_typed;
use crate::cli::{DEFAULT_DIR, Options, Session, archive, block_on, print, print_json};

/// Problems that are only notes, since the cluster does what it was told to.
const HARMLESS: [ProblemCode; 5] = [
    ProblemCode::ScriptRunning,
    ProblemCode::ClientsWait,
    ProblemCode::ReplicaLags,
    ProblemCode::MemoryOvercommitted,
    ProblemCode::WalThrottled,
];
/// With fewer free inodes, Postgres's next data directory may have no room.
const FREE_FILES_MIN: u64 = 5000;
/// Longest wait for the object store, if the cluster does not run.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);

/// What a check found, with a description or advice.
#[derive(Debug)]
enum Outcome {
    /// All is well.
    Ok(String),
    /// This machine lacks something that Varve can do without.
    Note(String),
    /// Something needs attention.
    Trouble(String),
}

/// What `varve doctor --json` prints for each check.
#[derive(Serialize)]
struct Check<'a> {
    check: &'a str,
    ok: bool,
    /// `ok`, `note` or `trouble`.
    level: String,
    message: &'a str,
}

/// Prints one line for each check; the exit code is 1 if one found trouble.
pub fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let mut outcomes = Vec::new();
    let mut report = |what: &str, outcome: Outcome| outcomes.push((what.to_owned(), outcome));
    if let Err(error) = compute_ctl::capabilities::check_root() {
        report("rights", Outcome::Trouble(error.to_string()));
    }
    match Cluster::open(&options.dir) {
        // A directory that was named and has no cluster is more likely a mistake.
        Err(_) if options.dir == Path::new(DEFAULT_DIR) && !options.dir.exists() => {
            let message = format!("there is none in {DEFAULT_DIR} yet: 'varve up' makes one");
            report("cluster", Outcome::Note(message));
            check_before_first_start(&mut report);
        }
        Err(error) => {
            report("cluster", Outcome::Trouble(format!("{error:#}")));
            if !Cluster::exists(&options.dir) {
                check_before_first_start(&mut report);
            }
        }
        Ok(cluster) => {
            report("cluster", check_directory(&cluster.dir));
            check_machine(options, &cluster, &mut report);
            check_processes(options, &cluster, &mut report);
        }
    }

    let mut checks = Vec::new();
    for (check, outcome) in &outcomes {
        let (label, ok, message) = match outcome {
            Outcome::Ok(message) => ("ok", true, message),
            Outcome::Note(message) => ("note", true, message),
            Outcome::Trouble(message) => ("TROUBLE", false, message),
        };
        if !options.json {
            print(format_args!("{label:7}  {check}: {message}"))?;
        }
        checks.push(Check { check, ok, level: label.to_lowercase(), message });
    }

    if options.json {
        print_json(&checks)?;
    }
    Ok(if checks.iter().all(|check| check.ok) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// What `varve up` would find on this machine.
fn check_before_first_start(report: &mut impl FnMut(&str, Outcome)) {
    let postgres = match settings::user_ids(POSTGRES_USER)
        .and_then(|user| postgres::find(user, None))
    {
        Ok(found) => Outcome::Ok(format!("{} in {}", found.version.printed, found.dir.display())),
        Err(error) => Outcome::Trouble(format!("{error:#}")),
    };
    report("Postgres", postgres);
    report(
        "FUSE",
        assess_fuse(
            compute_ctl::fuse_available(),
            Path::new("/dev/fuse").exists(),
            "auto",
            Deployment::OneMachine,
        ),
    );
}

/// The user's own group usually has no other member.
fn check_directory(dir: &Path) -> Outcome {
    let is_shared = |found: std::fs::Metadata| {
        let is_own_group = found.gid() == rustix::process::getegid().as_raw();
        found.mode() & if is_own_group { 0o002 } else { 0o022 } != 0
    };
    if dir.metadata().is_ok_and(is_shared) {
        return Outcome::Note(format!(
            "other users may write to {}, and so replace the cluster's keys: 'chmod -R go-w' \
             forbids that",
            dir.display()
        ));
    }
    Outcome::Ok(dir.display().to_string())
}

fn check_pooler() -> Outcome {
    match node::directory::pgbouncer::find() {
        Ok((program, version)) => Outcome::Ok(format!("{version} in {}", program.display())),
        Err(reason) => Outcome::Note(format!(
            "{reason}, so -pooler names give plain connections: install a PgBouncer that fits, or \
             name one in VARVE_PGBOUNCER"
        )),
    }
}

fn check_password_key(dir: &Path, roster: &Roster) -> Outcome {
    let file = dir.join(KEY_FILE);
    if PasswordKey::read(dir).is_some_and(|key| key.fits(roster)) {
        return Outcome::Ok(format!("their key is in {}", file.display()));
    }
    let lack = if file.exists() { "is not this cluster's key" } else { "is missing" };
    Outcome::Note(format!(
        "{} {lack}, so Varve can neither print passwords nor import a server: {NO_KEY}",
        file.display()
    ))
}

fn check_machine(options: &Options, cluster: &Cluster, report: &mut impl FnMut(&str, Outcome)) {
    // The directory is empty on a node whose roles need no Postgres.
    if !cluster.settings.postgres_dir.is_empty() {
        report("Postgres", check_postgres(cluster));
        report("installed", Outcome::Ok(describe_installed(cluster)));
        report("FUSE", check_fuse(cluster));
        check_abilities(options, cluster, report);
    }

    if let Ok(Some(roster)) = roster_store::read_copy(&cluster.dir) {
        report("passwords", check_password_key(&cluster.dir, &roster));
    }
    report("disk", check_disk(&cluster.dir));
    if let Some(folder) = cluster
        .settings
        .object_folder()
        .filter(|folder| folder.exists() && !is_same_disk(folder, &cluster.dir))
    {
        report("disk of the object store", check_disk(folder));
    }
    if let Ok(dir) = local_dirs::reachable_by_postgres(cluster, "doctor")
        && let Some(dir) = dir.ancestors().find(|dir| dir.exists())
        && !is_same_disk(dir, &cluster.dir)
    {
        report("disk of the endpoints", check_disk(dir));
    }
}

/// Reports the cluster's problems, or, if the control plane does not answer, what can be told
/// without it.
fn check_processes(options: &Options, cluster: &Cluster, report: &mut impl FnMut(&str, Outcome)) {
    let query = [("check_store", "true".to_owned())];
    let status = Session::connect(options).and_then(|session| {
        Ok(session.block_on(session.api.get::<ClusterStatus>("/v1/status", &query))?)
    });

    let error = match status {
        Ok(status) => {
            // Trouble with the store is among the cluster's problems.
            let mut codes = status.problem_details.iter().map(|found| &found.problem.code);
            if !codes.any(|code| {
                *code == ProblemCode::StoreAway || *code == ProblemCode::CatalogUnreadable
            }) {
                report("object store", Outcome::Ok(cluster.settings.object_store.clone()));
            }
            report(
                "processes",
                Outcome::Ok(format!(
                    "{} running",
                    status.processes.iter().filter(|process| process.running).count()
                )),
            );
            let mut harmless = Findings(status.problem_details);
            harmless.0.retain(|found| HARMLESS.iter().any(|code| found.problem.code == *code));
            let harmless = harmless.in_words(&Default::default());
            for problem in status.problems {
                let outcome =
                    if harmless.contains(&problem) { Outcome::Note } else { Outcome::Trouble };
                report("cluster state", outcome(as_typed(&problem)));
            }
            return;
        }
        Err(error) => error,
    };

    for mistake in mistakes::find(cluster) {
        report("settings", Outcome::Trouble(mistake.message));
    }

    let store = check_store(cluster);
    let advice = match store {
        Outcome::Trouble(_) => "put the object store right, then start it with 'varve up'",
        Outcome::Ok(_) | Outcome::Note(_) => "start it with 'varve up'",
    };
    report("object store", store);

    let processes = Processes::new(&cluster.dir);
    if processes.is_stopped(CLUSTER) && cluster.deployment() == Deployment::OneMachine {
        return report("processes", Outcome::Trouble(format!("the cluster is stopped: {advice}")));
    }
    report("management API", Outcome::Trouble(format!("{error:#}")));
    for process in processes.list().iter().filter(|one| !processes.is_stopped(&one.record.id)) {
        let failures = processes.failures(&process.record.id);
        if let Some(problem) = restarts::problem(process.running, &failures, jiff::Timestamp::now())
        {
            report(&process.record.id, Outcome::Trouble(problem));
        }
    }
}

/// Reads the catalog as a start would, and writes nothing.
fn check_store(cluster: &Cluster) -> Outcome {
    let url = &cluster.settings.object_store;
    let tenant_id = cluster.settings.tenant_id;
    let guard = Guard::new(&tenant_id.to_string(), &cluster.dir.join(guard::VERSION_FILE));
    let read = async {
        let bucket = bucket::open(url).await?;
        if let Some(sentence) = guard.find_older(&*bucket).await? {
            bail!(sentence);
        }
        archive::read_catalog(bucket, tenant_id).await
    };

    let read_in_time = async {
        let late = |_| anyhow::anyhow!(bucket::outage::no_answer(url, STORE_TIMEOUT));
        tokio::time::timeout(STORE_TIMEOUT, read).await.map_err(late)?
    };
    match block_on(read_in_time) {
        Ok(Some(_)) => Outcome::Ok(url.clone()),
        Ok(None) => Outcome::Note(format!(
            "{url} has no data of this cluster: the next start creates an empty database there"
        )),
        Err(error) => Outcome::Trouble(format!("{error:#}")),
    }
}

fn check_postgres(cluster: &Cluster) -> Outcome {
    let dir = &cluster.settings.postgres_dir;
    let major = cluster.settings.postgres_version;
    match cluster.postgres_ids().and_then(|user| postgres::check_for(user, dir, Some(major))) {
        Ok(found) => Outcome::Ok(found.version.printed),
        Err(error) => {
            Outcome::Trouble(format!("{error:#}. {}", cluster.deployment().change_postgres()))
        }
    }
}

/// What `varve up --postgres-version` can choose from.
fn describe_installed(cluster: &Cluster) -> String {
    let (usable, unfit) = postgres::installed(cluster.postgres_ids().ok().flatten());
    let usable = usable
        .iter()
        .map(|found| format!("PostgreSQL {} in {}", found.version.major, found.dir.display()));
    let all: Vec<String> = usable.chain(unfit).collect();
    if all.is_empty() { "no PostgreSQL in the usual places".into() } else { all.join("; ") }
}

/// What the host gives to endpoints. What it lacks is only a note: the risk depends on who uses the
/// cluster.
fn check_abilities(options: &Options, cluster: &Cluster, report: &mut impl FnMut(&str, Outcome)) {
    let machine = Session::connect(options).ok().and_then(|session| {
        session.block_on(session.api.get::<MachineStatus>("/v1/machine", &[])).ok()
    });
    let own_folder = format!("doctor-{}", std::process::id());
    let (all, place) = match machine.filter(|machine| !machine.abilities.is_empty()) {
        Some(machine) => (machine.abilities, "this host"),
        None => (abilities::find(cluster, &own_folder), "started from this shell, Varve"),
    };

    let check_of = |ability: &Ability| match &*ability.feature {
        abilities::ISOLATION => "isolation",
        abilities::FUSE | abilities::POOLING => "checked elsewhere",
        _ if ability.is_for_projects => "projects",
        _ => "endpoints",
    };
    for check in ["isolation", "endpoints", "projects"] {
        let own = Vec::from_iter(all.iter().filter(|ability| check_of(ability) == check));
        let to = if check == "projects" { "a further project" } else { "endpoints" };
        let lacks = Vec::from_iter(own.iter().filter_map(|ability| ability.lack.as_ref()));
        for lack in &lacks {
            report(check, Outcome::Note(format!("{place} cannot give {to} {lack}")));
        }
        if lacks.is_empty() && !own.is_empty() {
            let given = Vec::from_iter(own.iter().map(|ability| &*ability.feature)).join(", ");
            report(check, Outcome::Ok(format!("{place} gives {to} {given}")));
        }
    }

    let pooling = all.into_iter().find(|own| own.feature == abilities::POOLING);
    let outcome = match (pooling.map(|own| own.lack), check_pooler()) {
        (Some(Some(lack)), _) => Outcome::Note(format!("{place} cannot give endpoints {lack}")),
        // The node may have a VARVE_PGBOUNCER that this shell lacks.
        (Some(None), Outcome::Note(_)) => Outcome::Ok(format!("{place} gives endpoints pooling")),
        (_, of_this_shell) => of_this_shell,
    };
    report("pooler", outcome);
}

/// What the cluster lacks if it cannot use FUSE, and what to do about that.
pub fn lack_of_fuse(cluster: &Cluster) -> Option<String> {
    match check_fuse(cluster) {
        Outcome::Ok(_) => None,
        Outcome::Note(message) | Outcome::Trouble(message) => Some(format!("FUSE: {message}")),
    }
}

fn check_fuse(cluster: &Cluster) -> Outcome {
    if cluster.settings.hydrate == "eager" {
        return Outcome::Ok("not needed: computes fetch all pages before they start".into());
    }
    // The trial needs a folder.
    if cluster.disk().is_ok_and(|disk| disk.is_too_full_for_postgres()) {
        return Outcome::Note("not checked, because the disk is full".into());
    }
    let mounted = compute_ctl::fuse_available().and_then(|()| {
        let directory = local_dirs::reachable_by_postgres(cluster, "doctor")
            .map_err(|error| format!("{error:#}"))?;
        let mounted = compute_ctl::try_fuse_mount(&directory);
        let _ = std::fs::remove_dir(&directory);
        mounted
    });

    assess_fuse(
        mounted,
        Path::new("/dev/fuse").exists(),
        &cluster.settings.hydrate,
        cluster.deployment(),
    )
}

/// FUSE that exists but cannot be used is trouble. A machine without FUSE is the case that
/// `hydrate = "auto"` is meant for.
fn assess_fuse(
    mounted: Result<(), String>,
    has_device: bool,
    hydrate: &str,
    deployment: Deployment,
) -> Outcome {
    let Err(reason) = mounted else {
        return Outcome::Ok("available: computes fetch pages when they need them".into());
    };

    let effect = if hydrate == "auto" {
        "Every start copies the whole database first"
    } else {
        "No endpoint starts"
    };
    let cure = if has_device {
        "let this user open /dev/fuse and mount (root needs SYS_ADMIN, and other users the package \
         fuse3; AppArmor confines fusermount3 on some systems)"
    } else {
        "load the kernel's fuse module, or give the container /dev/fuse"
    };
    let message = format!(
        "{reason}. {effect}: {cure}, or set hydrate = \"eager\" in {}",
        deployment.settings_file()
    );

    if hydrate == "auto" && !has_device {
        Outcome::Note(message)
    } else {
        Outcome::Trouble(message)
    }
}

fn is_same_disk(one: &Path, other: &Path) -> bool {
    let device = |path| rustix::fs::stat(path).ok().map(|status| status.st_dev);
    device(one) == device(other)
}

fn check_disk(dir: &Path) -> Outcome {
    match rustix::fs::statvfs(dir) {
        // Some file systems have no fixed number of inodes, and say 0.
        Ok(disk) => assess_disk(
            dir,
            DiskSpace {
                size: disk.f_blocks.saturating_mul(disk.f_frsize),
                free: disk.f_bavail.saturating_mul(disk.f_frsize),
            },
            (disk.f_files > 0).then_some(disk.f_favail),
        ),
        Err(error) => Outcome::Trouble(format!(
            "the free space of {} cannot be determined: {error}",
            dir.display()
        )),
    }
}

fn assess_disk(dir: &Path, disk: DiskSpace, free_files: Option<u64>) -> Outcome {
    let dir = dir.display();
    if disk.is_short() {
        return Outcome::Trouble(format!(
            "only {} MiB are free in {dir}, and writes stop when it is nearly full: make room",
            disk.free >> 20
        ));
    }
    match free_files {
        Some(files) if files < FREE_FILES_MIN => {
            Outcome::Trouble(format!("only {files} inodes are free in {dir}: delete files there"))
        }
        _ => Outcome::Ok(format!("{:.1} GiB free", (disk.free >> 20) as f64 / 1024.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuse_that_cannot_be_used_is_never_ok() {
        let assess = |has_device, hydrate| {
            assess_fuse(Err("denied".into()), has_device, hydrate, Deployment::Node)
        };
        std::assert_matches!(assess(true, "auto"),
            Outcome::Trouble(message) if message.contains("node.toml"));
        std::assert_matches!(assess(false, "auto"), Outcome::Note(_));
        std::assert_matches!(assess(false, "lazy"), Outcome::Trouble(_));
        std::assert_matches!(assess_fuse(Ok(()), true, "lazy", Deployment::Node), Outcome::Ok(_));
    }

    #[test]
    fn a_full_disk_is_trouble() {
        let dir = Path::new("/d");
        let with_free = |free| DiskSpace { size: 1 << 40, free };
        std::assert_matches!(assess_disk(dir, with_free(100 << 20), None), Outcome::Trouble(_));
        std::assert_matches!(assess_disk(dir, with_free(100 << 30), Some(3)), Outcome::Trouble(_));
        std::assert_matches!(assess_disk(dir, with_free(100 << 30), None), Outcome::Ok(_));
    }
}
