//! Starts and stops the safekeepers, the pageserver and the computes of this host, and starts them
//! again when they fail.

pub mod caches;
pub mod cluster_deletion;
mod compute_start;
pub mod computes;
pub mod endpoint_files;
mod hosted;
pub mod hosting;
pub mod pages;
pub mod pageserver_links;
mod peer_cache;
pub mod probes;
pub mod process_start;
mod seal_spilling;
pub mod sleep;
pub mod storage_roles;
pub mod successor;
pub mod supervision;
pub mod tokens;
pub mod watchdog;
pub mod workers;
