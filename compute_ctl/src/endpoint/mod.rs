//! What a compute knows about itself: its status, the notes that it leaves for the endpoint's next
//! compute, and whether its machine was suspended.

pub mod backpressure;
pub mod cache;
mod ingest_lag;
pub mod load;
pub mod notes;
pub mod standstill;
pub mod status;
