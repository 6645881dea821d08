//! Shows how far long work has come.

use std::cell::Cell;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::cli::warn;

/// How often the progress is told while there is no bar.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// A bar while bytes are copied and there is a terminal, and otherwise a line now and then.
pub struct Display {
    bar: ProgressBar,
    line_at: Cell<Instant>,
}

impl Display {
    /// Shows nothing yet.
    pub fn new() -> anyhow::Result<Display> {
        let template = "{wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left";
        Ok(Display {
            bar: ProgressBar::hidden().with_style(ProgressStyle::with_template(template)?),
            line_at: Cell::new(Instant::now() + LINE_INTERVAL / 10),
        })
    }

    /// Takes the bar away while something else is printed.
    pub fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Prints a line above the bar.
    pub fn say(&self, line: &str) {
        self.suspend(|| warn(line));
    }

    /// `line` says the same in words.
    pub fn update(&self, copied_bytes: u64, total_bytes: u64, line: &str) {
        let bar = &self.bar;
        let now = Instant::now();
        if copied_bytes < total_bytes {
            if bar.is_hidden() {
                bar.reset();
                // What was copied before does not count for the rate.
                bar.update(|state| state.set_pos(copied_bytes));
                bar.reset_eta();
                bar.set_draw_target(ProgressDrawTarget::stderr());
            }
            bar.set_length(total_bytes);
            bar.set_position(copied_bytes);
        } else {
            bar.finish_and_clear();
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }

        if !bar.is_hidden() {
            self.line_at.set(now + LINE_INTERVAL / 10);
        } else if now > self.line_at.get() {
            warn(line);
            self.line_at.set(now + LINE_INTERVAL);
        }
    }
}
