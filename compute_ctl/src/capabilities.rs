//! The capabilities of this process. Root lacks some of them in a container.

/// One of Linux's capabilities: its name without `CAP_`, and its number.
pub type Capability = (&'static str, u32);

/// Lets root send signals to the processes of Postgres.
pub const KILL: Capability = ("KILL", 5);
/// Lets root mount, and make namespaces.
pub const SYS_ADMIN: Capability = ("SYS_ADMIN", 21);
/// Without one of these, root cannot run Postgres as another user.
const FOR_ROOT: [Capability; 5] =
    [("CHOWN", 0), ("DAC_OVERRIDE", 1), ("FOWNER", 3), ("SETGID", 6), ("SETUID", 7)];

/// Whether this process is known to lack it.
pub fn lacks((_, number): Capability) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    effective.is_some_and(|bits| bits & (1 << number) == 0)
}

/// Fails if this process is root's, and cannot run Postgres as another user.
pub fn check_root() -> anyhow::Result<()> {
    let missing = Vec::from_iter(FOR_ROOT.into_iter().filter(|own| lacks(*own)).map(|own| own.0));
    anyhow::ensure!(
        missing.is_empty() || !rustix::process::geteuid().is_root(),
        "root runs Postgres as another user, and lacks these capabilities for that: {}. Give it \
         those and KILL, or run Varve as an ordinary user",
        missing.join(", ")
    );
    Ok(())
}
