//! TLS towards a source, with the checks that its `sslmode` asks for.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::address::{Address, SslMode};
use crate::{certificate, identity};

#[derive(Debug)]
struct Verifier {
    /// Absent if any certificate will do.
    authorities: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// What makes connections to `address`.
pub fn connector(address: &Address) -> anyhow::Result<TlsConnector> {
    let checks_authority = address.ssl_mode >= SslMode::VerifyCa || address.authorities.is_some();
    let provider = wire::tls::PROVIDER.clone();
    let verifier = Verifier {
        authorities: checks_authority.then(|| authorities(address)).transpose()?,
        checks_name: address.ssl_mode == SslMode::VerifyFull,
        algorithms: provider.signature_verification_algorithms,
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let config = match identity::read(address.certificate.as_deref(), address.key.as_deref())? {
        Some(own) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => config.with_no_client_auth(),
    };
    Ok(Arc::new(config).into())
}

/// The authorities that `address` names, or else those of the system.
pub fn authorities(address: &Address) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates: Vec<_> = match &address.authorities {
        Some(pem) => CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .context("sslrootcert is not in the PEM format")?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    ensure!(
        !certificates.is_empty(),
        "there is no authority to check against: name one in sslrootcert"
    );
    Ok(certificates)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.authorities {
            // A self-signed certificate is mostly marked as an authority, and is its own.
            let is_named = authorities.iter().any(|authority| authority == own);
            if certificate::is_version_1(own) {
                let advice = "its certificate has version 1, which Varve cannot verify: give it \
                              one with a subjectAltName, or use sslmode=require without \
                              sslrootcert, and with channel_binding=require";
                let is_enough = is_named && !self.checks_name;
                let verified = is_enough.then(ServerCertVerified::assertion);
                return verified.ok_or_else(|| Error::General(advice.into()));
            }
            let own = ParsedCertificate::try_from(own)?;
            let all = self.algorithms.all;
            if !is_named {
                let mut store = RootCertStore::empty();
                store.add_parsable_certificates(authorities.iter().cloned());
                verify_server_cert_signed_by_trust_anchor(&own, &store, chain, now, all)?;
            }
            if self.checks_name {
                verify_server_name(&own, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if !certificate::is_version_1(certificate) {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        }
        let parts = certificate::key_info(certificate).and_then(certificate::algorithm_and_key);
        let (kind, key) = parts.ok_or(CertificateError::BadEncoding)?;
        let is_valid = (self.algorithms.mapping.iter())
            .filter(|(scheme, _)| *scheme == signature.scheme)
            .flat_map(|(_, algorithms)| *algorithms)
            .filter(|algorithm| algorithm.public_key_alg_id().as_ref() == kind)
            .any(|own| own.verify_signature(key, message, signature.signature()).is_ok());
        Ok(is_valid
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature)?)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = certificate::key_info(certificate).ok_or(CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
