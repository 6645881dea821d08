//! Answers what the kernel asks about the mount.
//!
//! Settings and the reasons for them were measured: writeback cache, requests of 1 MiB, 256 of them
//! in the background, no OPEN and FLUSH messages. The kernel may cache names, and their absence,
//! for a day, since every change of a name goes through the kernel.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request,
    SecurityContext, SetAttr, StatxMask, TimeOrNow, Whence, WriteFlags,
};
use futures::future::OptionFuture;
use pagefs::{Inode, Object, ROOT, TABLESPACES_DIRECTORY, Tree, TreeError};
use tokio::runtime::Handle;

use super::cost;
use super::evictor::Evictor;
use super::files::{DIRECTORY_MODE, Files, nanoseconds, now};
use super::health::{Health, RequiredReply};
use super::kept_files::KeptFiles;
use super::kernel;
use super::mounted_file::MountedFile;
use super::reader::{REQUEST_LEN_MAX, Reader};
use super::size_limit;
use super::store::Store;
use crate::endpoint::backpressure::Backpressure;
use crate::postgres::postmaster;
use crate::replication::old_wal::OldWal;

/// How long the kernel may remember what it was told: for ever, in effect.
const TTL: Duration = Duration::from_secs(86_400);
/// Reads that the kernel makes ahead of need, and pages that it writes back. With the default of 12
/// a bitmap scan waits for its own prefetching.
const BACKGROUND_MAX: u16 = 256;
/// Writes at lower offsets are never slowed down.
const DELAYED_FROM: u64 = 256 << 10;
/// The inode of a segment of old WAL is this plus its number. Such a file is in no listing.
const FIRST_WAL_INODE: Inode = 1 << 62;

/// The file system of one mount.
pub struct PageFs {
    /// Names and files.
    pub files: Arc<Files>,
    /// What the files share.
    pub store: Arc<Store>,
    /// Whether to answer at all.
    pub health: Arc<Health>,
    /// Answers reads.
    pub reader: Reader,
    /// Says when writes have to wait for evictions.
    pub evictor: Arc<Evictor>,
    /// Says when they have to wait for the safekeepers.
    pub backpressure: Arc<Backpressure>,
    /// Files of which the next compute must know; `None` for a replica, whose slots end with it.
    pub kept: Option<Arc<KeptFiles>>,
    /// The WAL to which links in a primary's `pg_wal` lead.
    pub old_wal: Arc<OnceLock<Arc<OldWal>>>,
    /// Runs the answers that have to wait.
    pub runtime: Handle,
    /// Owner of all files.
    pub uid: u32,
    /// Their group.
    pub gid: u32,
}

thread_local! {
    static IS_FLUSHER: () = kernel::mark_thread_as_flusher();
}

fn errno(error: TreeError) -> Errno {
    match error {
        TreeError::NotFound => Errno::ENOENT,
        TreeError::Exists => Errno::EEXIST,
        TreeError::NotDirectory => Errno::ENOTDIR,
        TreeError::IsDirectory => Errno::EISDIR,
        TreeError::NotEmpty => Errno::ENOTEMPTY,
    }
}

fn text(name: &OsStr) -> Result<&str, Errno> {
    name.to_str().ok_or(Errno::EILSEQ)
}

/// The name that a request wants to remove, if Postgres or this process asks. An `rm -r` of the
/// local directory comes through the mount as well. It would take rows away under a running
/// Postgres, and drop slots and settings for good (hazard H-D45).
fn name_to_remove<'a>(request: &Request, name: &'a OsStr) -> Result<&'a str, Errno> {
    if postmaster::is_ours(request.pid()) { text(name) } else { Err(Errno::EPERM) }
}

/// How long the kernel may remember `attr`. In a full branch it must ask before each write.
fn ttl(store: &Store, attr: &FileAttr) -> Duration {
    if attr.kind == FileType::RegularFile && store.size.is_full() { Duration::ZERO } else { TTL }
}

fn reply_attr(store: &Store, result: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match result {
        Ok(attr) => reply.attr(&ttl(store, &attr), &attr),
        Err(errno) => reply.error(errno),
    }
}

fn reply_entry(store: &Store, result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(attr) => reply.entry(&ttl(store, &attr), &attr, Generation(0)),
        Err(errno) => reply.error(errno),
    }
}

fn reply_empty<T>(result: Result<T, Errno>, reply: ReplyEmpty) {
    match result {
        Ok(_) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

impl PageFs {
    /// The file with this number, unless the mount has been stopped.
    fn file(&self, inode: INodeNo) -> Result<Arc<MountedFile>, Errno> {
        IS_FLUSHER.with(|()| ());
        if self.health.is_stopped() {
            return Err(Errno::EIO);
        }

        match self.files.read().node(inode.0).map(|node| &node.object) {
            Some(Object::File(file)) => Ok(file.clone()),
            Some(_) => Err(Errno::EISDIR),
            None => Err(Errno::ENOENT),
        }
    }

    /// As [`PageFs::file`], for requests that must succeed.
    fn file_to_change(&self, inode: INodeNo) -> io::Result<Arc<MountedFile>> {
        self.file(inode).map_err(|errno| io::Error::from_raw_os_error(errno.into()))
    }

    /// The number of the segment of old WAL that has this inode, if one has.
    fn wal_segment(&self, inode: Inode) -> Option<(&Arc<OldWal>, u64)> {
        let number = inode.checked_sub(FIRST_WAL_INODE)?;
        let old_wal = self.old_wal.get()?;
        old_wal.is_linked(number).then_some((old_wal, number))
    }

    fn attributes(&self, tree: &Tree<Arc<MountedFile>>, inode: Inode) -> Result<FileAttr, Errno> {
        if let Some((old_wal, _)) = self.wal_segment(inode) {
            let size = old_wal.segment_size.into();
            return Ok(self.attr(inode, FileType::RegularFile, size, 0o400, now()));
        }

        let node = tree.node(inode).ok_or(Errno::ENOENT)?;
        let (kind, size) = match &node.object {
            Object::Directory => (FileType::Directory, 0),
            Object::File(file) => (FileType::RegularFile, file.contents().size()),
            Object::Link(target) => (FileType::Symlink, target.len() as u64),
        };
        Ok(self.attr(inode, kind, size, node.mode, node.modified))
    }

    fn attr(&self, inode: Inode, kind: FileType, size: u64, perm: u16, modified: u64) -> FileAttr {
        let time = UNIX_EPOCH + Duration::from_nanos(modified);
        FileAttr {
            ino: INodeNo(inode),
            size,
            blocks: size.div_ceil(512),
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            kind,
            perm,
            nlink: if kind == FileType::Directory { 2 } else { 1 },
            uid: self.uid,
            gid: self.gid,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }

    /// Makes `name`, of which the kernel then knows.
    fn add(
        &self,
        parent: INodeNo,
        name: &OsStr,
        object: Object<Arc<MountedFile>>,
        mode: Mode,
    ) -> Result<FileAttr, Errno> {
        let mut tree = self.files.write();
        let inode = tree.add(parent.0, text(name)?, object, mode.bits(), now()).map_err(errno)?;
        tree.remember(inode);
        self.attributes(&tree, inode)
    }

    /// `CREATE TABLESPACE` makes a link `pg_tblspc/OID` to a directory of the user's choice. It
    /// gets one that leads into the mount instead (hazard H-P9): see [`TABLESPACES_DIRECTORY`].
    fn add_tablespace(
        &self,
        parent: INodeNo,
        name: &OsStr,
        location: &Path,
    ) -> Result<FileAttr, Errno> {
        let oid = text(name)?;
        let is_number = !oid.is_empty() && oid.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number || self.files.read().resolve("pg_tblspc") != Some(parent.0) {
            return Err(Errno::EPERM);
        }

        let own = format!("{TABLESPACES_DIRECTORY}/{oid}");
        let version = pgformat::layout::tablespace_directory(self.files.major);
        let path = format!("{own}/{version}");
        self.files
            .write()
            .add_path(&path, Object::Directory, DIRECTORY_MODE, DIRECTORY_MODE, now())
            .map_err(errno)?;

        let target = self.health.mountpoint().join(own).to_str().ok_or(Errno::EILSEQ)?.to_owned();
        let attr = self.add(parent, name, Object::Link(target), Mode::from_bits_truncate(0o777))?;

        // Postgres has made this directory in the user's location. Left there, it would mark the
        // location as in use, for later computes as well.
        let leftover = location.join(version);
        self.runtime.spawn_blocking(move || std::fs::remove_dir(leftover));
        Ok(attr)
    }

    fn set_attributes(
        &self,
        inode: INodeNo,
        mode: Option<Mode>,
        modified: Option<TimeOrNow>,
    ) -> Result<FileAttr, Errno> {
        let mut tree = self.files.write();
        if let Some(node) = tree.node_mut(inode.0) {
            node.mode = mode.map_or(node.mode, |mode| mode.bits());
            node.modified = match modified {
                Some(TimeOrNow::SpecificTime(time)) => nanoseconds(time),
                Some(TimeOrNow::Now) => now(),
                None => node.modified,
            };
        }
        self.attributes(&tree, inode.0)
    }

    /// The keeper of files, if it must keep a change of `name` in `parent` before that is answered.
    fn keeper(&self, parent: INodeNo, name: &OsStr) -> Option<Arc<KeptFiles>> {
        self.kept.as_ref().filter(|kept| kept.has(parent.0, name)).cloned()
    }

    /// Answers a change of `name` in `parent`: at once, or when it is kept.
    fn reply_change<T>(
        &self,
        parent: INodeNo,
        name: &OsStr,
        result: Result<T, Errno>,
        reply: ReplyEmpty,
    ) {
        let keeper = if result.is_ok() { self.keeper(parent, name) } else { None };
        let Some(keeper) = keeper else { return reply_empty(result, reply) };

        cost::spawn(&self.runtime, async move {
            keeper.keep(parent.0).await;
            reply.ok();
        });
    }
}

impl Filesystem for PageFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Postgres relies on a file's size right after writing. Without this flag the kernel would
        // ask this process, which learns of writes later.
        let needed = InitFlags::FUSE_WRITEBACK_CACHE;
        config
            .add_capabilities(needed)
            .map_err(|_| io::Error::other("this kernel's FUSE has no writeback cache"))?;

        let wanted = InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_EXPLICIT_INVAL_DATA
            | InitFlags::FUSE_NO_OPEN_SUPPORT;
        let offered = wanted & config.capabilities();
        let set = config.add_capabilities(offered).is_ok()
            && config.set_max_write(REQUEST_LEN_MAX).is_ok()
            && config.set_max_background(BACKGROUND_MAX).is_ok()
            && config.set_congestion_threshold(BACKGROUND_MAX).is_ok();
        if set { Ok(()) } else { Err(io::Error::other("the FUSE library refuses our settings")) }
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut tree = self.files.write();
        let found = name.to_str().and_then(|name| tree.lookup(parent.0, name));
        if let Some(inode) = found {
            tree.remember(inode);
            return reply_entry(&self.store, self.attributes(&tree, inode), reply);
        }

        if parent.0 == ROOT
            && let Some((old_wal, name)) = self.old_wal.get().zip(name.to_str())
            && let Some(number) = old_wal.number(name)
        {
            // The kernel does not remember this error, so the segment can be linked later.
            let attributes = self.attributes(&tree, FIRST_WAL_INODE + number);
            return reply_entry(&self.store, attributes, reply);
        }

        // Inode 0: "no such name, and you may remember that". Postgres asks for absent forks again
        // and again.
        reply.entry(&TTL, &self.attr(0, FileType::RegularFile, 0, 0, 0), Generation(0));
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        let forgotten = self.files.write().forget(inode.0, lookups);
        // Dropped after the lock is released: this may delete a large local file.
        drop(forgotten);
    }

    fn getattr(&self, request: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = self.attributes(&self.files.read(), inode.0);
        let pid = request.pid();
        if self.store.size.is_full()
            && let Ok(attr) = attributes
            && let Some(origin) = self.file(inode).ok().and_then(|file| file.relation())
            && !size_limit::is_harmless(pid, attr.size)
        {
            let store = self.store.clone();
            self.runtime.spawn_blocking(move || {
                let is_refused = store.size.refuses_caller(pid, origin.file, origin.segment);
                reply_attr(&store, if is_refused { Err(Errno::ENOSPC) } else { Ok(attr) }, reply);
            });
            return;
        }
        reply_attr(&self.store, attributes, reply);
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, mtime, .. } = changes;
        if uid.is_some_and(|uid| uid != self.uid) || gid.is_some_and(|gid| gid != self.gid) {
            return reply.error(Errno::EPERM);
        }

        let mut reply = reply;
        if let Some(size) = size {
            let required = RequiredReply::new(
                reply,
                &self.health,
                format!("setting the size of inode {inode} to {size} failed"),
            );
            match self.file_to_change(inode).and_then(|file| file.resize(size)) {
                Ok(()) => reply = required.into_reply(),
                Err(error) => return required.fail(&error),
            }
        }

        reply_attr(&self.store, self.set_attributes(inode, mode, mtime), reply);
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        match self.files.read().node(inode.0).map(|node| &node.object) {
            Some(Object::Link(target)) => reply.data(target.as_bytes()),
            _ => reply.error(Errno::EINVAL),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply_entry(&self.store, self.add(parent, name, Object::Directory, mode), reply);
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply_entry(&self.store, self.add_tablespace(parent, name, target), reply);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = name_to_remove(request, name)
            .and_then(|name| self.files.write().remove_file(parent.0, name).map_err(errno));
        self.reply_change(parent, name, removed, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed = name_to_remove(request, name)
            .and_then(|name| self.files.write().remove_directory(parent.0, name).map_err(errno));
        reply_empty(removed, reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let renamed = || {
            let name = text(name)?;
            let new_name = text(new_name)?;
            let mut tree = self.files.write();
            if flags == RenameFlags::RENAME_NOREPLACE
                && tree.lookup(new_parent.0, new_name).is_some()
            {
                return Err(Errno::EEXIST);
            }
            if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() {
                return Err(Errno::EINVAL);
            }

            tree.rename(parent.0, name, new_parent.0, new_name).map_err(errno)
        };

        self.reply_change(new_parent, new_name, renamed(), reply);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let file = self.files.create(parent.0, &name.to_string_lossy(), &self.store);
        let attr = match self.add(parent, name, Object::File(file), mode) {
            Ok(attr) => attr,
            Err(errno) => return reply.error(errno),
        };

        let ttl = ttl(&self.store, &attr);
        let created = move || {
            reply.created(&ttl, &attr, Generation(0), FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE)
        };
        let Some(keeper) = self.keeper(parent, name) else { return created() };
        cost::spawn(&self.runtime, async move {
            keeper.keep(parent.0).await;
            created();
        });
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // This tells the kernel to send no more OPEN messages, which saves 16 of the 19 messages
        // that a new backend costs.
        reply.error(Errno::ENOSYS);
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let range = offset..offset.saturating_add(size.into());
        if let Some((old_wal, number)) = self.wal_segment(inode.0) {
            return self.reader.read_wal(request.pid(), old_wal.clone(), number, range, reply);
        }
        match self.file(inode) {
            Ok(file) => self.reader.read(request.pid(), &file, range, reply),
            Err(errno) => reply.error(errno),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let required = RequiredReply::new(
            reply,
            &self.health,
            format!("writing {} bytes at {offset} of inode {inode} failed", data.len()),
        );
        self.store.cache.count_write();
        let written = self.file_to_change(inode).and_then(|file| file.write(offset, data));
        let (reply, has_grown) = match written {
            Ok(has_grown) => (required.into_reply(), has_grown),
            Err(error) => return required.fail(&error),
        };

        // Closing a file waits for its writes, so small files such as pg_control are not delayed.
        let len = data.len() as u32;
        if offset < DELAYED_FROM {
            return reply.written(len);
        }
        let turn = self.backpressure.admit(len.into(), self.evictor.disk());
        let delay = if has_grown { self.evictor.write_delay() } else { None };
        if turn.is_none() && delay.is_none() {
            return reply.written(len);
        }

        let file = self.file(inode).ok();
        let evictor = self.evictor.clone();
        let backpressure = self.backpressure.clone();
        cost::spawn(&self.runtime, async move {
            let waiting = file.as_deref().zip(delay);
            let room = waiting.map(|(file, delay)| evictor.await_room(len.into(), file, delay));
            let quorum = turn.map(|turn| backpressure.wait(turn, || evictor.disk()));
            tokio::join!(OptionFuture::from(room), OptionFuture::from(quorum));
            reply.written(len);
        });
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let keeps_size = mode == FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if !keeps_size && !mode.is_empty() {
            return reply.error(Errno::EOPNOTSUPP);
        }

        let range = offset..offset.saturating_add(length);
        let allocated =
            self.file(inode).and_then(|file| file.allocate(range, keeps_size).map_err(Errno::from));
        reply_empty(allocated, reply);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        // Local bytes do not outlive this process.
        reply.error(Errno::ENOSYS);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let tree = self.files.read();
        let entries = match tree.entries(inode.0, offset) {
            Ok(entries) => entries,
            Err(error) => return reply.error(errno(error)),
        };

        // The kernel resolves `.` and `..` itself; only their names and kinds matter.
        let dots = [(1, "."), (2, "..")].into_iter().filter(|(place, _)| *place > offset);
        let mut is_full = dots
            .into_iter()
            .any(|(place, name)| reply.add(INodeNo(ROOT), place, FileType::Directory, name));
        for entry in entries {
            if is_full {
                break;
            }
            let kind = match tree.node(entry.inode).map(|node| &node.object) {
                Some(Object::Directory) => FileType::Directory,
                Some(Object::Link(_)) => FileType::Symlink,
                Some(Object::File(_)) | None => FileType::RegularFile,
            };
            is_full = reply.add(INodeNo(entry.inode), entry.place, kind, entry.name);
        }

        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.store.reserve.status() {
            Ok(disk) => reply.statfs(
                disk.f_blocks,
                disk.f_bfree,
                disk.f_bavail,
                disk.f_files,
                disk.f_ffree,
                disk.f_bsize as u32,
                disk.f_namemax as u32,
                disk.f_frsize as u32,
            ),
            Err(error) => reply.error(error.into()),
        }
    }

    // The following requests are not supported. Without an explicit answer the library would log a
    // warning each time. The kernel remembers `ENOSYS`.

    fn statx(
        &self,
        _: &Request,
        _: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn lseek(&self, _: &Request, _: INodeNo, _: FileHandle, _: u64, _: Whence, reply: ReplyLseek) {
        reply.error(Errno::ENOSYS);
    }
}
