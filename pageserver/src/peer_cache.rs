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

#[cfg(test)]
mod tests {
    use types::{NodeId, TenantId, TimelineId};
    use wire::auth::{Issuer, Scope};
    use wire::client::Client;
    use wire::sockets::Sockets;

    use super::*;

    /// Hazard H-S37.
    #[tokio::test]
    async fn only_a_token_of_storage_gets_parts() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket::open(dir.path().to_str().unwrap()).await.unwrap();
        let tenant_id = TenantId([1; 16]);
        let cache = PeerCache::open(bucket, tenant_id, NodeId(1), dir.path().join("parts")).await;
        let sockets = Sockets::default();
        let listener = Listener::bind("127.0.0.1:0", &sockets).await.unwrap();
        let address = sockets.role_address(listener.address());
        let issuer = Issuer::generate();
        tokio::spawn(serve(Arc::new(cache), listener, issuer.verifier(tenant_id)));

        let own = Some(TimelineId([2; 16]));
        for (scope, timeline_id) in
            [(Scope::Storage, None), (Scope::Compute, own), (Scope::Replica, own)]
        {
            let token = issuer.issue("test", scope, tenant_id, timeline_id, 60);
            let client = Client::connect(&address, &[("user", "varve")], &token).await.unwrap();
            let refusal = client.copy_both(COMMAND).await.err().map(|error| error.to_string());
            let is_refused = refusal.map(|words| words.contains("does not cover"));
            assert_eq!(is_refused, timeline_id.map(|_id| true), "{scope:?}");
        }
    }
}
