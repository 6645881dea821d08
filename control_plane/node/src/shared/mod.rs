//! What all parts of a running node share. [`state`] holds all of it.

pub mod blocking;
pub mod lag;
pub mod node;
pub mod state;
pub mod storage;
