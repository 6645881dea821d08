//! `varve project restore`: one project from the cluster's backups, as a new project.
//!
//! # Crash story
//! The first step settles the backup and the new ids, so each attempt writes the same objects.
//! Nothing reads them until one put adds the project to the catalog. After a failure or a
//! cancellation they are deleted, unless that put has taken effect.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::ensure;
use backup::{Access, Backup, BackupError, Progress, Repository};
use catalog::{MAIN, branch_name};
use clap::Args;
use control::api::BranchLsn;
use control::backups::project::{Plan, RestoreProject};
use persistence::catalog_store::CatalogStore;
use serde::{Deserialize, Serialize};
use types::TimelineId;

use super::watch::{self, Until, path_of};
use super::worker::{Kind, Step, Temporary, Worker};
use crate::cli::{
    Options, Session, backup_source, branch, interrupt, moment, print, print_json, warn,
};

/// Options of `varve project restore`.
#[derive(Args)]
pub struct Restore {
    /// The project, as the backup calls it.
    #[arg(value_name = "PROJECT")]
    original: String,
    /// Take it from this cluster's backups.
    #[arg(long, required = true)]
    from_backup: bool,
    /// The newest backup that had ended by then [default: the newest]
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// The name of the new project [default: the same]
    #[arg(long, value_name = "NEW")]
    name: Option<String>,
    /// Return once the restore has begun.
    #[arg(long)]
    no_wait: bool,
}

impl Restore {
    /// Returns once the project's `main` can be read.
    pub fn run(self, session: &Session, options: &Options) -> anyhow::Result<()> {
        let name = self.name.unwrap_or_else(|| self.original.clone());
        let wanted =
            RestoreProject { project: self.original, at: backup_source::time(self.at.as_deref())? };
        let info = watch::run(session, &name, &wanted, None, Until::of(self.no_wait))?;
        if self.no_wait {
            return watch::print_detached(&info, options);
        }

        let Restored { plan, warnings, .. } = serde_json::from_value(info.result)?;
        let main = branch::path_of(&branch_name::full(&name, MAIN))?;
        session.wait(session.api.get::<BranchLsn>(&format!("{main}/lsn"), &[]))?;
        warnings.iter().for_each(warn);
        if options.json {
            print_json(&serde_json::json!({
                "project": name, "good_until": plan.good_until, "damage": warnings,
            }))?;
        } else if warnings.is_empty() {
            print(format_args!(
                "Project '{name}' has all commits of '{}' up to {}. Its subscriptions, pg_cron, \
                 following and expiry are on hold, and 'varve status' says how to end that. \
                 Connect with: varve psql {name}:{MAIN}",
                plan.project,
                moment::in_words(plan.good_until)
            ))?;
        }
        ensure!(
            warnings.is_empty(),
            "'{name}' lacks the objects that are damaged in the backup. Save what you need from \
             it. Later backups may fail for it until 'varve project delete {name} --now'"
        );
        Ok(())
    }
}

/// What the steps pass on.
#[derive(Default, Serialize, Deserialize)]
pub struct Restored {
    plan: Plan,
    /// The new timelines, until the catalog has them.
    timelines: Vec<TimelineId>,
    /// What is damaged in the backup.
    warnings: Vec<String>,
}

impl Kind for RestoreProject {
    const NAME: &str = catalog::operation::RESTORE_PROJECT_KIND;
    const STEPS: &[Step<Self>] =
        &[("finding the backup", find), ("copying the objects", copy), ("adding the project", add)];
    type Made = Restored;

    fn has_local_files(&self) -> bool {
        false
    }

    fn clean_up(&self, worker: &Worker, made: &Restored) -> anyhow::Result<()> {
        let settings = &worker.session.cluster()?.settings;
        worker.session.block_on(async {
            let bucket = bucket::open(&settings.object_store).await?;
            let store = CatalogStore::unread(bucket.clone(), settings.tenant_id, None);
            store.catch_up().await?;
            let catalog = store.get().await?;
            if made.timelines.iter().any(|id| catalog.branches.get(*id).is_some()) {
                warn(format_args!(
                    "the project '{}' was complete, and stays",
                    worker.operation.subject
                ));
                return Ok(());
            }
            for folder in
                made.timelines.iter().flat_map(|id| Backup::folders_of(settings.tenant_id, *id))
            {
                bucket.delete_all(&bucket.list(&folder, usize::MAX).await?).await?;
                bucket.remove_empty_folders(&folder).await?;
            }
            Ok(())
        })
    }
}

async fn open(worker: &Worker, plan: &Plan) -> anyhow::Result<Backup> {
    let access: Access = worker.session.api.get("/v1/backup/access", &[]).await?;
    let repository = Repository::open(&access).await?;
    Backup::find(repository, Some(plan.backup)).await.map_err(repeated_after_outage)
}

fn repeated_after_outage(error: BackupError) -> anyhow::Error {
    match error {
        BackupError::Store(why) => Temporary(why).into(),
        error => error.into(),
    }
}

fn find(wanted: &RestoreProject, worker: &Worker, made: &mut Restored) -> anyhow::Result<()> {
    let session = &worker.session;
    let plan: Plan = session
        .wait(session.api.post(&format!("{}/backup", path_of(&worker.operation.id)), wanted))?;
    let (_, branches) = session.block_on(async {
        anyhow::Ok(open(worker, &plan).await?.project_for(&plan.project, plan.new_project()).await?)
    })?;
    made.timelines = branches.iter().map(|branch| branch.timeline_id).collect();
    made.plan = plan;
    Ok(())
}

fn copy(_: &RestoreProject, worker: &Worker, made: &mut Restored) -> anyhow::Result<()> {
    let plan = &made.plan;
    let progress = Progress::default();
    let copying = async {
        let bucket = bucket::open(&worker.session.cluster()?.settings.object_store).await?;
        let backup = open(worker, plan).await?;
        let copying = backup.copy_project(&plan.project, &*bucket, plan.new_project(), &progress);
        copying.await.map_err(repeated_after_outage)
    };
    made.warnings = worker.session.block_on(async {
        tokio::select! {
            outcome = interrupt::wait(copying) => outcome?,
            never = keep_reporting(worker, &progress) => match never {},
        }
    })?;
    // The catalog keeps them.
    made.warnings.truncate(10);
    Ok(())
}

async fn keep_reporting(worker: &Worker, progress: &Progress) -> ! {
    loop {
        worker
            .dir
            .note_progress(progress.done_bytes.load(Relaxed), progress.total_bytes.load(Relaxed));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

fn add(_: &RestoreProject, worker: &Worker, made: &mut Restored) -> anyhow::Result<()> {
    let path = format!("{}/restored", path_of(&worker.operation.id));
    worker.session.wait(worker.session.api.post::<()>(&path, &made.plan))?;
    made.timelines.clear();
    Ok(())
}
