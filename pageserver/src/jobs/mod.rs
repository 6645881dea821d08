//! Background work: [`watcher`] wakes timelines that have work due, [`upkeep`] does that work,
//! [`monitor`] reports what lags, and [`scrub`] looks for damage.

pub mod monitor;
pub mod scrub;
pub mod upkeep;
pub mod watcher;
