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
use tokio::time::timeout;
use wire::problems::ProblemCode;

use crate::directory::private_files::make_private_dir;
use crate::processes::background;
use crate::shared::state::SharedState;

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

/// The directory in which the workers of one operation tell what they do. It is disposable.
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
        let _ = File::open(self.0.join("log")).and_then(|mut log| {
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

/// Runs until the future is dropped.
pub async fn run(state: Arc<SharedState>) {
    let own = |view: &View| {
        let active = view.catalog.iter().flat_map(|catalog| catalog.active_operations());
        let own = active.filter(|one| one.node_id == Some(view.own_id) && !view.own().is_stopping);
        Vec::from_iter(own.map(|operation| operation.id.clone()))
    };
    loop {
        let ids = own(&state.node.view());
        let failures =
            Vec::from_iter(ids.iter().filter_map(|id| start_if_needed(&state, id).err()));
        match failures.first() {
            Some(error) => {
                let message = format!("it cannot start the worker of an operation: {error:#}");
                state.problems.set(ProblemCode::Waiting, "operations", message);
            }
            None => state.problems.clear(ProblemCode::Waiting, "operations"),
        }
        let _ =
            timeout(POLL_INTERVAL, state.node.until(|view| (own(view) != ids).then_some(()))).await;
    }
}

fn start_if_needed(state: &SharedState, id: &str) -> anyhow::Result<()> {
    let dir = WorkerDir::of(&state.cluster.dir, id);
    if dir.has_worker() || state.processes.is_stopped(CONTROL_PLANE) {
        return Ok(());
    }
    if let Some(catalog) = state.node.view().catalog {
        let is_listed =
            |old: &WorkerDir| catalog.operations.iter().any(|one| old.0.ends_with(&one.id));
        for old in WorkerDir::all(&state.cluster.dir).filter(|old| !is_listed(old)) {
            fs::remove_dir_all(old.0)?;
        }
    }

    fs::create_dir_all(&dir.0)?;
    make_private_dir(&dir.0, None)?;
    let mut command = background::command(&["operation", "work", id], &dir.0.join("log"))?;
    command
        .arg(state.node.id().to_string())
        .arg("--dir")
        .arg(&state.cluster.dir)
        .env("VARVE_REQUEST_ID", id);
    background::hide_store_keys(&mut command);
    tokio::process::Command::from(command).spawn()?;
    Ok(())
}
