//! A certificate as a TLS server uses it, and its hash for channel binding (hazard H-V17).

use std::sync::Arc;

use anyhow::Context as _;
use ring::digest::{self, Algorithm, SHA256, SHA384, SHA512};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use wire::proxy::Certificate;
use wire::tls::PROVIDER;

/// What a client of Postgres offers by ALPN.
pub const POSTGRES_PROTOCOL: &[u8] = b"postgresql";

/// What a client of HTTP does.
pub const HTTP_PROTOCOL: &[u8] = b"http/1.1";

/// The beginnings of the object identifiers of signatures by RSA and by ECDSA.
const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01";
const ECDSA: &[u8] = b"\x2a\x86\x48\xce\x3d\x04";

/// One certificate, ready for use. A connection takes both parts from the same value, so a renewal
/// cannot come between them.
#[derive(Clone)]
pub struct Tls {
    /// For the handshake.
    pub config: Arc<ServerConfig>,
    /// The certificate's hash, unless none is defined for its kind of signature.
    pub binding: Option<Vec<u8>>,
    /// The end of its validity in UTC, as `YYYYMMDDHHMMSS`.
    pub expires_at: Option<String>,
}

impl Tls {
    /// For clients that speak `protocol` or HTTP. Fails if the key does not belong to the
    /// certificate.
    pub fn new(Certificate { chain, key }: &Certificate, protocol: &[u8]) -> anyhow::Result<Tls> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let chain = chain.context("the certificate is not in PEM")?;
        let own = chain.first().context("there is no certificate in PEM")?.clone();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .context("there is no key in PEM, or it has a passphrase")?;

        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .context("the key does not fit the certificate")?;
        config.alpn_protocols = vec![protocol.to_vec(), HTTP_PROTOCOL.to_vec()];
        config.alpn_protocols.dedup();
        // libpq resumes no session, so tickets would only cost time.
        config.send_tls13_tickets = 0;

        let binding =
            hash_of_signature(&own).map(|hash| digest::digest(hash, &own).as_ref().into());
        Ok(Tls { config: Arc::new(config), binding, expires_at: expiry(&own) })
    }
}

/// The content of the first element in `der`, and what follows it.
fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let [_tag, first, rest @ ..] = der else { return None };
    let (len, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x83 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit)), rest)
        }
        _ => return None,
    };
    rest.split_at_checked(len)
}

/// The hash that RFC 5929 prescribes: that of the certificate's signature, and SHA-256 at least.
fn hash_of_signature(certificate: &[u8]) -> Option<&'static Algorithm> {
    let (_, after_content) = element(element(certificate)?.0)?;
    let (identifier, _) = element(element(after_content)?.0)?;
    match (identifier.strip_prefix(RSA), identifier.strip_prefix(ECDSA)) {
        (Some([4 | 5 | 11]), _) | (_, Some([1] | [3, 2])) => Some(&SHA256),
        (Some([12]), _) | (_, Some([3, 3])) => Some(&SHA384),
        (Some([13]), _) | (_, Some([3, 4])) => Some(&SHA512),
        _ => None,
    }
}

fn expiry(certificate: &[u8]) -> Option<String> {
    // The version, the serial number, the algorithm and the issuer come before the validity.
    let (mut fields, _) = element(element(certificate)?.0)?;
    for _ in 0..4 {
        fields = element(fields)?.1;
    }
    let (_, after_start) = element(element(fields)?.0)?;
    let time = std::str::from_utf8(element(after_start)?.0).ok()?.strip_suffix('Z')?;
    Some(if time.len() == 12 { format!("20{time}") } else { time.to_owned() })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn the_hash_follows_the_signature_and_ed25519_has_none() {
        for (algorithm, len) in [
            (&rcgen::PKCS_ECDSA_P256_SHA256, Some(32)),
            (&rcgen::PKCS_ECDSA_P384_SHA384, Some(48)),
            (&rcgen::PKCS_ED25519, None),
        ] {
            let mut parameters = CertificateParams::default();
            parameters.not_after = rcgen::date_time_ymd(2031, 2, 3);
            let signed =
                parameters.self_signed(&KeyPair::generate_for(algorithm).unwrap()).unwrap();
            let der = signed.der();

            assert_eq!(hash_of_signature(der).map(Algorithm::output_len), len);
            assert_eq!(expiry(der).unwrap(), "20310203000000");
            assert!((0..der.len()).all(|len| hash_of_signature(&der[..len]).is_none()));
        }
    }
}
