//! `varve endpoint clients`

use catalog::branch_name;
use catalog::roles::EndpointKind;
use clap::Args;
use control::endpoints::{Endpoint, EndpointState};
use control::postgres::clients::ClientFilter;
use wire::proxy::{Client, ClientKind};

use crate::cli::database_role::printable;
use crate::cli::replica::Which;
use crate::cli::{
    Options, Session, confirm, duration, path_among, path_in, print, print_json, print_table, warn,
    word,
};

/// Options of `varve endpoint clients`.
#[derive(Args)]
pub struct Clients {
    /// The branch; --branch BRANCH says the same.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// Only the clients with these ids.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    id: Vec<u32>,
    /// Only those of this role.
    #[arg(long, value_name = "NAME")]
    role: Option<String>,
    /// Only those in this database.
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Only those with this application_name.
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
    /// Disconnect them, and roll their open transactions back.
    #[arg(long)]
    end: bool,
    /// With --end: all clients.
    #[arg(long, requires = "end")]
    all: bool,
}

impl Clients {
    /// Lists or ends the clients.
    pub fn run(self, session: &Session, options: &Options) -> anyhow::Result<()> {
        let Clients { branch, which, id, role, database, application, end, all } = self;
        let ids = (!id.is_empty()).then(|| id.into_iter().collect());
        let filter = ClientFilter { ids, role, database, application, all };
        let path = path_among("endpoints", &options.branch(&branch))?;
        let query = which.kind().query();
        let mut clients: Vec<Client> = if end {
            anyhow::ensure!(
                filter != ClientFilter::default(),
                "--end needs --id, --role, --database, --application or --all"
            );
            confirm::ask(options, || {
                Ok(all.then(|| format!("This disconnects the clients of '{branch}'.")))
            })?;
            session.wait(session.api.post(&format!("{path}/clients/end?{query}"), &filter))?
        } else {
            session.wait(session.api.get(&format!("{path}/clients?{query}"), &[]))?
        };
        if clients.is_empty() {
            tell_unless_running(session, &options.branch(&branch), which.kind())?;
        }
        clients.retain(|client| filter.matches(client));
        if end && clients.is_empty() && filter.ids.is_some() {
            anyhow::bail!("'{branch}' has no such client: without --end, this command lists them");
        }
        if options.json {
            return print_json(&clients);
        }
        if end {
            return print(format_args!("Clients that were disconnected: {}.", clients.len()));
        }

        let has = |kind| clients.iter().any(|client| client.kind == kind);
        if has(ClientKind::Pooled) && has(ClientKind::Other) {
            warn("the sessions that pooled clients borrow are listed too, with the kind 'other'");
        }
        let rows = clients.into_iter().map(|client| {
            vec![
                client.id.to_string(),
                word(client.kind),
                printable(&client.role),
                printable(&client.database),
                client.address.unwrap_or_default(),
                duration::in_words(client.seconds),
                client.state,
                printable(&client.application),
            ]
        });
        let header =
            ["ID", "KIND", "ROLE", "DATABASE", "ADDRESS", "CONNECTED", "STATE", "APPLICATION"];
        print_table(&header, &Vec::from_iter(rows))
    }
}

/// An endpoint that does not run has no clients either. A key for single branches cannot ask.
fn tell_unless_running(session: &Session, branch: &str, kind: EndpointKind) -> anyhow::Result<()> {
    let path = path_in(branch_name::project(branch), "endpoints")?;
    let Ok(all) = session.wait(session.api.get::<Vec<Endpoint>>(&path, &[])) else { return Ok(()) };
    let is_meant = |one: &&Endpoint| {
        branch_name::short(&one.branch) == branch_name::short(branch) && one.number == kind.number()
    };
    let which = if kind.is_replica() { "this replica" } else { "the primary" };
    match all.iter().find(is_meant).map(|one| one.state) {
        Some(EndpointState::Running) => {}
        Some(state) => warn(format_args!("{which} of '{branch}' is {}", word(state))),
        None => warn(format_args!("{which} of '{branch}' does not exist")),
    }
    Ok(())
}
