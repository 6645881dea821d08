//! The first packet of a connection (PostgreSQL documentation, "Frontend/Backend Protocol").
//!
//! Names and values stay bytes: at this point a connection has no encoding.

use serde::{Deserialize, Serialize};
use wire::proxy::Refusal;

const VERSION_3: u32 = 3 << 16;
const CANCEL: u32 = 80_877_102;
const TLS: u32 = 80_877_103;
const GSS_ENCRYPTION: u32 = 80_877_104;
/// What the names of the protocol's own options begin with.
const EXTENSION_PREFIX: &[u8] = b"_pq_.";

/// Options of libpq in printed connection strings. asyncpg takes them for settings of the server.
const CLIENT_OPTIONS: [&[u8]; 2] = [b"connect_timeout", b"channel_binding"];

/// A backend's process id and secret, as it has told them to its client.
pub type CancelKey = [u8; 8];

/// What a client can begin with.
#[derive(Debug, PartialEq, Eq)]
pub enum Packet {
    /// It asks for TLS.
    Tls,
    /// It asks for encryption by GSSAPI.
    GssEncryption,
    /// It wants the statement of another connection cancelled.
    Cancel(CancelKey),
    /// It wants a session.
    Startup(Startup),
}

/// What a client wants of its session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Startup {
    /// Each name once, in the client's order.
    pub parameters: Vec<(Vec<u8>, Vec<u8>)>,
    /// Present if it has asked for more than protocol 3.0: the options that it does not get.
    pub declined: Option<Vec<Vec<u8>>>,
}

/// A client does not follow the protocol.
pub fn violation(what: impl Into<String>) -> Refusal {
    Refusal::new("08P01", what)
}

impl Packet {
    /// Reads a packet without its length.
    pub fn parse(packet: &[u8]) -> Result<Packet, Refusal> {
        let (code, rest) = packet
            .split_first_chunk()
            .ok_or_else(|| violation("the start-up packet is cut off"))?;
        match (u32::from_be_bytes(*code), rest) {
            (TLS, []) => Ok(Packet::Tls),
            (GSS_ENCRYPTION, []) => Ok(Packet::GssEncryption),
            (CANCEL, key) => key
                .try_into()
                .map(Packet::Cancel)
                .map_err(|_| violation("not a cancel key of ours")),
            (version, _) if version >> 16 == 3 => {
                Startup::parse(version, rest).map(Packet::Startup)
            }
            (version, _) => {
                let major = version >> 16;
                let minor = version & 0xffff;
                let message = format!("unsupported frontend protocol {major}.{minor}: use 3.0");
                Err(Refusal::new("0A000", message))
            }
        }
    }
}

/// The whole packet that cancels the statement of a backend.
pub fn cancel_packet(key: CancelKey) -> Vec<u8> {
    [&16_u32.to_be_bytes()[..], &CANCEL.to_be_bytes(), &key].concat()
}

/// Whether `bytes` are one whole request to cancel a statement, or to begin encryption.
pub fn is_special_request(bytes: &[u8]) -> bool {
    let rest = bytes.strip_prefix(&(bytes.len() as u32).to_be_bytes());
    let code = rest.and_then(|rest| rest.first_chunk()).map(|code| u32::from_be_bytes(*code));
    matches!(code, Some(CANCEL | TLS | GSS_ENCRYPTION))
}

impl Startup {
    fn parse(version: u32, body: &[u8]) -> Result<Startup, Refusal> {
        let malformed = || violation("the start-up packet is malformed");
        let declined = (version != VERSION_3).then(Vec::new);
        let mut startup = Startup { parameters: vec![], declined };

        let mut fields = body.split(|byte| *byte == 0);
        while let Some(name) = fields.next().filter(|name| !name.is_empty()) {
            let value = fields.next().ok_or_else(malformed)?;
            if name.starts_with(EXTENSION_PREFIX) {
                startup.declined.get_or_insert_default().push(name.to_vec());
            } else if !CLIENT_OPTIONS.contains(&name) {
                // As in Postgres, the last one counts. Postgres never sees the others.
                startup.set(name, value.to_vec());
            }
        }
        if !fields.map(<[u8]>::len).eq([0]) {
            return Err(malformed());
        }

        if startup.user().is_empty() {
            return Err(Refusal::new("28000", "no user name is specified in the start-up packet"));
        }
        Ok(startup)
    }

    /// The value of a parameter; empty if there is none.
    pub fn get(&self, name: &[u8]) -> &[u8] {
        self.parameters.iter().find(|(own, _)| own == name).map_or(&[], |(_, value)| value)
    }

    /// Gives a parameter this value.
    pub fn set(&mut self, name: &[u8], value: Vec<u8>) {
        self.remove(name);
        self.parameters.push((name.to_vec(), value));
    }

    /// Takes a parameter out.
    pub fn remove(&mut self, name: &[u8]) {
        self.parameters.retain(|(own, _)| own != name);
    }

    /// The role that logs in.
    pub fn user(&self) -> &[u8] {
        self.get(b"user")
    }

    /// The database, which is named after the user by default.
    pub fn database(&self) -> &[u8] {
        Some(self.get(b"database")).filter(|name| !name.is_empty()).unwrap_or(self.user())
    }

    /// Whether it asks for a walsender of either kind.
    pub fn is_replication(&self) -> bool {
        let value = self.get(b"replication").to_ascii_lowercase();
        !matches!(value[..], [] | [b'f' | b'n' | b'0', ..] | [b'o', b'f', ..])
    }

    /// The whole packet, for protocol 3.0.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = VERSION_3.to_be_bytes().to_vec();
        for (name, value) in &self.parameters {
            body.extend([name, &[0][..], value, &[0]].concat());
        }
        [&(body.len() as u32 + 5).to_be_bytes()[..], &body, &[0]].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn startup(packet: &[u8]) -> Result<Startup, String> {
        match Packet::parse(packet) {
            Ok(Packet::Startup(startup)) => Ok(startup),
            other => Err(format!("{other:?}")),
        }
    }

    #[test]
    fn postgres_sees_the_same_user_as_the_proxy() {
        let twice = startup(b"\0\x03\0\0user\0one\0user\0two\0\0").unwrap();
        assert_eq!((twice.user(), twice.database()), (&b"two"[..], &b"two"[..]));
        assert_eq!(twice.encode(), b"\0\0\0\x12\0\x03\0\0user\0two\0\0");
    }

    #[test]
    fn a_newer_protocol_and_its_options_are_declined() {
        let newer = startup(b"\0\x03\0\x02user\0u\0_pq_.x\0y\0\0").unwrap();
        assert_eq!((newer.parameters.len(), newer.declined), (1, Some(vec![b"_pq_.x".to_vec()])));
        assert!(startup(b"\0\x02\0\0user\0u\0\0").unwrap_err().contains("protocol 2.0"));
    }

    #[test]
    fn packets_that_end_early_or_late_are_refused() {
        for body in [&b""[..], b"user", b"user\0u", b"user\0u\0", b"user\0u\0\0x", b"\0"] {
            assert!(startup(&[b"\0\x03\0\0", body].concat()).is_err(), "{body:?}");
        }
    }
}
