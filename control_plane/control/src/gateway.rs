//! The management API for other machines: over TLS, and for holders of API keys only.
//!
//! It has a router of its own, which serves only the console's files itself (hazard H-V12). A
//! request with a key goes on to the node in control, which decides what that key may do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::Response;
use node::shared::state::SharedState;
use proxy::tls::Tls;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use wire::http::{ApiError, ErrorCode};
use wire::http_server::{Caller, REQUEST_TIMEOUT, serve_tls};
use wire::listener::{Listener, Peer};
use wire::problems::ProblemCode;
use wire::routing::get;
use wire::sockets::{self, Sockets};

use crate::api::access::{ADDRESS_HEADER, BODY_BYTES_MAX, HOST_HEADER, secret_in, unknown_key};
use crate::api::v2;
use crate::console;

/// The delay before a port that is taken is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A key that was made through another node is known here within this time.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the API's public ports open, with the node's present certificate.
pub async fn run(state: Arc<SharedState>) {
    let router = Router::new().route("/healthz", get(async || "ok")).merge(console::routes());
    let router = router.fallback(forward).layer(axum::middleware::from_fn(v2::errors::shape));
    let router = router.with_state(state.clone());
    let mut sides = state.node.public_side.subscribe();
    let tls = watch::Sender::new(None);
    let mut certificate = None;
    let mut ports = BTreeMap::<String, Option<AbortOnDropHandle<()>>>::new();

    let mut job = state.jobs.add("open the API's ports", RETRY_DELAY);
    loop {
        let side = sides.borrow_and_update().clone();
        if certificate != side.certificate {
            certificate.clone_from(&side.certificate);
            let new = certificate.as_ref().and_then(|own| Tls::new(own, b"http/1.1").ok());
            tls.send_replace(new.map(|new| new.config));
        }

        let wanted = side.api_addresses();
        for (address, _) in ports.extract_if(.., |address, _| !wanted.contains(address)) {
            state.problems.clear(ProblemCode::PortTaken, &address);
        }
        for address in wanted {
            let task = ports.entry(address.clone()).or_default();
            if task.is_some() {
                continue;
            }
            match Listener::bind(&address, &Sockets::default()).await {
                Ok(listener) => {
                    state.problems.clear(ProblemCode::PortTaken, &address);
                    let tls = tls.subscribe();
                    let serving = serve_tls(listener, router.clone(), move || tls.borrow().clone());
                    *task = Some(AbortOnDropHandle::new(wire::task::spawn(serving)));
                }
                Err(error) => {
                    let message = format!(
                        "it {error}. End the program that has the port, which is for the API"
                    );
                    state.problems.set(ProblemCode::PortTaken, address, message);
                }
            }
        }
        job.pause_until(sides.changed()).await;
    }
}

async fn forward(
    State(state): State<Arc<SharedState>>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let secret = secret_in(&parts.headers).ok_or_else(|| {
        let message = "an API key is needed, in the header 'Authorization: Bearer varve_...'";
        ApiError::new(StatusCode::UNAUTHORIZED, ErrorCode::Authentication, message)
    })?;
    let knowing = state.node.until(|view| view.catalog.as_ref()?.key_with(secret).map(drop));
    timeout(SPREAD_TIMEOUT, knowing).await.map_err(|_| unknown_key())?;
    let caller = parts.extensions.get::<Caller>().inspect(|caller| caller.login.succeed());

    let body = timeout(REQUEST_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await;
    let body = body.ok().and_then(Result::ok).ok_or_else(|| {
        let message = "a request's body must arrive within 30 seconds, and may have 2 MiB";
        ApiError::bad_request(ErrorCode::RequestMalformed, message)
    })?;

    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let api = &state.cluster.settings.api;
    let mut request =
        sockets::request(parts.method.clone(), api, path).bearer_auth(secret).body(body);
    for (from, to) in [("content-type", "content-type"), ("host", HOST_HEADER)] {
        if let Some(value) = parts.headers.get(from) {
            request = request.header(to, value);
        }
    }
    if let Some(Peer::Tcp(address)) = caller.map(|caller| &caller.peer) {
        request = request.header(ADDRESS_HEADER, address.ip().to_canonical().to_string());
    }

    // An earlier version would answer other paths without looking at the key.
    let built = request.try_clone().and_then(|copy| copy.build().ok());
    let is_guarded = |path: &str| path.starts_with("/v1/") || path.starts_with(v2::PREFIX);
    if !path.starts_with('/') || !built.is_some_and(|built| is_guarded(built.url().path())) {
        let message = format!("there is no {}: see /v1/openapi.json", parts.uri.path());
        return Err(ApiError::not_found(ErrorCode::PathNotFound, message));
    }

    let answer = state.cluster.sockets().send(api, request).await.map_err(|_| {
        let message = "the node in control does not answer, and may have carried the request out: \
                       look, and try again";
        ApiError::unavailable(ErrorCode::ControlUnreachable, message)
    })?;
    let mut response = axum::http::Response::from(answer).map(Body::new);
    response.headers_mut().remove(header::CONNECTION);
    Ok(response)
}
