//! TLS towards a source, with the checks that its `sslmode` asks for.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use crate::address::{Address, SslMode};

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
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

fn authorities(address: &Address) -> anyhow::Result<Vec<CertificateDer<'static>>> {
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
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
