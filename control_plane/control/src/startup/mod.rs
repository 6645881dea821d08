//! Brings a cluster into service: bootstraps a new one, and finishes what was interrupted.

pub(crate) mod bootstrap;
pub(crate) mod up;
