//! Keeps the catalog and the roster in the object store. Each change is one new object, and a
//! conditional put decides which of two writers wins.

pub mod announcing;
pub mod catalog_file;
pub mod catalog_store;
pub mod roster_store;
