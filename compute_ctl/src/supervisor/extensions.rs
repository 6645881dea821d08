//! Finds the extensions that a running Postgres uses, so that its endpoint stays on hosts which
//! have them.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;

use crate::configuration::access::{self, Socket};

/// Reading these catalogs is no business of the users' audit logs.
const QUIET: &str = "-c log_statement=none";

/// How to reach the compute's Postgres, once it runs. Clones share that.
#[derive(Clone, Default)]
pub struct Extensions(Arc<Mutex<Option<(Socket, String)>>>);

impl Extensions {
    /// Postgres listens at `socket` now, and `role` may log in.
    pub fn set_postgres(&self, socket: &Socket, role: &str) {
        *self.0.lock() = Some((socket.clone(), role.to_owned()));
    }

    /// The names of the extensions in all databases. Templates are left out, because a session
    /// there would delay `CREATE DATABASE`.
    pub async fn in_use(&self) -> anyhow::Result<BTreeSet<String>> {
        let (socket, role) = self.0.lock().clone().context("Postgres does not run yet")?;
        let databases = access::connect_for_sql(&socket, &role, QUIET)
            .await?
            .query(
                "SELECT datname FROM pg_catalog.pg_database WHERE datallowconn AND NOT \
                    datistemplate",
            )
            .await?;

        let mut names = BTreeSet::new();
        for database in databases.into_iter().flatten().flatten() {
            // The database may have been dropped since.
            let Ok(mut client) =
                access::connect_to_database(&socket, &role, &database, QUIET).await
            else {
                continue;
            };
            let rows = client.query("SELECT extname FROM pg_catalog.pg_extension").await?;
            names.extend(rows.into_iter().flatten().flatten());
        }

        Ok(names)
    }
}
