//! Puts the limits of the configuration into effect, and reports those that this host cannot
//! enforce.

use wire::problems::ProblemCode;

use super::compute::Compute;
use crate::endpoint::status::Board;
use crate::postgres::cgroup::{self, Controller};
use crate::postgres::program;

/// Makes the cgroup, if there is to be one. The local directory must have been prepared.
///
/// This blocks for some milliseconds. A task could be outlived by the compute's end, and make the
/// cgroup after it was to be removed.
pub fn create_cgroup(Compute { config, board, .. }: &Compute) {
    if !cgroup::is_wanted(config) {
        return;
    }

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

fn report_not_enforced(board: &Board, limit: &str, reason: &str) {
    let message = format!("this host cannot enforce the limit on {limit}: {reason}");
    tracing::warn!("{message}");
    board.problems.set(ProblemCode::LimitNotEnforced, limit, message);
}
