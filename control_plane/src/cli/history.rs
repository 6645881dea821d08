//! `varve history`

use clap::Args;
use control::branches::retention_settings::Period;

use crate::cli::{Options, Session, confirm, duration, print, print_json, warn};

/// Options of `varve history`.
#[derive(Args)]
pub struct History {
    /// The new retention period: 12h, 30d. Setting it restarts the pageserver.
    #[arg(value_name = "DURATION", value_parser = duration::seconds)]
    seconds: Option<u64>,
}

impl History {
    /// Prints the cluster's retention period, after setting it if one is given.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let present = || session.wait(session.api.get::<Period>("/v1/history", &[]));

        let period: Period = match self.seconds {
            Some(seconds) => {
                confirm::ask(options, || {
                    Ok(confirm::shorter_cluster_history(present()?.seconds, seconds))
                })?;
                session.wait(session.api.put("/v1/history", &Period { seconds }))?
            }
            None => present()?,
        };
        if options.json {
            return print_json(&period);
        }

        // Standard output has only the value, for scripts.
        if self.seconds.is_some() {
            warn(format_args!(
                "branches without a retention period of their own keep {} of history",
                duration::in_words(period.seconds)
            ));
        }
        print(duration::abbreviated(period.seconds))
    }
}
