//! Gives the answers below `/api/v2` the form that Neon's clients expect of errors.

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use wire::http::{ApiError, ErrorBody, ErrorCode, Json};
use wire::request_id::{self, RequestId};

use super::PREFIX;
use super::warnings::Warnings;

/// An error may end with lines of a log.
const ERROR_BYTES_MAX: usize = 4 << 20;

/// A request asks for `what`, which Varve does not have.
pub fn unsupported(what: &str) -> ApiError {
    ApiError::bad_request(ErrorCode::Unsupported, format!("Varve has no {what}"))
}

/// A request is wrong in itself.
pub fn malformed(message: impl Into<String>) -> ApiError {
    ApiError::bad_request(ErrorCode::RequestMalformed, message)
}

/// The `error` of a request that has made a `thing`, and has then tried to delete it again.
pub fn after_undo<T>(error: ApiError, thing: &str, undone: Result<T, ApiError>) -> ApiError {
    let Err(second) = undone else { return error };
    let message = format!("{error}. The new {thing} may still exist: {second}");
    ApiError { message, ..error }
}

/// The middleware. It also adds the [`Warnings`].
pub async fn shape(mut request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with(PREFIX) {
        return next.run(request).await;
    }
    let warnings = Warnings::default();
    request.extensions_mut().insert(warnings.clone());
    let method = request.method().clone();
    let uri = request.uri().clone();
    let (mut parts, mut body) = next.run(request).await.into_parts();
    // The node in control has been here already.
    if parts.headers.contains_key(request_id::HEADER) {
        return Response::from_parts(parts, body);
    }

    warnings.add_query(uri.query().unwrap_or_default());
    let warnings = warnings.take();
    if parts.status.is_success() && !warnings.is_empty() {
        tracing::warn!(?warnings, "{method} {} was carried out only in part", uri.path());
        let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let mut answer: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if answer.is_object() {
            answer["warnings"] = json!(warnings);
        }
        body = Json(answer).into_response().into_body();
        parts.headers.remove(header::CONTENT_LENGTH);
    }
    if !parts.status.is_success() {
        let bytes = to_bytes(body, ERROR_BYTES_MAX).await.unwrap_or_default();
        let ErrorBody { code, mut message, .. } = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| malformed(String::from_utf8_lossy(&bytes)).into());
        if [ErrorCode::PathNotFound, ErrorCode::MethodNotAllowed]
            .iter()
            .any(|own| own.as_str() == code)
        {
            parts.status = StatusCode::NOT_FOUND;
            message = format!("{method} {} is not available in Varve", uri.path());
        }

        let id = RequestId::current().unwrap_or_else(RequestId::random);
        let error = json!({ "code": code, "message": message, "request_id": id.as_str() });
        body = Json(error).into_response().into_body();
        parts.headers.remove(header::CONTENT_LENGTH);
        parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    Response::from_parts(parts, body)
}
