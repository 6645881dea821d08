//! The cluster's certificate authority. The catalog has its certificate. Only nodes have its key,
//! and pass it to each other, so a reader of the object store cannot pose as the cluster.
//!
//! # Crash story
//! The node that makes an authority writes the key to its disk, and then the certificate to the
//! catalog. A key that does not fit the catalog is replaced by one that another node has. If all
//! nodes say that they have none, as after a restore from the object store, a new authority is
//! made.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::join_all;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde::{Deserialize, Serialize};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use wire::http::ApiError;

use crate::directory::cluster::AUTHORITY_KEY_FILE;
use crate::directory::private_files::{sync_dir, write_private};
use crate::processes::api_client::ApiClient;
use crate::shared::blocking::internal;
use crate::shared::state::SharedState;

/// Where a node gives its key to the others.
pub const KEY_PATH: &str = "/v1/machine/authority";
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The answer at [`KEY_PATH`].
#[derive(Serialize, Deserialize)]
pub struct HeldKey {
    /// In PEM, if the node has one.
    pub key: Option<String>,
}

/// `der` in PEM.
pub fn pem(label: &str, der: &[u8]) -> String {
    let lines = der.chunks(48).map(|line| BASE64.encode(line) + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", String::from_iter(lines))
}

/// The key that this node has, whether or not it fits the catalog.
pub fn held_key(state: &SharedState) -> HeldKey {
    HeldKey { key: std::fs::read_to_string(state.cluster.dir.join(AUTHORITY_KEY_FILE)).ok() }
}

/// The key in `text`, if it belongs to `certificate`.
fn fitting_key(text: &str, certificate: &str) -> Option<KeyPair> {
    let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).ok()?).ok()?;
    let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?;
    let public = key.public_key_raw();
    certificate.windows(public.len()).any(|part| part == public).then_some(key)
}

/// Certificates name their issuer, so none of this may change while an authority is in use.
fn parameters(key: &KeyPair) -> CertificateParams {
    let name = format!("Varve {}", hex::encode(&key.public_key_raw()[1..7]));
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters.not_before = rcgen::date_time_ymd(2020, 1, 1);
    parameters.not_after = rcgen::date_time_ymd(2120, 1, 1);
    parameters
}

fn store_key(state: &SharedState, text: &str) -> anyhow::Result<()> {
    write_private(&state.cluster.dir.join(AUTHORITY_KEY_FILE), text)?;
    sync_dir(&state.cluster.dir)
}

/// Makes a new authority, in place of the one whose certificate is `old`.
pub async fn renew(state: &SharedState, old: Option<&str>) -> Result<(), ApiError> {
    let _turn = state.process_lock("authority").lock_owned().await;
    if state.catalog.get().await?.service.authority.as_deref() != old {
        return Ok(());
    }

    let make = || {
        let key = KeyPair::generate()?;
        store_key(state, &pem("PRIVATE KEY", key.serialized_der()))?;
        anyhow::Ok(pem("CERTIFICATE", parameters(&key).self_signed(&key)?.der()))
    };
    let certificate = make().map_err(internal)?;
    let storing = state.catalog.update(|catalog| {
        if catalog.service.authority.as_deref() == old {
            catalog.service.authority = Some(certificate.clone());
        }
        Ok(())
    });
    storing.await?;
    state.update_view().await;
    Ok(())
}

/// What signs this node's certificates. `None` while the cluster has no authority yet.
pub async fn issuer(state: &SharedState) -> anyhow::Result<Option<Issuer<'static, KeyPair>>> {
    let view = state.node.view();
    let Some(catalog) = &view.catalog else { return Ok(None) };
    let certificate = catalog.service.authority.as_deref();
    let mut key = match certificate {
        Some(certificate) => find_key(state, certificate).await?,
        None => None,
    };

    if key.is_none() && view.is_in_control() && view.own().reaches_store {
        if certificate.is_some() {
            tracing::warn!("no node has the key of the certificate authority: making a new one");
        }
        renew(state, certificate).await?;
        let renewed = state.catalog.get().await?.service.authority.clone();
        key = find_key(state, &renewed.context("there is no authority")?).await?;
    }
    ensure!(key.is_some() || certificate.is_none(), "no node has the authority's key");
    Ok(key.map(|key| Issuer::new(parameters(&key), key)))
}

/// The key of `certificate`, from this node's disk or from another node. `None` if no node has it.
async fn find_key(state: &SharedState, certificate: &str) -> anyhow::Result<Option<KeyPair>> {
    let _turn = state.process_lock("authority").lock_owned().await;
    if let Some(key) = held_key(state).key.and_then(|text| fitting_key(&text, certificate)) {
        return Ok(Some(key));
    }
    let is_current = state.catalog.get().await?.service.authority.as_deref() == Some(certificate);
    ensure!(is_current, "the authority has just been renewed");

    let roster = state.node.roster.get();
    let others =
        roster.nodes.iter().filter(|node| node.node_id != state.node.id() && node.key.is_some());
    let answers = join_all(others.map(async |node| {
        let address = state.node.routes_to_apis.lock().get(&node.node_id).cloned();
        let api = ApiClient::new(&address.ok_or(&node.name)?, &state.cluster, CALL_TIMEOUT);
        match api.get::<HeldKey>(KEY_PATH, &[]).await {
            Ok(held) => Ok(held.key),
            // It runs an earlier version.
            Err(error) if error.is_not_found() => Ok(None),
            Err(_) => Err(&node.name),
        }
    }));
    let answers: Vec<Result<Option<String>, &String>> = answers.await;

    for text in answers.iter().flatten().flatten() {
        if let Some(key) = fitting_key(text, certificate) {
            store_key(state, text)?;
            return Ok(Some(key));
        }
    }
    match answers.into_iter().find_map(Result::err) {
        Some(name) => bail!("it lacks the authority's key, and '{name}' does not answer"),
        None => Ok(None),
    }
}
