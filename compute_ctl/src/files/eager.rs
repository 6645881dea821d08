//! Writes all of a data directory as plain files before Postgres starts: for machines without FUSE,
//! and for tests that want to see files.
//!
//! Nothing is synced. After a crash the next start deletes the half-written directory, like
//! everything else on local disk.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{
    FileExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use pagefs::BLOCKS_PER_SEGMENT;
use types::{BLOCK_SIZE, BlockNumber, Major};
use wire::pages::BLOCKS_PER_REQUEST_MAX;

use crate::files::boot::WalFile;
use crate::files::data_directory::{DataDirectory, PagedFile};
use crate::page_client::PageSource;
use crate::postgres::owner::Owner;

/// Requests that are under way at once. With 2 MiB each at most they take 32 MiB of memory; that is
/// enough to hide a round trip of some milliseconds.
const REQUESTS_MAX: usize = 16;

/// Writes `directory` into `root`, which is empty.
pub async fn write(
    root: &Path,
    directory: &DataDirectory,
    pages: &Arc<dyn PageSource>,
    owner: Owner,
) -> anyhow::Result<()> {
    let skeleton = directory.clone();
    let path = root.to_owned();
    wire::task::spawn_blocking(move || write_skeleton(&path, &skeleton, owner)).await??;

    let pieces: Vec<Piece> = directory.paged_files.iter().copied().flat_map(pieces).collect();
    let fetches = pieces.into_iter().map(|piece| {
        fetch(root.to_owned(), directory.major, piece, pages.clone(), directory.base_lsn)
    });
    futures::stream::iter(fetches).buffer_unordered(REQUESTS_MAX).try_collect::<()>().await
}

/// Writes everything but the content of paged files. These get their full size, without taking up
/// space yet.
fn write_skeleton(root: &Path, directory: &DataDirectory, owner: Owner) -> anyhow::Result<()> {
    let own = |path: &Path| {
        if owner.is_other_user { lchown(path, Some(owner.uid), Some(owner.gid)) } else { Ok(()) }
    };

    for name in &directory.directories {
        let path = root.join(name);
        fs::create_dir(&path).with_context(|| format!("cannot make {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        own(&path)?;
    }

    for (name, target) in &directory.links {
        symlink(target, root.join(name)).with_context(|| format!("cannot link {name}"))?;
        own(&root.join(name))?;
    }

    for (name, content) in &directory.small_files {
        let file = create(&root.join(name), owner)?;
        file.write_all_at(content, 0).with_context(|| format!("cannot write {name}"))?;
    }

    for paged in &directory.paged_files {
        for segment in 0..=paged.blocks.saturating_sub(1) / BLOCKS_PER_SEGMENT {
            let blocks = (paged.blocks - segment * BLOCKS_PER_SEGMENT).min(BLOCKS_PER_SEGMENT);
            let path = segment_path(root, directory.major, paged, segment)?;
            create(&path, owner)?
                .set_len(u64::from(blocks) * BLOCK_SIZE as u64)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    Ok(())
}

/// Writes the files of `pg_wal` into `directory`.
pub fn write_wal(
    directory: &Path,
    files: &BTreeMap<String, WalFile>,
    owner: Owner,
) -> anyhow::Result<()> {
    for (name, content) in files {
        let file = create(&directory.join(name), owner)?;
        file.set_len(content.len)?;
        for piece in &content.pieces {
            file.write_all_at(&piece.bytes, u64::from(piece.offset))
                .with_context(|| format!("cannot write {name}"))?;
        }
    }
    Ok(())
}

fn create(path: &Path, owner: Owner) -> anyhow::Result<fs::File> {
    let file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    if owner.is_other_user {
        chown(path, Some(owner.uid), Some(owner.gid))?;
    }
    Ok(file)
}

fn segment_path(root: &Path, major: Major, paged: &PagedFile, segment: u32) -> io::Result<PathBuf> {
    let name = pagefs::path(major, paged.file, segment);
    name.map(|name| root.join(name))
        .ok_or_else(|| io::Error::other(format!("no file has the name {}", paged.file)))
}

/// Some blocks of one file, all in the same segment.
struct Piece {
    paged: PagedFile,
    first: BlockNumber,
    count: BlockNumber,
}

fn pieces(paged: PagedFile) -> impl Iterator<Item = Piece> {
    let step = BLOCKS_PER_REQUEST_MAX as BlockNumber;
    const {
        assert!(
            BLOCKS_PER_SEGMENT.is_multiple_of(BLOCKS_PER_REQUEST_MAX as u32),
            "a request never spans two segment files"
        )
    };
    (0..paged.blocks).step_by(BLOCKS_PER_REQUEST_MAX).map(move |first| Piece {
        paged,
        first,
        count: step.min(paged.blocks - first),
    })
}

async fn fetch(
    root: PathBuf,
    major: Major,
    piece: Piece,
    pages: Arc<dyn PageSource>,
    base_lsn: types::Lsn,
) -> anyhow::Result<()> {
    let blocks: Vec<BlockNumber> = (piece.first..piece.first + piece.count).collect();
    let content: Bytes = pages.get_pages(piece.paged.source, &blocks, base_lsn).await?;

    let path = segment_path(&root, major, &piece.paged, piece.first / BLOCKS_PER_SEGMENT)?;
    let offset = u64::from(piece.first % BLOCKS_PER_SEGMENT) * BLOCK_SIZE as u64;
    wire::task::spawn_blocking(move || -> anyhow::Result<()> {
        let file = fs::OpenOptions::new().write(true).open(&path)?;
        file.write_all_at(&content, offset)
            .with_context(|| format!("cannot write {}", path.display()))
    })
    .await?
}
