//! TLS 1.3 between processes that know each other's raw public keys (RFC 7250): no authority, no
//! names and no dates, so nothing expires.
//!
//! Two nodes both show a key. Of two roles only the one that is called does, and the caller then
//! shows its token.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::signature::Ed25519KeyPair;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{AlwaysResolvesServerRawPublicKeys, NoClientAuth};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, NamedGroup, ServerConfig,
    SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
pub use values::{Peer, PublicKey};

pub use tokio_rustls::TlsStream;

/// The ciphers of all our TLS.
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but is built anyway for S3; the other \
              provider takes minutes"
)]
pub static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = crypto::ring::default_provider();
    // A client uses the first group. The default is P-384, for which ring has no fast code.
    provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    Arc::new(provider)
});

fn public_key_of(der: &[u8]) -> PublicKey {
    PublicKey(BASE64.encode(der))
}

/// The own key of a node or a role.
pub struct Identity {
    key: Arc<CertifiedKey>,
    public_key: PublicKey,
}

impl Identity {
    /// A new secret key as text, for [`Identity::from_secret`]: Ed25519 in PKCS #8 and base64.
    pub fn new_secret() -> io::Result<String> {
        let document = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new());
        Ok(BASE64.encode(
            document
                .map_err(|_| io::Error::other("this machine cannot generate random numbers"))?,
        ))
    }

    /// The identity with this secret key.
    pub fn from_secret(text: &str) -> io::Result<Identity> {
        let der = PrivatePkcs8KeyDer::from(BASE64.decode(text.trim()).map_err(io::Error::other)?);
        let key = PROVIDER.key_provider.load_private_key(der.into()).map_err(io::Error::other)?;
        let public =
            key.public_key().ok_or_else(|| io::Error::other("it has no public half"))?.to_vec();

        Ok(Identity {
            public_key: public_key_of(&public),
            key: Arc::new(CertifiedKey::new(vec![public.into()], key)),
        })
    }

    /// What others know this process by.
    pub fn public_key(&self) -> &PublicKey {
        &self.public_key
    }

    /// Begins TLS with a node that must have `key`, and offers it a `protocol` by ALPN.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        key: PublicKey,
        protocol: Option<&[u8]>,
    ) -> io::Result<TlsStream<S>> {
        let mut config = client_config(key)?;
        config.client_auth_cert_resolver =
            Arc::new(AlwaysResolvesClientRawPublicKeys::new(self.key.clone()));
        config.alpn_protocols.extend(protocol.map(<[u8]>::to_vec));
        connect_with(config, stream).await
    }

    /// Begins TLS with a caller that must have one of the `trusted` keys, and says which. If the
    /// caller offers `protocol` by ALPN, that is chosen.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        trusted: BTreeSet<PublicKey>,
        protocol: &[u8],
    ) -> io::Result<(TlsStream<S>, PublicKey)> {
        let mut config = self.server_config(Arc::new(Pins(trusted)))?;
        config.alpn_protocols.push(protocol.to_vec());

        let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let key = public_key_of(shown.ok_or_else(|| io::Error::other("the caller shows no key"))?);
        Ok((stream.into(), key))
    }

    /// Begins TLS with a caller that shows no key.
    pub(crate) async fn accept_anonymous<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let config = self.server_config(Arc::new(NoClientAuth))?;
        Ok(TlsAcceptor::from(Arc::new(config)).accept(stream).await?.into())
    }

    fn server_config(&self, callers: Arc<dyn ClientCertVerifier>) -> io::Result<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(callers)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(self.key.clone())));
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

/// Begins TLS with a role that must have `key`, and shows it none.
pub(crate) async fn connect_anonymously<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    key: PublicKey,
) -> io::Result<TlsStream<S>> {
    connect_with(client_config(key)?, stream).await
}

fn client_config(key: PublicKey) -> io::Result<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pins([key].into())))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(config)
}

async fn connect_with<S: AsyncRead + AsyncWrite + Unpin>(
    config: ClientConfig,
    stream: S,
) -> io::Result<TlsStream<S>> {
    // An address as the name is neither sent nor checked.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    Ok(TlsConnector::from(Arc::new(config)).connect(name, stream).await?.into())
}

/// Accepts a peer that proves that it holds one of these keys.
#[derive(Debug)]
struct Pins(BTreeSet<PublicKey>);

type Signed = Result<HandshakeSignatureValid, Error>;

impl Pins {
    fn check_key(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if self.0.contains(&public_key_of(key)) {
            Ok(())
        } else {
            Err(Error::General("its key is not the registered one".into()))
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        verify_tls13_signature_with_raw_key(
            message,
            &key.as_ref().into(),
            signature,
            &PROVIDER.signature_verification_algorithms,
        )
    }
}

impl ServerCertVerifier for Pins {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(key).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Signed {
        Err(Error::General("only TLS 1.3 is supported here".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        self.check_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for Pins {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(key).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        ServerCertVerifier::verify_tls12_signature(self, message, key, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Signed {
        self.check_signature(message, key, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
