//! What a proxy does for the endpoints of its own node, for its own clients and for those of other
//! proxies.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use wire::auth::read_token;
use wire::client::Stream;
use wire::compute::{LoginAnswer, LoginRequest, PooledSessions, login_checks_address};
use wire::proxy::{Awake, Client, ClientKind, PostgresAddress, Refusal, Wake};

use crate::backend::{self, Backend};
use crate::lease::Lease;
use crate::messages;
use crate::parsers::scram::Keys;
use crate::parsers::startup::{CancelKey, Startup, cancel_packet};
use crate::pooled::close_sessions;
use crate::queue::{Lane, TOO_MANY};
use crate::sessions::{Endpoint, Session, pid_in};
use crate::shared::Proxy;

/// Longest that a server may take to act on a cancel request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks how a role logs in.
#[derive(Clone, Serialize, Deserialize)]
pub struct Lookup {
    /// The endpoint's id.
    pub endpoint: String,
    /// The role.
    pub role: Vec<u8>,
    /// Whether an endpoint that sleeps may be woken for this.
    pub may_wake: bool,
}

/// The answer to a [`Lookup`].
#[derive(Serialize, Deserialize)]
pub enum Found {
    /// The endpoint sleeps, and was not to be woken.
    Asleep,
    /// The endpoint has answered.
    Role {
        /// The role's verifier, if it has a valid one.
        verifier: Option<String>,
        /// Whether the endpoint was woken for this.
        has_woken: bool,
        /// Whether it is a replica that is too far behind.
        #[serde(default)]
        lags: bool,
    },
}

/// Asks for the session of a client that has proved its password.
#[derive(Clone, Serialize, Deserialize)]
pub struct Login {
    /// The endpoint's id.
    pub endpoint: String,
    /// Its project.
    #[serde(default)]
    pub project: String,
    /// Whether the client has asked for the pooler.
    pub is_pooled: bool,
    /// What it wants of its session.
    pub startup: Startup,
    /// What its proof has revealed.
    pub keys: Keys,
    /// Its address.
    pub address: IpAddr,
    /// Whether later requests from other addresses may get this session.
    #[serde(default)]
    pub is_shared: bool,
    /// Whether it would only enlarge a pool. It then does not wait, and gives way to those who do.
    #[serde(default)]
    pub is_optional: bool,
}

/// Asks for a connection that tells again and again whether a role could log in.
#[derive(Clone, Serialize, Deserialize)]
pub struct Watch {
    /// The endpoint's id.
    pub endpoint: String,
    /// The role.
    pub role: Vec<u8>,
    /// The database.
    pub database: Vec<u8>,
}

async fn wake(
    proxy: &Proxy,
    id: &str,
    wake: Wake,
) -> Result<Option<(Awake, Arc<Endpoint>)>, Refusal> {
    let path = format!("/v1/endpoints/{id}/wake");
    let awake = proxy.node.post::<Result<Option<Awake>, Refusal>>(&path, &wake).await??;
    Ok(awake.map(|awake| {
        let endpoint = proxy.sessions.endpoint(id, &awake, &proxy.config);
        (awake, endpoint)
    }))
}

/// Fetches a role's verifier from Postgres.
pub async fn look_up(proxy: &Proxy, lookup: &Lookup) -> Result<Found, Refusal> {
    let how = if lookup.may_wake { Wake::Briefly } else { Wake::No };
    let Some((awake, endpoint)) = wake(proxy, &lookup.endpoint, how).await? else {
        return Ok(Found::Asleep);
    };
    let request = LoginRequest { role: hex::encode(&lookup.role), pooled_database: None };
    let LoginAnswer { verifier, lags, .. } =
        endpoint.lease.compute.post("/v1/login", &request).await?;
    Ok(Found::Role { verifier, has_woken: awake.has_woken, lags })
}

/// Begins a session. Nothing of the client has reached Postgres yet, so this can be repeated.
pub async fn log_in(proxy: &Proxy, login: &Login) -> Result<(Backend, Session), Refusal> {
    let woken = wake(proxy, &login.endpoint, Wake::ForLogin).await?;
    let (awake, endpoint) = woken.ok_or_else(|| Refusal::temporary("the endpoint sleeps"))?;

    let mut startup = login.startup.clone();
    let kind = if login.is_shared { ClientKind::Http } else { ClientKind::Direct };
    let mut lane = Lane { role: startup.user().into(), database: startup.database().into(), kind };
    let mut address = awake.postgres;
    let mut pooled = None;
    if login.is_pooled && !startup.is_replication() {
        let pool = endpoint.pool(&Lane { kind: ClientKind::Pooled, ..lane.clone() });
        if let LoginAnswer { verifier: Some(verifier), pooler: Some(socket), .. } =
            pool.look_up().await?
        {
            pool.await_room().await?;
            lane.kind = ClientKind::Pooled;
            address = PostgresAddress::Unix(socket.into());
            pooled = Some((pool, verifier.into()));
        }
    }
    if lane.kind == ClientKind::Direct {
        startup.set(b"varve.client_address", login.address.to_string().into());
    }

    let attempt = || async {
        let stream = backend::connect(&address).await?;
        // If that start of the endpoint still runs, its address was not another's meanwhile
        // (hazard H-V5). A login is a read too: a role may have been locked on a successor.
        endpoint.lease.renew().await?;
        backend::log_in(stream, &startup, &login.keys).await
    };
    let backend = if login.is_optional && endpoint.queue.has_demand() {
        return Err(Refusal::new(TOO_MANY, "other clients wait for a connection"));
    } else if login.is_optional || pooled.is_some() || startup.is_replication() {
        attempt().await?
    } else {
        let has_room = || {
            // Idle sessions count against the limits of roles and databases too.
            close_sessions(endpoint.lease.clone(), PooledSessions::Idle);
            endpoint.lease.has_room()
        };
        endpoint.queue.admit(&lane, attempt, has_room).await?
    };

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let client = Client {
        id: pid_in(backend.cancel_key).cast_unsigned(),
        kind: lane.kind,
        role: text(&lane.role),
        database: text(&lane.database),
        application: text(startup.get(b"application_name")),
        address: Some(login.address.to_canonical().to_string()),
        seconds: 0,
        state: String::new(),
    };
    let mut session = proxy.sessions.add(
        endpoint,
        backend.cancel_key,
        address,
        startup.is_replication(),
        client,
    )?;
    session.pooled = pooled;
    Ok((backend, session))
}

/// Connects to the Postgres of an endpoint that has a port, for a client who logs in by itself.
pub async fn connect(proxy: &Proxy, id: &str) -> Result<(Box<dyn Stream>, Arc<Lease>), Refusal> {
    match wake(proxy, id, Wake::ForLogin).await? {
        // On a socket file, Postgres would not ask every role for a password (hazard H-V6).
        Some((Awake { postgres: address @ PostgresAddress::Tcp(_), .. }, endpoint)) => {
            let stream = backend::connect(&address).await?;
            // Otherwise another endpoint may have got its address meanwhile (hazard H-V5).
            endpoint.lease.check_running().await?;
            Ok((stream, endpoint.lease.clone()))
        }
        _ => Err(Refusal::new(Refusal::REJECTED, "the endpoint has no port")),
    }
}

/// Connects to the compute: see [`login_checks_address`].
pub async fn watch(proxy: &Proxy, watch: &Watch) -> Result<Box<dyn Stream>, Refusal> {
    let woken = wake(proxy, &watch.endpoint, Wake::No).await?;
    let (awake, _) = woken.ok_or_else(|| Refusal::temporary("the endpoint sleeps"))?;
    let file = proxy.sockets.file(&login_checks_address(&awake.listen_http)).unwrap_or_default();
    let mut stream = backend::connect(&PostgresAddress::Unix(file)).await?;

    let role = hex::encode(&watch.role);
    let database = hex::encode(&watch.database);
    let token = read_token(&proxy.config.token_file).unwrap_or_default();
    let request = (token, LoginRequest { role, pooled_database: Some(database) });
    let request = messages::encode(b'j', &serde_json::to_vec(&request).unwrap_or_default());
    let sent = messages::send(&mut stream, &request).await;
    sent.map(|()| stream).map_err(|error| Refusal::temporary(error.to_string()))
}

/// Cancels the statement of a session of this node, and returns whether there is such a session.
pub async fn cancel(proxy: &Proxy, key: CancelKey) -> bool {
    let Some(address) = proxy.sessions.server_of(key) else { return false };
    // The client sends its next statement when this connection ends, so the server must have acted.
    let cancelling = async {
        let mut stream = backend::connect(&address).await.ok()?;
        messages::send(&mut stream, &cancel_packet(key)).await.ok()?;
        stream.read_u8().await.ok()
    };
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, cancelling).await;
    true
}
