//! The clients of the first project's own ports. The node accepts them, holds them while their
//! endpoint moves, and passes their connections here.
//!
//! The port has named the endpoint, and TLS and the login are left to Postgres. So the proxy only
//! copies bytes, under the endpoint's lease.

use std::io;
use std::sync::Arc;

use tokio::io::AsyncReadExt as _;
use wire::direct;
use wire::proxy::Destination;
use wire::socket::Transport;

use crate::places::Place;
use crate::shared::Proxy;
use crate::socket::Socket;
use crate::{copy, home, peers, sessions};

/// Serves the client that the `node` announces. After an error the node still has that client, and
/// tries again.
pub async fn serve(proxy: Arc<Proxy>, node: Transport) -> io::Result<()> {
    let Transport::Unix(mut node) = node else { return Ok(()) };
    let Destination { endpoint, node_id } = direct::read_destination(&mut node).await?;
    let place = Place::at_own_port(&proxy).map_err(io::Error::other)?;
    let opened = match node_id {
        Some(id) => Box::pin(peers::connect(&proxy, id, endpoint)).await.map(|to| (to, None)),
        None => Box::pin(home::connect(&proxy, &endpoint)).await.map(|(to, own)| (to, Some(own))),
    };
    let (mut server, lease) = opened.map_err(io::Error::other)?;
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
