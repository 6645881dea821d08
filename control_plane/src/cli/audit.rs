//! `varve audit`

use clap::Args;
use control::audit::Entry;
use jiff::Timestamp;

use crate::cli::{Options, Session, print_json, print_table};

/// Options of `varve audit`.
#[derive(Args)]
pub struct Audit {
    /// How many of the newest entries to show. With --project, only that project's count.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: u16,
    /// Only entries from before this time: 2026-03-01T12:00:00Z
    #[arg(long, value_name = "TIME")]
    before: Option<Timestamp>,
}

impl Audit {
    /// Prints the entries, oldest first.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let mut query = vec![("limit", self.limit.to_string())];
        query.extend(self.before.map(|time| ("before", time.to_string())));
        query.extend(options.named_project().map(|name| ("project", name.to_owned())));
        let entries: Vec<Entry> = session.wait(session.api.get("/v1/audit", &query))?;
        if options.json {
            return print_json(&entries);
        }

        let rows = entries.into_iter().map(
            |Entry { time, actor, address, request, body, status, .. }| {
                // A caller has chosen the body, and must not control the terminal with it.
                let request = format!("{request} {body}").replace(char::is_control, " ");
                let address = address.unwrap_or_else(|| "-".into());
                vec![format!("{time:.0}"), actor, address, status.to_string(), request]
            },
        );
        print_table(&["TIME", "WHO", "FROM", "STATUS", "REQUEST"], &Vec::from_iter(rows))
    }
}
