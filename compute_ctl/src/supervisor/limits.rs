//! Puts the limits of the configuration into effect, and reports those that this host cannot
//! enforce. The limit on connections is part of Postgres's command line.

use std::future::pending;
use std::time::Duration;

use wire::problems::ProblemCode;

use super::compute::Compute;
use super::disk_guard;
use crate::endpoint::notes::Notes;
use crate::endpoint::status::Board;
use crate::files::fuse;
use crate::postgres::cgroup::{self, Controller};
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::Owner;
use crate::postgres::{program, sessions};
use crate::{Config, Hydrate};

/// An end at the limit on memory is a problem for this long.
const OUT_OF_MEMORY_FOR: Duration = Duration::from_secs(3600);

/// Makes the cgroup, if there is to be one. The local directory must have been prepared.
///
/// This blocks for some milliseconds. A task could be outlived by the compute's end, and make the
/// cgroup after it was to be removed.
pub fn create_cgroup(Compute { config, board, .. }: &Compute) {
    if !cgroup::is_wanted(config) {
        return;
    }

    report_out_of_memory(config, board);
    let trial = program::version(&config.postgres_dir);
    for (controller, made) in cgroup::create(&config.local_dir, &config.limits, trial) {
        let Err(reason) = made else { continue };
        match controller {
            Controller::Memory if config.limits.memory_bytes.is_some() => {
                report_not_enforced(board, "memory", &reason);
            }
            Controller::Cpu if config.limits.cpu_millicores.is_some() => {
                report_not_enforced(board, "cpu", &reason);
            }
            _ => tracing::info!(reason, "postgres runs without a cgroup for {}", controller.name()),
        }
    }
}

/// Adds to the `error` with which a compute ends that its limit on memory is the cause, if it is.
/// The cgroup must still be there.
pub fn name_out_of_memory(config: &Config, error: anyhow::Error) -> anyhow::Error {
    match config.limits.memory_bytes {
        Some(limit) if cgroup::has_run_out_of_memory(&config.local_dir) => {
            Notes::of(config).keep_out_of_memory();
            error.context(format!(
                "Postgres has reached its limit of {} MiB of memory (raise its size or the \
                 project's --max-memory, or lower its --max-connections or shared_buffers)",
                limit >> 20
            ))
        }
        _ => error,
    }
}

fn report_out_of_memory(config: &Config, board: &Board) {
    let since = Notes::of(config).time_since_out_of_memory();
    let left = since.and_then(|since| OUT_OF_MEMORY_FOR.checked_sub(since));
    let (Some(left), Some(limit)) = (left, config.limits.memory_bytes) else { return };

    let message = format!(
        "it was killed within the last hour, when Postgres reached the project's limit \
         on memory, which is now {} MiB. Lower work_mem, shared_buffers or the number of clients, \
         or raise the limit with 'varve project set PROJECT --max-memory'",
        limit >> 20
    );
    let problems = board.problems.clone();
    problems.set(ProblemCode::OutOfMemory, "", message);
    wire::task::spawn(async move {
        tokio::time::sleep(left).await;
        problems.clear(ProblemCode::OutOfMemory, "");
    });
}

/// Enforces the limit on the size of a primary's branch, until the future is dropped. A replica has
/// none, since it must replay whatever its primary has written.
pub async fn limit_size(compute: &Compute, owner: Owner) {
    let board = &compute.board;
    match (compute.config.limits.size_bytes, &compute.mount) {
        (None, _) => {}
        (Some(_), None) if compute.config.hydrate == Hydrate::Eager => {
            let reason = "it needs FUSE, which hydrate = \"eager\" turns off. Set that to \"auto\"";
            report_not_enforced(board, "size", reason);
        }
        (Some(_), None) => report_not_enforced(board, "size", "the endpoint runs without FUSE"),
        (Some(bytes), Some(mount)) => match fuse::can_inspect(compute.postmaster().pid(), owner) {
            Ok(()) => mount.limit_size(bytes, owner, &board.problems).await,
            Err(error) => {
                let reason = format!("the processes of Postgres cannot be inspected: {error}");
                report_not_enforced(board, "size", &reason);
            }
        },
    }
    pending().await
}

/// Enforces the limit on the local disk until the future is dropped. WAL segments have
/// `segment_size` bytes.
pub async fn limit_local_disk(compute: &Compute, local: &LocalDir, segment_size: u32) {
    let Some(limit) = compute.config.limits.local_disk_bytes else { return pending().await };
    let pid = compute.postmaster().pid();
    if let Err(error) = sessions::can_count(pid) {
        let reason = format!("what the processes of Postgres write cannot be seen: {error}");
        report_not_enforced(&compute.board, "local disk", &reason);
    }
    disk_guard::watch_limit(&compute.board, local, pid, segment_size, limit).await;
}

fn report_not_enforced(board: &Board, limit: &str, reason: &str) {
    let message = format!("this host cannot enforce the limit on {limit}: {reason}");
    tracing::warn!("{message}");
    board.problems.set(ProblemCode::LimitNotEnforced, limit, message);
}
