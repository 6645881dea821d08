//! Has Postgres log the pages of free space maps that have changed, after each checkpoint.
//!
//! Postgres never logs them by itself, and `VACUUM` skips the pages that it has cleaned before. So
//! a table would never find its free space again after a crash, or on a branch.
//!
//! # After a crash
//! The maps are hints, and each page is right by itself. What was not logged is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;
use types::Oid;

use crate::files::fuse::{ChangedMap, LoggedMaps, Mounted};
use crate::postgres::modules;
use crate::supervisor::running::{Postgres, Running};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A session logs no more maps than this. It may fail if one of their relations is changed just
/// then, and all of them wait for the next checkpoint.
const MAPS_MAX: usize = 256;

/// Templates are left out, because a session there would delay `CREATE DATABASE`.
const DATABASES: &str = "SELECT oid, datname FROM pg_database
    WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 ORDER BY oid";
/// The logged relations with these `{files}` that can be opened without waiting, and the index of
/// each one's file.
const RELATIONS: &str = "SELECT c.oid, index FROM pg_class c, (VALUES {files}) f (index, spc, rel)
    WHERE c.oid = pg_filenode_relation(spc::oid, rel::oid) AND relpersistence = 'p'
        AND c.oid NOT IN (SELECT relation FROM pg_locks
            WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock')";

/// Runs until the future is dropped.
pub async fn keep_logging(mount: &Mounted, running: &Running) {
    let mut logged = LoggedMaps::default();
    let mut checkpoint = mount.checkpoint_lsn().await;
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(postgres) = running.get() else { continue };
        let newest = mount.checkpoint_lsn().await;
        if std::mem::replace(&mut checkpoint, newest) != newest
            && let Err(error) = log_all(mount, &postgres, &mut logged).await
        {
            tracing::warn!("free space maps are logged only after the next checkpoint: {error:#}");
        }
    }
}

/// A database that fails holds up no other. Returns the last error.
async fn log_all(
    mount: &Mounted,
    postgres: &Postgres,
    logged: &mut LoggedMaps,
) -> anyhow::Result<()> {
    let mut by_database = BTreeMap::<Oid, Vec<ChangedMap>>::new();
    for map in mount.changed_maps(logged).await.context("cannot read them")? {
        by_database.entry(map.file.db).or_default().push(map);
    }
    if by_database.is_empty() {
        return Ok(());
    }

    let mut outcome = Ok(());
    let databases = postgres.connect().await?.query(DATABASES).await?;
    for row in databases {
        let [Some(oid), Some(name)] = &row[..] else { continue };
        // The shared catalogs can be opened in any database.
        let maps = [0, oid.parse()?].into_iter().filter_map(|oid| by_database.remove(&oid));
        for maps in Vec::from_iter(maps.flatten()).chunks(MAPS_MAX) {
            match log(postgres, name, maps).await {
                Ok(done) => done.into_iter().for_each(|map| logged.note(map)),
                Err(error) => outcome = Err(error.context(format!("in database '{name}'"))),
            }
        }
    }
    outcome
}

/// Returns those of the `maps` that it has logged.
async fn log<'a>(
    postgres: &Postgres,
    database: &str,
    maps: &'a [ChangedMap],
) -> anyhow::Result<Vec<&'a ChangedMap>> {
    let row = |(index, ChangedMap { file, .. }): (usize, &ChangedMap)| {
        format!("({index}, {}, {})", file.spc, file.rel)
    };
    let files = Vec::from_iter(maps.iter().enumerate().map(row)).join(", ");
    let mut client = postgres.connect_to(database).await?;

    let mut done = Vec::new();
    let mut ranges = Vec::new();
    for row in client.query(&RELATIONS.replace("{files}", &files)).await? {
        let [Some(oid), Some(index)] = &row[..] else { continue };
        let oid: Oid = oid.parse()?;
        let map = maps.get(index.parse::<usize>()?).context("Postgres has named another file")?;
        for run in map.blocks().chunk_by(|one, next| one + 1 == *next) {
            ranges.push(format!("{oid} {} {}", run[0], run[run.len() - 1] + 1));
        }
        done.push(map);
    }

    let ranges = ranges.join(" ");
    let module = modules::FREE_SPACE.path;
    let load =
        format!("SET lock_timeout = '1s'; SET varve.free_space = '{ranges}'; LOAD '{module}'");
    client.query(&load).await?;
    Ok(done)
}
