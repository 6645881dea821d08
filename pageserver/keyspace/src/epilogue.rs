//! Small files that a compute saves when it stops cleanly, as logical messages to ourselves.
//!
//! Anyone who can run SQL can write logical messages, so a file counts only if SQL could not have
//! written its message ([`is_from_sql`]), if its path is one of [`KEPT_FILES`], and if the whole
//! epilogue arrived (hazards H-D5, H-D35). Until then its files lie under keys of their own: a
//! compute that dies in the middle leaves the previous ones valid, and the next compute's first
//! record, a shutdown checkpoint, throws the unfinished ones away.

use pgformat::records::logical_message;
use pgformat::wal::{LogicalMessage, Record};
use types::Key;

use crate::changes::Changes;
use crate::error::Fault;
use crate::keys;

/// A message with this prefix followed by a path holds that file.
pub const FILE_PREFIX: &str = "varve-file:";
/// A message with this prefix ends the files of an epilogue.
pub const EPILOGUE_DONE: &str = "varve-epilogue:done";
/// The files that an epilogue may save. Their order is part of the stored format.
pub const KEPT_FILES: [&str; 4] = [
    "postgresql.auto.conf",
    "pg_stat/pgstat.stat",
    "pg_stat/pg_stat_statements.stat",
    "autoprewarm.blocks",
];
/// Longer files are ignored: a cluster with 100,000 relations has about 30 MiB of statistics.
const FILE_SIZE_MAX: usize = 64 << 20;

/// Whether a logical message may have been written with SQL: that puts the id of its database into
/// the first field, and no database has the id zero.
fn is_from_sql(record: &Record) -> bool {
    record.main.first_chunk() != Some(&[0; 4])
}

/// Handles logical messages, most of which are not Varve's. Returns whether this one ends a clean
/// stop.
pub fn logicalmsg_redo(record: &Record, changes: &mut Changes<'_>) -> Result<bool, Fault> {
    if record.kind() != logical_message::MESSAGE {
        return Err(Fault::Unsupported);
    }
    if is_from_sql(record) {
        return Ok(false);
    }

    let message = LogicalMessage::decode(&record.main)?;
    if message.transactional {
        return Ok(false);
    }

    if message.prefix == EPILOGUE_DONE {
        for (pending, value) in pending_files(changes)? {
            changes.put_whole(keys::kept_file(pending.db), value);
            changes.put_whole(pending, keys::absent());
        }
        return Ok(true);
    }

    let path = message.prefix.strip_prefix(FILE_PREFIX);
    if let Some(index) = KEPT_FILES.iter().position(|kept| path == Some(*kept))
        && message.content.len() <= FILE_SIZE_MAX
    {
        changes.put_whole(keys::pending_file(index as u32), keys::present(&message.content));
    }
    Ok(false)
}

/// Forgets the files of an epilogue that never ended.
pub fn discard(changes: &mut Changes<'_>) -> Result<(), Fault> {
    for (pending, _) in pending_files(changes)? {
        changes.put_whole(pending, keys::absent());
    }
    Ok(())
}

fn pending_files(changes: &Changes<'_>) -> Result<Vec<(Key, bytes::Bytes)>, Fault> {
    let (from, to) = keys::range(keys::PENDING_FILE);
    let mut files = changes.scan(from, to)?;
    files.retain(|(_, value)| keys::content(value).is_some());
    Ok(files)
}
