//! Routes to the caller's account. A cluster is one organization in one region, with one user whom
//! all keys stand for.

use catalog::DEFAULT_PROJECT;
use catalog::clients::ApiKey;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::{ApiError, ErrorCode, Json};

use super::Answer;
use super::ids::{self, ORGANIZATION, REGION};
use super::objects::time;
use super::scope::Account;
use crate::api_keys::{self, NewKey};
use crate::projects;

/// Clients demand an address. No mail can reach this one.
const EMAIL: &str = "admin@varve.invalid";

#[derive(Deserialize)]
pub struct KeyRequest {
    key_name: String,
}

/// Not the cluster's own id, from which the ids of all endpoints follow (hazard H-V12).
fn user_id(account: &Account) -> String {
    let hash = digest(&SHA256, &account.catalog.tenant_id.0);
    ids::uuid(std::array::from_fn(|at| hash.as_ref()[at]))
}

fn created_at(account: &Account) -> Result<String, ApiError> {
    Ok(time(projects::describe(&account.state, &account.catalog, DEFAULT_PROJECT)?.created_at))
}

fn describe_organization(account: &Account) -> Result<Value, ApiError> {
    let created_at = created_at(account)?;
    Ok(json!({
        "id": ORGANIZATION, "name": "Varve", "handle": "varve", "plan": "self-hosted",
        "managed_by": "console", "created_at": created_at, "updated_at": created_at,
    }))
}

pub async fn auth(account: Account) -> Answer {
    Ok(Json(json!({ "account_id": user_id(&account), "auth_method": "api_key_user" })))
}

pub async fn user(account: Account) -> Answer {
    let billing = json!({
        "state": "active", "payment_source": { "type": "none" }, "payment_method": "none",
        "subscription_type": "UNKNOWN", "quota_reset_at_last": created_at(&account)?,
        "name": "Varve", "email": EMAIL, "address_city": "", "address_country": "",
        "address_line1": "", "address_line2": "", "address_postal_code": "", "address_state": "",
    });
    Ok(Json(json!({
        "id": user_id(&account), "login": "varve", "name": "Varve", "last_name": "", "image": "",
        "email": EMAIL, "auth_accounts": [], "billing_account": billing, "plan": "self-hosted",
        "projects_limit": 0, "branches_limit": 0, "active_seconds_limit": 0,
        "max_autoscaling_limit": 0,
    })))
}

pub async fn organizations(account: Account) -> Answer {
    Ok(Json(json!({ "organizations": [describe_organization(&account)?] })))
}

pub async fn organization(account: Account) -> Answer {
    if account.name() != ORGANIZATION {
        let message = format!("the only organization is '{ORGANIZATION}'");
        return Err(ApiError::not_found(ErrorCode::NotFound, message));
    }
    describe_organization(&account).map(Json)
}

pub async fn regions(_: Account) -> Answer {
    Ok(Json(json!({ "regions": [{
        "region_id": REGION, "name": "This cluster", "default": true, "geo_lat": "", "geo_long": "",
    }] })))
}

/// The beginning of a key's hash, short enough for a number of JavaScript.
fn key_id(hash: &str) -> u64 {
    hash.get(..12).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or_default()
}

fn describe_key(key: &ApiKey, created_by: Value) -> Value {
    json!({
        "id": key_id(&key.hash), "name": key.name, "created_at": time(key.created_at),
        "created_by": created_by, "last_used_from_addr": "",
    })
}

/// The keys for the whole cluster.
pub async fn list_keys(account: Account) -> Answer {
    let user = json!({ "id": user_id(&account), "name": "Varve", "image": "" });
    Ok(Json(
        account.catalog.keys_of(None).iter().map(|key| describe_key(key, user.clone())).collect(),
    ))
}

pub async fn create_key(account: Account, Json(request): Json<KeyRequest>) -> Answer {
    // Neon's keys have any text as their name.
    let is_foreign = |letter: char| !letter.is_ascii_alphanumeric() && !"-_.@".contains(letter);
    let words = request.key_name.split(is_foreign).filter(|word| !word.is_empty());
    let new = NewKey { name: Vec::from_iter(words).join("-"), project: None, own_branches: false };
    let made = api_keys::create(&account.state, &new).await?;
    let secret = made.key.unwrap_or_default();
    Ok(Json(json!({
        "id": key_id(&ApiKey::hash_of(&secret)), "key": secret, "name": made.name,
        "created_at": time(made.created_at), "created_by": user_id(&account),
    })))
}

pub async fn revoke_key(account: Account) -> Answer {
    let mut keys = account.catalog.keys_of(None).iter();
    let key =
        keys.find(|key| account.name().parse() == Ok(key_id(&key.hash))).ok_or_else(|| {
            ApiError::not_found(
                ErrorCode::ApiKeyNotFound,
                format!("there is no key {}", account.name()),
            )
        })?;
    api_keys::revoke(&account.state, &key.name, None).await?;
    let mut described = describe_key(key, user_id(&account).into());
    described["revoked"] = true.into();
    Ok(Json(described))
}
