//! Finds migrations that make a dump wrong (hazard H-I19).
//!
//! `pg_dump` takes its snapshot first, and then its locks. It reads the rows as of the snapshot,
//! but finds tables, columns and their types as they are now. So if a table is rewritten or
//! replaced in between, it looks empty, and a column that takes another's name has none of its
//! values. `pg_dump` does not notice. It also copies a new partition of a table that is left out,
//! since it is given a list of names.
//!
//! Some objects can spoil the dump until its end, because it does not lock them. The values of an
//! enum or a composite type are written as that type is when their row is read. For schemas, see
//! [`crate::dump_swaps`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};
use wire::client::Client;

use crate::connection::{self, row, rows};
use crate::dump_selection::{Extent, Relation};
use crate::dump_survey::{Database, read_contents};
use crate::dump_swaps::Schemas;
use crate::session;

/// Each relation and each enum, with what its name leads to, and its kind.
const OBJECTS: &str = "\
SELECT nspname, relname::text, concat(CASE relkind WHEN 'r' THEN relfilenode ELSE c.oid END, ' ',
    hashtext(ARRAY(SELECT concat(attname, ' ', atttypid) FROM pg_attribute
                   WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum)::text)), relkind
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND c.oid >= 16384
UNION ALL
SELECT nspname, typname, t.oid::text, 'e'
FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace WHERE typtype = 'e'";
/// The objects that no dump locks, each with a key, a state and a name: the values of enums,
/// composite types, sequences, and the tables with the configuration of extensions.
///
/// - A sequence's key has the name of its table. A migration that changes both has waited for the
///   dump's lock on the table, and is harmless.
/// - The key of its version has its file too, since a restart writes its row as a rename does.
/// - A table's row type gets a new version when the table is renamed, and none from a `GRANT`.
const UNLOCKED: &str = "\
SELECT concat('value ', e.oid), e.xmin::text, nspname, typname
FROM pg_enum e JOIN pg_type t ON t.oid = enumtypid JOIN pg_namespace n ON n.oid = typnamespace
UNION ALL
SELECT concat('type ', c.oid),
    ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = c.oid ORDER BY attnum)::text,
    nspname, relname
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'c'
UNION ALL
SELECT concat(key, ' ', c.oid, ' ', refobjid::regclass), state, nspname, relname
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN pg_depend ON (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid),
    LATERAL (VALUES ('sequence', format('%s %I', relnamespace, relname)),
        ('version ' || relfilenode, c.xmin::text)) v (key, state)
WHERE relkind = 'S' AND relpersistence <> 't'
UNION ALL
SELECT format('table %I.%I', nspname, relname), concat(relfilenode, ' ', t.xmin,
    ARRAY(SELECT concat(attname, ' ', atttypid) FROM pg_attribute
          WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum)), nspname, relname
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_type t ON t.oid = reltype
WHERE relkind IN ('r', 'p') AND c.oid IN (SELECT unnest(extconfig) FROM pg_extension)";
/// How the keys of a table and of a sequence's version begin there.
const TABLE_KEY: &str = "table ";
const VERSION_KEY: &str = "version ";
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

/// What no dump locks, at one moment.
#[derive(Default)]
struct Unlocked {
    /// The answer to [`UNLOCKED`].
    objects: BTreeMap<String, (String, Name)>,
    schemas: Schemas,
}

/// Something that has changed on the source and may spoil the dump, with its name.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// An object that the dump locks, and so could change only before that.
    Lockable(String),
    /// An object on which the dump has no lock.
    Unlocked(String),
    /// A schema or a sequence that has had a `GRANT`, or was swapped and back.
    Updated(String),
}

/// A database's schema at one moment.
#[derive(Default)]
pub struct Schema {
    /// What `pg_dump` is to leave out.
    pub options: Vec<String>,
    /// The schemas that it leaves out with those, whatever is in them.
    skipped: BTreeSet<String>,
    /// The relations whose rows it leaves out.
    left_out: BTreeSet<Name>,
    /// The answer to [`OBJECTS`], without sequences and the relations of extensions.
    objects: BTreeMap<Name, String>,
    /// The schemas from which rows are copied.
    with_rows: BTreeSet<String>,
    unlocked: Unlocked,
    /// The user says that no swap of schemas is undone.
    ignores_grants: bool,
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

        let name_of = |one: &Relation| [one.schema.clone(), one.name.clone()];
        let relations = contents.relations.values();
        let dumpable = BTreeSet::from_iter(relations.clone().map(name_of));
        let left_out = relations.filter(|one| selection.extent(&contents, one) != Extent::Rows);
        let left_out = BTreeSet::from_iter(left_out.map(name_of));
        let skipped = contents.schemas.iter().filter(|name| !selection.takes_schema(name));

        let mut objects = BTreeMap::new();
        let mut with_rows = BTreeSet::new();
        for [schema, name, state, kind] in rows(client, OBJECTS).await? {
            let name = [schema, name];
            if kind == "e" || dumpable.contains(&name) {
                if (kind == "r" || kind == "S") && !left_out.contains(&name) {
                    with_rows.insert(name[0].clone());
                }
                // Nothing locks a sequence, and a new one of its name is as good as a restart.
                if kind != "S" {
                    objects.insert(name, state);
                }
            }
        }
        Ok(Schema {
            options: selection.options(&contents),
            skipped: skipped.cloned().collect(),
            left_out,
            objects,
            with_rows,
            unlocked: Unlocked::read(client).await?,
            ignores_grants: selection.ignore_grants,
        })
    }

    /// The change until `now` that says best what has happened: a swap of schemas looks like a
    /// change of all their tables too. `locked` is the answer to [`LOCKED`].
    fn find_change(&self, now: &Schema, locked: &BTreeSet<Name>) -> Option<Change> {
        let lockable = || Some(Change::Lockable(self.find_lockable(now, locked)?.join(".")));
        let unlocked = self.find_unlocked(&now.unlocked);
        unlocked.or_else(lockable).or_else(|| self.find_updated(&now.unlocked))
    }

    /// A copied object that has changed or is gone `now`, or a new one that should have been left
    /// out.
    fn find_lockable<'a>(&'a self, now: &'a Schema, locked: &BTreeSet<Name>) -> Option<&'a Name> {
        let copied = self.objects.iter().filter(|(name, _)| !self.left_out.contains(*name));
        let changed = copied.filter(|(name, state)| now.objects.get(*name) != Some(state));
        let new = now.left_out.difference(&self.left_out);
        let new = new.filter(|name| locked.is_empty() || locked.contains(*name));
        let mut all = changed.map(|(name, _)| name).chain(new);
        all.find(|name| !self.skipped.contains(&name[0]))
    }

    /// A copied object without a lock that has certainly changed by `now`.
    fn find_unlocked(&self, now: &Unlocked) -> Option<Change> {
        let schema = self.unlocked.schemas.find_replaced(&now.schemas, &self.with_rows);
        let schema = schema.map(|name| format!("the schema {name}"));
        let other = || self.find_object(now, |key| !key.starts_with(VERSION_KEY));
        schema.or_else(other).map(Change::Unlocked)
    }

    /// One that may only have had a `GRANT`.
    fn find_updated(&self, now: &Unlocked) -> Option<Change> {
        let schema = self.unlocked.schemas.find_updated(&now.schemas, &self.with_rows);
        let schema = schema.map(|name| format!("the schema {name}"));
        let sequence = || self.find_object(now, |key| key.starts_with(VERSION_KEY));
        schema.or_else(sequence).filter(|_name| !self.ignores_grants).map(Change::Updated)
    }

    /// A copied object whose key `counts`, and that has another state `now`. If the dump has needed
    /// one that is gone, it has failed. But a table that has left the list may have been replaced.
    fn find_object(&self, now: &Unlocked, counts: impl Fn(&str) -> bool) -> Option<String> {
        let has_changed = |key: &String, state| match now.objects.get(key) {
            Some((present, _)) => present != state,
            None => key.starts_with(TABLE_KEY),
        };
        let objects = self.unlocked.objects.iter().filter(|(key, _)| counts(key));
        let changed = objects.filter(|(key, (state, _))| has_changed(key, state));
        let mut names = changed.map(|(_, (_, name))| name);
        let name =
            names.find(|name| !self.skipped.contains(&name[0]) && !self.left_out.contains(*name));
        name.map(|name| name.join("."))
    }
}

impl Unlocked {
    async fn read(client: &mut Client) -> anyhow::Result<Unlocked> {
        let all = rows(client, UNLOCKED).await?.into_iter();
        let objects = all.map(|[key, state, schema, name]| (key, (state, [schema, name])));
        Ok(Unlocked { objects: objects.collect(), schemas: Schemas::read(client).await? })
    }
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
    /// Ends the session, once the dump has its locks. Returns a change since the schema was as
    /// `before`.
    pub async fn end(mut self, before: &Schema) -> anyhow::Result<Option<Change>> {
        let now = Schema::read(&mut self.0, self.1).await?;
        let locked = BTreeSet::from_iter(rows(&mut self.0, LOCKED).await?);
        connection::close(self.0).await;
        Ok(before.find_change(&now, &locked))
    }

    /// The same for the objects without a lock, if the others were found unchanged at the start.
    pub async fn end_with_unlocked(mut self, before: &Schema) -> anyhow::Result<Option<Change>> {
        let now = Unlocked::read(&mut self.0).await?;
        connection::close(self.0).await;
        Ok(before.find_unlocked(&now).or_else(|| before.find_updated(&now)))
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
        Schema { left_out, objects, with_rows: ["s".into()].into(), ..Schema::default() }
    }

    #[test]
    fn only_what_can_spoil_the_dump_counts() {
        let before = schema("a1 b1 X1");
        let changed =
            |now| before.find_lockable(&schema(now), &[].into()).map(|name| name[1].clone());
        assert_eq!(["a1 b1 c1 X2", "a1 b1"].map(changed), [None, None]);
        let found = ["a1 b2 X1", "b1 X1", "a1 b1 X1 Y1"].map(|now| changed(now).unwrap());
        assert_eq!(found, ["b", "a", "Y"]);

        let with_new = schema("a1 b1 X1 Y1");
        let locked = |words| schema(words).objects.into_keys().collect();
        assert!(before.find_lockable(&with_new, &locked("a b")).is_none(), "it came too late");
        assert!(before.find_lockable(&with_new, &locked("a b Y")).is_some());
        let skipping = Schema { skipped: ["s".into()].into(), ..schema("a1") };
        assert!(skipping.find_lockable(&schema("Y1"), &[].into()).is_none());
    }

    #[test]
    fn a_swap_is_named_in_place_of_its_tables_and_a_grant_comes_last() {
        let state = |tables, schemas| {
            let unlocked = Unlocked { schemas: Schemas::of(schemas), ..Unlocked::default() };
            Schema { unlocked, ..schema(tables) }
        };
        let found = |now| state("a1", "s11").find_change(&now, &[].into());
        assert_eq!(found(state("a2", "s22")), Some(Change::Unlocked("the schema s".into())));
        assert_eq!(found(state("a2", "s12")), Some(Change::Lockable("s.a".into())));
        assert_eq!(found(state("a1", "s12")), Some(Change::Updated("the schema s".into())));
    }
}
