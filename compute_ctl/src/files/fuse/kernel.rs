//! What a mount needs from the kernel besides its messages: ending connections, the read-ahead
//! window, limits.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{
    Resource, Rlimit, configure_io_flusher_behavior, geteuid, getrlimit, setrlimit,
};

use crate::capabilities;

/// How far the kernel reads ahead of a file's reader, in KiB. The default of 128 makes cold scans
/// five to nine times slower at 2 ms of latency, and FUSE's INIT message cannot raise it (measured;
/// 4096 gains little over this, since `reader` reads ahead as well).
const READ_AHEAD_KB: &str = "1024";

/// Whether this process has what mounting FUSE takes; if not, why. Only [`try_mount`] tells whether
/// the system allows it.
pub fn available() -> Result<(), String> {
    std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
        .map_err(|error| format!("/dev/fuse cannot be opened: {error}"))?;

    if geteuid().is_root() {
        let lack = "mounting needs the capability SYS_ADMIN, which this process lacks";
        return if capabilities::lacks(capabilities::SYS_ADMIN) {
            Err(lack.into())
        } else {
            Ok(())
        };
    }

    let helper = Command::new("fusermount3")
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    helper.map(|_| ()).map_err(|error| {
        format!("mounting without root needs fusermount3, which cannot be run: {error}")
    })
}

/// Mounts an empty file system below `directory` and takes it away again, to see whether the system
/// allows it. AppArmor, for one, may let `fusermount3` run and keep it out of most folders (Ubuntu
/// since 25.04).
pub fn try_mount(directory: &Path) -> Result<(), String> {
    struct Nothing;
    impl fuser::Filesystem for Nothing {}

    let mountpoint = directory.join("fuse-test");
    let mounted = std::fs::create_dir_all(&mountpoint).and_then(|()| {
        let session =
            fuser::Session::new(Nothing, &mountpoint, &fuser::Config::default())?.spawn()?;
        session.umount_and_join()
    });
    let _ = std::fs::remove_dir(&mountpoint);

    mounted.map_err(|error| {
        format!(
            "the system refuses to mount below {}: {}",
            directory.display(),
            error.to_string().trim()
        )
    })
}

/// Ends the FUSE connection behind `mountpoint`: everything under way and everything later gets an
/// error. Only root may do that: else it returns `false`.
///
/// The mount itself stays if a process has files open in it, so that the process does not find the
/// empty directory below.
pub fn abort_connection(mountpoint: &Path) -> bool {
    // A forced unmount aborts the connection first, then fails with EBUSY if the mount is in use.
    !matches!(
        unmount(mountpoint, UnmountFlags::FORCE | UnmountFlags::NOFOLLOW),
        Err(error) if error != rustix::io::Errno::BUSY
    )
}

/// Waits until the kernel has written all that it holds back to the mount.
///
/// No signal ends that wait, so it happens in a thread that has none of the process's descriptors.
/// If the process is killed meanwhile, the connection is closed all the same, which ends the wait.
pub fn sync_mount(mountpoint: &Path) -> io::Result<()> {
    let mountpoint = mountpoint.to_owned();
    let syncing = std::thread::Builder::new().spawn(move || {
        // SAFETY: this closes only the new thread's copies, or fails and closes nothing. The thread
        // uses no descriptor from before.
        unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
        Ok(rustix::fs::syncfs(std::fs::File::open(mountpoint)?)?)
    });
    syncing?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Takes a mount away whose process is gone. A live one is left alone.
pub fn remove_dead_mount(mountpoint: &Path) -> io::Result<()> {
    // Not `metadata`: the kernel remembers that, and would answer it without asking the process.
    while let Err(error) = std::fs::read_dir(mountpoint) {
        let is_dead =
            [libc::ENOTCONN, libc::ECONNABORTED].map(Some).contains(&error.raw_os_error());
        if !is_dead {
            return Ok(());
        }

        if unmount(mountpoint, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).is_err() {
            let status = Command::new("fusermount3")
                .args(["-u", "-z", "--"])
                .arg(mountpoint)
                .stderr(Stdio::null())
                .status()?;
            if !status.success() {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Lets the kernel read further ahead in the new mount. Must happen before files are opened.
pub fn raise_read_ahead(mountpoint: &Path) {
    let raised = std::fs::metadata(mountpoint).and_then(|metadata| {
        let device =
            format!("{}:{}", rustix::fs::major(metadata.dev()), rustix::fs::minor(metadata.dev()));
        std::fs::write(format!("/sys/class/bdi/{device}/read_ahead_kb"), READ_AHEAD_KB)
    });
    if let Err(error) = raised {
        tracing::warn!(
            %error,
            "the kernel's read-ahead stays at its default: cold scans are somewhat slower"
        );
    }
}

/// Raises the number of files that this process may open to what it is allowed, and returns it.
pub fn raise_open_files() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok() {
        maximum
    } else {
        current
    }
    .unwrap_or(1 << 20)
}

/// Tells the kernel that this thread writes back dirty pages. Otherwise the thread could deadlock,
/// waiting for memory that only its own writeback would free.
pub fn mark_thread_as_flusher() {
    // It fails without the privilege, and there is no other way.
    let _ = configure_io_flusher_behavior(true);
}
