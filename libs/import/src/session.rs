//! SQL sessions on a source that no other client shares.
//!
//! A pooler in transaction mode lends one session of Postgres to many clients in turn. A `SET` by
//! `pg_dump`, or a temporary slot, would stay in that session, and break the source's applications
//! (hazard H-I19). A proxy that gives each client its own session does no harm.

use anyhow::{Context as _, ensure};
use wire::client::Client;

use crate::address::Address;
use crate::connection::{self, Purpose, row};

/// Which of two connections asks for its process id, in order. Each asks twice in a row, which
/// exposes a pool that rotates its sessions, and after the other, which exposes one that reuses the
/// last.
const TURNS: [usize; 8] = [0, 0, 1, 1, 0, 0, 1, 1];

/// Opens a session that no other client shares.
pub async fn open(address: &Address, database: &str) -> anyhow::Result<Client> {
    let mut client = connection::connect(address, Purpose::Sql(database)).await?;
    claim(&mut client, address, database).await.map(|()| client)
}

/// Fails unless a connection to `database` has such a session. It changes nothing there.
pub async fn claim(client: &mut Client, address: &Address, database: &str) -> anyhow::Result<()> {
    ensure!(
        Some(backend_pid(client).await?) == client.announced_pid()
            || !Box::pin(is_pooled(client, address, database)).await?,
        "{address} is a pooler that shares sessions among its clients, so the settings of an \
         import would break the source's applications. Use the direct address of Postgres. \
         For --dump, a pooler in session mode works too"
    );
    Ok(())
}

async fn is_pooled(first: &mut Client, address: &Address, database: &str) -> anyhow::Result<bool> {
    const NEEDS_TWO: &str = "Varve needs two connections at once, to check whether the proxy in \
                             front of the source shares sessions among its clients";
    let mut second =
        connection::connect(address, Purpose::Sql(database)).await.context(NEEDS_TWO)?;
    let mut pids = [Vec::new(), Vec::new()];
    for turn in TURNS {
        let client = if turn == 0 { &mut *first } else { &mut second };
        pids[turn].push(backend_pid(client).await.context(NEEDS_TWO)?);
    }
    connection::close(second).await;
    Ok(are_shared(&pids))
}

/// Whether a connection has changed its process, or both have had the same one.
fn are_shared([first, second]: &[Vec<u32>; 2]) -> bool {
    let has_changed = |pids: &[u32]| pids.windows(2).any(|pair| pair[0] != pair[1]);
    has_changed(first) || has_changed(second) || first.first() == second.first()
}

async fn backend_pid(client: &mut Client) -> anyhow::Result<u32> {
    let [pid] = row(client, "SELECT pg_catalog.pg_backend_pid()").await?;
    Ok(pid.parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_of_any_size_is_told_from_sessions_of_their_own() {
        let is_found = |pid_of: &dyn Fn(usize, usize) -> usize| {
            let mut pids = [Vec::new(), Vec::new()];
            for (step, turn) in TURNS.into_iter().enumerate() {
                pids[turn].push(pid_of(step, turn) as u32);
            }
            are_shared(&pids)
        };
        assert!(!is_found(&|_, connection| connection));
        for size in 1..10 {
            assert!(is_found(&|step, _| step % size), "{size}");
        }
    }
}
