//! What a safekeeper does with its timelines besides receiving and serving WAL. Jobs know nothing
//! of connections and requests that come in.
//!
//! In the background, until the safekeeper ends:
//! - [`archiver`]: brings committed WAL to the object store, and deletes it here, by
//!   [`archive_steps`] and [`archive_race`]
//! - [`skip_ahead`]: brings this member back when the WAL that it lacks has expired
//! - [`sleep`]: closes timelines that are not in use
//! - [`leaderless_commit`]: finds out what is committed after a compute was killed
//! - [`heartbeat`]: proves every minute that no other copy of this disk is in use
//!
//! When the control plane asks for it:
//! - [`membership`]: applies a change of the quorum, and copies timelines that are new here
//! - [`lost_quorum`]: rebuilds a timeline that a majority has lost
//!
//! [`peers`] lets them ask the other safekeepers.

pub mod archive_race;
pub mod archive_steps;
pub mod archiver;
pub mod heartbeat;
pub mod leaderless_commit;
pub mod lost_quorum;
pub mod membership;
pub mod peers;
pub mod skip_ahead;
pub mod sleep;
