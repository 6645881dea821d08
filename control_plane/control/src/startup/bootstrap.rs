//! Bootstraps a cluster: imports a stock `initdb` into the pageserver unchanged, and creates the
//! first catalog.
//!
//! The catalog is written last. A crash before that leaves an unused timeline, and the next attempt
//! creates another one.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use catalog::Catalog;
use catalog::addresses::FIRST_BRANCH_PORT;
use catalog::branch::Branch;
use catalog::branch_tree::BranchTree;
use catalog::roster::Roster;
use consensus::{Configuration, Member};
use jiff::Timestamp;
use node::directory::cluster::Cluster;
use node::directory::local_dirs;
use node::directory::password;
use node::directory::private_files::{make_private_dir, write_private};
use node::peers::founding;
use node::shared::blocking::{self, internal};
use node::shared::state::SharedState;
use types::{Generation, Major, PgTimelineId, TimelineId};
use wire::http::ApiError;
use wire::safekeeper::Boundary;

/// Makes the branch `main` with a quorum of `members`, and the catalog with it, unless there is a
/// catalog. Needs the change lock.
pub async fn create_unless_done(state: &SharedState, members: Vec<Member>) -> Result<(), ApiError> {
    if state.catalog.exists().await {
        return Ok(());
    }

    // `varve init` has made the password, or an earlier attempt. Postgres accepts its verifier in
    // its place.
    if state.node.roster.get().password_verifier.is_empty() {
        founding::store_password(state, &password::generate()).await.map_err(internal)?;
    }
    let tar = initdb(&state.cluster, state.node.roster.get()).await?;

    let timeline_id = TimelineId(rand::random());
    let imported = state.storage.import(timeline_id, tar.into()).await?;
    let start = Boundary { lsn: imported.lsn, prev_record_lsn: imported.prev_record_lsn };

    let mut main =
        Branch::new("main".into(), timeline_id, PgTimelineId(1), start, Timestamp::now());
    main.placement.should_run = true;
    let quorum = Configuration::new(Generation(1), members);
    let mut branches = BranchTree::default();
    branches.put(main.clone());
    let mut catalog = Catalog {
        version: 0,
        epoch: 0,
        epoch_start: 0,
        nonce: 0,
        tenant_id: state.cluster.settings.tenant_id,
        system_id: imported.system_id,
        wal_segment_size: imported.wal_segment_size,
        postgres_version: imported.postgres_version,
        password: String::new(),
        format_min: None,
        settings: catalog::settings::Settings::new(),
        port_last: Some(FIRST_BRANCH_PORT - 1),
        quorum: quorum.map_err(|error| ApiError::internal(error.to_string()))?,
        recovery_generation: None,
        pg_timeline_id_last: main.pg_timeline_id,
        branches,
    };

    if state.profile().listens_directly {
        founding::choose_ports(&mut catalog)?;
    }

    state.storage.create_on_safekeepers(&catalog, &main, &catalog.quorum.members).await?;
    state.catalog.create(catalog).await
}

/// A new data directory as a tar file of some 23 MB. Leaves nothing behind on disk.
async fn initdb(cluster: &Cluster, roster: Arc<Roster>) -> Result<Vec<u8>, ApiError> {
    let cluster = cluster.clone();

    let make = move || {
        let scratch = local_dirs::reachable_by_postgres(&cluster, "initdb")?;
        let tar = run_initdb(&cluster, &scratch, &roster);
        // If the scratch directory stays, the next attempt clears it.
        let _ = std::fs::remove_dir_all(&scratch);
        tar
    };

    blocking::run(make).await
}

fn run_initdb(cluster: &Cluster, scratch: &Path, roster: &Roster) -> anyhow::Result<Vec<u8>> {
    if scratch.exists() {
        std::fs::remove_dir_all(scratch)
            .with_context(|| format!("cannot clear {}", scratch.display()))?;
    }

    let ids = cluster.postgres_ids()?;
    make_private_dir(scratch, ids)?;
    let password_file = scratch.join("password");
    write_private(&password_file, &roster.password_verifier)?;

    let data = scratch.join("data");
    let mut command = Command::new(cluster.settings.postgres_dir.join("bin/initdb"));
    let major = cluster.settings.postgres_version;
    command
        .arg("--username=postgres")
        .args(compute_ctl::initdb_locale_options(&cluster.settings.postgres_dir, major));
    if roster.data_checksums {
        command.arg("--data-checksums");
    } else if major >= Major::V18 {
        command.arg("--no-data-checksums");
    }

    command.args([
        "--auth-local=trust",
        "--auth-host=scram-sha-256",
        "--no-sync",
        "--no-instructions",
    ]);
    command.arg(format!("--pwfile={}", password_file.display())).arg("--pgdata").arg(&data);
    command.env_clear().env("PATH", "/usr/bin:/bin").env("LC_ALL", "C").current_dir("/");

    if let Some((uid, gid)) = ids {
        std::os::unix::fs::chown(&password_file, Some(uid), Some(gid))?;
        command.uid(uid).gid(gid);
    } else {
        compute_ctl::name_user(&mut command);
    }

    let output =
        command.output().with_context(|| format!("cannot run {:?}", command.get_program()))?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        // Containers often run under a user id that has no name.
        let advice = if reason.contains("could not look up effective user ID") {
            ". Postgres needs a name for its user: add a line for this id to /etc/passwd, or run \
             varve with nss_wrapper"
        } else {
            ""
        };
        bail!("initdb failed: {}{advice}", reason.trim());
    }

    let mut tar = tar::Builder::new(Vec::new());
    tar.mode(tar::HeaderMode::Deterministic);
    tar.append_dir_all(".", &data)?;
    Ok(tar.into_inner()?)
}
