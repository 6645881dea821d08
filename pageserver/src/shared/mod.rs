//! What all timelines share. [`context`] holds all of it.

pub mod agenda;
pub mod cache;
pub mod cluster_age;
pub mod context;
pub mod kept_files;
pub mod metrics;
pub mod page_builder;
pub mod page_cache;
pub mod peers;
pub mod safekeepers;
pub mod scratch;
pub mod scrub_state;
