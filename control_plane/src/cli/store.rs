//! `varve store move`: gives a cluster on one machine another object store.
//!
//! Objects never change, so most of them are copied while the cluster runs. It is stopped only for
//! the rest.
//!
//! # Crash story
//! The line in `cluster.toml` decides, and is changed last. Before that the cluster has its old
//! store, and the same command goes on with what is still missing. The old store is never changed.
//! `moving` in the cluster's directory says that the command has stopped the cluster, and has yet
//! to start it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bucket::{Bucket, BucketError};
use catalog::roles::CONTROL_PLANE;
use clap::Subcommand;
use futures::{StreamExt as _, TryStreamExt as _};
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use node::directory::cluster::{Cluster, MOVING_FILE, object_store_url};
use node::directory::private_files::{make_private_dir, write_private};
use node::directory::settings;
use node::processes::{CLUSTER, Processes};
use persistence::catalog_store::CatalogStore;
use persistence::roster_store;
use serde_json::json;

use crate::cli::copied_cluster::Occasion;
use crate::cli::store_check::Check;
use crate::cli::up::Up;
use crate::cli::{Options, block_on, copied_cluster, down, print, print_json, warn};

/// Objects that are copied at the same time. Each is in memory meanwhile.
const PARALLEL: usize = 4;

/// Subcommands of `varve store`.
#[derive(Subcommand)]
pub enum Store {
    /// Copy the cluster's data to another object store, and go on with that one.
    ///
    /// The cluster runs during the copy. It is then stopped for as long as the newest objects take,
    /// and started again. The old store is left as it is. This is for a cluster on one machine:
    /// move its store before adding hosts.
    Move {
        /// The new object store.
        #[arg(value_name = "s3://...|DIR")]
        object_store: String,
    },
    Check(Check),
}

impl Store {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        match self {
            Store::Move { object_store } => {
                Store::move_to(&object_store, options).map(|()| ExitCode::SUCCESS)
            }
            Store::Check(check) => check.run(options),
        }
    }

    fn move_to(object_store: &str, options: &Options) -> anyhow::Result<()> {
        let cluster = Cluster::open_as_edited(&options.dir)?;
        let old = cluster.settings.object_store.clone();
        let new = object_store_url(object_store)?;
        let marker = cluster.dir.join(MOVING_FILE);
        ensure!(
            old != new,
            "the cluster has its data in {new} already{}",
            if marker.exists() { ": 'varve up' starts it there" } else { "" }
        );

        let nodes = roster_store::read_copy(&cluster.dir)?.map_or(1, |roster| roster.nodes.len());
        ensure!(
            nodes == 1 && cluster.settings.profile().roles_outlive_node,
            "each host names the object store in a file of its own: stop all nodes, copy the data, \
             and change those files"
        );

        let original = settings::original_with_same_store(&cluster.dir, &cluster.settings);
        let check_original = || {
            original
                .iter()
                .try_for_each(|dir| copied_cluster::check_original_has_rested(&cluster, dir))
        };
        check_original()?;
        let mut bytes = block_on(copy(&cluster, &new, false))?;
        let processes = Processes::new(&cluster.dir);
        if processes.is_running(CONTROL_PLANE) {
            write_private(&marker, "")?;
        }
        let was_running = marker.exists();
        down::stop_all(&cluster.dir)?;

        let switched = block_on(copy(&cluster, &new, true)).and_then(|more| {
            bytes += more;
            ensure!(
                processes.is_stopped(CLUSTER),
                "another command has started the cluster meanwhile"
            );
            check_original()?;
            cluster.change_setting("object_store", &new)?;
            let moved = Cluster::open_as_edited(&cluster.dir)?;
            if let Some(held) = copied_cluster::hold(&moved, &Occasion::MoveOfStore)? {
                held.keep();
            }
            Cluster::adopt_edits(&cluster.dir).map(drop)
        });
        if was_running {
            let started = Up::default().start(options);
            switched.context("the cluster keeps its old store")?;
            started.with_context(|| {
                format!("the data is in {new} now, and the cluster does not start")
            })?;
        } else {
            switched?;
        }

        if options.json {
            return print_json(
                &json!({ "object_store": new, "previous": old, "copied_bytes": bytes }),
            );
        }
        print(format_args!(
            "The cluster keeps its data in {new} now; {} were copied.",
            BinaryBytes(bytes)
        ))?;
        let objects = format!("{old}/{}", cluster.settings.tenant_id);
        match original {
            Some(dir) => {
                warn(format_args!("keep {objects}: the cluster in {} uses it", dir.display()))
            }
            None => warn(format_args!("{objects} is no longer used, and can be deleted")),
        }
        Ok(())
    }
}

/// Makes the cluster's folder in the store at `url` equal to that in its present store. Returns the
/// bytes that were copied.
///
/// While the cluster runs, it may delete an object that was listed. Once it `is_stopped`, every
/// object must arrive.
async fn copy(cluster: &Cluster, url: &str, is_stopped: bool) -> anyhow::Result<u64> {
    let source = bucket::open(&cluster.settings.object_store).await?;
    let target = bucket::open(url).await?;
    let tenant_id = cluster.settings.tenant_id;

    // An unmounted store would look like one whose objects are all deleted.
    let catalogs = CatalogStore::unread(source.clone(), tenant_id, cluster.catalog_version_file());
    catalogs.catch_up().await?;
    ensure!(
        !catalogs.get().await?.predates_nodes(),
        "an earlier version has run this cluster last: 'varve down' and 'varve up' come first"
    );
    if let Some(backups) = &catalogs.get().await?.backups {
        let backups = backup::Access { url: backups.url.clone(), ..Default::default() };
        ensure!(
            !control::backups::shares_place(&backups, url).await,
            "the backups in {} would be lost together with {url}: name another place",
            backups.url
        );
    }
    bucket::probe(&*target).await?;
    for versions in ["catalog", "roster"] {
        check_not_newer(&*source, &*target, &format!("{tenant_id}/{versions}/")).await?;
    }

    if let Some(folder) = url.strip_prefix("file://") {
        // All data is there, so other users stay out.
        make_private_dir(&Path::new(folder).join(tenant_id.to_string()), None)?;
    }

    let folder = format!("{tenant_id}/");
    let wanted = list_unless_same(&*source, &*target, &folder).await?;
    let mut present: BTreeMap<String, u64> = target.sizes(&folder).await?.into_iter().collect();
    let stale: Vec<String> = present
        .extract_if(.., |key, size| wanted.get(key) != Some(size))
        .map(|(key, _)| key)
        .collect();
    target.delete_all(&stale).await?;

    let missing: Vec<(&String, &u64)> =
        wanted.iter().filter(|(key, _)| !present.contains_key(*key)).collect();
    let bar = ProgressBar::new(missing.iter().map(|(_, size)| **size).sum());
    bar.set_style(ProgressStyle::with_template(
        "{bar:40} {binary_bytes}/{binary_total_bytes}, {eta} left",
    )?);

    let copies = futures::stream::iter(missing).map(async |(key, size)| {
        match source.get(key).await {
            Err(BucketError::NotFound(_)) if !is_stopped => {}
            bytes => {
                ensure!(bucket::put_once(&*target, key, bytes?).await?, "{url} has another '{key}'")
            }
        }
        bar.inc(*size);
        Ok(())
    });
    copies.buffer_unordered(PARALLEL).try_collect::<()>().await?;

    bar.finish_and_clear();
    Ok(bar.position())
}

/// The sizes of the objects below `folder` in `source`. Fails if `target` is that store under
/// another name, or lies inside it: deleting the old store would then delete the only copy.
///
/// Links, mounts and aliases of S3 endpoints do not show in names, so this puts an object into the
/// one and looks for it in the other.
async fn list_unless_same(
    source: &dyn Bucket,
    target: &dyn Bucket,
    folder: &str,
) -> anyhow::Result<BTreeMap<String, u64>> {
    let marker = format!("{folder}moving-{:032x}", rand::random::<u128>());
    bucket::put_once(target, &marker, "".into()).await?;
    let listed = source.sizes(folder).await;
    target.delete_all(std::slice::from_ref(&marker)).await?;

    let listed: BTreeMap<String, u64> = listed?.into_iter().collect();
    ensure!(
        !listed.keys().any(|key| key.ends_with(&marker)),
        "{} is the cluster's present store, or a part of it: name another place",
        target.address()
    );
    Ok(listed)
}

/// Refuses a target in which the cluster, or a restored copy of it, has gone on: its newest object
/// below `versions` is newer than all in `source`, or differs from the one there.
async fn check_not_newer(
    source: &dyn Bucket,
    target: &dyn Bucket,
    versions: &str,
) -> anyhow::Result<()> {
    // The newest version sorts first.
    let Some(theirs) = target.list(versions, 1).await?.pop() else { return Ok(()) };
    let is_own_past = match source.get(&theirs).await {
        Err(BucketError::NotFound(_)) => {
            source.list(versions, 1).await?.pop().is_some_and(|ours| ours < theirs)
        }
        ours => ours? == target.get(&theirs).await?,
    };

    ensure!(
        is_own_past,
        "this cluster, or a copy of it, has gone on in {}, and the move would overwrite that",
        target.address()
    );
    Ok(())
}
