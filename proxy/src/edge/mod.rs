//! One client of this proxy, from its first byte to the end of its session.

mod handshake;
mod login;
mod web;

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use wire::client::Stream;
use wire::proxy::Refusal;

use self::handshake::{Client, Wish};
use crate::places::Waiting;
use crate::reach::{self, Begun};
use crate::shared::Proxy;
use crate::sql::Pools;
use crate::{copy, messages};

/// Longest that a client may take for TLS, for its start-up packet, and for its password.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest that an error may take to reach a client.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a connection ends without a session.
enum Stop {
    /// The client has left, or cannot be told anything.
    Gone,
    Refused(Refusal),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Stop {
        Stop::Refused(refusal)
    }
}

impl From<std::io::Error> for Stop {
    fn from(error: std::io::Error) -> Stop {
        match error.kind() {
            std::io::ErrorKind::InvalidData => Refusal::new("08P01", error.to_string()).into(),
            _ => Stop::Gone,
        }
    }
}

/// Serves a connection from `address`.
pub async fn serve(proxy: Arc<Proxy>, pools: Pools, socket: TcpStream, address: IpAddr) {
    // Boxed, so that a session does not keep the memory of its login.
    let Some((client, begun)) = Box::pin(admit(&proxy, &pools, socket, address)).await else {
        return;
    };
    let Some(stream) = client.stream else { return };
    // The connections to other proxies, and WebSockets, cannot leave the runtime.
    if begun.session.is_some() && !client.is_websocket {
        proxy.carriers.spawn(carry(stream, begun));
    } else {
        carry(stream, begun).await;
    }
}

async fn carry(mut client: Box<dyn Stream>, begun: Begun) {
    let Begun { mut server, session, place: _place, .. } = begun;
    match &session {
        Some(session) => copy::carry(&mut *client, &mut *server, session, session.closed()).await,
        None => copy::carry(&mut *client, &mut *server, &(), pending()).await,
    }
}

async fn admit(
    proxy: &Arc<Proxy>,
    pools: &Pools,
    socket: TcpStream,
    address: IpAddr,
) -> Option<(Client, Begun)> {
    let mut client = Client::new(socket, address);
    let waiting = Waiting::new(proxy);
    let outcome = tokio::select! {
        outcome = begin(proxy, pools, &mut client, &waiting) => outcome,
        refusal = waiting.evicted() => Err(refusal.into()),
    };

    match outcome {
        Ok(begun) => return Some((client, begun)),
        Err(Stop::Gone) => {}
        Err(Stop::Refused(refusal)) => {
            proxy.counters.refusals.fetch_add(1, Ordering::Relaxed);
            proxy.log.write(&format!("refused {client}: {refusal}"));
            let mut stream = client.stream?;
            let telling = async {
                stream.write_all(&messages::fatal(&refusal)).await?;
                stream.shutdown().await
            };
            let _ = timeout(REFUSAL_TIMEOUT, telling).await;
        }
    }
    None
}

async fn begin(
    proxy: &Arc<Proxy>,
    pools: &Pools,
    client: &mut Client,
    waiting: &Waiting<'_>,
) -> Result<Begun, Stop> {
    let current = proxy.current();
    if in_time(client.greet(&current, waiting)).await? {
        web::serve_until_websocket(proxy, pools, client, waiting).await?;
    }
    match in_time(client.read_wish(&current)).await? {
        Wish::Session(startup) => login::log_in(proxy, client, startup, waiting).await,
        Wish::Cancel(key) => {
            reach::cancel(proxy, key).await;
            // libpq takes the end of a connection without TLS's goodbye for a failure.
            timeout(REFUSAL_TIMEOUT, client.stream()?.shutdown())
                .await
                .map_err(|_| Stop::Gone)??;
            Err(Stop::Gone)
        }
    }
}

/// Gives the client [`CLIENT_TIMEOUT`] for its part of `work`.
async fn in_time<T>(work: impl Future<Output = Result<T, Stop>>) -> Result<T, Stop> {
    timeout(CLIENT_TIMEOUT, work).await.unwrap_or_else(|_| {
        let message = format!("the login has taken more than {} s", CLIENT_TIMEOUT.as_secs());
        Err(Refusal::new("57014", message).into())
    })
}
