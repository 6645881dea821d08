//! Tells the mount when it may forget how written pages differ from stored ones (hazard H-S26).
//!
//! A difference may hold what a running transaction needs and WAL leaves out, such as command ids.
//! Once all transactions that ran at its eviction have ended, it holds only what a restart forgets
//! as well. Only Postgres knows when that is, so this is the one part of eviction that connects to
//! it. While that fails, the differences stay, and written pages are compared.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};
use wire::client::Client;

use crate::configuration::access::{self, Socket};
use crate::files::fuse::Mounted;

/// The interval between checks of what is waited for, and between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failure. Each attempt that Postgres refuses is a line in its log.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// These queries are no business of the users' logs, and must not wait for a quorum.
const OPTIONS: &str = "-c log_statement=none -c synchronous_commit=local";

/// All other transactions, including those without an id. Those of a replica need no difference:
/// its pages have only what WAL describes, and hints.
const TRANSACTIONS: &str = "\
    SELECT virtualxid FROM pg_catalog.pg_locks \
    WHERE locktype = 'virtualxid' AND granted AND pid <> pg_catalog.pg_backend_pid() \
    AND NOT pg_catalog.pg_is_in_recovery()";
/// The end of the WAL so far. A primary's transaction takes an id, so that its commit record
/// follows that position, and is flushed.
const END_OF_WAL: &str = "\
    SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
    WHEN pg_catalog.pg_current_xact_id() IS NOT NULL \
    THEN pg_catalog.pg_current_wal_insert_lsn() END";
/// Has a row if only a comparison shows that the pageserver has a written page. It cannot rebuild
/// those of a custom resource manager, and recovery may be in the middle of copying a database.
const NEEDS_COMPARISONS: &str = "\
    SELECT rm_name FROM pg_catalog.pg_get_wal_resource_managers() \
    WHERE NOT rm_builtin OR pg_catalog.pg_is_in_recovery()";

/// Runs until the future is dropped.
pub async fn keep_forgetting(mount: &Mounted, socket: &Socket, role: &str) {
    let mut with_written = true;
    loop {
        let round = async {
            let begun = mount.begin_forgetting(with_written).await;
            let Some(mut forgetting) = begun.context("cannot sync the mount")? else {
                return Ok(());
            };
            let mut client = await_end_of_transactions(socket, role).await?;
            let end = client.query(END_OF_WAL).await?.into_iter().flatten().flatten().next();
            let lsn = end.context("Postgres does not say where its WAL ends")?.parse()?;
            with_written = client.query(NEEDS_COMPARISONS).await?.is_empty();
            drop(client);

            if !with_written {
                forgetting.keep_written();
            }
            // A page may hold a change whose record has not been committed yet.
            while mount.read_lsn() < lsn {
                sleep(INTERVAL / 10).await;
            }
            forgetting.end(lsn).await
        };
        if let Err(error) = round.await {
            tracing::warn!("the differences of evicted pages stay for now: {error:#}");
            sleep(RETRY_DELAY).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Waits until all transactions that run now have ended. Returns the connection that has seen it.
async fn await_end_of_transactions(socket: &Socket, role: &str) -> anyhow::Result<Client> {
    // No connection is kept open meanwhile: it would take a slot, and block DROP DATABASE.
    let connect = || access::connect_for_sql(socket, role, OPTIONS);
    let mut client = connect().await?;
    let mut running = transactions(&mut client).await?;
    let began = Instant::now();
    while !running.is_empty() {
        drop(client);
        sleep((began.elapsed() / 8).clamp(INTERVAL, RETRY_DELAY)).await;
        client = connect().await?;
        running = &running & &transactions(&mut client).await?;
    }
    Ok(client)
}

async fn transactions(client: &mut Client) -> anyhow::Result<BTreeSet<String>> {
    Ok(client.query(TRANSACTIONS).await?.into_iter().flatten().flatten().collect())
}
