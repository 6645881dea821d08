//! Seccomp filters for sockets: one against the kinds that answer TCP clients and that Landlock's
//! rules for ports do not cover (hazard H-V1), and one against connections to other servers (hazard
//! H-I2).
//!
//! A filter holds for the process that installs it and its descendants, which must have
//! `no_new_privs`. Installing one is a single system call, so it may be done between fork and exec.

use std::io;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};

/// `AUDIT_ARCH_…`, linux/audit.h. Another architecture has other numbers for its system calls.
const ARCHITECTURE: Option<u32> = if cfg!(target_arch = "x86_64") {
    Some(0xc000_003e)
} else if cfg!(all(target_arch = "aarch64", target_endian = "little")) {
    Some(0xc000_00b7)
} else {
    None
};
/// The system calls of x32 begin here.
const FIRST_OF_X32: u32 = 0x4000_0000;
const AF_SMC: u32 = 43;
const IPPROTO_SMC: u32 = 256;

/// Offsets in `struct seccomp_data`.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const FAMILY_AT: u32 = 16;
/// The protocol of `socket`, and the length of the address of `connect`.
const THIRD_ARGUMENT_AT: u32 = 32;

const ALLOW: sock_filter = statement(BPF_RET | BPF_K, libc::SECCOMP_RET_ALLOW);
const REFUSE: sock_filter =
    statement(BPF_RET | BPF_K, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32);

const fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

const fn load(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

/// Skips `jt` statements if its test holds, and `jf` otherwise.
const fn jump(test: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { jt, jf, ..statement(BPF_JMP | test | BPF_K, k) }
}

/// Refuses the kinds of sockets that Landlock does not cover.
pub fn refuse_other_kinds() -> io::Result<()> {
    let Some(architecture) = ARCHITECTURE else { return Ok(()) };
    install(&mut [
        load(ARCHITECTURE_AT),
        jump(BPF_JEQ, architecture, 0, 10),
        load(NUMBER_AT),
        jump(BPF_JGE, FIRST_OF_X32, 8, 0),
        // io_uring makes sockets without a system call.
        jump(BPF_JEQ, libc::SYS_io_uring_setup as u32, 7, 0),
        jump(BPF_JEQ, libc::SYS_socket as u32, 0, 5),
        load(FAMILY_AT),
        jump(BPF_JEQ, AF_SMC, 4, 0),
        load(THIRD_ARGUMENT_AT),
        jump(BPF_JEQ, IPPROTO_SMC, 2, 0),
        jump(BPF_JEQ, libc::IPPROTO_MPTCP as u32, 1, 0),
        ALLOW,
        REFUSE,
    ])
}

/// Refuses to connect to anything but a Unix socket. Landlock could do that only from Linux 6.7 on.
///
/// A filter cannot read an address, so this one goes by its length. That stops every library, and
/// no program that was written to get past it.
pub fn refuse_connections() -> io::Result<()> {
    install(&mut [
        load(NUMBER_AT),
        jump(BPF_JEQ, libc::SYS_connect as u32, 0, 2),
        load(THIRD_ARGUMENT_AT),
        jump(BPF_JEQ, size_of::<libc::sockaddr_un>() as u32, 0, 1),
        ALLOW,
        REFUSE,
    ])
}

fn install(statements: &mut [sock_filter]) -> io::Result<()> {
    let program =
        libc::sock_fprog { len: statements.len() as u16, filter: statements.as_mut_ptr() };
    // Without this flag some kernels would slow the process down, against speculative execution.
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: a program that outlives the call.
    match unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_is_allowed_and_multipath_tcp_is_not() {
        // The filter counts for the thread that installs it.
        let errors = std::thread::spawn(|| {
            // SAFETY: a plain system call.
            unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64) };
            refuse_other_kinds().unwrap();
            [0, libc::IPPROTO_MPTCP].map(|protocol| {
                // SAFETY: a plain system call.
                let socket = unsafe { libc::socket(libc::AF_INET, libc::SOCK_STREAM, protocol) };
                (socket < 0).then(|| io::Error::last_os_error().raw_os_error()).flatten()
            })
        });
        assert_eq!(errors.join().unwrap(), [None, Some(libc::EPERM)]);
    }
}
