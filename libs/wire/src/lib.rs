//! What processes say to each other, as types and as bytes. All roles take these definitions from
//! here, so that they never depend on each other.
//!
//! WAL and pages travel inside Postgres's own protocol ([`server`], [`client`]), and management
//! APIs use [`http`]. Every listener demands a token ([`auth`]).
//!
//! Every length that arrives is checked against a limit before anything is allocated for it.

pub mod answers;
pub mod auth;
pub mod blocking;
pub mod cache;
pub mod client;
pub mod compute;
pub mod direct;
pub mod durable_file;
pub mod frame;
pub mod http;
pub mod http_server;
pub mod import;
pub mod listener;
pub mod nodes;
pub mod pages;
pub mod pageserver;
pub mod port;
mod problem_code;
pub mod problems;
pub mod proposer;
pub mod proxy;
pub mod replication;
pub mod request_id;
pub mod routing;
pub mod safekeeper;
pub mod scratch;
pub mod scrub;
pub mod server;
pub mod socket;
pub mod sockets;
pub mod task;
pub mod tcp;
pub mod text_file;
pub mod tls;
