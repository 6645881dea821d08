//! TLS between nodes that know each other's keys: no authority, no names and no dates, so nothing
//! expires.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::signature::Ed25519KeyPair;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use tokio_rustls::rustls::crypto::{self, CryptoProvider, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::AlwaysResolvesServerRawPublicKeys;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// What others know a node by: its SubjectPublicKeyInfo in base64.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey(String);

impl PublicKey {
    fn of(der: &[u8]) -> PublicKey {
        PublicKey(BASE64.encode(der))
    }
}

/// A node's own key.
pub struct Identity {
    key: Arc<CertifiedKey>,
    public_key: PublicKey,
    provider: Arc<CryptoProvider>,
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
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but is built anyway for S3; the other \
                      provider takes minutes"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let der = PrivatePkcs8KeyDer::from(BASE64.decode(text.trim()).map_err(io::Error::other)?);
        let key = provider.key_provider.load_private_key(der.into()).map_err(io::Error::other)?;
        let public =
            key.public_key().ok_or_else(|| io::Error::other("it has no public half"))?.to_vec();

        Ok(Identity {
            public_key: PublicKey::of(&public),
            key: Arc::new(CertifiedKey::new(vec![public.into()], key)),
            provider,
        })
    }

    /// What others know this node by.
    pub fn public_key(&self) -> &PublicKey {
        &self.public_key
    }

    fn pins(&self, keys: BTreeSet<PublicKey>) -> Arc<Pins> {
        Arc::new(Pins { keys, provider: self.provider.clone() })
    }

    /// Begins TLS with a node that must have `key`.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        key: PublicKey,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let builder = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13]);
        let builder = builder
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(self.pins([key].into()));
        let mut config = builder.with_client_cert_resolver(Arc::new(
            AlwaysResolvesClientRawPublicKeys::new(self.key.clone()),
        ));
        config.resumption = Resumption::disabled();

        let name = ServerName::from(stream.peer_addr()?.ip());
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// Begins TLS with a caller that must have one of the `trusted` keys, and says which.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        trusted: BTreeSet<PublicKey>,
    ) -> io::Result<(server::TlsStream<TcpStream>, PublicKey)> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13]);
        let builder =
            builder.map_err(io::Error::other)?.with_client_cert_verifier(self.pins(trusted));
        let mut config = builder
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(self.key.clone())));
        config.send_tls13_tickets = 0;

        let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
        let key = stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(<[_]>::first)
            .map(|der| PublicKey::of(der));
        Ok((stream, key.ok_or_else(|| io::Error::other("the caller has shown no key"))?))
    }
}

/// Accepts a peer that proves that it holds one of these keys.
#[derive(Debug)]
struct Pins {
    keys: BTreeSet<PublicKey>,
    provider: Arc<CryptoProvider>,
}

type Signed = Result<HandshakeSignatureValid, Error>;

impl Pins {
    fn check_key(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if self.keys.contains(&PublicKey::of(key)) {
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
            &self.provider.signature_verification_algorithms,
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
