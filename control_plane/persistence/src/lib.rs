//! Keeps the catalog and the roster in the object store. Each change is one new object, and a
//! conditional put decides which of two writers wins.

pub mod announcing;
pub mod catalog_file;
pub mod catalog_store;
mod error;
pub mod roster_store;

pub use error::message_of;

/// Compares the bytes of an object with its checksum. The error says what is wrong.
type Check = fn(&[u8]) -> Result<(), String>;

/// The folders of the catalog and the roster, each with a check of its objects for the scrub.
pub const CHECKED_FOLDERS: &[(&str, Check)] =
    &[("catalog", catalog_file::check), ("roster", roster_store::check)];
