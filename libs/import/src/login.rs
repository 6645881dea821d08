//! Answers a source's requests for authentication, as far as the address allows them. No IO.

use bytes::Bytes;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use wire::frame::WireError;

use crate::address::{Address, Binding};

/// What a connection runs over.
pub enum Channel {
    /// TCP, which others can read.
    Open,
    /// A Unix socket.
    Socket,
    /// TLS, with the hash of the server's certificate if that has one.
    Tls(Option<Vec<u8>>),
}

/// One login.
pub struct Login<'a> {
    address: &'a Address,
    channel: Channel,
    /// Present until the server has proved that it knows the password.
    scram: Option<ScramSha256>,
    was_asked: bool,
}

fn refuse(reason: &str) -> WireError {
    WireError::Io(std::io::Error::other(reason))
}

impl<'a> Login<'a> {
    /// One that the server has not answered yet.
    pub fn new(address: &'a Address, channel: Channel) -> Self {
        Login { address, channel, scram: None, was_asked: false }
    }

    /// Answers a request for authentication. The numbers are those of the protocol.
    pub fn answer(&mut self, kind: u32, data: &[u8]) -> Result<Option<Bytes>, WireError> {
        let answer = match (kind, &mut self.scram) {
            (0, _) => return self.check_end().map(|()| None),
            (3, None) if matches!(self.channel, Channel::Open) => {
                return Err(refuse("it asks for the password in clear text, without TLS"));
            }
            (3, None) => [self.password_for("password")?, &[0]].concat(),
            (5, None) => {
                let salt = data.try_into().map_err(|_| refuse("its salt is damaged"))?;
                let password = self.password_for("md5")?;
                (md5_hash(self.address.user.as_bytes(), password, salt) + "\0").into_bytes()
            }
            (10, None) => {
                let (mechanism, binding) = self.mechanism(data)?;
                let scram = ScramSha256::new(self.password_for("scram-sha-256")?, binding);
                let first = self.scram.insert(scram).message();
                [mechanism.as_bytes(), &[0], &(first.len() as u32).to_be_bytes(), first].concat()
            }
            (11, Some(scram)) => scram.update(data).map(|()| scram.message().to_vec())?,
            (12, Some(scram)) => {
                scram.finish(data)?;
                self.scram = None;
                return Ok(None);
            }
            _ => return Err(refuse("it asks for a login that Varve lacks: use scram-sha-256")),
        };
        self.was_asked = true;
        Ok(Some(answer.into()))
    }

    /// Fails if the server has let us in with less than the address demands.
    pub fn check_end(&self) -> Result<(), WireError> {
        if self.scram.is_some() {
            return Err(refuse("it has not proved that it knows the password"));
        }
        if self.was_asked { Ok(()) } else { self.check_method("none") }
    }

    fn check_method(&self, method: &str) -> Result<(), WireError> {
        let demand = if !self.address.allows_login(method) {
            "require_auth"
        } else if self.must_bind() && method != "scram-sha-256" {
            "channel_binding=require"
        } else {
            return Ok(());
        };
        Err(refuse(&format!(
            "its method of authentication is '{method}', which {demand} rules out: change that \
             option, or the source's pg_hba.conf"
        )))
    }

    fn password_for(&self, method: &str) -> Result<&'a [u8], WireError> {
        self.check_method(method)?;
        let missing = "it asks for a password: put one into the URL, PGPASSWORD or ~/.pgpass";
        self.address.password.as_deref().map(str::as_bytes).ok_or_else(|| refuse(missing))
    }

    fn must_bind(&self) -> bool {
        self.address.channel_binding == Some(Binding::Require)
    }

    /// Chooses among the mechanisms that the server has `offered`.
    fn mechanism(&self, offered: &[u8]) -> Result<(&'static str, ChannelBinding), WireError> {
        let offers =
            |name: &str| offered.split(|byte| *byte == 0).any(|own| own == name.as_bytes());
        let may_bind = self.address.channel_binding > Some(Binding::Disable);
        let (binding, obstacle) = match (&self.channel, offers(SCRAM_SHA_256_PLUS)) {
            (Channel::Tls(Some(hash)), true) if may_bind => {
                return Ok((
                    SCRAM_SHA_256_PLUS,
                    ChannelBinding::tls_server_end_point(hash.clone()),
                ));
            }
            // From this, a server that has made the offer learns that somebody has removed it.
            (Channel::Tls(_), false) if may_bind => {
                (ChannelBinding::unrequested(), "it does not offer that")
            }
            (Channel::Tls(_), _) => {
                (ChannelBinding::unsupported(), "its certificate is not signed with RSA or ECDSA")
            }
            _ => (ChannelBinding::unsupported(), "the connection has no TLS"),
        };
        if self.must_bind() {
            return Err(refuse(&format!("channel_binding is required, but {obstacle}")));
        }
        if !offers(SCRAM_SHA_256) {
            return Err(refuse("it asks for a login that Varve lacks: use scram-sha-256"));
        }
        Ok((SCRAM_SHA_256, binding))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: &[u8] = b"SCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0";

    #[test]
    fn no_login_is_weaker_than_the_address_demands() {
        for (options, kind, data, expected) in [
            ("", 0, &b""[..], "Ok(None)"),
            ("", 10, BOTH, "n,,"),
            ("channel_binding=prefer", 10, BOTH, "p=tls-server-end-point"),
            ("channel_binding=prefer", 10, b"SCRAM-SHA-256\0\0", "y,,"),
            ("channel_binding=require", 10, b"SCRAM-SHA-256\0\0", "does not offer"),
            ("channel_binding=require", 0, b"", "rules out"),
            ("channel_binding=require", 3, b"", "rules out"),
            ("require_auth=scram-sha-256", 5, b"salt", "rules out"),
            ("require_auth=md5", 0, b"", "rules out"),
            ("require_auth=md5,none", 0, b"", "Ok(None)"),
            ("require_auth=!password", 3, b"", "rules out"),
            ("require_auth=!password", 5, b"salt", "Ok(Some(b\"md5"),
        ] {
            let address = format!("host=a user=b password=c {options}").parse().unwrap();
            let mut login = Login::new(&address, Channel::Tls(Some(vec![1])));
            let answer = format!("{:?}", login.answer(kind, data));
            assert!(answer.contains(expected), "{options}: {answer}");
            assert!(kind != 10 || login.check_end().is_err());
        }
    }
}
