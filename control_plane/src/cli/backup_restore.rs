//! `varve up --restore-from`: fills an empty store from a backup. `restore` does the rest.
//!
//! # Crash story
//! The nodes' keys are in the directory before the store has anything that needs them. The store
//! has a mark that names the backup, so the same command goes on with that one.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use backup::{Access, Backup, BackupError, Progress};
use catalog::roles::EndpointKind;
use catalog::{Catalog, DEFAULT_PROJECT, MAIN};
use control::backups::{encrypt_secrets, shares_place, store_access};
use indicatif::BinaryBytes;
use jiff::Timestamp;
use node::directory::cluster::{AUTHORITY_KEY_FILE, POSTGRES_USER};
use node::directory::password::PasswordKey;
use node::directory::private_files::{close_to_others, sync_dir, write_private};
use node::directory::settings::user_ids;
use types::Architecture;
use wire::port::{self, free_ports};

use crate::cli::progress::Display;
use crate::cli::restore::UNFINISHED_FILE;
use crate::cli::{backup_source, block_on, moment, warn};

/// What is to be restored.
pub struct Source<'a> {
    /// The backups.
    pub access: Access,
    /// See [`Backup::find`].
    pub at: Option<Timestamp>,
    /// If only one project is wanted beside the first.
    pub project: Option<&'a str>,
    /// The copy must not take the original's ports, even while they are free.
    pub is_trial: bool,
}

/// What a restore has learned of its backup.
pub struct Filled {
    /// See [`Backup::series`].
    pub series: u64,
    /// What is damaged or missing there.
    pub damage: Vec<String>,
    /// Whether it has all projects. Otherwise `damage` names those that it lacks.
    pub has_all_projects: bool,
}

/// Fills the store at `url`, and gives the cluster that `dir` will have its keys.
pub fn fill(dir: &Path, url: &str, source: &Source<'_>) -> anyhow::Result<Filled> {
    block_on(async {
        ensure!(
            !shares_place(&source.access, url).await,
            "a restore only reads {}: name another place with --object-store",
            source.access.url
        );
        let repository = backup_source::open(&source.access).await?;
        let backup = Backup::find(repository, source.at).await?;
        source.project.map(|name| backup.entry(name)).transpose()?;
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        // Postgres's user must not read the objects, also before the cluster has started.
        let folder = url.strip_prefix("file://");
        let objects = folder.map(|folder| Path::new(folder).join(backup.tenant_id().to_string()));
        if let Some((folder, objects)) = folder.zip(objects.as_ref()) {
            let postgres = user_ids(POSTGRES_USER).unwrap_or_default();
            std::fs::create_dir_all(objects)
                .and_then(|()| close_to_others(objects, postgres))
                .with_context(|| format!("cannot make {folder}"))?;
        }
        let bucket = bucket::open(url).await?;
        let backup = if source.at.is_none() { backup.or_begun_in(&*bucket).await? } else { backup };
        announce(&backup, source);
        // Without it, `varve up` would make a new cluster here.
        let marker = dir.join(UNFINISHED_FILE);
        write_private(&marker, "")?;
        let key = write_keys(dir, &backup)?;

        let adjust = |catalog: &mut Catalog| {
            if let Some(settings) = &mut catalog.backups {
                let secrets = encrypt_secrets(&source.access, Some(key), backup.tenant_id())?;
                store_access(settings, &source.access, secrets);
            }
            if source.is_trial {
                take_own_architecture(catalog);
            }
            choose_ports(catalog, source.is_trial)
        };
        let wanted = |name: &str| source.project.is_none_or(|only| only == name);
        let progress = Progress::default();
        let display = Display::new()?;
        let damage = tokio::select! {
            damage = backup.fill(&*bucket, wanted, adjust, &progress) => damage,
            never = show(&progress, &display) => match never {},
        };
        if let Err(BackupError::Refused(_)) = damage {
            std::fs::remove_file(marker)?;
            // It would pass for a cluster in a store that is not ours. One with objects stays.
            let _ = objects.map(std::fs::remove_dir);
        }
        let damage = damage?;
        display.update(0, 0, "the objects are copied");
        damage.iter().for_each(warn);
        Ok(Filled { series: backup.series(), damage, has_all_projects: backup.name.missing == 0 })
    })
}

/// A check reads only tables and B-trees, which are the same on all processors.
fn take_own_architecture(catalog: &mut Catalog) {
    catalog.first.architecture = Architecture::OWN;
    for mut project in Vec::from_iter(catalog.projects.all().cloned()) {
        project.system.architecture = Architecture::OWN;
        catalog.projects.put(project);
    }
}

fn announce(backup: &Backup, source: &Source<'_>) {
    warn(format_args!(
        "restoring the backup that has ended at {}, with all commits up to {}",
        moment::in_words(backup.name.ended_at),
        moment::in_words(backup.name.moment)
    ));
    for entry in backup.projects() {
        if let Some((copy, why)) = entry.copy.as_ref().zip(entry.failure.as_ref()) {
            let time = moment::in_words(copy.moment);
            warn(format_args!("project '{}' is as of {time}, since {why}", entry.name));
        }
    }
    if backup.node_keys().is_none() && !source.is_trial {
        backup_source::warn_of_missing_key();
    }
}

/// Returns the key of generated passwords. Without one in the backup, that of the directory counts,
/// where a saved one may have been put.
fn write_keys(dir: &Path, backup: &Backup) -> anyhow::Result<PasswordKey> {
    let keys = backup.node_keys().cloned().unwrap_or_default();
    if let Some(key) = &keys.authority_key {
        write_private(&dir.join(AUTHORITY_KEY_FILE), key)?;
        sync_dir(dir)?;
    }
    match keys.password_key.as_deref().and_then(PasswordKey::from_hex) {
        Some(key) => key.write(dir).map(|()| key),
        None => PasswordKey::read_or_make(dir),
    }
}

/// Gives all endpoints new ports if some program has one of theirs, which may be the original.
pub fn choose_ports(catalog: &mut Catalog, always: bool) -> anyhow::Result<()> {
    let branches = catalog.live_branches_of(DEFAULT_PROJECT);
    let endpoints = branches.flat_map(|branch| {
        let with_port = branch.endpoints().filter(|kind| branch.port_of(*kind) != 0);
        with_port.map(|kind| (branch.timeline_id, kind, branch.port_of(kind)))
    });
    let endpoints = Vec::from_iter(endpoints);
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    if !always && endpoints.iter().all(|(_, _, port)| is_free(*port)) {
        return Ok(());
    }

    port::avoid(catalog.ports());
    let ports = free_ports(2)?;
    catalog.port_last = Some(ports[0]);
    let main = catalog.branch(MAIN)?.timeline_id;
    for (id, kind, _) in endpoints {
        let is_main = (id, kind) == (main, EndpointKind::Primary);
        let port = if is_main {
            ports[1]
        } else {
            catalog.take_port(|port| is_free(port) && port::claim(port))?
        };
        catalog.branches.change(id, |branch| branch.set_port_of(kind, port));
    }
    Ok(())
}

async fn show(progress: &Progress, display: &Display) -> ! {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        show_bytes(display, progress.done_bytes.load(Relaxed), progress.total_bytes.load(Relaxed));
    }
}

/// Shows how much of a backup is copied.
pub fn show_bytes(display: &Display, done: u64, total: u64) {
    let line = if done < total {
        format!("{} of {} are copied", BinaryBytes(done), BinaryBytes(total))
    } else if done == 0 {
        "waiting for the first objects".into()
    } else {
        format!("{} are copied so far", BinaryBytes(done))
    };
    display.update(done, total, &line);
}
