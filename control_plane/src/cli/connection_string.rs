//! `varve connection-string`

use std::time::Duration;

use anyhow::Context as _;
use catalog::branch::Branch;
use catalog::roles::EndpointKind;
use catalog::{DEFAULT_PROJECT, branch_name};
use clap::Args;
use control::endpoints::Login;
use control::endpoints::connection::Connection;
use control::status::machine_status::MachineStatus;
use node::directory::{abilities, pgbouncer};
use serde_json::json;

use crate::cli::replica::Which;
use crate::cli::{Options, Session, endpoint, path_among, print, print_json, warn};

/// Longest that `varve connection-string` tries to log in. A Postgres that waits for pages or for a
/// quorum answers later, and its address is good all the same.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Options of `varve connection-string`.
#[derive(Args)]
pub struct ConnectionString {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// Through the proxy, also in the first project. With --api that is always so.
    #[arg(long)]
    proxy: bool,
    /// One address for all its read replicas, which spreads clients over those that do not lag.
    #[arg(long, conflicts_with = "replica")]
    any_replica: bool,
    #[command(flatten)]
    login: LoginOptions,
}

/// How a client is to log in through the proxy.
#[derive(Args)]
pub struct LoginOptions {
    /// Through the proxy and PgBouncer, which shares a few sessions among many clients.
    #[arg(long)]
    pooled: bool,
    /// The database [default: the one that the project was made with, or postgres]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// The role [default: the project's owner]
    #[arg(long, value_name = "NAME")]
    pub role: Option<String>,
}

impl LoginOptions {
    /// The parameters for [`through_proxy`].
    pub fn query(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("pooled", self.pooled.then(|| "true".into())),
            ("database", self.database.clone()),
            ("role", self.role.clone()),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }
}

impl ConnectionString {
    /// Prints the connection string.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let kind = if self.any_replica { EndpointKind::FIRST_REPLICA } else { self.which.kind() };
        let mut query = self.login.query();
        query.extend(self.any_replica.then(|| ("any_replica", "true".into())));
        let branch = options.branch(&self.branch);
        let has_port = branch_name::project(&branch) == DEFAULT_PROJECT && options.api().is_none();
        let url = if has_port && !self.proxy && query.is_empty() {
            of_own_port(&session, &branch, kind)?
        } else {
            let way = through_proxy(&session, &branch, kind, &query)?;
            if way.password.is_none() {
                warn_of_unknown_password(&way.user);
            }
            if self.login.pooled && session.is_made_by_up() {
                warn_without_pooling(&session);
            }
            way.connection_string
        };

        if options.json {
            print_json(&json!({ "branch": branch, "connection_string": url }))
        } else {
            print(url)
        }
    }
}

/// The way to an endpoint through the proxy. One that no client would start is started.
pub fn through_proxy(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
    query: &[(&str, String)],
) -> anyhow::Result<Connection> {
    let path = format!("{}/connection?{}", path_among("endpoints", branch)?, kind.query());
    let connection: Connection = session.wait(session.api.get(&path, query))?;
    if connection.is_stopped {
        // Only replicas can serve a branch that follows its source.
        let record: Branch =
            session.wait(session.api.get(&path_among("branches", branch)?, &[]))?;
        let least = if record.is_followed { EndpointKind::FIRST_REPLICA } else { kind };
        endpoint::start(session, branch, kind.max(least))?;
    }
    Ok(connection)
}

fn of_own_port(session: &Session, branch: &str, kind: EndpointKind) -> anyhow::Result<String> {
    let url = endpoint::start(session, branch, kind)?.connection_string;
    with_right_password(session, branch, url.context("the endpoint has no address")?)
}

/// The `url` of a branch's own port, without a password that Postgres refuses.
pub fn with_right_password(session: &Session, branch: &str, url: String) -> anyhow::Result<String> {
    let has_password = !url.starts_with("postgresql://postgres@");
    if has_password && !session.block_on(is_password_wrong(&url)) {
        return Ok(url);
    }

    // `varve role reset-password` may have changed it.
    let path = format!("{}/login", path_among("branches", branch)?);
    let login = session.wait(session.api.get::<Login>(&path, &[])).ok();
    let password = login.and_then(|login| login.password).unwrap_or_default();
    if !url.contains(&password) {
        return Ok(without_password(&url).replacen(":@", &format!(":{password}@"), 1));
    }
    if has_password {
        warn(
            "the password that Varve generated does not fit: put the right one after 'postgres:', \
             or run 'varve role reset-password postgres'",
        );
        return Ok(without_password(&url));
    }
    warn_of_unknown_password("postgres");
    Ok(url)
}

fn warn_of_unknown_password(user: &str) {
    warn(format_args!(
        "no node knows the password of '{user}': write '{user}:PASSWORD@', or set PGPASSWORD"
    ));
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
        .and_then(|(scheme, (login, address))| Some((scheme, login.split(':').next()?, address)));
    parts.map_or_else(
        || url.to_owned(),
        |(scheme, user, address)| format!("{scheme}://{user}:@{address}"),
    )
}

/// The node knows best, since it may have a `VARVE_PGBOUNCER` that this shell lacks.
fn warn_without_pooling(session: &Session) {
    let machine = session.block_on(session.api.get::<MachineStatus>("/v1/machine", &[]));
    let all = machine.map(|machine| machine.abilities).unwrap_or_default();
    let lack = match all.into_iter().find(|own| own.feature == abilities::POOLING) {
        Some(pooling) => pooling.lack.map(|lack| format!("this host cannot give endpoints {lack}")),
        None => pgbouncer::find()
            .err()
            .map(|reason| format!("{reason}, so pooled clients get plain connections")),
    };
    lack.iter().for_each(warn);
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
