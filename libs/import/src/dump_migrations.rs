//! Finds migrations that make a dump wrong (hazard H-I19).
//!
//! `pg_dump` takes its snapshot first, and then its locks. It reads the rows as of the snapshot,
//! but finds tables, columns and their types as they are now. So if a table is rewritten or
//! replaced in between, it looks empty, and a column that takes another's name has none of its
//! values. `pg_dump` does not notice. It also copies a new partition of a table that is left out,
//! since it is given a list of names.
//!
//! No lock protects a type, so the values of an enum or a composite type are written as that type
//! is at the moment at which their row is read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};
use wire::client::Client;

use crate::connection::{self, row, rows};
use crate::dump_selection::Extent;
use crate::dump_survey::{Database, read_contents};
use crate::session;

/// Each relation and each value of an enum, with what its name leads to.
const OBJECTS: &str = "\
SELECT nspname, relname::text, concat(CASE relkind WHEN 'r' THEN relfilenode ELSE c.oid END, ' ',
    hashtext(ARRAY(SELECT concat(attname, ' ', atttypid) FROM pg_attribute
                   WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum)::text))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND c.oid >= 16384
UNION ALL
SELECT nspname, concat(typname, '.', enumlabel), e.oid::text
FROM pg_enum e JOIN pg_type t ON t.oid = enumtypid JOIN pg_namespace n ON n.oid = typnamespace";
/// The id of each composite type and of each value of an enum, with a state that changes with the
/// way in which that is written, and the name of its type.
const TYPES: &str = "\
SELECT concat(e.tableoid, ' ', e.oid), e.xmin::text, nspname, typname
FROM pg_enum e JOIN pg_type t ON t.oid = enumtypid JOIN pg_namespace n ON n.oid = typnamespace
UNION ALL
SELECT concat(c.tableoid, ' ', c.oid),
    ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = c.oid ORDER BY attnum)::text,
    nspname, relname
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'c'";
/// The tables that a dump has locked, which are those that it has. None is, once it has ended.
const LOCKED: &str = "\
SELECT DISTINCT nspname, relname
FROM pg_locks l JOIN pg_stat_activity a USING (pid) JOIN pg_class c ON c.oid = relation
    JOIN pg_namespace n ON n.oid = relnamespace
WHERE granted AND c.oid >= 16384 AND l.database = datid AND datname = current_database()
    AND usename = session_user AND application_name IN ('pg_dump', 'varve')";
/// Lets the session be idle while `pg_dump` waits, and says whether that can connect beside it.
const PREPARE: &str = "\
SELECT rolconnlimit = 1 AND NOT rolsuper,
    (SELECT set_config(name, '0', false) FROM pg_settings WHERE name = 'idle_session_timeout')
FROM pg_roles WHERE rolname = session_user";
/// How long a login after the dump is tried. The dump's own session may still hold the role's only
/// connection.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
const RESUME_DELAY: Duration = Duration::from_millis(200);

/// The schema and the name of an object.
type Name = [String; 2];
/// The answer to [`TYPES`].
type Types = BTreeMap<String, (String, Name)>;

/// A database's schema at one moment.
pub struct Schema {
    /// What `pg_dump` is to leave out.
    pub options: Vec<String>,
    /// The schemas that it leaves out with those, whatever is in them.
    skipped: BTreeSet<String>,
    /// The relations whose rows it leaves out.
    left_out: BTreeSet<Name>,
    /// The answer to [`OBJECTS`].
    objects: BTreeMap<Name, String>,
    types: Types,
}

/// A session beside a dump.
pub struct Watcher<'a>(Client, &'a Database);

impl Schema {
    /// Fails if a name of the user's choice has meant something at the survey, and no longer does.
    async fn read(client: &mut Client, database: &Database) -> anyhow::Result<Schema> {
        let contents = read_contents(client).await?;
        let selection = &database.selection;
        let [then, now] =
            [&database.contents, &contents].map(|one| selection.unknown_names(&[one]));
        if let Some(gone) = now.iter().find(|name| !then.contains(name)) {
            bail!("'{}' no longer has the {gone}: check your choice", database.name);
        }

        let relations = contents.relations.values();
        let left_out = relations.filter(|one| selection.extent(&contents, one) != Extent::Rows);
        let skipped = contents.schemas.iter().filter(|name| !selection.takes_schema(name));
        let objects = rows(client, OBJECTS).await?.into_iter();
        Ok(Schema {
            options: selection.options(&contents),
            skipped: skipped.cloned().collect(),
            left_out: left_out.map(|one| [one.schema.clone(), one.name.clone()]).collect(),
            objects: objects.map(|[schema, name, state]| ([schema, name], state)).collect(),
            types: read_types(client).await?,
        })
    }

    /// A copied object that has changed or is gone `now`, or a new one that should have been left
    /// out. `locked` is the answer to [`LOCKED`].
    fn find_changed<'a>(&'a self, now: &'a Schema, locked: &BTreeSet<Name>) -> Option<&'a Name> {
        let copied = self.objects.iter().filter(|(name, _)| !self.left_out.contains(*name));
        let changed = copied.filter(|(name, state)| now.objects.get(*name) != Some(state));
        let new = now.left_out.difference(&self.left_out);
        let new = new.filter(|name| locked.is_empty() || locked.contains(*name));
        let mut all = changed.map(|(name, _)| name).chain(new);
        all.find(|name| !self.skipped.contains(&name[0])).or(self.find_changed_type(&now.types))
    }

    /// A type whose values are written in another way `now`. One that is gone had no values in a
    /// locked table.
    fn find_changed_type(&self, now: &Types) -> Option<&Name> {
        let has_changed = |id, state| now.get(id).is_some_and(|(present, _)| present != state);
        let changed = self.types.iter().filter(|(id, (state, _))| has_changed(*id, state));
        changed.map(|(_, (_, name))| name).find(|name| !self.skipped.contains(&name[0]))
    }
}

async fn read_types(client: &mut Client) -> anyhow::Result<Types> {
    let types = rows(client, TYPES).await?.into_iter();
    Ok(types.map(|[id, state, schema, name]| (id, (state, [schema, name]))).collect())
}

/// Reads the schema just before a dump. There is no watcher if the role has only one connection.
pub async fn begin(database: &Database) -> anyhow::Result<(Schema, Option<Watcher<'_>>)> {
    let mut client = session::open(&database.address, &database.address.database).await?;
    let [is_only_session] = row(&mut client, PREPARE).await?;
    let schema = Schema::read(&mut client, database).await?;
    if is_only_session == "t" {
        connection::close(client).await;
        return Ok((schema, None));
    }
    Ok((schema, Some(Watcher(client, database))))
}

/// Opens a session again, once the dump has ended.
pub async fn resume(database: &Database) -> anyhow::Result<Watcher<'_>> {
    let began = Instant::now();
    loop {
        match session::open(&database.address, &database.address.database).await {
            Err(_) if began.elapsed() < RESUME_TIMEOUT => sleep(RESUME_DELAY).await,
            outcome => return Ok(Watcher(outcome?, database)),
        }
    }
}

impl Watcher<'_> {
    /// Ends the session, once the dump has its locks. Returns an object that has changed since the
    /// schema was as `before`.
    pub async fn end(mut self, before: &Schema) -> anyhow::Result<Option<String>> {
        let now = Schema::read(&mut self.0, self.1).await?;
        let locked = BTreeSet::from_iter(rows(&mut self.0, LOCKED).await?);
        connection::close(self.0).await;
        Ok(before.find_changed(&now, &locked).map(|name| name.join(".")))
    }

    /// The same for types alone, if the tables were found unchanged while the dump had its locks.
    pub async fn end_with_types(mut self, before: &Schema) -> anyhow::Result<Option<String>> {
        let now = read_types(&mut self.0).await?;
        connection::close(self.0).await;
        Ok(before.find_changed_type(&now).map(|name| name.join(".")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a name of one letter and a state. Capitals are left out.
    fn schema(words: &str) -> Schema {
        let object = |word: &str| (["s".to_owned(), word[..1].into()], word[1..].to_owned());
        let objects = BTreeMap::from_iter(words.split(' ').map(object));
        let left_out = objects.keys().filter(|name| name[1].as_str() < "a").cloned().collect();
        let (options, skipped, types) = Default::default();
        Schema { options, skipped, left_out, objects, types }
    }

    #[test]
    fn only_what_can_spoil_the_dump_counts() {
        let before = schema("a1 b1 X1");
        let changed =
            |now| before.find_changed(&schema(now), &[].into()).map(|name| name[1].clone());
        assert_eq!(["a1 b1 c1 X2", "a1 b1"].map(changed), [None, None]);
        let found = ["a1 b2 X1", "b1 X1", "a1 b1 X1 Y1"].map(|now| changed(now).unwrap());
        assert_eq!(found, ["b", "a", "Y"]);

        let with_new = schema("a1 b1 X1 Y1");
        let locked = |words| schema(words).objects.into_keys().collect();
        assert!(before.find_changed(&with_new, &locked("a b")).is_none(), "it came too late");
        assert!(before.find_changed(&with_new, &locked("a b Y")).is_some());
        let skipping = Schema { skipped: ["s".into()].into(), ..schema("a1") };
        assert!(skipping.find_changed(&schema("Y1"), &[].into()).is_none());
    }
}
