//! The replication slot that keeps a source's WAL until the quorum has it.
//!
//! It is moved over SQL, and no WAL is streamed through it. So the follower never has to report
//! WAL as flushed, and cannot become a synchronous standby (hazard H-I3). It must not fill the
//! source's disk either (hazard H-I4): a temporary slot ends with its session, and that ends after
//! a minute of silence.

use futures::future::join_all;
use types::Lsn;
use wire::client::Client;

use crate::address::Address;
use crate::connection::{row, rows};
use crate::session;

/// A temporary slot that holds back more than this is made anew.
const HELD_BYTES_MAX: u64 = 10 << 30;

/// A slot, and the session that moves it.
pub struct Slot {
    client: Client,
    /// Of letters, digits and underscores.
    name: String,
    is_lasting: bool,
}

/// When a slot outlasts its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lasting {
    /// In no case.
    Never,
    /// On a host that has `max_slot_wal_keep_size`.
    IfLimited,
    /// On any host.
    Always,
}

/// What people can do about a slot that may be left on the source `name`.
pub fn how_to_drop(name: &str, slot: &str) -> String {
    format!(
        "{name} may still have Varve's slot, which holds back its WAL. To drop it there: SELECT \
         pg_drop_replication_slot('{slot}')"
    )
}

/// Drops a slot on all hosts of a source. Returns advice for each on which that fails.
pub async fn drop_everywhere(address: &Address, name: &str) -> Vec<String> {
    drop_elsewhere(address, name, None).await
}

/// The same, except on the server that has [started](Slot::server_started_at) at the time `spared`.
pub async fn drop_elsewhere(address: &Address, name: &str, spared: Option<&str>) -> Vec<String> {
    let drop = async |host: Address| {
        let dropping = async {
            let mut slot = Slot::connect(&host, name, Lasting::Never).await?;
            if spared == Some(&slot.server_started_at().await?) {
                Ok(())
            } else {
                slot.remove().await
            }
        };
        Box::pin(dropping).await.err().map(|_| how_to_drop(&host.to_string(), name))
    };
    join_all(address.each_host().map(drop)).await.into_iter().flatten().collect()
}

impl Slot {
    /// Connects, and makes no slot yet.
    pub async fn connect(address: &Address, name: &str, lasting: Lasting) -> anyhow::Result<Slot> {
        let mut client = session::open(address, &address.database).await?;
        let sql = "SET idle_session_timeout = '1min'; SHOW max_slot_wal_keep_size";
        let [limit] = row(&mut client, sql).await?;
        let is_lasting =
            lasting == Lasting::Always || (lasting == Lasting::IfLimited && limit != "-1");
        Ok(Slot { client, name: name.into(), is_lasting })
    }

    /// Lets the slot keep the WAL from `lsn` on, or from where it stands if that is later. One that
    /// is missing, or has lost its WAL, is made again.
    pub async fn keep_from(&mut self, lsn: Lsn) -> anyhow::Result<()> {
        let mut useless = "restart_lsn IS NULL OR wal_status = 'lost'".to_owned();
        if !self.is_lasting {
            let end = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE \
                       pg_current_wal_lsn() END";
            useless += &format!(" OR NOT temporary OR {end} - restart_lsn > {HELD_BYTES_MAX}");
        }

        let (name, is_temporary, own) = (&self.name, !self.is_lasting, self.own_row());
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) {own} AND ({useless}); \
             SELECT pg_create_physical_replication_slot('{name}', true, {is_temporary}) \
             WHERE NOT EXISTS (SELECT {own}); \
             SELECT pg_replication_slot_advance(slot_name, '{lsn}') {own} AND restart_lsn < '{lsn}'"
        );
        rows::<0>(&mut self.client, &sql).await.map(drop)
    }

    /// When its server has started. That tells servers apart, under whatever name they are reached.
    pub async fn server_started_at(&mut self) -> anyhow::Result<String> {
        let sql = "SELECT extract(epoch FROM pg_postmaster_start_time())";
        row(&mut self.client, sql).await.map(|[time]| time)
    }

    /// Whether it outlasts its session.
    pub const fn is_lasting(&self) -> bool {
        self.is_lasting
    }

    /// Drops the slot, if it is there.
    pub async fn remove(mut self) -> anyhow::Result<()> {
        let sql = format!("SELECT pg_drop_replication_slot(slot_name) {}", self.own_row());
        rows::<0>(&mut self.client, &sql).await.map(drop)
    }

    fn own_row(&self) -> String {
        format!("FROM pg_replication_slots WHERE slot_name = '{}'", self.name)
    }
}
