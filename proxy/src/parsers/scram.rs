//! SCRAM-SHA-256 (RFC 5802 and 7677), as a server to the client and as a client to Postgres.
//!
//! A client's proof reveals its *client key* to a server that has the verifier, and that key is all
//! that a login at Postgres takes. Only clients of HTTP and WebSocket send the password itself,
//! which has to be hashed as often as the verifier says.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::{digest, hmac, pbkdf2};
use serde::{Deserialize, Serialize};
use wire::proxy::Refusal;

use super::startup::violation;

/// The name of the mechanism.
pub const MECHANISM: &str = "SCRAM-SHA-256";
const WITH_BINDING: &str = "SCRAM-SHA-256-PLUS";

/// Postgres's default.
const ITERATIONS: u32 = 4096;

type Key = [u8; 32];

fn sign(key: &[u8], message: &[u8]) -> Key {
    let mut signature = Key::default();
    signature
        .copy_from_slice(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message).as_ref());
    signature
}

fn hash(key: &Key) -> digest::Digest {
    digest::digest(&digest::SHA256, key)
}

fn xor(one: Key, other: Key) -> Key {
    std::array::from_fn(|at| one[at] ^ other[at])
}

fn decode_key(text: &str) -> Option<Key> {
    BASE64.decode(text).ok()?.try_into().ok()
}

/// A new nonce.
pub fn nonce() -> String {
    BASE64.encode(rand::random::<[u8; 18]>())
}

/// What Postgres keeps of a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    /// How often the password was hashed.
    pub iterations: u32,
    salt: String,
    stored_key: Key,
    server_key: Key,
}

impl Verifier {
    /// Reads `pg_authid.rolpassword`; `None` if that is of another kind.
    pub fn parse(text: &str) -> Option<Verifier> {
        let (parameters, keys) = text.strip_prefix("SCRAM-SHA-256$")?.split_once('$')?;
        let (iterations, salt) = parameters.split_once(':')?;
        let (stored_key, server_key) = keys.split_once(':')?;
        Some(Verifier {
            iterations: iterations.parse().ok()?,
            salt: BASE64.encode(BASE64.decode(salt).ok()?),
            stored_key: decode_key(stored_key)?,
            server_key: decode_key(server_key)?,
        })
    }

    /// As Postgres would make it with this `salt`.
    pub fn new(password: &[u8], salt: &[u8]) -> Verifier {
        let Keys { client_key, server_key } = Keys::of(password, salt, ITERATIONS);
        let mut stored_key = Key::default();
        stored_key.copy_from_slice(hash(&client_key).as_ref());
        Verifier { iterations: ITERATIONS, salt: BASE64.encode(salt), stored_key, server_key }
    }

    /// Its salt.
    pub fn salt(&self) -> Vec<u8> {
        BASE64.decode(&self.salt).unwrap_or_default()
    }

    /// The keys that follow from `password`, if that is the right one. This takes time in
    /// proportion to [`Verifier::iterations`].
    pub fn keys_for(&self, password: &[u8]) -> Option<Keys> {
        let keys = Keys::of(password, &self.salt(), self.iterations);
        (hash(&keys.client_key).as_ref() == self.stored_key).then_some(keys)
    }

    /// For a role without a password. To a client it looks like any other, and no proof fits it.
    pub fn of_nobody(secret: &str, role: &[u8]) -> Verifier {
        let salt = BASE64.encode(&sign(secret.as_bytes(), role)[..16]);
        Verifier { iterations: ITERATIONS, salt, stored_key: [0; 32], server_key: [0; 32] }
    }
}

impl std::fmt::Display for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [stored, server] = [self.stored_key, self.server_key].map(|key| BASE64.encode(key));
        write!(f, "{MECHANISM}${}:{}${stored}:{server}", self.iterations, self.salt)
    }
}

/// Whether a client can tie its proof to the connection's TLS.
pub enum Binding {
    /// There is no TLS, or no hash is defined for the certificate.
    None,
    /// By this hash of the certificate that was shown (`tls-server-end-point`, RFC 5929).
    Offered(Vec<u8>),
}

impl Binding {
    /// The mechanisms that the client may choose from.
    pub fn mechanisms(&self) -> &'static [&'static str] {
        match self {
            Binding::None => &[MECHANISM],
            Binding::Offered(_) => &[WITH_BINDING, MECHANISM],
        }
    }
}

/// What a correct proof has revealed.
#[derive(Clone, Serialize, Deserialize)]
pub struct Keys {
    client_key: Key,
    server_key: Key,
}

/// Why a client's last message does not log it in.
pub enum Failure {
    /// The password is wrong.
    Password,
    /// The message is.
    Refused(Refusal),
}

/// The server's side of an exchange, after the client's first message.
pub struct Exchange {
    verifier: Verifier,
    /// What the client has to repeat before its proof.
    binding: String,
    nonce: String,
    client_first: String,
    /// The answer to the first message.
    pub server_first: String,
}

fn malformed() -> Refusal {
    violation("malformed SCRAM message")
}

impl Exchange {
    /// Reads the body of a `SASLInitialResponse`.
    pub fn begin(
        verifier: &Verifier,
        binding: &Binding,
        response: &[u8],
        own_nonce: &str,
    ) -> Result<Exchange, Refusal> {
        let end = response.iter().position(|byte| *byte == 0).ok_or_else(malformed)?;
        let (len, first) = response[end + 1..].split_first_chunk().ok_or_else(malformed)?;
        let first = std::str::from_utf8(first).map_err(|_| malformed())?;
        let (flag, client_first) = first.split_once(",,").ok_or_else(malformed)?;
        if u32::from_be_bytes(*len) as usize != first.len() {
            return Err(malformed());
        }

        let mechanism = std::str::from_utf8(&response[..end]).unwrap_or_default();
        let bound_to: &[u8] = match (mechanism, flag, binding) {
            (WITH_BINDING, "p=tls-server-end-point", Binding::Offered(hash)) => hash,
            (MECHANISM, "n", _) | (MECHANISM, "y", Binding::None) => &[],
            // The client can bind, and something has hidden the offer from it.
            (MECHANISM, "y", _) => {
                return Err(Refusal::new("28000", "SCRAM channel binding negotiation error"));
            }
            _ => {
                return Err(violation(
                    "the client has chosen a SASL mechanism that is not offered",
                ));
            }
        };

        // As in Postgres, the user of the start-up packet counts.
        let mut attributes = client_first.split(',');
        let has_user = attributes.next().is_some_and(|user| user.starts_with("n="));
        let nonce = attributes.next().and_then(|nonce| nonce.strip_prefix("r="));
        let nonce =
            nonce.filter(|nonce| has_user && nonce.bytes().all(|one| one.is_ascii_graphic()));
        let nonce = format!("r={}{own_nonce}", nonce.ok_or_else(malformed)?);
        Ok(Exchange {
            server_first: format!("{nonce},s={},i={}", verifier.salt, verifier.iterations),
            binding: format!("c={}", BASE64.encode([flag.as_bytes(), b",,", bound_to].concat())),
            verifier: verifier.clone(),
            client_first: client_first.into(),
            nonce,
        })
    }

    /// Checks the client's last message. Returns the server's, and the keys.
    pub fn finish(&self, message: &[u8]) -> Result<(String, Keys), Failure> {
        let malformed = || Failure::Refused(malformed());
        let message = std::str::from_utf8(message).map_err(|_| malformed())?;
        let (client_final, proof) = message.rsplit_once(",p=").ok_or_else(malformed)?;
        let proof = decode_key(proof).ok_or_else(malformed)?;

        let mut attributes = client_final.split(',');
        if attributes.next() != Some(&self.binding) {
            let refusal = Refusal::new("28000", "SCRAM channel binding check failed");
            let hint = "Something between the client and Varve ends TLS";
            return Err(Failure::Refused(refusal.with_hint(hint)));
        }
        if attributes.next() != Some(&self.nonce) {
            return Err(malformed());
        }

        let Verifier { stored_key, server_key, .. } = self.verifier;
        let transcript = format!("{},{},{client_final}", self.client_first, self.server_first);
        let client_key = xor(proof, sign(&stored_key, transcript.as_bytes()));
        // The time of this comparison tells only about a hash of what the client cannot choose.
        if hash(&client_key).as_ref() != stored_key {
            return Err(Failure::Password);
        }
        let signature = BASE64.encode(sign(&server_key, transcript.as_bytes()));
        Ok((format!("v={signature}"), Keys { client_key, server_key }))
    }
}

impl Keys {
    fn of(password: &[u8], salt: &[u8], iterations: u32) -> Keys {
        // As in Postgres, a password that cannot be normalized counts as it is.
        let text = std::str::from_utf8(password).ok();
        let normalized = text.and_then(|text| stringprep::saslprep(text).ok());
        let password = normalized.as_ref().map_or(password, |text| text.as_bytes());

        let mut salted = Key::default();
        let iterations = NonZeroU32::new(iterations);
        let iterations = iterations.unwrap_or(NonZeroU32::MIN);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, password, &mut salted);
        Keys { client_key: sign(&salted, b"Client Key"), server_key: sign(&salted, b"Server Key") }
    }

    /// The body of the `SASLInitialResponse` to Postgres.
    pub fn first_message(nonce: &str) -> Vec<u8> {
        let first = format!("n,,n=,r={nonce}");
        [MECHANISM.as_bytes(), &[0], &(first.len() as u32).to_be_bytes(), first.as_bytes()].concat()
    }

    /// The proof for Postgres, and the answer by which Postgres must prove itself in turn.
    pub fn last_message(&self, nonce: &str, server_first: &[u8]) -> Option<(String, String)> {
        let server_first = std::str::from_utf8(server_first).ok()?;
        let both = server_first.split(',').next()?;
        both.strip_prefix("r=")?.strip_prefix(nonce)?;

        let client_final = format!("c=biws,{both}");
        let transcript = format!("n=,r={nonce},{server_first},{client_final}");
        let proof =
            xor(self.client_key, sign(hash(&self.client_key).as_ref(), transcript.as_bytes()));
        let signature = sign(&self.server_key, transcript.as_bytes());
        Some((
            format!("{client_final},p={}", BASE64.encode(proof)),
            format!("v={}", BASE64.encode(signature)),
        ))
    }
}

#[cfg(test)]
mod tests {
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};

    use super::*;

    fn verifier() -> Verifier {
        Verifier::parse(&postgres_protocol::password::scram_sha_256(b"right")).unwrap()
    }

    /// A login by the library's client.
    fn log_in(
        verifier: &Verifier,
        offer: &Binding,
        (mechanism, binding): (&str, ChannelBinding),
        password: &str,
    ) -> Result<Keys, String> {
        let mut client = ScramSha256::new(password.as_bytes(), binding);
        let len = (client.message().len() as u32).to_be_bytes();
        let first = [mechanism.as_bytes(), &[0], &len, client.message()].concat();
        let exchange = Exchange::begin(verifier, offer, &first, "own").map_err(|no| no.message)?;

        client.update(exchange.server_first.as_bytes()).unwrap();
        let (last, keys) = exchange.finish(client.message()).map_err(|failure| match failure {
            Failure::Password => "password".to_owned(),
            Failure::Refused(refusal) => refusal.message,
        })?;
        client.finish(last.as_bytes()).unwrap();
        Ok(keys)
    }

    #[test]
    fn a_proof_reveals_keys_that_log_in_to_a_server_with_the_same_verifier_only() {
        let own = verifier();
        let plain = || (MECHANISM, ChannelBinding::unsupported());
        let keys = log_in(&own, &Binding::None, plain(), "right").unwrap();

        for (server, is_same) in [(&own, true), (&verifier(), false)] {
            let first = Keys::first_message("abc");
            let exchange = Exchange::begin(server, &Binding::None, &first, "def").unwrap();
            let (proof, wanted) =
                keys.last_message("abc", exchange.server_first.as_bytes()).unwrap();
            let answer = exchange.finish(proof.as_bytes()).ok().map(|(answer, _)| answer);
            assert_eq!(answer, is_same.then_some(wanted));
        }

        for verifier in [own, Verifier::of_nobody("secret", b"role")] {
            let refused = log_in(&verifier, &Binding::None, plain(), "wrong");
            assert_eq!(refused.err().unwrap(), "password");
        }
    }

    /// Hazard H-N20.
    #[test]
    fn a_binding_to_another_certificate_and_a_hidden_offer_are_noticed() {
        let verifier = verifier();
        let offer = Binding::Offered(vec![1; 32]);
        let refusal = |client| log_in(&verifier, &offer, client, "right").err();
        let bound_to = |byte| (WITH_BINDING, ChannelBinding::tls_server_end_point(vec![byte; 32]));

        assert_eq!(refusal(bound_to(1)), None);
        assert!(refusal(bound_to(2)).unwrap().contains("check failed"));
        assert!(
            refusal((MECHANISM, ChannelBinding::unrequested())).unwrap().contains("negotiation")
        );
        assert!(log_in(&verifier, &Binding::None, bound_to(1), "right").is_err());
    }
}
