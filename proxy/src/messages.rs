//! Reads and writes single messages of Postgres's protocol. Nothing is read ahead, so a stream can
//! go on with TLS or with plain copying after any of them (hazard H-N24).

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use wire::proxy::Refusal;

/// Reads a length that counts itself, and then the bytes that it announces.
pub async fn read_body(
    stream: &mut (impl AsyncRead + Unpin),
    len_max: usize,
) -> io::Result<Vec<u8>> {
    let len = stream.read_u32().await? as usize;
    if !(4..=len_max).contains(&len) {
        let message = format!("a message announces {len} bytes, and may have {len_max} here");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let mut body = Vec::new();
    stream.take(len as u64 - 4).read_to_end(&mut body).await?;
    if body.len() == len - 4 { Ok(body) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Reads the type and the body of a message.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    len_max: usize,
) -> io::Result<(u8, Vec<u8>)> {
    Ok((stream.read_u8().await?, read_body(stream, len_max).await?))
}

/// Writes `bytes`, and returns when they have left.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// A whole message.
pub fn encode(tag: u8, body: &[u8]) -> Vec<u8> {
    [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

/// The steps of a login, as `Authentication` messages number them.
pub mod step {
    /// `AuthenticationOk`
    pub const DONE: u32 = 0;
    /// `AuthenticationCleartextPassword`
    pub const PASSWORD: u32 = 3;
    /// `AuthenticationSASL`
    pub const OFFER: u32 = 10;
    /// `AuthenticationSASLContinue`
    pub const CONTINUE: u32 = 11;
    /// `AuthenticationSASLFinal`
    pub const FINAL: u32 = 12;
}

/// An `Authentication` message.
pub fn authentication(step: u32, data: &[u8]) -> Vec<u8> {
    encode(b'R', &[&step.to_be_bytes(), data].concat())
}

/// `NegotiateProtocolVersion`: the client gets 3.0, without these options.
pub fn decline(options: &[Vec<u8>]) -> Vec<u8> {
    let mut body = [3 << 16, options.len() as u32].map(u32::to_be_bytes).concat();
    body.extend(options.iter().flat_map(|name| name.iter().chain(&[0])));
    encode(b'v', &body)
}

/// The `ErrorResponse` that ends a connection.
pub fn fatal(Refusal { code, message, hint, .. }: &Refusal) -> Vec<u8> {
    let mut body = format!("SFATAL\0VFATAL\0C{code}\0M{}\0", message.replace('\0', " "));
    body.extend(hint.iter().map(|hint| format!("H{}\0", hint.replace('\0', " "))));
    encode(b'E', (body + "\0").as_bytes())
}

/// Reads the body of an `ErrorResponse` to a login.
pub fn refusal_in(body: &[u8]) -> Refusal {
    let field = |kind: u8| {
        let value = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[kind]));
        value.map(|value| String::from_utf8_lossy(value).into_owned())
    };
    let code = field(b'C').unwrap_or_else(|| Refusal::REJECTED.into());
    Refusal {
        // Postgres is starting or stopping.
        is_temporary: code.starts_with("57P"),
        message: field(b'M').unwrap_or_default(),
        hint: field(b'H').or_else(|| field(b'D')),
        code,
    }
}
