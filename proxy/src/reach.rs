//! Reaches an endpoint for a client, wherever it runs: finds it, fetches the role's verifier, and
//! has the endpoint's home log in.
//!
//! The lookup and the login each find the home anew, and are repeated while the endpoint starts,
//! sleeps or moves. The client notices only a delay.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use types::NodeId;
use wire::client::Stream;
use wire::proxy::{ANY_REPLICA_SUFFIX, Home, Location, Refusal};

use crate::home::{self, Found, Login, Lookup, Watch};
use crate::limits::WAKE_INTERVAL;
use crate::parsers::scram::Verifier;
use crate::parsers::startup::{CancelKey, Startup};
use crate::peers;
use crate::places::{CROSSING_SESSION_FILES, Place, SESSION_FILES};
use crate::sessions::{self, Session};
use crate::shared::Proxy;

/// Longest that a client is held while its endpoint starts or moves. A node gives up on a start
/// earlier, and then knows the reason.
const HOLD_TIMEOUT: Duration = Duration::from_secs(45);
/// A replica that takes longer for an answer is passed over.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before the second attempt. It doubles up to the second value.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// How often a client that may not wake its endpoint looks whether that is awake.
const AWAKE_INTERVAL: Duration = Duration::from_secs(1);

/// Where a client comes from.
#[derive(Clone, Copy)]
pub struct Origin {
    /// Its own address, and not that of a load balancer.
    pub address: IpAddr,
    /// Whether it uses TLS.
    pub has_tls: bool,
}

/// A session that has begun.
pub struct Begun {
    /// Postgres, or the proxy beside it.
    pub server: Box<dyn Stream>,
    /// What has been read of Postgres's greeting.
    pub greeting: Vec<u8>,
    /// Present if the endpoint is on this node.
    pub session: Option<Session>,
    /// Its place among the proxy's clients.
    pub place: Place,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "address={} tls={}", self.address, self.has_tls)
    }
}

/// A role, a database and an endpoint, for the log.
pub fn identity(endpoint: impl std::fmt::Display, startup: &Startup) -> String {
    let [user, database] = [startup.user(), startup.database()].map(<[u8]>::escape_ascii);
    format!(" endpoint={endpoint} user=\"{user}\" database=\"{database}\"")
}

/// Repeats `attempt` while it fails for a reason that may pass.
async fn hold<T, F>(attempt: impl Fn() -> F) -> Result<T, Refusal>
where
    F: Future<Output = Result<T, Refusal>>,
{
    let mut reason = String::from("it does not answer");
    let trying = async {
        let [mut delay, longest] = RETRY_DELAYS;
        loop {
            match attempt().await {
                Err(refusal) if refusal.is_temporary => reason = refusal.message,
                outcome => return outcome,
            }
            sleep(delay).await;
            delay = longest.min(2 * delay);
        }
    };
    let outcome = timeout(HOLD_TIMEOUT, trying).await;
    outcome.unwrap_or_else(|_| {
        let message = format!("the endpoint cannot be reached: {reason}");
        Err(Refusal::new(Refusal::NOT_NOW, message).with_hint("'varve status' tells more"))
    })
}

async fn locate(proxy: &Proxy, id: &str) -> Result<Location, Refusal> {
    proxy.node.get(&format!("/v1/endpoints/{id}")).await?
}

/// Where the endpoint `id` is, and whom its project takes.
pub async fn find(proxy: &Proxy, id: &str) -> Result<Location, Refusal> {
    let location = hold(|| locate(proxy, id)).await?;
    if let Home::Closed(refusal) = location.home { Err(refusal) } else { Ok(location) }
}

/// Fails if a project's rules keep a client out.
pub fn check_access(origin: Origin, Location { access, .. }: &Location) -> Result<(), Refusal> {
    if !access.allows(origin.address) {
        let message = format!("the address {} may not connect to this project", origin.address);
        let hint = "'varve project set --allow' changes the list";
        return Err(Refusal::new("28000", message).with_hint(hint));
    }
    if access.requires_tls && !origin.has_tls {
        let refusal = Refusal::new("28000", "this project takes only connections with TLS");
        return Err(refusal.with_hint("Connect with sslmode=require, or over HTTPS"));
    }
    Ok(())
}

/// Where to go for an endpoint.
enum Way {
    Here,
    Node(NodeId),
    /// It has no node, and was not to get one.
    Asleep,
}

/// Finds an endpoint's home, and returns whether this has started it.
async fn find_way(proxy: &Proxy, id: &str, may_start: bool) -> Result<(Way, bool), Refusal> {
    let mut home = locate(proxy, id).await?.home;
    let starts = matches!(home, Home::None) && may_start;
    if starts {
        let path = format!("/v1/endpoints/{id}/start");
        proxy.node.post::<Result<(), Refusal>>(&path, &()).await??;
        home = locate(proxy, id).await?.home;
    }

    match home {
        Home::Here => Ok((Way::Here, starts)),
        Home::Node(node_id) => Ok((Way::Node(node_id), starts)),
        Home::None if !may_start => Ok((Way::Asleep, false)),
        Home::None | Home::Moving => Err(Refusal::temporary("it waits for a node")),
        Home::Closed(refusal) => Err(refusal),
    }
}

/// [`home::look_up`], wherever the endpoint is. Also returns whether this has started it.
async fn look_up(
    proxy: &Proxy,
    id: &str,
    role: &[u8],
    may_wake: bool,
) -> Result<(Found, bool), Refusal> {
    let lookup = Lookup { endpoint: id.into(), role: role.into(), may_wake };
    let (way, has_started) = find_way(proxy, id, may_wake).await?;
    let found = match way {
        Way::Here => home::look_up(proxy, &lookup).await?,
        Way::Node(node_id) => peers::look_up(proxy, node_id, &lookup).await?,
        Way::Asleep => Found::Asleep,
    };
    Ok((found, has_started))
}

/// Replaces an id that stands for any replica of a branch with that of the next one which answers
/// and does not lag. A sleeper is as good as any, since it wakes with the newest state.
pub async fn choose_replica(proxy: &Proxy, id: &mut String) -> Result<(), Refusal> {
    if !id.ends_with(ANY_REPLICA_SUFFIX) {
        return Ok(());
    }
    let path = format!("/v1/endpoints/{id}/replicas");
    let choose = || async {
        let mut refusal = Refusal::temporary("none of the branch's read replicas answers");
        for replica in proxy.node.get::<Result<Vec<String>, Refusal>>(&path).await?? {
            match timeout(REPLICA_TIMEOUT, look_up(proxy, &replica, b"", false)).await {
                Ok(Ok((Found::Role { lags: true, .. }, _))) => {
                    refusal = Refusal::new(Refusal::NOT_NOW, "all read replicas of the branch lag")
                        .with_hint("Connect to the primary, or to one replica by its own id");
                }
                Ok(Ok(_)) => return Ok(replica),
                _ => {}
            }
        }
        Err(refusal)
    };
    *id = Box::pin(hold(choose)).await?;
    Ok(())
}

/// The verifier against which the client has to prove its password.
pub async fn find_verifier(
    proxy: &Proxy,
    address: IpAddr,
    id: &str,
    role: &[u8],
    location: &Location,
) -> Result<Verifier, Refusal> {
    let attempt = |may_wake| look_up(proxy, id, role, may_wake);
    let began = Instant::now();
    let mut is_logged = false;
    loop {
        // A login from the same address ends the delay. Further failures do not lengthen it.
        let delay = proxy.wakes.lock().delay(address, id, Instant::now());
        let may_wake = delay.is_zero() || began.elapsed() > WAKE_INTERVAL;
        if let (Found::Role { verifier, has_woken, .. }, has_started) =
            hold(|| attempt(may_wake)).await?
        {
            if has_woken || has_started {
                proxy.counters.wakes.fetch_add(1, Ordering::Relaxed);
                proxy.wakes.lock().count(address, id, Instant::now());
            }
            let verifier = verifier.as_deref().and_then(Verifier::parse);
            return Ok(verifier.unwrap_or_else(|| Verifier::of_nobody(&location.salt_secret, role)));
        }
        if !std::mem::replace(&mut is_logged, true) {
            let line = format!("delayed address={address} endpoint={id}: too many failed logins");
            proxy.log.write(&line);
        }
        sleep(delay.min(AWAKE_INTERVAL)).await;
    }
}

/// Begins the session of a client that has proved its password. The log calls it `client`.
pub async fn begin(proxy: &Arc<Proxy>, login: &Login, client: &str) -> Result<Begun, Refusal> {
    let open = || async {
        if let (Way::Node(node_id), _) = find_way(proxy, &login.endpoint, true).await? {
            let place = Place::take(proxy, &login.project, CROSSING_SESSION_FILES)?;
            let (pid, stream) = peers::log_in(proxy, node_id, login).await?;
            return Ok((pid, Begun { server: stream, greeting: Vec::new(), session: None, place }));
        }
        let place = Place::take(proxy, &login.project, SESSION_FILES)?;
        let (backend, session) = home::log_in(proxy, login).await?;
        let begun = Begun {
            server: backend.stream,
            greeting: backend.greeting,
            session: Some(session),
            place,
        };
        Ok((sessions::pid_in(backend.cancel_key), begun))
    };
    let (pid, begun) = hold(open).await?;

    proxy.wakes.lock().forgive(login.address, &login.endpoint);
    proxy.counters.logins.fetch_add(1, Ordering::Relaxed);
    proxy.log.write(&format!("connected {client} project={} pid={pid}", login.project));
    Ok(begun)
}

/// [`home::watch`], wherever the endpoint is.
pub async fn watch(proxy: &Proxy, watch: &Watch) -> Result<Box<dyn Stream>, Refusal> {
    match find_way(proxy, &watch.endpoint, false).await?.0 {
        Way::Node(node_id) => peers::watch(proxy, node_id, watch).await,
        Way::Here | Way::Asleep => home::watch(proxy, watch).await,
    }
}

/// Cancels the statement of a session, wherever that is.
pub async fn cancel(proxy: &Proxy, key: CancelKey) {
    if !home::cancel(proxy, key).await {
        peers::cancel(proxy, key).await;
    }
}
