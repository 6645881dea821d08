//! Brings a cluster into service: bootstraps a new one, finishes what was interrupted, and keeps
//! the quorum in line with the roster.

pub mod bootstrap;
pub(crate) mod quorum;
pub(crate) mod up;
