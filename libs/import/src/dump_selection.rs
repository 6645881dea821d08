//! Decides which tables of a database a dump copies. No IO.
//!
//! `pg_dump` is only ever told what to leave out. If it is told what to take, it drops extensions,
//! types and large objects without a word.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What the user has chosen. A table is named as `TABLE` or `SCHEMA.TABLE`, without quotes. Its
/// partitions, children and sequences go with it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Selection {
    /// Only these schemas, if there are any.
    pub schemas: Vec<String>,
    /// Not these schemas.
    pub exclude_schemas: Vec<String>,
    /// Only these tables and views, if there are any.
    pub tables: Vec<String>,
    /// Not these tables and views.
    pub exclude_tables: Vec<String>,
    /// These tables stay empty.
    pub exclude_rows: Vec<String>,
    /// What has had a `GRANT` during the dump was not swapped, says the user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignore_grants: bool,
}

/// A table, view or sequence that `pg_dump` reads.
#[derive(Clone, Debug, Default)]
pub struct Relation {
    /// Its schema.
    pub schema: String,
    /// Its name there.
    pub name: String,
    /// The oid of the table whose partition, child or sequence it is.
    pub parent: Option<u32>,
    /// The oids of the tables to which its foreign keys refer.
    pub references: Vec<u32>,
    /// Whether it is a sequence.
    pub is_sequence: bool,
    /// Whether it is unlogged.
    pub is_unlogged: bool,
    /// The role lacks a privilege that `pg_dump` needs.
    pub is_unreadable: bool,
    /// Row security hides rows from the role.
    pub hides_rows: bool,
    /// The size of its rows, as of its last `VACUUM` or `ANALYZE`.
    pub bytes: u64,
}

/// What a database has.
#[derive(Debug, Default)]
pub struct Contents {
    /// Its schemas, without Postgres's own.
    pub schemas: Vec<String>,
    /// Its relations, by oid.
    pub relations: BTreeMap<u32, Relation>,
}

/// How much of a relation is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Nothing.
    Nothing,
    /// Its definition.
    Definition,
    /// Its rows too.
    Rows,
}

impl Relation {
    fn is_among(&self, names: &[String]) -> bool {
        names.iter().any(|name| *name == self.name || *name == self.to_string())
    }
}

impl std::fmt::Display for Relation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.schema, self.name)
    }
}

/// A pattern of `pg_dump` that matches only `name`.
fn exactly(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl Selection {
    /// The names that none of the `databases` has, each with its kind.
    pub fn unknown_names(&self, databases: &[&Contents]) -> Vec<String> {
        let schemas = self.schemas.iter().chain(&self.exclude_schemas);
        let tables = self.tables.iter().chain(&self.exclude_tables).chain(&self.exclude_rows);
        let is_table = |name: &String| {
            let mut all = databases.iter().flat_map(|one| one.relations.values());
            all.any(|relation| relation.is_among(std::slice::from_ref(name)))
        };
        let schemas =
            schemas.filter(|name| !databases.iter().any(|one| one.schemas.contains(name)));
        let tables = tables.filter(|name| !is_table(name)).map(|name| format!("table '{name}'"));
        schemas.map(|name| format!("schema '{name}'")).chain(tables).collect()
    }

    /// Whether tables are chosen, and each of them is left out again.
    pub fn contradicts_itself(&self, databases: &[&Contents]) -> bool {
        let copies_any = |one: &&Contents| {
            let chosen = one.relations.values().filter(|own| own.is_among(&self.tables));
            chosen.map(|own| self.extent(one, own)).any(|extent| extent != Extent::Nothing)
        };
        !self.tables.is_empty() && !databases.iter().any(copies_any)
    }

    /// Whether anything in this schema can be copied.
    pub(crate) fn takes_schema(&self, name: &String) -> bool {
        (self.schemas.is_empty() || self.schemas.contains(name))
            && !self.exclude_schemas.contains(name)
    }

    /// How much is copied of one of the relations in `contents`.
    pub fn extent(&self, contents: &Contents, relation: &Relation) -> Extent {
        let is_in = |names: &[String]| {
            let lineage =
                std::iter::successors(Some(relation), |own| contents.relations.get(&own.parent?));
            lineage.take(contents.relations.len()).any(|one| one.is_among(names))
        };
        // Any table's default may use a sequence that belongs to none.
        let is_shared = relation.is_sequence && relation.parent.is_none();
        let is_chosen = self.tables.is_empty() || is_shared || is_in(&self.tables);
        if !is_chosen || !self.takes_schema(&relation.schema) || is_in(&self.exclude_tables) {
            Extent::Nothing
        } else if !relation.is_sequence && is_in(&self.exclude_rows) {
            Extent::Definition
        } else {
            Extent::Rows
        }
    }

    /// A table that keeps its rows, and one that stays empty although they refer to it.
    pub fn broken_reference<'a>(&self, contents: &'a Contents) -> Option<[&'a Relation; 2]> {
        let filled = |one: &&Relation| self.extent(contents, one) == Extent::Rows;
        contents.relations.values().filter(filled).find_map(|from| {
            let mut referred = from.references.iter().filter_map(|oid| contents.relations.get(oid));
            Some([from, referred.find(|to| self.extent(contents, to) == Extent::Definition)?])
        })
    }

    /// The options that make `pg_dump` leave out all the rest.
    pub fn options(&self, contents: &Contents) -> Vec<String> {
        let schemas = contents.schemas.iter().filter(|name| !self.takes_schema(name));
        let relations = contents.relations.values().filter(|one| self.takes_schema(&one.schema));
        let relations = relations.filter_map(|one| {
            let option = match self.extent(contents, one) {
                Extent::Nothing => "table",
                Extent::Definition => "table-data",
                Extent::Rows => return None,
            };
            Some(format!("--exclude-{option}={}.{}", exactly(&one.schema), exactly(&one.name)))
        });
        schemas.map(|name| format!("--exclude-schema={}", exactly(name))).chain(relations).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents() -> Contents {
        let all = [
            ("public", "log", None),
            ("public", "log_1", Some(0)),
            ("public", "log_id_seq", Some(0)),
            ("public", "a\"*", None),
            ("public", "free_seq", None),
            ("auth", "users", None),
        ];
        let relations = all.map(|(schema, name, parent)| Relation {
            schema: schema.into(),
            name: name.into(),
            parent,
            is_sequence: name.ends_with("seq"),
            ..Relation::default()
        });
        let schemas = vec!["public".into(), "auth".into()];
        Contents { schemas, relations: (0..).zip(relations).collect() }
    }

    #[test]
    fn a_table_takes_its_partitions_and_sequences_with_it() {
        let options = |selection: Selection| selection.options(&contents()).join(" ");
        assert_eq!(options(Selection::default()), "");
        assert_eq!(
            options(Selection { tables: vec!["log".into()], ..Selection::default() }),
            r#"--exclude-table="public"."a""*" --exclude-table="auth"."users""#
        );
        assert_eq!(
            options(Selection {
                schemas: vec!["public".into()],
                exclude_rows: vec!["public.log".into()],
                ..Selection::default()
            }),
            concat!(
                r#"--exclude-schema="auth" --exclude-table-data="public"."log" "#,
                r#"--exclude-table-data="public"."log_1""#
            )
        );
    }

    #[test]
    fn a_table_stays_empty_only_with_those_that_refer_to_it() {
        let mut contents = contents();
        contents.relations.get_mut(&5).unwrap().references.push(0);
        let broken = |names: &[&str]| {
            let exclude_rows = names.iter().map(ToString::to_string).collect();
            let selection = Selection { exclude_rows, ..Selection::default() };
            selection.broken_reference(&contents).map(|[from, to]| format!("{from} {to}"))
        };
        assert_eq!(broken(&["log"]).unwrap(), "auth.users public.log");
        assert_eq!([broken(&["users"]), broken(&["log", "users"])], [None, None]);
    }

    #[test]
    fn a_misspelled_name_is_found() {
        let selection = |table: &str| Selection {
            exclude_schemas: vec!["auth".into()],
            exclude_tables: vec![table.into()],
            ..Selection::default()
        };
        assert!(selection("auth.users").unknown_names(&[&contents()]).is_empty());
        assert_eq!(selection("user").unknown_names(&[&contents()]), ["table 'user'"]);
        assert_eq!(selection("log").unknown_names(&[])[0], "schema 'auth'");
    }

    #[test]
    fn a_choice_must_keep_one_of_its_tables() {
        let contradicts = |tables: &[&str]| {
            let tables = tables.iter().map(ToString::to_string).collect();
            let exclude_schemas = vec!["auth".into()];
            let selection = Selection { tables, exclude_schemas, ..Selection::default() };
            selection.contradicts_itself(&[&contents()])
        };
        assert_eq!(
            [&[][..], &["auth.users", "log"], &["auth.users"]].map(contradicts),
            [false, false, true]
        );
    }
}
