//! Makes every connection that Varve has to a source, and limits what runs on it.
//!
//! # The bound
//! For each copy of a source, each of its hosts has at most these connections at once:
//!
//! | from | replication | SQL | for |
//! |---|---|---|---|
//! | the follower | 2 | 3 | the WAL and the base backup; the slot, and two trial logins |
//! | a node, for new branches | 1 | 0 | one question, whose answer they share |
//! | a node, for other requests | 1 | 2 | the request that has the [`turn`] |
//!
//! SQL runs through [`rows`], as one read-only transaction with limits on its time. It
//! locks only system catalogs, and leaves no setting behind. The one exception is the session of a
//! temporary slot, which has an `idle_session_timeout`.
//!
//! A login that waits for a lock on the source has no time limit there, and keeps its place even if
//! we hang up. So it stays open, and for ten minutes no other login of its kind is tried.
//!
//! `pg_dump` makes its own connections: one more than it has jobs, with a share lock on each table.
//! One of ours is open beside them until it has seen that the dump has its locks.
//!
//! The scenario `source_bounds` watches a source, and `docs/import.md` promises the same bound.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use types::{Lsn, PgTimelineId};
use wire::client::{Client, CopyReader, CopyWriter, Row, Stream};
use wire::frame::WireError;
use wire::safekeeper::Ancestor;
use wire::tcp::make_relayed;

use crate::address::{Address, SslMode};
use crate::course::{self, Identity};
use crate::login::{Channel, Login};
use crate::{certificate, tls};

/// Longest that one host may take to let us in.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest that a login which the source has begun keeps others from being tried.
const STUCK_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest that a source may take to answer a short question.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that other hosts are waited for once one has answered.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a source to close a session that has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Begins each SQL query. All of it ends with the query's transaction, so a pooler's other clients
/// get none of it. The source gives up before [`QUERY_TIMEOUT`], and keeps no statement running
/// that nobody waits for.
const LIMITS: &str = "SET LOCAL lock_timeout = '2s'; SET LOCAL statement_timeout = '25s'; \
    SET LOCAL transaction_read_only = on; SET LOCAL search_path = pg_catalog";
/// The commands that take no lock. A replication connection accepts nothing in front of them.
const PLAIN_COMMANDS: [&str; 3] = ["SHOW ", "IDENTIFY_SYSTEM", "TIMELINE_HISTORY "];
const LOCK_NOT_AVAILABLE: &str = "55P03";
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

/// The right to use a source, until this is dropped.
#[must_use]
pub struct Turn {
    _guards: Vec<OwnedMutexGuard<()>>,
}

/// A lock of this process, which exists while it is held or waited for.
#[derive(Clone, Default)]
struct Lock {
    mutex: Arc<Mutex<()>>,
    /// Whether the source has said anything to the login that holds it.
    has_answered: Arc<AtomicBool>,
}

impl Lock {
    async fn named(name: String) -> Lock {
        static ALL: Mutex<BTreeMap<String, Lock>> = Mutex::const_new(BTreeMap::new());
        let mut all = ALL.lock().await;
        all.retain(|_, lock| Arc::strong_count(&lock.mutex) > 1);
        all.entry(name).or_default().clone()
    }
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

/// Waits until no other request of this process uses the hosts of `address`. A request holds its
/// turn as long as it has connections there, and must not ask for a second.
pub async fn turn(address: &Address) -> Turn {
    let mut guards = Vec::new();
    // All requests take them in the same order, and each of them once.
    for (host, port) in BTreeSet::from_iter(&address.hosts) {
        guards.push(Lock::named(format!("turn at {host}:{port}")).await.mutex.lock_owned().await);
    }
    Turn { _guards: guards }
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

    hosts.sort_by_key(|(place, Host { identity, is_standby, .. })| {
        let is_preferred = *is_standby == address.prefers_standby;
        (identity.system_id == system_id, identity.timeline, is_preferred, Reverse(*place))
    });
    let best = hosts.pop();
    join_all(hosts.into_iter().map(|(_, host)| close(host.client))).await;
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
pub(crate) async fn connect(
    address: &Address,
    purpose: Purpose<'_>,
) -> Result<Client, NoConnection> {
    let mut reasons = Vec::new();
    let mut is_alive = false;
    let mut is_open = false;
    for (host, port) in &address.hosts {
        match log_in_alone(address, (host, *port), purpose).await {
            (Ok(client), _) => return Ok(client),
            (Err(error), has_answered) => {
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

/// Logs in, and leaves at once.
pub async fn try_login(address: &Address, purpose: Purpose<'_>) -> Result<(), NoConnection> {
    close(connect(address, purpose).await?).await;
    Ok(())
}

/// Logs in once the last login of this kind has ended. Also returns whether the host has answered.
async fn log_in_alone(
    address: &Address,
    (host, port): (&str, u16),
    purpose: Purpose<'_>,
) -> (anyhow::Result<Client>, bool) {
    let database = match purpose {
        Purpose::Sql(database) => Some(database.to_owned()),
        Purpose::Replication => None,
    };
    let lock = Lock::named(format!("{}@{host}:{port}/{database:?}", address.user)).await;
    let attempt = async {
        let guard = lock.mutex.clone().lock_owned().await;
        let has_answered = lock.has_answered.clone();
        has_answered.store(false, Relaxed);
        let address = address.clone();
        let host = host.to_owned();
        let (sender, answer) = oneshot::channel();
        // This task goes on when the caller has given up.
        tokio::spawn(async move {
            let purpose = database.as_deref().map_or(Purpose::Replication, Purpose::Sql);
            let mut login = pin!(log_in(&address, (&host, port), purpose, &has_answered));
            let mut outcome = timeout(CONNECT_TIMEOUT, &mut login).await;
            if outcome.is_err() && has_answered.load(Relaxed) {
                outcome = timeout(STUCK_TIMEOUT, login).await;
            }
            if let Ok(outcome) = outcome
                && let Err((Ok(unwanted), _)) = sender.send((outcome, has_answered.load(Relaxed)))
            {
                close(unwanted).await;
            }
            drop(guard);
        });
        answer.await.ok()
    };
    timeout(CONNECT_TIMEOUT, attempt).await.ok().flatten().unwrap_or_else(|| {
        let has_answered = lock.has_answered.load(Relaxed);
        let stuck =
            "it does not finish the login: a session there may have locked a system catalog";
        (Err(anyhow!(if has_answered { stuck } else { "it does not answer" })), has_answered)
    })
}

/// Sets `has_answered` when the host has said anything, since it may be we who refuse.
async fn log_in(
    address: &Address,
    host: (&str, u16),
    purpose: Purpose<'_>,
    has_answered: &AtomicBool,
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
        has_answered.store(true, Relaxed);
        login.answer(kind, &data)
    };
    let client = Client::start_up_with(stream, &parameters, answer).await?;
    // A server may say that it is ready without having ended the login.
    login.check_end()?;
    Ok(client)
}

/// Ends a connection, and waits until its place on the source is free.
pub async fn close(client: Client) {
    // A source that does not answer finds the connection closed later.
    let _ = timeout(CLOSE_TIMEOUT, client.terminate()).await;
}

/// The same for a connection that streams WAL.
pub async fn close_stream(mut reader: CopyReader, mut writer: CopyWriter) {
    writer.put(b'X', |_| {});
    let closing = async {
        writer.flush().await?;
        while reader.next().await?.is_some() {}
        anyhow::Ok(())
    };
    // The end of the connection counts as an error there.
    let _ = timeout(CLOSE_TIMEOUT, closing).await;
}

/// A stream, and what it runs over.
async fn open(
    address: &Address,
    (host, port): (&str, u16),
    has_answered: &AtomicBool,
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
        has_answered.store(true, Relaxed);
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

/// The rows of a short query, with empty texts for nulls. A query that reads the session's settings
/// begins with `RESET ALL`, since the limits hide some of them.
pub async fn rows<const N: usize>(
    client: &mut Client,
    sql: &str,
) -> anyhow::Result<Vec<[String; N]>> {
    let is_plain = PLAIN_COMMANDS.iter().any(|command| sql.starts_with(command));
    let sql = if is_plain { sql.into() } else { format!("{LIMITS}; {sql}") };
    match timeout(QUERY_TIMEOUT, client.query(&sql)).await.context("the source does not answer")? {
        Err(WireError::Server { code, .. }) if code == LOCK_NOT_AVAILABLE => {
            bail!("a session on the source has locked a system catalog: try again when it is done")
        }
        rows => rows?.into_iter().map(columns).collect(),
    }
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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn requests_take_turns_only_if_they_share_a_host() {
        let ask = |hosts| turn_at_once(&format!("user=u host={hosts}"));
        let first = ask("a,b,a");
        assert!(first.is_some() && ask("c").is_some() && ask("c,b").is_none());
        drop(first);
        assert!(ask("c,b").is_some());
    }

    #[tokio::test]
    async fn a_login_that_hangs_is_followed_by_no_other_until_it_ends() {
        let dir = tempfile::tempdir().unwrap();
        let server = tokio::net::UnixListener::bind(dir.path().join(".s.PGSQL.5432")).unwrap();
        let address = format!("user=u host={}", dir.path().display()).parse().unwrap();
        let short_wait = Duration::from_millis(100);
        let give_up = async || {
            assert!(timeout(short_wait, connect(&address, Purpose::Replication)).await.is_err());
        };

        give_up().await;
        let (first, _) = server.accept().await.unwrap();
        give_up().await;
        assert!(timeout(short_wait, server.accept()).await.is_err());
        drop(first);
        tokio::select! {
            _ = connect(&address, Purpose::Replication) => panic!("it has not tried again"),
            second = server.accept() => assert!(second.is_ok()),
        }
    }

    fn turn_at_once(text: &str) -> Option<Turn> {
        turn(&text.parse().ok()?).now_or_never()
    }
}
