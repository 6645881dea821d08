//! Making, listing and revoking API keys. Each change is one put, and the catalog has only hashes
//! (hazard H-V12).

use catalog::Catalog;
use catalog::clients::ApiKey;
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};

/// Keys of one project, and of the cluster. Each change of the catalog stores the latter again.
const KEYS_MAX: usize = 100;
const NAME_LEN_MAX: usize = 63;

/// What a new key should be.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    /// Its name.
    pub name: String,
    /// The project that it is for; the whole cluster if absent.
    #[serde(default)]
    pub project: Option<String>,
    /// It makes branches, and changes only those that were made with a key of this name.
    #[serde(default)]
    pub own_branches: bool,
}

/// One key.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyInfo {
    /// Its name.
    pub name: String,
    /// The project that it is for; the whole cluster if absent.
    pub project: Option<String>,
    /// Whether it changes only its own branches.
    pub own_branches: bool,
    /// When it was made.
    #[schema(value_type = String)]
    pub created_at: Timestamp,
    /// Its secret. Only the answer to its creation has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

fn describe(key: &ApiKey, project: Option<&str>) -> KeyInfo {
    let ApiKey { name, created_at, own_branches, .. } = key.clone();
    KeyInfo { name, project: project.map(String::from), own_branches, created_at, key: None }
}

/// All keys: those of the cluster, and then those of each project.
pub fn list(catalog: &Catalog) -> Vec<KeyInfo> {
    let further = catalog.projects.all().map(|project| Some(project.name.as_str()));
    let owners = [None, Some(catalog::DEFAULT_PROJECT)].into_iter().chain(further);
    let of = |project| catalog.keys_of(project).iter().map(move |key| describe(key, project));
    owners.flat_map(of).collect()
}

fn change_keys<T>(
    catalog: &mut Catalog,
    project: Option<&str>,
    change: impl FnOnce(&mut Vec<ApiKey>) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    match project {
        Some(name) => catalog.change_clients(name, |clients| change(&mut clients.keys))?,
        None => change(&mut catalog.service.keys),
    }
}

/// Makes a key, and returns it with its secret.
pub async fn create(state: &SharedState, new: &NewKey) -> Result<KeyInfo, ApiError> {
    let name = &new.name;
    let project = new.project.as_deref();
    let invalid = |message: String| Err(ApiError::bad_request(ErrorCode::ApiKeyInvalid, message));
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.@".contains(letter);
    if !name.starts_with(char::is_alphanumeric)
        || name.len() > NAME_LEN_MAX
        || !name.chars().all(is_allowed)
    {
        return invalid(format!(
            "'{name}' cannot be a key's name: use up to {NAME_LEN_MAX} letters, digits and the \
             signs -_.@, and begin with a letter or digit"
        ));
    }
    if new.own_branches && project.is_none() {
        return invalid("a key for its own branches belongs to a project: name one".into());
    }

    let secret = ApiKey::secret(rand::random(), project);
    let hash = ApiKey::hash_of(&secret);
    let created_at = Timestamp::now();
    let key = ApiKey { name: name.clone(), hash, created_at, own_branches: new.own_branches };
    let add = |keys: &mut Vec<ApiKey>| {
        let refuse = |message: String| Err(ApiError::conflict(ErrorCode::ApiKeyExists, message));
        if keys.iter().any(|other| other.name == *name) {
            return refuse(format!("there is a key '{name}' already: revoke it first"));
        }
        if keys.len() >= KEYS_MAX {
            return refuse(format!("there are {KEYS_MAX} such keys already: revoke some"));
        }
        keys.push(key.clone());
        Ok(())
    };
    state.catalog.update(|catalog| change_keys(catalog, project, add)).await?;
    state.update_view().await;
    Ok(KeyInfo { key: Some(secret), ..describe(&key, project) })
}

/// Ends a key. The branches that were made with it stay.
pub async fn revoke(
    state: &SharedState,
    name: &str,
    project: Option<&str>,
) -> Result<KeyInfo, ApiError> {
    let remove = |keys: &mut Vec<ApiKey>| {
        let at = keys.iter().position(|key| key.name == name).ok_or_else(|| {
            let owner =
                project.map_or("the cluster".into(), |name| format!("the project '{name}'"));
            let message = format!("{owner} has no key '{name}': 'varve api-key list' shows all");
            ApiError::not_found(ErrorCode::ApiKeyNotFound, message)
        })?;
        Ok(describe(&keys.remove(at), project))
    };
    state.catalog.update(|catalog| change_keys(catalog, project, remove)).await
}
