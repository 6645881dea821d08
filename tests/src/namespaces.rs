//! Networks of a test's own. Making them needs root.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Runs `ip`, `nft` or `tc` in this thread's network.
pub fn run_network_tool(command: &[&str]) -> Result<(), String> {
    check(Command::new(command[0]).args(&command[1..]))
}

fn check(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| {
        format!("cannot run {command:?} ({error}): install nftables and iproute2")
    })?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)))
    }
}

/// Leaves the machine's network for a new one, which all later threads and children of this thread
/// share.
pub fn isolate() -> Result<(), String> {
    // SAFETY: a plain system call that touches no memory of ours.
    if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
        return Err(format!("run it as root ({})", std::io::Error::last_os_error()));
    }
    run_network_tool(&["ip", "link", "set", "lo", "up"])?;

    // If a tool or a kernel module is missing, this shows it before the first fault.
    run_network_tool(&[
        "nft",
        "table inet trial { chain input { type filter hook input priority 0; }; }; delete table \
         inet trial",
    ])
}

/// Does `work` in a new network, on a runtime whose threads are all in it.
pub fn in_own_network(work: impl Future<Output = ()>) {
    isolate().unwrap_or_else(|reason| panic!("this needs a network of its own: {reason}"));
    tokio::runtime::Runtime::new().expect("a runtime").block_on(Box::pin(work));
}

/// The network of one host. It ends when this is dropped and no process is left in it.
pub struct Namespace(File);

impl Namespace {
    /// Makes a namespace, connected by a veth pair to the bridge `lan` of this thread's network.
    /// The end at the bridge is called `cable`.
    pub fn plug_in(cable: &str, address: &str) -> Namespace {
        let made = std::thread::spawn(|| {
            isolate()
                .map(|()| File::open("/proc/thread-self/ns/net").expect("this thread's network"))
        });
        let namespace = Namespace(made.join().expect("a thread").expect("a network"));

        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.0.as_raw_fd());
        run_network_tool(&[
            "ip", "link", "add", cable, "up", "master", "lan", "type", "veth", "peer", "eth0",
            "netns", &path,
        ])
        .expect("a cable");

        namespace.run(&["ip", "address", "add", &format!("{address}/24"), "dev", "eth0"]);
        namespace.run(&["ip", "link", "set", "eth0", "up"]);
        namespace
    }

    /// Lets `command` run in this network.
    pub fn enter(&self, command: &mut Command) {
        let fd = self.0.as_raw_fd();
        // SAFETY: setns is async-signal-safe, and the descriptor is open until the child runs its
        // program.
        unsafe {
            command.pre_exec(move || {
                if libc::setns(fd, libc::CLONE_NEWNET) == 0 {
                    Ok(())
                } else {
                    Err(std::io::Error::last_os_error())
                }
            })
        };
    }

    /// Does `work` on a thread in this network. The programs that it starts stay there.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let entering = || {
            // SAFETY: a plain system call on a descriptor that `self` owns.
            let outcome = unsafe { libc::setns(self.0.as_raw_fd(), libc::CLONE_NEWNET) };
            assert_eq!(outcome, 0, "{}", std::io::Error::last_os_error());
            work()
        };
        let outcome = std::thread::scope(|scope| scope.spawn(entering).join());
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs `ip` or `nft` there.
    pub fn run(&self, arguments: &[&str]) {
        let mut command = Command::new(arguments[0]);
        self.enter(command.args(&arguments[1..]));
        check(&mut command).expect("a change of the network");
    }
}
