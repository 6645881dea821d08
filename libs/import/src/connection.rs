//! Connections to a source, and what it says of itself on them.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, timeout, timeout_at};
use types::{Lsn, PgTimelineId};
use wire::client::{Client, Row, Stream};
use wire::frame::WireError;
use wire::safekeeper::Ancestor;
use wire::tcp::make_relayed;

use crate::address::{Address, SslMode};
use crate::course::{self, Identity};
use crate::login::{Channel, Login};
use crate::{certificate, tls};

/// Longest that one host may take to let us in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest that a source may take to answer a short question.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that other hosts are waited for once one has answered.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a source to close a session that has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CANNOT_CONNECT_NOW: &str = "57P03";
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// What a connection is for.
#[derive(Clone, Copy)]
pub enum Purpose<'a> {
    /// SQL in this database. It may go through a pooler, so it must not change its session.
    Sql(&'a str),
    /// Physical replication.
    Replication,
}

/// No host of a source has let us in.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to the source: {reasons}")]
pub struct NoConnection {
    /// What each host has said.
    reasons: String,
    /// Some Postgres runs there, and it has refused us or we have refused it.
    pub is_alive: bool,
    /// It has not said that it is starting or stopping.
    pub is_open: bool,
}

/// One host of a source.
pub struct Host {
    /// Leads to it alone.
    pub address: Address,
    /// A connection for replication.
    pub client: Client,
    /// What it says of itself.
    pub identity: Identity,
    /// Whether it replays the WAL of another.
    pub is_standby: bool,
}

/// Connects to the host of the system `system_id` that has the newest timeline, since an old
/// primary may be running again.
pub async fn choose(address: &Address, system_id: u64) -> anyhow::Result<Host> {
    let mut asked = FuturesUnordered::from_iter(
        address
            .each_host()
            .enumerate()
            .map(async |(place, address)| (place, Box::pin(ask_host(address)).await)),
    );
    let mut hosts = Vec::new();
    let mut failure = None;
    let mut deadline = Instant::now() + CONNECT_TIMEOUT + QUERY_TIMEOUT;
    while let Ok(Some((place, answer))) = timeout_at(deadline, asked.next()).await {
        match answer {
            Ok(host) => {
                deadline = deadline.min(Instant::now() + OTHERS_TIMEOUT);
                hosts.push((place, host));
            }
            Err(error) => failure = Some(join_failures(failure, error)),
        }
    }

    let best = hosts.into_iter().max_by_key(|(place, Host { identity, is_standby, .. })| {
        let is_preferred = *is_standby == address.prefers_standby;
        (identity.system_id == system_id, identity.timeline, is_preferred, Reverse(*place))
    });
    best.map(|(_, host)| host)
        .ok_or_else(|| failure.unwrap_or(anyhow!("the source does not answer")))
}

async fn ask_host(address: Address) -> anyhow::Result<Host> {
    let mut client = connect(&address, Purpose::Replication).await?;
    let [is_standby] = row(&mut client, "SHOW in_hot_standby").await?;
    let identity = identify(&mut client).await?;
    Ok(Host { address, client, identity, is_standby: is_standby == "on" })
}

/// A failure other than a refused connection says more.
fn join_failures(first: Option<anyhow::Error>, second: anyhow::Error) -> anyhow::Error {
    let Some(first) = first else { return second };
    match (first.downcast::<NoConnection>(), second.downcast::<NoConnection>()) {
        (Ok(first), Ok(second)) => {
            let mut reasons = [first.reasons, second.reasons];
            reasons.sort();
            anyhow!(NoConnection {
                reasons: reasons.join("; "),
                is_alive: first.is_alive || second.is_alive,
                is_open: first.is_open || second.is_open,
            })
        }
        (Err(other), _) | (_, Err(other)) => other,
    }
}

/// Connects to the first host that lets us in.
pub async fn connect(address: &Address, purpose: Purpose<'_>) -> Result<Client, NoConnection> {
    let mut reasons = Vec::new();
    let mut is_alive = false;
    let mut is_open = false;
    for (host, port) in &address.hosts {
        let mut has_answered = false;
        let logging_in = log_in(address, (host, *port), purpose, &mut has_answered);
        let connected = timeout(CONNECT_TIMEOUT, logging_in).await;
        match connected.unwrap_or_else(|_| Err(anyhow!("it does not answer"))) {
            Ok(client) => return Ok(client),
            Err(error) => {
                let code = match error.downcast_ref() {
                    Some(WireError::Server { code, .. }) => Some(code.as_str()),
                    _ => None,
                };
                if has_answered || code.is_some() {
                    (is_alive, is_open) = (true, is_open || code != Some(CANNOT_CONNECT_NOW));
                }
                let mut reason = format!("{host}:{port}: {error}");
                if reason.contains("UnknownIssuer") {
                    reason += " (sslrootcert must name the file of its certificate authority)";
                }
                reasons.push(reason);
            }
        }
    }
    Err(NoConnection { reasons: reasons.join("; "), is_alive, is_open })
}

/// Sets `has_answered` when the host has said anything, since it may be we who refuse.
async fn log_in(
    address: &Address,
    host: (&str, u16),
    purpose: Purpose<'_>,
    has_answered: &mut bool,
) -> anyhow::Result<Client> {
    let (stream, channel) = open(address, host, has_answered).await?;
    let own = match purpose {
        Purpose::Sql(database) => ("database", database),
        Purpose::Replication => ("replication", "true"),
    };
    let mut parameters = vec![
        ("user", address.user.as_str()),
        own,
        ("application_name", "varve"),
        ("client_encoding", "UTF8"),
    ];
    parameters.extend(address.options.as_deref().map(|options| ("options", options)));
    let mut login = Login::new(address, channel);
    let answer = |kind, data: Bytes| {
        *has_answered = true;
        login.answer(kind, &data)
    };
    let client = Client::start_up_with(stream, &parameters, answer).await?;
    // A server may say that it is ready without having ended the login.
    login.check_end()?;
    Ok(client)
}

/// Ends a connection in an orderly way.
pub async fn close(client: Client) {
    // A source that does not answer finds the connection closed later.
    let _ = timeout(CLOSE_TIMEOUT, client.terminate()).await;
}

/// A stream, and what it runs over.
async fn open(
    address: &Address,
    (host, port): (&str, u16),
    has_answered: &mut bool,
) -> anyhow::Result<(Box<dyn Stream>, Channel)> {
    if host.starts_with('/') {
        let socket = Path::new(host).join(format!(".s.PGSQL.{port}"));
        return Ok((Box::new(UnixStream::connect(socket).await?), Channel::Socket));
    }

    let mut stream = match address.host_addresses.get(host) {
        Some(number) => TcpStream::connect((*number, port)).await?,
        None => TcpStream::connect((host, port)).await?,
    };
    make_relayed(&stream)?;
    if address.ssl_mode != SslMode::Disable {
        stream.write_all(&TLS_REQUEST).await?;
        let has_tls = stream.read_u8().await? == b'S';
        *has_answered = true;
        if has_tls {
            let name = host.to_owned().try_into()?;
            let stream = tls::connector(address)?.connect(name, stream).await?;
            let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let hash = shown.and_then(|own| certificate::end_point(own));
            return Ok((Box::new(stream), Channel::Tls(hash)));
        }
        ensure!(address.ssl_mode == SslMode::Prefer, "it has no TLS, which sslmode demands");
    }
    Ok((Box::new(stream), Channel::Open))
}

/// The rows of a short query, with empty texts for nulls.
pub async fn rows<const N: usize>(
    client: &mut Client,
    sql: &str,
) -> anyhow::Result<Vec<[String; N]>> {
    let rows = timeout(QUERY_TIMEOUT, client.query(sql)).await;
    rows.context("the source does not answer")??.into_iter().map(columns).collect()
}

/// The same for a query with one row.
pub async fn row<const N: usize>(client: &mut Client, sql: &str) -> anyhow::Result<[String; N]> {
    rows(client, sql).await?.pop().context("the source has answered without a row")
}

/// The first `N` values of a row.
pub(crate) fn columns<const N: usize>(row: Row) -> anyhow::Result<[String; N]> {
    let values = Vec::from_iter(row.into_iter().take(N).map(Option::unwrap_or_default));
    values.try_into().map_err(|_| anyhow!("the source has answered with too few columns"))
}

/// Asks a source on a replication connection who it is.
pub async fn identify(client: &mut Client) -> anyhow::Result<Identity> {
    let [system_id, timeline, flush_lsn] = row(client, "IDENTIFY_SYSTEM").await?;
    let timeline = PgTimelineId(timeline.parse()?);
    let mut history: Vec<Ancestor> = Vec::new();
    if timeline.0 > 1 {
        match row(client, &format!("TIMELINE_HISTORY {}", timeline.0)).await {
            Ok([_, content]) => history = course::parse_history(&content)?,
            // `pg_resetwal` and some tools for backups leave no such file.
            Err(error) if is_missing_file(&error) => {}
            Err(error) => bail!(error),
        }
    }
    Ok(Identity {
        system_id: system_id.parse()?,
        timeline,
        flush_lsn: flush_lsn.parse::<Lsn>()?,
        history,
    })
}

/// Whether a source has answered that it lacks a file of its WAL.
pub fn is_missing_file(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(WireError::Server { code, .. }) if code == "58P01")
}
