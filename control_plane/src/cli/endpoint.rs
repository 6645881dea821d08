//! `varve endpoint` and `varve connection-string`

use std::time::Duration;

use anyhow::{Context as _, ensure};
use catalog::roles::EndpointKind;
use catalog::{DEFAULT_PROJECT, branch_name};
use clap::{Args, Subcommand};
use control::endpoints::{Endpoint as EndpointRecord, EndpointState};
use serde::Serialize;
use serde_json::json;
use wire::problems::{Problem, ProblemCode};

use crate::cli::{
    Options, Session, path_among, path_in, print, print_json, print_table, warn, word,
};

/// Longest that `varve connection-string` tries to log in. A Postgres that waits for pages or for a
/// quorum answers later, and its address is good all the same.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Names one endpoint.
#[derive(Args)]
pub struct EndpointName {
    /// The branch; --branch BRANCH says the same.
    #[arg(default_value = "main")]
    branch: String,
    /// Its read replica instead: a hot standby that follows what is committed.
    #[arg(long)]
    replica: bool,
    /// The same, as a standby: the next primary starts where it runs, with the pages that it has.
    #[arg(long)]
    standby: bool,
}

/// Subcommands of `varve endpoint`.
#[derive(Subcommand)]
pub enum Endpoint {
    /// Start a branch's Postgres; returns once it accepts connections.
    ///
    /// Like 'restart', it prints the endpoint's problems, such as settings that were left out.
    Start(EndpointName),
    /// Stop it until it is started again; all data stays.
    Stop(EndpointName),
    /// Stop and start it. If something is missing that a start needs, it goes on running.
    Restart(EndpointName),
    /// List the endpoints of a project.
    List,
}

/// What `start`, `stop` and `restart` print with `--json`.
#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    endpoint: EndpointRecord,
    /// What is wrong with the running endpoint, such as settings that its start left out.
    problems: Vec<Problem>,
}

impl Endpoint {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let (name, verb) = match self {
            Endpoint::Start(name) => (name, "start"),
            Endpoint::Stop(name) => (name, "stop"),
            Endpoint::Restart(name) => (name, "restart"),
            Endpoint::List => return list(&session, options),
        };

        let path = path_among("endpoints", &options.branch(&name.branch))?;
        let which =
            if name.standby { "standby=true".into() } else { format!("replica={}", name.replica) };
        let endpoint: EndpointRecord =
            session.wait(session.api.post(&format!("{path}/{verb}?{which}"), &()))?;

        let problems = problems_of(&session, &path, &endpoint);
        for problem in &problems {
            warn(&problem.message);
        }
        if options.json {
            return print_json(&Outcome { endpoint, problems });
        }

        let kind = if endpoint.standby {
            "standby"
        } else if endpoint.replica {
            "read replica"
        } else {
            "endpoint"
        };
        let address = endpoint.connection_string.unwrap_or_default();
        print(
            format!(
                "The {kind} of '{}' is {}. {address}",
                options.branch(&name.branch),
                word(endpoint.state)
            )
            .trim_end(),
        )
    }
}

/// What is wrong with `endpoint` if it runs, and else what its stop has lost. The command has
/// succeeded, so a failure to find out is only a warning.
fn problems_of(session: &Session, path: &str, endpoint: &EndpointRecord) -> Vec<Problem> {
    let ask = || -> anyhow::Result<Vec<Problem>> {
        let path = format!("{path}/problems");
        session.wait(session.api.get(&path, &[("replica", endpoint.replica.to_string())]))
    };
    if endpoint.state == EndpointState::Stopped {
        let is_loss = |problem: &Problem| problem.code == ProblemCode::UnloggedEmptied;
        return ask().into_iter().flatten().filter(is_loss).collect();
    }

    ask().unwrap_or_else(|error| {
        warn(format!(
            "'varve status' tells whether the start left out a setting. Asking for that failed: \
             {error:#}"
        ));
        Vec::new()
    })
}

fn list(session: &Session, options: &Options) -> anyhow::Result<()> {
    let path = path_in(options.project(), "endpoints")?;
    let endpoints: Vec<EndpointRecord> = session.wait(session.api.get(&path, &[]))?;
    if options.json {
        return print_json(&endpoints);
    }

    let rows = endpoints.into_iter().map(|endpoint| {
        let kind = if endpoint.standby {
            "standby"
        } else if endpoint.replica {
            "replica"
        } else {
            "primary"
        };
        let state = match endpoint.node {
            Some(node) if endpoint.state == EndpointState::Running => format!("running on {node}"),
            Some(node) if endpoint.node_is_down => format!("on {node}, which does not answer"),
            Some(node) => format!("starting on {node}"),
            None => word(endpoint.state),
        };
        vec![endpoint.branch, kind.into(), state, endpoint.connection_string.unwrap_or_default()]
    });
    print_table(&["BRANCH", "KIND", "STATE", "CONNECTION STRING"], &rows.collect::<Vec<_>>())
}

/// Starts an endpoint of the branch with this full name if needed, and returns it running.
pub fn start(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
) -> anyhow::Result<EndpointRecord> {
    let (path, is_replica) = (path_among("endpoints", branch)?, kind == EndpointKind::Replica);
    let endpoint: EndpointRecord =
        session.wait(session.api.post(&format!("{path}/start?replica={is_replica}"), &()))?;
    ensure!(
        endpoint.state == EndpointState::Running,
        "the endpoint stopped again right after its start: 'varve logs {branch}' shows its log"
    );
    Ok(endpoint)
}

/// Options of `varve connection-string`.
#[derive(Args)]
pub struct ConnectionString {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    /// Print that of its read replica, which is started if needed.
    #[arg(long)]
    replica: bool,
}

impl ConnectionString {
    /// Prints the connection string.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let kind = if self.replica { EndpointKind::Replica } else { EndpointKind::Primary };
        let branch = options.branch(&self.branch);
        ensure!(
            branch_name::project(&branch) == DEFAULT_PROJECT,
            "only the first project's endpoints have ports: connect with 'varve psql {branch}'"
        );

        let url = start(&session, &branch, kind)?.connection_string;
        let mut url = url.context("the endpoint has no address")?;
        if without_password(&url) != url && session.block_on(is_password_wrong(&url)) {
            warn(
                "the password that Varve generated has been changed: put the new one after \
                 'postgres:'",
            );
            url = without_password(&url);
        }
        if options.json {
            print_json(&json!({ "branch": branch, "connection_string": url }))
        } else {
            print(url)
        }
    }
}

/// Whether the server refuses the password in `url`. Other errors are ignored: the user sees them
/// when connecting.
async fn is_password_wrong(url: &str) -> bool {
    let connecting =
        tokio::time::timeout(LOGIN_TIMEOUT, tokio_postgres::connect(url, tokio_postgres::NoTls));
    let Ok(Err(error)) = connecting.await else { return false };
    error.code() == Some(&tokio_postgres::error::SqlState::INVALID_PASSWORD)
}

/// `postgresql://user:password@...` with nothing between `:` and `@`.
fn without_password(url: &str) -> String {
    let parts =
        url.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.split_once('@')?)));
    let parts = parts
        .and_then(|(scheme, (login, address))| Some((scheme, login.split_once(':')?.0, address)));
    parts.map_or_else(
        || url.to_owned(),
        |(scheme, user, address)| format!("{scheme}://{user}:@{address}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_its_password() {
        assert_eq!(
            without_password("postgresql://postgres:a%40b@127.0.0.1:1/postgres"),
            "postgresql://postgres:@127.0.0.1:1/postgres"
        );
        assert_eq!(without_password("nonsense"), "nonsense");
    }
}
