//! `varve down`

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use catalog::roles::{CONTROL_PLANE, EndpointKind, Role};
use clap::Args;
use compute_ctl::Follow;
use control::status::ClusterStatus;
use node::directory::cluster::{Cluster, OBJECTS_DIR};
use node::directory::{local_dirs, mistakes};
use node::peers::joining::PLACE_FILE;
use node::processes::{CLUSTER, Process, Processes};
use node::supervisor::workers::WorkerDir;
use node::supervisor::{cluster_deletion, computes, process_start};
use persistence::roster_store;
use serde_json::json;
use tokio::time::timeout;
use wire::problems::ProblemCode;

use crate::cli::{Options, Session, block_on, confirm, print, print_json, warn};

/// Longest that a process may take to stop before it is killed.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A process that takes longer than this to stop is named.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Options of `varve down`.
#[derive(Args, Default)]
pub struct Down {
    /// Stop only these, as 'varve status' names them, for example to work on a safekeeper's disk:
    /// 'varve up' starts them again [default: all]
    #[arg(value_name = "PROCESS", conflicts_with = "delete")]
    processes: Vec<String>,
    /// Delete the cluster afterwards, with all its data, for good. An object store outside of its
    /// directory is left as it is.
    #[arg(long)]
    delete: bool,
}

impl Down {
    /// Stops the processes. This works without the control plane.
    pub fn run(mut self, options: &Options) -> anyhow::Result<()> {
        // People type `endpoint-shop:main` for `endpoint-shop%3Amain`.
        for id in &mut self.processes {
            *id = id.replace(':', "%3A").replace('/', "%2F");
        }

        if let Some(dir) = options.dir_above() {
            let dir = dir.display();
            anyhow::bail!(
                "there is no cluster in this folder: name the one above with --dir {dir}"
            );
        }
        let cluster = match Cluster::open(&options.dir) {
            Ok(cluster) => cluster,
            Err(error) if self.delete || !Cluster::exists(&options.dir) => return Err(error),
            Err(error) => return self.run_without_settings(&error, options),
        };
        cluster.check_local()?;
        mistakes::find(&cluster).iter().for_each(|mistake| warn(&mistake.message));
        let mut advice = Vec::new();
        if self.delete {
            refuse_with_other_hosts(&cluster)?;
            confirm::ask(options, || Ok(Some(loss_by_deletion(&cluster))))?;
            advice = slots_left(options).unwrap_or_default();
            advice.iter().for_each(warn);
        }

        let processes = Processes::new(&cluster.dir);
        if !self.processes.is_empty() {
            stop_some(&processes, &self.processes, options.json)?;
            let stopped = Vec::from_iter(self.processes.iter().filter_map(|id| processes.find(id)));
            warn_of_losses(&cluster, &stopped);
            stopped.iter().for_each(|process| computes::clean_up_after(&cluster, process));
            return Ok(());
        }
        stop_all(&cluster.dir)?;
        computes::clean_up_after_all(&cluster);
        if let Err(error) = local_dirs::delete_outside(&cluster) {
            warn(format_args!("{error:#}"));
        }

        if self.delete {
            drop_slots(&cluster, &processes, &advice)?;
            return delete(&cluster, options.json);
        }
        warn_of_losses(&cluster, &processes.list());
        print_stopped(&cluster.dir, options)
    }

    /// Stopping needs only the records of the processes. So it works even without a good copy of
    /// the settings, which earlier versions did not keep.
    fn run_without_settings(
        &self,
        mistake: &anyhow::Error,
        options: &Options,
    ) -> anyhow::Result<()> {
        warn(format_args!("{mistake:#}"));
        let dir = options.dir.canonicalize()?;
        ensure!(
            !dir.join(PLACE_FILE).exists(),
            "{} belongs to a node: SIGTERM stops it",
            dir.display()
        );

        let processes = Processes::new(&dir);
        if !self.processes.is_empty() {
            return stop_some(&processes, &self.processes, options.json);
        }
        stop_all(&dir)?;
        print_stopped(&dir, options)
    }
}

/// Names those of the `processes` that have ended, and have lost unlogged tables.
fn warn_of_losses(cluster: &Cluster, processes: &[Process]) {
    for Process { record, .. } in processes.iter().filter(|process| !process.running) {
        if let Some(message) = computes::unlogged_loss(cluster, &record.id) {
            warn(format_args!("{}: {message}", record.id));
        }
    }
}

fn print_stopped(dir: &Path, options: &Options) -> anyhow::Result<()> {
    if options.json {
        return print_json(&json!({ "dir": dir, "deleted": false }));
    }
    print(format_args!("Varve is down; its data stays in {}.", options.dir.display()))
}

/// Fails if other hosts have joined: they would lose their store, or a member of their quorum.
fn refuse_with_other_hosts(cluster: &Cluster) -> anyhow::Result<()> {
    let roster = roster_store::read_copy(&cluster.dir).ok().flatten();
    if roster.is_none_or(|roster| roster.nodes.len() == 1) {
        return Ok(());
    }

    let loss = if cluster.settings.object_folder() == Some(&cluster.dir.join(OBJECTS_DIR)) {
        format!("keep their data in {}, which this would delete", cluster.settings.object_store)
    } else {
        "belong to this cluster, and would go on without this node's safekeeper. To give up only \
         this host, use 'varve node remove'"
            .into()
    };
    bail!(
        "other hosts {loss}. If the whole cluster is to go, first delete the projects that follow \
         a source, which drops their slots there. Then stop all nodes, run 'varve down' here, and \
         delete their folders and this one"
    )
}

fn loss_by_deletion(cluster: &Cluster) -> String {
    let dir = cluster.dir.display();
    if cluster.settings.object_folder() == Some(&cluster.dir.join(OBJECTS_DIR)) {
        return format!(
            "This deletes the cluster in {dir} with all its branches and their history, for good."
        );
    }
    let store = &cluster.settings.object_store;
    format!(
        "This deletes the cluster in {dir} for good: its settings, its keys, and commits that are \
         not in {store} yet. What is there stays."
    )
}

fn delete(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    cluster.delete_copies()?;
    for place in cluster_deletion::delete(cluster)? {
        warn(format_args!(
            "only the link to {} is deleted: check whether you still need what is there",
            place.display()
        ));
    }

    let settings = &cluster.settings;
    let object_store_left =
        cluster_deletion::may_have_objects(cluster).then_some(&settings.object_store);
    if json {
        return print_json(
            &json!({ "dir": cluster.dir, "deleted": true, "object_store": object_store_left }),
        );
    }

    print(format_args!("Varve is down, and the cluster in {} is deleted.", cluster.dir.display()))?;
    match object_store_left {
        Some(url) if settings.address.is_some() => print(format_args!(
            "What it kept in {url} is still there: the object '{}', and all below {}.",
            roster_store::TENANT_KEY,
            settings.tenant_id
        )),
        Some(url) => print(format_args!(
            "What it kept in {url} is still there, below {}.",
            settings.tenant_id
        )),
        None => Ok(()),
    }
}

/// The notices of slots that Varve could not drop, if the cluster runs and answers.
fn slots_left(options: &Options) -> Option<Vec<String>> {
    let session = Session::connect(options).ok()?;
    let asking = async { timeout(SILENCE_MAX, session.api.get("/v1/status", &[])).await };
    let status: ClusterStatus = session.block_on(asking).ok()?.ok()?;
    let all = status.notices.into_iter().map(|notice| notice.problem);
    Some(all.filter(|it| it.code == ProblemCode::SlotLeft).map(|it| it.message).collect())
}

/// Drops the slots that followers have left on their sources, whose names are about to be lost.
/// It does not repeat the advice that was `given`.
fn drop_slots(cluster: &Cluster, processes: &Processes, given: &[String]) -> anyhow::Result<()> {
    for process in processes.list() {
        let config = process_start::last_configuration(cluster, &process.record.id).ok().flatten();
        let follow = config.and_then(|config| config.get("follow")?.clone().try_into().ok());
        if let Some(Follow { source, slot, has_lasting_slot: true, .. }) = follow {
            let dropping = async { Ok(import::slot::drop_everywhere(&source, &slot).await) };
            let is_new = |advice: &&String| !given.iter().any(|notice| notice.contains(*advice));
            block_on(dropping)?.iter().filter(is_new).for_each(warn);
        }
    }
    Ok(())
}

/// Stops computes first, so that their last WAL finds its quorum, and the quorum last.
///
/// After the first step no process is restarted, by the control plane or by the storage roles that
/// watch it. A crash in the middle leaves some processes running, and repeating the command stops
/// them.
pub fn stop_all(dir: &Path) -> anyhow::Result<()> {
    let processes = &Processes::new(dir);
    processes.keep_stopped(CLUSTER)?;
    processes.await_deleted_records();
    processes.resume_all();
    // Workers end by themselves now, and need the cluster to clean up after their present step.
    let began = Instant::now();
    while WorkerDir::all(dir).any(|one| one.has_worker()) && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
    }
    processes.stop(CONTROL_PLANE, TIMEOUT)?;
    for role in [Role::Compute, Role::Proxy, Role::Pageserver, Role::Safekeeper] {
        let running = processes
            .list()
            .into_iter()
            .filter(|process| process.running && process.record.role == role);
        let running: Vec<String> = running.map(|process| process.record.id).collect();
        stop_together(processes, &running)?;
    }
    Ok(())
}

fn stop_some(processes: &Processes, ids: &[String], json: bool) -> anyhow::Result<()> {
    if let Some(unknown) = ids.iter().find(|id| processes.find(id).is_none()) {
        bail!("there is no process '{unknown}': 'varve status' shows all");
    }

    ids.iter().try_for_each(|id| processes.keep_stopped(id))?;
    stop_together(processes, ids)?;
    if json {
        return print_json(&json!({ "stopped": ids }));
    }

    let is_endpoint = ids.iter().any(|id| EndpointKind::of_process(id).is_some());
    let way_back =
        if is_endpoint { "'varve up' (endpoints: 'varve endpoint start')" } else { "'varve up'" };
    print(format_args!("Stopped until {way_back}: {}.", ids.join(", ")))
}

fn stop_together(processes: &Processes, ids: &[String]) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let stops: Vec<_> =
            ids.iter().map(|id| scope.spawn(|| processes.stop(id, TIMEOUT))).collect();
        let began = Instant::now();
        while began.elapsed() < SILENCE_MAX && stops.iter().any(|stop| !stop.is_finished()) {
            std::thread::sleep(Duration::from_millis(5));
        }
        for (id, _) in ids.iter().zip(&stops).filter(|(_, stop)| !stop.is_finished()) {
            let left = (TIMEOUT - SILENCE_MAX).as_secs();
            warn(format_args!(
                "still waiting for {id} to stop: it is killed in {left} s, unless it makes progress"
            ));
        }

        stops
            .into_iter()
            .try_for_each(|stop| stop.join().unwrap_or_else(|_| bail!("stopping a process failed")))
    })
}
