//! The beginning of a connection: a load balancer's header, TLS, and the start-up packet.

use std::net::IpAddr;

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use wire::client::Stream;
use wire::frame::STARTUP_LEN_MAX;
use wire::proxy::Refusal;

use super::Stop;
use crate::limits::Group;
use crate::messages;
use crate::parsers::proxy_header;
use crate::parsers::scram::Binding;
use crate::parsers::startup::{CancelKey, Packet, Startup, violation};
use crate::places::Waiting;
use crate::shared::Current;
use crate::tls::{POSTGRES_PROTOCOL, Tls};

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
    /// Its own address, and not that of a load balancer.
    pub address: IpAddr,
    /// Whether it uses TLS.
    pub has_tls: bool,
    /// The host name that it has sent for TLS.
    pub host: Option<String>,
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
        write!(f, "address={} tls={}{}", self.address, self.has_tls, self.identity)
    }
}

impl Client {
    /// A connection from `address`, of which nothing has been read.
    pub fn new(socket: TcpStream, address: IpAddr) -> Client {
        Client {
            socket: Some(socket),
            stream: None,
            address: address.to_canonical(),
            has_tls: false,
            host: None,
            binding: Binding::None,
            identity: String::new(),
        }
    }

    /// The connection.
    pub fn stream(&mut self) -> Result<&mut Box<dyn Stream>, Stop> {
        self.stream.as_mut().ok_or(Stop::Gone)
    }

    /// Reads up to the packet that says what the client wants.
    pub async fn greet(&mut self, current: &Current, waiting: &Waiting<'_>) -> Result<Wish, Stop> {
        let mut socket = self.socket.take().ok_or(Stop::Gone)?;
        let arrival = self.arrive(&mut socket, current, waiting).await;
        self.stream = Some(Box::new(socket));
        if arrival? == TLS_HANDSHAKE {
            let protocol = self.begin_tls(current.tls.as_ref().ok_or(Stop::Gone)?).await?;
            // Otherwise this may be a client of another protocol, which was led here (hazard
            // H-N24).
            if protocol.as_deref() != Some(POSTGRES_PROTOCOL) {
                return Err(violation("direct TLS needs the ALPN protocol \"postgresql\"").into());
            }
        }

        // One request for each kind of encryption may come first.
        for _ in 0..3 {
            match Packet::parse(&messages::read_body(self.stream()?, STARTUP_LEN_MAX).await?)? {
                Packet::Startup(startup) => return Ok(Wish::Session(startup)),
                Packet::Cancel(key) => return Ok(Wish::Cancel(key)),
                Packet::Tls | Packet::GssEncryption if self.has_tls => break,
                // Nothing was read ahead, so bytes that were sent early can only spoil the
                // handshake.
                Packet::Tls if let Some(tls) = &current.tls => {
                    messages::send(self.stream()?, b"S").await?;
                    self.begin_tls(tls).await?;
                }
                Packet::Tls | Packet::GssEncryption => messages::send(self.stream()?, b"N").await?,
            }
        }
        Err(violation("encryption was asked for twice").into())
    }

    /// Finds the client's address, takes its places, and returns its first byte without reading it.
    async fn arrive(
        &mut self,
        socket: &mut TcpStream,
        current: &Current,
        waiting: &Waiting<'_>,
    ) -> Result<u8, Stop> {
        if current.settings.load_balancers.iter().any(|network| network.contains(&self.address)) {
            waiting.join(Group::All)?;
            self.address = read_header(socket).await?.unwrap_or(self.address).to_canonical();
            waiting.join(Group::of(self.address))?;
        } else {
            // In this order, so that one address evicts only its own logins.
            waiting.join(Group::of(self.address))?;
            waiting.join(Group::All)?;
        }

        let mut first = [0];
        if socket.peek(&mut first).await? == 0 { Err(Stop::Gone) } else { Ok(first[0]) }
    }

    /// Returns the protocol that was agreed on by ALPN.
    async fn begin_tls(&mut self, tls: &Tls) -> Result<Option<Vec<u8>>, Stop> {
        let plain = self.stream.take().ok_or(Stop::Gone)?;
        let accepted = TlsAcceptor::from(tls.config.clone()).accept(plain).await;
        let mut stream =
            accepted.map_err(|error| Refusal::new("08P01", format!("TLS has failed: {error}")))?;

        let (_, connection) = stream.get_mut();
        connection.set_buffer_limit(Some(TLS_BUFFER_BYTES));
        let protocol = connection.alpn_protocol().map(Vec::from);
        self.host = connection.server_name().map(String::from);
        self.binding = tls.binding.clone().map_or(Binding::None, Binding::Offered);
        self.has_tls = true;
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
