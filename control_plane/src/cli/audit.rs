//! `varve audit`

use clap::Args;
use control::audit::Entry;

use crate::cli::moment::At;
use crate::cli::{Options, Session, print_json, print_table, warn};

/// Options of `varve audit`.
#[derive(Args)]
pub struct Audit {
    /// How many of the newest entries to show. With --project, only that project's count.
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: u16,
    /// Only entries from before this time: "2026-11-22 10:00:00+01", "yesterday 17:30"
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
}

impl Audit {
    /// Prints the entries, oldest first.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let mut query = vec![("limit", self.limit.to_string())];
        match At::read_and_tell(self.before.as_deref())? {
            At::Now => {}
            At::Lsn(_) | At::Snapshot(_) | At::Before(_) => {
                anyhow::bail!("--before takes a time, and no LSN")
            }
            At::Time(time) => query.push(("before", time.to_string())),
        }
        query.extend(options.named_project().map(|name| ("project", name.to_owned())));
        let entries: Vec<Entry> = session.wait(session.api.get("/v1/audit", &query))?;
        if options.json {
            return print_json(&entries);
        }

        if entries.is_empty()
            && let Some(name) = options.named_project()
        {
            warn(format_args!("no entry names a project '{name}'"));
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
