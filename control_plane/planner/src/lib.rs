//! Decides everything that happens in a cluster by itself. No IO, no clock, no randomness.
//!
//! [`plan`] takes what should be (the roster and the catalog), what is (the nodes' reports, and for
//! how long each trouble has lasted) and the time. It returns what to do, and what cannot be done.
//! The node in control carries that out (`control::executor`), and may fail or die at any point:
//! the next plan follows from the states alone. `control_plane/simulation` runs all of this through
//! the faults of real hosts.
//!
//! | question | function |
//! |---|---|
//! | Which node is in control? | [`observed::view::View::controller`] |
//! | Does an endpoint move? | [`decisions::moves::plan_endpoint`] |
//! | To which node does it go? | [`decisions::placement::Placer::choose`] |
//! | Which safekeepers should the quorum have? | [`decisions::quorum::wanted_members`] |
//! | When can a timeline do without the old safekeepers? | [`timeline::handover`] |
//! | How does it go on after their loss? | [`timeline::recovery`] |
//! | What is left of creating or deleting a branch? | [`decisions::steps::due`] |
//! | How much history does a timeline keep? | [`decisions::retention::updates`] |
//! | Has a branch expired? | [`observed::deadlines::Deadlines`] |
//! | What does one node run, and whom does it let in? | [`host::duties`] |
//! | When is a failed process started again? | [`host::restarts::decide`] |

// From the bottom up: a module uses only those in its own paragraph and above it.
pub mod actions;
pub mod observed;

pub mod timeline;

pub mod decisions;
pub mod host;

pub use decisions::plan;
