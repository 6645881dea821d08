//! What processes say to each other, as types and as bytes. All roles take these definitions from
//! here, so that they never depend on each other.
//!
//! - [`frame`]: messages of the Postgres frontend/backend protocol, version 3, as bytes
//! - [`server`] and [`client`]: the two sides of a connection: start-up, password, simple queries,
//!   CopyBoth
//! - [`auth`]: the signed tokens that every listener demands
//! - [`pages`]: what a compute and the pageserver say to each other inside CopyBoth
//! - [`proposer`]: what a compute and the safekeepers say to each other inside CopyBoth
//! - [`replication`]: what senders and receivers of WAL say to each other inside CopyBoth
//! - [`http`]: what all management APIs have in common: errors, authentication, `/metrics`
//! - [`compute`], [`safekeeper`] and [`pageserver`]: what each of these management APIs takes and
//!   answers
//! - [`problems`]: what needs an operator's attention, in the same form from every role
//! - [`text_file`]: small files that people write, read with a limit
//! - [`durable_file`]: small files that Varve writes, replaced as a whole
//! - [`nodes`]: where the safekeepers listen
//! - [`listener`] and [`sockets`]: the two sides of a role's port and its private Unix socket
//! - [`http_server`]: serves a management API there
//! - [`port`]: free ports for listeners whose address must be known before they listen
//! - [`tcp`]: settings of connections
//!
//! Every length that arrives is checked against a limit before anything is allocated for it.

pub mod auth;
pub mod client;
pub mod compute;
pub mod durable_file;
mod error_code;
pub mod frame;
pub mod http;
pub mod http_server;
pub mod listener;
pub mod nodes;
pub mod pages;
pub mod pageserver;
pub mod port;
mod problem_code;
pub mod problems;
pub mod proposer;
pub mod replication;
pub mod safekeeper;
pub mod server;
pub mod sockets;
pub mod tcp;
pub mod text_file;
