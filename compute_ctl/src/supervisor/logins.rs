//! Tells a proxy how a role logs in. Postgres is asked each time, so no answer outlives an `ALTER
//! ROLE` or a restore (hazard H-V6).

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::http::StatusCode;
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;
use wire::auth::Verifier;
use wire::client::{Client, Row};
use wire::compute::{LoginAnswer, LoginRequest, PooledSessions};
use wire::frame::put_message;
use wire::http::{ApiError, ErrorCode};
use wire::listener::Accepted;
use wire::problems::{ProblemCode, Problems};

use crate::supervisor::pooler::Pooler;
use crate::supervisor::running::{Postgres, Running};

/// Logins that follow each other closely share a session. It ends after this time, since `DROP
/// DATABASE` and `CREATE DATABASE` may wait for it.
const SESSION_TIME: Duration = Duration::from_secs(1);
/// PgBouncer looks for sessions to close three times a second.
const CLOSING_TIME: Duration = Duration::from_millis(800);
/// Postgres cuts names to this length.
const NAME_LEN_MAX: usize = 63;
/// A token and two names.
const FIRST_MESSAGE_LEN_MAX: u32 = 64 << 10;
/// Asks for the valid password of a role, and whether it could connect to a database.
const PREPARE: &str = "\
SET plan_cache_mode = force_generic_plan;
PREPARE lookup (bytea, bytea) AS
SELECT rolpassword, oid,
       (SELECT rolcanlogin AND datallowconn AND has_database_privilege(r.oid, d.oid, 'CONNECT')
        FROM pg_database d
        WHERE namesend(datname) = $2)
FROM pg_authid r
WHERE namesend(rolname) = $1 AND (rolvaliduntil < now()) IS NOT TRUE";

/// Whether a role that is no superuser would get a connection.
const HAS_ROOM: &str = "\
    SELECT count(*) < current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0)
    FROM pg_stat_activity WHERE backend_type = 'client backend'";

/// Answers the proxies of one compute.
#[derive(Default)]
pub struct Logins {
    /// One at a time, so that a flood of logins takes only one of Postgres's processes.
    session: Arc<Mutex<Option<Client>>>,
    pooler: Mutex<Pooler>,
    /// Held while the pooler closes sessions.
    closing: Mutex<()>,
}

impl Logins {
    /// The role's verifier, and the pooler if it is asked for.
    pub async fn answer(
        &self,
        postgres: &Postgres,
        request: &LoginRequest,
        problems: &Problems,
    ) -> Result<LoginAnswer, ApiError> {
        let role = decode_name(&request.role)?;
        let database = &request.pooled_database;
        let rows = self.query(postgres, &lookup(request)?).await.map_err(|error| {
            ApiError::unavailable(ErrorCode::EndpointStartFailed, format!("{error:#}"))
        })?;

        let Some([Some(verifier), Some(oid), may_connect]) = rows.first().map(Vec::as_slice) else {
            return Ok(LoginAnswer { verifier: None, pooler: None, lags: false });
        };
        let mut answer =
            LoginAnswer { verifier: Some(verifier.clone()), pooler: None, lags: false };
        if database.is_none() || postgres.config.pgbouncer.is_none() {
            return Ok(answer);
        }

        // The pooler's sessions have logged in long ago.
        match may_connect.as_deref() {
            Some("t") => {}
            // Postgres says that there is no such database.
            None => return Ok(answer),
            Some(_) => {
                let message = "this role may not log in, or may not connect to this database";
                return Err(ApiError::new(StatusCode::FORBIDDEN, ErrorCode::LoginRefused, message));
            }
        }
        let admitting = async {
            let mut pooler = self.pooler.lock().await;
            pooler.note_use(postgres, database.as_deref().unwrap_or_default()).await?;
            pooler.admit(postgres, &role, oid, verifier).await
        };
        match admitting.await {
            Ok(socket) => {
                problems.clear(ProblemCode::PoolerFailed, "");
                answer.pooler = socket;
            }
            Err(error) => {
                let message = format!("pooled clients get plain connections: {error:#}");
                problems.set(ProblemCode::PoolerFailed, "", message);
            }
        }
        Ok(answer)
    }

    /// Serves one connection to [`wire::compute::login_checks_address`].
    pub async fn check_repeatedly(
        &self,
        accepted: Accepted,
        verifier: &Verifier,
        running: &Running,
    ) -> anyhow::Result<()> {
        let (mut proxy, login) = accepted.open().await?;
        let _ = proxy.read_u8().await?;
        let len = proxy.read_u32().await?;
        let mut first = vec![0; len.saturating_sub(4).min(FIRST_MESSAGE_LEN_MAX) as usize];
        proxy.read_exact(&mut first).await?;
        let (token, request): (String, LoginRequest) = serde_json::from_slice(&first)?;
        verifier.verify(&token)?.require_proxy()?;
        drop(login);

        let postgres = running.get()?;
        let sql = lookup(&request)?;
        while proxy.read_u8().await.is_ok() {
            let rows = self.query(&postgres, &sql).await?;
            let mut message = BytesMut::new();
            put_message(&mut message, b'v', |body| {
                if let Some([Some(verifier), Some(oid), Some(may)]) =
                    rows.first().map(Vec::as_slice)
                    && may == "t"
                {
                    body.extend_from_slice(format!("{oid} {verifier}").as_bytes());
                }
            });
            proxy.write_all(&message).await?;
        }
        Ok(())
    }

    /// Whether Postgres has a free connection.
    pub async fn has_room(&self, postgres: &Postgres) -> anyhow::Result<bool> {
        Ok(self.query(postgres, HAS_ROOM).await? == [[Some("t".to_owned())]])
    }

    /// Has the pooler close some of its sessions, unless it is doing so. This must run to its end.
    pub async fn close_pooled(
        &self,
        postgres: &Postgres,
        which: PooledSessions,
    ) -> anyhow::Result<()> {
        let Ok(_turn) = self.closing.try_lock() else { return Ok(()) };
        self.pooler.lock().await.set_closing(postgres, Some(which)).await?;
        tokio::time::sleep(CLOSING_TIME).await;
        self.pooler.lock().await.set_closing(postgres, None).await
    }

    async fn query(&self, postgres: &Postgres, sql: &str) -> anyhow::Result<Vec<Row>> {
        let mut slot = self.session.lock().await;
        // It is taken out, so that a request which is given up leaves no answer for the next one.
        // If the query fails, a user has probably terminated the session.
        if let Some(mut client) = slot.take()
            && let Ok(rows) = client.query(sql).await
        {
            *slot = Some(client);
            return Ok(rows);
        }

        let mut client = postgres.connect_for_reading().await?;
        let session = self.session.clone();
        client.query(PREPARE).await.context("cannot look up roles")?;
        wire::task::spawn(async move {
            tokio::time::sleep(SESSION_TIME).await;
            session.lock().await.take();
        });
        let rows = client.query(sql).await.context("cannot look up the role")?;
        *slot = Some(client);
        Ok(rows)
    }
}

fn decode_name(digits: &str) -> Result<Vec<u8>, ApiError> {
    let mut name = hex::decode(digits)
        .map_err(|error| ApiError::bad_request(ErrorCode::RequestMalformed, error.to_string()))?;
    name.truncate(NAME_LEN_MAX);
    Ok(name)
}

fn lookup(request: &LoginRequest) -> Result<String, ApiError> {
    let role = hex::encode(decode_name(&request.role)?);
    let database =
        hex::encode(decode_name(request.pooled_database.as_deref().unwrap_or_default())?);
    Ok(format!(r"EXECUTE lookup ('\x{role}', '\x{database}')"))
}
