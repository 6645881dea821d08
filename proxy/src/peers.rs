//! What proxies ask each other, over the [direct connections](wire::direct) that their nodes make.
//!
//! A connection carries one request and its answer, each a message with JSON. After the answer to a
//! login it carries the session. It ends when a node takes the other one for lost.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use types::NodeId;
use wire::auth::read_token;
use wire::client::Stream;
use wire::listener::Accepted;
use wire::proxy::{Refusal, route_to};

use crate::home::{self, Found, Login, Lookup, Watch};
use crate::parsers::startup::CancelKey;
use crate::places::{CROSSING_SESSION_FILES, OWN_PORTS, Place};
use crate::queue::WAIT_MAX;
use crate::shared::Proxy;
use crate::{copy, messages, sessions};

/// A start-up packet takes up to seven times its length as JSON.
const MESSAGE_LEN_MAX: usize = 128 << 10;
/// Longest that a caller may take for its request, and another proxy for a cancel request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Cancel requests that are under way to one proxy. One that hangs delays only its own.
const CANCELS_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
enum Request {
    Lookup(Lookup),
    Login(Login),
    Cancel(CancelKey),
    Watch(Watch),
    Connect(String),
    GiveWay(String),
}

async fn send(stream: &mut impl Stream, value: &impl Serialize) -> io::Result<()> {
    messages::send(stream, &messages::encode(b'j', &serde_json::to_vec(value)?)).await
}

async fn receive<T: DeserializeOwned>(stream: &mut impl Stream) -> io::Result<T> {
    Ok(serde_json::from_slice(&messages::read(stream, MESSAGE_LEN_MAX).await?.1)?)
}

async fn ask<T: DeserializeOwned>(
    proxy: &Proxy,
    node_id: NodeId,
    request: Request,
) -> Result<(T, Box<dyn Stream>), Refusal> {
    let asking = async {
        let token = read_token(&proxy.config.token_file)?;
        let mut stream = proxy.sockets.role_address(&route_to(node_id)).connect().await?;
        send(&mut stream, &(token, request)).await?;
        io::Result::Ok((receive::<Result<T, Refusal>>(&mut stream).await?, stream))
    };
    let (answer, stream) = asking.await.map_err(|error| {
        Refusal::temporary(format!("the proxy on the endpoint's host does not answer: {error}"))
    })?;
    Ok((answer?, stream))
}

/// [`home::look_up`] on another node.
pub async fn look_up(proxy: &Proxy, node_id: NodeId, lookup: &Lookup) -> Result<Found, Refusal> {
    Ok(ask(proxy, node_id, Request::Lookup(lookup.clone())).await?.0)
}

/// [`home::log_in`] on another node. Returns the backend's process id, and the session, which
/// begins with Postgres's greeting.
pub async fn log_in(
    proxy: &Proxy,
    node_id: NodeId,
    login: &Login,
) -> Result<(i32, Box<dyn Stream>), Refusal> {
    ask(proxy, node_id, Request::Login(login.clone())).await
}

/// [`home::connect`] on another node.
pub async fn connect(
    proxy: &Proxy,
    node_id: NodeId,
    id: String,
) -> Result<Box<dyn Stream>, Refusal> {
    Ok(ask::<()>(proxy, node_id, Request::Connect(id)).await?.1)
}

/// [`home::watch`] on another node.
pub async fn watch(
    proxy: &Proxy,
    node_id: NodeId,
    watch: &Watch,
) -> Result<Box<dyn Stream>, Refusal> {
    Ok(ask::<()>(proxy, node_id, Request::Watch(watch.clone())).await?.1)
}

/// A cancel request names no endpoint, so all other proxies are asked (hazard H-N24).
pub async fn cancel(proxy: &Proxy, key: CancelKey) {
    let ask_one = async |node_id: NodeId| {
        let new = || Arc::new(Semaphore::new(CANCELS_MAX));
        let turns = proxy.cancel_turns.lock().entry(node_id).or_insert_with(new).clone();
        let _turn = turns.acquire().await;
        ask(proxy, node_id, Request::Cancel(key)).await
    };
    let asked = proxy.current().settings.peers.clone().into_iter().map(ask_one);
    let is_done = |answer| std::future::ready(matches!(answer, Ok((true, _))));
    let _ = timeout(TIMEOUT, FuturesUnordered::from_iter(asked).any(is_done)).await;
}

/// Asks the other proxies to give up sessions that they keep for requests to the endpoint `id`.
pub async fn ask_to_give_way(proxy: &Proxy, id: &str) {
    let peers = proxy.current().settings.peers.clone();
    let asked =
        peers.into_iter().map(|node_id| ask::<()>(proxy, node_id, Request::GiveWay(id.into())));
    let _ = timeout(WAIT_MAX, FuturesUnordered::from_iter(asked).count()).await;
}

/// Serves one connection of another proxy. `give_way` gives up sessions of an endpoint.
pub async fn serve(
    proxy: Arc<Proxy>,
    accepted: Accepted,
    give_way: impl FnOnce(&str),
) -> io::Result<()> {
    let (mut caller, login) = timeout(TIMEOUT, accepted.open()).await??;
    let receiving = timeout(TIMEOUT, receive::<(String, Request)>(&mut caller));
    let Some(received) = login.unless_evicted(receiving).await else { return Ok(()) };
    let (token, request) = received??;
    if let Err(error) = proxy.verifier.verify(&token).and_then(|claims| claims.require_proxy()) {
        return send(&mut caller, &Err::<(), _>(Refusal::temporary(error.to_string()))).await;
    }
    drop((login, token));

    let login = match request {
        Request::Lookup(lookup) => {
            return send(&mut caller, &Box::pin(home::look_up(&proxy, &lookup)).await).await;
        }
        Request::Cancel(key) => {
            let is_done = Box::pin(home::cancel(&proxy, key)).await;
            return send(&mut caller, &Ok::<_, Refusal>(is_done)).await;
        }
        Request::Watch(watch) => {
            let compute = Box::pin(home::watch(&proxy, &watch)).await;
            send(&mut caller, &compute.as_ref().map(drop)).await?;
            if let Ok(mut compute) = compute {
                copy::carry(&mut caller, &mut *compute, &(), std::future::pending()).await;
            }
            return Ok(());
        }
        Request::Connect(id) => return carry_unchanged(&proxy, &mut caller, &id).await,
        Request::GiveWay(id) => {
            give_way(&id);
            return send(&mut caller, &Ok::<(), Refusal>(())).await;
        }
        Request::Login(login) => login,
    };
    let beginning = async {
        Ok::<_, Refusal>((
            Place::take(&proxy, &login.project, CROSSING_SESSION_FILES)?,
            home::log_in(&proxy, &login).await?,
        ))
    };
    let (_place, (mut backend, session)) = match Box::pin(beginning).await {
        Ok(begun) => begun,
        Err(refusal) => return send(&mut caller, &Err::<(), _>(refusal)).await,
    };
    drop(login);

    send(&mut caller, &Ok::<_, Refusal>(sessions::pid_in(backend.cancel_key))).await?;
    messages::send(&mut caller, &std::mem::take(&mut backend.greeting)).await?;
    proxy.guests.fetch_add(1, Ordering::Relaxed);
    copy::carry(&mut caller, &mut *backend.stream, &session, session.closed()).await;
    proxy.guests.fetch_sub(1, Ordering::Relaxed);
    Ok(())
}

/// Serves a client that has called the own port of the endpoint `id` on another node.
async fn carry_unchanged(proxy: &Arc<Proxy>, caller: &mut impl Stream, id: &str) -> io::Result<()> {
    let opening = async {
        Ok::<_, Refusal>((
            Place::take(proxy, OWN_PORTS, CROSSING_SESSION_FILES)?,
            home::connect(proxy, id).await?,
        ))
    };
    let opened = Box::pin(opening).await;
    send(caller, &opened.as_ref().map(drop)).await?;
    if let Ok((_place, (mut server, lease))) = opened {
        proxy.guests.fetch_add(1, Ordering::Relaxed);
        copy::carry(caller, &mut *server, &lease, std::future::pending()).await;
        proxy.guests.fetch_sub(1, Ordering::Relaxed);
    }
    Ok(())
}
