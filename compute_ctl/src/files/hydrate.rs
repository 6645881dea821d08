//! Creates a data directory from its description, in one of two ways: as a FUSE mount whose pages
//! are fetched when Postgres reads them (lazy), or as plain files that are all fetched first
//! (eager).

use std::sync::Arc;

use anyhow::anyhow;
use bytes::Bytes;
use wire::problems::ProblemCode;

use crate::endpoint::status::Board;
use crate::files::data_directory::DataDirectory;
use crate::files::eager;
use crate::files::fuse::{self, MountError, Mounted, Room};
use crate::page_client::PageSource;
use crate::postgres::local_dir::LocalDir;
use crate::{Config, Hydrate};

/// The most that the scratch objects of an endpoint without limits may have. To know what is in
/// them takes about 200 MiB of memory.
pub const SCRATCH_QUOTA: u64 = 1 << 40;

/// What only the mount of a primary gets.
pub struct ForPrimary {
    /// The state of the replication slots that the pageserver currently stores.
    pub kept_slots: Bytes,
    /// Present if the start must not fail for lack of space.
    pub room: Option<Room>,
}

/// Creates `directory` at `local`'s PGDATA, in the way that `config` asks for. Returns the mount,
/// if there is one.
pub async fn hydrate(
    config: &Config,
    board: &Board,
    local: &LocalDir,
    directory: DataDirectory,
    pages: &Arc<dyn PageSource>,
    primary: Option<ForPrimary>,
) -> anyhow::Result<Option<Mounted>> {
    let mounted = if config.hydrate == Hydrate::Eager {
        None
    } else {
        mount(config, board, local, &directory, pages, primary).await?
    };
    board.update(|status| {
        status.hydrate = Some(if mounted.is_some() { "lazy" } else { "eager" }.into())
    });

    if mounted.is_none() {
        tracing::info!("without FUSE, replication slots survive only a clean stop");
        eager::write(&local.data(), &directory, pages, local.owner()).await?;
    }
    Ok(mounted)
}

/// Mounts `directory`. `None` if the system does not allow that, and `config` does not insist on a
/// mount.
async fn mount(
    config: &Config,
    board: &Board,
    local: &LocalDir,
    directory: &DataDirectory,
    pages: &Arc<dyn PageSource>,
    primary: Option<ForPrimary>,
) -> anyhow::Result<Option<Mounted>> {
    let do_without = |reason: String| {
        if config.hydrate == Hydrate::Lazy {
            return Err(anyhow!("hydrate = 'lazy' needs FUSE: {reason}"));
        }
        tracing::info!(reason, "no FUSE here: the whole database is fetched first");
        Ok(None)
    };

    if let Err(reason) = fuse::available() {
        return do_without(reason);
    }

    let (kept_slots, room) = primary.map(|own| (own.kept_slots, own.room)).unzip();
    let options = fuse::Options {
        mountpoint: local.data(),
        cache_dir: local.join("cache"),
        cache: board.cache.clone(),
        backpressure: board.backpressure.clone(),
        uid: local.owner().uid,
        gid: local.owner().gid,
        kept_slots,
        room: room.flatten(),
        scratch_quota: config.limits.local_disk_bytes.unwrap_or(SCRATCH_QUOTA),
        problems: board.problems.clone(),
    };

    match fuse::mount(options, directory.clone(), pages.clone()).await {
        Ok(mounted) => Ok(Some(mounted)),
        // Containers may show the device and forbid its use, and AppArmor keeps fusermount3 out of
        // most folders on some systems.
        Err(error @ MountError::System { .. }) => {
            let advice = "allow the mount, or set hydrate = \"eager\" if this is wanted";
            let message = format!(
                "{}: every start copies the whole database first; {advice}",
                error.to_string().trim()
            );
            board.problems.set(ProblemCode::MountRefused, "", message);
            do_without(error.to_string())
        }
        Err(error) => Err(error.into()),
    }
}
