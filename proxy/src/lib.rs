//! One port for all endpoints of all projects. `docs/internals/rfcs/0011-proxy.md` has the design.
//!
//! ```text
//! client ─ TLS ─► any proxy (edge) ─ TLS ─► the proxy beside the endpoint (home) ─► Postgres
//! ```
//! 1. The *edge* ends TLS, reads which endpoint is meant, and asks its node where that is.
//! 2. The *home* has its node wake the endpoint, and fetches the role's verifier from Postgres.
//! 3. The edge checks the client's password by SCRAM. The proof reveals a key.
//! 4. The home logs in to Postgres with that key. From then on both only copy bytes.
//!
//! The same port takes SQL over HTTP, and sessions over WebSocket (`edge/web.rs`).
//!
//! A proxy keeps nothing. After a crash its clients connect again.

// From the bottom up: a module uses only those in its own paragraph and above it.
mod config;
pub mod parsers;

mod budget;
mod carrier;
mod limits;
mod log;
mod messages;
mod passwords;
pub mod tls;
mod websocket;

mod api_client;
mod copy;
mod lease;
mod socket;

mod queue;

mod pooled;

mod backend;
mod sessions;

mod shared;

mod home;
mod places;

mod peers;

mod own_ports;
mod reach;

mod sql;

mod edge;

mod server;

pub use config::Config;
pub use server::run;
pub use shared::threads;
