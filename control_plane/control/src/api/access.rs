//! Stands before all routes: lets the holder of an API key do what [`permissions`] allows, and
//! writes each change into the [`audit`] log.

use std::collections::BTreeMap;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequestParts as _, MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use catalog::clients::{ApiKey, KEY_PREFIX};
use catalog::{DEFAULT_PROJECT, branch_name};
use jiff::Timestamp;
use node::shared::blocking::internal;
use wire::http::{Admin, ApiError, ErrorCode, Path};
use wire::http_server::{Caller, REQUEST_TIMEOUT};

use super::permissions::{self, Holder, Wish};
use super::scope::PROJECT_PREFIX;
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

/// Among a request's extensions: the name of its key, if that is one for its own branches.
#[derive(Clone)]
pub struct OwnBranches(pub String);

/// Among the extensions of a request below `/api/v2`: who has made it. Those routes take ids from
/// bodies and queries too, so they check for themselves what the caller may do.
#[derive(Clone)]
pub struct Rights {
    /// The project of its key; `None` for an administrator.
    pub project: Option<String>,
    /// The name of its key, if that is one for its own branches.
    pub own_branches: Option<String>,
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
    project: Option<String>,
    /// See [`Wish::route`].
    route: String,
    /// The name of a branch, as the path has it.
    branch: Option<String>,
}

impl Target {
    async fn of(parts: &mut Parts) -> Target {
        let whole =
            parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str).to_owned();
        let variables = Path::<BTreeMap<String, String>>::from_request_parts(parts, &()).await;
        let mut variables = variables.map(|path| path.0).unwrap_or_default();

        let is_of_project =
            |rest: &&str| PROJECT_PATHS.iter().any(|own| rest[1..].starts_with(own));
        let (project, route) = match whole.strip_prefix(PROJECT_PREFIX) {
            Some(rest) => (variables.remove("project"), rest),
            None => match whole.strip_prefix("/v1").filter(is_of_project) {
                Some(rest) => (Some(DEFAULT_PROJECT.into()), rest),
                None => (None, whole.as_str()),
            },
        };
        let branch = variables.remove("name").or_else(|| variables.remove("branch"));
        Target { project, route: route.into(), branch }
    }

    /// Whether the request changes something or shows a password, and is not one of Varve's own.
    fn is_logged(&self, method: &Method) -> bool {
        let last = self.route.rsplit('/').next().unwrap_or_default();
        let is_known = self.project.is_some() || !self.route.is_empty();
        if [Method::GET, Method::HEAD].contains(method) {
            ["login", "connection", "password", "connection_uri", "reveal_password"].contains(&last)
        } else {
            let own = ["up", "renew", "place", "storage", "wake", "tasks", "findings", "follower"];
            is_known && !own.contains(&last)
        }
    }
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
    if request.uri().path().starts_with(v2::PREFIX) {
        return handle_v2(app, request, next).await;
    }
    let (mut parts, body) = request.into_parts();
    let target = Target::of(&mut parts).await;
    let mut is_logged = target.is_logged(&parts.method);
    let (actor, permission) = match secret_in(&parts.headers).map(String::from) {
        Some(secret) => {
            let (name, permission) = authorize(&app, &secret, &target, &mut parts).await?;
            // The first project's list of endpoints has their connection strings.
            is_logged |= permission.is_err()
                || (target.route == "/endpoints"
                    && target.project.as_deref() == Some(DEFAULT_PROJECT));
            (Some(format!("key {name}")), permission)
        }
        None => {
            let token = bearer(&parts.headers).filter(|_| is_logged);
            let claims = token.and_then(|token| app.verifier.verify(token).ok());
            (claims.map(|claims| format!("token {}", claims.sub)), Ok(()))
        }
    };
    let Some(actor) = actor.filter(|_| is_logged) else {
        permission?;
        return Ok(next.run(Request::from_parts(parts, body)).await);
    };
    run_and_log(app, Request::from_parts(parts, body), permission.map(|()| next), actor, target)
        .await
}

async fn handle_v2(app: AppState, request: Request, next: Next) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let catalog = app.shared.catalog.get().await?;
    let (actor, rights) = match secret_in(&parts.headers) {
        Some(secret) => {
            let key = catalog.key_with(secret).ok_or_else(unknown_key)?;
            let project = ApiKey::project_in(secret).map(String::from);
            let own_branches = key.own_branches.then(|| key.name.clone());
            (format!("key {}", key.name), Rights { project, own_branches })
        }
        None => {
            let Admin(claims) = Admin::from_request_parts(&mut parts, &app).await?;
            (format!("token {}", claims.sub), Rights { project: None, own_branches: None })
        }
    };
    parts.extensions.get::<Caller>().inspect(|caller| caller.login.succeed());
    parts.extensions.insert(rights);

    let mut target = Target::of(&mut parts).await;
    let id =
        parts.uri.path().strip_prefix("/api/v2/projects/").and_then(|rest| rest.split('/').next());
    target.project =
        id.filter(|_| !target.route.is_empty()).and_then(|id| v2::ids::project_with(&catalog, id));
    if target.is_logged(&parts.method) {
        return run_and_log(app, Request::from_parts(parts, body), Ok(next), actor, target).await;
    }

    let mut entry = describe(&parts, actor, target, b"");
    let response = next.run(Request::from_parts(parts, body)).await;
    if response.status() == StatusCode::FORBIDDEN {
        entry.status = response.status().as_u16();
        wire::task::spawn(async move { audit::record(&app.shared, &entry).await });
    }
    Ok(response)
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
    // Statements may have passwords and data, and an import has the source's password.
    let is_kept = body != b"null"
        && !["/sql", "/branch-script", "/v1/imports"].iter().any(|end| target.route.ends_with(end));
    let project = match target.route.as_str() {
        "/v1/projects" | "/v1/imports" => field("name"),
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
        body: if is_kept { cut(&String::from_utf8_lossy(body)) } else { String::new() },
        status: 0,
    }
}

/// Returns the name of a key, and whether it may make this request. If so, the request gets an
/// administrator's token in its place. Fails if there is no such key.
async fn authorize(
    app: &AppState,
    secret: &str,
    target: &Target,
    parts: &mut Parts,
) -> Result<(String, Result<(), ApiError>), ApiError> {
    let catalog = app.shared.catalog.get().await?;
    let key = catalog.key_with(secret).ok_or_else(unknown_key)?;
    let project = target.project.as_deref();

    // A hidden branch is nobody's own: it may have the passwords of its parent.
    let name =
        project.zip(target.branch.as_deref()).map(|(one, name)| branch_name::full(one, name));
    let found = name.map(|name| catalog.live_branch(&name));
    let is_own_branch =
        matches!(&found, Some(Ok(own)) if own.created_by.as_ref() == Some(&key.name));
    let holder = Holder { project: ApiKey::project_in(secret), has_own_branches: key.own_branches };
    let wish = Wish { method: &parts.method, project, route: &target.route, is_own_branch };
    if let Err(reason) = permissions::check(holder, &wish) {
        // Any key may list the branches of its project.
        let refusal = match found {
            Some(Err(missing)) if project.is_some() && project == holder.project => missing.into(),
            _ => ApiError::new(StatusCode::FORBIDDEN, ErrorCode::Authentication, reason),
        };
        return Ok((key.name.clone(), Err(refusal)));
    }

    let token = format!("Bearer {}", app.shared.cluster.admin_token().map_err(internal)?);
    let token = HeaderValue::from_str(&token).map_err(|error| internal(error.into()))?;
    parts.headers.insert(header::AUTHORIZATION, token);
    if key.own_branches {
        parts.extensions.insert(OwnBranches(key.name.clone()));
    }
    Ok((key.name.clone(), Ok(())))
}
