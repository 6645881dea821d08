//! How busy the machine is.

use std::time::{Duration, Instant};

/// The machine counts as quiet when it has used at most one tick of CPU time in this time.
const QUIET: Duration = Duration::from_millis(150);
/// Longest wait for the machine to become quiet.
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);
/// The unit of `/proc/stat`.
const TICK: Duration = Duration::from_millis(10);
/// Columns there.
const IDLE: usize = 3;
const WAITING_FOR_DISK: usize = 4;
const STOLEN: usize = 7;

/// The number of CPUs, and the sum of their ticks in each column of `/proc/stat`.
fn ticks() -> (usize, Vec<u64>) {
    let stat = std::fs::read_to_string("/proc/stat").expect("the kernel's statistics");
    let cpus = stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
    (cpus, stat.split_whitespace().skip(1).map_while(|ticks| ticks.parse().ok()).collect())
}

/// Waits until no CPU works or waits for a disk.
pub fn wait_until_quiet() {
    let busy = || {
        let (_, ticks) = ticks();
        ticks[..STOLEN].iter().sum::<u64>() - ticks[IDLE]
    };

    let deadline = Instant::now() + QUIET_TIMEOUT;
    loop {
        let before = busy();
        std::thread::sleep(QUIET);
        if busy() <= before + 1 {
            return;
        }
        if Instant::now() > deadline {
            return eprintln!(
                "The machine does not get quiet: the next figure may be worse than it should be."
            );
        }
    }
}

/// Waits for `time`, and returns how many CPUs have worked on average. It goes by the time that
/// they were idle, which the kernel measures; busy time is only sampled.
pub fn busy_during(time: Duration) -> f64 {
    let unused = |ticks: &[u64]| ticks[IDLE] + ticks[WAITING_FOR_DISK] + ticks[STOLEN];
    let (cpus, before) = ticks();
    let start = Instant::now();
    std::thread::sleep(time);

    let unused = TICK * unused(&ticks().1).saturating_sub(unused(&before)) as u32;
    (cpus as f64 - unused.div_duration_f64(start.elapsed())).max(0.0)
}

/// The CPU time that the threads of a process have taken.
pub fn time_of(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten();
    let nanoseconds = threads.filter_map(|thread| {
        let figures = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        figures.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanoseconds.sum())
}
