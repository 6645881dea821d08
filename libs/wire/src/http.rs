//! What all management APIs have in common: `/v1/...`, JSON, errors that name the cause, and a
//! token in `Authorization: Bearer`.
//!
//! Handlers take [`Json`], [`Path`] and [`Query`] from here, not from axum: whatever is wrong with
//! a request, the answer is an [`ErrorBody`].

use axum::Router;
use axum::extract::{FromRequest, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::{Cause, HasCause, Message};
use utoipa::PartialSchema as _;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn, PathItem};
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ContentBuilder, Ref, RefOr, Required, ResponseBuilder};
pub use values::ErrorCode;
use values::{Refusal, RefusalKind};

use crate::auth::{AuthError, Claims, Verifier};
use crate::http_server::{Caller, REQUEST_TIMEOUT};
use crate::routing::get;

/// The body of every answer that is not a success.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ErrorBody {
    /// Stable word for programs, for example `timeline_not_found`.
    pub code: String,
    /// What went wrong and what to do next, for people.
    pub message: String,
    /// What to do about it, without the details that the message has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// What lies behind it, if that has a code: an object with `code`, `message` and `hint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub cause: Option<Box<Cause>>,
}

/// An error on its way to a client.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// HTTP status.
    pub status: StatusCode,
    /// See [`ErrorBody::code`].
    pub code: ErrorCode,
    /// See [`ErrorBody::message`].
    pub message: String,
    /// See [`ErrorBody::cause`].
    pub cause: Option<Box<Cause>>,
}

impl HasCause for ApiError {
    fn known_cause(&self) -> Option<Box<Cause>> {
        self.cause.clone()
    }
}

impl From<ApiError> for ErrorBody {
    fn from(ApiError { code, message, cause, .. }: ApiError) -> ErrorBody {
        let hint = cause.as_ref().map(|cause| &*cause.hint).or(code.hint()).map(String::from);
        ErrorBody { code: code.as_str().into(), message, hint, cause }
    }
}

impl From<ErrorBody> for Message {
    fn from(body: ErrorBody) -> Message {
        Message { text: body.message, cause: body.cause }
    }
}

impl ApiError {
    /// An error with any status.
    pub fn new(status: StatusCode, code: ErrorCode, message: impl Into<Message>) -> ApiError {
        let Message { text, cause } = message.into();
        ApiError { status, code, message: text, cause }
    }

    /// 400: the request itself is wrong.
    pub fn bad_request(code: ErrorCode, message: impl Into<Message>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// 404: there is no such thing.
    pub fn not_found(code: ErrorCode, message: impl Into<Message>) -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, code, message)
    }

    /// 409: the resource exists, but its state does not allow the request.
    pub fn conflict(code: ErrorCode, message: impl Into<Message>) -> ApiError {
        ApiError::new(StatusCode::CONFLICT, code, message)
    }

    /// 500: our fault.
    pub fn internal(message: impl Into<Message>) -> ApiError {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, ErrorCode::Internal, message)
    }

    /// 503: try again later.
    pub fn unavailable(code: ErrorCode, message: impl Into<Message>) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code, message)
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> ApiError {
        let status = if matches!(error, AuthError::NotCovered { .. }) {
            StatusCode::FORBIDDEN
        } else {
            StatusCode::UNAUTHORIZED
        };
        ApiError::new(status, ErrorCode::Authentication, error.to_string())
    }
}

impl<E: Refusal> From<E> for ApiError {
    fn from(error: E) -> ApiError {
        let (kind, code) = error.classify();
        let status = match kind {
            RefusalKind::BadRequest => StatusCode::BAD_REQUEST,
            RefusalKind::NotFound => StatusCode::NOT_FOUND,
            RefusalKind::Conflict => StatusCode::CONFLICT,
        };
        ApiError::new(status, code, error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(ErrorBody::from(self))).into_response()
    }
}

/// A JSON body, in requests and in answers.
#[derive(Clone, Copy, Debug)]
pub struct Json<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        // Let axum parse the object a second time, because its errors name the field.
        let json = axum::Json::from_bytes(read_object(request).await?.as_bytes());
        Ok(Json(json.map_err(|error| malformed(error.body_text()))?.0))
    }
}

/// The body of `request`, if it is a JSON object. serde would also take a list of the fields'
/// values, and so `[1]` for `{"seconds": 1}`.
fn read_object(request: Request) -> BoxFuture<'static, Result<String, ApiError>> {
    Box::pin(async move {
        let reading =
            axum::Json::<serde_json::Map<String, serde_json::Value>>::from_request(request, &());
        let Ok(read) = tokio::time::timeout(REQUEST_TIMEOUT, reading).await else {
            let message = format!(
                "the request's body has not arrived after {} seconds",
                REQUEST_TIMEOUT.as_secs()
            );
            return Err(ApiError::new(
                StatusCode::REQUEST_TIMEOUT,
                ErrorCode::RequestTimeout,
                message,
            ));
        };
        Ok(serde_json::Value::Object(read.map_err(|error| malformed(error.body_text()))?.0)
            .to_string())
    })
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

/// Extractor: the variable parts of the path.
#[derive(Clone, Copy, Debug)]
pub struct Path<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for Path<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let path = axum::extract::Path::from_request_parts(parts, &()).await;
        Ok(Path(path.map_err(|error| malformed(error.body_text()))?.0))
    }
}

/// Extractor: the parameters after `?`.
#[derive(Clone, Copy, Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let query = axum::extract::Query::try_from_uri(&parts.uri);
        Ok(Query(query.map_err(|error| malformed(error.body_text()))?.0))
    }
}

fn malformed(reason: String) -> ApiError {
    ApiError::bad_request(ErrorCode::RequestMalformed, reason)
}

/// Carries `work` through even if the client that asked for it goes away in the middle.
pub async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    // Through a channel, so that all these tasks have the same type: see `crate::task`.
    let (sender, mut receiver) = tokio::sync::oneshot::channel();
    let task =
        crate::task::spawn(crate::request_id::inherit(
            async move { drop(sender.send(work.await)) },
        ));
    task.await.map_err(|error| ApiError::internal(error.to_string()))?;
    receiver.try_recv().map_err(|error| ApiError::internal(error.to_string()))?
}

/// `router`, with errors of the same form for paths and methods that it does not know.
pub fn with_errors<S: Clone + Send + Sync + 'static>(router: Router<S>) -> Router<S> {
    let no_path = async |uri: Uri| {
        ApiError::not_found(
            ErrorCode::PathNotFound,
            format!("there is no {}: see /v1/openapi.json", uri.path()),
        )
    };
    let no_method = async |method: Method, uri: Uri| {
        ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            ErrorCode::MethodNotAllowed,
            format!("{} takes no {method}: see /v1/openapi.json", uri.path()),
        )
    };

    router.fallback(no_path).method_not_allowed_fallback(no_method)
}

/// The OpenAPI description of `Api`, as JSON.
pub fn description<Api: utoipa::OpenApi>() -> String {
    Api::openapi()
        .to_pretty_json()
        .unwrap_or_else(|error| unreachable!("a description is plain data: {error}"))
}

/// The routes that every management API has: `/healthz`, `/metrics` for a [`Monitor`], and its own
/// description.
pub fn common_routes<S, M, F>(description: fn() -> String, metrics: M) -> Router<S>
where
    S: Clone + Send + Sync + 'static,
    Verifier: axum::extract::FromRef<S>,
    M: Fn(S) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<String, ApiError>> + Send + 'static,
{
    Router::new()
        .route("/healthz", get(|| async { "ok" }))
        .route("/metrics", get(move |_: Monitor, State(state): State<S>| metrics(state)))
        .route(
            "/v1/openapi.json",
            get(move || async move {
                ([(header::CONTENT_TYPE, "application/json")], description())
            }),
        )
}

/// Adds to an API's description what holds for each of its calls: the token, and the errors that
/// any of them may answer with.
pub struct Conventions;

impl utoipa::Modify for Conventions {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        const ERRORS: [(&str, &str); 6] = [
            ("400", "The request is malformed, or asks for something impossible"),
            ("401", "The token is missing, damaged or too old"),
            ("403", "The token does not permit this request"),
            ("404", "The resource does not exist"),
            ("500", "An internal error: see the message and the log"),
            ("503", "A required service is unavailable: try again later"),
        ];

        let components = api.components.get_or_insert_default();
        components.schemas.entry("ErrorBody".into()).or_insert_with(ErrorBody::schema);
        let scheme = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some("What `varve token` prints"))
            .build();
        components.add_security_scheme("token", SecurityScheme::Http(scheme));
        api.security = Some(vec![SecurityRequirement::new("token", [] as [&str; 0])]);

        for (route, path) in &mut api.paths.paths {
            describe_variables(route, path);
            let operations = [&mut path.get, &mut path.put, &mut path.post, &mut path.delete];
            for operation in operations.into_iter().flatten() {
                for (status, meaning) in ERRORS {
                    let body = ContentBuilder::new()
                        .schema(Some(Ref::from_schema_name("ErrorBody")))
                        .build();
                    let response = ResponseBuilder::new()
                        .description(meaning)
                        .content("application/json", body)
                        .build();
                    operation.responses.responses.entry(status.into()).or_insert(response.into());
                }
            }
        }
    }
}

/// Extractor: the verified token of a request. A router's state must give out the [`Verifier`].
#[derive(Clone, Debug)]
pub struct Authenticated(pub Claims);

impl<S> FromRequestParts<S> for Authenticated
where
    S: Send + Sync,
    Verifier: axum::extract::FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let verifier = <Verifier as axum::extract::FromRef<S>>::from_ref(state);
        let header = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token =
            header.and_then(|value| value.strip_prefix("Bearer ")).ok_or(AuthError::Missing)?;

        let claims = verifier.verify(token)?;
        if let Some(caller) = parts.extensions.get::<Caller>() {
            caller.login.succeed();
        }
        Ok(Authenticated(claims))
    }
}

/// Extractor: as [`Authenticated`], for administrators only.
#[derive(Clone, Debug)]
pub struct Admin(pub Claims);

impl<S> FromRequestParts<S> for Admin
where
    S: Send + Sync,
    Verifier: axum::extract::FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Authenticated(claims) = Authenticated::from_request_parts(parts, state).await?;
        claims.require_admin()?;
        Ok(Admin(claims))
    }
}

/// Describes the variable parts of a path that none of its operations describe. A variable called
/// `id` is a timeline id.
fn describe_variables(route: &str, path: &mut PathItem) {
    let operations = [&path.get, &path.put, &path.post, &path.delete];
    let known = operations
        .into_iter()
        .flatten()
        .flat_map(|operation| operation.parameters.iter().flatten());
    let known: Vec<&String> =
        known
            .filter_map(|parameter| {
                if let RefOr::T(parameter) = parameter { Some(&parameter.name) } else { None }
            })
            .collect();

    let variables = route.split('/').filter_map(|part| part.strip_circumfix('{', '}'));
    let missing =
        variables.filter(|name| !known.iter().any(|known| known.as_str() == *name)).map(|name| {
            let text = ObjectBuilder::new().schema_type(Type::String);
            let schema = if name == "id" { text.pattern(Some("^[0-9a-f]{32}$")) } else { text };
            ParameterBuilder::new()
                .name(name)
                .parameter_in(ParameterIn::Path)
                .required(Required::True)
                .schema(Some(schema))
                .build()
                .into()
        });
    let missing: Vec<RefOr<Parameter>> = missing.collect();

    if !missing.is_empty() {
        path.parameters.get_or_insert_default().extend(missing);
    }
}

/// Extractor for what monitoring reads: a caller on this machine, or one with a token.
#[derive(Clone, Copy, Debug)]
pub struct Monitor;

impl<S> FromRequestParts<S> for Monitor
where
    S: Send + Sync,
    Verifier: axum::extract::FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        if !parts.extensions.get::<Caller>().is_some_and(|caller| caller.peer.is_local()) {
            Authenticated::from_request_parts(parts, state).await?;
        }
        Ok(Monitor)
    }
}
