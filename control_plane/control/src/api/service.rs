//! Routes for the ways into the cluster: its domain, its certificate authority, its API keys, and
//! the log of what was done with them.

use axum::extract::State;
use catalog::addresses::check_host;
use jiff::Timestamp;
use node::public::authority::{self, HeldKey};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use wire::http::{Admin, ApiError, ErrorBody, ErrorCode, Json, Path, Query};
use wire::proxy::Refusal;

use super::{Answer, Shared, to_the_end};
use crate::api_keys::{self, KeyInfo, NewKey};
use crate::audit::{self, Entry};
use crate::endpoints::sleep::{self, SleepStatus};

/// Room for the longest name of an endpoint before it.
const DOMAIN_LEN_MAX: usize = 200;

/// The cluster's domain.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Domain {
    /// Each endpoint has a host name below this one; absent if there is none.
    pub domain: Option<String>,
}

/// The cluster's certificate authority.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Authority {
    /// Its certificate, in PEM.
    pub certificate: String,
}

/// Whose key is meant.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct KeyQuery {
    /// That of this project, and not one of the cluster.
    project: Option<String>,
}

/// Which entries are wanted.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Only those of this project.
    project: Option<String>,
    /// Only those from before this time, in RFC 3339.
    #[param(value_type = Option<String>)]
    before: Option<Timestamp>,
    /// The newest ones up to this number; 100 if absent.
    limit: Option<u16>,
}

/// The cluster's domain.
#[utoipa::path(get, path = "/v1/domain", responses((status = 200, body = Domain)))]
pub async fn get_domain(_: Admin, State(state): Shared) -> Answer<Domain> {
    Ok(Json(Domain { domain: state.catalog.get().await?.service.domain.clone() }))
}

/// Sets or removes the domain. With one, port 5432 of each node belongs to the proxy.
#[utoipa::path(
    put, path = "/v1/domain", request_body = Domain,
    responses((status = 200, body = Domain))
)]
pub async fn set_domain(_: Admin, State(state): Shared, Json(new): Json<Domain>) -> Answer<Domain> {
    let check = |text: String| {
        let is_name = |host: &String| {
            host.parse::<std::net::IpAddr>().is_err() && host.len() <= DOMAIN_LEN_MAX
        };
        check_host(&text).ok().filter(is_name).ok_or_else(|| {
            let message = format!("'{text}' cannot be the domain: give a name like db.example.com");
            ApiError::bad_request(ErrorCode::DomainInvalid, message)
        })
    };
    let domain = new.domain.map(check).transpose()?;
    let set = async move {
        let changing = state.catalog.update(|catalog| {
            catalog.service.domain.clone_from(&domain);
            Ok(())
        });
        changing.await?;
        state.update_view().await;
        node::public::refresh(&state).await;
        Ok(Domain { domain })
    };
    to_the_end(set).await.map(Json)
}

/// The certificate by which clients can verify every node.
#[utoipa::path(get, path = "/v1/ca", responses((status = 200, body = Authority)))]
pub async fn get_authority(_: Admin, State(state): Shared) -> Answer<Authority> {
    authority::renew(&state, None).await?;
    let certificate = state.catalog.get().await?.service.authority.clone();
    let missing =
        || ApiError::unavailable(ErrorCode::AuthorityMissing, "there is no authority yet");
    Ok(Json(Authority { certificate: certificate.ok_or_else(missing)? }))
}

/// Makes a new authority. Clients that verify the nodes need its certificate from then on.
#[utoipa::path(post, path = "/v1/ca", responses((status = 200, body = Authority)))]
pub async fn renew_authority(admin: Admin, State(state): Shared) -> Answer<Authority> {
    let renew = async move {
        let old = state.catalog.get().await?.service.authority.clone();
        authority::renew(&state, old.as_deref()).await?;
        node::public::refresh(&state).await;
        get_authority(admin, State(state)).await
    };
    to_the_end(renew).await
}

/// All API keys, without their secrets.
#[utoipa::path(get, path = "/v1/api-keys", responses((status = 200, body = Vec<KeyInfo>)))]
pub async fn list_keys(_: Admin, State(state): Shared) -> Answer<Vec<KeyInfo>> {
    Ok(Json(api_keys::list(&*state.catalog.get().await?)))
}

/// Makes an API key. Only this answer has its secret.
#[utoipa::path(
    post, path = "/v1/api-keys", request_body = NewKey,
    responses((status = 200, body = KeyInfo), (status = 409, body = ErrorBody))
)]
pub async fn create_key(
    _: Admin,
    State(state): Shared,
    Json(new): Json<NewKey>,
) -> Answer<KeyInfo> {
    to_the_end(async move { api_keys::create(&state, &new).await }).await.map(Json)
}

/// Ends an API key at once.
#[utoipa::path(
    delete, path = "/v1/api-keys/{key}", params(KeyQuery),
    responses((status = 200, body = KeyInfo))
)]
pub async fn revoke_key(
    _: Admin,
    State(state): Shared,
    Path(name): Path<String>,
    Query(KeyQuery { project }): Query<KeyQuery>,
) -> Answer<KeyInfo> {
    to_the_end(async move { api_keys::revoke(&state, &name, project.as_deref()).await })
        .await
        .map(Json)
}

/// Who has changed what, oldest first.
#[utoipa::path(
    get, path = "/v1/audit", params(AuditQuery),
    responses((status = 200, body = Vec<Entry>))
)]
pub async fn audit_log(
    _: Admin,
    State(state): Shared,
    Query(query): Query<AuditQuery>,
) -> Answer<Vec<Entry>> {
    let limit = query.limit.unwrap_or(100).into();
    audit::read(&state, query.project.as_deref(), query.before, limit).await.map(Json)
}

/// For the other nodes: this one's key of the authority.
pub async fn authority_key(_: Admin, State(state): Shared) -> Json<HeldKey> {
    Json(authority::held_key(&state))
}

/// For the other nodes: which endpoints sleep here.
pub async fn sleepers(_: Admin, State(state): Shared) -> Json<Vec<SleepStatus>> {
    Json(sleep::of_machine(&state))
}

/// For the other nodes: wakes one of them.
pub async fn wake(
    _: Admin,
    State(state): Shared,
    Path(id): Path<String>,
) -> Json<Result<(), Refusal>> {
    Json(sleep::wake_here(&state, &id).await)
}
