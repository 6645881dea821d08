//! The certificate and the key that Varve shows to a source.

use anyhow::{Context as _, bail, ensure};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::certificate;

/// Reads both from PEM. No error quotes the key.
pub fn read(chain: Option<&str>, key: Option<&str>) -> anyhow::Result<Option<CertifiedKey>> {
    let (chain, key) = match (chain, key) {
        (None, None) => return Ok(None),
        (Some(chain), Some(key)) => (chain, key),
        _ => bail!("give the client's certificate and its key together"),
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
    let chain = chain.unwrap_or_default();
    let public = chain.first().and_then(|own| certificate::key_info(own));
    let public = public.context("sslcert is no certificate in the PEM format")?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok().context(
        "sslkey is encrypted, or no key in the PEM format: convert it with openssl pkey",
    )?;
    let key = wire::tls::PROVIDER.key_provider.load_private_key(key).ok().context(
        "sslkey must be a key for RSA with 2048 to 4096 bits, for P-256, P-384 or Ed25519",
    )?;
    // The TLS library's own comparison refuses a certificate of version 1.
    ensure!(
        key.public_key().is_none_or(|own| own.as_ref() == public),
        "sslkey is not the key of sslcert: name the two files that belong together"
    );
    Ok(Some(CertifiedKey::new(chain, key)))
}
