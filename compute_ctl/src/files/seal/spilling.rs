//! Moves the unlogged tables of a seal to scratch objects, without a compute (hazards H-S35,
//! H-S36). The node does that when its disk is short.
//!
//! The directory is locked only for the last two of these steps, so a start never waits for the
//! object store. If a start has taken the seal meanwhile, the new objects are garbage.
//!
//! # Crash story
//! 1. The objects are stored. If the seal never names them, the next round or the next primary
//!    deletes them.
//! 2. `next` and then the seal are replaced durably. Each is right without the other.
//! 3. The pages become holes, which the new checksums expect. If they have not, the next round or
//!    the next start makes them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pagefs::{ScratchId, Seal, UnloggedFile};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use types::Term;
use wire::cache::disk_space;
use wire::durable_file;
use wire::scratch::{ScratchRequest, ids_of_seal};
use wire::task::spawn_blocking;

use super::{NEXT, SEAL, TERM, UNLOGGED, read};

/// The size of an object.
const OBJECT_BYTES: usize = 8 << 20;
/// Objects that are stored at the same time.
const PUTS_MAX: usize = 4;
/// The most that one round spills. With a large seal it is more, since each round writes that.
const ROUND_BYTES: u64 = 64 << 20;
const ROUND_BYTES_FOR_SEAL_BYTE: u64 = 16;

/// Spills some of the unlogged tables that are sealed in `dir`: at most about `bytes`, and only
/// while their objects have less than `quota`. `ask` makes a request to the object store. Returns
/// whether it has made room, which it does not beside a start that has the seal.
pub async fn spill<F: Future<Output = anyhow::Result<Bytes>>>(
    dir: PathBuf,
    bytes: u64,
    quota: u64,
    ask: impl Fn(ScratchRequest) -> F,
) -> anyhow::Result<bool> {
    let Some(round) = spawn_blocking(move || Round::begin(dir, bytes, quota)).await?? else {
        return Ok(false);
    };
    let sweep =
        ScratchRequest::Sweep { before: ids_of_seal(round.term).end, needed: round.needed.clone() };
    let round = Arc::new(Mutex::new(round));
    let objects = stream::try_unfold(round.clone(), async |round| {
        let packing = round.clone();
        let put = spawn_blocking(move || packing.lock().pack()).await??;
        anyhow::Ok(put.map(|put| (put, round)))
    });
    let mut objects = pin!(objects.peekable());
    if objects.as_mut().peek().await.is_none() {
        return Ok(false);
    }

    ask(sweep.clone()).await?;
    let puts = objects.map(|put| async { ask(put?).await });
    puts.buffer_unordered(PUTS_MAX).try_collect::<Vec<_>>().await?;
    let has_ended = spawn_blocking(move || round.lock().end()).await??;
    if !has_ended {
        ask(sweep).await?;
    }
    Ok(has_ended)
}

/// The bytes of the scratch objects that the seal in `dir` names, if it can be read. Blocks on
/// the disk.
pub fn spilled_bytes(dir: &Path) -> Option<u64> {
    Some(read(Some(dir), SEAL).ok()?.objects().into_values().map(u64::from).sum())
}

/// Makes holes of the remote ranges of the `file` at `path`.
pub fn free(path: &Path, file: &UnloggedFile) -> io::Result<()> {
    let opened = File::options().write(true).open(path)?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    // The first lies beyond the end, and only shows whether the file system can.
    let beyond = opened.metadata()?.len();
    for hole in std::iter::once(&(beyond..beyond + 1)).chain(&file.remote) {
        fallocate(&opened, flags, hole.start, hole.end - hole.start)?;
    }
    Ok(())
}

/// One change of a seal.
struct Round {
    dir: PathBuf,
    term: Term,
    /// The seal as it was found.
    found: Seal,
    /// The objects that it or `next` names.
    needed: BTreeSet<ScratchId>,
    /// Its files, once the objects that were packed so far are stored.
    files: Vec<UnloggedFile>,
    /// The indexes of those that may still have local pages, the largest last.
    to_pack: Vec<usize>,
    bytes_left: u64,
}

impl Round {
    fn begin(dir: PathBuf, bytes: u64, quota: u64) -> anyhow::Result<Option<Round>> {
        let Some(_lock) = try_lock(&dir) else { return Ok(None) };
        let Ok(found) = read(Some(&dir), SEAL) else { return Ok(None) };
        free_all(&dir, &found.unlogged)?;

        let objects = found.objects();
        let spilled: u64 = objects.values().copied().map(u64::from).sum();
        ensure!(spilled < quota, "its scratch objects have {} MiB, their limit", spilled >> 20);
        let seal_len = fs::metadata(dir.join(SEAL))?.len();
        ensure!(
            disk_space(&dir)?.free > 2 * seal_len + (1 << 20),
            "the disk is too full to note where the pages go"
        );

        let of_next = read(Some(&dir), NEXT).map(|next| next.objects()).unwrap_or_default();
        // The computes of earlier versions, which leave no term, are long gone.
        let term = fs::read_to_string(dir.join(TERM)).ok().and_then(|term| term.parse().ok());
        let mut to_pack = Vec::from_iter(0..found.unlogged.len());
        to_pack.sort_by_key(|index| found.unlogged[*index].size);
        let most = ROUND_BYTES.max(ROUND_BYTES_FOR_SEAL_BYTE * seal_len);
        Ok(Some(Round {
            dir,
            term: Term(term.unwrap_or(0)),
            needed: objects.into_keys().chain(of_next.into_keys()).collect(),
            files: found.unlogged.clone(),
            found,
            to_pack,
            bytes_left: bytes.min(most).min(quota - spilled),
        }))
    }

    /// The request that stores the next object, if there is one.
    fn pack(&mut self) -> anyhow::Result<Option<ScratchRequest>> {
        let object = Arc::new(rand::random_range(ids_of_seal(self.term)));
        let goal = self.bytes_left.min(OBJECT_BYTES as u64) as usize;
        let mut bytes = Vec::new();
        let mut packed = Vec::new();
        while bytes.len() < goal
            && let Some(&index) = self.to_pack.last()
        {
            let file = &mut self.files[index];
            let spilling = File::open(path_of(&self.dir, index)).and_then(|local| {
                let read = |pages: &mut [u8], offset| local.read_exact_at(pages, offset);
                file.spill((&object, &mut bytes), goal, local.metadata()?.len(), read)
            });
            match spilling {
                // A start has taken the files.
                Err(_) if !self.dir.join(SEAL).exists() => return Ok(None),
                spilled => spilled.with_context(|| format!("cannot read {}", file.path))?,
            }
            packed.push(index);
            self.to_pack.pop_if(|_| bytes.len() < goal);
        }

        for index in packed {
            let own = self.files[index].extents.iter_mut().filter(|one| one.object == object);
            own.for_each(|extent| extent.object_len = bytes.len() as u32);
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes.len() as u64);
        Ok((!bytes.is_empty()).then(|| ScratchRequest::Put { id: *object, bytes: bytes.into() }))
    }

    /// Frees the pages, whose objects are stored. Returns false if the seal is no longer the same.
    fn end(&self) -> anyhow::Result<bool> {
        let Some(locked) = try_lock(&self.dir) else { return Ok(false) };
        if !read(Some(&self.dir), SEAL).is_ok_and(|seal| seal == self.found) {
            return Ok(false);
        }

        let next = read(Some(&self.dir), NEXT).ok().map(|next| (NEXT, next));
        for (name, seal) in next.into_iter().chain([(SEAL, self.found.clone())]) {
            let bytes = Seal { unlogged: self.files.clone(), ..seal }.encode();
            durable_file::replace(&self.dir, name, &bytes).context("cannot replace its seal")?;
        }
        free_all(&self.dir, &self.files)?;
        // The node measures a seal again when its directory has changed.
        locked.set_modified(SystemTime::now())?;
        Ok(true)
    }
}

fn try_lock(dir: &Path) -> Option<File> {
    File::open(dir).ok().filter(|opened| opened.try_lock().is_ok())
}

fn path_of(dir: &Path, index: usize) -> PathBuf {
    dir.join(UNLOGGED).join(index.to_string())
}

fn free_all(dir: &Path, files: &[UnloggedFile]) -> anyhow::Result<()> {
    for (index, file) in files.iter().enumerate() {
        let path = path_of(dir, index);
        free(&path, file).with_context(|| format!("cannot free pages of {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
