//! How a figure is taken and shown: Varve and its peer take turns on a quiet machine, and the table
//! has the median and the range of each.

use std::cell::RefCell;
use std::path::PathBuf;

use tokio::runtime::Runtime;

use crate::Size;
use crate::cpu::wait_until_quiet;
use crate::profile::Recording;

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
    /// It takes no more CPU time for a transaction than the peer.
    NoMoreCpu,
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

/// What one run of transactions shows.
#[derive(Clone, Copy)]
pub struct Run {
    /// Transactions a second.
    pub rate: f64,
    /// The time that all CPUs together work for one of them, the client's included.
    pub cpu_microseconds: f64,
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
    /// The lines of the tables that have further columns.
    own_tables: RefCell<Vec<String>>,
}

impl Bench {
    pub fn new(size: Size, profiles: Option<PathBuf>) -> Bench {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (title, rows, own_tables) = Default::default();
        Bench { size, runtime, profiles, title, rows, own_tables }
    }

    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Adds a row. `varve` and `peer` get the number of the round and return their figure, which
    /// they take in [`Bench::measure`].
    pub fn compare(
        &self,
        work: Work,
        varve: impl FnMut(usize) -> f64,
        peer: impl FnMut(usize) -> f64,
    ) {
        let row = row(&work, &self.alternate(&work, varve, peer), None);
        eprintln!("{row}");
        self.rows.borrow_mut().push(row);
    }

    /// Begins a table for the rows of [`Bench::compare_runs`].
    pub fn begin_cpu_table(&self, title: &str) {
        eprintln!("{title}");
        self.own_tables.borrow_mut().push(format!(
            "\n{title}\n\n| work | Varve | beside it | | ratio | CPU µs, Varve | CPU µs beside \
             it | goal | |\n|---|---|---|---|---|---|---|---|---|"
        ));
    }

    /// Begins a table for the rows of [`Bench::add_with_cost`].
    pub fn begin_cost_table(&self, title: &str) {
        self.title.replace(title.into());
        self.own_tables.borrow_mut().push(format!(
            "\n{title}, in one run\n\n| work | Varve | beside it | | ratio | goal | | requests | \
             MB fetched |\n|---|---|---|---|---|---|---|---|---|"
        ));
    }

    /// Adds a row with Varve's and the peer's figure of one run, and with the requests and bytes
    /// that the run has cost.
    pub fn add_with_cost(&self, work: &Work, figures: (f64, f64), cost: Option<(u64, u64)>) {
        let cost = cost
            .map_or("|".into(), |(requests, bytes)| format!("{requests} | {}", bytes / 1_000_000));
        let row = format!("{} {cost} |", row(work, &[figures], None));
        eprintln!("{row}");
        self.own_tables.borrow_mut().push(row);
    }

    /// As [`Bench::compare`], with the CPU time of a transaction.
    pub fn compare_runs(
        &self,
        work: Work,
        varve: impl FnMut(usize) -> Run,
        peer: impl FnMut(usize) -> Run,
    ) {
        let runs = self.alternate(&work, varve, peer);
        let pairs = |figure: fn(&Run) -> f64| -> Vec<(f64, f64)> {
            runs.iter().map(|(ours, peer)| (figure(ours), figure(peer))).collect()
        };
        let row = row(&work, &pairs(|run| run.rate), Some(&pairs(|run| run.cpu_microseconds)));
        eprintln!("{row}");
        self.own_tables.borrow_mut().push(row);
    }

    fn alternate<T>(
        &self,
        work: &Work,
        mut varve: impl FnMut(usize) -> T,
        mut peer: impl FnMut(usize) -> T,
    ) -> Vec<(T, T)> {
        let round = |number| {
            self.title.replace(format!("{}: Varve", work.name));
            let ours = varve(number);
            self.title.replace(format!("{}: {}", work.name, work.peer));
            (ours, peer(number))
        };
        (0..self.size.rounds).map(round).collect()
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
        let own_tables = self.own_tables.borrow();
        if !rows.is_empty() || !own_tables.is_empty() {
            let rounds = self.size.rounds;
            println!("\nMedians of {rounds} alternating runs, with the lowest and the highest.");
        }
        if !rows.is_empty() {
            println!("\n| work | Varve | beside it | | ratio | goal | |");
            println!("|---|---|---|---|---|---|---|");
        }
        rows.iter().chain(&*own_tables).for_each(|line| println!("{line}"));
    }
}

/// `figures` are Varve's and the peer's of each round, and so are the `cpu_times`.
fn row(work: &Work, figures: &[(f64, f64)], cpu_times: Option<&[(f64, f64)]>) -> String {
    let ours = Spread::of(figures.iter().map(|(ours, _)| *ours));
    let peer = Spread::of(figures.iter().map(|(_, peer)| *peer));
    let ratio = Spread::of(figures.iter().map(|(ours, peer)| ours / peer));

    let (goal, is_met) = match work.goal {
        Goal::AtMost(limit) => (format!("≤ {}", number(limit)), ours.median <= limit),
        Goal::AtLeast(limit) => (format!("≥ {}", number(limit)), ours.median >= limit),
        Goal::RatioAtMost(limit) => (format!("ratio ≤ {limit}"), ratio.median <= limit),
        Goal::RatioAtLeast(limit) => (format!("ratio ≥ {limit}"), ratio.median >= limit),
        Goal::NoMoreCpu => {
            let ratios = cpu_times.into_iter().flatten().map(|(ours, peer)| ours / peer);
            ("no more CPU".to_owned(), Spread::of(ratios).median <= 1.0)
        }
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
    let cpu = cpu_times.map_or(String::new(), |times| {
        let ours = Spread::of(times.iter().map(|(ours, _)| *ours));
        let peer = Spread::of(times.iter().map(|(_, peer)| *peer));
        format!(" {} | {} |", number(ours.median), number(peer.median))
    });
    format!("| {}, {} | {ours} | {beside} |{cpu} {goal} | {verdict} |", work.name, work.unit)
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
        if self.lowest == self.highest {
            return f.write_str(&number(self.median));
        }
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
