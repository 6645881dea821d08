//! Logs in to Postgres, or to its pooler, with the keys of a client.
//!
//! The server must ask for SCRAM and prove that it has the role's verifier. One that lets the proxy
//! in for any other reason is refused (hazards H-V6 and H-N5).

use std::io;

use tokio::io::BufReader;
use tokio::net::TcpStream;
use wire::client::{Stream, connect_unix};
use wire::proxy::{PostgresAddress, Refusal};
use wire::tcp::make_relayed;

use crate::messages::{self, step};
use crate::parsers::scram::{self, Keys};
use crate::parsers::startup::{CancelKey, Startup};
use crate::socket::Socket;

/// All that a server may say before it is ready. A trigger on logins may send notices.
const GREETING_BYTES_MAX: usize = 1 << 20;

/// A session that is ready for its first statement.
pub struct Backend {
    /// The connection.
    pub stream: Box<dyn Stream>,
    /// What the server has said since the login, for the client.
    pub greeting: Vec<u8>,
    /// What cancels its statements.
    pub cancel_key: CancelKey,
}

fn broken(error: io::Error) -> Refusal {
    Refusal::temporary(format!("the endpoint's Postgres does not answer: {error}"))
}

fn unproved() -> Refusal {
    Refusal::new(
        "28000",
        "this role cannot log in through the proxy: Postgres must ask for its password",
    )
}

/// A new connection.
pub async fn connect(address: &PostgresAddress) -> Result<Box<dyn Stream>, Refusal> {
    let connecting = async {
        Socket::new(match address {
            PostgresAddress::Unix(path) => connect_unix(path).await?.into_std()?.into(),
            PostgresAddress::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                make_relayed(&stream)?;
                stream.into_std()?.into()
            }
        })
    };
    Ok(Box::new(connecting.await.map_err(broken)?))
}

/// Begins a session on a new connection.
pub async fn log_in(
    stream: Box<dyn Stream>,
    startup: &Startup,
    keys: &Keys,
) -> Result<Backend, Refusal> {
    let mut server = BufReader::new(stream);
    let offer = exchange(&mut server, &startup.encode(), step::OFFER).await?;
    if !offer.split(|byte| *byte == 0).any(|name| name == scram::MECHANISM.as_bytes()) {
        return Err(unproved());
    }

    let nonce = scram::nonce();
    let first = messages::encode(b'p', &Keys::first_message(&nonce));
    let challenge = exchange(&mut server, &first, step::CONTINUE).await?;
    let (proof, wanted) = keys.last_message(&nonce, &challenge).ok_or_else(unproved)?;
    let last = messages::encode(b'p', proof.as_bytes());
    if exchange(&mut server, &last, step::FINAL).await? != wanted.as_bytes() {
        return Err(unproved());
    }
    exchange(&mut server, &[], step::DONE).await?;

    let mut greeting = messages::authentication(step::DONE, &[]);
    let mut cancel_key = [0; 8];
    while greeting.len() < GREETING_BYTES_MAX {
        let (tag, body) = next(&mut server).await?;
        greeting.extend(messages::encode(tag, &body));
        match tag {
            b'K' => cancel_key = body.try_into().unwrap_or_default(),
            b'Z' => {
                greeting.extend(server.buffer());
                return Ok(Backend { stream: server.into_inner(), greeting, cancel_key });
            }
            _ => {}
        }
    }
    Err(Refusal::new("54000", "Postgres has sent more than 1 MiB before the first statement"))
}

/// Sends `bytes`, and returns the data of the step of the login that must follow.
async fn exchange(server: &mut impl Stream, bytes: &[u8], step: u32) -> Result<Vec<u8>, Refusal> {
    // A server that has closed the connection has said why.
    let _ = messages::send(server, bytes).await;
    loop {
        match next(server).await? {
            (b'R', body) => {
                return body.strip_prefix(&step.to_be_bytes()).map(Vec::from).ok_or_else(unproved);
            }
            (b'N', _) => {}
            _ => return Err(unproved()),
        }
    }
}

async fn next(server: &mut impl Stream) -> Result<(u8, Vec<u8>), Refusal> {
    match messages::read(server, GREETING_BYTES_MAX).await.map_err(broken)? {
        (b'E', body) => Err(messages::refusal_in(&body)),
        message => Ok(message),
    }
}
