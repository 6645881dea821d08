//! Changes the members of the WAL quorum, also after a majority of them was lost.

pub mod damage;
pub mod lost_quorum;
pub mod membership;
