//! The replication slot that keeps a source's WAL until the quorum has it.
//!
//! It is moved over SQL, and no WAL is streamed through it. So the follower never has to report
//! WAL as flushed, and cannot become a synchronous standby (hazard H-I3). It must not fill the
//! source's disk either (hazard H-I4): a temporary slot ends with its session, and that ends after
//! a minute of silence.
//!
//! An open session blocks a smart shutdown, and whatever needs its database to be unused. So a
//! lasting slot gets a short session for each move, and the session of a temporary one ends when
//! a shutdown of the source waits for it. Both keep out of the application's database if they can.

use anyhow::{Context as _, bail};
use futures::future::join_all;
use types::Lsn;
use wire::client::Client;

use crate::address::Address;
use crate::connection::{self, NoConnection, Purpose, rows};
use crate::session;

/// A temporary slot that holds back more than this is made anew.
const HELD_BYTES_MAX: u64 = 10 << 30;
/// The database that exists for utilities, and that is rarely copied, renamed or dropped.
const MAINTENANCE_DATABASE: &str = "postgres";
/// Finds a client that is not Varve. Only roles with `pg_read_all_stats` see those of other roles.
const OTHER_CLIENT: &str = "SELECT pid FROM pg_stat_activity \
    WHERE backend_type = 'client backend' AND application_name <> 'varve' LIMIT 1";
const LIMIT: &str = "SELECT pg_catalog.current_setting('max_slot_wal_keep_size')";
const NO_LIMIT: &str = "-1";

/// A slot, and the way to move it.
pub struct Slot {
    /// Names the database of its sessions.
    address: Address,
    /// Stays open between statements only if the slot is not lasting.
    client: Option<Client>,
    /// Whether `client` was prepared to own a temporary slot.
    is_claimed: bool,
    /// Of letters, digits and underscores.
    name: String,
    is_lasting: bool,
    lasting: Lasting,
    /// Whether the host had `max_slot_wal_keep_size` at the last look.
    is_limited: bool,
    /// Whether [`Slot::keep_from`] has left it on its host.
    was_made: bool,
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

impl Lasting {
    fn applies(self, is_limited: bool) -> bool {
        self == Lasting::Always || (self == Lasting::IfLimited && is_limited)
    }
}

/// Whether a server limits the WAL that a slot holds back.
pub async fn is_limited(client: &mut Client) -> anyhow::Result<bool> {
    Ok(connection::row(client, LIMIT).await? != [NO_LIMIT])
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
    let _turn = connection::turn(address).await;
    drop_elsewhere(address, name, None).await
}

/// Drops a slot on all hosts of an address whose names may lead to other servers by now. Returns
/// whether all have answered, and one of them has had it.
pub async fn drop_if_found(address: &Address, name: &str) -> bool {
    let _turn = connection::turn(address).await;
    let drop = async |host: Address| {
        let mut slot = Slot::connect(&host, name, Lasting::Never).await?;
        let count = slot.value(&format!("SELECT count(*) {}", slot.own_row())).await?;
        slot.remove().await.map(|()| count != "0")
    };
    let outcomes = join_all(address.each_host().map(|host| Box::pin(drop(host)))).await;
    outcomes.iter().all(Result::is_ok) && outcomes.into_iter().flatten().any(|was_there| was_there)
}

/// As [`drop_everywhere`], except on the server that has [started](Slot::server_started_at) at the
/// time `spared`.
pub async fn drop_elsewhere(address: &Address, name: &str, spared: Option<&str>) -> Vec<String> {
    let drop = async |host: Address| {
        let dropping = async {
            let mut slot = Slot::connect(&host, name, Lasting::Never).await?;
            if spared == Some(&slot.server_started_at().await?) {
                slot.close().await;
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
        let mut own = Address { database: MAINTENANCE_DATABASE.into(), ..address.clone() };
        let client = match connection::connect(&own, Purpose::Sql(&own.database)).await {
            Err(NoConnection { is_open: true, .. }) if own != *address => {
                own = address.clone();
                connection::connect(&own, Purpose::Sql(&own.database)).await?
            }
            connected => connected?,
        };
        let mut slot = Slot {
            address: own,
            client: Some(client),
            is_claimed: false,
            name: name.into(),
            is_lasting: false,
            lasting,
            is_limited: false,
            was_made: false,
        };
        slot.is_limited = slot.value(LIMIT).await? != NO_LIMIT;
        slot.is_lasting = lasting.applies(slot.is_limited);
        Ok(slot)
    }

    /// Runs statements as one transaction, which leaves no setting behind.
    async fn run<const N: usize>(&mut self, sql: &str) -> anyhow::Result<Vec<[String; N]>> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => {
                self.is_claimed = false;
                connection::connect(&self.address, Purpose::Sql(&self.address.database)).await?
            }
        };
        let answer = rows(&mut client, sql).await;
        if self.is_lasting {
            connection::close(client).await;
        } else {
            self.client = Some(client);
        }
        answer
    }

    async fn value(&mut self, sql: &str) -> anyhow::Result<String> {
        let [value] =
            self.run(sql).await?.pop().context("the source has answered without a row")?;
        Ok(value)
    }

    /// Prepares the session to own a temporary slot. Fails once the source is shutting down, which
    /// only a new connection can find out, and no other client is seen to delay that.
    async fn check_session(&mut self) -> anyhow::Result<()> {
        let database = &self.address.database;
        let client = self.client.as_mut().context("its session has ended")?;
        if !self.is_claimed {
            session::claim(client, &self.address, database).await?;
            rows::<0>(client, "SET idle_session_timeout = '1min'").await?;
            self.is_claimed = true;
            return Ok(());
        }
        // The session outlasts a full server, or a change of the password. And while others may
        // write, the slot still protects their WAL.
        if let Err(stopping @ NoConnection { is_alive: true, is_open: false, .. }) =
            connection::try_login(&self.address, Purpose::Sql(database)).await
            && rows::<1>(client, OTHER_CLIENT).await?.is_empty()
        {
            return Err(stopping.into());
        }
        Ok(())
    }

    /// Lets the slot keep the WAL from `lsn` on, or from where it stands if that is later. One that
    /// is missing, or has lost its WAL, is made again. Returns whether it had vanished since the
    /// last call. After an error the caller must drop this value, which ends its session.
    pub async fn keep_from(&mut self, lsn: Lsn) -> anyhow::Result<bool> {
        let mut useless = "restart_lsn IS NULL OR wal_status = 'lost'".to_owned();
        if !self.is_lasting {
            self.check_session().await?;
            let end = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE \
                       pg_current_wal_lsn() END";
            useless += &format!(" OR NOT temporary OR {end} - restart_lsn > {HELD_BYTES_MAX}");
        }

        let name = &self.name;
        let is_temporary = !self.is_lasting;
        let own = self.own_row();
        let sql = format!(
            "{LIMIT}; SELECT count(*) {own}; \
             SELECT pg_drop_replication_slot(slot_name) {own} AND ({useless}); \
             SELECT pg_create_physical_replication_slot('{name}', true, {is_temporary}) \
             WHERE NOT EXISTS (SELECT {own}); \
             SELECT pg_replication_slot_advance(slot_name, '{lsn}') {own} AND restart_lsn < '{lsn}'"
        );
        let [[limit], [count], ..] = &self.run::<1>(&sql).await?[..] else {
            bail!("the source has answered with too few rows");
        };
        self.is_limited = limit != NO_LIMIT;
        Ok(std::mem::replace(&mut self.was_made, true) && count == "0")
    }

    /// Whether it is of the wrong kind, because its host has set or removed its limit.
    pub fn is_outdated(&self) -> bool {
        self.is_lasting != self.lasting.applies(self.is_limited)
    }

    /// When its server has started. That tells servers apart, under whatever name they are reached.
    pub async fn server_started_at(&mut self) -> anyhow::Result<String> {
        self.value("SELECT extract(epoch FROM pg_postmaster_start_time())").await
    }

    /// Whether it outlasts its session.
    pub const fn is_lasting(&self) -> bool {
        self.is_lasting
    }

    /// Drops the slot, if it is there.
    pub async fn remove(mut self) -> anyhow::Result<()> {
        let sql = format!("SELECT pg_drop_replication_slot(slot_name) {}", self.own_row());
        let outcome = self.run::<0>(&sql).await;
        self.close().await;
        outcome.map(drop)
    }

    async fn close(self) {
        if let Some(client) = self.client {
            connection::close(client).await;
        }
    }

    fn own_row(&self) -> String {
        format!("FROM pg_replication_slots WHERE slot_name = '{}'", self.name)
    }
}
