//! Lets the management API reach the compute's Postgres, once that runs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use wire::client::Client;
use wire::frame::WireError;

use crate::Config;
use crate::configuration::access::{self, Socket};
use crate::postgres::owner::Owner;

/// Reading these catalogs is no business of the users' audit logs. Their names may be in any
/// database's encoding, and are not converted.
const QUIET: &str =
    "-c log_statement=none -c log_min_duration_statement=-1 -c client_encoding=SQL_ASCII";
/// A session that takes longer to begin probably waits for a lock on its database.
const LOCK_TIME: Duration = Duration::from_millis(500);

/// A Postgres that accepts connections.
pub struct Postgres {
    /// Where it listens.
    pub socket: Socket,
    /// The role as which compute_ctl logs in.
    pub role: String,
    /// Its user.
    pub owner: Owner,
    /// The configuration with which it was started.
    pub config: Config,
    /// Whether its data directory is a mount of ours.
    pub is_mounted: bool,
    /// Held during an attempt to connect to the usual database.
    pub connecting: Arc<tokio::sync::Mutex<()>>,
}

/// The compute's Postgres. Clones share it.
#[derive(Clone, Default)]
pub struct Running(Arc<Mutex<Option<Arc<Postgres>>>>);

impl Running {
    /// This Postgres runs now.
    pub fn set(&self, postgres: Postgres) {
        *self.0.lock() = Some(Arc::new(postgres));
    }

    /// Fails before the first start has ended.
    pub fn get(&self) -> anyhow::Result<Arc<Postgres>> {
        self.0.lock().clone().context("Postgres does not run yet")
    }
}

impl Postgres {
    /// A session of compute_ctl's own, in some database.
    pub async fn connect(&self) -> anyhow::Result<Client> {
        self.connect_preferring(None).await
    }

    /// The same for reading system catalogs. Where possible it takes none of the clients'
    /// connections, and the project's owner can end it.
    pub async fn connect_for_reading(&self) -> anyhow::Result<Client> {
        self.connect_preferring(self.reader()).await
    }

    /// The role for such sessions; `None` if no limit and no owner calls for them.
    fn reader(&self) -> Option<String> {
        match self.config.limited_owner() {
            Some(_) => Some(access::READER_ROLE.into()),
            None => self.config.limits.connections.map(|_| self.role.clone()),
        }
    }

    async fn connect_preferring(&self, reader: Option<String>) -> anyhow::Result<Client> {
        let Postgres { socket, role, .. } = self;
        let other = async {
            tokio::time::sleep(LOCK_TIME).await;
            self.connect_to("template1").await
        };
        // A backend that waits for that lock does not notice that its client has left. So an
        // attempt is never given up, and there is only one at a time.
        let usual = async {
            let turn = self.connecting.clone().lock_owned().await;
            let socket = socket.clone();
            let role = role.clone();
            let attempt = wire::task::spawn(async move {
                let _turn = turn;
                if let Some(reader) = reader
                    && let Ok(client) =
                        access::connect_uncounted(&socket, &reader, "postgres", QUIET).await
                {
                    return Ok(client);
                }
                access::connect_for_sql(&socket, &role, QUIET).await
            });
            attempt.await
        };
        tokio::select! {
            usual = usual => Ok(usual??),
            Ok(client) = other => Ok(client),
        }
    }

    /// A superuser's session in one database.
    pub async fn connect_to(&self, database: &str) -> Result<Client, WireError> {
        access::connect_to_database(&self.socket, &self.role, database, QUIET).await
    }

    /// The same, which takes none of the clients' connections if those are limited.
    pub async fn connect_beside_clients(&self, database: &str) -> Result<Client, WireError> {
        if self.config.limits.connections.is_some()
            && let Ok(client) =
                access::connect_uncounted(&self.socket, &self.role, database, QUIET).await
        {
            return Ok(client);
        }
        self.connect_to(database).await
    }

    async fn connect_for_reading_in(&self, database: &str) -> Result<Client, WireError> {
        if let Some(reader) = self.reader()
            && let Ok(client) =
                access::connect_uncounted(&self.socket, &reader, database, QUIET).await
        {
            return Ok(client);
        }
        self.connect_to(database).await
    }

    /// The names of the extensions in all databases, so that the endpoint stays on hosts which have
    /// them. Templates are left out, because a session there would delay `CREATE DATABASE`.
    pub async fn extensions(&self) -> anyhow::Result<BTreeSet<String>> {
        let listing = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate";
        let databases = self.connect_for_reading().await?.query(listing).await?;

        let mut names = BTreeSet::new();
        for database in databases.into_iter().flatten().flatten() {
            // The database may have been dropped since.
            let Ok(mut client) = self.connect_for_reading_in(&database).await else { continue };
            let rows = client.query("SELECT extname FROM pg_catalog.pg_extension").await?;
            names.extend(rows.into_iter().flatten().flatten());
        }

        Ok(names)
    }
}
