//! From a start-up packet to a session: finds the endpoint, checks the client's password, and has
//! the endpoint's home log in.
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
use wire::proxy::{Home, Location, Refusal};

use super::handshake::Client;
use super::{Stop, in_time};
use crate::home::{self, Found, Login, Lookup};
use crate::limits::{Group, WAKE_INTERVAL};
use crate::messages::{self, step};
use crate::parsers::endpoint_name;
use crate::parsers::scram::{self, Exchange, Failure, Keys, Verifier};
use crate::parsers::startup::{Startup, violation};
use crate::peers;
use crate::places::{Place, Waiting};
use crate::sessions::{self, Session};
use crate::shared::Proxy;

/// Longest that a client is held while its endpoint starts or moves. A node gives up on a start
/// earlier, and then knows the reason.
const HOLD_TIMEOUT: Duration = Duration::from_secs(40);
/// The delay before the second attempt. It doubles up to the second value.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
/// How often a client that may not wake its endpoint looks whether that is awake.
const AWAKE_INTERVAL: Duration = Duration::from_secs(1);
/// As in Postgres.
const SASL_LEN_MAX: usize = 1024;

/// A session that has begun.
pub struct Begun {
    /// Postgres, or the proxy beside it.
    pub server: Box<dyn Stream>,
    /// Present if the endpoint is on this node.
    pub session: Option<Session>,
    /// Its place among the proxy's clients.
    pub place: Place,
}

/// Leads a client to its session.
pub async fn log_in(
    proxy: &Arc<Proxy>,
    client: &mut Client,
    mut startup: Startup,
    waiting: &Waiting<'_>,
) -> Result<Begun, Stop> {
    let domain = proxy.current().settings.domain.clone();
    let name = endpoint_name::take(&mut startup, client.host.as_deref(), domain.as_deref())?;
    let [user, database] = [startup.user(), startup.database()].map(<[u8]>::escape_ascii);
    client.identity = format!(" endpoint={name} user=\"{user}\" database=\"{database}\"");

    let location = hold(|| locate(proxy, &name.id)).await?;
    check_access(client, &location)?;
    waiting.join(Group::Project(location.project.clone()))?;

    // A client without a password, such as `pg_isready`, leaves here and has woken nothing.
    let first = in_time(ask_for_password(client, &startup)).await?;
    let verifier =
        find_verifier(proxy, client.address, &name.id, startup.user(), &location).await?;
    let (last_words, keys) = in_time(check_password(client, &startup, &verifier, &first)).await?;
    messages::send(client.stream()?, &last_words).await?;

    let place = Place::take(proxy, &location.project)?;
    let (endpoint, is_pooled, address) = (name.id, name.is_pooled, client.address);
    let login =
        Login { endpoint, project: location.project.clone(), is_pooled, startup, keys, address };
    let (pid, greeting, server, session) = hold(|| open(proxy, &login)).await?;
    messages::send(client.stream()?, &greeting).await?;

    proxy.wakes.lock().forgive(address, &login.endpoint);
    proxy.counters.logins.fetch_add(1, Ordering::Relaxed);
    proxy.log.write(&format!("connected {client} project={} pid={pid}", location.project));
    Ok(Begun { server, session, place })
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

fn check_access(client: &Client, Location { access, home, .. }: &Location) -> Result<(), Refusal> {
    if !access.allows(client.address) {
        let message = format!("the address {} may not connect to this project", client.address);
        let hint = "'varve project set --allow' changes the list";
        return Err(Refusal::new("28000", message).with_hint(hint));
    }
    if access.requires_tls && !client.has_tls {
        let refusal = Refusal::new("28000", "this project takes only connections with TLS");
        return Err(refusal.with_hint("Connect with sslmode=require"));
    }
    if let Home::Closed(refusal) = home { Err(refusal.clone()) } else { Ok(()) }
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

/// The verifier against which the client has to prove its password.
async fn find_verifier(
    proxy: &Proxy,
    address: IpAddr,
    id: &str,
    role: &[u8],
    location: &Location,
) -> Result<Verifier, Refusal> {
    let attempt = async |may_wake| {
        let lookup = Lookup { endpoint: id.into(), role: role.into(), may_wake };
        let (way, has_started) = find_way(proxy, id, may_wake).await?;
        let found = match way {
            Way::Here => home::look_up(proxy, &lookup).await?,
            Way::Node(node_id) => peers::look_up(proxy, node_id, &lookup).await?,
            Way::Asleep => Found::Asleep,
        };
        Ok((found, has_started))
    };

    let began = Instant::now();
    let mut is_logged = false;
    loop {
        // A login from the same address ends the delay. Further failures do not lengthen it.
        let delay = proxy.wakes.lock().delay(address, id, Instant::now());
        let may_wake = delay.is_zero() || began.elapsed() > WAKE_INTERVAL;
        if let (Found::Role { verifier, has_woken }, has_started) =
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

/// Offers SCRAM, and returns the client's first message.
async fn ask_for_password(client: &mut Client, startup: &Startup) -> Result<Vec<u8>, Stop> {
    let mechanisms = client.binding.mechanisms().join("\0") + "\0\0";
    let mut offer = startup.declined.as_deref().map(messages::decline).unwrap_or_default();
    offer.extend(messages::authentication(step::OFFER, mechanisms.as_bytes()));
    ask(client, &offer).await
}

/// The rest of SCRAM. Returns the message that proves the server, and the client's keys.
async fn check_password(
    client: &mut Client,
    startup: &Startup,
    verifier: &Verifier,
    first: &[u8],
) -> Result<(Vec<u8>, Keys), Stop> {
    let exchange = Exchange::begin(verifier, &client.binding, first, &scram::nonce())?;
    let challenge = messages::authentication(step::CONTINUE, exchange.server_first.as_bytes());
    match exchange.finish(&ask(client, &challenge).await?) {
        Ok((last, keys)) => Ok((messages::authentication(step::FINAL, last.as_bytes()), keys)),
        Err(Failure::Refused(refusal)) => Err(refusal.into()),
        Err(Failure::Password) => {
            let user = String::from_utf8_lossy(startup.user());
            let message = format!("password authentication failed for user \"{user}\"");
            Err(Refusal::new("28P01", message).into())
        }
    }
}

/// Sends a step of the login, and returns the client's answer.
async fn ask(client: &mut Client, message: &[u8]) -> Result<Vec<u8>, Stop> {
    messages::send(client.stream()?, message).await?;
    match messages::read(client.stream()?, SASL_LEN_MAX).await? {
        (b'p', body) => Ok(body),
        (b'X', _) => Err(Stop::Gone),
        _ => Err(violation("expected a SASL response").into()),
    }
}

/// The backend's process id, what the client has to be told, and the session.
type Opened = (i32, Vec<u8>, Box<dyn Stream>, Option<Session>);

async fn open(proxy: &Proxy, login: &Login) -> Result<Opened, Refusal> {
    if let (Way::Node(node_id), _) = find_way(proxy, &login.endpoint, true).await? {
        let (pid, stream) = peers::log_in(proxy, node_id, login).await?;
        return Ok((pid, Vec::new(), stream, None));
    }
    let (backend, session) = home::log_in(proxy, login).await?;
    Ok((sessions::pid_in(backend.cancel_key), backend.greeting, backend.stream, Some(session)))
}
