//! What each node decides about its own host, whoever is in control.

pub mod duties;
pub mod health;
pub mod restarts;
