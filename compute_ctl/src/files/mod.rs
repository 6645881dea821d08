//! The data directory that Postgres sees.
//!
//! [`data_directory`] describes its files, and [`boot`] the record from which Postgres starts.
//! [`fuse`] fetches pages when they are read, [`eager`] fetches all of them first, and [`hydrate`]
//! chooses between the two.

pub mod boot;
pub mod data_directory;
pub mod eager;
pub mod fuse;
pub mod handover;
pub mod hydrate;
pub mod seal;
