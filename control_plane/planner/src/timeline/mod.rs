//! The state machines that take one timeline from one quorum to the next. The node in control and
//! the simulation both run them.

pub mod handover;
pub mod recovery;
