//! Connects a replica's WAL receiver to a safekeeper, and logs in for it.
//!
//! Stock Postgres would send its token to any program that has a safekeeper's port (hazard H-V1),
//! and it cannot reach the cluster's private sockets. So it connects to a socket in its own `run/`
//! directory, without a password. Its `primary_conninfo` then never changes, however safekeepers
//! come and go and tokens are renewed.
//!
//! The relay also ends a stream that is too far ahead of the replay: see `backlog`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use wire::auth::read_token;
use wire::cache::disk_space;
use wire::client::{Address, Stream};
use wire::nodes::Nodes;
use wire::problems::{ProblemCode, Problems};
use wire::replication::StandbyStatus;
use wire::sockets::Sockets;

use crate::Config;
use crate::endpoint::cache::Cache;
use crate::endpoint::status::Board;
use crate::postgres::local_dir::LocalDir;
use crate::replication::backlog::Backlog;

/// The number in the name of the socket. Postgres's own socket is named after its port, which is
/// never this one.
const PORT: u16 = 1;
/// For the WAL receiver to send its start-up packet, and for one safekeeper to ask for the
/// password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// If a connection ends sooner than this, the next one tries another safekeeper first, since this
/// one may lack the branch.
const CONNECTION_AGE_MIN: Duration = Duration::from_secs(10);
/// How often to check that the socket is still there, and to tell the cache of the backlog.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Postgres has one WAL receiver, and starts the next when that has ended. Further connections are
/// a superuser's.
const CONNECTIONS_MAX: usize = 4;
/// `MAX_STARTUP_PACKET_LENGTH`, libpq/pqcomm.h. The later messages of a WAL receiver are shorter.
const STARTUP_BYTES_MAX: usize = 10_000;
/// What is copied in one go towards Postgres: the longest message of a WAL sender.
const BUFFER_BYTES: usize = 128 << 10;
/// AuthenticationCleartextPassword.
const PASSWORD_REQUEST: &[u8; 9] = b"R\0\0\0\x08\0\0\0\x03";

/// The value of `primary_conninfo` that leads to the relay. The path is short however long that of
/// PGDATA is, which is Postgres's working directory.
pub fn conninfo(config: &Config) -> String {
    format!(
        "host=/proc/self/cwd/../run port={PORT} user={} options=timeline_id={}",
        config.endpoint_id, config.timeline_id
    )
}

/// The socket for one replica's WAL receiver.
pub struct WalRelay {
    listener: UnixListener,
    path: PathBuf,
    safekeepers: Safekeepers,
}

#[derive(Clone)]
struct Safekeepers {
    nodes: Nodes,
    sockets: Sockets,
    token_file: PathBuf,
    /// Where Postgres writes what it receives.
    wal_dir: PathBuf,
    backlog: Arc<Mutex<Backlog>>,
    /// Yields to the backlog.
    cache: Arc<Cache>,
    problems: Problems,
}

impl WalRelay {
    /// Makes the socket in `local`.
    pub fn bind(
        config: &Config,
        nodes: &Nodes,
        local: &LocalDir,
        board: &Board,
    ) -> anyhow::Result<WalRelay> {
        let Address::Unix(path) = local.socket(PORT) else {
            unreachable!("Postgres's sockets are files")
        };
        let bound = local.owner().impersonate(|| std::os::unix::net::UnixListener::bind(&path));
        let listener = bound.context("cannot make the socket for the WAL receiver")?;
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;

        let safekeepers = Safekeepers {
            nodes: nodes.clone(),
            sockets: config.sockets(),
            token_file: config.token_file.clone(),
            wal_dir: local.join("wal"),
            backlog: Arc::default(),
            cache: board.cache.clone(),
            problems: board.problems.clone(),
        };
        Ok(WalRelay { listener, path, safekeepers })
    }

    /// Relays connections until the future is dropped, or until no further connection is possible.
    /// In that case it returns the reason.
    pub async fn run(self) -> anyhow::Error {
        let mut connections = JoinSet::new();
        let mut first = 0;
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    match accepted {
                        Ok((postgres, _)) => {
                            _ = connections.spawn(self.safekeepers.clone().relay(postgres, first));
                        }
                        Err(error) => return anyhow!("the WAL receiver cannot connect: {error}"),
                    }
                }
                Some(Ok(outcome)) = connections.join_next() => match outcome {
                    Ok(next) => first = next,
                    Err(error) => {
                        tracing::info!("the WAL receiver reaches no safekeeper: {error:#}");
                    }
                },
                () = sleep(CHECK_INTERVAL) => {
                    self.safekeepers.cache.set_wal_bytes(self.safekeepers.backlog.lock().bytes());
                    if !self.path.try_exists().unwrap_or(true) {
                        return anyhow!("the socket for the WAL receiver was deleted");
                    }
                }
            }
        }
    }
}

impl Safekeepers {
    /// Relays one connection to the first safekeeper that answers, counted from number `first` in
    /// the list. Returns where the next connection should begin.
    async fn relay(self, mut postgres: UnixStream, first: usize) -> anyhow::Result<usize> {
        let startup = timeout(LOGIN_TIMEOUT, read_startup(&mut postgres)).await??;
        self.backlog.lock().begin_stream();
        self.problems.clear(ProblemCode::ReplicaStuck, "");
        let nodes = self.nodes.all();
        let mut errors = Vec::new();

        for (number, node) in nodes.iter().enumerate().cycle().skip(first).take(nodes.len()) {
            match timeout(LOGIN_TIMEOUT, self.log_in(&node.listen_pg, &startup)).await {
                Ok(Ok(safekeeper)) => {
                    let started = Instant::now();
                    let (from_postgres, to_postgres) = postgres.split();
                    let (from_safekeeper, to_safekeeper) = tokio::io::split(safekeeper);
                    // Postgres logs why its stream has ended.
                    let _ = tokio::select! {
                        ended = self.pass_messages(from_postgres, to_safekeeper) => ended,
                        ended = self.pass_wal(from_safekeeper, to_postgres) => ended,
                    };
                    return Ok(if started.elapsed() < CONNECTION_AGE_MIN { number + 1 } else { 0 });
                }
                Ok(Err(error)) => errors.push(format!("safekeeper {}: {error:#}", node.node_id)),
                Err(_) => errors.push(format!("safekeeper {} is silent", node.node_id)),
            }
        }
        Err(anyhow!(errors.join("; ")))
    }

    /// Passes on what Postgres says, and notes how far it is, until a connection ends.
    async fn pass_messages(
        &self,
        postgres: impl AsyncRead + Unpin,
        mut safekeeper: impl AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        let mut postgres = BufReader::new(postgres);
        let mut message = Vec::new();
        loop {
            let tag = postgres.read_u8().await?;
            let len = postgres.read_u32().await?;
            ensure!((4..=STARTUP_BYTES_MAX).contains(&(len as usize)), "a message of {len} bytes");
            message.resize(1 + len as usize, 0);
            message[0] = tag;
            message[1..5].copy_from_slice(&len.to_be_bytes());
            postgres.read_exact(&mut message[5..]).await?;

            if tag == b'd'
                && let Some(status) = StandbyStatus::decode(&message[5..])
            {
                self.backlog.lock().note_status(status);
            }
            safekeeper.write_all(&message).await?;
            safekeeper.flush().await?;
        }
    }

    /// Passes on what the safekeeper sends, until a connection ends or the backlog is too large.
    /// Postgres ignores a message of which it gets only a part.
    async fn pass_wal(
        &self,
        mut safekeeper: impl AsyncRead + Unpin,
        mut postgres: impl AsyncWrite + Unpin,
    ) -> anyhow::Result<()> {
        // If the disk cannot be asked, its trouble will show soon enough.
        let room = || {
            let free = disk_space(&self.wal_dir).map_or(u64::MAX, |disk| disk.room_for_caches(0));
            free.min(self.cache.first_share)
        };
        let mut buffer = vec![0; BUFFER_BYTES];
        let backlog = loop {
            let len = safekeeper.read(&mut buffer).await?;
            ensure!(len > 0, "the safekeeper has ended the stream");
            postgres.write_all(&buffer[..len]).await?;
            if let Some(bytes) = self.backlog.lock().note_sent(len as u64, room) {
                break bytes;
            }
        };

        let message = format!(
            "it serves stale data, and gets no more WAL until it has replayed the {} MiB that it \
             has, because the disk or cache_mib has no room for more. It then continues by \
             itself. If its replay is paused or waits for a query, resume it or end that query, or \
             restart the replica",
            backlog >> 20
        );
        tracing::warn!("{message}");
        self.problems.set(ProblemCode::ReplicaStuck, "", message);
        Ok(())
    }

    /// Sends Postgres's start-up packet and the token. The safekeeper's answer to that is left for
    /// Postgres to read.
    async fn log_in(&self, address: &str, startup: &[u8]) -> anyhow::Result<Box<dyn Stream>> {
        let mut safekeeper = self.sockets.role_address(address).connect().await?;
        safekeeper.write_all(startup).await?;
        safekeeper.flush().await?;
        let mut request = [0; PASSWORD_REQUEST.len()];
        safekeeper.read_exact(&mut request).await?;
        ensure!(&request == PASSWORD_REQUEST, "it asks for no token");

        let token = read_token(&self.token_file)
            .with_context(|| format!("cannot read {}", self.token_file.display()))?;
        let len = u32::try_from(token.len() + 5)?.to_be_bytes();
        safekeeper.write_all(&[b"p", &len[..], token.as_bytes(), b"\0"].concat()).await?;
        safekeeper.flush().await?;
        Ok(safekeeper)
    }
}

/// The start-up packet, with its length. On a Unix socket libpq asks for no encryption before it.
async fn read_startup(postgres: &mut UnixStream) -> anyhow::Result<Vec<u8>> {
    let len = postgres.read_u32().await?;
    ensure!((8..=STARTUP_BYTES_MAX).contains(&(len as usize)), "a start-up packet of {len} bytes");

    let mut packet = len.to_be_bytes().to_vec();
    packet.resize(len as usize, 0);
    postgres.read_exact(&mut packet[4..]).await?;
    Ok(packet)
}
