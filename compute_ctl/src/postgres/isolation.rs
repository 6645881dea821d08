//! Keeps programs that a superuser's SQL starts away from other computes, and from the cluster's
//! keys, as far as the kernel allows.
//!
//! - Started by root, each compute has a group of its own (`owner`), which guards files and memory.
//!   [`separate`] adds what groups do not: shared memory, mounts and signals.
//! - Started by another user, everything belongs to that one user. Then a [`Sandbox`] hides the
//!   cluster's directories. Containers and some distributions forbid this to users.
//!
//! `confinement` adds what separates projects.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use libc::{MS_NODEV, MS_NOSUID, MS_REC, MS_SLAVE};

use crate::postgres::socket_filter;

/// `struct landlock_ruleset_attr`, linux/landlock.h.
#[repr(C)]
struct Ruleset {
    handled_access_fs: u64,
    handled_access_net: u64,
    scoped: u64,
}

/// `struct landlock_net_port_attr`.
#[repr(C)]
struct PortRule {
    allowed_access: u64,
    port: u64,
}

/// `LANDLOCK_ACCESS_NET_BIND_TCP`. Linux 6.7 and later.
const BIND_TCP: u64 = 1;
/// `LANDLOCK_RULE_NET_PORT`
const RULE_NET_PORT: libc::c_int = 2;
/// `LANDLOCK_SCOPE_SIGNAL`: no signals to processes outside. Linux 6.12 and later.
const SCOPE_SIGNAL: u64 = 1 << 1;
/// linux/mount.h
const OPEN_TREE_CLONE: libc::c_int = 1;
const MOVE_MOUNT_F_EMPTY_PATH: libc::c_int = 4;
/// linux/fcntl.h
const AT_RECURSIVE: libc::c_int = 0x8000;

fn check(result: impl Into<i64>) -> io::Result<i64> {
    Some(result.into()).filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}

fn mount_empty(at: &CStr, options: &CStr) -> io::Result<i64> {
    // SAFETY: strings that outlive the call.
    check(unsafe {
        libc::mount(
            c"varve".as_ptr(),
            at.as_ptr(),
            c"tmpfs".as_ptr(),
            MS_NOSUID | MS_NODEV,
            options.as_ptr().cast(),
        )
    })
}

/// Restricts this process and its descendants to signalling each other. Older kernels do not
/// support this, which is not an error.
fn restrict_signals() {
    let ruleset = Ruleset { handled_access_fs: 0, handled_access_net: 0, scoped: SCOPE_SIGNAL };
    // SAFETY: a structure that outlives the call, with its size.
    unsafe {
        let rules = libc::syscall(
            libc::SYS_landlock_create_ruleset,
            &raw const ruleset,
            size_of::<Ruleset>(),
            0,
        );
        if rules >= 0 {
            libc::syscall(libc::SYS_landlock_restrict_self, rules, 0);
            libc::close(rules as libc::c_int);
        }
    }
}

/// Rules that forbid binding any TCP port but `port`.
fn port_rules(port: u16) -> io::Result<OwnedFd> {
    let ruleset = Ruleset { handled_access_fs: 0, handled_access_net: BIND_TCP, scoped: 0 };
    let rule = PortRule { allowed_access: BIND_TCP, port: port.into() };
    // SAFETY: structures that outlive the calls, and a descriptor that was just made.
    unsafe {
        let size = size_of::<Ruleset>();
        let made = libc::syscall(libc::SYS_landlock_create_ruleset, &raw const ruleset, size, 0);
        let rules = OwnedFd::from_raw_fd(check(made)? as libc::c_int);
        check(libc::syscall(libc::SYS_landlock_add_rule, made, RULE_NET_PORT, &raw const rule, 0))?;
        Ok(rules)
    }
}

/// Whether the kernel has what [`restrict_ports`] needs; if not, why.
pub fn can_restrict_ports() -> Result<(), String> {
    port_rules(0).map(drop).map_err(|error| {
        format!("it needs Linux 6.7 or later, with Landlock switched on ({error})")
    })
}

/// Keeps `command` and its descendants from binding any TCP port but `port`. They also gain no
/// rights from programs that set their user id.
pub fn restrict_ports(command: &mut Command, port: u16) {
    // SAFETY: system calls alone, which touch nothing of the parent's.
    unsafe {
        command.pre_exec(move || {
            let rules = port_rules(port)?;
            check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64))?;
            check(libc::syscall(libc::SYS_landlock_restrict_self, rules.as_raw_fd(), 0))?;
            socket_filter::refuse_other_kinds()
        });
    }
}

/// Keeps `command` and its descendants from connecting to other servers over the network.
pub fn cut_off(command: &mut Command) {
    // SAFETY: system calls alone, which touch nothing of the parent's.
    unsafe {
        command.pre_exec(|| {
            check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64))?;
            socket_filter::refuse_connections()
        });
    }
}

/// Keeps the descriptors that this process has inherited from `command`. A script that starts Varve
/// may have left any file open. Linux before 5.11 cannot do this.
pub fn withhold_descriptors(command: &mut Command) {
    // SAFETY: one system call, which touches nothing of the parent's.
    unsafe {
        command.pre_exec(|| {
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC);
            Ok(())
        });
    }
}

/// Separates a new root process from other computes, before it changes its user. Steps that the
/// system refuses are skipped.
///
/// It makes system calls only, so it may be called between fork and exec.
pub fn separate() {
    // SAFETY: constants.
    unsafe {
        // With slave mounts, the machine's mounts and unmounts propagate to this process, but not
        // the other way round. Where that is impossible, as in a chroot, nothing is mounted,
        // because the mount would affect the whole machine.
        if libc::unshare(libc::CLONE_NEWNS) == 0
            && libc::mount(
                std::ptr::null(),
                c"/".as_ptr(),
                std::ptr::null(),
                MS_REC | MS_SLAVE,
                std::ptr::null(),
            ) == 0
        {
            // Parallel queries leave rows there, in files that the computes' common user can read.
            let _ = mount_empty(c"/dev/shm", c"mode=1777");
        }

        libc::unshare(libc::CLONE_NEWIPC);
    }
    restrict_signals();
}

/// A view of the file system in which some directories are hidden. Chosen directories inside them
/// stay visible.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// Each path has a slot for its descriptor, since nothing may be allocated between fork and
    /// exec.
    visible: Vec<(CString, i64)>,
    hidden: Vec<CString>,
    /// Directories between a hidden one and a visible one in it, outermost first.
    between: Vec<CString>,
    /// Files that tell the kernel which user and group this process has in the sandbox, the same as
    /// outside, and what to write into them.
    id_maps: [(&'static CStr, String); 3],
}

impl Sandbox {
    /// Hides the directories `hidden`, except for `visible`. All of them must exist.
    pub fn new(visible: &[&Path], hidden: &[PathBuf]) -> io::Result<Sandbox> {
        let text = |path: &Path| CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from);
        let visible =
            visible.iter().map(|path| path.canonicalize()).collect::<io::Result<Vec<_>>>()?;
        let hidden =
            hidden.iter().map(|path| path.canonicalize()).collect::<io::Result<Vec<_>>>()?;

        let is_inside_another =
            |path: &PathBuf| hidden.iter().any(|other| other != path && path.starts_with(other));
        let outermost: Vec<&PathBuf> =
            hidden.iter().filter(|path| !is_inside_another(path)).collect();

        let is_hidden = |path: &Path| {
            outermost.iter().any(|hidden| path != *hidden && path.starts_with(hidden))
        };
        let between: BTreeSet<&Path> = visible
            .iter()
            .flat_map(|path| path.ancestors().take_while(|path| is_hidden(path)))
            .collect();

        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        Ok(Sandbox {
            hidden: outermost.into_iter().map(|path| text(path)).collect::<io::Result<_>>()?,
            between: between.into_iter().map(text).collect::<io::Result<_>>()?,
            visible: visible.iter().map(|path| Ok((text(path)?, -1))).collect::<io::Result<_>>()?,
            id_maps: [
                (c"/proc/self/setgroups", "deny".into()),
                (c"/proc/self/uid_map", format!("{uid} {uid} 1")),
                (c"/proc/self/gid_map", format!("{gid} {gid} 1")),
            ],
        })
    }

    /// Makes `command` run in the sandbox. If the system forbids that, the command fails to start.
    pub fn confine(mut self, command: &mut Command) {
        // SAFETY: between fork and exec only system calls are made, with strings built earlier.
        unsafe { command.pre_exec(move || self.enter()) };
    }

    /// Runs `command` in the sandbox, and returns the reason if that fails.
    pub fn try_run(self, mut command: Command) -> Result<(), String> {
        self.confine(&mut command);
        let status =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
        status
            .map_err(|error| error.to_string())
            .and_then(|status| if status.success() { Ok(()) } else { Err(status.to_string()) })
    }

    fn enter(&mut self) -> io::Result<()> {
        // SAFETY: strings that outlive each call, and descriptors that were just made.
        unsafe {
            check(libc::unshare(libc::CLONE_NEWUSER | libc::CLONE_NEWNS | libc::CLONE_NEWIPC))?;
            for (file, content) in &self.id_maps {
                let file = check(libc::open(file.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC))?
                    as libc::c_int;
                check(libc::write(file, content.as_ptr().cast(), content.len()) as i64)?;
                libc::close(file);
            }

            // Clone the visible trees before their parents are hidden, and attach them afterwards.
            let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC | AT_RECURSIVE;
            for (path, tree) in &mut self.visible {
                *tree = check(libc::syscall(
                    libc::SYS_open_tree,
                    libc::AT_FDCWD,
                    path.as_ptr(),
                    flags,
                ))?;
            }

            for directory in &self.hidden {
                mount_empty(directory, c"mode=0755,size=64k")?;
            }
            for directory in &self.between {
                check(libc::mkdir(directory.as_ptr(), 0o755))?;
            }

            for (path, tree) in &self.visible {
                check(libc::syscall(
                    libc::SYS_move_mount,
                    *tree,
                    c"".as_ptr(),
                    libc::AT_FDCWD,
                    path.as_ptr(),
                    MOVE_MOUNT_F_EMPTY_PATH,
                ))?;
            }

            // Some systems have no such directory.
            let _ = mount_empty(c"/dev/shm", c"mode=1777");
        }
        restrict_signals();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, chown};

    use super::*;

    /// H-D14, for clusters that were not started as root.
    #[test]
    fn a_sandbox_shows_its_own_directory_and_no_keys() {
        let dir = tempfile::Builder::new()
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .tempdir()
            .unwrap();
        let cluster = dir.path().join("cluster");
        let visible = cluster.join("endpoint-a/local");
        let logs = cluster.join("endpoint-a/postgres-log");
        [&visible, &logs].iter().for_each(|path| fs::create_dir_all(path).unwrap());
        let files = [cluster.join("auth.key"), visible.join("own"), dir.path().join("outside")];
        files.iter().for_each(|file| fs::write(file, "x").unwrap());

        // Nothing can be hidden from root, so a test that runs as root switches to another user.
        let own = fs::metadata("/proc/self").unwrap().uid();
        let nobody = 65_534;
        let uid = if own == 0 { nobody } else { own };
        let mut sandbox =
            Sandbox::new(&[&visible, &logs], &[cluster.clone(), cluster.join("endpoint-a")])
                .unwrap();
        if own == 0 {
            [&cluster, &cluster.join("endpoint-a"), &visible]
                .iter()
                .for_each(|path| chown(path, Some(nobody), Some(nobody)).unwrap());
            (sandbox.id_maps[1].1, sandbox.id_maps[2].1) =
                (format!("{nobody} {nobody} 1"), format!("{nobody} {nobody} 1"));
        }

        let run = |script: &str| {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]).current_dir("/");
            if own == 0 {
                command.uid(uid).gid(uid);
                // After a change of user, a process's files in /proc belong to root until it runs a
                // program, and the sandbox writes some.
                // SAFETY: a plain system call.
                unsafe {
                    command.pre_exec(|| check(libc::prctl(libc::PR_SET_DUMPABLE, 1)).map(drop))
                };
            }
            sandbox.clone().try_run(command)
        };

        run("true").expect("this test needs a system that lets users make namespaces");
        let [key, own_file, outside] = files.map(|file| file.display().to_string());

        run(&format!(
            "test -e {own_file} && test -e {outside} && test $(id -u) = {uid} && touch \
             {own_file}-new"
        ))
        .unwrap();
        run(&format!("test -d {}", logs.display())).unwrap();

        assert!(run(&format!("test -e {key}")).is_err());
        assert!(run(&format!("ls /proc/{}/root/", std::process::id())).is_err());
        assert!(visible.join("own-new").exists() && Path::new(&key).exists());
    }
}
