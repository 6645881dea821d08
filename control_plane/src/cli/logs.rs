//! `varve logs`

use std::time::Duration;

use clap::Args;
use control::endpoints::log::Log;
use node::processes::api_client::CallError;

use crate::cli::replica::Which;
use crate::cli::{Options, Session, path_among, print, warn};

/// The interval between two requests for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `varve logs`.
#[derive(Args)]
pub struct Logs {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// Begin with this many of the last lines, within 1 MiB.
    #[arg(long, short = 'n', default_value_t = 100)]
    lines: u32,
    /// Go on printing new lines until interrupted, also when the endpoint moves.
    #[arg(long, short)]
    follow: bool,
}

impl Logs {
    /// Prints the log; with `--json` each line as an object on a line of its own.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let path = format!(
            "{}/log?{}",
            path_among("endpoints", &options.branch(&self.branch))?,
            self.which.kind().query()
        );
        let mut after = None;
        let mut has_warned = false;

        loop {
            let mut query = vec![("lines", self.lines.to_string())];
            query.extend(after.clone().map(|after| ("after", after)));
            let log = match session.block_on(session.api.get::<Log>(&path, &query)) {
                Err(error) if self.follow && is_passing(&error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn(format_args!("still waiting: {error}"));
                    }
                    Log::default()
                }
                answer => answer.inspect(|_| has_warned = false)?,
            };

            for line in log.text.lines() {
                if options.json {
                    print(serde_json::json!({ "line": line }))
                } else {
                    print(line)
                }?;
            }
            if !self.follow {
                return Ok(());
            }
            after = Some(log.next).filter(|next| !next.is_empty()).or(after);
            if log.text.is_empty() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// Whether a call has failed only because a node is away.
fn is_passing(error: &CallError) -> bool {
    match error {
        CallError::Refused { status, .. } => status.as_u16() == 503,
        CallError::Unreachable { .. } => true,
    }
}
