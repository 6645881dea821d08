//! What a node runs to serve its stripes of large layers to the pageservers of all hosts.
//!
//! The futures are boxed so that this crate compiles them: see the release profile in `Cargo.toml`.

use std::sync::Arc;

use futures::future::BoxFuture;
pub use layers::{PeerCache, PeerCacheStats};
use tokio::task::JoinSet;
use wire::auth::Verifier;
use wire::frame::WireError;
use wire::listener::{Accepted, Listener};
use wire::server::{ClientMessage, Server};

use crate::shared::peers::{COMMAND, Request};

/// SQLSTATE `insufficient_privilege`.
const NOT_ALLOWED: &str = "42501";

/// Answers the connections of `listener` until the future is dropped.
pub fn serve(
    cache: Arc<PeerCache>,
    mut listener: Listener,
    verifier: Verifier,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut connections = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            let cache = cache.clone();
            let verifier = verifier.clone();
            connections.spawn(async move {
                if let Err(error) = serve_connection(&cache, accepted, &verifier).await {
                    tracing::debug!(%error, "a connection for parts of layers has ended");
                }
            });
        }
    })
}

async fn serve_connection(
    cache: &PeerCache,
    accepted: Accepted,
    verifier: &Verifier,
) -> Result<(), WireError> {
    let Some((mut server, startup)) = Server::log_in(accepted, verifier).await? else {
        return Ok(());
    };
    if server.next().await? != Some(ClientMessage::Query(COMMAND.into())) {
        return Err(WireError::Protocol(format!("the only command here is '{COMMAND}'")));
    }
    // A layer has versions that a branch's own token must not see (hazard H-S37).
    if let Err(error) = startup.claims.require_storage() {
        return server.error(NOT_ALLOWED, &error.to_string()).await;
    }

    let (mut reader, mut writer) = server.copy_both().await?;
    while let Some(ClientMessage::CopyData(body)) = reader.next().await? {
        let bytes = match serde_json::from_slice(&body).map_err(std::io::Error::from)? {
            Request::Announce(announcement) => {
                cache.announce(announcement);
                None
            }
            Request::Read(request) => cache.read(request).await,
        };
        writer.put_with_tail(b'd', |_| {}, Vec::from_iter(bytes));
        writer.flush().await?;
    }
    Ok(())
}
