//! Turns committed WAL into versions of pages: [`receiver`] streams it from a safekeeper, and
//! [`ingester`] applies it.

pub mod ingester;
pub mod receiver;
pub mod replay;
