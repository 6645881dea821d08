//! Backups as the cluster sees them: where they go, and how they stand. The crate `backup` makes
//! and reads them.
//!
//! # Crash story
//! The second store is claimed first, and one put of the catalog then names it. A claim that a
//! crash leaves is the one that the same command makes again.

pub mod hold;
pub(crate) mod job;
pub mod project;
pub mod repair;

use std::path::PathBuf;
use std::time::Duration;

use backup::{Access, BackupError, Key, RecordName, Repository};
use bucket::Credentials;
use catalog::Catalog;
use catalog::backup::{Backups, FORMAT_WITH_BACKUPS};
use catalog::feature_level::FeatureLevel;
use jiff::Timestamp;
use node::directory::cluster::object_store_url;
use node::directory::password::{NO_KEY, PasswordKey};
use node::directory::private_files::make_private_dir;
use node::shared::blocking;
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use types::TenantId;
use wire::http::{ApiError, ErrorCode};

use crate::branches::retention_settings::check_seconds;

/// Longest that a check waits for a store, which may be gone.
const LOOK_TIMEOUT: Duration = Duration::from_secs(10);
const EVERY_SECONDS_DEFAULT: u64 = 300;
const KEEP_SECONDS_DEFAULT: u64 = 30 * 24 * 3600;

/// Where backups are to go. What is absent stays as it is, except the credentials of another
/// store.
#[derive(Clone, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetBackups {
    /// `s3://BUCKET/PREFIX`, or the same with `az` or `gs`. With a token it may also be a folder,
    /// as an absolute path.
    pub url: String,
    /// The time from one backup to the next; 5 minutes at first.
    #[serde(default)]
    pub every_seconds: Option<u64>,
    /// For how long they are kept, or 0 for ever; 30 days at first.
    #[serde(default)]
    pub keep_seconds: Option<u64>,
    /// The key that encrypts them: 64 hexadecimal digits.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub key: Option<Key>,
    /// For S3 `aws_access_key_id` and `aws_secret_access_key`, and perhaps `endpoint_url` and
    /// `region`. For Azure `azure_storage_connection_string`, and for Google
    /// `google_service_account_key`. Without them, the nodes' environment counts.
    #[serde(default)]
    #[schema(value_type = Option<Object>)]
    pub credentials: Option<Credentials>,
}

/// A request for a backup.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackUpNow {
    /// Copy all objects again, and take over none from earlier backups.
    pub full: bool,
}

/// What a check of a backup has found.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// Its store, which may be a mere copy of the cluster's.
    pub url: String,
    /// The number of that backup's series.
    pub series: u64,
    /// The first object that is missing or damaged, for people. Absent if all are intact.
    pub finding: Option<String>,
}

/// How the backups stand.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupStatus {
    /// Their store.
    pub url: String,
    /// Whether they have a key.
    pub encrypted: bool,
    /// The time from one to the next.
    pub every_seconds: u64,
    /// For how long they are kept; for ever if absent.
    pub keep_seconds: Option<u64>,
    /// None is made, since the cluster was restored and its original may still make them.
    pub on_hold: bool,
    /// All commits up to this moment are in one backup.
    #[schema(value_type = Option<String>)]
    pub good_until: Option<Timestamp>,
    /// The time since then. Before the first backup, the time since the store was named.
    pub age_seconds: u64,
    /// The number of the newest request for a backup.
    pub requested: u64,
    /// The newest request for which a backup has ended, whether well or not.
    pub answered: u64,
    /// While a backup runs: the bytes that it has copied, and those that it knows of so far.
    #[schema(value_type = Option<Vec<u64>>)]
    pub progress: Option<(u64, u64)>,
    /// Why the last backup has failed, or what it could not copy.
    pub failures: Vec<String>,
}

/// One backup.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupEntry {
    /// When it ended. A restore to this time takes it.
    #[schema(value_type = String)]
    pub ended_at: Timestamp,
    /// Its projects have all commits up to this moment.
    #[schema(value_type = String)]
    pub good_until: Timestamp,
    /// What it has added to the store.
    pub copied_bytes: u64,
    /// The projects that it has from an earlier backup, because they could not be copied.
    pub outdated_projects: u64,
    /// The projects that it lacks.
    pub missing_projects: u64,
}

impl From<RecordName> for BackupEntry {
    fn from(name: RecordName) -> BackupEntry {
        BackupEntry {
            ended_at: name.ended_at,
            good_until: name.moment,
            copied_bytes: name.copied_bytes,
            outdated_projects: name.outdated,
            missing_projects: name.missing,
        }
    }
}

fn failed(error: BackupError) -> ApiError {
    ApiError::conflict(ErrorCode::BackupStore, error.to_string())
}

fn settings_in(catalog: &Catalog) -> Result<&Backups, ApiError> {
    catalog.backups.as_ref().ok_or_else(are_off)
}

fn are_off() -> ApiError {
    ApiError::conflict(
        ErrorCode::BackupsOff,
        "this cluster makes no backups: 'varve backup set' turns them on",
    )
}

/// The secrets of an `access`, if it has any, encrypted with the nodes' `key`.
pub fn encrypt_secrets(
    access: &Access,
    key: Option<PasswordKey>,
    tenant_id: TenantId,
) -> anyhow::Result<Option<String>> {
    match key {
        _ if access.key.is_none() && access.credentials.is_none() => Ok(None),
        Some(key) => Ok(Some(key.encrypt(&serde_json::to_string(access)?, tenant_id)?)),
        None => anyhow::bail!("the key and the credentials cannot be stored safely: {NO_KEY}"),
    }
}

/// Puts an `access` with its encrypted `secrets` into `settings`.
pub fn store_access(settings: &mut Backups, access: &Access, secrets: Option<String>) {
    settings.encrypted_secrets = secrets;
    settings.url.clone_from(&access.url);
    settings.is_encrypted = access.key.is_some();
}

/// The inverse of [`store_access`].
fn access_of(state: &SharedState, settings: &Backups) -> Result<Access, BackupError> {
    let Some(encrypted) = &settings.encrypted_secrets else {
        return Ok(Access { url: settings.url.clone(), ..Access::default() });
    };
    let key = *state.node.password_key.lock();
    let json = key.and_then(|key| key.reveal(encrypted, state.cluster.settings.tenant_id));
    json.and_then(|json| serde_json::from_str(&json).ok()).ok_or_else(|| {
        BackupError::Refused(
            "this node lacks the password.key with which the key and the credentials of the \
             backups were stored: repeat 'varve backup set' with them"
                .into(),
        )
    })
}

async fn open(state: &SharedState, settings: &Backups) -> Result<Repository, BackupError> {
    Repository::open(&access_of(state, settings)?).await
}

/// How to read the cluster's backups.
pub async fn access(state: &SharedState) -> Result<Access, ApiError> {
    access_of(state, settings_in(&*state.catalog.get().await?)?).map_err(failed)
}

/// How the backups stand, unless they are off.
pub fn describe(state: &SharedState, catalog: &Catalog) -> Option<BackupStatus> {
    let settings = catalog.backups.as_ref()?;
    let attempt = state.backup_attempt.lock().clone();
    let mut answered = settings.last.as_ref().map_or(0, |last| last.requests);
    let mut failures = settings.last.as_ref().map(|last| last.failures.clone()).unwrap_or_default();
    failures.extend(settings.damage.iter().map(|damage| {
        format!("{damage}. Run 'varve backup now --full', which copies everything again")
    }));
    if let Some((request, why)) = attempt.failure {
        answered = answered.max(request);
        failures = vec![why];
    }
    Some(BackupStatus {
        url: settings.url.clone(),
        encrypted: settings.is_encrypted,
        every_seconds: settings.every_seconds,
        keep_seconds: settings.keep_seconds,
        on_hold: settings.is_on_hold,
        good_until: settings.good_until(),
        age_seconds: settings.age(Timestamp::now()).as_secs(),
        requested: settings.requests,
        answered,
        progress: attempt.progress,
        failures,
    })
}

/// The same for a request.
pub async fn get(state: &SharedState) -> Result<BackupStatus, ApiError> {
    describe(state, &*state.catalog.get().await?).ok_or_else(are_off)
}

/// All backups, the oldest first.
pub async fn list(state: &SharedState) -> Result<Vec<BackupEntry>, ApiError> {
    let catalog = state.catalog.get().await?;
    let repository = open(state, settings_in(&catalog)?).await.map_err(failed)?;
    repository.check_owner(catalog.tenant_id).await.map_err(failed)?;
    let names = repository.records(usize::MAX).await.map_err(failed)?;
    Ok(names.into_iter().rev().map(Into::into).collect())
}

/// Whether one of two stores is the other, or a part of it.
fn overlap(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|url| {
        let place = url.split('?').next().unwrap_or_default();
        let real =
            place.strip_prefix("file://").and_then(|folder| std::fs::canonicalize(folder).ok());
        let place = real.map_or(place.into(), |real| format!("file://{}", real.display()));
        format!("{}/", place.trim_end_matches('/'))
    });
    one.starts_with(&other) || other.starts_with(&one)
}

/// Whether the store of the backups is the cluster's store at `own`, a part of it, or has it as a
/// part. In doubt they are on the same server.
pub async fn shares_place(backups: &Access, own: &str) -> bool {
    let credentials = backups.credentials.as_ref();
    let server = bucket::server_of(&backups.url, credentials);
    if !overlap(&backups.url, own) {
        return false;
    } else if server.is_none() || server == bucket::server_of(own, None) {
        return true;
    }
    // One server may have two names. Both then show the same objects.
    let first_key = async |url: &str, credentials: Option<&Credentials>| {
        let listing =
            async { bucket::open_with(url, credentials).await.ok()?.list("", 1).await.ok() };
        timeout(LOOK_TIMEOUT, listing).await.ok()??.pop()
    };
    for url in [own, &backups.url] {
        let key = first_key(url, None).await;
        if key.is_some() && key == first_key(url, credentials).await {
            return true;
        }
    }
    false
}

/// The URL of the store that `new` names, if the caller may name it.
fn check_store(state: &SharedState, new: &SetBackups, is_remote: bool) -> Result<String, ApiError> {
    let refuse = |message: String| ApiError::bad_request(ErrorCode::RequestMalformed, message);
    if !new.url.contains("://") && !new.url.starts_with('/') {
        return Err(refuse("write s3://BUCKET/PREFIX, or the absolute path of a folder".into()));
    }
    let url = object_store_url(new.url.trim_end_matches('/'))
        .map_err(|error| refuse(error.to_string()))?;
    if is_remote && (url.starts_with("file://") || url.contains("key-file=")) {
        let message = "an API key cannot name files on the cluster's hosts: name a bucket, \
                       or run this command on one of them";
        return Err(refuse(message.into()));
    }
    if url.starts_with("az://") || url.starts_with("gs://") {
        state.require_level(FeatureLevel::PLATFORMS)?;
    }
    Ok(url)
}

async fn check_apart(state: &SharedState, access: &Access) -> Result<(), ApiError> {
    let own_dir = format!("file://{}", state.cluster.dir.display());
    for own in [&state.cluster.settings.object_store, &own_dir] {
        if shares_place(access, own).await {
            let url = &access.url;
            let message =
                format!("backups in {url} would be lost together with {own}: name another place");
            return Err(ApiError::bad_request(ErrorCode::RequestMalformed, message));
        }
    }
    Ok(())
}

/// Names the store of the backups, and asks for one. `is_remote` tells that the caller has no
/// rights on the hosts.
pub async fn set(
    state: &SharedState,
    new: SetBackups,
    is_remote: bool,
) -> Result<BackupStatus, ApiError> {
    state.require_level(FeatureLevel::BACKUPS)?;
    check_seconds(new.every_seconds)?;
    check_seconds(new.keep_seconds.filter(|seconds| *seconds > 0))?;
    let url = check_store(state, &new, is_remote)?;
    let catalog = state.catalog.get().await?;
    let old = catalog.backups.as_ref();
    let known = match old.map(|old| access_of(state, old)).transpose() {
        // Encryption must not end by an omission.
        Err(error) if new.key.is_none() && old.is_some_and(|old| old.is_encrypted) => {
            return Err(failed(error));
        }
        known => known.ok().flatten().unwrap_or_default(),
    };
    let credentials = new.credentials.or(known.credentials.filter(|_own| known.url == url));
    let access = Access { url, credentials, key: new.key.or(known.key) };
    check_apart(state, &access).await?;
    // After a refusal the caller may drop a new key, so none may follow the claim for that key.
    let secrets = encrypt_secrets(&access, *state.node.password_key.lock(), catalog.tenant_id)
        .map_err(|error| ApiError::conflict(ErrorCode::Conflict, error.to_string()))?;

    let repository = Repository::open(&access).await.map_err(failed)?;
    repository.claim(catalog.tenant_id).await.map_err(failed)?;
    if let Some(folder) = access.url.strip_prefix("file://").map(PathBuf::from) {
        // Postgres's user must not read them.
        let protect = move |name| make_private_dir(&folder.join(name), None);
        blocking::run(move || backup::FOLDERS.into_iter().try_for_each(protect)).await?;
    }
    let has_backups = !repository.records(1).await.map_err(failed)?.is_empty();

    let set = |catalog: &mut Catalog| {
        state.raise_format(catalog, FORMAT_WITH_BACKUPS)?;
        let old = catalog.backups.take();
        let mut settings = match old.clone().filter(|old| old.url == access.url && has_backups) {
            Some(same) => same,
            None => Backups {
                url: String::new(),
                encrypted_secrets: None,
                is_encrypted: false,
                every_seconds: old.as_ref().map_or(EVERY_SECONDS_DEFAULT, |old| old.every_seconds),
                keep_seconds: old
                    .as_ref()
                    .map_or(Some(KEEP_SECONDS_DEFAULT), |old| old.keep_seconds),
                series: rand::random(),
                since: Timestamp::now(),
                // That may be the store of the original, by another name.
                is_on_hold: has_backups && catalog.first.hold.is_some(),
                requests: old.map_or(0, |old| old.requests),
                last: None,
                damage: None,
            },
        };
        settings.every_seconds = new.every_seconds.unwrap_or(settings.every_seconds);
        if let Some(seconds) = new.keep_seconds {
            settings.keep_seconds = (seconds > 0).then_some(seconds);
        }
        settings.requests += 1;
        store_access(&mut settings, &access, secrets.clone());
        catalog.backups = Some(settings);
        Ok::<(), ApiError>(())
    };
    state.catalog.update(set).await?;
    get(state).await
}

/// Makes no more backups. Those that exist stay.
pub async fn turn_off(state: &SharedState) -> Result<(), ApiError> {
    state.catalog.update(|catalog| catalog.backups.take().map(drop).ok_or_else(are_off)).await
}

/// Asks for a backup that begins from now on.
pub async fn request(state: &SharedState, now: BackUpNow) -> Result<BackupStatus, ApiError> {
    let ask = |catalog: &mut Catalog| {
        let settings = catalog.backups.as_mut().ok_or_else(are_off)?;
        if settings.is_on_hold {
            let message = "the original of this copy may still make its backups there. Run \
                           'varve backup resume' if it is gone, or name another store with \
                           'varve backup set'";
            return Err(ApiError::conflict(ErrorCode::BackupsOff, message));
        }
        settings.requests += 1;
        if now.full {
            (settings.series, settings.since) = (rand::random(), Timestamp::now());
        }
        Ok(())
    };
    state.catalog.update(ask).await?;
    get(state).await
}

/// Keeps the result of a check for the status, unless it is of another store or an earlier series.
pub async fn note_damage(state: &SharedState, damage: Damage) -> Result<(), ApiError> {
    let note = |catalog: &mut Catalog| {
        if let Some(settings) = catalog.backups.as_mut()
            && settings.series == damage.series
            && overlap(&settings.url, &damage.url)
        {
            settings.damage.clone_from(&damage.finding);
        }
        Ok(())
    };
    state.catalog.update(note).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_overlaps_with_what_is_in_it_and_not_with_its_neighbours() {
        for (other, overlaps) in [
            ("s3://a/b/", true),
            ("s3://a", true),
            ("s3://a/b/c?kms-key=1", true),
            ("s3://a/b2", false),
            ("file:///a/b", false),
        ] {
            assert_eq!(overlap("s3://a/b", other), overlaps, "{other}");
        }
    }
}
