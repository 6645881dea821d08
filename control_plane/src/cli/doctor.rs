//! `varve doctor`

use std::process::ExitCode;

use serde::Serialize;

use crate::cli::{Options, Session, print, print_json};
use crate::cluster::Cluster;
use crate::processes::{CLUSTER, Processes};
use crate::status::ClusterStatus;
use crate::{local_dirs, postgres, restarts};

/// What a check found.
#[derive(Serialize)]
struct Check {
    /// What was looked at.
    check: String,
    /// Whether all is well.
    ok: bool,
    /// How it is, or what to do.
    message: String,
}

/// Prints one line for each check; the exit code is 1 if one found trouble.
pub fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let mut checks = Vec::new();
    let mut report = |what: &str, outcome: Result<String, String>| {
        let (ok, message) = outcome.map_or_else(|advice| (false, advice), |detail| (true, detail));
        checks.push(Check { check: what.into(), ok, message });
    };
    match Cluster::open(&options.dir) {
        Err(error) => report("cluster", Err(format!("{error:#}"))),
        Ok(cluster) => {
            report("cluster", Ok(cluster.dir.display().to_string()));
            // Otherwise it is a node whose roles need none.
            if !cluster.settings.postgres_dir.as_os_str().is_empty() {
                report("Postgres", check_postgres(&cluster));
                report("installed", Ok(describe_installed(&cluster)));
                report("FUSE", check_fuse(&cluster));
                report("isolation", Ok(describe_isolation(&cluster)));
            }
            let free = cluster.free_bytes().map_err(|error| error.to_string());
            report("disk", free.map(|free| format!("{} GiB free", free >> 30)));
            check_processes(options, &cluster, &mut report);
        }
    }
    if options.json {
        print_json(&checks)?;
    } else {
        for Check { check, ok, message } in &checks {
            print(format_args!("{}  {check}: {message}", if *ok { "ok     " } else { "TROUBLE" }))?;
        }
    }
    Ok(if checks.iter().all(|check| check.ok) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reports the cluster's problems, or, if the control plane does not answer, why processes ended.
fn check_processes(options: &Options, cluster: &Cluster, report: &mut impl FnMut(&str, Result<String, String>)) {
    let processes = Processes::new(&cluster.dir);
    let status = Session::open(options).and_then(|session| session.wait(session.api.get::<ClusterStatus>("/v1/status", &[])));
    match status {
        Ok(status) => {
            report("processes", Ok(format!("{} running", status.processes.iter().filter(|process| process.running).count())));
            status.problems.into_iter().for_each(|problem| report("cluster state", Err(problem)));
        }
        Err(_) if processes.is_stopped(CLUSTER) && cluster.settings.node.is_none() => {
            report("processes", Err("the cluster is stopped: start it with 'varve up'".into()))
        }
        Err(error) => {
            report("management API", Err(format!("{error:#}")));
            for process in processes.list() {
                let failures = processes.failures(&process.record.id);
                if let Some(problem) = restarts::problem(process.running, &failures, jiff::Timestamp::now()) {
                    report(&process.record.id, Err(problem));
                }
            }
        }
    }
}

fn check_postgres(cluster: &Cluster) -> Result<String, String> {
    let version = postgres::check(&cluster.settings.postgres_dir, Some(cluster.settings.postgres_version));
    let version = version.and_then(|found| cluster.postgres_ids().map(|_| found.version.printed));
    version.map_err(|error| format!("{error:#}. 'varve up --postgres-dir DIR' names another one"))
}

/// What `varve up --postgres-version` can choose from.
fn describe_installed(cluster: &Cluster) -> String {
    let (usable, unfit) = postgres::installed(cluster.postgres_ids().ok().flatten());
    let usable = usable.iter().map(|found| format!("PostgreSQL {} in {}", found.version.major, found.dir.display()));
    let all: Vec<String> = usable.chain(unfit).collect();
    if all.is_empty() { "no PostgreSQL in the usual places".into() } else { all.join("; ") }
}

/// Whether a superuser of one branch can reach more than that branch. It is no trouble if so: that depends on who is made a superuser.
fn describe_isolation(cluster: &Cluster) -> String {
    match compute_ctl::check_isolation(&cluster.dir, &cluster.settings.postgres_dir) {
        Ok(()) => "a superuser of one branch reaches neither the others nor the cluster's keys".into(),
        Err(reason) => {
            format!(
                "a superuser of any branch can read all of this cluster: not started as root, and namespaces for users are forbidden here ({reason})"
            )
        }
    }
}

fn check_fuse(cluster: &Cluster) -> Result<String, String> {
    if cluster.settings.hydrate == "eager" {
        return Ok("not needed: computes fetch all pages before they start".into());
    }
    const ADVICE: &str = "load the kernel's fuse module, or set hydrate = \"eager\" in cluster.toml";
    match compute_ctl::fuse_available() {
        Err(reason) if cluster.settings.hydrate == "auto" => {
            return Ok(format!("{reason}: computes fetch all pages before they start, which takes longer"));
        }
        Err(reason) => return Err(format!("{reason}: {ADVICE}")),
        Ok(()) => {}
    }
    let directory = local_dirs::reachable_by_postgres(cluster, "doctor").map_err(|error| format!("{error:#}"))?;
    let outcome = compute_ctl::try_fuse_mount(&directory);
    let _ = std::fs::remove_dir(&directory);
    outcome.map(|()| "available: computes fetch pages when they need them".into()).map_err(|reason| {
        let advice = "allow it (AppArmor confines fusermount3 on some systems), or set hydrate = \"eager\" in cluster.toml";
        format!("{reason}. Every start copies the whole database first: {advice}")
    })
}
