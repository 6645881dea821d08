//! The first start of a copy of a cluster's directory, while its original still exists.
//!
//! Both would write to one store of backups, and use the same slots on other servers. So such a
//! copy is put on hold, as a cluster is that was restored from a backup. Only its running Postgres
//! can tell whether it has subscriptions, so a copy that shares nothing is released after its
//! start.
//!
//! # Crash story
//! The hold is written before the directory records its new place. After a crash in between, the
//! next start notices the copy again, and repeats this. After a later one the hold stays, and
//! `varve status` says how to end it.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use catalog::Catalog;
use catalog::operation::Operation;
use catalog::roles::CONTROL_PLANE;
use control::backups::hold::{Resume, Resumed};
use indicatif::ProgressBar;
use jiff::Timestamp;
use node::directory::cluster::Cluster;
use node::directory::networks::ListenAddress;
use node::directory::settings::{self, Settings};
use node::processes::{Process, Processes};
use persistence::catalog_store::CatalogStore;
use wire::http::ApiError;

use crate::cli::backup_restore::choose_ports;
use crate::cli::{Session, block_on, warn};

/// A copy that has just been put on hold.
#[must_use]
pub struct Held {
    /// Its catalog has no backups, no imports and no earlier hold.
    may_be_independent: bool,
    /// What to tell if the hold stays.
    notice: String,
}

/// The command that is the first to use a copy.
pub enum Occasion {
    /// `varve up`, with the address that `--listen` names.
    Start(Option<ListenAddress>),
    /// `varve store move`, which is for a copy that is to live beside its original.
    MoveOfStore,
}

/// Gives the roles of a copy other ports, unless it may be meant to replace its `original`. Returns
/// whether it has done so.
fn separate_ports(copy: &Cluster, original: &Path, occasion: &Occasion) -> anyhow::Result<bool> {
    let Settings { address, listen, .. } = &copy.settings;
    let is_running = Processes::new(original).is_running(CONTROL_PLANE);
    let original = original.display();
    if !is_running && (address.is_some() || matches!(occasion, Occasion::Start(_))) {
        warn(format_args!(
            "this copy has the ports of the cluster in {original}, and so gets that one's clients. \
             Only one of the two can run at a time"
        ));
        return Ok(false);
    }

    ensure!(
        address.is_none(),
        "this copy has the address of the cluster in {original}, which is running. To try \
         something beside that, restore a backup instead"
    );
    if let (Occasion::Start(Some(wanted)), Some(taken)) = (occasion, listen) {
        ensure!(
            wanted.port.abs_diff(taken.port) > 1,
            "this is a copy of the cluster in {original}, which is running and has the port {} and \
             the next: give --listen one that is further away, or leave it out",
            taken.port
        );
    }
    copy.take_new_ports()?;
    warn("this copy has got other ports than its original, and only on loopback");
    Ok(true)
}

/// Puts the stopped `cluster` on hold if it is such a copy. Call this before
/// [`Cluster::adopt_edits`].
pub fn hold(cluster: &Cluster, occasion: &Occasion) -> anyhow::Result<Option<Held>> {
    let Some(original) = settings::original_of(&cluster.dir, &cluster.settings) else {
        return Ok(None);
    };
    if settings::original_with_same_store(&cluster.dir, &cluster.settings).is_some() {
        check_original_has_rested(cluster, &original)?;
    }
    // Otherwise the hold would be written to the original's catalog.
    settings::check_not_shared(&cluster.dir, &cluster.settings)?;

    let notice = format!(
        "this is a copy of the cluster in {}, so its backups, refreshes, following, expiry, \
         subscriptions and pg_cron are on hold. Once the original is gone, 'varve backup resume' \
         turns them on",
        original.display()
    );
    block_on(async {
        let bucket = bucket::open(&cluster.settings.object_store).await?;
        let tenant_id = cluster.settings.tenant_id;
        let store = CatalogStore::unread(bucket, tenant_id, cluster.catalog_version_file());
        store.catch_up().await?;
        let stored = if store.exists().await { Some(store.get().await?) } else { None };
        wire::port::avoid(stored.iter().flat_map(|catalog| catalog.ports()));
        let needs_ports = separate_ports(cluster, &original, occasion)?;

        // Such a catalog has to be migrated before it can be changed.
        let Some(stored) = stored.filter(|own| !own.predates_nodes()) else { return Ok(None) };
        for Operation { kind, subject, .. } in stored.active_operations() {
            warn(format_args!("this copy leaves the {kind} of '{subject}' to its original"));
        }
        let hold = |catalog: &mut Catalog| {
            let may_be_independent = catalog.backups.is_none()
                && catalog
                    .projects
                    .all()
                    .all(|own| own.import.is_none() || own.deleted_at.is_some())
                && catalog.projects_on_hold().all(|name| catalog.check_project(name).is_err());
            catalog.put_on_hold(rand::random(), Timestamp::now())?;
            if needs_ports {
                choose_ports(catalog, true)
                    .map_err(|why| ApiError::internal(format!("{why:#}")))?;
            }
            Ok::<_, ApiError>(may_be_independent)
        };
        Ok(Some(Held { may_be_independent: store.update(hold).await?, notice }))
    })
}

/// Fails if the `original` has run since the copy was made. The store that the two share then has
/// newer data than the copy's safekeepers.
pub fn check_original_has_rested(copy: &Cluster, original: &Path) -> anyhow::Result<()> {
    let last_run = |dir: &Path| {
        let Process { record, running, .. } = Processes::new(dir).find(CONTROL_PLANE)?;
        Some((record.started_at, record.exit_code, running))
    };
    ensure!(
        last_run(&copy.dir).zip(last_run(original)).is_none_or(|(own, other)| own == other),
        "the cluster in {} has run since this copy of it was made, so its store no longer has the \
         state of the copy. If you have a copy of the store from that time, name it as \
         object_store in the copy's cluster.toml. Otherwise go back with 'varve branch create \
         --at' in the original",
        original.display()
    );
    Ok(())
}

impl Held {
    /// Leaves the hold in place, and says so.
    pub fn keep(self) {
        warn(self.notice);
    }

    /// Ends the hold of the started copy, unless it shares something with its original.
    pub fn end_if_independent(self, session: &Session) {
        if !self.may_be_independent {
            return self.keep();
        }
        let spinner = ProgressBar::new_spinner().with_message("looking for subscriptions");
        spinner.enable_steady_tick(Duration::from_millis(100));
        let resumed = session.block_on(session.api.post("/v1/backup/resume", &Resume::default()));
        spinner.finish_and_clear();
        match resumed {
            Ok(Resumed { warnings, .. }) => warnings.iter().for_each(warn),
            Err(why) => {
                self.keep();
                warn(why);
            }
        }
    }
}
