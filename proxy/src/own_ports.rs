//! The clients of the first project's own ports. The node accepts them, holds them while their
//! endpoint moves, and passes their connections here.
//!
//! The port has named the endpoint, and TLS and the login are left to Postgres. So the proxy only
//! copies bytes, under the endpoint's lease.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;
use wire::direct;
use wire::frame::STARTUP_LEN_MAX;
use wire::proxy::{Destination, Refusal};
use wire::socket::Transport;

use crate::parsers::startup::Packet;
use crate::places::{CROSSING_SESSION_FILES, OWN_PORTS, Place, SESSION_FILES};
use crate::queue::TOO_MANY;
use crate::shared::Proxy;
use crate::socket::Socket;
use crate::{copy, home, messages, peers, sessions};

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the client that the `node` announces. After an error the node still has that client, and
/// tries again.
pub async fn serve(proxy: Arc<Proxy>, node: Transport) -> io::Result<()> {
    let Transport::Unix(mut node) = node else { return Ok(()) };
    let Destination { endpoint, node_id } = direct::read_destination(&mut node).await?;
    // The connection to the node takes one more file.
    let take_place = |files| Place::take(&proxy, OWN_PORTS, files + 1);
    let opening = async {
        if let Some(id) = node_id {
            let place = take_place(CROSSING_SESSION_FILES)?;
            return Ok((place, peers::connect(&proxy, id, endpoint).await?, None));
        }
        let place = take_place(SESSION_FILES)?;
        let (server, lease) = home::connect(&proxy, &endpoint).await?;
        Ok::<_, Refusal>((place, server, Some(lease)))
    };
    let (place, mut server, lease) = match Box::pin(opening).await {
        Err(refusal) if refusal.code == TOO_MANY => {
            let client = Socket::new(direct::take_client(&mut node).await?)?;
            return Box::pin(timeout(REFUSAL_TIMEOUT, refuse(client, &refusal))).await?;
        }
        opened => opened.map_err(io::Error::other)?,
    };
    let mut client = Socket::new(direct::take_client(&mut node).await?)?;

    // The node closes its connection when the endpoint has moved or its host is lost.
    let end = async move {
        let _ = node.read_u8().await;
        drop(place);
        sessions::moved()
    };
    match lease {
        Some(lease) => proxy
            .carriers
            .spawn(async move { copy::carry(&mut client, &mut *server, &lease, end).await }),
        None => copy::carry(&mut client, &mut *server, &(), end).await,
    }
    Ok(())
}

/// Declines encryption first, because libpq shows no error that comes in place of that answer.
async fn refuse(mut client: Socket, refusal: &Refusal) -> io::Result<()> {
    while let Ok(Packet::Tls | Packet::GssEncryption) =
        Packet::parse(&messages::read_body(&mut client, STARTUP_LEN_MAX).await?)
    {
        messages::send(&mut client, b"N").await?;
    }
    messages::send(&mut client, &messages::fatal(refusal)).await
}
