//! The beginning of a connection: a load balancer's header, TLS, and the start-up packet.

use std::net::IpAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use wire::client::Stream;
use wire::frame::STARTUP_LEN_MAX;
use wire::proxy::Refusal;

use super::Stop;
use crate::limits::Group;
use crate::messages;
use crate::parsers::scram::Binding;
use crate::parsers::startup::{CancelKey, Packet, Startup, violation};
use crate::parsers::{endpoint_name, proxy_header};
use crate::places::Waiting;
use crate::reach::Origin;
use crate::shared::Current;
use crate::socket::Socket;
use crate::tls::POSTGRES_PROTOCOL;

/// The first byte of a handshake of TLS. No start-up packet is long enough to begin with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// What TLS may hold of an answer that the client has not taken yet.
const TLS_BUFFER_BYTES: usize = 48 << 10;

/// What is known of a client.
pub struct Client {
    /// The connection until its first byte of Postgres's protocol has arrived.
    socket: Option<TcpStream>,
    /// The connection from then on; absent during a handshake of TLS.
    pub stream: Option<Box<dyn Stream>>,
    /// Where it comes from.
    pub origin: Origin,
    /// The id with which its host name begins.
    pub endpoint_in_host: Option<String>,
    /// Whether the connection is a WebSocket.
    pub is_websocket: bool,
    /// What it may tie its proof to.
    pub binding: Binding,
    /// Its role, its database and its endpoint, for the log.
    pub identity: String,
}

/// What a client has come for.
pub enum Wish {
    /// A session.
    Session(Startup),
    /// The end of another session's statement.
    Cancel(CancelKey),
}

impl std::fmt::Display for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.origin, self.identity)
    }
}

impl Client {
    /// A connection from `address`, of which nothing has been read.
    pub fn new(socket: TcpStream, address: IpAddr) -> Client {
        Client {
            socket: Some(socket),
            stream: None,
            origin: Origin { address: address.to_canonical(), has_tls: false },
            endpoint_in_host: None,
            is_websocket: false,
            binding: Binding::None,
            identity: String::new(),
        }
    }

    /// The connection.
    pub fn stream(&mut self) -> Result<&mut Box<dyn Stream>, Stop> {
        self.stream.as_mut().ok_or(Stop::Gone)
    }

    /// Reads up to the first message of the client's protocol, and returns whether that is HTTP.
    pub async fn greet(&mut self, current: &Current, waiting: &Waiting<'_>) -> Result<bool, Stop> {
        let mut socket = self.socket.take().ok_or(Stop::Gone)?;
        let arrival = self.arrive(&mut socket, current, waiting).await;
        self.stream = Some(Box::new(Socket::new(socket.into_std()?.into())?));
        // A method of HTTP begins with a capital letter, and a start-up packet with zero. Behind a
        // load balancer that is not listed, a client of Postgres begins with "PROXY".
        let first = arrival?;
        if first[0] != TLS_HANDSHAKE {
            return Ok(first[0].is_ascii_uppercase() && first != *b"PR");
        }
        if self.begin_tls(current).await?.as_deref() == Some(POSTGRES_PROTOCOL) {
            return Ok(false);
        }

        let mut stream = BufReader::with_capacity(1, self.stream.take().ok_or(Stop::Gone)?);
        let is_http = stream.fill_buf().await?.first().is_some_and(u8::is_ascii_uppercase);
        self.stream = Some(Box::new(stream));
        // This may be a client of another protocol, which was led here (hazard H-N24).
        let refusal = || violation("direct TLS needs the ALPN protocol \"postgresql\"").into();
        if is_http { Ok(true) } else { Err(refusal()) }
    }

    /// Reads up to the packet that says what the client wants.
    pub async fn read_wish(&mut self, current: &Current) -> Result<Wish, Stop> {
        // One request for each kind of encryption may come first.
        for _ in 0..3 {
            match Packet::parse(&messages::read_body(self.stream()?, STARTUP_LEN_MAX).await?)? {
                Packet::Startup(startup) => return Ok(Wish::Session(startup)),
                Packet::Cancel(key) => return Ok(Wish::Cancel(key)),
                Packet::Tls | Packet::GssEncryption if self.origin.has_tls => break,
                // Nothing was read ahead, so bytes that were sent early can only spoil the
                // handshake.
                Packet::Tls if current.tls.is_some() && !self.is_websocket => {
                    messages::send(self.stream()?, b"S").await?;
                    self.begin_tls(current).await?;
                }
                Packet::Tls | Packet::GssEncryption => messages::send(self.stream()?, b"N").await?,
            }
        }
        Err(violation("encryption was asked for twice").into())
    }

    /// Finds the client's address, takes its places, and returns its first bytes, which stay
    /// unread.
    async fn arrive(
        &mut self,
        socket: &mut TcpStream,
        current: &Current,
        waiting: &Waiting<'_>,
    ) -> Result<[u8; 2], Stop> {
        let address = &mut self.origin.address;
        if current.settings.load_balancers.iter().any(|network| network.contains(&*address)) {
            waiting.join(Group::All)?;
            *address = read_header(socket).await?.unwrap_or(*address).to_canonical();
            waiting.join(Group::of(*address))?;
        } else {
            // In this order, so that one address evicts only its own logins.
            waiting.join(Group::of(*address))?;
            waiting.join(Group::All)?;
        }

        let mut first = [0; 2];
        if socket.peek(&mut first).await? == 0 { Err(Stop::Gone) } else { Ok(first) }
    }

    /// Returns the protocol that was agreed on by ALPN.
    async fn begin_tls(&mut self, current: &Current) -> Result<Option<Vec<u8>>, Stop> {
        let tls = current.tls.as_ref().ok_or(Stop::Gone)?;
        let plain = self.stream.take().ok_or(Stop::Gone)?;
        let accepted = TlsAcceptor::from(tls.config.clone()).accept(plain).await;
        let mut stream =
            accepted.map_err(|error| Refusal::new("08P01", format!("TLS has failed: {error}")))?;

        let (_, connection) = stream.get_mut();
        connection.set_buffer_limit(Some(TLS_BUFFER_BYTES));
        let protocol = connection.alpn_protocol().map(Vec::from);
        let host = connection.server_name();
        let domain = current.settings.domain.as_deref();
        self.endpoint_in_host = host.and_then(|host| endpoint_name::in_server_name(host, domain));
        self.binding = tls.binding.clone().map_or(Binding::None, Binding::Offered);
        self.origin.has_tls = true;
        self.stream = Some(Box::new(stream));
        Ok(protocol)
    }
}

async fn read_header(socket: &mut TcpStream) -> Result<Option<IpAddr>, Stop> {
    let mut header = Vec::new();
    while let missing @ 1.. = proxy_header::missing_bytes(&header)? {
        if (&mut *socket).take(missing as u64).read_to_end(&mut header).await? < missing {
            return Err(Stop::Gone);
        }
    }
    Ok(proxy_header::parse(&header)?)
}
