//! A session in which the proxy itself sends the statements and reads the answers.

use std::future::pending;
use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, Chain, ReadHalf, WriteHalf};
use tokio::time::sleep;
use wire::client::Stream;
use wire::proxy::{Location, Refusal};

use super::failure::Failure;
use super::rows::{self, ArrayTypes};
use crate::budget::Grant;
use crate::copy::Observer as _;
use crate::home::Login;
use crate::limits::Group;
use crate::parsers::connection_string::Target;
use crate::parsers::scram::Verifier;
use crate::places::{Place, Waiting};
use crate::reach::{self, Begun, Origin};
use crate::sessions::Session;
use crate::shared::Proxy;
use crate::{copy, messages, passwords};

/// The arrays of enums, domains and the types of extensions, each with the type of its elements.
const ARRAY_TYPES: &[u8] = b"SELECT typarray, typbasetype FROM pg_catalog.pg_type
    WHERE oid >= 16384 AND typarray <> 0 AND typtype <> 'c' AND typdelim = ',' LIMIT 10000\0";
/// The longest row or error.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// A row is held once as it came, and once more as JSON, which is longer.
const COPIES: usize = 4;
/// How often Postgres checks, while it runs a statement, whether the proxy has closed the session.
const CLOSE_CHECK_INTERVAL: &str = "250ms";
/// Longest that a closed session on another node is waited for. That node may be gone.
const REMOTE_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// One session. Dropping it aborts a running statement, unless that is committing already.
///
/// The proxy never sends a cancel request. That would also end a commit's wait for the quorum, and
/// other sessions would then see rows that a crash can still lose.
pub struct Connection {
    /// What goes to Postgres.
    pub requests: Requests,
    /// What comes from it.
    pub answers: Answers,
    /// The verifier with which it has logged in.
    pub verifier: Verifier,
}

/// How much a new session is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// It waits in the endpoint's queue.
    Needed,
    /// See [`Login::is_optional`].
    Optional,
}

/// The sending half of a [`Connection`].
pub struct Requests {
    stream: WriteHalf<Box<dyn Stream>>,
    /// Present if the endpoint is on this node.
    session: Option<Session>,
    /// Whether the last exchange has sent all its messages.
    pub has_sent_all: bool,
    _place: Place,
}

/// What has come with the end of the login, and then the socket.
type Incoming = Chain<Cursor<Vec<u8>>, ReadHalf<Box<dyn Stream>>>;

/// Its receiving half.
pub struct Answers {
    stream: BufReader<Incoming>,
    /// The body of the last message.
    pub body: Vec<u8>,
    /// The array types that are not built in, once they were asked for.
    pub array_types: Option<ArrayTypes>,
}

impl Connection {
    /// Checks the client's password, and logs in.
    pub async fn open(
        proxy: &Arc<Proxy>,
        origin: Origin,
        Target { name, startup, password }: &Target,
        location: &Location,
        urgency: Urgency,
    ) -> Result<Connection, Refusal> {
        let waiting = Waiting::new(proxy);
        let project = &location.project;
        let address = origin.address;
        waiting.join(Group::Project(project.clone()))?;
        let checking = async {
            let verifier =
                reach::find_verifier(proxy, address, &name.id, startup.user(), location).await?;
            let keys = proxy.passwords.check(project, &verifier, password).await?;
            Ok((keys.ok_or_else(|| passwords::wrong(startup.user()))?, verifier))
        };
        let (keys, verifier) = tokio::select! {
            checked = checking => checked,
            refusal = waiting.evicted() => Err(refusal),
        }?;

        let client = format!("{origin}{} over=http", reach::identity(name, startup));
        let endpoint = name.id.clone();
        let project = project.clone();
        let mut startup = startup.clone();
        startup.set(b"client_connection_check_interval", CLOSE_CHECK_INTERVAL.into());
        // Postgres only warns of a commit that the quorum lacks, so no default may hide warnings.
        startup.set(b"client_min_messages", "notice".into());
        let login = Login {
            endpoint,
            project,
            is_pooled: false,
            startup,
            keys,
            address,
            is_shared: true,
            is_optional: urgency == Urgency::Optional,
        };
        let Begun { server, greeting, session, place } =
            reach::begin(proxy, &login, &client).await?;

        let (reader, stream) = tokio::io::split(server);
        let reader = BufReader::new(Cursor::new(greeting).chain(reader));
        let mut answers = Answers { stream: reader, body: Vec::new(), array_types: None };
        let mut grant = proxy.budget.grant(&login.project);
        loop {
            match answers.next(&mut grant).await {
                Ok(b'Z') => break,
                Ok(_) => {}
                Err(_) => return Err(Refusal::new("08006", "the session has ended at its start")),
            }
        }
        let requests = Requests { stream, session, has_sent_all: false, _place: place };
        Ok(Connection { requests, answers, verifier })
    }

    /// Asks for [`Answers::array_types`], once in a session.
    pub async fn learn_array_types(&mut self, grant: &mut Grant) -> Result<(), Failure> {
        let Connection { requests, answers, .. } = self;
        if answers.array_types.is_some() {
            return Ok(());
        }
        let reading = async {
            let mut types = ArrayTypes::new();
            loop {
                match answers.next(grant).await? {
                    b'Z' => return Ok(types),
                    b'D' if let [Some(array), Some(element)] = rows::values(&answers.body)?[..] => {
                        types.extend(array.parse::<u32>().ok().zip(element.parse().ok()));
                    }
                    _ => {}
                }
            }
        };
        answers.array_types =
            Some(requests.exchange(&messages::encode(b'Q', ARRAY_TYPES), reading).await?);
        Ok(())
    }

    /// Closes the session, and waits until Postgres has ended it.
    pub async fn close(self) {
        let Connection { requests: Requests { stream, session, _place, .. }, answers, .. } = self;
        let is_lost = async {
            match &session {
                Some(session) => _ = session.closed().await,
                None => sleep(REMOTE_CLOSE_TIMEOUT).await,
            }
        };
        let mut stream = tokio::io::join(answers.stream, stream);
        tokio::select! {
            () = copy::await_end(&mut stream) => {}
            () = is_lost => {}
        }
    }
}

impl Requests {
    /// Whether the session was ended, because its endpoint sleeps or has moved.
    pub fn is_closed(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.closed().now_or_never().is_some())
    }

    /// Sends `messages` while `reading` takes the answers. Postgres reads no further while its
    /// answers are not taken.
    pub async fn exchange<T>(
        &mut self,
        messages: &[u8],
        reading: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let Requests { stream, session, has_sent_all, .. } = self;
        *has_sent_all = false;
        if let Some(wait) = session.as_ref().and_then(|session| session.on_request(messages)) {
            wait.await?;
        }
        let sending = async {
            // After a failure, the answers say more.
            *has_sent_all = messages::send(stream, messages).await.is_ok();
            match &session {
                Some(session) => session.closed().await,
                None => pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            refusal = sending => Err(Failure::after_sending(refusal)),
            outcome = reading => outcome,
        };
        session.iter().for_each(|session| session.on_answer(&[]));
        outcome
    }
}

impl Answers {
    /// Reads a message into [`Answers::body`], and returns its type.
    pub async fn next(&mut self, grant: &mut Grant) -> Result<u8, Failure> {
        let tag = self.stream.read_u8().await?;
        let len = self.stream.read_u32().await? as usize;
        let len = len.checked_sub(4).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
        if len > MESSAGE_BYTES_MAX {
            let message = "a row of more than 32 MiB needs WebSocket or plain Postgres";
            return Err(Failure::after_sending(Refusal::new("54000", message)));
        }
        grant.cover(COPIES * len).map_err(Failure::after_sending)?;

        self.body.resize(len, 0);
        self.body.shrink_to(len.max(1024));
        self.stream.read_exact(&mut self.body).await?;
        if matches!(tag, b'G' | b'H' | b'W') {
            let message = "COPY from or to the client needs WebSocket or plain Postgres";
            return Err(Failure::after_sending(Refusal::new("0A000", message)));
        }
        Ok(tag)
    }

    /// Whether nothing has come that was not asked for, such as the end of the session.
    pub fn is_silent(&mut self) -> bool {
        self.stream.fill_buf().now_or_never().is_none()
    }
}
