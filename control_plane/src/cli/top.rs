//! `varve top`

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use control::postgres::top::{self, Cost, RunningSession, StatementCost};

use crate::cli::database_role::printable;
use crate::cli::replica::Which;
use crate::cli::{
    Options, Session, from_word, path_among, print, print_json, print_table, warn, word,
};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
/// How much of a statement a table shows.
const QUERY_CHARS_MAX: usize = 80;

/// Options of `varve top`.
#[derive(Args)]
pub struct Top {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// Sort statements by the time of all calls or of one, by their calls, or by the pages they
    /// read.
    #[arg(long, value_name = "total|mean|calls|reads", default_value = "total")]
    #[arg(value_parser = from_word::<Cost>)]
    sort: Cost,
    /// How many statements, up to 1000.
    #[arg(long, short = 'n', default_value_t = 10)]
    limit: u32,
    /// Do not shorten statements.
    #[arg(long)]
    full: bool,
    /// Repeat every 2 seconds until interrupted. That keeps the endpoint awake.
    #[arg(long, short)]
    watch: bool,
    /// First forget the costs of all statements so far.
    #[arg(long)]
    reset: bool,
}

impl Top {
    /// Prints what the endpoint spends its time on.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let path = path_among("endpoints", &options.branch(&self.branch))? + "/top";
        let which = self.which.kind().query();
        if self.reset {
            session.wait(session.api.post::<bool>(&format!("{path}/reset?{which}"), &()))?;
        }
        let query = [("sort", word(self.sort)), ("limit", self.limit.to_string())];
        loop {
            let top: top::Top =
                session.wait(session.api.get(&format!("{path}?{which}"), &query))?;
            if options.json {
                print_json(&top)?
            } else {
                self.show(&top)?
            }
            if !self.watch {
                return Ok(());
            }
            std::thread::sleep(WATCH_INTERVAL);
        }
    }

    fn show(&self, top: &top::Top) -> anyhow::Result<()> {
        if self.watch {
            print(if std::io::stdout().is_terminal() { CLEAR_SCREEN } else { "" })?;
        }
        match &top.warning {
            Some(warning) => warn(warning),
            None if top.statements.is_empty() => print("No statement has been counted yet.")?,
            None => {
                let header = [
                    "SHARE",
                    "TOTAL",
                    "CALLS",
                    "MEAN",
                    "ROWS",
                    "READS",
                    "DATABASE",
                    "ROLE",
                    "STATEMENT",
                ];
                print_table(
                    &header,
                    &Vec::from_iter(top.statements.iter().map(|one| self.cost(one))),
                )?;
            }
        }
        if top.running.is_empty() {
            return print("\nNothing runs now.");
        }
        print("")?;
        let header = ["ID", "FOR", "STATE", "DATABASE", "ROLE", "STATEMENT"];
        print_table(
            &header,
            &Vec::from_iter(top.running.iter().map(|one| self.session(one, &top.running))),
        )
    }

    fn cost(&self, one: &StatementCost) -> Vec<String> {
        vec![
            format!("{:.0}%", 100.0 * one.share),
            time(one.total_millis),
            one.calls.to_string(),
            time(one.mean_millis),
            one.rows.to_string(),
            one.blocks_read.to_string(),
            printable(&one.database),
            printable(&one.role),
            self.text(&one.query),
        ]
    }

    fn session(&self, one: &RunningSession, all: &[RunningSession]) -> Vec<String> {
        let name =
            |pid: &u32| if *pid == 0 { "a prepared transaction".into() } else { pid.to_string() };
        let mut state = match (&one.blocked_by[..], &one.waits_for) {
            ([], None) => one.state.clone(),
            ([], Some(event)) => format!("waits for {event}"),
            ([only], _) => format!("blocked by {}", name(only)),
            ([first, others @ ..], _) => {
                format!("blocked by {} and {} more", name(first), others.len())
            }
        };
        match all.iter().filter(|other| other.blocked_by.contains(&one.pid)).count() {
            0 => {}
            1 => state += ", blocks 1 session",
            count => state += &format!(", blocks {count} sessions"),
        }
        vec![
            one.pid.to_string(),
            time(one.seconds * 1e3),
            state,
            printable(&one.database),
            printable(&one.role),
            self.text(&one.query),
        ]
    }

    fn text(&self, query: &str) -> String {
        let line = printable(&Vec::from_iter(query.split_whitespace()).join(" "));
        match line.char_indices().nth(QUERY_CHARS_MAX) {
            Some((end, _)) if !self.full => format!("{}…", &line[..end]),
            _ => line,
        }
    }
}

fn time(millis: f64) -> String {
    match millis {
        ..10.0 => format!("{millis:.2} ms"),
        ..1e3 => format!("{millis:.0} ms"),
        ..6e5 => format!("{:.1} s", millis / 1e3),
        _ => format!("{:.0} min", millis / 6e4),
    }
}
