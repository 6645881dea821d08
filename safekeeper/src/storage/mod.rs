//! What a safekeeper keeps: files on its own disk, and WAL in the archive. Nothing here knows of
//! proposers, replies or connections.
//!
//! From the bottom up. Each file uses only those before it in this list:
//! - [`disk`]: system calls that erase parts of files, and the free space on a disk
//! - [`control_file`]: what this member has promised for one timeline
//! - [`data_dir`]: whose disk this is, and which timelines it has or had
//! - [`registration`]: proves that this disk is in its newest state
//! - [`wal_segments`]: one timeline's WAL in segment files
//! - [`wal_appender`]: writes at the end of that WAL and calls fdatasync
//! - [`wal_archive`]: the archived segments in the object store
//! - [`wal_reader`]: reads WAL from this disk, and otherwise from the archive
//! - [`record_boundary`]: finds the boundaries between records

pub mod control_file;
pub mod data_dir;
pub mod disk;
pub mod record_boundary;
pub mod registration;
pub mod wal_appender;
pub mod wal_archive;
pub mod wal_reader;
pub mod wal_segments;

#[cfg(test)]
mod tests;
