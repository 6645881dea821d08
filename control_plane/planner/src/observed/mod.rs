//! What a node knows of the cluster: what each node reports, and how long things have been so.

pub mod damage;
pub mod deadlines;
pub mod heartbeat;
pub mod history;
pub mod report;
pub mod storage;
pub mod usage;
pub mod view;
