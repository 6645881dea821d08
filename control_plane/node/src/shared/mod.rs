//! What all parts of a running node share. [`state`] holds all of it.

pub mod blocking;
pub mod clock;
pub mod gate;
pub mod jobs;
pub mod lag;
pub mod locks;
pub mod node;
pub mod pageserver_client;
pub mod public_side;
pub mod state;
pub mod storage;
pub mod threads;
