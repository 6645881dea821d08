//! Starts a worker for each operation of this node that has none.
//!
//! A worker holds the lock on its directory. It outlives a restart of the control plane, and ends
//! by itself when it is no longer wanted.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use catalog::roles::CONTROL_PLANE;
use planner::observed::view::View;
use serde::{Deserialize, Serialize};
use types::NodeId;
use wire::problems::ProblemCode;

use crate::directory::local_dirs;
use crate::directory::private_files::make_private_dir;
use crate::processes::background;
use crate::shared::state::SharedState;

/// Has the node's user and its mount namespace.
pub const ACCESS_FILE: &str = "file-access";
/// How soon a worker that has ended is replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most output that one answer has.
const OUTPUT_BYTES_MAX: u64 = 64 << 10;

/// What the workers of an operation have told on this node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Output {
    /// Whole lines of their messages, and of those of the programs that they have run.
    pub text: String,
    /// The position at which the next text begins.
    pub next: u64,
    /// How much of the present step is done, if it copies bytes.
    pub done_bytes: u64,
    /// How much that step has to copy; 0 if that is not known.
    pub total_bytes: u64,
}

/// The directory in which the workers of one operation tell what they do.
pub struct WorkerDir(PathBuf);

impl WorkerDir {
    /// That of the operation `id`, on the node with the directory `node_dir`.
    pub fn of(node_dir: &Path, id: &str) -> WorkerDir {
        WorkerDir(node_dir.join(CONTROL_PLANE).join("operations").join(id))
    }

    /// All that a node has.
    pub fn all(node_dir: &Path) -> impl Iterator<Item = WorkerDir> {
        let entries = fs::read_dir(WorkerDir::of(node_dir, "").0).into_iter().flatten().flatten();
        entries.map(|entry| WorkerDir(entry.path()))
    }

    /// A place for what the workers need, and what must not be in the catalog.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    /// Takes its lock, unless a worker has that.
    pub fn lock(&self) -> io::Result<Option<File>> {
        let file = File::open(&self.0)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(None),
            locked => Ok(locked.map(|()| Some(file))?),
        }
    }

    /// Whether a worker has its lock.
    pub fn has_worker(&self) -> bool {
        matches!(self.lock(), Ok(None))
    }

    /// Notes how far the present step is. A failure costs only that information.
    pub fn note_progress(&self, done_bytes: u64, total_bytes: u64) {
        let new = self.0.join("progress.new");
        let _ = fs::write(&new, format!("[{done_bytes},{total_bytes}]"))
            .and_then(|()| fs::rename(new, self.0.join("progress")));
    }

    /// The progress, and the output from the position `from` on.
    pub fn read(&self, from: u64) -> Output {
        let mut bytes = Vec::new();
        // There is no log before the first worker.
        let _ = File::open(self.log()).and_then(|mut log| {
            log.seek(SeekFrom::Start(from))?;
            log.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)
        });
        if bytes.contains(&b'\n') || (bytes.len() as u64) < OUTPUT_BYTES_MAX {
            while bytes.pop_if(|last| *last != b'\n').is_some() {}
        }

        let progress = fs::read(self.0.join("progress")).unwrap_or_default();
        let (done_bytes, total_bytes) = serde_json::from_slice(&progress).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes).into();
        Output { text, next: from + bytes.len() as u64, done_bytes, total_bytes }
    }
}

/// An operation for which this node is to have a worker.
#[derive(PartialEq, Eq)]
struct Due {
    id: String,
    kind: String,
    /// Only a command of this user can start it.
    user: Option<u32>,
}

/// Runs until the future is dropped.
pub async fn run(state: Arc<SharedState>) {
    let own = |view: &View| {
        let active = view.catalog.iter().flat_map(|catalog| catalog.active_operations());
        let own = active.filter(|one| one.node_id == Some(view.own_id) && !view.own().is_stopping);
        Vec::from_iter(own.map(|one| Due {
            id: one.id.clone(),
            kind: one.kind.clone(),
            user: one.user,
        }))
    };
    // Without this file, commands start their workers themselves.
    let _ = fs::create_dir_all(state.cluster.process_dir(CONTROL_PLANE))
        .and_then(|()| fs::write(access_file(&state.cluster.dir), own_access()));
    let mut job = state
        .jobs
        .add("start the workers of operations", POLL_INTERVAL)
        .failing_as(ProblemCode::JobFailing);
    let restores = local_dirs::reachable_by_postgres(&state.cluster, local_dirs::RESTORES).ok();
    loop {
        let due = own(&state.node.view());
        let starting = async {
            let deleted = delete_abandoned_restores(&state, restores.as_deref()).await;
            start_all(&state, &due).and(deleted)
        };
        job.round_until(starting, state.node.until(|view| (own(view) != due).then_some(()))).await;
    }
}

fn start_all(state: &SharedState, operations: &[Due]) -> anyhow::Result<()> {
    let node_dir = &state.cluster.dir;
    let mut waiting = None;
    for Due { id, kind, user } in operations {
        let dir = WorkerDir::of(node_dir, id);
        if dir.has_worker() || state.processes.is_stopped(CONTROL_PLANE) {
            continue;
        }
        if !dir.log().exists() {
            delete_forgotten(state)?;
            fs::create_dir_all(&dir.0)?;
            make_private_dir(&dir.0, None)?;
            File::create(dir.log())?;
        }
        match user {
            Some(user) => {
                waiting = Some(format!(
                    "run 'varve operation wait {id}' on this host as the user with the id {user}"
                ))
            }
            None => start(node_dir, id, kind, state.node.id())?,
        }
    }

    match waiting {
        Some(advice) => {
            let message = format!("an operation needs its command's rights or mounts: {advice}");
            state.problems.set(ProblemCode::Waiting, "operations", message);
        }
        None => state.problems.clear(ProblemCode::Waiting, "operations"),
    }
    Ok(())
}

/// Frees the disk of the databases that killed workers have left in `restores`.
async fn delete_abandoned_restores(
    state: &SharedState,
    restores: Option<&Path>,
) -> anyhow::Result<()> {
    let entries = restores.into_iter().flat_map(fs::read_dir).flatten().flatten();
    for entry in Vec::from_iter(entries) {
        if !WorkerDir::of(&state.cluster.dir, &entry.file_name().to_string_lossy()).has_worker() {
            wire::task::spawn_blocking(move || local_dirs::delete_restore(&entry.path())).await??;
        }
    }
    Ok(())
}

fn delete_forgotten(state: &SharedState) -> io::Result<()> {
    let Some(catalog) = state.node.view().catalog else { return Ok(()) };
    let is_listed = |dir: &WorkerDir| catalog.operations.iter().any(|one| dir.0.ends_with(&one.id));
    WorkerDir::all(&state.cluster.dir)
        .filter(|dir| !is_listed(dir))
        .try_for_each(|dir| fs::remove_dir_all(dir.0))
}

/// The id of this process's user.
pub fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn access_file(node_dir: &Path) -> PathBuf {
    node_dir.join(CONTROL_PLANE).join(ACCESS_FILE)
}

fn own_access() -> String {
    format!("{} {}", own_user(), fs::read_link("/proc/self/ns/mnt").unwrap_or_default().display())
}

/// Whether this process has the user and the mounts of the node, so that a path means the same to
/// both.
pub fn shares_files_with(node_dir: &Path) -> bool {
    fs::read_to_string(access_file(node_dir)).is_ok_and(|access| access == own_access())
}

/// Starts a worker for the operation `id`, if the node has prepared for one and none runs.
pub fn start(node_dir: &Path, id: &str, kind: &str, node_id: NodeId) -> anyhow::Result<()> {
    let dir = WorkerDir::of(node_dir, id);
    if dir.log().exists() && !dir.has_worker() {
        let mut command =
            background::command(&["operation", "work", id, &node_id.to_string()], &dir.log())?;
        command.arg("--dir").arg(node_dir).env("VARVE_REQUEST_ID", id);
        if kind != catalog::operation::RESTORE_PROJECT_KIND {
            background::hide_store_keys(&mut command);
        }
        tokio::process::Command::from(command).spawn()?;
    }
    Ok(())
}
