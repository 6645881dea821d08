//! The server's side of the Postgres protocol: enough for `psql`, a stock walreceiver and our own
//! clients.
//!
//! The password is a token (see [`crate::auth`]). Encryption requests are declined with `N`, as
//! Postgres without certificates does.

use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf, WriteHalf};
use tokio::time::timeout;
use types::TimelineId;

use crate::auth::{AuthError, Claims, Verifier};
use crate::frame::{Message, MessageReader, MessageWriter, WireError, take_string};
use crate::listener::Accepted;
use crate::socket::Socket;

const PROTOCOL_3: u32 = 3 << 16;
const SSL_REQUEST: u32 = 80_877_103;
const GSSENC_REQUEST: u32 = 80_877_104;
const CANCEL_REQUEST: u32 = 80_877_102;

/// How long a client has to present its token, once connected. An honest client needs a few
/// milliseconds, but a busy machine is no reason to turn it away.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Column types that our answers use, by Postgres's oid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum ColumnType {
    /// `text`
    Text = 25,
    /// `int8`
    Int8 = 20,
    /// `int4`
    Int4 = 23,
    /// `bytea`
    Bytea = 17,
}

/// Who connected, and how.
#[derive(Clone, Debug)]
pub struct Startup {
    /// What the token says.
    pub claims: Claims,
    /// The start-up packet's parameters: `user`, `application_name`, `replication`, `options`…
    pub parameters: Vec<(String, String)>,
}

impl Startup {
    /// A start-up parameter.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The timeline that this connection is about: the token's own, else `timeline_id=` in the
    /// parameter `options`, else the user name. Stock clients can set each of these in a connection
    /// string. The token has been checked to cover it.
    pub fn timeline_id(&self) -> Result<TimelineId, AuthError> {
        let named = self
            .parameter("options")
            .and_then(|options| options.split_once("timeline_id="))
            .map(|(_, rest)| rest);
        let named = named
            .map(|rest| rest.split_whitespace().next().unwrap_or_default())
            .or_else(|| self.parameter("user"));

        let id = match self.claims.timeline_id {
            Some(own) => own,
            None => {
                named.and_then(|text| text.parse().ok()).ok_or_else(|| AuthError::NotCovered {
                    sub: self.claims.sub.clone(),
                    what: "a connection without a timeline: connect with options='timeline_id=...'"
                        .into(),
                })?
            }
        };

        self.claims.require_timeline(id)?;
        Ok(id)
    }
}

/// What a client sends once it is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientMessage {
    /// A simple query, without the trailing zero.
    Query(String),
    /// One CopyData body.
    CopyData(Bytes),
    /// The client ended its side of a copy.
    CopyDone,
    /// The client broke off a copy, with its reason.
    CopyFail(String),
    /// The client says goodbye.
    Terminate,
}

/// An authenticated connection.
pub struct Server<S> {
    reader: MessageReader<ReadHalf<S>>,
    writer: MessageWriter<WriteHalf<S>>,
}

/// The receiving half during CopyBoth.
pub struct CopyReader<S>(pub(crate) MessageReader<ReadHalf<S>>);

/// What a client's message says.
pub(crate) fn decode(message: Message) -> Result<ClientMessage, WireError> {
    let mut body = message.body;
    match message.tag {
        b'Q' => Ok(ClientMessage::Query(take_string(&mut body)?)),
        b'd' => Ok(ClientMessage::CopyData(body)),
        b'c' => Ok(ClientMessage::CopyDone),
        b'f' => Ok(ClientMessage::CopyFail(take_string(&mut body)?)),
        b'X' => Ok(ClientMessage::Terminate),
        tag => Err(WireError::Protocol(format!(
            "message '{}' is not supported here: only simple queries are",
            tag.escape_ascii()
        ))),
    }
}

impl Server<Socket> {
    /// [`Server::accept`] for a connection of a [`Listener`](crate::listener::Listener). The
    /// listener may evict a connection that has not logged in yet, to make room for a newer one.
    pub async fn log_in(
        accepted: Accepted,
        verifier: &Verifier,
    ) -> Result<Option<(Server<Socket>, Startup)>, WireError> {
        let opening = timeout(AUTHENTICATION_TIMEOUT, accepted.open());
        let (socket, login) = match opening.await.map_err(io::Error::from)? {
            // The caller has left meanwhile.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            opened => opened?,
        };

        let outcome = login.unless_evicted(Server::accept(socket, verifier)).await;
        outcome.unwrap_or_else(|| Err(WireError::protocol(crate::listener::EVICTED)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    /// Carries out start-up and authentication; `None` if the peer left or only sent a cancel
    /// request.
    ///
    /// A failure has been reported to the client when this returns. Until the token is known to be
    /// good, the client gets little time and memory.
    pub async fn accept(
        stream: S,
        verifier: &Verifier,
    ) -> Result<Option<(Server<S>, Startup)>, WireError> {
        let late = |_| {
            WireError::protocol(format!(
                "no token after {} seconds",
                AUTHENTICATION_TIMEOUT.as_secs()
            ))
        };

        let (reader, writer) = tokio::io::split(stream);
        let mut server = Server {
            reader: MessageReader::unauthenticated(reader),
            writer: MessageWriter::new(writer),
        };

        let startup = timeout(AUTHENTICATION_TIMEOUT, server.start_up(verifier))
            .await
            .map_err(late)
            .flatten();
        match startup {
            Ok(startup) => {
                server.reader.allow_long_messages();
                Ok(startup.map(|startup| (server, startup)))
            }
            Err(error) => {
                let code = if matches!(error, WireError::Auth(_)) { "28P01" } else { "08P01" };
                // The peer may be gone, or not listen; the first error is the one to report.
                let _ =
                    timeout(AUTHENTICATION_TIMEOUT, server.fatal(code, &error.to_string())).await;
                Err(error)
            }
        }
    }

    async fn start_up(&mut self, verifier: &Verifier) -> Result<Option<Startup>, WireError> {
        let parameters = loop {
            let Some(mut packet) = self.reader.startup_packet().await? else { return Ok(None) };
            match packet.get_u32() {
                SSL_REQUEST | GSSENC_REQUEST => {
                    self.writer.put_raw(b"N");
                    self.writer.flush().await?;
                }
                CANCEL_REQUEST => return Ok(None),
                PROTOCOL_3..=0x3_ffff => break startup_parameters(packet)?,
                version => {
                    return Err(WireError::Protocol(format!(
                        "protocol version {}.{}",
                        version >> 16,
                        version & 0xffff
                    )));
                }
            }
        };

        self.writer.put(b'R', |out| out.put_u32(3));
        self.writer.flush().await?;
        let token = match self.reader.next().await? {
            None => return Ok(None),
            Some(Message { tag: b'p', mut body }) => take_string(&mut body)?,
            Some(Message { tag: b'X', .. }) => return Ok(None),
            Some(message) => {
                return Err(WireError::Protocol(format!(
                    "'{}' instead of a password",
                    message.tag.escape_ascii()
                )));
            }
        };

        let claims = verifier.verify(&token)?;
        self.writer.put(b'R', |out| out.put_u32(0));

        // Report the oldest major version: Postgres's tools refuse a server that is newer than they
        // are, and physical replication is the same in all versions.
        for (name, value) in [
            ("server_version", "15.0"),
            ("client_encoding", "UTF8"),
            ("integer_datetimes", "on"),
            ("standard_conforming_strings", "on"),
        ] {
            self.writer.put(b'S', |out| {
                out.put_slice(name.as_bytes());
                out.put_u8(0);
                out.put_slice(value.as_bytes());
                out.put_u8(0);
            });
        }

        self.ready().await?;
        Ok(Some(Startup { claims, parameters }))
    }

    /// The next thing that the client says; `None` if it is gone.
    pub async fn next(&mut self) -> Result<Option<ClientMessage>, WireError> {
        self.reader.next().await?.map(decode).transpose()
    }

    /// Says that the next query may come.
    pub async fn ready(&mut self) -> Result<(), WireError> {
        self.writer.put(b'Z', |out| out.put_u8(b'I'));
        Ok(self.writer.flush().await?)
    }

    /// Answers a query with a table and ends it with `tag`, for example `SELECT 1`.
    pub async fn rows(
        &mut self,
        columns: &[(&str, ColumnType)],
        rows: &[Vec<Option<String>>],
        tag: &str,
    ) -> Result<(), WireError> {
        self.writer.put(b'T', |out| {
            out.put_u16(columns.len() as u16);
            for (name, kind) in columns {
                out.put_slice(name.as_bytes());
                out.put_u8(0);
                out.put_u32(0);
                out.put_u16(0);
                out.put_u32(*kind as u32);
                out.put_i16(-1);
                out.put_i32(-1);
                out.put_u16(0);
            }
        });

        for row in rows {
            self.writer.put(b'D', |out| {
                out.put_u16(row.len() as u16);
                for value in row {
                    match value {
                        None => out.put_i32(-1),
                        Some(text) => {
                            out.put_u32(text.len() as u32);
                            out.put_slice(text.as_bytes());
                        }
                    }
                }
            });
        }

        self.complete(tag).await
    }

    /// Ends a command without rows, and says that the next may come.
    pub async fn complete(&mut self, tag: &str) -> Result<(), WireError> {
        self.writer.put(b'C', |out| {
            out.put_slice(tag.as_bytes());
            out.put_u8(0);
        });
        self.ready().await
    }

    /// Refuses a command and says that the next may come. `code` is an SQLSTATE.
    pub async fn error(&mut self, code: &str, message: &str) -> Result<(), WireError> {
        put_error(&mut self.writer, "ERROR", code, message);
        self.ready().await
    }

    async fn fatal(&mut self, code: &str, message: &str) -> Result<(), WireError> {
        put_error(&mut self.writer, "FATAL", code, message);
        Ok(self.writer.flush().await?)
    }

    /// Enters CopyBoth and gives out both directions.
    pub async fn copy_both(
        mut self,
    ) -> Result<(CopyReader<S>, MessageWriter<WriteHalf<S>>), WireError> {
        self.writer.put(b'W', |out| {
            out.put_u8(0);
            out.put_u16(0);
        });
        self.writer.flush().await?;
        Ok((CopyReader(self.reader), self.writer))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> CopyReader<S> {
    /// The next message; `None` if the client is gone. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<ClientMessage>, WireError> {
        self.0.next().await?.map(decode).transpose()
    }

    /// Puts a connection together again whose copy has ended on both sides.
    pub fn rejoin(self, writer: MessageWriter<WriteHalf<S>>) -> Server<S> {
        Server { reader: self.0, writer }
    }
}

/// Queues an ErrorResponse; inside CopyBoth this ends the copy.
pub fn put_error<W: AsyncWrite + Unpin>(
    writer: &mut MessageWriter<W>,
    severity: &str,
    code: &str,
    message: &str,
) {
    writer.put(b'E', |out| {
        for (field, value) in [(b'S', severity), (b'V', severity), (b'C', code), (b'M', message)] {
            out.put_u8(field);
            out.put_slice(value.replace('\0', " ").as_bytes());
            out.put_u8(0);
        }
        out.put_u8(0);
    });
}

fn startup_parameters(mut packet: Bytes) -> Result<Vec<(String, String)>, WireError> {
    let mut parameters = Vec::new();
    while packet.first().is_some_and(|byte| *byte != 0) {
        parameters.push((take_string(&mut packet)?, take_string(&mut packet)?));
    }
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use types::TenantId;

    use super::*;
    use crate::auth::Issuer;

    const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0x\0\0";

    /// Connects, sends `bytes` and nothing more, and returns why the server gave up.
    async fn login_failure(bytes: &[u8]) -> String {
        let verifier = Issuer::generate().verifier(TenantId([1; 16]));
        let (mut near, far) = tokio::io::duplex(1 << 20);
        let accepting =
            tokio::spawn(async move { Server::accept(far, &verifier).await.map(|_| ()) });

        near.write_all(bytes).await.unwrap();
        let answer = accepting.await.unwrap().unwrap_err().to_string();

        let mut told = Vec::new();
        near.read_to_end(&mut told).await.unwrap();
        assert!(String::from_utf8_lossy(&told).contains(&answer), "the client is told why");
        answer
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_get_little_time_and_memory() {
        assert!(
            login_failure(&[STARTUP, b"p\0\x10\0\0", &[b'x'; 1000]].concat())
                .await
                .contains("1048576 bytes")
        );
        for silent in [&b""[..], &STARTUP[..9], STARTUP, &[STARTUP, b"p\0\0\x10\0ey"].concat()] {
            assert!(login_failure(silent).await.contains("no token"), "{silent:?}");
        }
    }
}
