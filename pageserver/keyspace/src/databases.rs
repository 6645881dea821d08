//! Databases, tablespaces and relation maps.

use pgformat::records::{dbase, relmap, tblspc};
use pgformat::wal::Record;
use pgformat::{Cursor, relmap as map_file};
use types::{FileTag, Key, Oid};

use crate::changes::Changes;
use crate::error::Fault;
use crate::keys;

/// Databases: made, copied, dropped.
pub fn dbase_redo(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    match record.kind() {
        dbase::CREATE_WAL_LOG => {
            let db = fields.u32()?;
            let spc = fields.u32()?;
            changes.put_whole(keys::database(spc, db), keys::present(&[]));
            Ok(())
        }
        dbase::CREATE_FILE_COPY => {
            let to = Directory { db: fields.u32()?, spc: fields.u32()? };
            let from = Directory { db: fields.u32()?, spc: fields.u32()? };
            copy(changes, from, to)
        }
        dbase::DROP => {
            let db = fields.u32()?;
            let count = fields.u32()?;
            for _ in 0..count {
                remove(changes, Directory { db, spc: fields.u32()? })?;
            }
            Ok(())
        }
        _ => Err(Fault::Unsupported),
    }
}

/// What a database has in one tablespace.
#[derive(Clone, Copy)]
struct Directory {
    db: Oid,
    spc: Oid,
}

fn remove(changes: &mut Changes<'_>, Directory { db, spc }: Directory) -> Result<(), Fault> {
    for (file, _) in changes.files(spc, db)? {
        changes.remove_file(file)?;
    }
    changes.put_whole(keys::database(spc, db), keys::absent());
    changes.put_whole(keys::relation_map(spc, db), keys::absent());
    Ok(())
}

/// Copies a directory: the record says no more than "copy it".
fn copy(changes: &mut Changes<'_>, from: Directory, to: Directory) -> Result<(), Fault> {
    remove(changes, to)?;
    for (file, blocks) in changes.files(from.spc, from.db)? {
        changes.copy_file(file, FileTag { spc: to.spc, db: to.db, ..file }, blocks)?;
    }

    let map = keys::relation_map(from.spc, from.db);
    if let Some((_, map)) = changes.scan(map, Key { block: 1, ..map })?.pop() {
        changes.put_whole(keys::relation_map(to.spc, to.db), map);
    }

    changes.put_whole(keys::database(to.spc, to.db), keys::present(&[]));
    Ok(())
}

/// Tablespaces: `oid u32`, and for a new one its location.
pub fn tblspc_redo(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    let key = keys::tablespace(fields.u32()?);
    match record.kind() {
        tblspc::CREATE => changes.put_whole(key, keys::present(fields.c_string()?)),
        tblspc::DROP => changes.put_whole(key, keys::absent()),
        _ => return Err(Fault::Unsupported),
    }
    Ok(())
}

/// A new relation map: `database u32 | tablespace u32 | length i32 | file`.
pub fn relmap_redo(record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    if record.kind() != relmap::UPDATE {
        return Err(Fault::Unsupported);
    }

    let mut fields = Cursor::new(&record.main);
    let db = fields.u32()?;
    let spc = fields.u32()?;
    let length = fields.u32()?;
    let file = fields.take(length as usize)?;
    map_file::decode(file).map_err(|_| Fault::Malformed("a damaged relation map"))?;

    changes.put_whole(keys::relation_map(spc, db), keys::present(file));
    Ok(())
}
