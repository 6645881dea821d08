//! Replication slots, which outlive their compute, the older WAL that they need, and the connection
//! of a replica's WAL receiver.

mod backlog;
pub mod old_wal;
pub mod slots;
pub mod wal_relay;
