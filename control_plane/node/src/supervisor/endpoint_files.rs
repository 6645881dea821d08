//! The files that a branch's endpoints have on this machine, under the branch's name: their
//! records, their logs, and the notes that each compute leaves for the next.

use std::fs::{self, File};
use std::path::Path;

use catalog::roles::EndpointKind;
use wire::http::ApiError;

use crate::directory::local_dirs;
use crate::directory::private_files::make_private_dir;
use crate::shared::blocking;
use crate::shared::state::SharedState;

/// Deletes the files of those endpoints of `name` that do not run.
pub async fn delete(state: &SharedState, name: &str) -> Result<(), ApiError> {
    let cluster = state.cluster.clone();
    let processes = state.processes.clone();
    let ids = Vec::from_iter(EndpointKind::all().map(|kind| kind.process_id(name)));
    blocking::run(move || {
        for id in ids.iter().filter(|id| !processes.is_running(id)) {
            // Clean up after a killed compute now: once its record is forgotten, nothing will.
            if processes.find(id).is_some()
                && let Err(error) =
                    compute_ctl::clean_up_after(&local_dirs::of_compute(&cluster, id)?)
            {
                tracing::warn!("{error:#}");
            }

            for dir in [cluster.process_dir(id), local_dirs::reachable_by_postgres(&cluster, id)?] {
                // Files that stay are disposable, and a new endpoint of that name clears them.
                let _ = fs::remove_dir_all(dir);
            }
            processes.forget(id);
        }
        Ok(())
    })
    .await
}

/// Deletes what an interrupted renaming has left under a name that no branch has. Needs the lock of
/// the project.
pub async fn delete_leftovers(state: &SharedState, name: &str) -> Result<(), ApiError> {
    let has_record =
        EndpointKind::all().any(|kind| state.processes.find(&kind.process_id(name)).is_some());
    if has_record { delete(state, name).await } else { Ok(()) }
}

/// Gives the notes of the stopped endpoints of `from` to the name `to`, which no branch has yet.
pub async fn copy_notes(state: &SharedState, from: &str, to: &str) -> Result<(), ApiError> {
    delete_leftovers(state, to).await?;
    let [from, to] =
        [from, to].map(|name| state.cluster.process_dir(&EndpointKind::Primary.process_id(name)));
    blocking::run(move || copy_files(&from, &to, |name| !name.starts_with("log"))).await
}

/// As [`copy_notes`], with their logs and records.
pub async fn copy_all(state: &SharedState, from: &str, to: &str) -> Result<(), ApiError> {
    delete_leftovers(state, to).await?;
    let cluster = state.cluster.clone();
    let processes = state.processes.clone();
    let ids = Vec::from_iter(
        EndpointKind::all().map(|kind| (kind.process_id(from), kind.process_id(to))),
    );
    blocking::run(move || {
        for (from, to) in &ids {
            processes.copy_record(from, to, &local_dirs::of_compute(&cluster, to)?)?;
            copy_files(&cluster.process_dir(from), &cluster.process_dir(to), |_| true)?;
            link_files(
                &local_dirs::logs_of_compute(&cluster, from)?,
                &local_dirs::logs_of_compute(&cluster, to)?,
            )?;
        }
        Ok(())
    })
    .await
}

/// Gives the plain files in `from`, if that exists, a second name in `to`. They keep their owner,
/// and may be large.
fn link_files(from: &Path, to: &Path) -> anyhow::Result<()> {
    if !from.exists() {
        return Ok(());
    }

    make_private_dir(to, None)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let link = to.join(entry.file_name());
        if entry.file_type()?.is_file() && !link.exists() {
            fs::hard_link(entry.path(), link)?;
        }
    }
    Ok(to.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all())?)
}

/// Copies plain files that lie directly in `from`, if that exists, so that they outlast a loss of
/// power.
fn copy_files(from: &Path, to: &Path, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    if !from.exists() {
        return Ok(());
    }

    make_private_dir(to, None)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name().to_str().is_some_and(&is_wanted) {
            let copy = to.join(entry.file_name());
            fs::copy(entry.path(), &copy)?;
            File::open(copy)?.sync_all()?;
        }
    }
    Ok(to.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all())?)
}
