//! The two ports on which a safekeeper takes requests. Every connection needs a token.
//!
//! - [`wal_server`] speaks Postgres's replication protocol: [`replication_command`] parses what
//!   clients ask for, [`proposer_session`] takes WAL from a compute, [`slots`] keeps replication
//!   slots, [`wal_sender`] streams committed WAL to readers, and [`stock_readers`] tells standbys
//!   when their timeline has ended
//! - [`http`] is the management API, with [`metrics`] for Prometheus

pub mod http;
mod metrics;
mod proposer_session;
mod replication_command;
mod slots;
mod stock_readers;
mod throttle;
mod wal_sender;
pub mod wal_server;
