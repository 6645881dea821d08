//! Finds out what this host can do to isolate and limit projects, by trying it as a compute would.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;

use crate::postgres::confinement::Confinement;
use crate::postgres::owner::{Measure, Owner};
use crate::postgres::{cgroup, program};
use crate::{Limits, Project};

/// What a host gives to the computes of projects. Each error is the reason why it does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAbilities {
    /// Each project's Postgres runs under a user id of its own.
    pub own_uids: Result<(), String>,
    /// Each Postgres has its own `/tmp` and `/var/tmp`.
    pub private_tmp: Result<(), String>,
    /// Each Postgres sees only its own processes.
    pub private_processes: Result<(), String>,
    /// Landlock keeps a Postgres and its programs from binding other TCP ports than its own.
    pub landlock_ports: Result<(), String>,
    /// A project's owner can create the extensions on the project's list.
    pub listed_extensions: Result<(), String>,
    /// The version of the cgroups that limit memory, processor time and processes: 1 or 2.
    pub cgroup_version: Result<u8, String>,
}

/// Tries what this host gives to computes that this process starts. That takes some tens of
/// milliseconds, and blocks.
///
/// `directory` is an existing one in which computes have their local directories, or one above
/// that. The other two are as in [`Config`](crate::Config).
pub fn host_abilities(
    directory: &Path,
    postgres_dir: &Path,
    postgres_user: &str,
) -> anyhow::Result<HostAbilities> {
    let scratch = tempfile::Builder::new()
        .prefix("abilities-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(directory)
        .with_context(|| format!("cannot write in {}", directory.display()))?;

    // Every installation has this extension.
    let confinement = Confinement {
        postgres_dir: postgres_dir.to_owned(),
        directories: vec![scratch.path().canonicalize()?],
        project: Project { number: 0, owner: None, extensions: ["plpgsql".into()].into() },
        is_cut_off: false,
        port: 0,
    };
    let (_, refused) = confinement.choose(Owner::of_compute(postgres_user, "trial")?);
    let outcome = |measure| match refused.iter().find(|(other, _)| *other == measure) {
        Some((_, reason)) => Err(reason.clone()),
        None => Ok(()),
    };

    Ok(HostAbilities {
        own_uids: outcome(Measure::OwnUser),
        private_tmp: outcome(Measure::PrivateTmp),
        private_processes: outcome(Measure::PrivateProcesses),
        landlock_ports: outcome(Measure::OwnPortOnly),
        listed_extensions: outcome(Measure::ListedExtensions),
        cgroup_version: cgroup_version(scratch.path(), postgres_dir),
    })
}

fn cgroup_version(scratch: &Path, postgres_dir: &Path) -> Result<u8, String> {
    // Version 1 refuses more processor time than the cgroup above has.
    let limits =
        Limits { memory_bytes: Some(1 << 30), cpu_millicores: Some(100), ..Limits::default() };
    let outcome = cgroup::create(scratch, &limits, program::version(postgres_dir));
    cgroup::remove(scratch);

    outcome.into_iter().try_fold(2, |lowest, (controller, made)| match made {
        Ok(version) => Ok(version.min(lowest)),
        Err(reason) => Err(format!("{}: {reason}", controller.name())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_gets_all_that_needs_only_mounts_and_nothing_is_left() {
        let dir =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().unwrap();
        let found =
            host_abilities(dir.path(), &crate::testing::postgres_dir(), "postgres").unwrap();

        assert_eq!(
            [found.own_uids, found.private_tmp, found.private_processes, found.listed_extensions],
            [const { Ok(()) }; 4],
            "this test needs root, and the right to mount"
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
