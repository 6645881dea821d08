//! Rules without IO: how long history is retained, which readers hold it back, at which LSN a read
//! is answered, and where WAL is read.

pub mod interval;
pub mod leases;
pub mod retention;
pub mod scrub;
pub mod source;
