//! Puts distance between hosts. Not every kernel has `tc netem`, so their packets pass a thread
//! that holds each one back. That thread takes some processor time for each packet.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::namespaces::Namespace;

const TUN: &str = "/dev/net/tun";
const DEVICE: &str = "far";
/// As large as the packets that a network card is given to split.
const PACKET_BYTES_MAX: usize = 65_000;
/// Longest that the thread takes to notice that it is not needed any more.
const STOP_INTERVAL: Duration = Duration::from_millis(200);

/// Whether this machine has what a [`Delay`] needs. A container may not.
pub fn can_delay() -> bool {
    File::options().read(true).write(true).open(TUN).is_ok()
}

/// Delays all packets between some hosts until it is dropped. Their devices and routes go with it.
pub struct Delay {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Delay {
    /// Adds `round_trip` to each round trip between two of the `hosts`.
    pub(crate) fn start(hosts: &[(Ipv4Addr, &Namespace)], round_trip: Duration) -> Delay {
        let devices: Vec<(Ipv4Addr, File)> =
            hosts.iter().map(|(address, network)| (*address, network.within(open_tun))).collect();
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = is_stopped.clone();
        let thread = std::thread::Builder::new().name("delay".into());
        let thread = thread.spawn(move || forward(&devices, round_trip / 2, &stop));

        for (own, network) in hosts {
            let mtu = PACKET_BYTES_MAX.to_string();
            network.run(&["ip", "link", "set", DEVICE, "up", "mtu", &mtu]);
            for (other, _) in hosts.iter().filter(|(other, _)| other != own) {
                let own = own.to_string();
                let other = other.to_string();
                network.run(&["ip", "route", "add", &other, "dev", DEVICE, "src", &own]);
            }
        }
        Delay { is_stopped, thread: Some(thread.expect("a thread")) }
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Makes the device in this thread's network.
fn open_tun() -> File {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let tun = options.open(TUN).expect("a kernel with TUN devices");

    // A `struct ifreq`: the name in 16 bytes, and then the flags.
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[16..18].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: this request reads and writes one `struct ifreq`.
    let outcome = unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(outcome, 0, "{}", std::io::Error::last_os_error());
    tun
}

fn forward(devices: &[(Ipv4Addr, File)], delay: Duration, is_stopped: &AtomicBool) {
    // SAFETY: a plain system call. By default the kernel may wake a thread 50 µs late.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
    let watch = |(_, tun): &(_, File)| libc::pollfd {
        fd: tun.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    let mut watched: Vec<libc::pollfd> = devices.iter().map(watch).collect();
    let mut held: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut buffer = vec![0; PACKET_BYTES_MAX];

    while !is_stopped.load(Ordering::Relaxed) {
        let wait = held.front().map_or(STOP_INTERVAL, |(due, _)| *due - Instant::now());
        let wait = libc::timespec { tv_sec: 0, tv_nsec: wait.subsec_nanos().into() };
        let count = watched.len() as libc::nfds_t;
        // SAFETY: the list has `count` entries, and the devices outlive the call.
        unsafe { libc::ppoll(watched.as_mut_ptr(), count, &wait, std::ptr::null()) };

        for ((_, tun), _) in devices.iter().zip(&watched).filter(|(_, poll)| poll.revents != 0) {
            if let Ok(len) = (&*tun).read(&mut buffer) {
                held.push_back((Instant::now() + delay, buffer[..len].to_vec()));
            }
        }

        while let Some((_, packet)) = held.pop_front_if(|(due, _)| *due <= Instant::now()) {
            // These bytes of an IPv4 header are the destination. Other packets are dropped.
            let is_for = |address: &Ipv4Addr| packet.get(16..20) == Some(&address.octets());
            if let Some((_, tun)) = devices.iter().find(|(address, _)| is_for(address)) {
                let _ = (&*tun).write(&packet);
            }
        }
    }
}
