//! The client's side of the Postgres protocol, for what `tokio-postgres` does not offer:
//! replication connections and CopyBoth.

use std::fmt;
use std::io;
use std::path::PathBuf;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UnixStream};

use crate::direct;
use crate::frame::{Message, MessageReader, MessageWriter, WireError, take_string};
use crate::socket::Transport;
use crate::tcp::make_responsive;

pub use crate::socket::{Stream, connect_unix};

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// `host:port`
    Tcp(String),
    /// The socket file itself, for example `/run/x/.s.PGSQL.5432`.
    Unix(PathBuf),
    /// The socket file of a role, or of a node that may give a [direct connection](crate::direct)
    /// to it.
    Role(PathBuf),
}

impl Address {
    /// A new connection, on which nothing has been sent yet.
    pub async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let connected = match self {
            Address::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                make_responsive(&stream)?;
                return Ok(Box::new(stream));
            }
            Address::Unix(path) => {
                connect_unix(path).await.map(|unix| Transport::Unix(unix).into())
            }
            Address::Role(path) => direct::connect(path).await,
        };

        match connected {
            // A server removes its socket file when it exits, so treat a missing file as a closed
            // port.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(io::Error::from_raw_os_error(libc::ECONNREFUSED))
            }
            connected => Ok(Box::new(connected?)),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => f.write_str(address),
            Address::Unix(path) | Address::Role(path) => write!(f, "{}", path.display()),
        }
    }
}

/// One row of a simple query's answer: text values.
pub type Row = Vec<Option<String>>;

/// One of the answers to a command.
pub enum Answer {
    /// A row of some result.
    Row(Row),
    /// The server begins to send a copy.
    CopyOut,
    /// A message of that copy.
    CopyData(Bytes),
    /// The command has ended.
    Ready,
}

/// A connection that is ready for a query.
pub struct Client {
    reader: MessageReader<ReadHalf<Box<dyn Stream>>>,
    writer: MessageWriter<WriteHalf<Box<dyn Stream>>>,
    announced_pid: Option<u32>,
}

/// The receiving half during CopyBoth.
pub struct CopyReader(MessageReader<ReadHalf<Box<dyn Stream>>>);
/// The sending half during CopyBoth: queue with [`MessageWriter::copy_data`], then flush.
pub type CopyWriter = MessageWriter<WriteHalf<Box<dyn Stream>>>;

impl Client {
    /// Connects, and authenticates with `password` if the server asks for one (in clear text: our
    /// own servers do).
    ///
    /// `parameters` go into the start-up packet: at least `user`; `replication=true` for a physical
    /// replication connection.
    pub async fn connect(
        address: &Address,
        parameters: &[(&str, &str)],
        password: &str,
    ) -> Result<Client, WireError> {
        Client::start_up(address.connect().await?, parameters, password).await
    }

    /// As [`Client::connect`], over a stream that is connected already.
    pub async fn start_up(
        stream: Box<dyn Stream>,
        parameters: &[(&str, &str)],
        password: &str,
    ) -> Result<Client, WireError> {
        let answer = |kind, _| match kind {
            0 => Ok(None),
            3 => Ok(Some([password.as_bytes(), &[0]].concat().into())),
            _ => Err(WireError::Protocol(format!(
                "the server asks for authentication of kind {kind}"
            ))),
        };
        Client::start_up_with(stream, parameters, answer).await
    }

    /// The same for any method of authentication. `answer` gets the kind and the data of each of
    /// the server's requests, also of the one that says that all is well.
    pub async fn start_up_with(
        stream: Box<dyn Stream>,
        parameters: &[(&str, &str)],
        mut answer: impl FnMut(u32, Bytes) -> Result<Option<Bytes>, WireError>,
    ) -> Result<Client, WireError> {
        let (reader, writer) = tokio::io::split(stream);
        let mut client = Client {
            reader: MessageReader::new(reader),
            writer: MessageWriter::new(writer),
            announced_pid: None,
        };

        // The start-up packet: its length, protocol version 3.0, and the parameters.
        let mut packet = BytesMut::new();
        packet.put_u32(0);
        packet.put_u32(3 << 16);
        for (name, value) in parameters {
            packet.put_slice(name.as_bytes());
            packet.put_u8(0);
            packet.put_slice(value.as_bytes());
            packet.put_u8(0);
        }
        packet.put_u8(0);
        let len = packet.len() as u32;
        packet[..4].copy_from_slice(&len.to_be_bytes());

        client.writer.put_raw(&packet);
        client.writer.flush().await?;

        loop {
            let mut message = client.expect().await?;
            match message.tag {
                b'R' if message.body.len() >= 4 => {
                    if let Some(answer) = answer(message.body.get_u32(), message.body)? {
                        client.writer.put(b'p', |out| out.put_slice(&answer));
                        client.writer.flush().await?;
                    }
                }
                b'Z' => return Ok(client),
                b'K' => client.announced_pid = message.body.try_get_u32().ok(),
                b'S' | b'N' | b'v' => {}
                tag => {
                    return Err(WireError::Protocol(format!(
                        "'{}' during start-up",
                        tag.escape_ascii()
                    )));
                }
            }
        }
    }

    /// The process id that the server has given for cancel requests. Proxies make one up.
    pub const fn announced_pid(&self) -> Option<u32> {
        self.announced_pid
    }

    /// Ends the session, and waits until the server has closed the connection. Postgres has then
    /// freed the session's place, and does not log or count the session as abandoned.
    pub async fn terminate(mut self) {
        self.writer.put(b'X', |_| {});
        if self.writer.flush().await.is_ok() {
            while let Ok(Some(_)) = self.reader.next().await {}
        }
    }

    async fn expect(&mut self) -> Result<Message, WireError> {
        expect(&mut self.reader).await
    }

    fn send_query(&mut self, query: &str) {
        self.writer.put(b'Q', |out| {
            out.put_slice(query.as_bytes());
            out.put_u8(0);
        });
    }

    /// Runs a simple query and returns its rows. After an error of the server's the connection can
    /// be used again.
    pub async fn query(&mut self, query: &str) -> Result<Vec<Row>, WireError> {
        self.send_query(query);
        self.writer.flush().await?;

        let mut rows = Vec::new();
        let mut failure = None;
        loop {
            match self.expect().await {
                Err(error @ WireError::Server { .. }) => failure = Some(error),
                Err(error) => return Err(error),
                Ok(Message { tag: b'D', body }) => rows.push(decode_row(body)?),
                Ok(Message { tag: b'Z', .. }) => return failure.map_or(Ok(rows), Err),
                Ok(Message { tag: b'W' | b'G', .. }) => {
                    return Err(WireError::protocol("the query started a copy"));
                }
                Ok(_) => {}
            }
        }
    }

    /// Runs any number of statements as one simple query, and ignores their rows. Each statement
    /// that succeeds adds 1 to `completed`.
    pub async fn run_script(
        &mut self,
        script: &str,
        completed: &mut usize,
    ) -> Result<(), WireError> {
        self.send(script).await?;
        loop {
            match self.expect().await?.tag {
                b'C' => *completed += 1,
                b'Z' => return Ok(()),
                b'W' | b'G' => return Err(WireError::protocol("the query started a copy")),
                _ => {}
            }
        }
    }

    /// Sends a command whose answers the caller reads one by one.
    pub async fn send(&mut self, command: &str) -> Result<(), WireError> {
        self.send_query(command);
        Ok(self.writer.flush().await?)
    }

    /// Reads up to `len` bytes of answers at a time, for a long copy.
    pub fn reserve(&mut self, len: usize) {
        self.reader.reserve(len);
    }

    /// The next answer to that command.
    pub async fn answer(&mut self) -> Result<Answer, WireError> {
        loop {
            let Message { tag, body } = self.expect().await?;
            return Ok(match tag {
                b'D' => Answer::Row(decode_row(body)?),
                b'H' => Answer::CopyOut,
                b'd' => Answer::CopyData(body),
                b'Z' => Answer::Ready,
                _ => continue,
            });
        }
    }

    /// Sends a command that the server answers by entering CopyBoth.
    pub async fn copy_both(mut self, command: &str) -> Result<(CopyReader, CopyWriter), WireError> {
        self.send_query(command);
        self.writer.flush().await?;

        loop {
            match self.expect().await? {
                Message { tag: b'W', .. } => return Ok((CopyReader(self.reader), self.writer)),
                Message { tag: b'N' | b'S', .. } => {}
                message => {
                    return Err(WireError::Protocol(format!(
                        "'{}' instead of CopyBoth",
                        message.tag.escape_ascii()
                    )));
                }
            }
        }
    }
}

impl CopyReader {
    /// See [`MessageReader::read_ahead`].
    pub async fn read_ahead(&mut self, len: usize) {
        self.0.read_ahead(len).await;
    }

    /// The next CopyData body; `None` once the server has said that the copy is over. A connection
    /// that just ends is an error, since more may have been to come. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, WireError> {
        loop {
            let message = self.0.next().await?.ok_or_else(|| {
                io::Error::new(io::ErrorKind::UnexpectedEof, "closed in the middle of a copy")
            })?;
            match message.tag {
                b'd' => return Ok(Some(message.body)),
                b'c' | b'C' | b'Z' => return Ok(None),
                b'E' => return Err(server_error(message.body)),
                b'N' | b'S' => {}
                tag => {
                    return Err(WireError::Protocol(format!(
                        "'{}' during a copy",
                        tag.escape_ascii()
                    )));
                }
            }
        }
    }
}

/// Shows whether a Postgres begins new sessions, by asking it for TLS. It answers with one byte
/// from a new process, before it looks at any limit or password, and does not log that the client
/// leaves afterwards.
pub async fn ask_for_tls(socket: &mut UnixStream) -> io::Result<u8> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    socket.write_all(&[0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f]).await?;
    socket.read_u8().await
}

/// The next message, which must come. An error message from the server is an error.
async fn expect<R: AsyncRead + Unpin>(reader: &mut MessageReader<R>) -> Result<Message, WireError> {
    match reader.next().await? {
        Some(Message { tag: b'E', body }) => Err(server_error(body)),
        Some(message) => Ok(message),
        None => Err(WireError::Io(std::io::ErrorKind::UnexpectedEof.into())),
    }
}

fn server_error(mut body: Bytes) -> WireError {
    let mut code = String::new();
    let mut message = String::from("an error without a message");
    let mut detail = None;
    let mut position = None;

    while body.first().is_some_and(|field| *field != 0) {
        let field = body.get_u8();
        match take_string(&mut body) {
            Ok(value) if field == b'C' => code = value,
            Ok(value) if field == b'M' => message = value,
            Ok(value) if field == b'D' => detail = Some(value),
            Ok(value) if field == b'P' => position = value.parse().ok(),
            Ok(_) => {}
            Err(error) => return error,
        }
    }

    WireError::Server { code, message, detail, position }
}

fn decode_row(mut body: Bytes) -> Result<Row, WireError> {
    let short = || WireError::protocol("a row that ends early");
    if body.len() < 2 {
        return Err(short());
    }

    let columns = body.get_u16();
    let mut row = Vec::new();
    for _ in 0..columns {
        if body.len() < 4 {
            return Err(short());
        }
        row.push(match body.get_i32() {
            ..0 => None,
            len if len as usize <= body.len() => {
                let value = body.split_to(len as usize).to_vec();
                Some(
                    String::from_utf8(value)
                        .map_err(|_| WireError::protocol("a value that is not UTF-8"))?,
                )
            }
            _ => return Err(short()),
        });
    }

    Ok(row)
}

#[cfg(test)]
mod tests {
    use types::{TenantId, TimelineId};

    use super::*;
    use crate::auth::{Issuer, Scope};
    use crate::server::{ClientMessage, ColumnType, Server};

    const TENANT: TenantId = TenantId([1; 16]);

    #[tokio::test]
    async fn client_and_server_understand_each_other() {
        let issuer = Issuer::generate();
        let token = issuer.issue("test", Scope::Compute, TENANT, Some(TimelineId([2; 16])), 60);
        let verifier = issuer.verifier(TENANT);
        let (near, far) = tokio::io::duplex(1 << 16);
        let serving = tokio::spawn(async move {
            let (mut server, startup) = Server::accept(far, &verifier).await.unwrap().unwrap();
            assert_eq!(startup.timeline_id().unwrap(), TimelineId([2; 16]));

            assert_eq!(server.next().await.unwrap(), Some(ClientMessage::Query("bad".into())));
            server.error("42601", "no such command").await.unwrap();
            assert_eq!(server.next().await.unwrap(), Some(ClientMessage::Query("good".into())));

            server
                .rows(
                    &[("a", ColumnType::Text), ("b", ColumnType::Int8)],
                    &[vec![Some("x".into()), None]],
                    "SELECT 1",
                )
                .await
                .unwrap();

            assert_eq!(server.next().await.unwrap(), Some(ClientMessage::Query("COPY".into())));
            let (mut reader, mut writer) = server.copy_both().await.unwrap();
            assert_eq!(
                reader.next().await.unwrap(),
                Some(ClientMessage::CopyData(Bytes::from_static(b"ping")))
            );
            writer.copy_data(b"pong");
            writer.flush().await.unwrap();
        });

        let mut client = Client::start_up(Box::new(near), &[("user", "x")], &token).await.unwrap();
        std::assert_matches!(client.query("bad").await,
            Err(WireError::Server { code, .. }) if code == "42601");

        assert_eq!(client.query("good").await.unwrap(), vec![vec![Some("x".to_owned()), None]]);

        let (mut reader, mut writer) = client.copy_both("COPY").await.unwrap();
        writer.copy_data(b"ping");
        writer.flush().await.unwrap();
        assert_eq!(reader.next().await.unwrap(), Some(Bytes::from_static(b"pong")));

        serving.await.unwrap();
        std::assert_matches!(
            reader.next().await,
            Err(WireError::Io(_)),
            "nobody said that the copy is over"
        );
    }

    #[tokio::test]
    async fn links_lead_to_no_other_socket() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let link = dir.path().join("link");
        let _listener = tokio::net::UnixListener::bind(&socket).unwrap();
        std::os::unix::fs::symlink(&socket, &link).unwrap();

        connect_unix(&socket).await.unwrap();
        assert!(connect_unix(&link).await.is_err());
    }

    #[tokio::test]
    async fn a_wrong_token_gets_a_reason() {
        let verifier = Issuer::generate().verifier(TENANT);
        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move { Server::accept(far, &verifier).await.map(|_| ()) });

        let answer = Client::start_up(Box::new(near), &[("user", "x")], "wrong").await;
        assert!(matches!(answer, Err(WireError::Server { code, .. }) if code == "28P01"));
    }
}
