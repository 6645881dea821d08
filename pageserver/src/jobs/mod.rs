//! Background work: [`watcher`] wakes timelines that have work due, [`upkeep`] does that work, and
//! [`monitor`] reports what lags.

pub mod monitor;
pub mod upkeep;
pub mod watcher;
