//! Sends requests over TLS to the management API of another machine.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use axum::http::{Request, Response, header};
use catalog::addresses::{PROXY_PORT, with_port};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore};
use wire::tls::PROVIDER;

/// Longest that a host may take to accept a connection.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// Longest answer. The status of 100,000 branches takes less.
const ANSWER_BYTES_MAX: usize = 1 << 30;

/// Why a server has not answered.
pub type Failure = Box<dyn Error + Send + Sync>;

/// The API of a cluster whose directory is not here.
pub struct RemoteApi {
    /// `host:port`
    pub address: String,
    name: ServerName<'static>,
    connector: TlsConnector,
}

impl RemoteApi {
    /// The API at `url`, whose certificate must come from an authority in `ca_file`, or from one
    /// that this machine trusts.
    pub fn new(url: &str, ca_file: Option<&Path>) -> anyhow::Result<RemoteApi> {
        let url = url.trim();
        let advice = || format!("'{url}' is no address of the API: write https://HOST:7431");
        let whole = if url.contains("://") { url.to_owned() } else { format!("https://{url}") };
        let parsed = reqwest::Url::parse(&whole).ok().with_context(advice)?;
        ensure!(
            parsed.scheme() != "http",
            "API keys are taken only with TLS, and not at '{url}'. Write https://HOST:7431, or the \
             address that 'varve status' shows beside the proxy"
        );
        ensure!(parsed.scheme() == "https" && parsed.path() == "/", advice());
        let host = parsed.host_str().with_context(advice)?.trim_matches(['[', ']']).to_owned();
        // The parser drops a port that is the scheme's own.
        let usual =
            if whole.trim_end_matches('/').ends_with(":443") { 443 } else { PROXY_PORT + 1 };

        let mut roots = RootCertStore::empty();
        if let Some(file) = ca_file {
            let text = wire::text_file::read(file);
            let text = text.with_context(|| format!("cannot read {}", file.display()))?;
            roots.add_parsable_certificates(
                CertificateDer::pem_slice_iter(text.as_bytes()).flatten(),
            );
            ensure!(
                !roots.is_empty(),
                "{} has no certificate: 'varve ca' prints one",
                file.display()
            );
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let config = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();

        Ok(RemoteApi {
            address: with_port(&host, parsed.port().unwrap_or(usual)),
            name: host.try_into().ok().with_context(advice)?,
            connector: Arc::new(config).into(),
        })
    }

    /// The API on another `host` of the same cluster.
    pub fn on(&self, host: &str, port: u16) -> Option<RemoteApi> {
        let name = host.to_owned().try_into().ok()?;
        Some(RemoteApi { address: with_port(host, port), name, connector: self.connector.clone() })
    }

    /// Sends `request` on a connection of its own, and returns the whole answer. Without a timeout,
    /// it returns once the answer has begun.
    pub async fn send(&self, request: reqwest::Request) -> Result<reqwest::Response, Failure> {
        let time_limit = request.timeout().copied();
        let mut request = Request::try_from(request)?;
        *request.uri_mut() = request.uri().path_and_query().ok_or("no path")?.clone().into();
        request.headers_mut().insert(header::HOST, self.address.parse()?);

        let exchange = async {
            let connecting =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address));
            let tls = self.connector.connect(self.name.clone(), connecting.await??).await;
            let stream = TokioIo::new(tls.map_err(explain)?);
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            wire::task::spawn(connection);

            let (head, body) = match sender.send_request(request).await {
                Err(error) if error.is_parse() => {
                    return Err("this is not the API, whose port follows that of the proxy".into());
                }
                answer => answer?.into_parts(),
            };
            if time_limit.is_none() {
                return Ok(Response::from_parts(head, reqwest::Body::wrap(body)).into());
            }
            let body = axum::body::to_bytes(axum::body::Body::new(body), ANSWER_BYTES_MAX).await?;
            Ok::<_, Failure>(Response::from_parts(head, body).into())
        };
        tokio::time::timeout(time_limit.unwrap_or(std::time::Duration::MAX), exchange).await?
    }
}

/// Says what to do about a certificate that is not trusted.
fn explain(error: std::io::Error) -> Failure {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(reason)) => format!(
            "its certificate is not trusted ({reason}). --ca-file or VARVE_CA_FILE must have its \
             authority: what 'varve ca' prints on one of the hosts, or the one that has signed \
             tls_cert_file"
        )
        .into(),
        _ => error.into(),
    }
}
