//! Finds migrations that make a dump wrong (hazard H-I19).
//!
//! `pg_dump` takes its snapshot first, and then its locks. It reads the rows as of the snapshot,
//! but finds tables and columns by their present names. So if a table is rewritten or replaced in
//! between, it looks empty, and a column that takes another's name has none of its values.
//! `pg_dump` does not notice.

use std::collections::BTreeMap;

use wire::client::Client;

use crate::connection::{self, rows};
use crate::dump_survey::Database;
use crate::session;

/// Each table, with what its name and those of its columns lead to.
const TABLES: &str = "\
SELECT nspname, relname, concat(relfilenode, ' ', hashtext(array_to_string(ARRAY(
    SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum), ' ')))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND relpersistence <> 't' AND c.oid >= 16384";

/// A session that has looked at the tables before a dump began.
pub struct Tables {
    client: Client,
    /// Only those whose rows are copied.
    before: BTreeMap<[String; 2], String>,
}

async fn read(client: &mut Client) -> anyhow::Result<BTreeMap<[String; 2], String>> {
    let all = rows(client, TABLES).await?.into_iter();
    Ok(all.map(|[schema, name, state]| ([schema, name], state)).collect())
}

impl Tables {
    /// Opens the session.
    pub async fn open(database: &Database) -> anyhow::Result<Tables> {
        let mut client = session::open(&database.address, &database.address.database).await?;
        let mut before = read(&mut client).await?;
        before.retain(|table, _| database.filled.contains(table));
        Ok(Tables { client, before })
    }

    /// Closes it, once the dump has its locks. Returns a table that has changed or is gone.
    pub async fn find_changed(mut self) -> anyhow::Result<Option<String>> {
        let now = read(&mut self.client).await?;
        connection::close(self.client).await;
        let mut before = self.before.iter();
        Ok(before.find(|(table, state)| now.get(*table) != Some(state)).map(|one| one.0.join(".")))
    }
}
