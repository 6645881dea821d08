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
use types::{Backoff, Oid};

use crate::files::fuse::{ChangedMap, LoggedMaps, Mounted};
use crate::postgres::modules;
use crate::supervisor::running::{Postgres, Running};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delays between attempts while a relation is locked.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// A session logs no more maps than this. It may fail if one of their relations is changed just
/// then, and all of them wait for the next checkpoint.
const MAPS_MAX: usize = 256;

/// Templates are left out, because a session there would delay `CREATE DATABASE`.
const DATABASES: &str = "SELECT oid, datname FROM pg_database
    WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 ORDER BY oid";
/// The logged relations with these `{files}`: the oid of each, the index of its file, and whether
/// another session keeps it from being opened.
const RELATIONS: &str = "SELECT c.oid, index, c.oid IN (
        SELECT relation FROM pg_locks LEFT JOIN pg_database d ON d.oid = database
        WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock'
            AND (database = 0 OR datname = current_database()))
    FROM pg_class c, (VALUES {files}) f (index, spc, rel)
    WHERE c.oid = pg_filenode_relation(spc::oid, rel::oid) AND relpersistence = 'p'";
const LOCK_TIMEOUT: &str = "SET lock_timeout = '1s'";

/// Runs until the future is dropped.
pub async fn keep_logging(mount: &Mounted, running: &Running) {
    let mut logged = LoggedMaps::default();
    let mut checkpoint = mount.checkpoint_lsn().await;
    let mut retry: Option<Backoff> = None;
    loop {
        sleep(retry.as_mut().map_or(POLL_INTERVAL, Backoff::next_delay)).await;
        let Ok(postgres) = running.get() else { continue };
        let newest = mount.checkpoint_lsn().await;
        if std::mem::replace(&mut checkpoint, newest) == newest && retry.is_none() {
            continue;
        }
        let has_locked = log_all(mount, &postgres, &mut logged).await.unwrap_or_else(|error| {
            tracing::warn!("free space maps are logged only after the next checkpoint: {error:#}");
            false
        });
        retry = has_locked.then(|| retry.unwrap_or(RETRY_DELAYS));
    }
}

/// Returns whether a relation was locked. A database that fails holds up no other.
async fn log_all(
    mount: &Mounted,
    postgres: &Postgres,
    logged: &mut LoggedMaps,
) -> anyhow::Result<bool> {
    let mut by_database = BTreeMap::<Oid, Vec<ChangedMap>>::new();
    for map in mount.changed_maps(logged).await.context("cannot read them")? {
        by_database.entry(map.file.db).or_default().push(map);
    }
    if by_database.is_empty() {
        return Ok(false);
    }

    let mut has_locked = false;
    let mut failure = None;
    let databases = postgres.connect_for_reading().await?.query(DATABASES).await?;
    for row in databases {
        let [Some(oid), Some(name)] = &row[..] else { continue };
        // The shared catalogs can be opened in any database.
        let maps = [0, oid.parse()?].into_iter().filter_map(|oid| by_database.remove(&oid));
        for maps in Vec::from_iter(maps.flatten()).chunks(MAPS_MAX) {
            match log(postgres, name, maps, logged).await {
                Ok(is_locked) => has_locked |= is_locked,
                Err(error) => failure = Some(error.context(format!("in database '{name}'"))),
            }
        }
    }
    failure.map_or(Ok(has_locked), Err)
}

/// Logs the `maps` of all relations that are not locked, and returns whether there are others.
async fn log(
    postgres: &Postgres,
    database: &str,
    maps: &[ChangedMap],
    logged: &mut LoggedMaps,
) -> anyhow::Result<bool> {
    let row = |(index, ChangedMap { file, .. }): (usize, &ChangedMap)| {
        format!("({index}, {}, {})", file.spc, file.rel)
    };
    let files = Vec::from_iter(maps.iter().enumerate().map(row)).join(", ");
    let mut client = postgres.connect_beside_clients(database).await?;
    client.query(LOCK_TIMEOUT).await?;
    let relations = client.query(&RELATIONS.replace("{files}", &files)).await?;

    let mut unlocked = Vec::new();
    let mut ranges = Vec::new();
    for row in &relations {
        let [Some(oid), Some(index), Some(is_locked)] = &row[..] else { continue };
        let oid: Oid = oid.parse()?;
        let map = maps.get(index.parse::<usize>()?).context("Postgres has named another file")?;
        if is_locked == "f" {
            for run in map.blocks().chunk_by(|one, next| one + 1 == *next) {
                ranges.push(format!("{oid} {} {}", run[0], run[run.len() - 1] + 1));
            }
            unlocked.push(map);
        }
    }

    let ranges = ranges.join(" ");
    let module = modules::FREE_SPACE.path;
    client.query(&format!("SET varve.free_space = '{ranges}'; LOAD '{module}'")).await?;
    unlocked.iter().for_each(|map| logged.note(map));
    Ok(unlocked.len() < relations.len())
}
