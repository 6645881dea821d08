//! SQL over HTTP, as Neon's serverless driver speaks it: each request has a connection string and
//! one statement or one transaction.

mod failure;
mod request;

mod connection;
mod rows;

mod answer;
mod pools;
pub mod script;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::IntoResponse as _;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::time::timeout;
use wire::proxy::Refusal;

use self::answer::Parts;
use self::connection::Connection;
pub use self::failure::Failure;
pub use self::pools::Pools;
use self::pools::{Borrowed, State};
use self::request::{BATCH_HEADERS, Request};
use crate::budget::Grant;
use crate::messages;
use crate::parsers::startup::violation;
use crate::reach::Origin;
use crate::shared::Proxy;

const BODY_BYTES_MAX: usize = 16 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Answers `POST /sql`. `admit` hears of the project once the password is known to be right.
pub async fn answer(
    proxy: &Arc<Proxy>,
    pools: &Pools,
    origin: Origin,
    request: axum::http::Request<Incoming>,
    admit: impl Sync + Fn(&str) -> Result<(), Refusal>,
) -> Response {
    proxy.counters.requests.fetch_add(1, Ordering::Relaxed);
    let (head, body) = request.into_parts();
    let preparing = async {
        let text = head.headers.get("neon-connection-string").map(|value| value.as_bytes());
        let text = text.and_then(|text| std::str::from_utf8(text).ok());
        let text = text.ok_or_else(|| violation("the header Neon-Connection-String is missing"))?;
        let mut borrowed = pools.borrow(proxy, origin, text, &admit).await?;

        let project = &borrowed.pooled().location.project;
        admit(project)?;
        let mut grants = [(); 2].map(|()| proxy.budget.grant(project));
        let request = read_request(&head.headers, body, &mut grants[0]).await?;
        Ok::<_, Refusal>((borrowed, request, grants))
    };
    let (borrowed, request, grants) = match preparing.await {
        Ok(prepared) => prepared,
        Err(refusal) => {
            proxy.counters.refusals.fetch_add(1, Ordering::Relaxed);
            proxy.log.write(&format!("refused {origin} over=http: {refusal}"));
            return Failure::from(refusal).into_response();
        }
    };

    let echoed = if request.is_batch { &BATCH_HEADERS[..] } else { &[] };
    let mut response = match run(borrowed, request, grants).await {
        Ok(body) => Response::new(body),
        Err(failure) => return failure.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    for (name, value) in echoed.iter().filter_map(|name| Some((*name, head.headers.get(*name)?))) {
        headers.insert(name, value.clone());
    }
    response
}

async fn read_request(
    headers: &HeaderMap,
    body: Incoming,
    grant: &mut Grant,
) -> Result<Request, Refusal> {
    let too_much = || {
        let message = "a request's body may have 16 MiB, and must arrive within 30 seconds";
        Refusal::new("54000", message)
    };
    let len = body.size_hint().upper().map_or(BODY_BYTES_MAX, |len| len as usize);
    if len > BODY_BYTES_MAX {
        return Err(too_much());
    }
    grant.await_cover(len).await?;

    let body = timeout(BODY_TIMEOUT, to_bytes(Body::new(body), len)).await;
    let body = body.ok().and_then(Result::ok).ok_or_else(too_much)?;
    // Parsing takes up to twelve times the size of a body, but each thread parses only one at a
    // time.
    let request = Request::parse(headers, &body)?;
    grant.cover(request.messages.len())?;
    Ok(request)
}

/// Returns the whole answer if it is small. Otherwise the body follows as it comes, and breaks off
/// at an error.
async fn run(borrowed: Borrowed, request: Request, grants: [Grant; 2]) -> Result<Body, Failure> {
    let (parts, mut receiver) = mpsc::channel(1);
    let mut running = Box::pin(execute(borrowed, request, grants, parts.clone()));
    let first = tokio::select! {
        biased;
        last = &mut running => {
            let first = receiver.try_recv().ok().and_then(Result::ok).unwrap_or_default();
            return Ok([first, last?].concat().into());
        }
        first = receiver.recv() => first,
    };

    wire::task::spawn(async move {
        tokio::select! {
            last = running => drop(parts.send(last.map_err(|_| io::ErrorKind::Other.into())).await),
            () = parts.closed() => {}
        }
    });
    let rest = stream::poll_fn(move |context| receiver.poll_recv(context));
    Ok(Body::from_stream(stream::iter(first).chain(rest)))
}

async fn execute(
    mut borrowed: Borrowed,
    mut request: Request,
    [_for_request, mut grant]: [Grant; 2],
    parts: Parts,
) -> Result<Vec<u8>, Failure> {
    // Postgres resets the session while the client gets its answer.
    request.messages.extend(messages::encode(b'Q', b"DISCARD ALL\0"));
    let pooled = borrowed.pooled();
    pooled.state = State::Busy;

    if !request.is_raw {
        pooled.connection.learn_array_types(&mut grant).await?;
    }
    let Connection { requests, answers, .. } = &mut pooled.connection;
    let reading = answer::read(answers, &request, &parts, &mut grant);
    let ended = requests.exchange(&request.messages, reading).await?;
    let is_clean = !ended.is_in_transaction && requests.has_sent_all;
    pooled.state = if is_clean { State::Resetting } else { State::Spoiled };
    ended.outcome
}
