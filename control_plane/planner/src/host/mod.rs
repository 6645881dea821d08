//! What each node decides about its own host, no matter which node is in control.

pub mod budget;
pub mod duties;
pub mod endpoint;
pub mod health;
pub mod omissions;
pub mod restarts;
pub mod sleep;
pub mod tuning;
