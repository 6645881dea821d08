//! Finds the tables that a dump may have taken for empty (hazard H-I19).
//!
//! `pg_dump` takes its snapshot first, and then its locks. If `TRUNCATE` or `ALTER TABLE` rewrites
//! a table in between, or another table takes its name, the snapshot sees none of its rows.
//! `pg_dump` does not notice. Such a table has another file afterwards.

use std::collections::BTreeMap;

use wire::client::Client;

use crate::connection::{self, row, rows};
use crate::dump_survey::Database;
use crate::session;

const FILES: &str = "\
SELECT nspname, relname, c.oid, relfilenode FROM pg_class c
JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'r' AND c.oid >= 16384";

/// The oid and the file of each table whose rows are copied, by its schema and name.
pub struct Files(BTreeMap<[String; 2], [u32; 2]>);

async fn open(database: &Database) -> anyhow::Result<Client> {
    session::open(&database.address, &database.address.database).await
}

async fn read(client: &mut Client, database: &Database) -> anyhow::Result<Files> {
    let mut files = BTreeMap::new();
    for [schema, name, oid, file] in rows(client, FILES).await? {
        let table = [schema, name];
        if database.filled.contains(&table) {
            files.insert(table, [oid.parse()?, file.parse()?]);
        }
    }
    Ok(Files(files))
}

/// The files before a dump begins.
pub async fn before(database: &Database) -> anyhow::Result<Files> {
    let mut client = open(database).await?;
    let files = read(&mut client, database).await?;
    connection::close(client).await;
    Ok(files)
}

/// The schemas and names of the tables that have got another file since `before`, and are not empty
/// now. That may also have happened just after the dump, so each is suspect only if its copy is
/// empty.
pub async fn since(database: &Database, before: &Files) -> anyhow::Result<Vec<[String; 2]>> {
    let mut client = open(database).await?;
    let mut rewritten = Vec::new();
    for (table, now) in read(&mut client, database).await?.0 {
        if before.0.get(&table).is_none_or(|then| *then == now) {
            continue;
        }
        // This fails while the table is locked again.
        let size = row(&mut client, &format!("SELECT pg_relation_size({})", now[0])).await;
        if !size.is_ok_and(|[bytes]| bytes == "0") {
            rewritten.push(table);
        }
    }
    connection::close(client).await;
    Ok(rewritten)
}
