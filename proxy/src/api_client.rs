//! Calls the proxy's node, and the computes on its host.

use std::path::PathBuf;
use std::time::Duration;

use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::auth::read_token;
use wire::http::ErrorBody;
use wire::proxy::Refusal;
use wire::sockets::{self, Sockets};

use crate::Config;

/// Longer than the node waits for a start.
const TIMEOUT: Duration = Duration::from_secs(60);

/// One API.
pub struct ApiClient {
    /// What the server is to a client of Postgres.
    name: &'static str,
    /// The name of its socket.
    pub address: String,
    sockets: Sockets,
    token_file: PathBuf,
}

impl ApiClient {
    /// Connects at the first call.
    pub fn new(name: &'static str, address: &str, config: &Config) -> ApiClient {
        let sockets = Sockets::new(Some(config.socket_dir.clone())).keeping_connections();
        ApiClient { name, address: address.into(), sockets, token_file: config.token_file.clone() }
    }

    /// `GET`
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.send(sockets::request(Method::GET, &self.address, path)).await
    }

    /// `POST`
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Refusal> {
        self.send(sockets::request(Method::POST, &self.address, path).json(body)).await
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, Refusal> {
        let silent = |_| Refusal::temporary(format!("{} does not answer", self.name));
        let token = read_token(&self.token_file).unwrap_or_default();
        let request = request.bearer_auth(token).timeout(TIMEOUT);
        let response = self.sockets.send(&self.address, request).await.map_err(silent)?;

        let status = response.status();
        if status.is_success() {
            return response.json().await.map_err(silent);
        }
        let ErrorBody { message, .. } = response.json().await.map_err(silent)?;
        Err(match status {
            StatusCode::FORBIDDEN => Refusal::new("28000", message),
            _ => Refusal::temporary(message),
        })
    }
}
