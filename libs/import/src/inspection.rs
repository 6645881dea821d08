//! Asks a source that is followed for what its WAL does not tell, or tells only a running Postgres:
//! its settings, its extensions, and who replicates from it.
//!
//! It reads only system catalogs. It has one short replication connection, and one short session
//! in each database in turn.

use std::collections::BTreeSet;

use anyhow::ensure;

use crate::address::Address;
use crate::configuration::Configuration;
use crate::connection::{self, rows};
use crate::{session, slot};

/// Each row has a kind and a name. Any role may read these columns.
const NAMES: &str = "\
SELECT slot_type, slot_name::text FROM pg_replication_slots
UNION ALL
SELECT 'standby', format('%s of the role %I', application_name, usename) FROM pg_stat_replication
WHERE application_name <> 'varve' AND NOT EXISTS
    (SELECT FROM pg_replication_slots WHERE active_pid = pid AND slot_type = 'logical')
UNION ALL
SELECT 'subscription', format('%I in %I', subname, datname)
FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE subenabled
UNION ALL
SELECT 'extension', extname FROM pg_extension
UNION ALL
SELECT 'database', datname FROM pg_database
WHERE datallowconn AND datconnlimit NOT IN (0, -2) AND has_database_privilege(oid, 'CONNECT')
    AND datname <> current_database()
ORDER BY 1, 2";

/// What a source is like now.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The host that has answered is a standby, which does not know the slots of its primary.
    pub is_standby: bool,
    /// Whether it has `max_slot_wal_keep_size`.
    pub limits_slots: bool,
    /// Its logical replication slots.
    pub logical_slots: Vec<String>,
    /// Its physical ones, without the project's own.
    pub physical_slots: Vec<String>,
    /// Who streams its WAL, except Varve.
    pub standbys: Vec<String>,
    /// Its subscriptions that are enabled.
    pub subscriptions: Vec<String>,
    /// Its settings.
    pub configuration: Configuration,
    /// The extensions in the databases that let the role in.
    pub extensions: BTreeSet<String>,
    /// How many sessions it has taken to find that out.
    pub sessions: usize,
}

/// Asks the host that the follower would choose.
pub async fn inspect(
    address: &Address,
    system_id: u64,
    own_slot: &str,
) -> anyhow::Result<Inspection> {
    let _turn = connection::turn(address).await;
    let mut host = connection::choose(address, system_id).await?;
    ensure!(host.identity.system_id == system_id, "another server answers there");
    let mut first = session::open(&host.address, &address.database).await?;
    let configuration = Configuration::read(&mut first, &mut host.client).await?;
    connection::close(host.client).await;
    let limits_slots = slot::is_limited(&mut first).await?;
    let all: Vec<[String; 2]> = rows(&mut first, NAMES).await?;
    connection::close(first).await;

    let named = |kind: &str| -> Vec<String> {
        let found = all.iter().filter(|[own, name]| own == kind && name != own_slot);
        found.map(|[_, name]| name.clone()).collect()
    };
    let mut extensions = BTreeSet::from_iter(named("extension"));
    let databases = named("database");
    for database in &databases {
        // It may have been dropped meanwhile, or `pg_hba.conf` keeps the role out of it.
        let Ok(mut other) = session::open(&host.address, database).await else { continue };
        let found = rows::<1>(&mut other, "SELECT extname FROM pg_extension").await?;
        extensions.extend(found.into_iter().flatten());
        connection::close(other).await;
    }
    Ok(Inspection {
        is_standby: host.is_standby,
        limits_slots,
        logical_slots: named("logical"),
        physical_slots: named("physical"),
        standbys: named("standby"),
        subscriptions: named("subscription"),
        configuration,
        extensions,
        sessions: 1 + databases.len(),
    })
}
