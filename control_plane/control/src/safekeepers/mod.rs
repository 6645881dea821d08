//! Changes the members of the WAL quorum, also after a majority of them was lost.

pub(crate) mod copies;
pub(crate) mod handover;
pub mod lost_quorum;
pub mod membership;
pub(crate) mod recovery;
