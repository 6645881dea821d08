//! How a figure is taken and shown: Varve and its peer take turns on a quiet machine, and the table
//! has the median and the range of each.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;

use crate::Size;
use crate::profile::Recording;

/// The machine counts as quiet when it has used at most one tick of CPU time, 10 ms, in this time.
const QUIET: Duration = Duration::from_millis(150);
/// Longest wait for the machine to become quiet.
const QUIET_TIMEOUT: Duration = Duration::from_secs(30);

/// What Varve aims for.
#[derive(Clone, Copy)]
pub enum Goal {
    /// Its figure is at most this.
    AtMost(f64),
    /// Its figure is at least this.
    AtLeast(f64),
    /// Its figure, divided by the peer's, is at most this.
    RatioAtMost(f64),
    /// Its figure, divided by the peer's, is at least this.
    RatioAtLeast(f64),
    /// It has none: the figure is only stated.
    None,
}

/// What one row of the table is about.
pub struct Work {
    pub name: String,
    /// The unit of both figures.
    pub unit: &'static str,
    /// What is measured beside Varve.
    pub peer: &'static str,
    pub goal: Goal,
}

/// Takes figures, and keeps them for the table.
pub struct Bench {
    pub size: Size,
    /// One thread, so that a client adds no hand-over of its own to a latency.
    runtime: Runtime,
    /// Where CPU profiles go, if they are wanted.
    profiles: Option<PathBuf>,
    /// Names what is being measured.
    title: RefCell<String>,
    rows: RefCell<Vec<String>>,
}

impl Bench {
    pub fn new(size: Size, profiles: Option<PathBuf>) -> Bench {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        Bench { size, runtime, profiles, title: RefCell::default(), rows: RefCell::default() }
    }

    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Adds a row. `varve` and `peer` get the number of the round and return their figure, which
    /// they take in [`Bench::measure`].
    pub fn compare(
        &self,
        work: Work,
        mut varve: impl FnMut(usize) -> f64,
        mut peer: impl FnMut(usize) -> f64,
    ) {
        let round = |number| {
            self.title.replace(format!("{}: Varve", work.name));
            let ours = varve(number);
            self.title.replace(format!("{}: {}", work.name, work.peer));
            (ours, peer(number))
        };

        let figures: Vec<(f64, f64)> = (0..self.size.rounds).map(round).collect();
        let row = row(&work, &figures);
        eprintln!("{row}");
        self.rows.borrow_mut().push(row);
    }

    /// Adds a row for a figure that has no peer.
    pub fn state(
        &self,
        name: String,
        unit: &'static str,
        goal: Goal,
        varve: impl FnMut(usize) -> f64,
    ) {
        self.compare(Work { name, unit, peer: "", goal }, varve, |_| 1.0);
    }

    /// Does `work` once the machine is quiet: what one side has left to do in the background must
    /// not slow the other down.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        self.await_quiet();
        self.measure_at_once(work)
    }

    /// Waits until the machine has nothing else to do.
    pub fn await_quiet(&self) {
        if self.size.wants_quiet {
            wait_until_quiet();
        }
    }

    /// As [`Bench::measure`], without the wait: for work that is meant to overlap with background
    /// activity.
    pub fn measure_at_once<T>(&self, work: impl FnOnce() -> T) -> T {
        let recording =
            self.profiles.as_ref().map(|dir| Recording::start(dir, &self.title.borrow()));
        let outcome = work();
        if let Some(recording) = recording {
            recording.report();
        }
        outcome
    }

    /// Prints all rows, in Markdown.
    pub fn print(&self) {
        let rows = self.rows.borrow();
        if !rows.is_empty() {
            println!(
                "\nMedians of {} alternating runs, with the lowest and the highest.\n",
                self.size.rounds
            );
            println!(
                "| work | Varve | beside it | | ratio | goal | \
                 |\n|---|---|---|---|---|---|---|\n{}",
                rows.join("\n")
            );
        }
    }
}

/// `figures` are Varve's and the peer's of each round.
fn row(work: &Work, figures: &[(f64, f64)]) -> String {
    let ours = Spread::of(figures.iter().map(|(ours, _)| *ours));
    let peer = Spread::of(figures.iter().map(|(_, peer)| *peer));
    let ratio = Spread::of(figures.iter().map(|(ours, peer)| ours / peer));

    let (goal, is_met) = match work.goal {
        Goal::AtMost(limit) => (format!("≤ {}", number(limit)), ours.median <= limit),
        Goal::AtLeast(limit) => (format!("≥ {}", number(limit)), ours.median >= limit),
        Goal::RatioAtMost(limit) => (format!("ratio ≤ {limit}"), ratio.median <= limit),
        Goal::RatioAtLeast(limit) => (format!("ratio ≥ {limit}"), ratio.median >= limit),
        Goal::None => (String::new(), true),
    };

    let verdict = match is_met {
        _ if goal.is_empty() => "",
        true => "met",
        false => "**missed**",
    };
    let beside = match work.peer {
        "" => "| |".to_owned(),
        name => format!("{name} | {peer} | {ratio}"),
    };
    format!("| {}, {} | {ours} | {beside} | {goal} | {verdict} |", work.name, work.unit)
}

struct Spread {
    lowest: f64,
    median: f64,
    highest: f64,
}

impl Spread {
    fn of(figures: impl Iterator<Item = f64>) -> Spread {
        let mut figures: Vec<f64> = figures.collect();
        figures.sort_by(f64::total_cmp);
        Spread {
            lowest: figures[0],
            median: figures[figures.len() / 2],
            highest: figures[figures.len() - 1],
        }
    }
}

impl std::fmt::Display for Spread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({}–{})", number(self.median), number(self.lowest), number(self.highest))
    }
}

/// Formats a figure with only as many digits as are meaningful on a noisy machine.
fn number(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        ..10_000.0 => format!("{value:.0}"),
        _ => format!("{:.0}", (value / 100.0).round() * 100.0),
    }
}

fn wait_until_quiet() {
    let deadline = Instant::now() + QUIET_TIMEOUT;
    loop {
        let before = busy_ticks();
        std::thread::sleep(QUIET);
        if busy_ticks() <= before + 1 {
            return;
        }
        if Instant::now() > deadline {
            return eprintln!(
                "The machine does not get quiet: the next figure may be worse than it should be."
            );
        }
    }
}

/// Time of all CPUs in which they worked or waited for a disk.
fn busy_ticks() -> u64 {
    const IDLE: usize = 3;
    let stat = std::fs::read_to_string("/proc/stat").expect("the kernel's statistics");
    let columns = stat.split_whitespace().skip(1).take(7).enumerate();
    columns
        .filter(|(column, _)| *column != IDLE)
        .filter_map(|(_, ticks)| ticks.parse::<u64>().ok())
        .sum()
}
