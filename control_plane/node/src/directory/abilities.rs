//! What a host lets the endpoints of a cluster have, and what to do about the rest.
//!
//! The answer depends on the process that asks: a service has another user, other capabilities and
//! another cgroup than a shell. So the node finds it out, and `varve doctor` asks the node.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use compute_ctl::{HostAbilities, capabilities};
use serde::{Deserialize, Serialize};

use crate::directory::cluster::Cluster;
use crate::directory::settings::Settings;
use crate::directory::{local_dirs, pgbouncer, postgres};

/// The folder for the node's trials, beside those of the endpoints.
pub const TRIAL_DIR: &str = "abilities";
/// The name of the feature that hides the cluster from superusers.
pub const ISOLATION: &str = "isolation of superusers";
/// That of the one which fetches pages when they are read.
pub const FUSE: &str = "FUSE";
/// That of the one which PgBouncer gives.
pub const POOLING: &str = "pooling";
const CGROUPS: &str = "limits on memory and CPU";
const INSPECTION: &str = "a view into the processes of Postgres";

/// One feature that depends on the host.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Ability {
    /// What it is.
    pub feature: String,
    /// Whether only further projects need it.
    pub is_for_projects: bool,
    /// Why the host does not give it, what follows, and the cure; absent if it does.
    pub lack: Option<String>,
}

/// Tries each feature as a compute of this process would, in a `folder` that no other process uses.
/// Blocks for some tens of milliseconds.
pub fn find(cluster: &Cluster, folder: &str) -> Vec<Ability> {
    let settings = &cluster.settings;
    // The directory is empty on a node whose roles need no Postgres.
    if settings.postgres_dir.is_empty() {
        return Vec::new();
    }

    let isolation = compute_ctl::check_isolation(&cluster.dir, &settings.postgres_dir);
    let cure = format!("A superuser of any branch can read all of this cluster: {}", namespaces());
    let mut all = vec![ability(ISOLATION, isolation, &cure)];
    if settings.hydrate == "auto" {
        let cure = "So each start copies the whole database, and each stop empties unlogged \
                    tables: 'varve doctor' says what is needed";
        all.push(ability(FUSE, compute_ctl::fuse_available(), cure));
    }
    if pgbouncer::installed().is_some() {
        let cure = "So -pooler names give plain connections: install another version of \
                    PgBouncer, open it to Postgres's user, or correct VARVE_PGBOUNCER, and restart \
                    Varve";
        let user = cluster.postgres_ids().ok().flatten();
        let runs = pgbouncer::find().and_then(|(program, _)| postgres::may_run(user, &program));
        all.push(ability(POOLING, runs, cure));
    }
    if rustix::process::geteuid().is_root() && capabilities::lacks(capabilities::KILL) {
        let cure = "So endpoints do not stop when they are told to: give Varve that capability";
        all.push(ability("signals to Postgres", Err("root lacks KILL".into()), cure));
    }
    match try_host(cluster, folder) {
        Ok(host) => all.extend(of_host(host)),
        Err(error) => {
            let cure = "Put that right, and restart Varve";
            all.push(ability("a trial of its features", Err(format!("{error:#}")), cure));
        }
    }
    all
}

/// The limits of projects that cannot be enforced with `all` that [`find`] has found.
pub fn unenforced_limits(settings: &Settings, all: &[Ability]) -> BTreeSet<String> {
    let lacks = |feature| all.iter().any(|own| own.feature == feature && own.lack.is_some());
    let limits = [
        ("size", settings.hydrate == "eager" || lacks(FUSE) || lacks(INSPECTION)),
        ("memory", lacks(CGROUPS)),
        ("cpu", lacks(CGROUPS)),
    ];
    limits.into_iter().filter(|(_, is_lost)| *is_lost).map(|(name, _)| name.into()).collect()
}

/// What a trial that was killed has left is deleted by the next.
fn try_host(cluster: &Cluster, folder: &str) -> anyhow::Result<HostAbilities> {
    let dir = local_dirs::reachable_by_postgres(cluster, folder)?;
    let made = Vec::from_iter(dir.ancestors().take_while(|dir| !dir.exists()));
    fs::create_dir_all(&dir)?;
    for dir in made {
        fs::set_permissions(dir, Permissions::from_mode(0o711))?;
    }
    for left in fs::read_dir(&dir)?.flatten().filter(is_trial) {
        compute_ctl::clean_up_after(&left.path())?;
        fs::remove_dir_all(left.path())?;
    }

    let settings = &cluster.settings;
    let host = compute_ctl::host_abilities(&dir, &settings.postgres_dir, &settings.postgres_user);
    // A folder of that name may be the user's, with files in it.
    let _ = fs::remove_dir(&dir);
    host
}

/// Whether a trial has made this entry of its folder.
pub fn is_trial(entry: &fs::DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b"abilities-")
}

/// How this process would get namespaces.
fn namespaces() -> &'static str {
    if rustix::process::geteuid().is_root() {
        "give Varve the capability SYS_ADMIN"
    } else {
        "run Varve as root, or allow its user to make user namespaces (sysctl \
         user.max_user_namespaces, or AppArmor)"
    }
}

/// With larger pages, the kernel reads the neighbours of each block that Postgres writes.
fn check_page_size() -> Result<(), String> {
    // SAFETY: a plain call without pointers.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    if bytes <= types::BLOCK_SIZE {
        Ok(())
    } else {
        Err(format!("the kernel's pages have {} KiB", bytes >> 10))
    }
}

fn ability(feature: &str, outcome: Result<(), String>, cure: &str) -> Ability {
    let lack = outcome.err().map(|reason| format!("{feature} ({reason}). {cure}"));
    Ability { feature: feature.into(), is_for_projects: false, lack }
}

fn of_host(host: HostAbilities) -> Vec<Ability> {
    let as_root = if rustix::process::geteuid().is_root() {
        namespaces()
    } else {
        "run Varve as root, which in a container needs the capability SYS_ADMIN"
    };
    let for_projects = [
        ("its own user", host.own_uids, as_root),
        ("its own /tmp", host.private_tmp, namespaces()),
        ("a view of only its own processes", host.private_processes, as_root),
        ("a ban on listening at other ports", host.landlock_ports, "use Linux 6.7 or later"),
        ("its list of extensions", host.listed_extensions, namespaces()),
        (
            CGROUPS,
            host.cgroup_version.map(drop),
            "run Varve as one of its package's services, or limit its container as a whole",
        ),
    ];
    let for_projects = for_projects.map(|(feature, outcome, cure)| Ability {
        is_for_projects: true,
        ..ability(feature, outcome, &format!("To get that, {cure}"))
    });

    let inspection = "So statement_timeout does not end a wait for pages, and a full cache may \
                      evict busy pages: set kernel.yama.ptrace_scope to 1 or 0, or give Varve the \
                      capability SYS_PTRACE";
    let reservations = "So an endpoint ends abruptly if another program fills the disk: keep room \
                        there, or use ext4 or XFS";
    let page_size = "So writes and checkpoints can wait for the pageserver: use a kernel with \
                     pages of 4 KiB";
    let for_all = [
        ability("writes of single blocks", check_page_size(), page_size),
        ability(INSPECTION, host.inspection, inspection),
        ability("a reserve of disk space", host.reservations, reservations),
    ];
    for_all.into_iter().chain(for_projects).collect()
}
