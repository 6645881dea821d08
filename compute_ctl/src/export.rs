//! Writes a branch out as a plain data directory, which stock Postgres starts without Varve.
//!
//! The branch is one that was made for this, and whose primary has run once: that has mended it,
//! and has disabled its subscriptions. Nothing in the result leads to the servers, the archive or
//! the directories of the original (hazard H-I12).
//!
//! # Crash story
//! The control file is written last, when all else is on disk. Postgres starts no directory without
//! it.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use import::files::CONTROL_FILE;
use pgformat::control;
use tokio::sync::watch;
use types::{Lsn, Major, Term};
use wire::problems::Problems;

use crate::Config;
use crate::configuration::parameters::{self, Handling, Settings};
use crate::configuration::settings::{self, AUTO_CONF};
use crate::files::boot::Boot;
use crate::files::data_directory::DataDirectory;
use crate::files::eager;
use crate::page_client::{PageClient, PageSource};
use crate::postgres::owner::{Owner, replace_file};
use crate::replication::slots;

const HBA: &str = "\
local all all peer
local replication all peer
host all all 127.0.0.1/32 scram-sha-256
host all all ::1/128 scram-sha-256
host replication all 127.0.0.1/32 scram-sha-256
host replication all ::1/128 scram-sha-256
";

/// Writes the branch of `config`, whose log ends at `lsn`, into the empty directory `target`. That
/// will stand at `place` in the end. Returns all settings that users have made for the branch, of
/// which the directory has only some.
///
/// The future is boxed so that this crate compiles it: see the release profile in `Cargo.toml`.
pub fn export<'a>(
    config: &'a Config,
    lsn: Lsn,
    target: &'a Path,
    place: &'a Path,
) -> LocalBoxFuture<'a, anyhow::Result<Settings>> {
    Box::pin(write(config, lsn, target, place))
}

async fn write(config: &Config, lsn: Lsn, target: &Path, place: &Path) -> anyhow::Result<Settings> {
    let term = watch::Sender::new(Term(0));
    let read_lsn = watch::Sender::new(lsn);
    let client =
        PageClient::new(config, term.subscribe(), read_lsn.subscribe(), Problems::default());
    let mut snapshot = client.get_snapshot(lsn, true).await?;
    slots::restore_settings(&mut snapshot);

    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() as i64;
    let boot = Boot::plan(&snapshot, config.pg_timeline_id, now, false)?;
    let altered = snapshot.small_files.iter().find(|(path, _)| path == AUTO_CONF);
    let altered =
        altered.map(|(_, text)| settings::parse_auto_conf(&String::from_utf8_lossy(text)));

    let own = settings_of_users(&config.settings, altered.unwrap_or_default(), boot.control.major);

    // The data needs the room that the last start has had.
    let mut all = parameters::last_values(&boot.control.settings);
    all.extend(own.clone());
    add_room_for_prepared(&mut all, &boot.control.settings);
    let mut kept = import::settings::kept_by(&config.postgres_dir, all)?;
    kept.extend(import::settings::room_for_wal(boot.segment_size()));
    let configuration = [
        ("postgresql.conf", settings::lines(&kept)),
        (AUTO_CONF, settings::auto_conf(&Default::default())),
        ("pg_hba.conf", HBA.into()),
        ("pg_ident.conf", String::new()),
    ];
    let configuration = configuration.map(|(name, text)| (name.into(), text.into())).into();

    let mut directory =
        DataDirectory::from_snapshot(&snapshot, &boot.control, place, vec![], configuration)?;
    directory.directories.extend(["pg_wal", "pg_wal/archive_status"].map(String::from));
    directory.small_files.retain(|(path, _)| path != CONTROL_FILE);

    let owner = Owner::find(&config.postgres_user)?;
    fs::set_permissions(target, fs::Permissions::from_mode(0o700))?;
    let pages: Arc<dyn PageSource> = client;
    eager::write(target, &directory, &pages, owner).await?;
    eager::write_wal(&target.join("pg_wal"), &boot.wal_files(&config.ancestors), owner)?;

    let sync = || rustix::fs::syncfs(File::open(target)?).context("cannot sync the export");
    sync()?;
    replace_file(&target.join("global"), "pg_control", &boot.control.encode()[..])?;
    if owner.is_other_user {
        for path in [&target.join(CONTROL_FILE), target] {
            chown(path, Some(owner.uid), Some(owner.gid))?;
        }
    }
    sync().map(|()| own)
}

/// Varve makes room for prepared transactions and their locks, whatever the settings say. Stock
/// Postgres would not start without it.
fn add_room_for_prepared(all: &mut Settings, last: &control::Settings) {
    if last.max_prepared_transactions > 0 {
        let room = [
            ("max_prepared_transactions", last.max_prepared_transactions),
            ("max_locks_per_transaction", last.max_locks_per_transaction),
        ];
        all.extend(room.map(|(name, value)| (name.into(), value.to_string())));
    }
}

/// The `configured` settings, overridden by those that `ALTER SYSTEM` has `altered`. Of the latter,
/// those that replicas skip are left out, since replicas do take a configured setting.
fn settings_of_users(configured: &Settings, mut altered: Settings, major: Major) -> Settings {
    altered.retain(|name, _| {
        !matches!(
            parameters::handling(&name.to_ascii_lowercase(), major),
            Some(Handling::PrimaryOnly)
        )
    });
    let all = configured.clone().into_iter().chain(altered);
    let mut all = all.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    import::configuration::remove_own_modules(&mut all);
    all
}
