//! Requests to the other safekeepers of the cluster: a client of their management API. It keeps
//! nothing of their answers.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use reqwest::Method;
use types::{NodeId, TimelineId};
use wire::auth::read_token;
use wire::http::{ApiError, ErrorCode};
use wire::nodes::Nodes;
use wire::safekeeper::TimelineState;
use wire::sockets::{Sockets, request};

use crate::config::Config;

/// How long another safekeeper may take to report a timeline's state.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long another safekeeper may take to send WAL of one segment, which it may have to fetch from
/// the archive.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// The other safekeepers.
#[derive(Clone)]
pub struct Peers {
    own_id: NodeId,
    /// Where all safekeepers are, this one included.
    nodes: Nodes,
    /// This safekeeper's own token. It is read for each request, because it is replaced from time
    /// to time.
    token_file: PathBuf,
    sockets: Sockets,
}

impl Peers {
    /// The safekeepers that `config` lists. Does not connect.
    pub fn new(config: &Config) -> anyhow::Result<Peers> {
        Ok(Peers {
            own_id: config.node_id,
            nodes: Nodes::open(&config.safekeepers_file)?,
            token_file: config.token_file.clone(),
            sockets: config.sockets(),
        })
    }

    /// A timeline's state on each of the other safekeepers. Those that do not answer, or lack the
    /// timeline, are left out. Fails if this safekeeper's token cannot be read.
    pub async fn states(&self, id: TimelineId) -> std::io::Result<Vec<TimelineState>> {
        let named = |error: std::io::Error| {
            std::io::Error::new(
                error.kind(),
                format!("cannot read {}: {error}", self.token_file.display()),
            )
        };
        let token = &read_token(&self.token_file).map_err(named)?;

        let others = self.nodes.all().into_iter().filter(|node| node.node_id != self.own_id);
        let requests = others.map(|peer| async move {
            let request = request(Method::GET, &peer.listen_http, &format!("/v1/timelines/{id}"));
            let answer = self
                .sockets
                .send(&peer.listen_http, request.bearer_auth(token).timeout(STATE_TIMEOUT))
                .await
                .ok()?;
            answer.error_for_status().ok()?.json::<TimelineState>().await.ok()
        });

        Ok(join_all(requests).await.into_iter().flatten().collect())
    }

    /// Gets `path`, relative to the timeline's URL, from the safekeeper `donor`.
    pub async fn get(&self, donor: NodeId, id: TimelineId, path: &str) -> Result<Bytes, ApiError> {
        let peer = if donor == self.own_id { None } else { self.nodes.find(donor) };
        let peer = peer.ok_or_else(|| {
            ApiError::bad_request(
                ErrorCode::UnknownDonor,
                format!("there is no other safekeeper {donor}"),
            )
        })?;
        let token = read_token(&self.token_file).map_err(|error| {
            ApiError::internal(format!("cannot read this safekeeper's token: {error}"))
        })?;

        let failed = |error: reqwest::Error| {
            ApiError::unavailable(
                ErrorCode::Donor,
                format!("safekeeper {donor} does not give its copy: {error}"),
            )
        };

        let request =
            request(Method::GET, &peer.listen_http, &format!("/v1/timelines/{id}/{path}"));
        let answer = self
            .sockets
            .send(&peer.listen_http, request.bearer_auth(&token).timeout(COPY_TIMEOUT))
            .await;
        answer
            .and_then(reqwest::Response::error_for_status)
            .map_err(failed)?
            .bytes()
            .await
            .map_err(failed)
    }
}
