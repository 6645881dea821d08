//! Rules without IO: how long history is retained, which readers hold it back, and at which LSN a
//! read is answered.

pub mod interval;
pub mod leases;
pub mod retention;
pub mod scrub;
