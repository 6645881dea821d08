//! Stands before all routes, and applies the [`Rule`] of each: checks the caller's API key, and
//! writes the [`audit`] log.

use std::collections::BTreeMap;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts as _, MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use catalog::branch::Branch;
use catalog::clients::{ApiKey, KEY_PREFIX};
use catalog::{Catalog, DEFAULT_PROJECT, branch_name};
use jiff::Timestamp;
use node::shared::blocking::internal;
use serde_json::Value;
use wire::http::{Admin, ApiError, ErrorCode, Path};
use wire::http_server::{Caller, REQUEST_TIMEOUT};

use super::permissions::{Need, Resource, Rights};
use super::{AppState, PROJECT_PATHS, v2};
use crate::audit::{self, Entry};

/// The header in which a node passes on the address of a request from another machine.
pub const ADDRESS_HEADER: &str = "x-forwarded-for";
/// The same for the name by which that machine knows the node.
pub const HOST_HEADER: &str = "x-forwarded-host";
/// The largest body of a request.
pub const BODY_BYTES_MAX: usize = 2 << 20;
/// How much of a body and of a path the log keeps.
const LOGGED_CHARS_MAX: usize = 1000;

/// Who may call a route, and what is logged of that.
#[derive(Clone, Copy)]
pub(super) struct Rule {
    pub need: Need,
    pub audit: Audit,
}

/// The rules by method and route, as in `GET /v1/branches/{name}`.
pub(super) type Rules = BTreeMap<String, Rule>;

/// What the audit log keeps of a call. A refusal of a key is always logged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audit {
    /// The call only reads, or is one of Varve's own.
    Nothing,
    /// The request, if it has a key and is for the first project: the answer has a password then.
    Keys,
    /// The request without its body, which may have passwords or data.
    Request,
    /// The request with the beginning of its body.
    Body,
}

/// The name by which a caller on another machine knows this node.
pub fn called_host(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(HOST_HEADER)?.to_str().ok()?;
    let authority: axum::http::uri::Authority = value.parse().ok()?;
    catalog::addresses::check_host(authority.host()).ok()
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// The API key of a request, if it has one and no token.
pub fn secret_in(headers: &HeaderMap) -> Option<&str> {
    bearer(headers).filter(|secret| secret.starts_with(KEY_PREFIX))
}

/// The answer to a key that the catalog does not have.
pub fn unknown_key() -> ApiError {
    let message = "this API key is not one of this cluster's, or was revoked";
    ApiError::new(StatusCode::UNAUTHORIZED, ErrorCode::Authentication, message)
}

/// What a request's path says.
struct Target {
    route: String,
    rule: Rule,
    project: Option<String>,
    variables: BTreeMap<String, String>,
}

impl Target {
    async fn of(app: &AppState, parts: &mut Parts) -> Result<Target, ApiError> {
        let route =
            parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str).to_owned();
        let variables = Path::<BTreeMap<String, String>>::from_request_parts(parts, &()).await;
        let variables = variables.map(|path| path.0).unwrap_or_default();

        // Neon's tools have to learn from any key that a route is not available.
        let need = if is_neons(parts) { Need::AnyKey } else { Need::Cluster };
        let method = if parts.method == Method::HEAD { &Method::GET } else { &parts.method };
        let listed = app.rules.get(&format!("{method} {route}")).copied();
        let rule = listed.unwrap_or(Rule { need, audit: Audit::Nothing });

        let first_part = route.strip_prefix("/v1/").and_then(|rest| rest.split('/').next());
        let project = if let Some(id) = variables.get("project_id") {
            v2::ids::project_with(&*app.shared.catalog.get().await?, id)
        } else if first_part.is_some_and(|part| PROJECT_PATHS.contains(&part)) {
            Some(DEFAULT_PROJECT.into())
        } else {
            variables.get("project").cloned()
        };
        Ok(Target { route, rule, project, variables })
    }

    /// The branch that the path names, by itself or by one of its endpoints. A hidden branch is not
    /// found: it may have the passwords of its parent.
    fn branch<'a>(&self, catalog: &'a Catalog) -> Result<&'a Branch, ApiError> {
        let project = self.project.as_deref().unwrap_or_default();
        let missing = |code, what, id| {
            ApiError::not_found(code, format!("this project has no {what} '{id}'"))
        };
        if let Some(id) = self.variables.get("branch_id") {
            let found = v2::ids::branch_with(catalog, project, id);
            return found.ok_or_else(|| missing(ErrorCode::BranchNotFound, "branch", id));
        }
        if let Some(id) = self.variables.get("endpoint_id") {
            let found =
                catalog.endpoint_with(id).and_then(|(number, _)| catalog.branches.live(number));
            let found = found.filter(|branch| branch.project() == project);
            return found.ok_or_else(|| missing(ErrorCode::EndpointNotFound, "endpoint", id));
        }
        let name = self.variables.get("name").or_else(|| self.variables.get("branch"));
        Ok(catalog.live_branch(&branch_name::full(project, name.map_or("", String::as_str)))?)
    }

    /// Fails unless a key with these `rights` may make the request.
    fn check(&self, rights: &Rights, catalog: &Catalog) -> Result<(), ApiError> {
        let mut resource = Resource { project: self.project.as_deref(), created_by: None };
        if self.rule.need == Need::Creator && rights.own_branches.is_some() {
            // Any key of the project may learn that a branch is missing.
            rights.authorize(Need::Member, resource)?;
            resource.created_by = self.branch(catalog)?.created_by.as_deref();
        }
        rights.authorize(self.rule.need, resource)
    }
}

fn is_neons(parts: &Parts) -> bool {
    parts.uri.path().starts_with(v2::PREFIX)
}

/// The middleware.
pub async fn guard(State(app): State<AppState>, request: Request, next: Next) -> Response {
    let node = app.shared.node.clone();
    let mut response = handle(app, request, next).await.into_response();
    // A connection leads to the node that was in control when it was made.
    if !node.subscribe().borrow().is_in_control() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

async fn handle(app: AppState, request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let target = Target::of(&app, &mut parts).await?;
    let mut is_logged = matches!(target.rule.audit, Audit::Request | Audit::Body);

    let (actor, permission) = if let Some(secret) = secret_in(&parts.headers).map(String::from) {
        let (name, permission) = admit_key(&app, &secret, &target, &mut parts).await?;
        let is_first = target.project.as_deref() == Some(DEFAULT_PROJECT);
        is_logged |= permission.is_err() || (target.rule.audit == Audit::Keys && is_first);
        (Some(format!("key {name}")), permission)
    } else if is_neons(&parts) {
        let Admin(claims) = Admin::from_request_parts(&mut parts, &app).await?;
        parts.extensions.insert(Rights::default());
        (Some(format!("token {}", claims.sub)), Ok(()))
    } else {
        // The handler checks the token, since some routes take those of other roles.
        let token = if is_logged { bearer(&parts.headers) } else { None };
        let claims = token.and_then(|token| app.verifier.verify(token).ok());
        (claims.map(|claims| format!("token {}", claims.sub)), Ok(()))
    };

    let request = Request::from_parts(parts, body);
    let next = permission.map(|()| next);
    match actor {
        Some(actor) if is_logged => run_and_log(app, request, next, actor, target).await,
        _ => Ok(next?.run(request).await),
    }
}

/// Passes a request on to `next`, or refuses it, and writes its entry.
async fn run_and_log(
    app: AppState,
    request: Request,
    next: Result<Next, ApiError>,
    actor: String,
    target: Target,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let body = tokio::time::timeout(REQUEST_TIMEOUT, to_bytes(body, BODY_BYTES_MAX)).await;
    let body = body.map_err(|_| {
        let message = format!("the request's body has not arrived after {REQUEST_TIMEOUT:?}");
        ApiError::new(StatusCode::REQUEST_TIMEOUT, ErrorCode::RequestTimeout, message)
    })?;
    let body = body
        .map_err(|error| ApiError::bad_request(ErrorCode::RequestMalformed, error.to_string()))?;
    let mut entry = describe(&parts, actor, target, &body);

    // A change goes on if its client leaves, so its entry must too.
    let node = app.shared.node.clone();
    let carrying_out = wire::task::spawn(wire::request_id::inherit(async move {
        let response = match next {
            Ok(next) => next.run(Request::from_parts(parts, Body::from(body))).await,
            Err(error) => error.into_response(),
        };
        (entry.time, entry.status) = (Timestamp::now(), response.status().as_u16());
        audit::record(&app.shared, &entry).await;
        response
    }));

    // The entry and many changes need this node's disk. The client had better ask its successor.
    let hangs =
        node.until(|view| (view.own().health.hangs() && !node.is_standalone()).then_some(()));
    tokio::select! {
        response = carrying_out => response.map_err(|error| ApiError::internal(error.to_string())),
        () = hangs => Err(ApiError::unavailable(
            ErrorCode::ControlUnreachable,
            "the node that was in control hangs on its disk, and may still carry the request out: \
             look, and try again",
        )),
    }
}

fn describe(parts: &Parts, actor: String, target: Target, body: &[u8]) -> Entry {
    let cut = |text: &str| String::from_iter(text.chars().take(LOGGED_CHARS_MAX));
    let address = parts.headers.get(ADDRESS_HEADER).and_then(|value| value.to_str().ok());
    let field = |name: &str| {
        let fields = serde_json::from_slice::<serde_json::Value>(body).ok()?;
        fields.get(name)?.as_str().map(String::from)
    };
    let is_kept = target.rule.audit == Audit::Body && body != b"null";
    let project = match target.route.as_str() {
        "/v1/projects" | "/v1/imports" => field("name"),
        "/v1/operations" => field("subject").filter(|subject| !subject.starts_with('/')),
        "/v1/api-keys" => field("project"),
        "/v1/api-keys/{key}" => {
            parts.uri.query().and_then(|query| query.strip_prefix("project=")).map(String::from)
        }
        _ => target.project,
    };
    Entry {
        time: Timestamp::now(),
        actor,
        address: address.map(cut),
        project: project.as_deref().map(cut),
        request: cut(&format!("{} {}", parts.method, parts.uri)),
        body: if is_kept { cut(&without_values(body)) } else { String::new() },
        status: 0,
    }
}

/// A body without the values of Postgres's settings, which may be secrets. Of a body that is not
/// JSON nothing is kept.
fn without_values(body: &[u8]) -> String {
    fn hide(value: &mut Value, is_secret: bool) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    hide(field, is_secret || name == "value" || name == "pg_settings");
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| hide(item, is_secret)),
            _ if is_secret && !value.is_null() => *value = "(hidden)".into(),
            _ => {}
        }
    }

    let Ok(given) = serde_json::from_slice::<Value>(body) else { return String::new() };
    let mut kept = given.clone();
    hide(&mut kept, false);
    if kept == given { String::from_utf8_lossy(body).into() } else { kept.to_string() }
}

/// Returns the name of a key, and whether it may make this request. If so, the request gets an
/// administrator's token in its place. Fails if there is no such key.
async fn admit_key(
    app: &AppState,
    secret: &str,
    target: &Target,
    parts: &mut Parts,
) -> Result<(String, Result<(), ApiError>), ApiError> {
    let catalog = app.shared.catalog.get().await?;
    let key = catalog.key_with(secret).ok_or_else(unknown_key)?;
    let rights = Rights {
        project: ApiKey::project_in(secret).map(String::from),
        own_branches: key.own_branches.then(|| key.name.clone()),
    };
    parts.extensions.get::<Caller>().inspect(|caller| caller.login.succeed());
    if let Err(refusal) = target.check(&rights, &catalog) {
        return Ok((key.name.clone(), Err(refusal)));
    }

    let token = format!("Bearer {}", app.shared.cluster.admin_token().map_err(internal)?);
    let token = HeaderValue::from_str(&token).map_err(|error| internal(error.into()))?;
    parts.headers.insert(header::AUTHORIZATION, token);
    parts.extensions.insert(rights);
    Ok((key.name.clone(), Ok(())))
}
