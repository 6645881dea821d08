//! Asks a running source for all that decides whether it can be dumped. It only reads.

use anyhow::ensure;
use futures::future::try_join_all;
use wire::client::Client;

use crate::address::Address;
use crate::connection::{self, Purpose, row, rows};
use crate::session;

/// The tables and sequences that `pg_dump` would fail on, and whether row security is the reason.
/// Of an extension's tables it mostly reads nothing.
const UNREADABLE: &str = "\
SELECT DISTINCT ON (2) c.oid::regclass, relkind = 'r' AND row_security_active(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'S') AND relpersistence <> 't' AND c.oid >= 16384
  AND nspname <> 'information_schema'
  AND NOT EXISTS (SELECT FROM pg_depend
                  WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
  AND (NOT has_table_privilege(c.oid, 'SELECT') OR NOT has_schema_privilege(n.oid, 'USAGE')
       OR (relkind = 'r' AND row_security_active(c.oid)))
ORDER BY 2";
/// Fails if a large object cannot be read. It tries one of each kind.
const READ_LARGE_OBJECTS: &str = "\
SELECT count(lo_get(oid, 0, 0))
FROM (SELECT min(oid) AS oid FROM pg_largeobject_metadata GROUP BY lomowner, lomacl::text) kinds";

/// Opens a session on the first host that lets us in. `pg_dump` may choose another, so this fails
/// if any of them is a pooler.
async fn open_for_dump(address: &Address) -> anyhow::Result<Client> {
    let database = &address.database;
    if address.hosts.len() > 1 {
        let check = async |host: Address| {
            if let Ok(mut client) = connection::connect(&host, Purpose::Sql(database)).await {
                session::claim(&mut client, &host, database).await?;
                connection::close(client).await;
            }
            anyhow::Ok(())
        };
        try_join_all(address.each_host().map(check)).await?;
    }
    session::open(address, database).await
}

/// Fails if `pg_dump` could not read all rows, or would change sessions that other clients share.
/// Returns the number of the source's major, and the database's name: a pooler may know it by
/// another.
pub async fn check_for_dump(address: &Address) -> anyhow::Result<(u32, String)> {
    let mut client = open_for_dump(address).await?;
    let user = &address.user;
    let role = address.user.replace('"', "\"\"");
    let mut lacks = Vec::new();
    for [table, has_row_security] in rows(&mut client, UNREADABLE).await? {
        lacks.push(match has_row_security.as_str() {
            "t" => format!("all rows of {table}. On the source: ALTER ROLE \"{role}\" BYPASSRLS"),
            _ => format!(
                "{table}. It needs SELECT on all tables and sequences. From PostgreSQL 14 on, a \
                 role with INHERIT gets that by: GRANT pg_read_all_data TO \"{role}\""
            ),
        });
    }
    if let Err(error) = rows::<1>(&mut client, READ_LARGE_OBJECTS).await {
        lacks.push(format!("all large objects ({error}): grant it the roles that own them"));
    }
    ensure!(lacks.is_empty(), "'{user}' may not read {}", lacks.join("\nIt may not read "));

    let sql = "SELECT current_setting('server_version_num'), current_database()";
    let [version, database] = row(&mut client, sql).await?;
    Ok((version.parse::<u32>()? / 10_000, database))
}
