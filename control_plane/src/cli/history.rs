//! `varve history`

use clap::Args;

use crate::cli::{Options, Session, duration, print, print_json};
use crate::window::Period;

/// Options of `varve history`.
#[derive(Args)]
pub struct History {
    /// The new window: 12h, 30d. Setting it restarts the pageserver.
    #[arg(value_name = "DURATION", value_parser = duration::seconds)]
    seconds: Option<u64>,
}

impl History {
    /// Prints the cluster's window of history, after setting it if one is given.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let window: Period = match self.seconds {
            Some(seconds) => session.wait(session.api.put("/v1/history", &Period { seconds }))?,
            None => session.wait(session.api.get("/v1/history", &[]))?,
        };
        if options.json { print_json(&window) } else { print(duration::in_words(window.seconds)) }
    }
}
